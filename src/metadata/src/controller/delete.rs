//! Handles DeleteTopics.
//!
//! A request names topics by name or by ID. The controller first rejects the entries that repeat a
//! topic, and then writes a record for each other topic. The brokers remove the data when they see
//! that record.

use super::{Controller, Decision, split_duplicates};
use crate::MetadataError;
use crate::config::protected_error;
use crate::record::MetadataRecord;
use crate::{DeletedTopic, Requester, TRANSACTIONS_TOPIC, TopicKey};
use std::collections::BTreeSet;

impl Controller {
    /// Deletes topics. As in Kafka, a name or ID that is repeated in the request gets one result.
    pub(super) fn delete_topics(
        &mut self,
        keys: &[TopicKey],
        requester: &Requester,
    ) -> Decision<Vec<DeletedTopic<MetadataError>>> {
        let (unique, duplicates) = split_duplicates(keys, |key| key);
        let mut outcomes: Vec<DeletedTopic<MetadataError>> =
            duplicates.into_iter().map(duplicate_error).collect();

        // A topic may be given both by ID and by name. Process IDs first, so that the name is
        // reported as the duplicate.
        let (by_id, by_name): (Vec<_>, Vec<_>) = unique
            .into_iter()
            .partition(|key| matches!(key, TopicKey::Id(_)));
        let mut ids = BTreeSet::new();
        for key in by_id.into_iter().chain(by_name) {
            if let Some(topic) = self.state.image().topic_by_key(key)
                && !ids.insert(topic.id)
            {
                let message = "The provided topic name maps to an ID that was already supplied.";
                let error = MetadataError::InvalidRequest(message.to_owned());
                outcomes.push(DeletedTopic::from_key(key.clone(), Err(error)));
            }
        }

        // Delete the remaining topics, in request order.
        let mut deleted = BTreeSet::new();
        let mut records = Vec::new();
        let rejected: BTreeSet<TopicKey> =
            outcomes.iter().map(|outcome| outcome.key.clone()).collect();
        for key in keys.iter().filter(|key| !rejected.contains(key)) {
            let outcome = self.delete_topic(key, requester, &mut deleted, &mut records);
            outcomes.push(outcome);
        }
        Decision {
            response: outcomes,
            records,
        }
    }

    /// Deletes one topic, and returns its result. If the topic may have objects in remote storage,
    /// their removal is recorded first. `deleted` has the IDs that this request has deleted so far.
    fn delete_topic(
        &mut self,
        key: &TopicKey,
        requester: &Requester,
        deleted: &mut BTreeSet<uuid::Uuid>,
        records: &mut Vec<MetadataRecord>,
    ) -> DeletedTopic<MetadataError> {
        let image = self.state.image();
        let Some(topic) = image.topic_by_key(key).cloned() else {
            let error = match key {
                TopicKey::Name(_) => MetadataError::UnknownTopicOrPartition,
                TopicKey::Id(_) => MetadataError::UnknownTopicId,
            };
            return DeletedTopic::from_key(key.clone(), Err(error));
        };

        let result = if !image.settings().delete_topics {
            Err(MetadataError::TopicDeletionDisabled)
        } else if &*topic.name == TRANSACTIONS_TOPIC {
            // Kafka allows deleting `__transaction_state`, but open transactions would then block
            // `read_committed` consumers forever.
            let message = "The transaction state topic cannot be deleted: open transactions could \
                           never complete."
                .to_owned();
            Err(MetadataError::InvalidTopic(message))
        } else if topic.config.is_protected {
            Err(protected_error(&topic.name))
        } else if let Err(error) = self.begin_remote_deletion(&topic, requester, records) {
            Err(error)
        } else {
            assert!(
                deleted.insert(topic.id),
                "topic is deleted twice in one request"
            );
            self.write(MetadataRecord::DeleteTopic { id: topic.id }, records);
            self.cancel_elections(&topic);
            Ok(())
        };

        DeletedTopic {
            key: key.clone(),
            name: Some(topic.name.clone()),
            id: Some(topic.id),
            result,
        }
    }
}

fn duplicate_error(key: &TopicKey) -> DeletedTopic<MetadataError> {
    let message = match key {
        TopicKey::Name(_) => "Duplicate topic name.",
        TopicKey::Id(_) => "Duplicate topic id.",
    };
    let error = MetadataError::InvalidRequest(message.to_owned());
    DeletedTopic::from_key(key.clone(), Err(error))
}
