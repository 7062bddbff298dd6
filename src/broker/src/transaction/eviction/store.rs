//! The evicted IDs of one coordinator: a log-structured merge tree of [`Run`]s.
//!
//! Each eviction appends a small run, and merges keep the number of runs logarithmic. If an ID is
//! in several runs, the newest entry counts.

use std::cell::{Cell, RefCell};
use std::hash::{DefaultHasher, Hasher};
use std::ops::Range;
use std::rc::Rc;

use tailwater_shards::random_u64;
use tailwater_storage::ScratchSpace;
use tailwater_transaction::EvictedId;

use super::filter::Filter;
use super::run::{Entry, Run, RunError, RunWriter, Scan};
use crate::coordinator::CoordinatorMemory;

/// The number of runs from which they are merged.
const MERGED_RUNS_MIN: usize = 8;

/// The number of runs at which eviction waits for a merge.
const RUNS_MAX: usize = 32;

/// A run is merged with all newer runs unless it is more than this many times as large as they are.
const SIZE_RATIO: u64 = 2;

/// The most passes for expired IDs within one expiration time. A pass rewrites all runs, so this
/// limits how often an ID is rewritten. An evicted ID may thus expire late by this fraction.
const EXPIRY_PASSES_MAX: i64 = 8;

/// The transactional IDs that one instance of the state machine has evicted.
#[derive(Default)]
pub(crate) struct EvictedIds {
    /// The oldest run comes first.
    runs: RefCell<Vec<Rc<Run>>>,
    /// The key of the hash, so that clients cannot choose IDs that defeat the filters.
    hash_key: Cell<Option<u64>>,
    /// When the last pass for expired IDs began, in Unix milliseconds.
    pub(super) expiry_pass_ms: Cell<Option<i64>>,
    /// Whether a task is merging runs. Only one may.
    pub(super) is_merging: Cell<bool>,
}

impl EvictedIds {
    pub(super) fn is_empty(&self) -> bool {
        self.runs.borrow().is_empty()
    }

    pub(super) fn run_count(&self) -> usize {
        self.runs.borrow().len()
    }

    pub(super) fn has_room_for_run(&self) -> bool {
        self.run_count() < RUNS_MAX
    }

    fn hash(&self, id: &str) -> u64 {
        let key = self.hash_key.get().unwrap_or_else(random_u64);
        self.hash_key.set(Some(key));

        let mut hasher = DefaultHasher::new();
        hasher.write_u64(key);
        hasher.write(id.as_bytes());
        hasher.finish()
    }

    /// Returns whether `id` may be on disk, without any I/O.
    pub(super) fn may_contain(&self, id: &str) -> bool {
        !self.is_empty() && self.may_contain_from(0, self.hash(id))
    }

    /// Returns whether the run with index `first`, or a newer one, may contain a hash.
    pub(super) fn may_contain_from(&self, first: usize, hash: u64) -> bool {
        let runs = self.runs.borrow();
        runs[first..].iter().any(|run| run.may_contain(hash))
    }

    /// Returns the entry of `id` that is the newest at the moment of the return.
    pub(super) async fn find(&self, id: &str) -> Result<Option<EvictedId>, RunError> {
        let hash = self.hash(id);
        let candidates = || -> Vec<Rc<Run>> {
            let runs = self.runs.borrow();
            let newest_first = runs.iter().rev().filter(|run| run.may_contain(hash));
            newest_first.cloned().collect()
        };

        loop {
            let searched = candidates();
            let mut found = None;
            for run in &searched {
                found = run.find(hash, id).await?;
                if found.is_some() {
                    break;
                }
            }

            // During the reads, another request may have changed the ID, and the ID may have been
            // evicted again.
            let current = candidates();
            let current_runs = current.iter().map(Rc::as_ptr);
            if current_runs.eq(searched.iter().map(Rc::as_ptr)) {
                return Ok(found);
            }
        }
    }

    /// Starts a pass over the IDs that are on disk now.
    pub(super) fn scan(&self) -> Scan {
        Scan::new(&self.runs.borrow())
    }

    /// Writes `ids` as the newest run.
    pub(super) async fn append(
        &self,
        scratch: &ScratchSpace,
        memory: &Rc<CoordinatorMemory>,
        ids: &[EvictedId],
    ) -> Result<(), RunError> {
        let entries = ids.iter().map(|evicted| Entry {
            hash: self.hash(&evicted.id),
            evicted: evicted.clone(),
        });
        let mut entries: Vec<Entry> = entries.collect();
        entries.sort_unstable_by(|left, right| left.key().cmp(&right.key()));

        // These runs are few and small, so each gets a full filter. Expiry depends on that.
        let filter = Filter::new(entries.len() as u64, u64::MAX);
        let mut writer = RunWriter::new(scratch, memory, filter);
        for entry in &entries {
            writer.push(entry).await?;
        }
        let run = writer.finish().await?;
        self.runs.borrow_mut().extend(run);
        Ok(())
    }

    /// Returns the indexes of the runs that should be merged because of their sizes.
    pub(super) fn runs_to_merge(&self) -> Option<Range<usize>> {
        let runs = self.runs.borrow();
        if runs.len() < MERGED_RUNS_MIN {
            return None;
        }

        let mut newer_bytes: u64 = runs.iter().map(|run| run.bytes).sum();
        for (index, run) in runs.iter().enumerate() {
            newer_bytes -= run.bytes;
            if run.bytes <= SIZE_RATIO * newer_bytes {
                return Some(index..runs.len());
            }
        }
        None
    }

    /// Returns whether a pass for expired IDs is due.
    pub(super) fn is_expiry_due(&self, now_ms: i64, expiration_ms: i64) -> bool {
        let pause_ms = expiration_ms / EXPIRY_PASSES_MAX;
        let last_pass_ms = self.expiry_pass_ms.get();
        if last_pass_ms.is_some_and(|last_ms| (0..=pause_ms).contains(&(now_ms - last_ms))) {
            return false;
        }

        let until_ms = now_ms.saturating_sub(expiration_ms);
        let runs = self.runs.borrow();
        runs.iter().any(|run| run.oldest_ms <= until_ms)
    }

    /// Replaces the runs with these indexes by one run. `inspect` may remove entries from each chunk
    /// before the chunk is written, and returns false to abandon the merge.
    pub(super) async fn merge(
        &self,
        scratch: &ScratchSpace,
        memory: &Rc<CoordinatorMemory>,
        indexes: Range<usize>,
        mut inspect: impl AsyncFnMut(&mut Vec<Entry>) -> bool,
    ) -> Result<(), RunError> {
        let sources = self.runs.borrow()[indexes.clone()].to_vec();
        let entries_max = sources.iter().map(|run| run.entries).sum();

        // The filter takes at most half of the memory that is left. When that is little, the large
        // runs get the weak filters, and a false positive costs the same in any run.
        let filter = Filter::new(entries_max, memory.index_room() / 2);
        let mut writer = RunWriter::new(scratch, memory, filter);

        let mut scan = Scan::new(&sources);
        while let Some(mut chunk) = scan.next_chunk().await? {
            // A tombstone is needed only while there is an older run.
            if indexes.start == 0 {
                chunk.retain(|entry| entry.evicted.value.is_some());
            }
            if !inspect(&mut chunk).await {
                return Ok(());
            }
            for entry in &chunk {
                writer.push(entry).await?;
            }
        }

        // Evictions only append runs, so the indexes are still valid.
        let merged = writer.finish().await?;
        self.runs.borrow_mut().splice(indexes, merged);
        Ok(())
    }
}
