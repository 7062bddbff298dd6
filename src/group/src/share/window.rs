//! The delivery state of one share partition, without I/O or a clock.
//!
//! A [`DeliveryWindow`] covers the offsets from the first unfinished record to the last delivered
//! one. It stores them as *runs* of consecutive offsets with the same state and delivery count:
//!
//! ```text
//!           start                                               end
//!   finished  | available | held by A | finished | held by B |  never delivered
//!             10          12          15         20          25
//! ```
//!
//! A fetch locks available records with [`DeliveryWindow::acquire`]. The holder then finishes,
//! releases or rejects them with [`DeliveryWindow::acknowledge`], or its lock expires. A record
//! that is rejected or reaches the delivery limit is *archived*: it is finished, after being
//! written to the dead-letter topic if the group has one. Here, once 10 and 11 are finished, the
//! window starts at 12.
//!
//! A gateway's clients prefetch records that they may never look at, so a gateway's fetch *waives*
//! the limit on deliveries, and gets a limit on *failures* instead. It reports a failure with an
//! acknowledgement type of its own, after which the record *backs off*: it is unavailable for a
//! while, so that the records behind it are delivered. The delivery count of such a fetch is 1 the
//! first time, and afterwards 2 plus the number of failures:
//!
//! ```text
//!   delivery count   1         2         2      3      4
//!   outcome          release   release   fail   fail   accept
//! ```
//!
//! Invariants: the runs cover `start..end` without gaps, and the first run is unfinished. A record
//! has at most one holder, and never leaves the finished state.

use std::ops::Range;
use std::time::Duration;

use tailwater_codec::messages::{AcknowledgementBatch, AcquiredRecords, StateBatch};

use super::deltas::{ChangeTracker, StateWrite};
use super::runs::{Awaited, Lock, OffsetRun, Runs, State};
use crate::modern::require;
use crate::{GroupError, ShareState};

/// Stored delivery states. All but the last are Kafka's.
pub(super) const AVAILABLE: i8 = 0;
pub(super) const ACKNOWLEDGED: i8 = 2;
const ARCHIVING_REJECTED: i8 = 3;
pub(super) const ARCHIVED: i8 = 4;
const ARCHIVING_EXHAUSTED: i8 = 5;

/// Acknowledgement types. A gap (0) and an acceptance (1) both finish a record.
const RELEASE: i8 = 2;
const REJECT: i8 = 3;
const RENEW: i8 = 4;
/// An extension of Tailwater, for fetches that waive the delivery limit.
const FAIL: i8 = 5;

/// The backoff after a record's second failure, which doubles with each further one. The first
/// failure has no backoff, so a consumer that restarts gets its records in their order.
const BACKOFF_MIN: Duration = Duration::from_secs(1);
const BACKOFF_MAX: Duration = Duration::from_mins(1);

/// The identity of a share session, unique in the process.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct HolderId(pub u64);

/// The group configurations that decide a record's transitions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DeliveryRules {
    /// `share.record.lock.duration.ms`.
    pub lock_duration: Duration,
    /// `share.delivery.count.limit`.
    pub deliveries_max: i16,
    /// `share.partition.max.record.locks`: the most records that have been delivered and are not
    /// finished.
    pub locks_max: i64,
    /// Whether records wait for the dead-letter topic before they are archived.
    pub has_dead_letter_topic: bool,
}

impl DeliveryRules {
    /// Returns whether a fetch's records can be archived at `deliveries_max`. If the fetch waives
    /// the limit, its failures count instead of its deliveries, and only if there is a dead-letter
    /// topic. Without one, the limit would discard records.
    pub fn has_limit(&self, waives_limit: bool) -> bool {
        !waives_limit || self.has_dead_letter_topic
    }
}

