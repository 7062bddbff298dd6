//! Window functions: `f(x) OVER (PARTITION BY ... ORDER BY ... frame)`.
//!
//! Each partition's `rows` are stored in order, together with their results. After rows have been
//! inserted or deleted, `correction` computes those rows again whose frames include a change.
//!
//! An aggregate is not computed from its whole frame. Each partition has one accumulator for it,
//! which holds the frame of the row that was computed last. For the next row the frame *slides*:
//! the rows that enter are added, and the rows that leave are removed.
//!
//! ```text
//!   sum(x) OVER (ORDER BY time RANGE '1 hour' PRECEDING)
//!
//!   9:10   9:40   10:05   10:20
//!   [-------------------]            the frame of 10:05
//!          [--------------------]    the frame of 10:20: remove 9:10, add 10:20
//! ```
//!
//! So a row in order costs the same for any size of frame or partition, and a row out of order
//! costs as much as the number of rows that it passes or changes.

mod calls;
mod correction;
mod frame;
mod partition;
mod rows;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;

pub(crate) use self::calls::{Call, Pick, Ranking};
pub(crate) use self::frame::{Bound, Frame};
use self::partition::Partition;
use self::rows::{COPY_BYTES, FIRST_KEY, RowState, StoredRow};
use super::{Clock, Operator, Step};
use crate::changes::{EncodedChanges, check_size};
use crate::encoding::{Datum, KeyExprs};
use crate::store::{decode, encode, prefixed};
use crate::{Changes, DataflowError, Result, RowCodec};

/// The tag of all keys of the partitions.
const PARTITIONS_TAG: &[u8] = b"p";
/// The tag of the keys that list the partitions with unfinished corrections.
const UNFINISHED_TAG: &[u8] = b"u";
/// Within such a partition, the tag of the changes that the correction has not passed yet.
const CHANGES_TAG: &[u8] = b"c";

/// The window functions that have the same partitions and order.
pub(crate) struct OverWindow {
    pub(crate) partitions: KeyExprs,
    pub(crate) order: KeyExprs,
    pub(crate) rows: RowCodec,
    pub(crate) calls: Vec<Call>,
    pub(crate) frames: Vec<Frame>,
    /// The signed offsets of the `RANGE` frames, in the type of the only sort key.
    pub(crate) offsets: Vec<Datum>,
    pub(crate) expiry: Expiry,
}

/// The rule by which rows leave the state.
pub(crate) enum Expiry {
    Never,
    /// The first sort key is an event time. A row is dropped when the watermark is `delay_us` past
    /// its time, unless a `ROWS` frame or a carried state still needs it.
    Rows {
        delay_us: i64,
        nulls_first: bool,
    },
    /// The partitions are time windows. A partition is dropped when the watermark passes the
    /// partition key with this index.
    Partitions(usize),
    /// A row is deleted, also from the result, this many microseconds after its arrival.
    Ttl(i64),
}

/// The payload of a timer.
#[derive(Serialize, Deserialize)]
struct Expiring(
    /// The encoded partition.
    ByteBuf,
    /// The sort key or the row key of the expiring rows. It is empty for a whole partition.
    ByteBuf,
);

/// The number of rows that a call of the operator may still compute, aggregate or drop.
struct Budget {
    rows: usize,
}

impl Budget {
    fn spend(&mut self, rows: usize) {
        self.rows = self.rows.saturating_sub(rows);
    }
}

/// The changes of the result, as the input's rows and a column for each call.
struct Output {
    rows: EncodedChanges,
    columns: Vec<Vec<Datum>>,
}

impl Output {
    fn push(&mut self, row: &StoredRow, weight: i64) -> Result<()> {
        for (column, result) in self.columns.iter_mut().zip(&row.state.results) {
            column.push(result.clone());
        }
        self.rows.push(&[row.content()], weight)
    }

    fn insert(&mut self, row: &StoredRow) -> Result<()> {
        self.push(row, 1)
    }

