//! The postings of all queued filters in one Kafka topic, without I/O.
//!
//! **Invariant:** if a record before [`FilterIndex::position`] has a QoS above 0 and matches a path
//! that has an entry, the entry's postings include its offset.

use std::collections::HashMap;
use std::ops::Range;

use tailwater_service::{Priority, Quota, QuotaPermit};

use super::postings::{Postings, RANGE_BYTES};
use crate::delivery::filter_tree::{FilterTree, path_of};
use crate::session::{Filter, Location, Offsets};

/// The approximate memory of an entry, without its path, offsets, postings and nodes in the tree.
const ENTRY_BYTES: usize = 256;
/// The most ranges that one lookup returns.
const CANDIDATES_MAX: usize = 256;
/// The longest range whose records are [isolated](FilterIndex::is_isolated).
const ISOLATED_RECORDS_MAX: i64 = 16;
/// The listener ID of all entries in the tree, which has one entry for each path.
const TREE_ID: u64 = 0;

/// The ranges of one partition that may have messages for some filters.
#[derive(Debug, PartialEq)]
pub(in crate::delivery) struct Candidates {
    /// The ranges, ascending and disjoint.
    pub(in crate::delivery) ranges: Vec<Range<i64>>,
    /// The offset up to which no other record matches.
    pub(in crate::delivery) end: i64,
}

impl Candidates {
    /// Returns the candidates for offsets about which nothing is known.
    pub(in crate::delivery) fn all(offsets: Range<i64>) -> Self {
        Self {
            end: offsets.end,
            ranges: Vec::from_iter([offsets]),
        }
    }
}

struct Entry {
    postings: Postings,
    _memory: QuotaPermit,
}

/// The index of one topic. Its keys are *paths*, which [`crate::delivery::filter_tree`] explains.
pub(super) struct FilterIndex {
    pub(super) topic_id: u128,
    /// The offsets before which all records are indexed.
    pub(super) position: Offsets,
    entries: HashMap<Filter, Entry>,
    /// The paths that have wildcards. Any other path is found in `entries` by the name itself.
    wildcards: FilterTree,
    /// The sum of [`Postings::bytes`].
    postings_bytes: usize,
}

fn has_wildcards(path: &Filter) -> bool {
    path.text().contains(['+', '#'])
}

impl FilterIndex {
    pub(super) fn new(topic_id: u128, position: Offsets) -> Self {
        Self {
            topic_id,
            position,
            entries: HashMap::new(),
            wildcards: FilterTree::default(),
            postings_bytes: 0,
        }
    }

    /// Returns the number of entries and ranges, approximately.
    pub(super) fn size(&self) -> usize {
        self.entries.len() + self.postings_bytes / RANGE_BYTES
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&Filter, &Postings)> {
        self.entries
            .iter()
            .map(|(path, entry)| (path, &entry.postings))
    }

    /// Adds a path unless it has an entry. Without `restored` postings, it is indexed from the
    /// current position on. Returns `false` if its owner has no room in `memory`.
    pub(super) fn insert(
        &mut self,
        path: &Filter,
        restored: Option<Postings>,
        memory: &Quota,
        owner: &str,
    ) -> bool {
        if self.entries.contains_key(path) {
            return true;
        }

        let path_bytes = if has_wildcards(path) {
            path.bytes()
        } else {
            path.text().len()
        };
        let bytes = ENTRY_BYTES + path_bytes + size_of_val(&*self.position.0);
        let Ok(permit) = memory.reserve(owner, bytes, Priority::Normal) else {
            return false;
        };

        let postings = restored.unwrap_or_else(|| Postings::starting_at(self.position.clone()));
        self.postings_bytes += postings.bytes();
        if has_wildcards(path) {
            self.wildcards.insert(path, TREE_ID);
        }
        let entry = Entry {
            postings,
            _memory: permit,
        };
        self.entries.insert(path.clone(), entry);
        true
    }

    /// Changes the postings of every entry.
    fn update_all(&mut self, mut change: impl FnMut(&Filter, &mut Postings)) {
        self.postings_bytes = 0;
        for (path, Entry { postings, .. }) in &mut self.entries {
            change(path, postings);
            self.postings_bytes += postings.bytes();
        }
    }

    /// Removes what no session needs. `cursors` has the lowest cursor of each path that is in use.
    pub(super) fn trim(&mut self, cursors: &HashMap<Filter, Offsets>, log_starts: &Offsets) {
        let unused = self
            .entries
            .extract_if(|path, _| !cursors.contains_key(path));
        for (path, _) in unused {
            self.wildcards.remove(&path_of(&path), TREE_ID);
        }

        self.update_all(|path, postings| {
            postings.forget_before(&cursors[path]);
            postings.merge_deleted(log_starts);
        });
    }

