//! The messages of a temporary queue or topic, without I/O or a clock.
//!
//! Messages wait in a *backlog*. A queue has one backlog, which all its receivers share. A topic
//! has one for each receiver, so it keeps no message that arrives while it has none.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tailwater_client::Record;
use tailwater_service::MemoryReservation;
use tokio::time::Instant;

use crate::error::Failure;

/// The limit on the messages that wait in a backlog. The node ends at the limit, because its
/// senders have been told that their messages are accepted.
const BACKLOG_BYTES_MAX: usize = 32 << 20;
/// The size at which a receiver takes no more messages at once.
const BATCH_BYTES: usize = 1 << 20;
/// The backoff after a message's second return, which doubles with each further return.
const BACKOFF_MIN: Duration = Duration::from_secs(1);
const BACKOFF_MAX: Duration = Duration::from_mins(1);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum NodeKind {
    Queue,
    Topic,
}

/// The identity of a backlog within its mailbox.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct BacklogId(u64);

/// A message in one backlog, or with one of that backlog's receivers.
#[derive(Clone)]
pub(crate) struct Entry {
    pub(crate) record: Arc<Record>,
    /// How often a receiver has released or failed the message.
    pub(crate) returns: u32,
    pub(crate) failures: u32,
    memory: Arc<MemoryReservation>,
}

impl Entry {
    pub(crate) fn new(record: Record, memory: MemoryReservation) -> Self {
        Self {
            record: Arc::new(record),
            returns: 0,
            failures: 0,
            memory: Arc::new(memory),
        }
    }
}

#[derive(Default)]
struct Backlog {
    /// The messages that can be delivered, by offset.
    available: BTreeMap<i64, Entry>,
    /// The returned messages, by the end of their backoff and their offset.
    backing_off: BTreeMap<(Instant, i64), Entry>,
    bytes: usize,
}

pub(crate) struct Mailbox {
    kind: NodeKind,
    backlogs: BTreeMap<BacklogId, Backlog>,
    last_id: BacklogId,
    /// The reason why the node has ended.
    failure: Option<Failure>,
}

impl Mailbox {
    pub(super) fn new(kind: NodeKind) -> Self {
        let mut backlogs = BTreeMap::new();
        if kind == NodeKind::Queue {
            backlogs.insert(BacklogId::default(), Backlog::default());
        }
        Self {
            kind,
            backlogs,
            last_id: BacklogId::default(),
            failure: None,
        }
    }

    pub(crate) fn kind(&self) -> NodeKind {
        self.kind
    }

    pub(crate) fn failure(&self) -> Option<&Failure> {
        self.failure.as_ref()
    }

    /// Discards the messages, and makes the node's links detach with the first `failure`.
    pub(super) fn end(&mut self, failure: Failure) {
        self.failure.get_or_insert(failure);
        self.backlogs.clear();
    }

    /// Returns the backlog for a new receiver.
    pub(crate) fn attach(&mut self) -> BacklogId {
        if self.kind == NodeKind::Topic && self.failure.is_none() {
            self.last_id.0 += 1;
            self.backlogs.insert(self.last_id, Backlog::default());
        }
        self.last_id
    }

    /// Removes a receiver. A queue takes its `unsettled` messages back at once.
    pub(crate) fn detach(&mut self, id: BacklogId, unsettled: impl Iterator<Item = Entry>) {
        if self.kind == NodeKind::Topic {
            self.backlogs.remove(&id);
        }
        let Some(backlog) = self.backlogs.get_mut(&id) else {
            return;
        };

        for mut entry in unsettled {
            entry.returns = entry.returns.max(1);
            backlog.bytes += entry.memory.units();
            backlog.available.insert(entry.record.offset, entry);
        }
    }

    /// Adds a new message to every backlog, or ends the node if one of them is full.
    pub(super) fn push(&mut self, entry: &Entry) {
        let mut is_full = false;
        for backlog in self.backlogs.values_mut() {
            backlog.bytes += entry.memory.units();
            backlog.available.insert(entry.record.offset, entry.clone());
            is_full |= backlog.bytes > BACKLOG_BYTES_MAX;
        }

        if is_full {
            self.end(Failure::limit(&format!(
                "{} MiB of waiting messages in a temporary queue or topic",
                BACKLOG_BYTES_MAX >> 20
            )));
        }
    }

