//! The state of the failover client, which measures how long a broker failure interrupts producers.
//! The client's threads do the I/O, and ask [`ProbeState`] which partitions to write to.
//!
//! A *check* finds out when all partitions accept writes again. It marks every partition as pending
//! until the partition acknowledges a new write. In *continuous* mode, all partitions are written
//! to all the time, and the longest gap between two acknowledgements is recorded.

use std::collections::BTreeMap;

/// The pause between the response for a partition and its next request.
pub(super) const RETRY_NS: u64 = 2_000_000;

#[derive(Clone, Default)]
struct PartitionProbe {
    /// The highest leader epoch that any broker reported, and its leader.
    leader: Option<(i32, i32)>,
    /// The broker that has the latest request, until it responds.
    in_flight_at: Option<i32>,
    next_request_ns: u64,
    acknowledged_ns: u64,
    /// Whether a request that was sent since the last [`ProbeState::begin_check`] has yet to
    /// succeed.
    is_pending: bool,
    error_code: Option<i16>,
}

/// The reason why a partition has not acknowledged a record yet.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct PendingCause {
    /// The ID of the partition's leader, or -1.
    pub(super) leader: i32,
    /// The error code of the last response, if there was a response.
    pub(super) error_code: Option<i16>,
}

/// The progress of writes to all partitions of a topic. Times are monotonic nanoseconds.
#[derive(Default)]
pub(super) struct ProbeState {
    partitions: Vec<PartitionProbe>,
    check_began_ns: u64,
    /// The latest time at which a partition stopped being pending.
    confirmed_ns: u64,
    is_continuous: bool,
    longest_gap_ns: u64,
}

impl ProbeState {
    pub(super) fn new(partitions: usize) -> Self {
        Self {
            partitions: vec![PartitionProbe::default(); partitions],
            ..Self::default()
        }
    }

    fn partition(&mut self, index: i32) -> Option<&mut PartitionProbe> {
        self.partitions.get_mut(usize::try_from(index).ok()?)
    }

    /// Starts a check, which a partition passes by acknowledging a request that is sent from now
    /// on.
    pub(super) fn begin_check(&mut self, now_ns: u64) {
        self.check_began_ns = now_ns;
        for partition in &mut self.partitions {
            partition.is_pending = true;
        }
    }

    /// Returns the time at which the last partition passed the check, once all have.
    pub(super) fn confirmed_ns(&self) -> Option<u64> {
        let is_pending = self.partitions.iter().any(|partition| partition.is_pending);
        (!is_pending).then_some(self.confirmed_ns)
    }

    /// Keeps writing to all partitions, and measures the gaps between acknowledgements from now on.
    pub(super) fn begin_continuous(&mut self, now_ns: u64) {
        self.is_continuous = true;
        self.longest_gap_ns = 0;
        for partition in &mut self.partitions {
            partition.acknowledged_ns = now_ns;
        }
    }

    /// Returns the longest time between two acknowledgements of one partition.
    pub(super) fn longest_gap_ns(&self) -> u64 {
        self.longest_gap_ns
    }

    /// Returns whether there is anything to write.
    pub(super) fn is_active(&self) -> bool {
        self.is_continuous || self.confirmed_ns().is_none()
    }

    /// Takes a partition's leader from a broker's metadata, unless a later leader epoch is known.
    pub(super) fn handle_leader(&mut self, index: i32, epoch: i32, leader: i32) {
        if let Some(partition) = self.partition(index) {
            // Within an epoch, a known leader sorts above none (-1).
            partition.leader = partition.leader.max(Some((epoch, leader)));
        }
    }

    /// Returns the partitions to send to `broker` now. A request in flight to a former leader does
    /// not delay the request to the new leader.
    pub(super) fn poll_request(&mut self, broker: i32, now_ns: u64) -> Vec<i32> {
        let mut due = Vec::new();
        for (partition, index) in self.partitions.iter_mut().zip(0..) {
            if (self.is_continuous || partition.is_pending)
                && partition.leader.is_some_and(|(_, leader)| leader == broker)
                && partition.in_flight_at != Some(broker)
                && partition.next_request_ns <= now_ns
            {
                partition.in_flight_at = Some(broker);
                due.push(index);
            }
        }
        due
    }

