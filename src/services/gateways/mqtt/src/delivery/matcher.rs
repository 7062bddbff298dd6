//! The matching of one Kafka topic's records against the filters of all MQTT connections, without
//! I/O.
//!
//! The topic's single reader, its *hub*, owns a [`Matcher`]. Each connection is a *listener* with a
//! *backlog*, a queue of the offsets that it has yet to send. [`Matcher::dispatch`] looks a
//! record's MQTT topic name up in the tree of all filters, and adds the record's offset to the
//! backlog of each listener that it finds.
//!
//! All users wait while a hub matches, so a listener that does not keep up is *suspended*. Its
//! filters leave the tree, and it costs the hub nothing. The connection resumes the listener when
//! it has emptied the backlog. All records that it has missed then join its backlog, and its own
//! task matches them, at its own user's expense.

use std::collections::{HashMap, HashSet};
use std::ops::Range;
use std::sync::Arc;

use super::backlog::{Backlog, PartitionRange};
use super::filter_tree::{FilterTree, path_of};
use crate::error::MqttError;
use crate::mailbox::Mailbox;
use crate::session::{Filter, Location, Offsets};

/// The matches after which a listener is suspended, unless it has emptied its backlog in between.
const MATCHES_MAX: usize = 32;

/// The state of a listener whose next records are unknown until it resumes.
#[derive(Debug, PartialEq)]
pub(crate) struct Suspended;

/// The unsent records of one listener.
pub(super) struct ListenerQueue {
    pub(super) backlog: Backlog,
    mailbox: Arc<Mailbox>,
    /// The matches since the backlog was last empty.
    matches: usize,
    /// The offsets at which a resumed session has registered, or `None` if the listener began at
    /// the end of the topic.
    resumed_at: Option<Offsets>,
    /// The records from these offsets on have not been matched.
    suspended_at: Option<Offsets>,
    /// The filters that have left the tree during the suspension.
    unindexed: HashSet<Filter>,
}

impl ListenerQueue {
    /// Returns the oldest range of offsets that may have unsent messages, cut off at `limit`. See
    /// [`Backlog::first`].
    pub(super) fn first(
        &self,
        limit: Option<&Offsets>,
        postponed: &[usize],
    ) -> Result<Option<PartitionRange>, Suspended> {
        match self.backlog.first(limit, postponed) {
            None if self.suspended_at.is_some() => Err(Suspended),
            first => Ok(first),
        }
    }

    /// Returns the offsets before which nothing is left to send. See [`Backlog::cursor`].
    pub(super) fn cursor(&self, ends: &Offsets) -> Offsets {
        self.backlog
            .cursor(self.suspended_at.as_ref().unwrap_or(ends))
    }

    /// Adds matched offsets to the backlog, and suspends the listener if it has too many.
    fn push(&mut self, partition: usize, offsets: Range<i64>, ends: &Offsets) {
        if self.backlog.is_empty() {
            self.matches = 0;
        }

        // Always notify. A listener with a backlog may be waiting too, if all of it is postponed.
        self.mailbox.changed.notify_one();
        self.backlog.push(partition, offsets.clone());

        self.matches += 1;
        if self.matches == MATCHES_MAX {
            // This partition is matched only up to these offsets, and the others up to their ends.
            let mut suspended_at = ends.clone();
            suspended_at.0[partition] = offsets.end;
            self.suspended_at = Some(suspended_at);
        }
    }
}

/// The listeners of one hub, by their IDs. The argument `ends` is always the end of the records
/// that the hub has read.
#[derive(Default)]
pub(super) struct Matcher {
    tree: FilterTree,
    queues: HashMap<u64, ListenerQueue>,
    last_id: u64,
}

impl Matcher {
    /// Adds a listener and returns its ID. Its backlog has all records from `cursor` on, or is
    /// empty without a cursor.
    pub(super) fn register(
        &mut self,
        mailbox: &Arc<Mailbox>,
        filters: &[Filter],
        cursor: Option<&Offsets>,
        ends: &Offsets,
    ) -> u64 {
        // Start as if suspended at the cursor. Resuming then fills the backlog and the tree.
        let queue = ListenerQueue {
            backlog: Backlog::default(),
            mailbox: Arc::clone(mailbox),
            matches: 0,
            resumed_at: cursor.cloned(),
            suspended_at: cursor.cloned(),
            unindexed: filters.iter().cloned().collect(),
        };
        self.last_id += 1;
        self.queues.insert(self.last_id, queue);
        self.resume(self.last_id, ends);
        self.last_id
    }

    pub(super) fn unregister(&mut self, id: u64, filters: &HashSet<Filter>) {
        for filter in filters {
            self.tree.remove(&path_of(filter), id);
        }
        self.queues.remove(&id);
    }

    pub(super) fn queue(&mut self, id: u64) -> &mut ListenerQueue {
        self.queues
            .get_mut(&id)
            .expect("the listener is registered")
    }

