//! Records the results of the load generator while it runs.
//!
//! Each thread reports its sends and responses to its own [`LoadRecorder`], and the threads'
//! [`LoadResult`]s are merged at the end. The *measurement window* is the time after the warm-up.
//! Latency counts from `intended_ns`, the time at which a request was scheduled to be sent, so that
//! a stalled broker cannot hide its delay. A *tail consumer* reads the records while they are
//! produced.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};

use super::host_pauses::HostPauses;
use super::schedule::Window;
use crate::clock::SECOND_NS;
use crate::histogram::LatencyHistogram;

/// The results of a load. A request counts if its scheduled send time is in the measurement window.
#[derive(Clone, Debug, Default)]
pub struct LoadResult {
    /// Time from a request's scheduled send time to its response. Batching producers with a rate
    /// have one value for each record.
    pub latency: LatencyHistogram,
    /// Time from a request's scheduled send time to the start of its write: the client's own delay.
    /// For a batching producer, it is the time by which its thread woke up late.
    pub send_delay: LatencyHistogram,
    /// Time from a record's scheduled send time until a tail consumer (one that follows the log
    /// end) received it.
    pub consume: LatencyHistogram,
    /// Records acknowledged within the measurement window.
    pub records: u64,
    /// Records acknowledged, or sent with acks=0, at any time including warm-up.
    pub handled: u64,
    /// Records that were due in the measurement window and were acknowledged at any time.
    pub completed: u64,
    /// Records that were due in the measurement window and were rejected, or retried for too long.
    pub failed: u64,
    /// Records that were due in the measurement window and neither completed nor failed.
    pub unfinished: u64,
    /// How often each error occurred, including the errors that a retry overcame. Only the first
    /// few different messages are kept.
    pub errors: BTreeMap<String, u64>,
    /// Records that tail consumers received within the measurement window.
    pub consumed: u64,
    /// The largest share of its time in which one of the generator's threads ran or waited for a
    /// CPU.
    pub busy_share: f64,
    /// The results of equal parts of the measurement window, if the load asked for them.
    pub intervals: Vec<Interval>,
    /// Values in `latency` that stand for a missing response. Each is the age at which the
    /// client stopped waiting.
    pub outstanding: u64,
    /// Records that a tail consumer never received, counted once per consumer. Each is recorded in
    /// `consume` with its age when the client stopped waiting.
    pub unread: u64,
    /// Bytes of batches that consumers of old data (backfill and backlog) received within the
    /// measurement window.
    pub read_bytes: u64,
    /// Time from the start of the load until a backlog consumer reached the end.
    pub caught_up_ns: Option<u64>,
    /// Time from the start of the load until its last produce response.
    pub last_response_ns: u64,
    /// The length of the measurement window.
    pub duration_ns: u64,
    /// Counts of the records that tail consumers should receive.
    pub sent: RecordCounts,
    /// Counts of the records that tail consumers received.
    pub read: RecordCounts,
    /// Periods in which the host paused all cores. Detected only in open loops.
    pub pauses: Option<HostPauses>,
    /// Scheduled and completion times of the first four million requests in `latency`. Open loops
    /// only.
    pub spans: Vec<Range<u64>>,
}

/// The results of one part of the measurement window, with the meanings of [`LoadResult`].
#[derive(Clone, Debug, Default)]
pub struct Interval {
    /// The produce latencies of the records that were due in the interval.
    pub latency: LatencyHistogram,
    /// Their end-to-end latencies.
    pub consume: LatencyHistogram,
    /// Records acknowledged within the interval.
    pub records: u64,
}

impl Interval {
    /// Adds the results of another thread or another interval.
    pub fn merge(&mut self, other: &Interval) {
        self.latency.merge(&other.latency);
        self.consume.merge(&other.consume);
        self.records += other.records;
    }
}

/// The number of different error messages that are kept.
const ERROR_MESSAGES_MAX: usize = 8;

/// The `busy_share` from which a thread cannot be expected to keep up.
const SATURATED_SHARE: f64 = 0.9;

impl LoadResult {
    /// Returns whether the latencies cover every record that was due.
    pub fn is_complete(&self) -> bool {
        self.failed == 0 && self.unfinished == 0 && self.unread == 0
    }

