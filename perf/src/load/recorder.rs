//! Records the results of the load generator while it runs.
//!
//! Each thread reports its sends and responses to its own [`LoadRecorder`], and the threads'
//! [`LoadResult`]s are merged at the end. The *measurement window* is the time after the warm-up.
//! Latency counts from `intended_ns`, the time at which a request was scheduled to be sent, so that
//! a stalled broker cannot hide its delay. A *tail consumer* reads the records while they are
//! produced.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use super::host_pauses::HostPauses;
use super::schedule::Window;
use crate::clock::SECOND_NS;
use crate::histogram::LatencyHistogram;

/// The results of a load. A request counts if its scheduled send time is in the measurement window.
#[derive(Clone, Debug, Default)]
pub(crate) struct LoadResult {
    /// Time from a request's scheduled send time to its response.
    pub(crate) latency: LatencyHistogram,
    /// Time from a request's scheduled send time to the start of its write: the client's own delay.
    pub(crate) send_delay: LatencyHistogram,
    /// Time from a record's scheduled send time until a tail consumer (one that follows the log
    /// end) received it.
    pub(crate) consume: LatencyHistogram,
    /// Records acknowledged within the measurement window.
    pub(crate) records: u64,
    /// Records acknowledged, or sent with acks=0, at any time including warm-up.
    pub(crate) handled: u64,
    /// Requests that received no response. Each is recorded in `latency` with its age when the
    /// client stopped waiting.
    pub(crate) outstanding: u64,
    /// Records that a tail consumer never received, counted once per consumer. Each is recorded in
    /// `consume` with its age when the client stopped waiting.
    pub(crate) unread: u64,
    /// Bytes of batches that consumers of old data (backfill and backlog) received within the
    /// measurement window.
    pub(crate) read_bytes: u64,
    /// Time from the start of the load until a backlog consumer reached the end.
    pub(crate) caught_up_ns: Option<u64>,
    /// Time from the start of the load until its last produce response.
    pub(crate) last_response_ns: u64,
    pub(crate) duration_ns: u64,
    /// Counts of the records that tail consumers should receive.
    pub(crate) sent: RecordCounts,
    /// Counts of the records that tail consumers received.
    pub(crate) read: RecordCounts,
    /// Periods in which the host paused all cores. Detected only in open loops.
    pub(crate) pauses: Option<HostPauses>,
    /// Scheduled and completion times of the first [`SPANS_MAX`] requests in `latency`. Open loops
    /// only.
    pub(crate) spans: Vec<Range<u64>>,
}

impl LoadResult {
    /// Returns acknowledged records per second.
    pub(crate) fn per_second(&self) -> f64 {
        self.records as f64 * SECOND_NS as f64 / self.duration_ns.max(1) as f64
    }

    /// Returns `latency` without the requests that overlap a host pause. Empty if there was no
    /// pause.
    pub(crate) fn latency_excluding_pauses(&self) -> LatencyHistogram {
        let pauses = self
            .pauses
            .as_ref()
            .filter(|pauses| pauses.total_ms() > 0.0);
        pauses
            .map(|pauses| pauses.between(&self.spans))
            .unwrap_or_default()
    }

    /// Adds another thread's results.
    pub(crate) fn merge(&mut self, other: &LoadResult) {
        self.latency.merge(&other.latency);
        self.send_delay.merge(&other.send_delay);
        self.consume.merge(&other.consume);
        self.records += other.records;
        self.handled += other.handled;
        self.outstanding += other.outstanding;
        self.read_bytes += other.read_bytes;
        self.caught_up_ns = self.caught_up_ns.or(other.caught_up_ns);
        self.last_response_ns = self.last_response_ns.max(other.last_response_ns);
        self.sent.merge(&other.sent);
        self.read.merge(&other.read);
        self.spans.extend_from_slice(&other.spans);
    }