/// The progress of one fetch in one partition.
#[derive(Debug, Clone)]
pub struct Acquisition {
    /// The fetch's session.
    pub holder: HolderId,
    /// The records that the fetch still wants, in all partitions.
    pub records_left: i64,
    /// How far the fetch may exceed `records_left` to complete a batch. 0 makes the limit strict
    /// (KIP-1206).
    pub excess_records_max: i64,
    /// Whether only reported failures count against the delivery limit, and not releases or expired
    /// locks.
    pub waives_limit: bool,
    /// The size up to which the ranges of adjacent batches are merged.
    pub batch_size: i64,
    /// Whether the fetch has acquired any record, in any partition.
    pub has_records: bool,
    /// The ranges that the fetch has acquired in this partition.
    pub acquired: Vec<AcquiredRecords>,
}

impl Acquisition {
    /// Adds `count` offsets from `first` to the result, extending the last range if possible.
    fn push(&mut self, first: i64, count: i64, delivery_count: i16) {
        if let Some(last) = self.acquired.last_mut()
            && last.last_offset + 1 == first
            && last.delivery_count == delivery_count
            && first - last.first_offset < self.batch_size
        {
            last.last_offset += count;
        } else {
            self.acquired.push(AcquiredRecords {
                first_offset: first,
                last_offset: first + count - 1,
                delivery_count,
            });
        }

        self.has_records = true;
        self.records_left -= count;
    }
}

/// A record that waits for the dead-letter topic.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DeadLetter {
    /// The record's offset.
    pub offset: i64,
    /// The number of times that the record was delivered.
    pub deliveries: i16,
    /// Whether a member rejected it. Otherwise it has reached the delivery limit.
    pub is_rejected: bool,
}

impl OffsetRun {
    /// Returns the stored form of the run from `first_offset` on. Locks are not stored, so a held
    /// record is stored as available, without counting its current delivery.
    fn to_batch(self, first_offset: i64) -> StateBatch {
        let (delivery_state, delivery_count) = match self.state {
            State::Available | State::BackingOff { .. } => (AVAILABLE, self.deliveries),
            State::Held(..) => (AVAILABLE, self.deliveries - 1),
            State::Archiving { is_rejected: true } => (ARCHIVING_REJECTED, self.deliveries),
            State::Archiving { .. } => (ARCHIVING_EXHAUSTED, self.deliveries),
            State::Finished => (ACKNOWLEDGED, 0),
        };
        StateBatch {
            first_offset,
            last_offset: self.end - 1,
            delivery_state,
            delivery_count,
        }
    }

    /// Stops delivering the records, and queues them for the dead-letter topic if there is one.
    fn archive(&mut self, is_rejected: bool, rules: &DeliveryRules) {
        self.state = if rules.has_dead_letter_topic {
            State::Archiving { is_rejected }
        } else {
            State::Finished
        };
    }

    /// Makes the records available again, or archives them if they have reached the delivery limit.
    fn release(&mut self, rules: &DeliveryRules) {
        let State::Held(lock) = std::mem::replace(&mut self.state, State::Available) else {
            return;
        };
        if lock.waives_limit {
            // Take the delivery back, except for the first, which marks the records as delivered.
            self.deliveries = (self.deliveries - 1).max(1);
        } else if self.deliveries >= rules.deliveries_max {
            self.archive(false, rules);
        }
    }

    /// Counts a failure of held records. Archives them at the limit, or else starts their backoff.
    fn fail(&mut self, now: Duration, rules: &DeliveryRules) {
        self.deliveries = self.deliveries.max(2);
        let failures = self.deliveries - 1;

        if failures >= rules.deliveries_max && rules.has_dead_letter_topic {
            // The dead letter reports the failures as its delivery count.
            self.deliveries = failures;
            self.archive(false, rules);
        } else if failures == 1 {
            self.state = State::Available;
        } else {
            let factor = 2_u32.saturating_pow((failures - 2).unsigned_abs().into());
            let backoff = BACKOFF_MIN.saturating_mul(factor).min(BACKOFF_MAX);
            self.state = State::BackingOff {
                until: now + backoff,
            };
        }
    }

