//! Incremental removal of expired offsets and of the offsets of deleted topics.
//!
//! Each is a *scan* that visits all groups in ID order, and emits tombstones for the offsets that
//! it removes. A scan runs in short steps so that it does not delay requests. A step ends when its
//! [`ScanBudget`] is used up. It then saves its position and sets a timer that is due at once.
//! [`Groups::expire`] starts periodically, and [`Groups::topics_deleted`] after each deletion of a
//! topic.
//!
//! A *pending* offset was committed in a transaction that is still open.

use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use tailwater_coordinator::{Record, Topics};

use super::pending::OffsetKey;
use super::{Offsets, key};
use crate::group::Group;
use crate::groups::Groups;
use crate::records::OffsetValue;
use crate::share::ShareGroup;
use crate::state_log;
use crate::step::Step;
use crate::timers::Timer;

/// The approximate number of offsets removed in one step, so that their tombstones fit in one
/// batch. The next step is scheduled immediately.
const REMOVED_PER_STEP_MAX: usize = 1_000;

/// The approximate number of offsets and groups scanned in one step, which takes under a
/// millisecond.
const SCANNED_PER_STEP_MAX: usize = 4_000;

/// The delay before a scan is retried while the disk is full or the clock is not trusted.
const POSTPONED_RETRY_MS: i32 = 1_000;

/// The position of a scan over all offsets: after `topic` in `group`, or at the start of the group.
#[derive(Debug, Clone)]
pub(crate) struct ScanPosition {
    group: Arc<str>,
    topic: Option<Arc<str>>,
}

/// The position of the scan that removes offsets of deleted topics.
///
/// The pending offsets of open transactions are scanned before the committed offsets. If a
/// transaction commits during the scan, its offsets are therefore still found in the second phase.
#[derive(Debug)]
pub(crate) enum DeletionScan {
    /// The scan is in the pending (transactional) offsets, and resumes after this partition.
    Pending(Option<OffsetKey>),
    /// The scan is in the committed offsets, at this position.
    Committed(ScanPosition),
}

/// The remaining work budget of one scan step.
struct ScanBudget {
    visits: usize,
    removals: usize,
}

impl ScanBudget {
    fn all() -> ScanBudget {
        ScanBudget {
            visits: SCANNED_PER_STEP_MAX,
            removals: REMOVED_PER_STEP_MAX,
        }
    }

    fn is_exhausted(&self) -> bool {
        self.visits == 0 || self.removals == 0
    }
}

/// Returns whether an offset has outlived its retention time. A retention time from the commit
/// request (`expire_ms`) overrides the broker's.
fn is_expired(group: &Group, value: &OffsetValue, now_ms: i64, retention_ms: i64) -> bool {
    let Some(start_ms) = group.retention_start_ms(value.commit_ms) else {
        return false;
    };
    match value.expire_ms {
        Some(at_ms) => now_ms >= at_ms,
        None => now_ms.saturating_sub(start_ms) >= retention_ms,
    }
}

impl Offsets {
    /// Removes the group's offsets that match `should_remove`, starting at `scan`, and emits their
    /// tombstones. Returns whether the group is finished; otherwise `scan` is the position to
    /// resume from.
    fn remove_where(
        &mut self,
        scan: &mut ScanPosition,
        budget: &mut ScanBudget,
        records: &mut Vec<Record>,
        should_remove: impl Fn(&Arc<str>, i32, &OffsetValue) -> bool,
    ) -> bool {
        let Some(topics) = self.of(&scan.group) else {
            return true;
        };

        // Collect the offsets to remove. A topic that has more than the budget allows is scanned
        // again in the next step.
        let resume_after = scan.topic.as_deref();
        let from = resume_after.map_or(Bound::Unbounded, Bound::Excluded);
        let mut removed = Vec::new();
        let mut last_scanned = scan.topic.clone();
        let mut is_done = true;
        for (topic, partitions) in topics.range::<str, _>((from, Bound::Unbounded)) {
            if budget.is_exhausted() {
                is_done = false;
                break;
            }
            budget.visits = budget.visits.saturating_sub(partitions.len());
            let all = partitions.iter();
            let matching =
                all.filter(|(partition, value)| should_remove(topic, **partition, value));
            let mut matching = matching.map(|(partition, _)| (topic.clone(), *partition));
            let before = removed.len();
            removed.extend(matching.by_ref().take(budget.removals));
            budget.removals -= removed.len() - before;
            if matching.next().is_some() {
                is_done = false;
                break;
            }
            last_scanned = Some(topic.clone());
        }

        scan.topic = last_scanned;
        for (topic, partition) in removed {
            records.push(key(&scan.group, &topic, partition).tombstone());
            self.remove(&scan.group, &topic, partition);
        }
        is_done
    }
}

