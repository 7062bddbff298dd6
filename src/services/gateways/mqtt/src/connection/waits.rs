//! The partitions whose next message waits for its *predecessor*, an earlier message with the same
//! name in another partition. `write::predecessors` explains how a record gets one. There is no I/O
//! here.
//!
//! Any Kafka producer can forge a predecessor, so no wait is unlimited. A message waits for a
//! record that the gateway has not read only until the message is [`UNREAD_WAIT_MS`] old. A wait
//! that nothing else could end, as in a cycle, is *waived*.

use crate::delivery::Progress;
use crate::message::Message;
use crate::session::Location;

/// The age up to which a message waits for a predecessor that the gateway has not read.
const UNREAD_WAIT_MS: u64 = 5000;

struct Wait {
    /// An index of the session's topics.
    topic: usize,
    /// The message that waits.
    location: Location,
    predecessor: Location,
    /// The Unix time until which an unread predecessor is awaited.
    deadline_ms: u64,
}

impl Wait {
    fn is_pending(&self, predecessor: Progress, now_ms: u64) -> bool {
        match predecessor {
            Progress::Passed => false,
            Progress::Queued => true,
            Progress::Unread => now_ms < self.deadline_ms,
        }
    }
}

/// The waits of one connection, at most one for each partition.
#[derive(Default)]
pub(super) struct PredecessorWaits {
    /// The waits in the order in which they began.
    waits: Vec<Wait>,
    /// The topic and location of the message whose wait was waived last.
    waived: Option<(usize, Location)>,
    /// The Unix time at which a wait that blocks a topic expires. The connection must start a round
    /// then, even without another event.
    pub(super) wake_ms: Option<u64>,
}

impl PredecessorWaits {
    /// Starts a wait if a predecessor of the message at `location` must be sent first, and returns
    /// whether it has.
    pub(super) fn begin(
        &mut self,
        topic: usize,
        location: Location,
        message: &Message,
        progress_of: impl Fn(Location) -> Progress,
        now_ms: u64,
    ) -> bool {
        if self.waived == Some((topic, location)) {
            return false;
        }

        // A timestamp that is far in the future must not prolong the wait.
        let is_plausible = message.timestamp_ms <= now_ms + UNREAD_WAIT_MS;
        let deadline_ms = if is_plausible {
            message.timestamp_ms + UNREAD_WAIT_MS
        } else {
            0
        };

        for &predecessor in &message.predecessors {
            let wait = Wait {
                topic,
                location,
                predecessor,
                deadline_ms,
            };
            if predecessor.partition != location.partition
                && wait.is_pending(progress_of(predecessor), now_ms)
            {
                self.waits.push(wait);
                return true;
            }
        }
        false
    }

    /// Ends a topic's waits that are over, and returns the partitions that still wait.
    pub(super) fn waiting_partitions(
        &mut self,
        topic: usize,
        progress_of: impl Fn(Location) -> Progress,
        now_ms: u64,
    ) -> Vec<usize> {
        self.waits.retain(|wait| {
            wait.topic != topic || wait.is_pending(progress_of(wait.predecessor), now_ms)
        });
        let of_topic = self.waits.iter().filter(|wait| wait.topic == topic);
        of_topic.map(|wait| wait.location.partition).collect()
    }

    /// Handles a topic in which only waiting partitions have anything to send. Returns whether one
    /// of them may now continue. Otherwise sets [`Self::wake_ms`].
    pub(super) fn unblock(
        &mut self,
        topic: usize,
        progress_of: impl Fn(Location) -> Progress,
    ) -> bool {
        let deadlines = self
            .waits
            .iter()
            .filter(|wait| wait.topic == topic && progress_of(wait.predecessor) == Progress::Unread)
            .map(|wait| wait.deadline_ms);
        if let Some(deadline_ms) = deadlines.min() {
            self.wake_ms = Some(self.wake_ms.unwrap_or(u64::MAX).min(deadline_ms));
            return false;
        }

        // Waive the newest wait, because the older ones may depend on it.
        if let Some(index) = self.waits.iter().rposition(|wait| wait.topic == topic) {
            self.waived = Some((topic, self.waits.remove(index).location));
        }
        true
    }

    pub(super) fn is_waiting(&self, topic: usize) -> bool {
        self.waits.iter().any(|wait| wait.topic == topic)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW_MS: u64 = 100_000;

    fn at(partition: usize) -> Location {
        Location {
            partition,
            offset: 7,
        }
    }

    fn after(partition: usize, timestamp_ms: u64) -> Message {
        Message {
            predecessors: vec![at(partition)],
            timestamp_ms,
            ..Message::default()
        }
    }

    #[test]
    fn waits_only_for_a_predecessor_that_can_still_come() {
        use Progress::{Passed, Queued, Unread};
        #[rustfmt::skip]
        let rows = [
            // The predecessor's partition and progress, the timestamp, and whether partition 0 waits.
            (1, Passed, NOW_MS,        false),
            (1, Queued, 0,             true),
            (0, Queued, NOW_MS,        false),
            (1, Unread, NOW_MS - 4999, true),
            (1, Unread, NOW_MS - 5000, false),
            (1, Unread, u64::MAX,      false),
        ];
        for row in rows {
            let (partition, progress, timestamp_ms, expected) = row;
            let message = after(partition, timestamp_ms);
            let mut waits = PredecessorWaits::default();
            let has_begun = waits.begin(0, at(0), &message, |_| progress, NOW_MS);
            assert_eq!(has_begun, expected, "{row:?}");
        }
    }

    #[test]
    fn wait_for_an_unread_predecessor_expires() {
        let unread = |_| Progress::Unread;
        let mut waits = PredecessorWaits::default();
        assert!(waits.begin(0, at(0), &after(1, NOW_MS), unread, NOW_MS));
        assert!(!waits.unblock(0, unread));

        let wake_ms = waits.wake_ms.unwrap();
        assert_eq!(waits.waiting_partitions(0, unread, wake_ms - 1), [0]);
        assert!(waits.waiting_partitions(0, unread, wake_ms).is_empty());
    }

    #[test]
    fn forged_cycle_is_broken() {
        let queued = |_| Progress::Queued;
        let mut waits = PredecessorWaits::default();
        assert!(waits.begin(0, at(0), &after(1, 0), queued, NOW_MS));
        assert!(waits.begin(0, at(1), &after(0, 0), queued, NOW_MS));

        assert!(waits.unblock(0, queued));
        assert_eq!(waits.waiting_partitions(0, queued, NOW_MS), [0]);
        assert!(!waits.begin(0, at(1), &after(0, 0), queued, NOW_MS));
    }
}
