//! Per-request timestamps, and the time spent in each processing stage.
//!
//! Every request carries its [`Stages`] from its first byte on. Timestamps are nanoseconds of the
//! monotonic clock, and zero means that the stage was skipped. Once the response is sent,
//! [`Stages::times`] turns the timestamps into durations, which are added to the shard's histograms
//! at the cost of a few non-atomic additions; see `tailwater_shards::Latencies`.
//!
//! A *frame* is the length-prefixed bytes of a request. A *shard* is one of the server's threads,
//! and *cross-shard* time is spent waiting for the shard that owns a partition.

use std::time::Duration;

use tailwater_broker::produce::ProduceTimes;
use tailwater_shards::{Instant, Stage, StageTimes, now, record_acknowledgement, record_latency};
use tailwater_wire::ApiKey;

/// The timestamps of one request, non-decreasing in field order. The timestamps in `produce` lie
/// between `begun_ns` and `done_ns`. `socket_wait_ns` and `cross_shard_ns` are durations, not
/// timestamps.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Stages {
    /// The request's API; `None` only in the default value.
    pub api: Option<ApiKey>,
    /// The time that the frame waited in the socket before `began_ns`.
    pub socket_wait_ns: u64,
    /// When the frame's length prefix was read.
    pub began_ns: u64,
    /// When the frame was complete.
    pub read_ns: u64,
    /// Set if the frame had to wait before it was decoded: the reason (an earlier request, or
    /// throttling), and when the wait ended.
    pub held: Option<(Stage, u64)>,
    /// When the request was decoded; equals `read_ns` for a produce that starts immediately.
    pub decoded_ns: u64,
    /// When the request started, after waiting for earlier ones on its connection.
    pub begun_ns: u64,
    /// For a produce: the timestamps of validation, cross-shard forwarding, append and WAL write.
    pub produce: ProduceTimes,
    /// For a fetch: the time spent waiting for other shards, between `begun_ns` and `done_ns`.
    pub cross_shard_ns: u64,
    /// When the request completed: appended, durable, or enough bytes found.
    pub done_ns: u64,
    /// When the response was written to the socket.
    pub replied_ns: u64,
}

impl Stages {
    /// Creates the timestamps of a received frame. Decoding and queueing count as zero until they
    /// are stamped.
    pub(crate) fn new(api: ApiKey, began: Instant, read: Instant) -> Self {
        let read_ns = read.as_nanos();
        Self {
            api: Some(api),
            began_ns: began.as_nanos(),
            read_ns,
            decoded_ns: read_ns,
            begun_ns: read_ns,
            ..Self::default()
        }
    }

    pub(crate) fn record_socket_wait(&mut self, wait: Duration) {
        self.socket_wait_ns = u64::try_from(wait.as_nanos()).unwrap_or(u64::MAX);
    }

    pub(crate) fn stamp_decoded(&mut self) {
        self.decoded_ns = now().as_nanos();
        self.begun_ns = self.decoded_ns;
    }

    pub(crate) fn stamp_begun(&mut self) {
        self.begun_ns = now().as_nanos();
    }

    pub(crate) fn stamp_done(&mut self) {
        self.done_ns = now().as_nanos();
    }

    /// Records how long a fetch waited for other shards.
    pub(crate) fn record_cross_shard_time(&mut self, away: Duration) {
        self.cross_shard_ns = u64::try_from(away.as_nanos()).unwrap_or(u64::MAX);
    }

    /// Records a completed produce. A produce that stayed on this shard (`sent_ns` is 0) reuses the
    /// broker's completion time instead of reading the clock.
    pub(crate) fn stamp_produced(&mut self, times: ProduceTimes) {
        self.produce = times;
        if times.sent_ns == 0 && times.done_ns > 0 {
            self.done_ns = times.done_ns;
        } else {
            self.stamp_done()
        }
    }

    /// Stamps the response as sent, and records the request's latencies.
    pub(crate) fn replied(&mut self, at: Instant) {
        self.replied_ns = at.as_nanos();
        if let Some(kind) = self.kind() {
            let times = self.times();
            record_latency(kind, &times);
            // The request waited for an fsync, so this is a durable acknowledgement.
            if times.of(Stage::WalFsync).is_some() {
                record_acknowledgement(times.total());
            }
        }
    }

