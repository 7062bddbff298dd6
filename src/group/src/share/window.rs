//! The delivery state of one share partition, without I/O or a clock.
//!
//! Invariants: the runs cover `start..end` without gaps, and the first is unfinished. A record has at most one holder, and
//! never leaves the finished state.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use tailwater_codec::messages::{AcknowledgementBatch, AcquiredRecords, StateBatch};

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
    /// `share.partition.max.record.locks`: the most records that have been delivered and are not finished.
    pub locks_max: i64,
    /// Whether records wait for the dead-letter topic before they are archived.
    pub has_dead_letter_topic: bool,
}

impl DeliveryRules {
    /// Returns whether the delivery limit applies to a fetch. It can be waived only where it would lose records.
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
    /// Whether `records_left` also applies within a batch (KIP-1206).
    pub is_strict: bool,
    /// Whether its records should stay available beyond the delivery limit, however their locks end.
    pub waives_limit: bool,
    /// The size up to which the ranges of adjacent batches are merged.
    pub batch_size: i64,
    /// Whether the fetch has acquired any record, in any partition.
    pub has_records: bool,
    /// What it has acquired in this partition.
    pub acquired: Vec<AcquiredRecords>,
}

/// A record that waits for the dead-letter topic.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DeadLetter {
    /// Its offset.
    pub offset: i64,
    /// How often it was delivered.
    pub deliveries: i16,
    /// Whether a member rejected it. Otherwise it has reached the delivery limit.
    pub is_rejected: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Lock {
    holder: HolderId,
    deadline: Duration,
    waives_limit: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    Available,
    Held(Lock),
    Archiving { is_rejected: bool },
    Finished,
}

/// Consecutive offsets with the same state.
#[derive(Debug, Clone, Copy)]
struct OffsetRun {
    end: i64,
    state: State,
    deliveries: i16,
}

impl OffsetRun {
    fn archive(&mut self, is_rejected: bool, rules: &DeliveryRules) {
        self.state = if rules.has_dead_letter_topic {
            State::Archiving { is_rejected }
        } else {
            State::Finished
        };
    }

    fn release(&mut self, rules: &DeliveryRules) {
        let waives_limit = matches!(self.state, State::Held(lock) if lock.waives_limit);
        self.state = State::Available;
        if self.deliveries >= rules.deliveries_max && rules.has_limit(waives_limit) {
            self.archive(false, rules);
        }
    }

    fn renew(&mut self, deadline: Duration) {
        if let State::Held(lock) = &mut self.state {
            lock.deadline = deadline;
        }
    }

    /// Returns how many of these records may be delivered together, if they have failed often. Smaller deliveries
    /// keep one bad record from taking its neighbours to the limit.
    fn throttle(&self, wanted: i64, rules: &DeliveryRules) -> Option<i64> {
        let excess = self.deliveries - (rules.deliveries_max + 1) / 2;
        let is_last = self.deliveries >= rules.deliveries_max - 1;
        (rules.deliveries_max > 2 && excess >= 0).then(|| {
            if is_last {
                1
            } else {
                (wanted >> (excess + 1)).max(1)
            }
        })
    }
}

/// The offsets from the first unfinished one to the last that was delivered.
#[derive(Debug, Default)]
pub struct DeliveryWindow {
    /// By first offset.
    runs: BTreeMap<i64, OffsetRun>,
    end: i64,
    unfinished: i64,
    redeliveries: i64,
    version: u64,
}

impl DeliveryWindow {
    /// Restores a valid stored state, without the offsets from `log_end` on, which the log has lost.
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

    /// Returns the state to store, without its epochs. Locks are not stored, and neither are the deliveries that hold them.
    pub fn to_state(&self) -> ShareState {
        let batches = self.runs.iter().map(|(&first_offset, run)| {
            let (delivery_state, delivery_count) = match run.state {
                State::Available => (AVAILABLE, run.deliveries),
                State::Held(..) => (AVAILABLE, run.deliveries - 1),
                State::Archiving { is_rejected: true } => (ARCHIVING_REJECTED, run.deliveries),
                State::Archiving { .. } => (ARCHIVING_EXHAUSTED, run.deliveries),
                State::Finished => (ACKNOWLEDGED, 0),
            };
            StateBatch {
                first_offset,
                last_offset: run.end - 1,
                delivery_state,
                delivery_count,
            }
        });
        let batches = batches
            .filter(|it| (it.delivery_state, it.delivery_count) != (AVAILABLE, 0))
            .collect();
        ShareState {
            batches,
            redeliveries: self.redeliveries,
            ..ShareState::new(0, self.start())
        }
    }

    /// Returns a number that grows with each change that must be stored.
    pub fn version(&self) -> u64 {
        self.version
    }

    /// Raises the version, and returns it.
    pub fn touch(&mut self) -> u64 {
        self.version += 1;
        self.version
    }

    /// Returns the first unfinished offset.
    pub fn start(&self) -> i64 {
        self.runs.keys().next().copied().unwrap_or(self.end)
    }

