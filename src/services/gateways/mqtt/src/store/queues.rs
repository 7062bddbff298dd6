//! The part of the state topic's copy that the queue indexes need: which sessions have a queue in
//! which Kafka topic, and the indexes' snapshots. There is no I/O here.
//!
//! A session is stored whenever it receives a message, but its filters rarely change. Each change of
//! the filters gets a new *version*, so an indexer can ask for just the sessions that are new to it.

use std::collections::{BTreeMap, HashMap};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::sync::Arc;

use bytes::Bytes;

use crate::session::Session;

/// What is known about a session that has queues.
struct QueuedSession {
    version: u64,
    topics: Vec<Arc<str>>,
    /// The hash of the filters. After a collision, the next checkpoint finds the new filters.
    fingerprint: u64,
}

struct StoredPart {
    /// The record's offset in the state topic.
    offset: i64,
    encoded: Bytes,
}

/// The stored parts of one topic's index.
#[derive(Default)]
pub(crate) struct StoredSnapshot {
    pub(crate) numbers: Vec<usize>,
    pub(crate) parts: Vec<Bytes>,
    /// The offset of the newest part in the state topic.
    pub(crate) offset: Option<i64>,
}

/// The sessions with queues and the snapshots, by Kafka topic.
#[derive(Default)]
pub(crate) struct Queues {
    version: u64,
    sessions: HashMap<Arc<str>, QueuedSession>,
    /// The names of each topic's sessions, by their versions.
    by_topic: HashMap<Arc<str>, BTreeMap<u64, Arc<str>>>,
    parts: BTreeMap<(Arc<str>, usize), StoredPart>,
}

impl Queues {
    /// Returns the version of the last change.
    pub(crate) fn version(&self) -> u64 {
        self.version
    }

    pub(crate) fn has_any(&self, topic: &str) -> bool {
        self.changed_after(topic, 0).next().is_some()
    }

    /// Returns the names of the sessions with a queue in a topic and a later version.
    pub(super) fn changed_after(
        &self,
        topic: &str,
        version: u64,
    ) -> impl Iterator<Item = &Arc<str>> {
        let sessions = self.by_topic.get(topic).into_iter();
        sessions.flat_map(move |names| names.range(version + 1..).map(|(_, name)| name))
    }

    /// Notes that a session has been stored or deleted.
    pub(super) fn apply_session(&mut self, name: &Arc<str>, session: Option<&Session>) {
        let mut topics = Vec::new();
        let mut hasher = DefaultHasher::new();
        if let Some(session) = session
            && session.is_persistent()
            && session.queued_filters().next().is_some()
        {
            for progress in &session.topics {
                topics.push(Arc::clone(&progress.topic));
            }
            for filter in session.queued_filters() {
                filter.hash(&mut hasher);
            }
        }
        let fingerprint = hasher.finish();

        if let Some(old) = self.sessions.get(name) {
            if old.fingerprint == fingerprint && old.topics == topics {
                return;
            }
            for topic in &old.topics {
                if let Some(names) = self.by_topic.get_mut(topic) {
                    names.remove(&old.version);
                }
            }
            self.sessions.remove(name);
        }
        if topics.is_empty() {
            return;
        }

        self.version += 1;
        for topic in &topics {
            let names = self.by_topic.entry(Arc::clone(topic)).or_default();
            names.insert(self.version, Arc::clone(name));
        }
        let queued = QueuedSession {
            version: self.version,
            topics,
            fingerprint,
        };
        self.sessions.insert(Arc::clone(name), queued);
    }

    /// Replaces or deletes a part of a topic's snapshot, whose record is at `offset`.
    pub(super) fn apply_part(
        &mut self,
        topic: Arc<str>,
        number: usize,
        offset: i64,
        encoded: Option<Bytes>,
    ) {
        if let Some(encoded) = encoded {
            self.parts
                .insert((topic, number), StoredPart { offset, encoded });
        } else {
            self.parts.remove(&(topic, number));
        }
    }

    pub(crate) fn snapshot(&self, topic: &Arc<str>) -> StoredSnapshot {
        let keys = (Arc::clone(topic), 0)..=(Arc::clone(topic), usize::MAX);
        let mut snapshot = StoredSnapshot::default();
        for ((_, number), part) in self.parts.range(keys) {
            snapshot.numbers.push(*number);
            snapshot.parts.push(part.encoded.clone());
            snapshot.offset = snapshot.offset.max(Some(part.offset));
        }
        snapshot
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::session::TopicProgress;
    use crate::testing::*;

    #[test]
    fn only_a_change_of_the_queued_filters_is_a_new_version() {
        type Subscriptions = &'static [(&'static str, u8)];

        #[rustfmt::skip]
        let rows: [(Subscriptions, u32, bool, bool); 7] = [
            // The subscriptions, the expiry, and whether the session has a queue and is new.
            (&[("a", 0), ("$share/g/a", 1)], 60, false, false),
            (&[("a", 1)],                    0,  false, false),
            (&[("a", 1)],                    60, true,  true),
            (&[("a", 2)],                    90, true,  false),
            (&[("a", 1), ("b", 0)],          60, true,  false),
            (&[("a", 1), ("b", 1)],          60, true,  true),
            (&[],                            60, false, false),
        ];
        let mut queues = Queues::default();
        for (filters, expiry_s, has_queue, is_new) in rows {
            let subscriptions = filters.iter().map(|(text, qos)| subscription(text, *qos));
            let session = Session {
                expiry_s,
                subscriptions: subscriptions.collect(),
                topics: vec![TopicProgress {
                    topic: "t".into(),
                    ..TopicProgress::default()
                }],
                ..Session::default()
            };

            let version = queues.version();
            queues.apply_session(&"c".into(), Some(&session));
            assert_eq!(queues.has_any("t"), has_queue, "{filters:?}");
            let changed = queues.changed_after("t", version).count();
            assert_eq!(changed == 1, is_new, "{filters:?}");
        }
        assert!(queues.sessions.is_empty());
    }
}