    /// Returns the histogram index of the request's API.
    pub(crate) fn kind(&self) -> Option<usize> {
        // A negative API key has no histogram.
        usize::try_from(self.api? as i16).ok()
    }

    /// Returns the time spent in each stage.
    pub fn times(&self) -> StageTimes {
        let mut walker = StageWalker {
            at: self.began_ns,
            times: StageTimes::default(),
        };

        // The stages before the request starts.
        if self.socket_wait_ns > 0 {
            walker.times.add(Stage::SocketQueue, self.socket_wait_ns);
        }
        walker.until(Stage::Read, self.read_ns);
        if let Some((stage, until_ns)) = self.held {
            walker.until(stage, until_ns);
        }
        walker.until(Stage::Validate, self.decoded_ns);
        walker.until(Stage::RequestQueue, self.begun_ns);

        // A produce that reached its partition's shard (`taken_ns`) has timestamps of its own. If
        // that was another shard (`sent_ns`), the way back is cross-shard time too.
        if self.produce.taken_ns > 0 {
            walker.produce(&self.produce);
            if self.produce.sent_ns > 0 {
                walker.until(Stage::CrossShard, self.done_ns);
            }
        } else {
            walker.handled(self.cross_shard_ns, self.done_ns);
        }

        walker.until(Stage::ResponseSend, self.replied_ns);
        walker.times
    }
}

/// Converts successive timestamps into stage durations.
struct StageWalker {
    /// The timestamp up to which the time has been attributed to stages.
    at: u64,
    times: StageTimes,
}

impl StageWalker {
    /// Attributes the time up to `stamp` to `stage`, unless the stage was skipped.
    fn until(&mut self, stage: Stage, stamp: u64) {
        if stamp > 0 {
            let at = stamp.max(self.at);
            self.times.add(stage, at - self.at);
            self.at = at;
        }
    }

    /// Splits the time up to `done_ns` into cross-shard waiting and handling.
    fn handled(&mut self, cross_shard_ns: u64, done_ns: u64) {
        if cross_shard_ns > 0 && done_ns > 0 {
            let cross_shard_ns = cross_shard_ns.min(done_ns.saturating_sub(self.at));
            self.times.add(Stage::CrossShard, cross_shard_ns);
            self.at += cross_shard_ns;
        }
        self.until(Stage::Handle, done_ns);
    }