    fn renew(&mut self, deadline: Duration) {
        if let State::Held(lock) = &mut self.state {
            lock.deadline = deadline;
        }
    }

    /// Returns how many of these records may be delivered together, or `None` if they have not
    /// failed often enough to be throttled. Smaller deliveries keep one bad record from taking its
    /// neighbours to the delivery limit.
    ///
    /// From half of the limit on, each further delivery is half as large, and the last one has a
    /// single record.
    fn throttled_count(&self, wanted: i64, rules: &DeliveryRules) -> Option<i64> {
        let excess = self.deliveries - (rules.deliveries_max + 1) / 2;
        if rules.deliveries_max <= 2 || excess < 0 {
            return None;
        }

        let is_last_delivery = self.deliveries >= rules.deliveries_max - 1;
        if is_last_delivery {
            Some(1)
        } else {
            Some((wanted >> (excess + 1)).max(1))
        }
    }
}

/// The offsets from the first unfinished one to the last that was delivered.
#[derive(Debug, Default)]
pub struct DeliveryWindow {
    runs: Runs,
    /// The offset after the last run.
    end: i64,
    /// The number of offsets in the runs that are not finished.
    unfinished: i64,
    redeliveries: i64,
    version: u64,
    changes: ChangeTracker,
}

impl DeliveryWindow {
    /// Restores a valid stored state, without the offsets from `log_end` on, which the log has
    /// lost.
    pub fn restore(stored: &ShareState, log_end: i64) -> Self {
        let mut window = Self {
            end: stored.start_offset.clamp(0, log_end),
            redeliveries: stored.redeliveries,
            ..Self::default()
        };
        window.apply(&stored.batches, log_end);
        window
    }

    /// Overwrites the unfinished offsets below `log_end` with valid stored batches.
    pub(super) fn apply(&mut self, batches: &[StateBatch], log_end: i64) {
        for batch in batches {
            self.update(
                batch.first_offset..log_end.min(batch.last_offset + 1),
                |run| {
                    run.deliveries = batch.delivery_count;
                    run.state = match batch.delivery_state {
                        ACKNOWLEDGED | ARCHIVED => State::Finished,
                        ARCHIVING_REJECTED => State::Archiving { is_rejected: true },
                        ARCHIVING_EXHAUSTED => State::Archiving { is_rejected: false },
                        _ => State::Available,
                    };
                },
            );
        }
    }

    /// Returns the whole state to store, without its epochs.
    pub fn to_state(&self) -> ShareState {
        self.state_in(std::slice::from_ref(&(0..self.end)))
    }

    /// Returns the state to store, with only the batches in the ascending `ranges`.
    fn state_in(&self, ranges: &[Range<i64>]) -> ShareState {
        let mut batches = Vec::new();
        for offsets in ranges {
            for (first, mut run) in self.runs.overlapping(offsets) {
                run.end = run.end.min(offsets.end);
                let batch = run.to_batch(first.max(offsets.start));
                // Offsets that were never delivered are the default, and need no batch.
                if batch.delivery_state != AVAILABLE || batch.delivery_count != 0 {
                    batches.push(batch);
                }
            }
        }

        ShareState {
            batches,
            redeliveries: self.redeliveries,
            ..ShareState::new(0, self.start())
        }
    }

    /// Returns what to store next, without its epochs. If that write fails, the caller must call
    /// [`require_snapshot`](Self::require_snapshot).
    pub fn next_write(&mut self) -> StateWrite {
        match self.changes.take(self.runs.len()) {
            Some(changed) => StateWrite::Delta(self.state_in(&changed)),
            None => StateWrite::Snapshot(self.to_state()),
        }
    }

    /// Makes the next write a snapshot.
    pub fn require_snapshot(&mut self) {
        self.changes.require_snapshot();
    }

    /// Returns a number that grows with each change that must be stored.
    pub fn version(&self) -> u64 {
        self.version
    }

    /// Raises the version to mark the window as needing to be stored, and returns the new version.
    pub fn touch(&mut self) -> u64 {
        self.version += 1;
        self.version
    }