    /// Retracts a row, unless it has never been emitted.
    fn retract(&mut self, row: &StoredRow) -> Result<()> {
        if row.state.results.is_empty() {
            return Ok(());
        }
        self.push(row, -1)
    }
}

/// The net change in the copies of a row.
#[derive(Default)]
struct RowChange {
    state: RowState,
    weight: i64,
}

/// The changed rows of each partition, by their row keys without the number of the copy.
type ChangedRows = BTreeMap<Vec<u8>, BTreeMap<Vec<u8>, RowChange>>;

impl OverWindow {
    fn rankings(&self) -> impl Iterator<Item = Ranking> {
        self.calls.iter().filter_map(|call| match call {
            Call::Ranking(ranking) => Some(*ranking),
            _ => None,
        })
    }

    /// Returns whether a row's results depend on a state from the previous row.
    fn carries_state(&self) -> bool {
        let mut calls = self.calls.iter();
        calls.any(|call| matches!(call, Call::Fold { .. } | Call::Ranking(_)))
    }

    fn has_aggregates(&self, frame_index: usize) -> bool {
        let mut calls = self.calls.iter();
        calls.any(|call| matches!(call, Call::Aggregate { frame, .. } if *frame == frame_index))
    }

    /// Returns how many rows after the current row the `ROWS` frames include.
    fn rows_following(&self) -> i64 {
        let offsets = self.frames.iter().map(|frame| frame.end.row_offset());
        offsets.fold(0, i64::max)
    }

    /// Returns how many rows before the current row must be stored, whatever their age. One row
    /// holds the carried state, and keeps the aggregates of the expired rows from being deleted.
    fn rows_preceding(&self) -> i64 {
        let mut count = i64::from(self.carries_state());
        for frame in &self.frames {
            count = count
                .max(i64::from(frame.start == Bound::Unbounded))
                .max(-frame.start.row_offset())
                .max(-frame.end.row_offset());
        }
        count
    }

    /// Returns whether an aggregate must keep the values of expired rows, as a running median does.
    pub(crate) fn keeps_expired_values(&self) -> bool {
        let keeps_values = |call: &Call| match call {
            Call::Aggregate { frame, call } => {
                self.frames[*frame].start == Bound::Unbounded && call.keeps_settled_values()
            }
            _ => false,
        };
        matches!(self.expiry, Expiry::Rows { .. }) && self.calls.iter().any(keeps_values)
    }

    fn new_output(&self) -> Output {
        Output {
            rows: EncodedChanges::default(),
            columns: vec![Vec::new(); self.calls.len()],
        }
    }

    fn finish(&self, output: &Output, step: &Step<'_>) -> Result<Changes> {
        let fields = step.schema.fields();
        let result_fields = &fields[fields.len() - self.calls.len()..];

        let mut columns = Vec::new();
        for (values, field) in output.columns.iter().zip(result_fields) {
            columns.push(Datum::to_array(values, field.data_type())?);
        }
        output.rows.decode(&self.rows, columns, step.schema)
    }