    /// If the postings exceed `bytes_max`, reduces them to three quarters of that. The largest lose
    /// precision first, so a session with a long queue does not slow the others.
    pub(super) fn shrink_to(&mut self, bytes_max: usize) {
        if self.postings_bytes <= bytes_max {
            return;
        }

        let position = self.position.clone();
        while self.postings_bytes > bytes_max / 4 * 3 {
            let largest = self.iter().map(|(_, postings)| postings.bytes()).max();
            let threshold = largest.unwrap_or(0) / 2;
            self.update_all(|_, postings| {
                let bytes = postings.bytes();
                if bytes > threshold {
                    postings.coarsen();

                    // A single range in each partition cannot be coarsened.
                    if postings.bytes() == bytes {
                        *postings = Postings::starting_at(position.clone());
                    }
                }
            });
        }
    }

    /// Calls `visit` with the postings of each path that may match a name.
    fn visit_matches(&mut self, name: &str, mut visit: impl FnMut(&mut Postings)) {
        if let Some(entry) = self.entries.get_mut(name) {
            visit(&mut entry.postings);
        }
        self.wildcards.retain_matches(name, &mut |_, path| {
            let entry = self.entries.get_mut(path);
            visit(&mut entry.expect("a path in the tree has an entry").postings);
            true
        });
    }

    /// Adds a record, and returns whether it is [isolated](Self::is_isolated) so far. The records
    /// of a partition must be added in order.
    pub(super) fn add(&mut self, name: &str, location: Location) -> bool {
        let mut bytes = self.postings_bytes;
        let mut is_isolated = false;
        self.visit_matches(name, |postings| {
            bytes -= postings.bytes();
            postings.push(location.partition, &(location.offset..location.offset + 1));
            bytes += postings.bytes();
            is_isolated |= is_in_short_range(postings, location);
        });
        self.postings_bytes = bytes;
        is_isolated
    }

    /// Adds offsets whose names are unknown, and which may therefore match any filter.
    pub(super) fn add_unknown(&mut self, partition: usize, offsets: &Range<i64>) {
        self.update_all(|_, postings| postings.push(partition, offsets));
    }

    /// Discards all knowledge of a partition, and moves its position to `offset`.
    pub(super) fn rewind(&mut self, partition: usize, offset: i64) {
        self.update_all(|_, postings| postings.rewind(partition, offset));
        self.position.set(partition, offset);
    }

    /// Returns whether a record is *isolated*: a session waits for it, but for few of its
    /// neighbours. Such a record would need a fetch of its own, so it is worth caching.
    pub(super) fn is_isolated(&mut self, name: &str, location: Location) -> bool {
        let mut is_isolated = false;
        self.visit_matches(name, |postings| {
            is_isolated |= is_in_short_range(postings, location);
        });
        is_isolated
    }

    /// Returns the first parts of `offsets` that may match any of the paths, or `None` if the index
    /// has not reached `offsets`.
    pub(super) fn candidates(
        &self,
        paths: &[Filter],
        partition: usize,
        offsets: Range<i64>,
    ) -> Option<Candidates> {
        let mut end = offsets.end.min(self.position.of(partition));
        let mut ranges = Vec::new();
        for path in paths {
            let Some(entry) = self.entries.get(path) else {
                return Some(Candidates::all(offsets));
            };

            // The result is complete only up to the first range that is left out.
            let mut within = entry.postings.within(partition, offsets.start..end);
            ranges.extend(within.by_ref().take(CANDIDATES_MAX));
            if let Some(omitted) = within.next() {
                end = omitted.start;
            }
        }
        if end <= offsets.start {
            return None;
        }

        // Merge the ranges of all paths.
        ranges.sort_unstable_by_key(|range| range.start);
        let mut merged = Vec::<Range<i64>>::new();
        for range in ranges {
            if range.start >= end {
                break;
            }

            if let Some(last) = merged.last_mut()
                && last.end >= range.start
            {
                last.end = last.end.max(range.end.min(end));
            } else if merged.len() == CANDIDATES_MAX {
                end = range.start;
            } else {
                merged.push(range.start..range.end.min(end));
            }
        }
        Some(Candidates {
            ranges: merged,
            end,
        })
    }
}