    /// Takes back a message that a receiver has released or failed. The first return has no
    /// backoff.
    pub(crate) fn give_back(&mut self, id: BacklogId, mut entry: Entry, now: Instant) {
        let Some(backlog) = self.backlogs.get_mut(&id) else {
            return;
        };

        let backoff = match entry.returns {
            0 => Duration::ZERO,
            returns => BACKOFF_MIN.saturating_mul(2_u32.saturating_pow(returns - 1)),
        };
        entry.returns = entry.returns.saturating_add(1);
        backlog.bytes += entry.memory.units();
        let key = (now + backoff.min(BACKOFF_MAX), entry.record.offset);
        backlog.backing_off.insert(key, entry);
    }

    /// Takes up to `count` available messages, the oldest first.
    pub(crate) fn take(&mut self, id: BacklogId, count: usize, now: Instant) -> Vec<Entry> {
        let Some(backlog) = self.backlogs.get_mut(&id) else {
            return Vec::new();
        };

        while let Some(first) = backlog.backing_off.first_entry()
            && first.key().0 <= now
        {
            let entry = first.remove();
            backlog.available.insert(entry.record.offset, entry);
        }

        let mut taken = Vec::new();
        let mut bytes = 0;
        while taken.len() < count
            && bytes < BATCH_BYTES
            && let Some((_, entry)) = backlog.available.pop_first()
        {
            bytes += entry.memory.units();
            taken.push(entry);
        }
        backlog.bytes -= bytes;
        taken
    }

    /// Returns when the next backoff ends.
    pub(crate) fn next_due(&self, id: BacklogId) -> Option<Instant> {
        let (&(due, _), _) = self.backlogs.get(&id)?.backing_off.first_key_value()?;
        Some(due)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::gateway::reserve;

    fn push(mailbox: &mut Mailbox, offset: i64, bytes: usize) {
        let record = Record {
            offset,
            ..Record::default()
        };
        mailbox.push(&Entry::new(record, reserve("mailbox", bytes).unwrap()));
    }

    fn offsets(entries: &[Entry]) -> Vec<i64> {
        entries.iter().map(|entry| entry.record.offset).collect()
    }

    #[test]
    fn queue_gives_each_message_to_one_receiver_and_takes_back_unsettled_ones() {
        let now = Instant::now();
        let mut mailbox = Mailbox::new(NodeKind::Queue);
        for offset in 0..3 {
            push(&mut mailbox, offset, 1);
        }

        let first = mailbox.attach();
        let second = mailbox.attach();
        let unsettled = mailbox.take(first, 1, now);
        assert_eq!(offsets(&mailbox.take(second, 1, now)), [1]);
        mailbox.detach(first, unsettled.into_iter());
        assert_eq!(offsets(&mailbox.take(second, 9, now)), [0, 2]);
    }

    #[test]
    fn topic_gives_each_receiver_the_messages_since_it_attached() {
        let now = Instant::now();
        let mut mailbox = Mailbox::new(NodeKind::Topic);
        push(&mut mailbox, 0, 1);
        let first = mailbox.attach();
        push(&mut mailbox, 1, 1);
        let second = mailbox.attach();
        push(&mut mailbox, 2, 1);

        assert_eq!(offsets(&mailbox.take(first, 9, now)), [1, 2]);
        assert_eq!(offsets(&mailbox.take(second, 9, now)), [2]);
    }

    #[test]
    fn message_that_returns_twice_lets_the_next_one_pass() {
        let now = Instant::now();
        let mut mailbox = Mailbox::new(NodeKind::Queue);
        let id = mailbox.attach();
        push(&mut mailbox, 0, 1);
        push(&mut mailbox, 1, 1);

        for _ in 0..2 {
            let mut taken = mailbox.take(id, 1, now);
            assert_eq!(offsets(&taken), [0]);
            mailbox.give_back(id, taken.remove(0), now);
        }
        assert_eq!(offsets(&mailbox.take(id, 9, now)), [1]);
        assert_eq!(mailbox.next_due(id), Some(now + BACKOFF_MIN));
        assert_eq!(offsets(&mailbox.take(id, 9, now + BACKOFF_MIN)), [0]);
    }
}