    /// Groups the input by partition and row, rejects late rows, and sets the event-time timers.
    fn read_input(&self, input: &Changes, step: &mut Step<'_>) -> Result<ChangedRows> {
        let partitions = self.partitions.encode(input)?;
        let sort_values = input.evaluate_all(&self.order.exprs)?;
        let sort_keys = self.order.codec.encode(&sort_values)?;
        let contents = self.rows.encode(input.rows.columns())?;

        let mut shifted_keys = Vec::new();
        for offset in &self.offsets {
            let shifted = frame::shift(&sort_values[0], offset)?;
            shifted_keys.push(self.order.codec.encode(&[shifted])?);
        }
        let mut operands = Vec::new();
        for call in &self.calls {
            operands.push(call.operands(input)?);
        }
        let times = match &self.expiry {
            Expiry::Rows { .. } => input.times(&self.order.exprs[0])?,
            Expiry::Partitions(key) => input.times(&self.partitions.exprs[*key])?,
            Expiry::Never | Expiry::Ttl(_) => Vec::new(),
        };

        let mut changed = ChangedRows::new();
        for (index, weight) in input.weights.iter().enumerate() {
            let partition = partitions.get(index);
            let sort_key = [FIRST_KEY, sort_keys.get(index)].concat();
            if let Some(time) = times.get(index) {
                self.schedule_expiry(partition, &sort_key, *time, step)?;
            }

            let rows = changed.entry(partition.to_vec()).or_default();
            let stem = [&sort_key, contents.get(index)].concat();
            let change = rows.entry(stem).or_default();
            change.weight += weight;
            change.state = RowState {
                sort_key_end: sort_key.len(),
                shifted_keys: shifted_keys
                    .iter()
                    .map(|keys| [FIRST_KEY, keys.get(index)].concat().into())
                    .collect(),
                operands: operands
                    .iter_mut()
                    .map(|values| std::mem::take(&mut values[index]))
                    .collect(),
                ..RowState::default()
            };
        }
        Ok(changed)
    }

    /// Sets the timer for a row with this event time, and fails if the row is late.
    fn schedule_expiry(
        &self,
        partition: &[u8],
        sort_key: &[u8],
        time: Option<i64>,
        step: &mut Step<'_>,
    ) -> Result<()> {
        // A row without a time counts as being where the order puts it.
        let mut time_if_null = i64::MAX;
        let mut delay = 0;
        let mut expiring = Expiring(partition.to_vec().into(), ByteBuf::new());
        if let Expiry::Rows {
            delay_us,
            nulls_first,
        } = self.expiry
        {
            delay = delay_us;
            expiring.1 = sort_key.to_vec().into();
            if nulls_first {
                time_if_null = i64::MIN;
            }
        }

        let time = time.unwrap_or(time_if_null);
        if time < step.watermark {
            return Err(DataflowError::Late);
        }
        if time == i64::MAX {
            return Ok(());
        }
        step.set_timer(Clock::Event, time.saturating_add(delay), &encode(&expiring))
    }

    /// Stores the changed rows, and corrects the results as far as the budget allows.
    fn change_rows(&self, changed: ChangedRows, step: &mut Step<'_>) -> Result<Changes> {
        // The rows themselves and their way through each frame are not deferred. Only the
        // corrections of other rows count against the step's budget.
        let row_count: usize = changed.values().map(BTreeMap::len).sum();
        let mut budget = Budget {
            rows: step.budget() + row_count * (1 + 2 * self.frames.len()),
        };

        let mut output = self.new_output();
        for (partition_key, rows) in changed {
            let prefix = step.keys.data(&[PARTITIONS_TAG, &partition_key]);
            let mut partition = Partition::load(self, step.store, prefix.clone())?;

            let mut changes = BTreeSet::new();
            let mut inserted = Vec::new();
            for (stem, RowChange { state, weight }) in rows {
                check_size(changes.len() + weight.unsigned_abs() as usize, 0)?;
                for _ in weight..0 {
                    let row = partition.delete(&stem)?;
                    output.retract(&row)?;
                    changes.insert(row.key);
                }
                for _ in 0..weight {
                    inserted.push(partition.insert(&stem, state.clone())?);
                }
            }
            changes.extend(inserted.iter().cloned());

            let is_finished = partition.correct(&mut changes, &mut budget, &mut output)?;
            partition.save()?;

            if let Expiry::Ttl(ttl_us) = self.expiry {
                let time = step.now.saturating_add(ttl_us);
                for key in inserted {
                    let expiring = Expiring(partition_key.clone().into(), key.into());
                    step.set_timer(Clock::Processing, time, &encode(&expiring))?;
                }
            }
            if !is_finished {
                let marker = step.keys.data(&[UNFINISHED_TAG, &partition_key]);
                step.store.put(marker, Some(Vec::new()))?;
                for change in changes {
                    let key = [&prefix, CHANGES_TAG, &change].concat();
                    step.store.put(key, Some(Vec::new()))?;
                }
                step.defer();
            }
        }
        self.finish(&output, step)
    }