    /// Returns whether one of the generator's threads had no time to spare, so that a faster broker
    /// would not have shown. This has no meaning for threads that busy-poll.
    pub fn is_generator_saturated(&self) -> bool {
        self.busy_share >= SATURATED_SHARE
    }

    /// Returns whether the generator's own delay is more than half of the p99 latency.
    pub fn is_generator_late(&self) -> bool {
        2 * self.send_delay.ns(0.99) > self.latency.ns(0.99)
    }

    fn count_error(&mut self, message: &str, count: u64) {
        if self.errors.len() < ERROR_MESSAGES_MAX || self.errors.contains_key(message) {
            *self.errors.entry(message.to_owned()).or_default() += count;
        }
    }

    /// Returns acknowledged records per second.
    pub fn per_second(&self) -> f64 {
        self.records as f64 * SECOND_NS as f64 / self.duration_ns.max(1) as f64
    }

    /// Returns `latency` without the requests that overlap a host pause. Empty if there was no
    /// pause.
    pub fn latency_excluding_pauses(&self) -> LatencyHistogram {
        let pauses = self
            .pauses
            .as_ref()
            .filter(|pauses| pauses.total_ms() > 0.0);
        pauses
            .map(|pauses| pauses.between(&self.spans))
            .unwrap_or_default()
    }

    /// Adds another thread's results.
    pub fn merge(&mut self, other: &LoadResult) {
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

        self.completed += other.completed;
        self.failed += other.failed;
        self.unfinished += other.unfinished;
        self.consumed += other.consumed;
        self.busy_share = self.busy_share.max(other.busy_share);
        for (message, count) in &other.errors {
            self.count_error(message, *count);
        }

        let count = self.intervals.len().max(other.intervals.len());
        self.intervals.resize_with(count, Interval::default);
        for (interval, more) in self.intervals.iter_mut().zip(&other.intervals) {
            interval.merge(more);
        }
    }

    /// Adds a latency sample for every record that the `readers` tail consumers have not received
    /// by `now_ns`, using the record's age as a lower bound. Call this on the merged results of all
    /// threads.
    pub(super) fn give_up_reading(&mut self, readers: u64, window: Window, now_ns: u64) {
        let sent = &self.sent.0;
        let read = &self.read.0;

        // Each tail consumer should have received every record of a bucket. Count the age of the
        // missing records from the end of their bucket.
        for (at, sent) in sent.iter().enumerate() {
            let read = read.get(at).copied().unwrap_or(0);
            let missing = (sent * readers).saturating_sub(read);
            if missing > 0 {
                let scheduled_ns = window.begin_ns + at as u64 * bucket_ns(window);
                let age_ns = now_ns.saturating_sub(scheduled_ns + bucket_ns(window));
                self.consume.record_many(age_ns, missing);
                self.unread += missing;
            }
        }
    }
}

/// Maximum number of request start and end times kept per thread (64 MiB). Later requests count
/// only in `latency`.
const SPANS_MAX: usize = 4 << 20;

/// Returns the bucket width for counting records by scheduled send time: a millisecond, or more in
/// a long window. It limits how precisely the age of a record that was never received is known.
fn bucket_ns(window: Window) -> u64 {
    const BUCKETS_MAX: u64 = 1 << 20;
    ((window.end_ns - window.begin_ns) / BUCKETS_MAX).max(SECOND_NS / 1000)
}

/// Record counts by scheduled send time, in buckets over the measurement window.
#[derive(Clone, Debug, Default)]
pub struct RecordCounts(Vec<u64>);

impl RecordCounts {
    fn of(window: Window) -> Self {
        let duration_ns = window.end_ns - window.begin_ns;
        let count = usize::try_from(duration_ns.div_ceil(bucket_ns(window))).unwrap_or(0);
        Self(vec![0; count])
    }

