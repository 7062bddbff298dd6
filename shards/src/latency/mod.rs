//! Per-shard histograms of request latency, in total and by *stage* (a part of request processing,
//! such as reading the request or fsyncing the WAL).
//!
//! A shard calls [`record_latency`] after each request, and readers take a [`Snapshot`]. Each
//! bucket of the total latency also sums its requests' time per stage. So a reader can tell where
//! the requests at the 99th percentile spent their time.
//!
//! Each histogram cell is an atomic counter that only its shard writes and any thread may read.
//! Recording is a few plain adds, and reading costs the shard nothing. Request kinds are opaque
//! numbers here; the reader maps them to names.
//!
//! Limits: a kind's histograms (about 40 KiB) are allocated on its first use, and there are at most
//! [`KINDS_MAX`] kinds. Memory does not grow after that.

mod buckets;
mod packed;
#[cfg(test)]
mod tests;

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use buckets::{BUCKETS, bucket_ends_at, bucket_of, bucket_starts_at};
pub use packed::PackedSnapshot;
pub use tailwater_shards_api::Stage;

use crate::{ShardId, context};

/// The maximum number of distinct request kinds.
pub const KINDS_MAX: usize = 128;

/// Number of stages.
pub const STAGES: usize = Stage::ALL.len();

/// The time that one request spent in each stage, in nanoseconds.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct StageTimes {
    nanos: [u64; STAGES],
    /// A bit mask of the stages that the request went through.
    passed: u16,
    /// The node that ended [`Stage::Replication`], if the request went through it.
    slowest_node: i32,
    total: u64,
}

impl StageTimes {
    /// Adds `nanos` to the time spent in `stage`.
    #[inline]
    pub fn add(&mut self, stage: Stage, nanos: u64) {
        self.nanos[stage as usize] += nanos;
        self.total += nanos;
        self.passed |= 1 << stage as usize;
    }

    /// Returns the time spent in `stage`, or `None` if the request skipped it.
    pub fn of(&self, stage: Stage) -> Option<u64> {
        let passed = self.passed & (1 << stage as usize) != 0;
        passed.then_some(self.nanos[stage as usize])
    }

    /// Names the node for which [`Stage::Replication`] waited longest.
    pub fn set_slowest_node(&mut self, node: i32) {
        self.slowest_node = node;
    }

    /// Returns the node for which [`Stage::Replication`] waited longest, or `None` if the request
    /// skipped that stage.
    pub fn slowest_node(&self) -> Option<i32> {
        self.of(Stage::Replication).map(|_| self.slowest_node)
    }

    /// Returns the request's total latency.
    pub fn total(&self) -> u64 {
        self.total
    }
}

/// The counters of one histogram, one per bucket.
type Cells = [AtomicU64; BUCKETS];

/// The histograms of one request kind on one shard.
struct Kind {
    /// The histogram of total latency.
    totals: Cells,
    /// For each bucket of `totals`, the summed time that its requests spent in each stage.
    stages_of_totals: [[AtomicU64; STAGES]; BUCKETS],
    /// One histogram per stage.
    stages: [Cells; STAGES],
}

fn zeros<const N: usize>() -> [AtomicU64; N] {
    std::array::from_fn(|_| AtomicU64::new(0))
}

/// Adds to one atomic counter of a histogram. Only the owning shard may call this; with a single
/// writer, a separate load and store cannot lose an update.
fn add(cell: &AtomicU64, count: u64) {
    cell.store(
        cell.load(Ordering::Relaxed).wrapping_add(count),
        Ordering::Relaxed,
    );
}

impl Kind {
    fn new() -> Box<Kind> {
        Box::new(Kind {
            totals: zeros(),
            stages_of_totals: std::array::from_fn(|_| zeros()),
            stages: std::array::from_fn(|_| zeros()),
        })
    }