    /// Continues the correction of one partition, and returns whether it has finished.
    fn resume_partition(
        &self,
        partition_key: &[u8],
        budget: &mut Budget,
        output: &mut Output,
        step: &mut Step<'_>,
    ) -> Result<bool> {
        let prefix = step.keys.data(&[PARTITIONS_TAG, partition_key]);
        let changes_prefix = [&prefix, CHANGES_TAG].concat();
        let mut stored_changes = BTreeSet::new();
        step.store.scan(prefixed(&changes_prefix), |key, _| {
            stored_changes.insert(key[changes_prefix.len()..].to_vec());
            Ok(true)
        })?;

        let mut changes = stored_changes.clone();
        let mut partition = Partition::load(self, step.store, prefix)?;
        let is_finished = partition.correct(&mut changes, budget, output)?;
        partition.save()?;

        for passed in stored_changes.difference(&changes) {
            step.store
                .put([&changes_prefix[..], passed].concat(), None)?;
        }
        Ok(is_finished)
    }

    /// Drops expired rows of one partition, and returns whether it has dropped all of them.
    fn expire(
        &self,
        expiring: &Expiring,
        budget: &mut Budget,
        step: &mut Step<'_>,
    ) -> Result<bool> {
        let Expiring(partition_key, sort_key) = expiring;
        let prefix = step.keys.data(&[PARTITIONS_TAG, partition_key]);
        if let Expiry::Rows { .. } = self.expiry {
            let mut partition = Partition::load(self, step.store, prefix)?;
            let is_complete = partition.expire(&prefixed(sort_key).end, budget)?;
            partition.save()?;
            return Ok(is_complete);
        }

        Ok(step.take_entries(prefixed(&prefix))?.rest.is_none())
    }
}

impl Operator for OverWindow {
    fn apply(&self, inputs: &[Changes], step: &mut Step<'_>) -> Result<Changes> {
        let changed = self.read_input(&inputs[0], step)?;
        self.change_rows(changed, step)
    }

    fn on_timers(&self, step: &mut Step<'_>) -> Result<Changes> {
        let mut budget = Budget {
            rows: 2 * step.budget(),
        };

        // A row whose TTL has passed is deleted like any other. Of a partition's event-time timers,
        // the last covers all earlier ones.
        let mut deleted = ChangedRows::new();
        let mut last_timers = BTreeMap::new();
        while let Some(timer) = step.next_timer()? {
            let Expiring(partition, key) = decode(&timer.payload)?;
            if timer.clock == Clock::Processing {
                let stem = key[..key.len() - COPY_BYTES].to_vec();
                let rows = deleted.entry(partition.into_vec()).or_default();
                rows.entry(stem).or_default().weight -= 1;
            } else {
                let last = last_timers
                    .entry(partition)
                    .or_insert((timer.time, key.clone()));
                if key > last.1 {
                    *last = (timer.time, key);
                }
            }
        }

        for (partition, (time, key)) in last_timers {
            let expiring = Expiring(partition, key);
            if !self.expire(&expiring, &mut budget, step)? {
                step.set_timer(Clock::Event, time, &encode(&expiring))?;
            }
        }
        self.change_rows(deleted, step)
    }

    fn resume(&self, step: &mut Step<'_>) -> Result<Changes> {
        let mut budget = Budget {
            rows: step.budget(),
        };
        let mut output = self.new_output();

        let markers_prefix = step.keys.data(&[UNFINISHED_TAG]);
        let mut markers = prefixed(&markers_prefix);
        while let Some((marker, _)) = step.store.first(markers.clone(), false)? {
            let partition_key = &marker[markers_prefix.len()..];
            if !self.resume_partition(partition_key, &mut budget, &mut output, step)? {
                step.defer();
                break;
            }
            markers.start.clone_from(&marker);
            step.store.put(marker, None)?;
        }
        self.finish(&output, step)
    }
}
