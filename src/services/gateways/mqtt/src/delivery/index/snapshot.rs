//! The stored form of a topic's index, from which a gateway continues after a restart.
//!
//! A snapshot is a numbered series of *parts*, each a record in the state topic. A part states facts
//! about the log that are true whoever has written them, and needs no other part. Gateways
//! therefore write parts without a lock or a transaction, and any mixture of old and new parts is
//! valid. A path that is in none of them is indexed from the snapshot's position on.
//!
//! A write that is interrupted should not leave a path in no part. A path's part is therefore its
//! hash modulo the number of parts, which is a power of two, and the highest part is written first.
//! When four parts become eight, part 5 thus takes over its paths before part 1 gives them up.

use std::borrow::Borrow;
use std::collections::HashMap;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tailwater_client::Record;

use super::filter_index::FilterIndex;
use super::postings::Postings;
use crate::error::Result;
use crate::session::{Filter, Offsets};
use crate::store::{StateKey, decode};

/// The highest average memory of a part's entries. Its record is smaller.
const PART_BYTES: usize = 512 << 10;
/// The memory at which a part takes no further entries.
const PART_BYTES_MAX: usize = 2 << 20;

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

    /// Returns the records of an index's parts, in the order in which they must be written.
    pub(super) fn encode(index: &FilterIndex, topic: &Arc<str>, routes: &str) -> Vec<Record> {
        let entry_bytes = |path: &Filter, postings: &Postings| {
            let fixed = size_of::<Postings>() + size_of_val(&*index.position.0);
            fixed + path.text().len() + postings.bytes()
        };
        let total: usize = index
            .iter()
            .map(|(path, postings)| entry_bytes(path, postings))
            .sum();
        let count = total.div_ceil(PART_BYTES).next_power_of_two();

        // Leave out what does not fit into its part, which takes paths chosen for their hashes.
        let mut entries = vec![Vec::new(); count];
        let mut sizes = vec![0; count];
        for (path, postings) in index.iter() {
            let hash = BuildHasherDefault::<DefaultHasher>::new().hash_one(path);
            let number = hash as usize % count;
            if sizes[number] < PART_BYTES_MAX {
                sizes[number] += entry_bytes(path, postings);
                entries[number].push((path.clone(), postings));
            }
        }

        let mut records = Vec::with_capacity(count);
        for (number, entries) in entries.into_iter().enumerate().rev() {
            let part = Part {
                topic_id: index.topic_id,
                routes: routes.to_owned(),
                position: index.position.clone(),
                entries,
            };
            records.push(StateKey::Index(Arc::clone(topic), number).with(&part));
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

    /// Returns the parts of an index in which the path `7` matches offset 3.
    fn records(paths: usize, position: i64) -> Vec<Record> {
        let memory = Quota::new(1 << 30);
        let mut index = FilterIndex::new(1, Offsets(vec![0]));
        for number in 0..paths {
            index.insert(&filter(&number.to_string()), None, &memory, "user");
        }
        let location = Location {
            partition: 0,
            offset: 3,
        };
        index.add("7", location);
        index.position.set(0, position);
        Snapshot::encode(&index, &"t".into(), "#=t")
    }

    /// Returns the last value of each key.
    fn compacted<'a>(records: impl IntoIterator<Item = &'a Record>) -> Vec<Bytes> {
        let mut values = HashMap::new();
        for record in records {
            values.insert(&record.key, record.value.clone().unwrap());
        }
        values.into_values().collect()
    }

    #[test]
    fn interrupted_write_keeps_every_path_up_to_the_older_position() {
        let old = records(10_000, 50);
        let new = records(20_000, 100);
        assert!(old.len() > 1 && new.len() > old.len());

        for written in 0..=new.len() {
            let parts = compacted(old.iter().chain(&new[..written]));
            let snapshot = Snapshot::decode(&parts, 1, "#=t").unwrap();
            let position = if written == new.len() { 100 } else { 50 };
            assert_eq!(snapshot.position.0, [position]);

            let has_path = |number: usize| snapshot.postings.contains_key(&*number.to_string());
            assert!((0..10_000).all(has_path), "after {written} parts");
            let offsets = snapshot.postings["7"].within(0, 0..50).flatten();
            assert_eq!(Vec::from_iter(offsets), [3]);
        }
    }

    #[test]
    fn ignores_the_parts_of_another_topic_or_other_routes() {
        let parts = compacted(&records(10, 100));
        for (topic_id, routes) in [(2, "#=t"), (1, "a=t")] {
            let snapshot = Snapshot::decode(&parts, topic_id, routes).unwrap();
            assert!(snapshot.postings.is_empty() && snapshot.position.0.is_empty());
        }
    }
}