    fn record(&self, times: &StageTimes) {
        let bucket = bucket_of(times.total());
        add(&self.totals[bucket], 1);

        // For each stage that the request went through, add its time to the breakdown of the
        // total's bucket, and count it in the stage's own histogram.
        let sums = &self.stages_of_totals[bucket];
        Stage::each(
            #[inline(always)]
            |stage| match times.of(stage) {
                None => {}
                Some(0) => add(&self.stages[stage as usize][0], 1),
                Some(nanos) => {
                    add(&sums[stage as usize], nanos);
                    add(&self.stages[stage as usize][bucket_of(nanos)], 1);
                }
            },
        );
    }
}

/// One shard's histograms, indexed by request kind.
struct Row(Box<[OnceLock<Box<Kind>>]>);

/// The latency histograms of all shards in a process. Clones share the histograms, and any thread
/// may read them.
#[derive(Clone)]
pub struct Latencies {
    rows: Arc<[Row]>,
}

impl std::fmt::Debug for Latencies {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Latencies").finish_non_exhaustive()
    }
}

impl Latencies {
    /// Creates empty histograms for `shards` shards.
    pub(crate) fn new(shards: u16) -> Latencies {
        let row = |_| Row((0..KINDS_MAX).map(|_| OnceLock::new()).collect());
        Latencies {
            rows: (0..shards).map(row).collect(),
        }
    }

    /// Records a request. Only `shard` itself may call this. An out-of-range `kind` is ignored.
    fn record(&self, shard: ShardId, kind: usize, times: &StageTimes) {
        let row = &self.rows[usize::from(shard.0)];
        if let Some(kind) = row.0.get(kind) {
            kind.get_or_init(Kind::new).record(times);
        }
    }

    /// Returns the number of shards.
    pub fn shards(&self) -> u16 {
        u16::try_from(self.rows.len()).expect("the shard count fits in u16")
    }

    /// Returns a snapshot of one request kind on one shard, or `None` if nothing has been recorded.
    ///
    /// # Panics
    /// If the process has no such shard.
    pub fn snapshot(&self, shard: ShardId, kind: usize) -> Option<Snapshot> {
        let kind = self.rows[usize::from(shard.0)].0.get(kind)?.get()?;
        let read = |cells: &[AtomicU64]| -> Vec<u64> {
            let cells = cells.iter();
            cells.map(|cell| cell.load(Ordering::Relaxed)).collect()
        };

        // A stage's total time is not stored, but is the sum of its times over all buckets of total
        // latency.
        let stages_of_totals: Vec<_> = kind.stages_of_totals.iter().map(|row| read(row)).collect();
        let stage = |index: usize| Histogram {
            counts: read(&kind.stages[index]),
            sum_ns: stages_of_totals
                .iter()
                .fold(0, |sum, row| row[index].wrapping_add(sum)),
        };
        Some(Snapshot {
            totals: read(&kind.totals),
            stages: (0..STAGES).map(stage).collect(),
            stages_of_totals,
        })
    }
}

/// A latency histogram: the number of samples in each bucket.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Histogram {
    counts: Vec<u64>,
    /// The sum of all samples, in nanoseconds.
    pub sum_ns: u64,
}

impl Histogram {
    /// Returns the number of samples.
    pub fn count(&self) -> u64 {
        self.counts.iter().sum()
    }

    /// Returns the number of samples below `nanos`, which must be a bucket boundary. All powers of
    /// two from 256 up are boundaries.
    pub fn count_below(&self, nanos: u64) -> u64 {
        let last = bucket_of(nanos.saturating_sub(1));
        self.counts.iter().take(last + 1).sum()
    }

    /// Iterates over the non-empty buckets.
    pub fn buckets(&self) -> impl Iterator<Item = BucketCount> + '_ {
        let nonempty = self
            .counts
            .iter()
            .enumerate()
            .filter(|(_, count)| **count > 0);
        nonempty.map(|(bucket, count)| BucketCount {
            start_nanos: bucket_starts_at(bucket),
            end_nanos: bucket_ends_at(bucket),
            count: *count,
        })
    }

    fn merge(&mut self, other: &Histogram) {
        merge(&mut self.counts, &other.counts);
        self.sum_ns = self.sum_ns.wrapping_add(other.sum_ns);
    }
}

