//! Computes the outcomes of a poll's partitions on several threads.
//!
//! The job's main thread collects the outcomes in the order of the poll, one partition after the
//! other, exactly as if it had computed them all. Only that thread adds results to the transaction
//! and moves the positions, so the threads cannot affect the order or the exactly-once delivery.
//! Meanwhile, *helpers* work ahead in other partitions:
//!
//! ```text
//!               collected   ready   being computed   waiting
//! partition 0   ##########  ====    main thread      ....
//! partition 1               ======  helper           ..........
//! partition 2                                        ....................
//! ```
//!
//! A thread takes the first partition that has waiting records and no thread, computes one batch,
//! and puts the partition back. Helpers are started only when a poll has kept the main thread busy,
//! so a job with little traffic has none.

use std::collections::{BTreeSet, VecDeque};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use tailwater_client::Record;
use tailwater_jobs::{InputPartition, PolledChunk};
use tailwater_service::lock;
use tailwater_source::is_marker;

use crate::batch::Batch;
use crate::chain::{Chain, LoadedChain};

/// The size of the uncollected outcomes at which threads stop working ahead.
const READY_BYTES_MAX: usize = 32 << 20;
/// The time that the main thread computes for one poll before it starts helpers.
const HELPER_THRESHOLD: Duration = Duration::from_millis(10);
/// The same as the main thread has, so that a recursive expression behaves alike on all threads.
const HELPER_STACK_BYTES: usize = 16 << 20;

/// The main thread's handle. Dropping it ends the helpers.
pub(crate) struct Lookahead {
    shared: Arc<Shared>,
    loaded: Arc<LoadedChain>,
    helpers: usize,
    helpers_max: usize,
    /// The time that the main thread has computed for the current poll.
    busy_time: Duration,
}

#[derive(Default)]
struct Shared {
    schedule: Mutex<Schedule>,
    changed: Condvar,
}

/// The progress of the current poll.
#[derive(Default)]
struct Schedule {
    /// The number of the poll. A thread that finishes work of an earlier poll discards it.
    poll: u64,
    partitions: Vec<PartitionQueue>,
    /// The index of the partition whose outcomes the main thread is collecting.
    current: usize,
    /// The indexes of the partitions that have waiting records and no thread.
    available: BTreeSet<usize>,
    /// The size of all ready batches.
    ready_bytes: usize,
    is_closed: bool,
}

struct PartitionQueue {
    input: InputPartition,
    /// It is empty while a thread has the records.
    waiting: VecDeque<Record>,
    ready: VecDeque<Batch>,
}

/// The waiting records of a partition, while a thread has them.
struct Assignment {
    poll: u64,
    index: usize,
    input: InputPartition,
    records: VecDeque<Record>,
}

impl Schedule {
    /// Replaces all work with the records of a poll. Programs never see a capture's markers.
    fn begin_poll(&mut self, chunks: &[PolledChunk]) {
        *self = Self {
            poll: self.poll + 1,
            ..Self::default()
        };

        for adjacent in chunks.chunk_by(|left, right| left.input == right.input) {
            let records = adjacent.iter().flat_map(|chunk| &chunk.records);
            let waiting = VecDeque::from_iter(records.filter(|record| !is_marker(record)).cloned());
            if !waiting.is_empty() {
                self.available.insert(self.partitions.len());
                self.partitions.push(PartitionQueue {
                    input: adjacent[0].input.clone(),
                    waiting,
                    ready: VecDeque::new(),
                });
            }
        }
    }

    /// Removes the next batch of `input`, if it is ready.
    fn collect(&mut self, input: &InputPartition) -> Option<Batch> {
        while self.partitions[self.current].input != *input {
            self.current += 1;
        }
        let batch = self.partitions[self.current].ready.pop_front()?;
        self.ready_bytes -= batch.bytes;
        Some(batch)
    }

    /// Gives the calling thread a partition, unless enough is ready. The limit does not apply to
    /// the batch that the main thread needs next, because only collecting makes room.
    fn assign(&mut self) -> Option<Assignment> {
        let index = *self.available.first()?;
        let partition = &mut self.partitions[index];
        let is_needed = index == self.current && partition.ready.is_empty();
        if self.ready_bytes >= READY_BYTES_MAX && !is_needed {
            return None;
        }

        self.available.remove(&index);
        Some(Assignment {
            poll: self.poll,
            index,
            input: partition.input.clone(),
            records: std::mem::take(&mut partition.waiting),
        })
    }

    /// Takes a partition back, with the batch that a thread has computed from its first records.
    fn finish(&mut self, assignment: Assignment, batch: Batch) {
        if assignment.poll != self.poll {
            return;
        }

        if !assignment.records.is_empty() {
            self.available.insert(assignment.index);
        }
        self.ready_bytes += batch.bytes;
        let partition = &mut self.partitions[assignment.index];
        partition.waiting = assignment.records;
        partition.ready.push_back(batch);
    }
}

