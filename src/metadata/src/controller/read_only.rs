//! The metadata changes of a *read-only broker*, which serves another cluster's topics straight
//! from that cluster's object store.
//!
//! The other cluster writes backups of its metadata to the store. The read-only broker passes each
//! backup that it loads to [`Controller::copy_backup`], which writes the records that make the
//! local metadata match.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::{Controller, Decision};
use crate::security::Security;
use crate::{MetadataRecord, SourceTopic};

impl Controller {
    /// Replaces all topics except the internal ones with [views](crate::Topic::is_bucket_view) of
    /// `topics`, and the security metadata with `security`. The names and IDs of `topics` must be
    /// distinct, and must not belong to internal topics.
    pub fn copy_backup(&mut self, topics: Vec<SourceTopic>, security: &Security) -> Decision<()> {
        let image = self.state.image();
        let changes = image.security().changes_to(security).into_iter();
        let mut records: Vec<_> = changes.map(MetadataRecord::Secure).collect();

        // Delete the topics that the backup no longer has. This comes first, so that a recreated
        // topic can reuse its name.
        let kept: BTreeSet<_> = topics
            .iter()
            .map(|topic| (topic.origin.topic_id, &topic.name))
            .collect();
        let deleted = image
            .topics()
            .filter(|topic| !topic.is_internal() && !kept.contains(&(topic.id, &topic.name)));
        records.extend(deleted.map(|topic| MetadataRecord::DeleteTopic { id: topic.id }));

        // Create the new topics, and update the topics that have changed.
        for SourceTopic {
            name,
            origin,
            overrides,
        } in topics
        {
            let id = origin.topic_id;
            let origin = Arc::new(origin);
            let Some(current) = image.topic_by_id(id) else {
                records.push(MetadataRecord::CreateMirror {
                    id,
                    name,
                    overrides,
                    origin,
                });
                continue;
            };
            if current.origin.as_ref() != Some(&origin) {
                records.push(MetadataRecord::SetOrigin { id, origin });
            }
            if current.overrides != overrides {
                records.push(MetadataRecord::SetTopicOverrides { id, overrides });
            }
        }
        self.apply_all((), records)
    }
}