    /// Returns the first unfinished offset.
    pub fn start(&self) -> i64 {
        self.runs.first_offset().unwrap_or(self.end)
    }

    /// Returns the estimated memory of the runs, in bytes.
    pub fn bytes(&self) -> usize {
        self.runs.bytes()
    }

    /// Returns the number of locked records.
    pub fn held(&self) -> i64 {
        self.runs.held()
    }

    /// Returns the number of records that `holder` has locked.
    pub fn held_by(&self, holder: HolderId) -> i64 {
        self.runs.held_by(holder)
    }

    /// Returns the first offset that can be acquired once the log has it, or `None` at the limit of
    /// locks.
    pub fn next_available(&self, rules: &DeliveryRules) -> Option<i64> {
        let mut available = self.runs.awaiting(Awaited::Delivery, Awaited::Delivery);
        match available.next() {
            Some((first, _)) => Some(first),
            None if self.unfinished < rules.locks_max => Some(self.end),
            None => None,
        }
    }

    /// Returns the first of `offsets` that awaits delivery, whatever the limit of locks.
    pub fn first_available(&self, offsets: Range<i64>) -> Option<i64> {
        if offsets.is_empty() {
            return None;
        }

        let released = self
            .runs
            .overlapping(&offsets)
            .find(|(_, run)| run.state == State::Available);
        let first = released
            .map_or(self.end, |(first, _)| first)
            .max(offsets.start);
        (first < offsets.end).then_some(first)
    }

    /// Returns when the next lock expires or the next backoff ends.
    pub fn next_deadline(&self) -> Option<Duration> {
        match self.due_by(Duration::MAX).next()?.1.state {
            State::Held(lock) => Some(lock.deadline),
            State::BackingOff { until } => Some(until),
            _ => None,
        }
    }

    /// Returns the runs whose lock or backoff ends at `time` or before, the earliest first.
    fn due_by(&self, time: Duration) -> impl Iterator<Item = (i64, OffsetRun)> {
        let earliest = Awaited::Deadline(Duration::ZERO);
        self.runs.awaiting(earliest, Awaited::Deadline(time))
    }

    /// Returns the records that wait for the dead-letter topic, in order.
    pub fn dead_letters(&self) -> impl Iterator<Item = DeadLetter> {
        let runs = self
            .runs
            .awaiting(Awaited::DeadLetterTopic, Awaited::DeadLetterTopic);
        let archiving = runs.filter_map(|(first, run)| {
            let State::Archiving { is_rejected } = run.state else {
                return None;
            };
            let deliveries = run.deliveries;
            Some((first..run.end).map(move |offset| DeadLetter {
                offset,
                deliveries,
                is_rejected,
            }))
        });
        archiving.flatten()
    }

    /// Finishes a record that is in the dead-letter topic now.
    pub fn archive(&mut self, offset: i64) {
        self.update(offset..offset + 1, |run| run.state = State::Finished);
        self.touch();
    }

    /// Finishes the available offsets in a range that has no record to deliver: deleted, compacted,
    /// aborted or a marker.
    pub fn skip(&mut self, offsets: Range<i64>) {
        let mut has_changed = false;
        self.update(offsets, |run| {
            if run.state == State::Available {
                run.state = State::Finished;
                has_changed = true;
            }
        });
        if has_changed {
            self.touch();
        }
    }