impl Shared {
    /// Computes one batch without holding the lock, or waits for a change if there is no work.
    fn work_or_wait(&self, mut schedule: MutexGuard<'_, Schedule>, chain: &mut Chain) {
        let Some(mut assignment) = schedule.assign() else {
            drop(
                self.changed
                    .wait(schedule)
                    .unwrap_or_else(PoisonError::into_inner),
            );
            return;
        };
        drop(schedule);

        let batch = chain.apply(&assignment.input, &mut assignment.records);
        lock(&self.schedule).finish(assignment, batch);
        self.changed.notify_all();
    }

    fn run_helper(&self, loaded: Arc<LoadedChain>) {
        let mut chain = Chain::new(loaded);
        loop {
            let schedule = lock(&self.schedule);
            if schedule.is_closed {
                return;
            }
            self.work_or_wait(schedule, &mut chain);
        }
    }
}

impl Lookahead {
    /// Creates a lookahead for `threads_max` threads, which include the main thread.
    pub(crate) fn new(loaded: Arc<LoadedChain>, threads_max: usize) -> Self {
        Self {
            shared: Arc::default(),
            loaded,
            helpers: 0,
            helpers_max: threads_max - 1,
            busy_time: Duration::ZERO,
        }
    }

    /// Starts to work on a poll, and abandons what is left of the previous one.
    pub(crate) fn begin_poll(&mut self, chunks: &[PolledChunk]) {
        let mut schedule = lock(&self.shared.schedule);
        schedule.begin_poll(chunks);
        if schedule.partitions.len() > 1 {
            self.shared.changed.notify_all();
        }
        self.busy_time = Duration::ZERO;
    }

    /// Returns the next outcomes of `input`, which must have records left in the poll. The calling
    /// thread computes with `chain` until they are ready.
    pub(crate) fn next_batch(&mut self, input: &InputPartition, chain: &mut Chain) -> Batch {
        loop {
            let mut schedule = lock(&self.shared.schedule);
            if let Some(batch) = schedule.collect(input) {
                self.shared.changed.notify_all();
                return batch;
            }

            let other_partitions = schedule.partitions.len() - schedule.current - 1;
            let started = Instant::now();
            self.shared.work_or_wait(schedule, chain);

            self.busy_time += started.elapsed();
            if self.busy_time >= HELPER_THRESHOLD {
                self.start_helpers(other_partitions);
            }
        }
    }

    /// Starts helpers until there are `wanted`, or as many as are allowed.
    fn start_helpers(&mut self, wanted: usize) {
        while self.helpers < wanted.min(self.helpers_max) {
            let shared = Arc::clone(&self.shared);
            let loaded = Arc::clone(&self.loaded);
            let spawned = thread::Builder::new()
                .name("transform".to_owned())
                .stack_size(HELPER_STACK_BYTES)
                .spawn(move || shared.run_helper(loaded));

            // Continue with fewer threads if the system has no more.
            match spawned {
                Ok(_) => self.helpers += 1,
                Err(_) => self.helpers_max = self.helpers,
            }
        }
    }
}

impl Drop for Lookahead {
    fn drop(&mut self) {
        lock(&self.shared.schedule).is_closed = true;
        self.shared.changed.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::chain::tests::{describe, input, jq_chain, numbers};

    fn poll(partitions: i32, offsets: std::ops::Range<i64>) -> Vec<PolledChunk> {
        let chunk = |partition| PolledChunk {
            input: input(partition),
            records: numbers(offsets.clone()),
            next_offset: offsets.end,
        };
        (0..partitions).map(chunk).collect()
    }

    #[test]
    fn outcomes_have_the_order_of_the_poll_even_after_an_abandoned_one() {
        let loaded = jq_chain(&[r#".value = "\(.partition)/\(.value)""#]);
        let mut chain = Chain::new(Arc::clone(&loaded));
        let mut lookahead = Lookahead::new(loaded, 4);
        lookahead.start_helpers(usize::MAX);
        assert_eq!(lookahead.helpers, 3);

        lookahead.begin_poll(&poll(5, 5000..8000));
        lookahead.next_batch(&input(0), &mut chain);
        lookahead.begin_poll(&poll(5, 0..1500));

        for partition in 0..5 {
            let mut values = Vec::new();
            while values.len() < 1500 {
                let batch = lookahead.next_batch(&input(partition), &mut chain);
                values.extend(batch.outcomes.into_iter().map(describe));
            }
            let expected = (0..1500).map(|offset| format!("{partition}/{offset}"));
            assert_eq!(values, Vec::from_iter(expected));
        }
    }

    #[test]
    fn threads_stop_working_ahead_at_the_limit_but_never_block_the_main_thread() {
        let mut schedule = Schedule::default();
        schedule.begin_poll(&poll(3, 0..2));
        let first = schedule.assign().unwrap();
        let second = schedule.assign().unwrap();
        assert_eq!([first.index, second.index], [0, 1]);

        let mut large = Batch::new(1);
        large.bytes = READY_BYTES_MAX;
        schedule.finish(second, large);
        schedule.finish(first, Batch::new(1));
        assert!(schedule.assign().is_none());

        schedule.collect(&input(0)).unwrap();
        assert_eq!(schedule.assign().unwrap().index, 0);
        assert!(schedule.assign().is_none());
    }
}