impl Groups {
    /// Schedules the next scan for expired offsets.
    pub(crate) fn set_retention_timer(&mut self, step: &mut Step<'_>, after_ms: i64) {
        let after = Duration::from_millis(u64::try_from(after_ms).unwrap_or(0));
        let at = step.inputs.now + after;
        self.retention_timer = Some(step.timers.set(at, Timer::Retention));
    }

    /// Returns the start position of the group following `after`, or of the first group.
    fn next_scan_position(&self, after: Option<&Arc<str>>) -> Option<ScanPosition> {
        let from = after.map_or(Bound::Unbounded, |after| Bound::Excluded(&**after));
        let mut groups = self.by_id.range::<str, _>((from, Bound::Unbounded));
        let (group, _) = groups.next()?;
        Some(ScanPosition {
            group: group.clone(),
            topic: None,
        })
    }

    /// Removes expired offsets, and empty groups that have no remaining offsets.
    pub(crate) fn expire(&mut self, step: &mut Step<'_>) {
        self.retention_timer = None;
        if step.inputs.is_disk_full || !step.inputs.is_clock_trusted {
            return self.set_retention_timer(step, POSTPONED_RETRY_MS.into());
        }

        let retention_ms = step.config.offsets_retention_ms;
        let now_ms = step.inputs.wall_ms;
        let mut budget = ScanBudget::all();

        // Resume the scan in progress, or else start at the first group.
        let mut next = self
            .expiry_scan
            .take()
            .or_else(|| self.next_scan_position(None));
        while let Some(mut scan) = next.take() {
            if budget.is_exhausted() {
                self.expiry_scan = Some(scan);
                return self.set_retention_timer(step, 0);
            }

            budget.visits -= 1;
            let id = scan.group.clone();

            // A share group's state of deleted topics is removed in this scan too.
            if self.find_modern::<ShareGroup>(&id).is_ok() {
                // The group may have thousands of partitions, so charge half of the remaining
                // budget.
                budget.visits /= 2;
                _ = self.change_modern(step, &id, false, |group: &mut ShareGroup, step| {
                    group.remove_deleted_topics(step);
                    Ok(())
                });
            }
            let Some(group) = self.by_id.get(&id) else {
                next = self.next_scan_position(Some(&id));
                continue;
            };

            // An offset does not expire while its topic is subscribed or a transaction is about to
            // replace it.
            let records = &mut step.outcome.records;
            let pending = &self.pending;
            let topics = step.topics;
            let is_done = self.offsets.remove_where(
                &mut scan,
                &mut budget,
                records,
                |topic, partition, value| {
                    is_expired(group, value, now_ms, retention_ms)
                        && !group.is_subscribed(topic)
                        && !pending.has(topics, &id, topic, partition)
                },
            );

            // The budget ran out inside this group. The next iteration saves the position.
            if !is_done {
                next = Some(scan);
                continue;
            }

            // Delete a group that has neither offsets nor members left.
            if !self.has_offsets(&id) && group.is_idle() {
                group.tombstones(&mut step.outcome.records);
                state_log::deleted(&id, "no members or unexpired offsets");
                self.remove_group(step, &id);
            }
            next = self.next_scan_position(Some(&id));
        }

        // The scan is complete, so schedule the next one.
        self.set_retention_timer(step, step.config.offsets_retention_check_ms.max(1));
    }