    /// Locks the available records of one batch, as far as the limits allow. Returns whether the
    /// fetch may go on to the next batch.
    pub fn acquire(
        &mut self,
        batch: Range<i64>,
        fetch: &mut Acquisition,
        now: Duration,
        rules: &DeliveryRules,
    ) -> bool {
        // The candidates are the batch's released records, followed by as many undelivered records
        // as the limit of locks allows.
        let locks_left = rules.locks_max - self.unfinished;
        let undelivered = OffsetRun {
            end: batch.end.min(self.end.saturating_add(locks_left)),
            state: State::Available,
            deliveries: 0,
        };
        let runs = self
            .runs
            .overlapping(&batch)
            .chain([(self.end, undelivered)]);
        let candidates: Vec<_> = runs
            .filter(|(_, run)| run.state == State::Available)
            .collect();

        for (first, run) in candidates {
            let first = first.max(batch.start);
            let count_max = fetch.records_left + fetch.excess_records_max;
            let count = (run.end.min(batch.end) - first).min(count_max);
            if count <= 0 {
                continue;
            }

            // Records that have failed often are delivered in a fetch of their own.
            let throttled_count = if fetch.waives_limit {
                None
            } else {
                run.throttled_count(count, rules)
            };
            if throttled_count.is_some() && fetch.has_records {
                return false;
            }
            let count = throttled_count.unwrap_or(count);

            // Lock the records.
            let delivery_count = run.deliveries.saturating_add(1);
            let lock = Lock {
                holder: fetch.holder,
                deadline: now + rules.lock_duration,
                waives_limit: fetch.waives_limit,
            };
            self.update(first..first + count, |run| {
                run.state = State::Held(lock);
                run.deliveries = delivery_count;
            });
            if delivery_count > 1 {
                self.redeliveries = self.redeliveries.saturating_add(count);
            }
            fetch.push(first, count, delivery_count);

            if throttled_count.is_some() {
                fetch.records_left = 0;
                break;
            }
        }

        fetch.records_left > 0 && self.end >= batch.end
    }

    /// Applies all acknowledgements or none. As in Kafka, those below the start offset are ignored.
    ///
    /// # Errors
    /// `InvalidRequest` for malformed or overlapping batches, and `InvalidRecordState` if `holder`
    /// does not hold a record.
    pub fn acknowledge(
        &mut self,
        holder: HolderId,
        batches: &[AcknowledgementBatch],
        may_renew: bool,
        now: Duration,
        rules: &DeliveryRules,
    ) -> Result<(), GroupError> {
        check_acknowledgements(batches, may_renew)?;
        for batch in batches {
            let offsets = batch.first_offset..batch.last_offset + 1;
            self.check_held(holder, offsets.clone())?;
            if batch.acknowledge_types.contains(&FAIL) {
                self.check_waived(&offsets)?;
            }
        }

        // A batch has either one type for all its offsets, or one type for each. Apply consecutive
        // equal types together.
        for batch in batches {
            let mut first = batch.first_offset;
            for types in batch.acknowledge_types.chunk_by(i8::eq) {
                let end = if batch.acknowledge_types.len() == 1 {
                    batch.last_offset + 1
                } else {
                    first + types.len() as i64
                };
                let acknowledge_type = types[0];
                self.update(first..end, |run| match acknowledge_type {
                    RELEASE => run.release(rules),
                    REJECT => run.archive(true, rules),
                    RENEW => run.renew(now + rules.lock_duration),
                    FAIL => run.fail(now, rules),
                    _ => run.state = State::Finished,
                });
                // Locks are not stored, so a renewal needs no write.
                if acknowledge_type != RENEW {
                    self.touch();
                }
                first = end;
            }
        }
        Ok(())
    }

    /// Checks that `holder` has locked all of `offsets` that are not below the start offset.
    fn check_held(&self, holder: HolderId, offsets: Range<i64>) -> Result<(), GroupError> {
        require(
            offsets.end <= self.end || self.runs.len() == 0,
            "The range ends after the last delivered record.",
        )?;

        let is_held =
            |run: OffsetRun| matches!(run.state, State::Held(lock) if lock.holder == holder);
        if offsets.end > self.end || !self.runs.overlapping(&offsets).all(|(_, run)| is_held(run)) {
            return Err(GroupError::InvalidRecordState);
        }
        Ok(())
    }

    /// Checks that the fetches which have locked `offsets` have waived the delivery limit.
    fn check_waived(&self, offsets: &Range<i64>) -> Result<(), GroupError> {
        let mut runs = self.runs.overlapping(offsets);
        require(
            runs.all(|(_, run)| matches!(run.state, State::Held(lock) if lock.waives_limit)),
            "Only a fetch that waives the delivery limit can report a failure.",
        )
    }