    /// Records the outcome for one partition of a request that was in flight to `broker` during
    /// `span_ns`.
    pub(super) fn handle_response(
        &mut self,
        broker: i32,
        index: i32,
        error_code: i16,
        span_ns: &std::ops::Range<u64>,
    ) {
        // A request that was sent before the check began does not show that the partition works
        // now.
        let is_for_check = span_ns.start >= self.check_began_ns;
        let Some(partition) = self.partition(index) else {
            return;
        };

        // Allow the next request after a pause. A late response from a former leader must not do
        // that, because a request to the new leader may be in flight.
        if partition.in_flight_at == Some(broker) {
            partition.in_flight_at = None;
            partition.next_request_ns = span_ns.end + RETRY_NS;
        }

        partition.error_code = (error_code != 0).then_some(error_code);
        if error_code != 0 {
            return;
        }

        // Advance the time of the last acknowledgement. The gap is 0 if another thread has already
        // reported a later one.
        let gap_ns = span_ns.end.saturating_sub(partition.acknowledged_ns);
        partition.acknowledged_ns += gap_ns;
        if is_for_check && std::mem::take(&mut partition.is_pending) {
            self.confirmed_ns = self.confirmed_ns.max(span_ns.end);
        }
        self.longest_gap_ns = self.longest_gap_ns.max(gap_ns);
    }

    /// Counts the pending partitions by leader and by their last error code, for a failure message.
    pub(super) fn pending(&self) -> BTreeMap<PendingCause, usize> {
        let mut counts = BTreeMap::new();
        for partition in self
            .partitions
            .iter()
            .filter(|partition| partition.is_pending)
        {
            let leader = partition.leader.map_or(-1, |(_, leader)| leader);
            let cause = PendingCause {
                leader,
                error_code: partition.error_code,
            };
            *counts.entry(cause).or_default() += 1;
        }
        counts
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: u64 = 1_000_000;

    /// Returns two partitions, led by brokers 1 and 2.
    fn two_partitions() -> ProbeState {
        let mut state = ProbeState::new(2);
        state.handle_leader(0, 0, 1);
        state.handle_leader(1, 0, 2);
        state
    }

    #[test]
    fn check_ends_when_last_partition_is_acknowledged_by_its_new_leader() {
        let mut state = two_partitions();
        state.begin_check(0);
        assert_eq!(state.poll_request(1, 0), [0]);
        assert_eq!(state.poll_request(2, 0), [1]);
        state.handle_response(2, 1, 0, &(0..MS));
        assert_eq!(state.confirmed_ns(), None);
        // Broker 1 never responds, and stale metadata still names it.
        state.handle_leader(0, 1, 2);
        state.handle_leader(0, 0, 1);
        assert_eq!(state.poll_request(2, 50 * MS), [0]);
        assert!(state.poll_request(2, 50 * MS).is_empty());
        state.handle_response(2, 0, 0, &(50 * MS..60 * MS));
        assert_eq!(state.confirmed_ns(), Some(60 * MS));
    }

    #[test]
    fn errors_and_earlier_requests_do_not_pass_check() {
        let mut state = two_partitions();
        state.begin_check(10 * MS);
        state.handle_response(1, 0, 0, &(9 * MS..11 * MS));
        state.handle_response(2, 1, 6, &(10 * MS..11 * MS));
        let cause = |leader, error_code| PendingCause { leader, error_code };
        let expected = [(cause(1, None), 1), (cause(2, Some(6)), 1)];
        assert_eq!(state.pending(), BTreeMap::from(expected));
    }

    #[test]
    fn gap_spans_failed_requests_and_is_per_partition() {
        let mut state = two_partitions();
        state.begin_continuous(100 * MS);
        state.handle_response(1, 0, 0, &(100 * MS..101 * MS));
        state.handle_response(1, 0, 6, &(103 * MS..120 * MS));
        state.handle_response(2, 1, 0, &(100 * MS..125 * MS));
        state.handle_response(2, 0, 0, &(130 * MS..141 * MS));
        assert_eq!(state.longest_gap_ns(), 40 * MS);
    }
}