    /// Attributes the time of a produce, from its validation until the broker completed it.
    fn produce(&mut self, produce: &ProduceTimes) {
        // Validation ends when the batches are sent to another shard or, for a local partition,
        // when this shard takes them.
        self.until(Stage::Validate, produce.sent_ns);
        let taken = if produce.sent_ns > 0 {
            Stage::CrossShard
        } else {
            Stage::Validate
        };
        self.until(taken, produce.taken_ns);

        self.until(Stage::Append, produce.appended_ns);

        // A diskless partition commits its batches in the journal, by an upload to object storage.
        // Its local WAL write is put off on purpose meanwhile, and is no cause of the wait.
        if produce.awaited_journal {
            return self.until(Stage::Journal, produce.done_ns);
        }

        self.until(Stage::WalQueue, produce.wal_batch.built_ns);
        self.until(Stage::WalWrite, produce.wal_batch.written_ns);
        self.until(Stage::WalFsync, produce.wal_batch.durable_ns);

        if produce.replicated_ns > 0 {
            self.until(Stage::Replication, produce.replicated_ns);
            self.times.set_slowest_node(produce.slowest_follower);
        }

        // The rest is the delay until the waiting task ran.
        self.until(Stage::Wakeup, produce.done_ns);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn produce(sent_ns: u64) -> ProduceTimes {
        let mut times = ProduceTimes {
            sent_ns,
            taken_ns: 150,
            appended_ns: 160,
            done_ns: 1_000,
            ..ProduceTimes::default()
        };
        times.wal_batch.built_ns = 200;
        times.wal_batch.written_ns = 500;
        times.wal_batch.durable_ns = 900;
        times
    }

    fn stages(produce: ProduceTimes) -> Stages {
        Stages {
            api: Some(ApiKey::Produce),
            socket_wait_ns: 0,
            began_ns: 100,
            read_ns: 105,
            held: None,
            decoded_ns: 110,
            begun_ns: 130,
            produce,
            cross_shard_ns: 0,
            done_ns: 1_000,
            replied_ns: 1_010,
        }
    }

    fn nonzero(times: &StageTimes) -> Vec<(&'static str, u64)> {
        let all = Stage::ALL.iter();
        all.filter_map(|stage| Some((stage.name(), times.of(*stage)?)))
            .collect()
    }

    #[test]
    fn produce_stages_match_timestamps_and_sum_to_total() {
        let times = stages(produce(0)).times();
        let expected = [
            ("read", 5),
            ("request_queue", 20),
            ("validate", 5 + 20),
            ("append", 10),
            ("wal_queue", 40),
            ("wal_write", 300),
            ("wal_fsync", 400),
            ("wakeup", 100),
            ("response_send", 10),
        ];
        assert_eq!(nonzero(&times), expected);
        assert_eq!(times.total(), 910);
    }

    #[test]
    fn replication_stage_follows_the_fsync_and_names_the_follower() {
        let mut replicated = produce(0);
        assert_eq!(stages(replicated).times().slowest_node(), None);
        replicated.replicated_ns = 970;
        replicated.slowest_follower = 3;
        let times = stages(replicated).times();
        assert_eq!(times.of(Stage::Replication), Some(70));
        assert_eq!(times.of(Stage::Wakeup), Some(30));
        assert_eq!((times.slowest_node(), times.total()), (Some(3), 910));
    }

    #[test]
    fn wait_for_the_journal_is_not_attributed_to_the_wal() {
        let mut diskless = produce(0);
        diskless.awaited_journal = true;
        let times = stages(diskless).times();
        assert_eq!(times.of(Stage::Journal), Some(840));
        assert_eq!((times.of(Stage::WalWrite), times.total()), (None, 910));
    }

    #[test]
    fn cross_shard_produce_counts_both_hops() {
        let mut crossing = stages(produce(140));
        crossing.done_ns = 1_200;
        crossing.replied_ns = 1_300;
        let times = crossing.times();
        assert_eq!(times.of(Stage::Validate), Some(5 + 10));
        assert_eq!(times.of(Stage::CrossShard), Some(10 + 200));
        assert_eq!(times.of(Stage::Wakeup), Some(100));
        assert_eq!(times.total(), 1_200);
    }

    #[test]
    fn cross_shard_fetch_records_its_wait() {
        let mut fetch = stages(ProduceTimes::default());
        fetch.cross_shard_ns = 70;
        let times = fetch.times();
        assert_eq!(times.of(Stage::CrossShard), Some(70));
        assert_eq!(times.of(Stage::Handle), Some(800));
        assert_eq!(times.total(), 910);
        // Cross-shard time is capped at the handling time.
        fetch.cross_shard_ns = 5_000;
        assert_eq!(fetch.times().total(), 910);
    }

    #[test]
    fn wal_stages_are_absent_without_wal_wait() {
        let mut unsynced = produce(0);
        unsynced.wal_batch.durable_ns = 0;
        let times = stages(unsynced).times();
        assert_eq!(times.of(Stage::WalFsync), None);
        assert_eq!(times.of(Stage::Wakeup), Some(500));
        let times = stages(ProduceTimes::default()).times();
        assert_eq!(times.of(Stage::WalWrite), None);
        assert_eq!(times.of(Stage::Handle), Some(870));
        assert_eq!(times.total(), 910);
    }

    #[test]
    fn out_of_order_timestamp_yields_zero_duration() {
        let mut early = produce(0);
        early.wal_batch.built_ns = 120;
        let times = stages(early).times();
        assert_eq!(times.of(Stage::WalQueue), Some(0));
        assert_eq!(times.of(Stage::WalWrite), Some(340));
        assert_eq!(times.total(), 910);
    }
}
