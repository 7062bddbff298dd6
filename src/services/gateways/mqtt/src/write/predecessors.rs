//! The order of different clients' messages to one MQTT topic name.
//!
//! By default a message goes to the partition of its publisher, which keeps each client's messages
//! in order. The messages of one name can then be in several partitions. To keep those in order
//! too, a record names its *predecessor*, the last written message of its name, if that is in
//! another partition:
//!
//! ```text
//!   client A   lamp = on    partition 0, offset 17
//!   client B   lamp = off   partition 2, offset 5, with the header mqtt.after = 0:17
//! ```
//!
//! A subscriber's connection sends `off` only after it has passed offset 17 of partition 0. A
//! predecessor is acknowledged before its successor is sent to the broker, so these waits cannot
//! form a cycle, and writing waits for nothing.
//!
//! If the name chose the partition, subscribers would have to restore each client's order instead,
//! and the writer would need a round trip whenever a client changes partition.

use std::collections::HashMap;
use std::hash::{BuildHasher as _, RandomState};
use std::sync::Mutex;

use tailwater_client::Record;
use tailwater_service::lock;

use super::topics::Target;
use crate::message::{Message, predecessor_header};
use crate::session::Location;

/// The number of most recently written names that are certain to be remembered.
const NAMES_MIN: usize = 100_000;

/// Locations by the hash of a topic and a name. When `newer` is full, it replaces `older`.
#[derive(Default)]
struct Generations {
    newer: HashMap<u64, Location>,
    older: HashMap<u64, Location>,
}

impl Generations {
    fn get(&self, key: u64) -> Option<Location> {
        self.newer.get(&key).or(self.older.get(&key)).copied()
    }

    fn insert(&mut self, key: u64, location: Location) {
        if self.newer.len() == NAMES_MIN {
            self.older = std::mem::take(&mut self.newer);
        }
        self.newer.insert(key, location);
    }
}

/// The location of the last message that this gateway has written to each recent name.
#[derive(Default)]
pub(super) struct LastWrites {
    hasher: RandomState,
    locations: Mutex<Generations>,
}

impl LastWrites {
    fn key(&self, name: &str, target: &Target) -> u64 {
        self.hasher.hash_one((target.topic.id.as_u128(), name))
    }

    /// Converts a message to a record that names its predecessors. `retained_at` is the location of
    /// the name's retained message, which is a predecessor too.
    pub(super) fn record_for(
        &self,
        message: &Message,
        target: &Target,
        retained_at: Option<Location>,
    ) -> Record {
        let mut record = message.to_record();
        if !target.may_split_names {
            return record;
        }

        let last = lock(&self.locations).get(self.key(&message.name, target));
        let retained_at = retained_at.filter(|location| Some(*location) != last);
        for predecessor in last.into_iter().chain(retained_at) {
            if predecessor.partition != target.index as usize {
                record.headers.push(predecessor_header(predecessor));
            }
        }
        record
    }

    /// Remembers a message that the broker has acknowledged, or whose transaction has committed.
    pub(super) fn insert(&self, name: &str, target: &Target, location: Location) {
        if target.may_split_names {
            lock(&self.locations).insert(self.key(name, target), location);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn remembers_the_recent_names_in_bounded_memory() {
        let mut generations = Generations::default();
        let count = 5 * NAMES_MIN as u64 + 1;
        for key in 0..count {
            let location = Location {
                partition: 0,
                offset: key.cast_signed(),
            };
            generations.insert(key, location);
        }

        let mut recent = count - NAMES_MIN as u64..count;
        assert!(recent.all(|key| generations.get(key).is_some()));
        assert!(generations.newer.len() + generations.older.len() <= 2 * NAMES_MIN);
    }
}