/// Returns whether the postings have an offset in a range of at most [`ISOLATED_RECORDS_MAX`].
fn is_in_short_range(postings: &Postings, Location { partition, offset }: Location) -> bool {
    let around = (offset - ISOLATED_RECORDS_MAX).max(0)..offset + ISOLATED_RECORDS_MAX + 1;
    let mut ranges = postings.within(partition, around);
    ranges.any(|range| range.contains(&offset) && range.end - range.start <= ISOLATED_RECORDS_MAX)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use tailwater_feed::matches;

    use super::*;
    use crate::testing::*;

    fn index_with(paths: &[Filter]) -> FilterIndex {
        let mut index = FilterIndex::new(1, Offsets::default());
        for path in paths {
            assert!(index.insert(path, None, &Quota::new(1 << 30), "user"));
        }
        index
    }

    fn append(index: &mut FilterIndex, partition: usize, name: &str) {
        let offset = index.position.of(partition);
        index.add(name, Location { partition, offset });
        index.position.set(partition, offset + 1);
    }

    /// Returns all candidates in a partition, through as many lookups as that takes.
    fn offsets(index: &FilterIndex, paths: &[Filter], partition: usize) -> Vec<i64> {
        let end = index.position.of(partition);
        let mut offsets = Vec::new();
        let mut start = 0;
        while start < end {
            let found = index.candidates(paths, partition, start..end).unwrap();
            assert!(found.ranges.len() <= CANDIDATES_MAX);
            offsets.extend(found.ranges.into_iter().flatten());
            start = found.end;
        }
        offsets
    }

    #[derive(Debug, Clone)]
    enum Step {
        Append(usize, String),
        Subscribe(usize),
        Shrink(usize),
        Trim(usize, i64, i64),
    }

    fn step() -> impl Strategy<Value = Step> {
        prop_oneof![
            30 => (0..2_usize, "[abc](/[abc])?").prop_map(|(at, name)| Step::Append(at, name)),
            3 => (0..4_usize).prop_map(Step::Subscribe),
            1 => (0..3000_usize).prop_map(Step::Shrink),
            1 => (0..4_usize, 0..30_i64, 0..60_i64).prop_map(|(a, b, c)| Step::Trim(a, b, c)),
        ]
    }

    proptest! {
        #[test]
        fn never_omits_a_matching_record(steps in prop::collection::vec(step(), 0..300)) {
            let paths = ["a", "a/b", "+/c", "b/#"].map(filter);
            let mut index = index_with(&[]);
            let mut logs = [vec![], vec![]];
            for step in steps {
                match step {
                    Step::Append(partition, name) => {
                        append(&mut index, partition, &name);
                        logs[partition].push(name);
                    }
                    Step::Subscribe(number) => {
                        index.insert(&paths[number], None, &Quota::new(1 << 30), "user");
                    }
                    Step::Shrink(bytes_max) => {
                        index.shrink_to(bytes_max);
                        assert!(index.postings_bytes <= bytes_max);
                    }
                    Step::Trim(unused, cursor, log_start) => {
                        let used = paths.iter().filter(|path| **path != paths[unused]);
                        let cursors = used.map(|path| (path.clone(), Offsets(vec![cursor])));
                        index.trim(&cursors.collect(), &Offsets(vec![log_start; 2]));
                    }
                }
            }

            for (partition, log) in logs.iter().enumerate() {
                for wanted in paths.chunks(1).chain(paths.chunks(2)) {
                    let found = offsets(&index, wanted, partition);
                    assert!(found.is_sorted_by(|a, b| a < b));
                    for (offset, name) in (0..).zip(log) {
                        let is_match = wanted.iter().any(|path| matches(path.text(), name));
                        assert!(!is_match || found.contains(&offset), "{wanted:?} at {offset}");
                    }
                }
            }
        }
    }

    #[test]
    fn returns_only_the_matching_records_of_several_filters() {
        let paths = ["devices/1", "devices/+/alarm"].map(filter);
        let mut index = index_with(&paths);
        let names = ["devices/1", "devices/2", "devices/2/alarm", "other"];
        for name in names.iter().cycle().take(4000) {
            append(&mut index, 0, name);
        }

        assert_eq!(
            offsets(&index, &paths, 0),
            Vec::from_iter((0..4000).step_by(2))
        );
        assert_eq!(index.candidates(&paths, 0, 4000..5000), None);
    }

    #[test]
    fn long_queue_loses_precision_before_a_short_one() {
        let paths = ["short", "long"].map(filter);
        let mut index = index_with(&paths);
        for number in 0..100_000 {
            let name = match number {
                _ if number % 10_000 == 1 => "short",
                _ if number % 2 == 0 => "long",
                _ => "other",
            };
            append(&mut index, 0, name);
        }
        assert!(index.postings_bytes < 600 << 10);

        index.shrink_to(4096);
        assert_eq!(offsets(&index, &paths[..1], 0).len(), 10);
    }

    #[test]
    fn filters_of_one_user_leave_room_for_another() {
        let memory = Quota::new(100_000);
        let mut index = index_with(&[]);
        let mut greedy = (0..1000).map(|number| filter(&format!("greedy/{number}")));
        let rejected = greedy.find(|path| !index.insert(path, None, &memory, "greedy"));
        assert!(index.insert(&filter("other"), None, &memory, "other"));

        // Nothing is known about a filter without an entry.
        let candidates = index.candidates(&[rejected.unwrap()], 0, 5..9);
        assert_eq!(candidates, Some(Candidates::all(5..9)));
    }
}