    /// Adds a latency sample for every record that the `readers` tail consumers have not received
    /// by `now_ns`, using the record's age as a lower bound. Call this on the merged results of all
    /// threads.
    pub(crate) fn give_up_reading(&mut self, readers: u64, window: Window, now_ns: u64) {
        let sent = &self.sent.0;
        let read = &self.read.0;

        // Each tail consumer should have received every record of a bucket. Count the age of the
        // missing records from the end of their bucket.
        for (at, sent) in sent.iter().enumerate() {
            let read = read.get(at).copied().unwrap_or(0);
            let missing = (sent * readers).saturating_sub(read);
            if missing > 0 {
                let scheduled_ns = window.begin_ns + at as u64 * BUCKET_NS;
                let age_ns = now_ns.saturating_sub(scheduled_ns + BUCKET_NS);
                self.consume.record_many(age_ns, missing);
                self.unread += missing;
            }
        }
    }
}

/// Maximum number of request start and end times kept per thread (64 MiB). Later requests count
/// only in `latency`.
const SPANS_MAX: usize = 4 << 20;

/// The bucket width for counting records by scheduled send time. It limits how precisely the age of
/// a record that was never received is known.
const BUCKET_NS: u64 = SECOND_NS / 1000;

/// Record counts by scheduled send time, in buckets of `BUCKET_NS` over the measurement window.
#[derive(Clone, Debug, Default)]
pub(crate) struct RecordCounts(Vec<u64>);

impl RecordCounts {
    fn of(window: Window) -> Self {
        let duration_ns = window.end_ns - window.begin_ns;
        let count = usize::try_from(duration_ns.div_ceil(BUCKET_NS)).unwrap_or(0);
        Self(vec![0; count])
    }

    fn add(&mut self, window: Window, intended_ns: u64, records: u64) {
        if !window.has(intended_ns) {
            return;
        }
        let bucket = ((intended_ns - window.begin_ns) / BUCKET_NS) as usize;
        if let Some(count) = self.0.get_mut(bucket) {
            *count += records;
        }
    }

    fn merge(&mut self, other: &RecordCounts) {
        if self.0.len() < other.0.len() {
            self.0.resize(other.0.len(), 0);
        }
        for (cell, more) in self.0.iter_mut().zip(&other.0) {
            *cell += more;
        }
    }
}

/// Counters shared by the threads of a load.
#[derive(Default)]
pub(crate) struct Shared {
    /// Records sent, inside or outside the measurement window.
    pub(crate) sent_records: AtomicU64,
    /// Number of threads that have finished sending.
    pub(crate) finished_threads: AtomicUsize,
}

/// The recorder of one thread's results.
pub(crate) struct LoadRecorder {
    pub(crate) window: Window,
    start_ns: u64,
    outcome: LoadResult,
    shared: Arc<Shared>,
    expects_responses: bool,
}

impl LoadRecorder {
    /// Creates a recorder for a load that starts at `start_ns`. `reads_tail` and
    /// `expects_responses` determine which counts it keeps.
    pub(crate) fn new(
        window: Window,
        start_ns: u64,
        shared: Arc<Shared>,
        reads_tail: bool,
        expects_responses: bool,
    ) -> Self {
        let mut outcome = LoadResult::default();
        if reads_tail {
            outcome.sent = RecordCounts::of(window);
            outcome.read = RecordCounts::of(window);
        }
        Self {
            window,
            start_ns,
            outcome,
            shared,
            expects_responses,
        }
    }

    /// Starts recording each request's scheduled send time and completion time.
    pub(crate) fn keep_spans(&mut self) {
        self.outcome.spans.reserve_exact(SPANS_MAX);
    }

    fn record_latency(&mut self, intended_ns: u64, now_ns: u64) {
        let LoadResult { latency, spans, .. } = &mut self.outcome;
        latency.record(now_ns.saturating_sub(intended_ns));

        // The capacity is zero unless `keep_spans` was called.
        if spans.len() < spans.capacity() {
            spans.push(intended_ns..now_ns);
        }
    }

    /// Returns the results recorded so far.
    pub(crate) fn progress(&self) -> &LoadResult {
        &self.outcome
    }

    /// Returns the recorded results.
    pub(crate) fn outcome(self) -> LoadResult {
        self.outcome
    }

    /// Records that a request is about to be written.
    pub(crate) fn sent(&mut self, intended_ns: u64, now_ns: u64, records: u64) {
        self.shared
            .sent_records
            .fetch_add(records, Ordering::Relaxed);
        self.outcome.sent.add(self.window, intended_ns, records);
        if !self.expects_responses {
            self.outcome.handled += records;
        }
        if self.window.has(intended_ns) {
            self.outcome
                .send_delay
                .record(now_ns.saturating_sub(intended_ns));
        }
    }

