//! The stored form of a topic's index, from which a gateway continues after a restart.
//!
//! A snapshot is a numbered series of *parts*, each a record in the state topic. A part states facts
//! about the log that are true whoever has written them, and needs no other part. Gateways
//! therefore write parts without a lock or a transaction, and any mixture of old and new parts is
//! valid. A path that is in none of them is indexed from the snapshot's position on.

use std::borrow::Borrow;
use std::collections::HashMap;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tailwater_client::Record;

use super::filter_index::FilterIndex;
use super::postings::Postings;
use crate::error::Result;
use crate::session::{Filter, Offsets};
use crate::store::{StateKey, decode};

/// The approximate memory of the entries at which a part is complete. Its record is smaller.
const PART_BYTES: usize = 512 << 10;

/// The value of a [`StateKey::Index`]. `P` is [`Postings`], or a reference to them for writing.
#[derive(Serialize, Deserialize)]
struct Part<P: Borrow<Postings>> {
    topic_id: u128,
    /// The text of `--services-routes`, which decides the name of a record with a foreign key.
    routes: String,
    /// The offsets up to which the postings are complete.
    position: Offsets,
    entries: Vec<(Filter, P)>,
}

/// The usable contents of the stored parts.
#[derive(Default)]
pub(super) struct Snapshot {
    /// The offsets up to which all postings are complete.
    pub(super) position: Offsets,
    pub(super) postings: HashMap<Filter, Postings>,
}

impl Snapshot {
    /// Combines the parts that were made for this topic ID and these routes.
    pub(super) fn decode(parts: &[Bytes], topic_id: u128, routes: &str) -> Result<Self> {
        let mut position: Option<Offsets> = None;
        let mut postings = HashMap::new();
        for encoded in parts {
            let part: Part<Postings> = decode(encoded)?;
            if part.topic_id == topic_id && part.routes == routes {
                position = Some(match position {
                    Some(lowest) => lowest.merge(&part.position, i64::min),
                    None => part.position,
                });
                postings.extend(part.entries);
            }
        }

        Ok(Self {
            position: position.unwrap_or_default(),
            postings,
        })
    }

    /// Returns the records of an index's parts.
    pub(super) fn encode(index: &FilterIndex, topic: &Arc<str>, routes: &str) -> Vec<Record> {
        let mut records = Vec::new();
        let mut remaining = index.iter().peekable();
        while remaining.peek().is_some() {
            let mut entries = Vec::new();
            let mut bytes = 0;
            while bytes < PART_BYTES
                && let Some((path, postings)) = remaining.next()
            {
                bytes += size_of::<Postings>() + size_of_val(&*index.position.0);
                bytes += path.text().len() + postings.bytes();
                entries.push((path.clone(), postings));
            }

            let part = Part {
                topic_id: index.topic_id,
                routes: routes.to_owned(),
                position: index.position.clone(),
                entries,
            };
            records.push(StateKey::Index(Arc::clone(topic), records.len()).with(&part));
        }
        records
    }
}

#[cfg(test)]
mod tests {
    use tailwater_service::Quota;

    use super::*;
    use crate::session::Location;
    use crate::testing::*;

    /// Returns the parts of an index with 20,000 paths, of which `7` matches offset 3.
    fn parts(position: i64) -> Vec<Bytes> {
        let memory = Quota::new(1 << 30);
        let mut index = FilterIndex::new(1, Offsets(vec![0]));
        for number in 0..20_000 {
            index.insert(&filter(&number.to_string()), None, &memory, "user");
        }
        let location = Location {
            partition: 0,
            offset: 3,
        };
        index.add("7", location);
        index.position.set(0, position);

        let records = Snapshot::encode(&index, &"t".into(), "#=t");
        Vec::from_iter(records.into_iter().map(|record| record.value.unwrap()))
    }

    #[test]
    fn mixed_parts_are_complete_up_to_the_oldest() {
        let mut mixed = parts(100);
        assert!(mixed.len() > 1 && mixed.iter().all(|part| part.len() < PART_BYTES));
        mixed.push(parts(50).remove(0));

        let snapshot = Snapshot::decode(&mixed, 1, "#=t").unwrap();
        assert_eq!(snapshot.position.0, [50]);
        assert_eq!(snapshot.postings.len(), 20_000);
        let offsets = snapshot.postings["7"].within(0, 0..50).flatten();
        assert_eq!(Vec::from_iter(offsets), [3]);
    }

    #[test]
    fn ignores_the_parts_of_another_topic_or_other_routes() {
        let parts = parts(100);
        for (topic_id, routes) in [(2, "#=t"), (1, "a=t")] {
            let snapshot = Snapshot::decode(&parts, topic_id, routes).unwrap();
            assert!(snapshot.postings.is_empty() && snapshot.position.0.is_empty());
        }
    }
}