    pub(super) fn add_filter(&mut self, id: u64, filter: &Filter) {
        self.tree.insert(filter, id);
    }

    /// Removes a filter. `same_path` is a remaining filter of the listener with the same
    /// [`path_of`].
    pub(super) fn remove_filter(&mut self, id: u64, filter: &Filter, same_path: Option<&Filter>) {
        self.queue(id).unindexed.remove(filter);
        match same_path {
            Some(other) => self.tree.insert(other, id),
            None => self.tree.remove(&path_of(filter), id),
        }
    }

    /// Adds a record to the backlogs that it may match. All other partitions must be matched up to
    /// `ends`.
    pub(super) fn dispatch(&mut self, name: &str, location: Location, ends: &Offsets) {
        let Location { partition, offset } = location;
        self.tree.retain_matches(name, &mut |id, filter| {
            let queue = self
                .queues
                .get_mut(&id)
                .expect("a listener removes its filters");

            // A suspended listener's filter leaves the tree at its first match.
            let is_active = queue.suspended_at.is_none();
            if is_active {
                queue.push(partition, offset..offset + 1, ends)
            } else {
                _ = queue.unindexed.insert(filter.clone());
            }
            is_active
        });
    }

    /// Like [`Self::dispatch`], for records whose names are unknown.
    pub(super) fn dispatch_to_all(
        &mut self,
        partition: usize,
        offsets: &Range<i64>,
        ends: &Offsets,
    ) {
        for queue in self.queues.values_mut() {
            if queue.suspended_at.is_none() {
                queue.push(partition, offsets.clone(), ends);
            }
        }
    }

    /// Ends a suspension, and adds all records since its start to the backlog.
    pub(super) fn resume(&mut self, id: u64, ends: &Offsets) {
        let queue = self.queue(id);
        queue.matches = 0;
        if let Some(starts) = queue.suspended_at.take() {
            for (partition, end) in ends.0.iter().enumerate() {
                if starts.of(partition) < *end {
                    queue.backlog.push(partition, starts.of(partition)..*end);
                }
            }
        }

        for filter in std::mem::take(&mut queue.unindexed) {
            self.tree.insert(&filter, id);
        }
    }

    /// Starts a partition that has had no leader since the hub started. The hub now reads it from
    /// `start` on, so each resumed session gets the records from its own offset up to `start` as
    /// backlog.
    pub(super) fn start_partition(&mut self, partition: usize, start: i64) {
        for queue in self.queues.values_mut() {
            if let Some(suspended_at) = &mut queue.suspended_at {
                suspended_at.0[partition] = start;
            }

            let Some(resumed_at) = &queue.resumed_at else {
                continue;
            };
            let cursor = resumed_at.of(partition);
            if cursor < start {
                queue.backlog.push(partition, cursor..start);
            } else if cursor > start {
                // The session is beyond the end of the log. Close the connection, so that the next
                // connection detects the truncation and reports the lost records.
                let reason = format!("partition {partition} ends before offset {cursor}");
                queue.mailbox.close(&MqttError::unavailable(reason));
            }
        }
        self.wake_all();
    }

    pub(super) fn wake_all(&self) {
        for queue in self.queues.values() {
            queue.mailbox.changed.notify_one();
        }
    }

    pub(super) fn close_all(&self, reason: &MqttError) {
        for queue in self.queues.values() {
            queue.mailbox.close(reason);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn append(matcher: &mut Matcher, ends: &mut Offsets, count: usize) {
        for partition in (0..2).cycle().take(count) {
            let offset = ends.0[partition];
            ends.0[partition] += 1;
            matcher.dispatch("a", Location { partition, offset }, ends);
        }
    }

    #[test]
    fn suspended_listener_costs_nothing_and_gets_every_offset_once() {
        let mut matcher = Matcher::default();
        let mut ends = Offsets(vec![0, 0]);
        let filters = ["a", "+", "#"].map(|text| Filter::parse(text).unwrap());
        let id = matcher.register(&Mailbox::new(0), &filters, None, &ends);
        let mut read = [vec![], vec![]];
        let mut drain = |queue: &mut ListenerQueue| -> Result<(), Suspended> {
            while let Some(PartitionRange {
                partition,
                offsets: range,
            }) = queue.first(None, &[])?
            {
                queue.backlog.advance(partition, range.end);
                read[partition].extend(range);
            }
            Ok(())
        };
        append(&mut matcher, &mut ends, 200);
        matcher
            .tree
            .retain_matches("a", &mut |_, filter| panic!("{filter:?} is still matched"));
        assert_eq!(drain(matcher.queue(id)), Err(Suspended));
        assert_eq!(matcher.queue(id).cursor(&ends).0, [6, 5]);
        matcher.resume(id, &ends);
        append(&mut matcher, &mut ends, 2);
        assert_eq!(drain(matcher.queue(id)), Ok(()));
        assert_eq!(read, [Vec::from_iter(0..101_i64), Vec::from_iter(0..101)]);
    }
}