    /// Returns the count for a scheduled send time, if that time is counted.
    fn at(&mut self, window: Window, intended_ns: u64) -> Option<&mut u64> {
        if self.0.is_empty() || !window.has(intended_ns) {
            return None;
        }
        let bucket = (intended_ns - window.begin_ns) / bucket_ns(window);
        self.0.get_mut(bucket as usize)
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

/// The state that the threads of a load share.
#[derive(Default)]
pub(super) struct Shared {
    /// Records acknowledged at any time, as last published by each thread.
    pub(super) handled: AtomicU64,
    /// The same for [`LoadResult::failed`].
    pub(super) failed: AtomicU64,
    /// Number of threads that have finished sending.
    pub(super) finished_threads: AtomicUsize,
    /// Whether any request was retried, after which a record may have been written twice.
    pub(super) has_retried: AtomicBool,
    /// Whether the load must end early.
    pub(super) is_stopped: AtomicBool,
}

/// The recorder of one thread's results.
pub struct LoadRecorder {
    pub(super) window: Window,
    start_ns: u64,
    outcome: LoadResult,
    /// The parts of `outcome.handled` and `outcome.failed` that the other threads know of.
    published_handled: u64,
    published_failed: u64,
}

impl LoadRecorder {
    /// Creates a recorder for a load that starts at `start_ns`. `reads_tail` says whether the load
    /// has a tail consumer.
    pub fn new(window: Window, start_ns: u64, reads_tail: bool) -> Self {
        let mut outcome = LoadResult::default();
        if reads_tail {
            outcome.sent = RecordCounts::of(window);
            outcome.read = RecordCounts::of(window);
        }
        Self {
            window,
            start_ns,
            outcome,
            published_handled: 0,
            published_failed: 0,
        }
    }

    /// Starts recording each request's scheduled send time and completion time.
    pub(super) fn keep_spans(&mut self) {
        self.outcome.spans.reserve_exact(SPANS_MAX);
    }

    /// Starts recording separate results for `count` equal parts of the window.
    pub(super) fn keep_intervals(&mut self, count: usize) {
        self.outcome.intervals.resize_with(count, Interval::default);
    }

    /// Returns the interval that contains a time of the window, if intervals are kept.
    fn interval(&mut self, time_ns: u64) -> Option<&mut Interval> {
        let Window { begin_ns, end_ns } = self.window;
        let count = self.outcome.intervals.len() as u64;
        let index = (time_ns - begin_ns) * count / (end_ns - begin_ns);
        self.outcome.intervals.get_mut(index as usize)
    }

    fn record_latency(&mut self, intended_ns: u64, now_ns: u64, count: u64) {
        let latency_ns = now_ns.saturating_sub(intended_ns);
        self.outcome.latency.record_many(latency_ns, count);
        if let Some(interval) = self.interval(intended_ns) {
            interval.latency.record_many(latency_ns, count);
        }

        // The capacity is zero unless `keep_spans` was called.
        let spans = &mut self.outcome.spans;
        if spans.len() < spans.capacity() {
            spans.push(intended_ns..now_ns);
        }
    }

    /// Returns the results recorded so far.
    pub fn progress(&self) -> &LoadResult {
        &self.outcome
    }

    /// Returns the recorded results.
    pub(super) fn outcome(self) -> LoadResult {
        self.outcome
    }

    /// Adds the counts since the last call to those of all threads.
    pub(super) fn publish(&mut self, shared: &Shared) {
        let handled = self.outcome.handled - self.published_handled;
        let failed = self.outcome.failed - self.published_failed;
        shared.handled.fetch_add(handled, Ordering::Relaxed);
        shared.failed.fetch_add(failed, Ordering::Relaxed);
        self.published_handled += handled;
        self.published_failed += failed;

        if !self.outcome.errors.is_empty() {
            shared.has_retried.store(true, Ordering::Relaxed);
        }
    }

    /// Records that records have become due, so that the tail consumers should receive them.
    pub(super) fn due(&mut self, intended_ns: u64, records: u64) {
        if let Some(count) = self.outcome.sent.at(self.window, intended_ns) {
            *count += records;
        }
    }

    /// Records that the generator acts at `now_ns` on something that it scheduled for
    /// `intended_ns`.
    pub(super) fn delayed(&mut self, intended_ns: u64, now_ns: u64) {
        if self.window.has(intended_ns) {
            let delay_ns = now_ns.saturating_sub(intended_ns);
            self.outcome.send_delay.record(delay_ns);
        }
    }

    /// Records that records were written with acks=0, without a latency.
    pub(super) fn written(&mut self, records: u64) {
        self.outcome.handled += records;
    }

    /// Records the acknowledgement of records that were due together, as one latency.
    pub(super) fn responded(&mut self, intended_ns: u64, now_ns: u64, records: u64) {
        self.outcome.handled += records;
        self.outcome.last_response_ns = now_ns.saturating_sub(self.start_ns);
        if self.window.has(intended_ns) {
            self.outcome.completed += records;
            self.record_latency(intended_ns, now_ns, 1);
        }

        if self.window.has(now_ns) {
            self.outcome.records += records;
            if let Some(interval) = self.interval(now_ns) {
                interval.records += records;
            }
        }
    }

    /// Records that records will not be retried. The tail consumers no longer expect them.
    pub(super) fn failed(&mut self, intended_ns: u64, records: u64) {
        if self.window.has(intended_ns) {
            self.outcome.failed += records;
        }
        if let Some(count) = self.outcome.sent.at(self.window, intended_ns) {
            *count -= records;
        }
    }

    /// Records the reason for a retry or a failure.
    pub(super) fn error(&mut self, error: &anyhow::Error) {
        self.outcome.count_error(&format!("{error:#}"), 1);
    }

    /// Records that `records` are no longer awaited, as `latencies` values of their age.
    pub(super) fn gave_up(&mut self, intended_ns: u64, now_ns: u64, records: u64, latencies: u64) {
        if self.window.has(intended_ns) {
            self.outcome.outstanding += latencies;
            self.outcome.unfinished += records;
            self.record_latency(intended_ns, now_ns, latencies);
        }
    }

    /// Records that a tail consumer received a record.
    pub(super) fn consumed(&mut self, intended_ns: u64, now_ns: u64) {
        if let Some(count) = self.outcome.read.at(self.window, intended_ns) {
            *count += 1;
        }
        if self.window.has(now_ns) {
            self.outcome.consumed += 1;
        }

        if self.window.has(intended_ns) {
            let latency_ns = now_ns.saturating_sub(intended_ns);
            self.outcome.consume.record(latency_ns);
            if let Some(interval) = self.interval(intended_ns) {
                interval.consume.record(latency_ns);
            }
        }
    }

    /// Records bytes received by a backfill or backlog consumer.
    pub(super) fn read(&mut self, now_ns: u64, bytes: usize) {
        if self.window.has(now_ns) {
            self.outcome.read_bytes += bytes as u64;
        }
    }

    /// Records that a backlog has been drained.
    pub(super) fn caught_up(&mut self, now_ns: u64) {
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
        LoadRecorder::new(WINDOW, 0, true)
    }

    #[test]
    fn unconsumed_records_count_with_their_age() {
        let mut producer = recorder();
        let mut other = recorder();
        for ms in 1000..2000 {
            producer.due(ms * MS, 1);
            // One consumer receives all records; the other stalls after half of them.
            other.consumed(ms * MS, ms * MS + 100_000);
            if ms < 1500 {
                other.consumed(ms * MS, ms * MS + 100_000);
            }
        }
        producer.due(5 * MS, 1);
        producer.due(1999 * MS, 1);
        let mut all = producer.outcome();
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
            recorder.due(ms * MS, 3);
        }
        for ms in (1000..2000).rev() {
            (0..3).for_each(|_| recorder.consumed(ms * MS, 3000 * MS));
        }
        let mut all = recorder.outcome();
        all.give_up_reading(1, WINDOW, 7000 * MS);
        assert_eq!((all.unread, all.consume.len()), (0, 3000));
    }

    #[test]
    fn latency_counts_by_due_time_and_throughput_by_completion() {
        let mut recorder = recorder();
        recorder.keep_intervals(2);
        recorder.responded(900 * MS, 1100 * MS, 1);
        recorder.responded(1400 * MS, 1600 * MS, 1);
        recorder.responded(1900 * MS, 2500 * MS, 1);
        let outcome = recorder.outcome();
        assert_eq!((outcome.records, outcome.completed), (2, 2));
        let maxima_ms = outcome
            .intervals
            .iter()
            .map(|part| part.latency.ns(1.0) / MS);
        assert_eq!(Vec::from_iter(maxima_ms), [200, 600]);
    }

    #[test]
    fn failed_records_are_not_unread_and_few_messages_are_kept() {
        let mut recorder = recorder();
        for number in 0..100 {
            recorder.due(1500 * MS, 2);
            recorder.failed(1500 * MS, 2);
            recorder.error(&anyhow::anyhow!("error {number}"));
        }
        let mut outcome = recorder.outcome();
        outcome.give_up_reading(1, WINDOW, 7000 * MS);
        assert_eq!((outcome.failed, outcome.unread), (200, 0));
        assert_eq!(outcome.errors.len(), ERROR_MESSAGES_MAX);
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