/// Adds each counter of `from` to the corresponding counter of `into`.
fn merge(into: &mut [u64], from: &[u64]) {
    for (into, from) in into.iter_mut().zip(from) {
        *into = into.wrapping_add(*from);
    }
}

/// One bucket of a histogram.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BucketCount {
    /// The lower bound, in nanoseconds.
    pub start_nanos: u64,
    /// The upper bound, in nanoseconds.
    pub end_nanos: u64,
    /// The number of samples between the bounds.
    pub count: u64,
}

/// A point-in-time copy of one request kind's histograms.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Snapshot {
    /// The number of requests in each bucket of total latency.
    totals: Vec<u64>,
    /// For each bucket of `totals`, the summed time that its requests spent in each stage.
    stages_of_totals: Vec<Vec<u64>>,
    /// One histogram per stage.
    stages: Vec<Histogram>,
}

/// The histogram bucket that contains a percentile, with its breakdown by stage.
#[derive(Clone, PartialEq, Debug)]
pub struct PercentileBucket {
    /// The bucket's inclusive lower bound, in nanoseconds.
    pub from_ns: u64,
    /// The bucket's exclusive upper bound, in nanoseconds.
    pub below_ns: u64,
    /// Number of requests in the bucket.
    pub requests: u64,
    /// The mean time that these requests spent in each stage, in the order of [`Stage::ALL`].
    pub stages_ns: [u64; STAGES],
}

impl Snapshot {
    /// Returns the number of requests.
    pub fn count(&self) -> u64 {
        self.totals.iter().sum()
    }

    /// Returns the histogram of total latency.
    pub fn total(&self) -> Histogram {
        let sums = self.stages.iter().map(|stage| stage.sum_ns);
        Histogram {
            counts: self.totals.clone(),
            sum_ns: sums.fold(0, u64::wrapping_add),
        }
    }

    /// Returns the histogram of one stage.
    pub fn stage(&self, stage: Stage) -> &Histogram {
        &self.stages[stage as usize]
    }

    /// Adds one request.
    pub fn record(&mut self, times: &StageTimes) {
        let bucket = bucket_of(times.total());
        self.totals[bucket] += 1;

        for stage in Stage::ALL {
            if let Some(nanos) = times.of(*stage) {
                self.stages_of_totals[bucket][*stage as usize] += nanos;
                let histogram = &mut self.stages[*stage as usize];
                histogram.counts[bucket_of(nanos)] += 1;
                histogram.sum_ns += nanos;
            }
        }
    }

    /// Adds another shard's snapshot of the same request kind.
    pub fn merge(&mut self, other: &Snapshot) {
        merge(&mut self.totals, &other.totals);
        for (into, from) in self
            .stages_of_totals
            .iter_mut()
            .zip(&other.stages_of_totals)
        {
            merge(into, from);
        }
        for (into, from) in self.stages.iter_mut().zip(&other.stages) {
            into.merge(from);
        }
    }

    /// Returns the bucket that contains the `percent` percentile, or `None` if there are no
    /// requests.
    pub fn at_percentile(&self, percent: f64) -> Option<PercentileBucket> {
        let count = self.count();
        if count == 0 {
            return None;
        }

        // The one-based rank of the request at the percentile.
        let rank = (percent.clamp(0.0, 100.0) / 100.0 * count as f64).ceil();
        let rank = (rank as u64).clamp(1, count);

        let mut cumulative = 0;
        for (bucket, requests) in self.totals.iter().enumerate() {
            cumulative += requests;
            if cumulative >= rank {
                let sums = &self.stages_of_totals[bucket];
                return Some(PercentileBucket {
                    from_ns: bucket_starts_at(bucket),
                    below_ns: bucket_ends_at(bucket),
                    requests: *requests,
                    stages_ns: std::array::from_fn(|stage| sums[stage] / requests),
                });
            }
        }
        None
    }
}

/// Records one request on the current shard. Does nothing outside a shard.
pub fn record_latency(kind: usize, times: &StageTimes) {
    context::with_current(|context| context.metrics.latencies.record(context.id, kind, times));
}