    /// Returns the estimated memory of the runs, in bytes.
    pub fn bytes(&self) -> usize {
        2 * size_of::<(i64, OffsetRun)>() * self.runs.len()
    }

    /// Returns the number of locked records.
    pub fn held(&self) -> i64 {
        self.runs
            .iter()
            .filter(|(_, run)| matches!(run.state, State::Held(..)))
            .map(|(first, run)| run.end - first)
            .sum()
    }

    /// Returns the first offset that can be acquired once the log has it, or `None` at the limit of locks.
    pub fn next_available(&self, rules: &DeliveryRules) -> Option<i64> {
        let released = self
            .runs
            .iter()
            .find(|(_, run)| run.state == State::Available);
        released
            .map(|(first, _)| *first)
            .or((self.unfinished < rules.locks_max).then_some(self.end))
    }

    /// Returns the first of `offsets` that awaits delivery, whatever the limit of locks.
    pub fn first_available(&self, offsets: Range<i64>) -> Option<i64> {
        if offsets.is_empty() {
            return None;
        }
        let released = self
            .overlapping(&offsets)
            .find(|(_, run)| run.state == State::Available);
        let first = released
            .map_or(self.end, |(first, _)| first)
            .max(offsets.start);
        (first < offsets.end).then_some(first)
    }

    /// Returns when the next lock expires.
    pub fn next_deadline(&self) -> Option<Duration> {
        self.runs
            .values()
            .filter_map(|run| match run.state {
                State::Held(lock) => Some(lock.deadline),
                _ => None,
            })
            .min()
    }

    /// Returns the records that wait for the dead-letter topic, in order.
    pub fn dead_letters(&self) -> impl Iterator<Item = DeadLetter> {
        let runs = self.runs.iter().filter_map(
            |(
                &first,
                &OffsetRun {
                    end,
                    state,
                    deliveries,
                },
            )| match state {
                State::Archiving { is_rejected } => {
                    Some((first..end).map(move |offset| DeadLetter {
                        offset,
                        deliveries,
                        is_rejected,
                    }))
                }
                _ => None,
            },
        );
        runs.flatten()
    }

    /// Finishes a record that is in the dead-letter topic now.
    pub fn archive(&mut self, offset: i64) {
        self.update(offset..offset + 1, |run| run.state = State::Finished);
        self.touch();
    }

    /// Finishes the available offsets in a range that has no record to deliver: deleted, compacted, aborted or a marker.
    pub fn skip(&mut self, offsets: Range<i64>) {
        let mut has_changed = false;
        self.update(offsets, |run| {
            if run.state == State::Available {
                run.state = State::Finished;
                has_changed = true;
            }
        });
        self.version += u64::from(has_changed);
    }

    /// Locks the available records of one batch, as far as the limits allow. Returns whether the fetch may go on to the next batch.
    pub fn acquire(
        &mut self,
        batch: Range<i64>,
        fetch: &mut Acquisition,
        now: Duration,
        rules: &DeliveryRules,
    ) -> bool {
        let new = OffsetRun {
            end: batch
                .end
                .min(self.end.saturating_add(rules.locks_max - self.unfinished)),
            state: State::Available,
            deliveries: 0,
        };
        let runs = self
            .overlapping(&batch)
            .chain([(self.end, new)])
            .filter(|(_, run)| run.state == State::Available);
        for (first, run) in Vec::from_iter(runs) {
            let first = first.max(batch.start);
            let mut count = run.end.min(batch.end) - first;
            if fetch.is_strict {
                count = count.min(fetch.records_left);
            }
            if count <= 0 {
                continue;
            }
            let throttle = run
                .throttle(count, rules)
                .filter(|_| rules.has_limit(fetch.waives_limit));
            if throttle.is_some() && fetch.has_records {
                return false;
            }
            let count = throttle.unwrap_or(count);
            let delivery_count = run.deliveries.saturating_add(1);
            let state = State::Held(Lock {
                holder: fetch.holder,
                deadline: now + rules.lock_duration,
                waives_limit: fetch.waives_limit,
            });
            self.update(first..first + count, |run| {
                (run.state, run.deliveries) = (state, delivery_count)
            });
            self.redeliveries =
                self.redeliveries
                    .saturating_add(if delivery_count > 1 { count } else { 0 });
            match fetch.acquired.last_mut() {
                Some(last)
                    if (last.last_offset + 1, last.delivery_count) == (first, delivery_count)
                        && first - last.first_offset < fetch.batch_size =>
                {
                    last.last_offset += count
                }
                _ => fetch.acquired.push(AcquiredRecords {
                    first_offset: first,
                    last_offset: first + count - 1,
                    delivery_count,
                }),
            }
            (fetch.has_records, fetch.records_left) = (true, fetch.records_left - count);
            if throttle.is_some() {
                fetch.records_left = 0;
                break;
            }
        }
        fetch.records_left > 0 && self.end >= batch.end
    }