    /// Releases the locks of the holders for which `has_ended` is true.
    pub fn release(&mut self, rules: &DeliveryRules, has_ended: impl Fn(HolderId) -> bool) {
        let ended = self
            .due_by(Duration::MAX)
            .filter(|(_, run)| matches!(run.state, State::Held(lock) if has_ended(lock.holder)));
        let ended = ended.map(|(first, run)| first..run.end).collect();
        self.release_ranges(ended, rules);
    }

    /// Ends the locks and the backoffs whose deadline is at most `now`.
    pub fn expire(&mut self, now: Duration, rules: &DeliveryRules) {
        let expired = self.due_by(now);
        let expired = expired.map(|(first, run)| first..run.end).collect();
        self.release_ranges(expired, rules);
    }

    fn release_ranges(&mut self, ranges: Vec<Range<i64>>, rules: &DeliveryRules) {
        for offsets in ranges {
            self.update(offsets, |run| run.release(rules));
            self.touch();
        }
    }

    /// Applies `change` to the unfinished offsets in a range, and restores the invariants.
    fn update(&mut self, offsets: Range<i64>, mut change: impl FnMut(&mut OffsetRun)) {
        let offsets = offsets.start.max(self.start())..offsets.end;
        if offsets.is_empty() {
            return;
        }

        // Extend the window to cover the range.
        if offsets.end > self.end {
            self.runs.insert(
                self.end,
                OffsetRun {
                    end: offsets.end,
                    state: State::Available,
                    deliveries: 0,
                },
            );
            self.unfinished += offsets.end - self.end;
            self.end = offsets.end;
        }
        self.runs.split_at(offsets.start);
        self.runs.split_at(offsets.end);

        // Take out each run of the range, change it, and put it back. The run after the range is
        // visited too, because it may now merge with the last changed run.
        let mut at = offsets.start;
        while at <= offsets.end
            && let Some(mut run) = self.runs.remove(at)
        {
            if at < offsets.end && run.state != State::Finished {
                let stored = run.to_batch(at);
                change(&mut run);
                if run.to_batch(at) != stored {
                    self.changes.record(at..run.end, self.runs.len());
                }
                if run.state == State::Finished {
                    run.deliveries = 0;
                    self.unfinished -= run.end - at;
                }
            }

            match self.runs.before(at) {
                // Merge the run into an equal predecessor.
                Some((first, last))
                    if last.state == run.state && last.deliveries == run.deliveries =>
                {
                    self.runs.set_end(first, run.end);
                }
                // Drop a finished first run, which advances the start offset.
                None if run.state == State::Finished => {}
                _ => self.runs.insert(at, run),
            }
            at = run.end;
        }

        if self.runs.len() == 0 {
            // Free the last node of each tree.
            self.runs = Runs::default();
        }
    }
}

/// Checks that acknowledged ranges ascend, and that their types are valid.
fn check_acknowledgements(
    batches: &[AcknowledgementBatch],
    may_renew: bool,
) -> Result<(), GroupError> {
    let is_valid_type = |kind: &i8| (0..=FAIL).contains(kind) && (*kind != RENEW || may_renew);
    let mut next = 0;
    for batch in batches {
        require(
            next <= batch.first_offset
                && (batch.first_offset..i64::MAX).contains(&batch.last_offset),
            "The acknowledged ranges must ascend without overlapping.",
        )?;
        next = batch.last_offset + 1;

        let type_count = batch.acknowledge_types.len() as i64;
        require(
            type_count == 1 || type_count == next - batch.first_offset,
            "A range needs one acknowledgement type, or one for each offset.",
        )?;
        require(
            batch.acknowledge_types.iter().all(is_valid_type),
            "An acknowledgement type is unknown, or renews a lock where that is not allowed.",
        )?;
    }
    Ok(())
}