    /// Records the response to a request.
    pub(crate) fn responded(&mut self, intended_ns: u64, now_ns: u64, records: u64) {
        self.outcome.handled += records;
        self.outcome.last_response_ns = now_ns.saturating_sub(self.start_ns);
        if self.window.has(intended_ns) {
            self.record_latency(intended_ns, now_ns);
        }
        if self.window.has(now_ns) {
            self.outcome.records += records;
        }
    }

    /// Records a request whose response is no longer awaited.
    pub(crate) fn outstanding(&mut self, intended_ns: u64, now_ns: u64) {
        if self.window.has(intended_ns) {
            self.outcome.outstanding += 1;
            self.record_latency(intended_ns, now_ns);
        }
    }

    /// Records a request that was due but never sent. Its records count as unread.
    pub(crate) fn unsent(&mut self, intended_ns: u64, records: u64) {
        self.outcome.sent.add(self.window, intended_ns, records);
    }

    /// Records that a tail consumer received a record.
    pub(crate) fn consumed(&mut self, intended_ns: u64, now_ns: u64) {
        self.outcome.read.add(self.window, intended_ns, 1);
        if self.window.has(intended_ns) {
            self.outcome
                .consume
                .record(now_ns.saturating_sub(intended_ns));
        }
    }

    /// Records bytes received by a backfill or backlog consumer.
    pub(crate) fn read(&mut self, now_ns: u64, bytes: usize) {
        if self.window.has(now_ns) {
            self.outcome.read_bytes += bytes as u64;
        }
    }

    /// Records that a backlog has been drained.
    pub(crate) fn caught_up(&mut self, now_ns: u64) {
        self.outcome
            .caught_up_ns
            .get_or_insert(now_ns.saturating_sub(self.start_ns));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: u64 = 1_000_000;
    const WINDOW: Window = Window {
        begin_ns: 1000 * MS,
        end_ns: 2000 * MS,
    };

    fn recorder() -> LoadRecorder {
        LoadRecorder::new(WINDOW, 0, Arc::default(), true, true)
    }

    #[test]
    fn unconsumed_records_count_with_their_age() {
        let mut one = recorder();
        let mut other = recorder();
        for ms in 1000..2000 {
            one.sent(ms * MS, ms * MS, 1);
            // One consumer receives all records; the other stalls after half of them.
            other.consumed(ms * MS, ms * MS + 100_000);
            if ms < 1500 {
                other.consumed(ms * MS, ms * MS + 100_000);
            }
        }
        one.sent(5 * MS, 5 * MS, 1);
        one.unsent(1999 * MS, 1);
        let mut all = one.outcome();
        all.merge(&other.outcome());
        all.give_up_reading(2, WINDOW, 7000 * MS);
        assert_eq!(
            all.unread,
            500 + 2,
            "the unsent record counts once per consumer"
        );
        assert_eq!(all.consume.len(), 2 * 1001);
        assert_eq!(all.consume.count_from(4900 * MS), 502);
        assert!(all.consume.us(0.99) > 5_000_000.0);
        assert!(all.consume.us(0.5) < 101.0);
    }

    #[test]
    fn records_consumed_out_of_order_are_not_unread() {
        let mut recorder = recorder();
        for ms in 1000..2000 {
            recorder.sent(ms * MS, ms * MS, 3);
        }
        for ms in (1000..2000).rev() {
            (0..3).for_each(|_| recorder.consumed(ms * MS, 3000 * MS));
        }
        let mut all = recorder.outcome();
        all.give_up_reading(1, WINDOW, 7000 * MS);
        assert_eq!((all.unread, all.consume.len()), (0, 3000));
    }

    #[test]
    fn warm_up_records_count_as_handled() {
        let mut recorder = recorder();
        recorder.responded(5 * MS, 6 * MS, 4);
        recorder.responded(1005 * MS, 1006 * MS, 4);
        let outcome = recorder.outcome();
        assert_eq!((outcome.records, outcome.handled), (4, 8));
    }
}