    /// Restarts the scan for offsets of deleted topics.
    pub(crate) fn topics_deleted(&mut self, step: &mut Step<'_>) {
        self.deleted_topics_scan = None;
        self.remove_deleted_topics(step);
    }

    /// Runs one step of removing the offsets of topics that were deleted or re-created.
    pub(crate) fn remove_deleted_topics(&mut self, step: &mut Step<'_>) {
        if let Some(timer) = self.deleted_topics_timer.take() {
            step.timers.cancel(timer);
        }
        if step.inputs.is_disk_full {
            let at = step.after_ms(POSTPONED_RETRY_MS);
            self.deleted_topics_timer = Some(step.timers.set(at, Timer::DeletedTopics));
            return;
        }

        let mut budget = ScanBudget::all();
        let mut next = self
            .deleted_topics_scan
            .take()
            .or(Some(DeletionScan::Pending(None)));
        while let Some(position) = next.take() {
            if budget.is_exhausted() {
                self.deleted_topics_scan = Some(position);
                let timer = step.timers.set(step.inputs.now, Timer::DeletedTopics);
                self.deleted_topics_timer = Some(timer);
                return;
            }
            budget.visits -= 1;
            next = match position {
                DeletionScan::Pending(after) => {
                    self.scan_pending(step, after.as_ref(), &mut budget)
                }
                DeletionScan::Committed(scan) => self.scan_committed(step, scan, &mut budget),
            };
        }
    }

    /// Removes the next partition's pending (transactional) offsets if their topic was deleted.
    ///
    /// A record's key has the topic's name, not its ID, and a tombstone removes all offsets with
    /// that key, committed or pending. Suppose that `orders` was deleted and re-created, and the
    /// group has already committed an offset for the new `orders`. A tombstone would remove that
    /// offset too, so none is written. The new offset is later in the log, and takes precedence
    /// anyway.
    fn scan_pending(
        &mut self,
        step: &mut Step<'_>,
        after: Option<&OffsetKey>,
        budget: &mut ScanBudget,
    ) -> Option<DeletionScan> {
        let Some(offset_key) = self.pending.next_partition(after).cloned() else {
            return self.next_scan_position(None).map(DeletionScan::Committed);
        };

        let OffsetKey { group, topic, .. } = &offset_key;
        let partition = offset_key.partition;
        let committed = self.offsets.find(group, topic, partition);
        if committed.is_none_or(|value| is_of_deleted_topic(step.topics, topic, value))
            && !self.pending.has(step.topics, group, topic, partition)
        {
            budget.removals -= 1;
            step.record(key(group, topic, partition).tombstone());
            self.offsets.remove(group, topic, partition);
            self.pending.remove(group, topic, partition);
            self.remove_if_unused(step, group);
        }
        Some(DeletionScan::Pending(Some(offset_key)))
    }

    /// Removes a group's committed offsets of deleted topics, except where the tombstone would also
    /// remove a pending offset of a re-created topic (see [`Groups::scan_pending`]).
    fn scan_committed(
        &mut self,
        step: &mut Step<'_>,
        mut scan: ScanPosition,
        budget: &mut ScanBudget,
    ) -> Option<DeletionScan> {
        let pending = &self.pending;
        let topics = step.topics;
        let group = scan.group.clone();
        let should_remove = |topic: &Arc<str>, partition, value: &OffsetValue| {
            is_of_deleted_topic(topics, topic, value)
                && !pending.has(topics, &group, topic, partition)
        };

        let records = &mut step.outcome.records;
        if !self
            .offsets
            .remove_where(&mut scan, budget, records, should_remove)
        {
            return Some(DeletionScan::Committed(scan));
        }
        self.remove_if_unused(step, &group);
        self.next_scan_position(Some(&group))
            .map(DeletionScan::Committed)
    }
}

/// Returns whether an offset's topic has been deleted or re-created.
pub(super) fn is_of_deleted_topic(topics: &dyn Topics, topic: &str, value: &OffsetValue) -> bool {
    match topics.by_name(topic) {
        None => true,
        // An offset from an old record version has no topic ID, and is assumed to be current.
        Some(info) => !value.topic.is_nil() && value.topic != info.id,
    }
}