    /// Applies all acknowledgements or none. As in Kafka, those below the start offset are ignored.
    ///
    /// # Errors
    /// `InvalidRequest` for malformed or overlapping batches, and `InvalidRecordState` if `holder` does not hold a record.
    pub fn acknowledge(
        &mut self,
        holder: HolderId,
        batches: &[AcknowledgementBatch],
        may_renew: bool,
        now: Duration,
        rules: &DeliveryRules,
    ) -> Result<(), GroupError> {
        let mut next = 0;
        for AcknowledgementBatch {
            first_offset,
            last_offset,
            acknowledge_types: types,
        } in batches
        {
            require(
                next <= *first_offset && (*first_offset..i64::MAX).contains(last_offset),
                "The acknowledged ranges must ascend without overlapping.",
            )?;
            next = last_offset + 1;
            require(
                [1, next - first_offset].contains(&(types.len() as i64)),
                "A range needs one acknowledgement type, or one for each offset.",
            )?;
            require(
                types
                    .iter()
                    .all(|it| (0..RENEW).contains(it) || *it == RENEW && may_renew),
                "An acknowledgement type is unknown, or renews a lock where that is not allowed.",
            )?;
        }
        for batch in batches {
            let offsets = batch.first_offset..batch.last_offset + 1;
            require(
                offsets.end <= self.end || self.runs.is_empty(),
                "The range ends after the last delivered record.",
            )?;
            if offsets.end > self.end
                || !self
                    .overlapping(&offsets)
                    .all(|(_, run)| matches!(run.state, State::Held(it) if it.holder == holder))
            {
                return Err(GroupError::InvalidRecordState);
            }
        }
        for batch in batches {
            let mut first = batch.first_offset;
            for types in batch.acknowledge_types.chunk_by(i8::eq) {
                let end = if batch.acknowledge_types.len() == 1 {
                    batch.last_offset + 1
                } else {
                    first + types.len() as i64
                };
                self.update(first..end, |run| match types[0] {
                    RELEASE => run.release(rules),
                    REJECT => run.archive(true, rules),
                    RENEW => run.renew(now + rules.lock_duration),
                    _ => run.state = State::Finished,
                });
                self.version += u64::from(types[0] != RENEW);
                first = end;
            }
        }
        Ok(())
    }

    /// Releases the locks for whose holder and deadline `has_ended` is true.
    pub fn release(
        &mut self,
        rules: &DeliveryRules,
        has_ended: impl Fn(HolderId, Duration) -> bool,
    ) {
        let ended = self.runs.iter().filter(
            |(_, run)| matches!(run.state, State::Held(it) if has_ended(it.holder, it.deadline)),
        );
        for offsets in Vec::from_iter(ended.map(|(first, run)| *first..run.end)) {
            self.update(offsets, |run| run.release(rules));
            self.touch();
        }
    }

    fn overlapping(&self, offsets: &Range<i64>) -> impl Iterator<Item = (i64, OffsetRun)> {
        let from = self
            .runs
            .range(..=offsets.start)
            .next_back()
            .map_or(offsets.start, |(first, _)| *first);
        self.runs
            .range(from..offsets.end)
            .filter(|(_, run)| run.end > offsets.start)
            .map(|(first, run)| (*first, *run))
    }

    /// Applies `change` to the unfinished offsets in a range, and restores the invariants.
    fn update(&mut self, offsets: Range<i64>, mut change: impl FnMut(&mut OffsetRun)) {
        let offsets = offsets.start.max(self.start())..offsets.end;
        if offsets.is_empty() {
            return;
        }
        if offsets.end > self.end {
            self.runs.insert(
                self.end,
                OffsetRun {
                    end: offsets.end,
                    state: State::Available,
                    deliveries: 0,
                },
            );
            self.unfinished += offsets.end - std::mem::replace(&mut self.end, offsets.end);
        }
        for at in [offsets.start, offsets.end] {
            if let Some((_, run)) = self
                .runs
                .range_mut(..at)
                .next_back()
                .filter(|(_, run)| run.end > at)
            {
                let rest = *run;
                run.end = at;
                self.runs.insert(at, rest);
            }
        }
        let mut at = offsets.start;
        while at <= offsets.end
            && let Some(mut run) = self.runs.remove(&at)
        {
            if at < offsets.end && run.state != State::Finished {
                change(&mut run);
                if run.state == State::Finished {
                    (run.deliveries, self.unfinished) = (0, self.unfinished - (run.end - at));
                }
            }
            match self.runs.range_mut(..at).next_back() {
                Some((_, last)) if (last.state, last.deliveries) == (run.state, run.deliveries) => {
                    last.end = run.end
                }
                None if run.state == State::Finished => {}
                _ => _ = self.runs.insert(at, run),
            }
            at = run.end;
        }
        if self.runs.is_empty() {
            // This frees the last node.
            self.runs.clear();
        }
    }
}
