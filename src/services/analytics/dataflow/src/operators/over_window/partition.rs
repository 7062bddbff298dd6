//! One partition of a window: its rows, and the aggregates and indexes that follow them.

use std::ops::Range;

use serde::{Deserialize, Serialize};

use super::calls::{Call, Pick, aggregate_operand};
use super::correction::Walk;
use super::frame::{Bound, FrameState};
use super::rows::{COPY_BYTES, FIRST_KEY, RowMark, RowState, Rows, StoredRow, after};
use super::{Budget, OverWindow};
use crate::encoding::Datum;
use crate::operators::accumulator::CallState;
use crate::store::{decode, prefixed};
use crate::{DataflowError, Result, StateStore};

/// The tag of the key of the [`PartitionState`].
const STATE_TAG: &[u8] = b"m";
/// The tag of the keys of a call's stored operands or index.
const VALUES_TAG: &[u8] = b"v";

/// What is stored once for each partition.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct PartitionState {
    /// The number of stored rows.
    #[serde(rename = "n")]
    pub(super) row_count: i64,
    #[serde(rename = "f")]
    pub(super) frames: Vec<FrameState>,
    /// The state of each call, which only aggregates use.
    #[serde(rename = "a")]
    pub(super) aggregates: Vec<CallState>,
    /// The position before which all rows have expired.
    #[serde(rename = "x", with = "serde_bytes")]
    pub(super) floor: Vec<u8>,
    /// The oldest row that the `ROWS` frames needed at the last expiry.
    #[serde(rename = "k")]
    oldest_needed: RowMark,
    /// The correction that an earlier step has not finished.
    #[serde(rename = "w")]
    pub(super) walk: Option<Walk>,
}

/// A partition that is being changed. [`Partition::save`] must end the changes.
pub(super) struct Partition<'a> {
    pub(super) window: &'a OverWindow,
    pub(super) store: &'a mut StateStore,
    /// The start of all the partition's keys in the store.
    pub(super) prefix: Vec<u8>,
    pub(super) state: PartitionState,
}

/// One of the two ends of the rows that a frame's aggregates hold.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Edge {
    Start,
    End,
}

impl<'a> Partition<'a> {
    pub(super) fn load(
        window: &'a OverWindow,
        store: &'a mut StateStore,
        prefix: Vec<u8>,
    ) -> Result<Self> {
        let stored = store.load(&[&prefix, STATE_TAG].concat())?;
        let mut state: PartitionState = stored.unwrap_or_default();
        state
            .frames
            .resize_with(window.frames.len(), FrameState::default);
        state
            .aggregates
            .resize_with(window.calls.len(), CallState::default);

        Ok(Self {
            window,
            store,
            prefix,
            state,
        })
    }

    /// Stores the partition's state, or deletes it if no row is left.
    pub(super) fn save(self) -> Result<()> {
        let state = (self.state.row_count > 0).then_some(self.state);
        self.store.save([&self.prefix, STATE_TAG].concat(), state)
    }

    pub(super) fn rows(&self) -> Rows<'_> {
        Rows {
            store: self.store,
            prefix: &self.prefix,
            floor: &self.state.floor,
        }
    }

    pub(super) fn values_prefix(&self, call_index: usize) -> Vec<u8> {
        [&self.prefix, VALUES_TAG, &(call_index as u32).to_be_bytes()].concat()
    }

    pub(super) fn write(&mut self, row: &StoredRow) -> Result<()> {
        let key = [&self.prefix[..], &row.key].concat();
        self.store.save(key, Some(&row.state))
    }

    /// Returns the last copy of a row. `stem` is its key without the number of the copy.
    fn last_copy(&self, stem: &[u8]) -> Result<Option<StoredRow>> {
        let copies = prefixed(stem);
        let mut found = self.rows().read(&copies.start..&copies.end, true, 1)?;
        Ok(found.pop())
    }

    /// Adds a copy of a row without emitting it, and returns its key.
    pub(super) fn insert(&mut self, stem: &[u8], state: RowState) -> Result<Vec<u8>> {
        let last = self.last_copy(stem)?;
        let last_number = last.and_then(|row| row.key.last_chunk::<COPY_BYTES>().copied());
        let number = last_number.map_or(0, |bytes| u32::from_be_bytes(bytes) + 1);

        let row = StoredRow {
            key: [stem, &number.to_be_bytes()].concat(),
            state,
        };
        self.write(&row)?;
        self.note_change(&row.key, 1);
        for frame in 0..self.window.frames.len() {
            self.update_frame(frame, &row, 1)?;
        }
        Ok(row.key)
    }

    /// Removes a copy of a row, and returns it.
    pub(super) fn delete(&mut self, stem: &[u8]) -> Result<StoredRow> {
        let Some(row) = self.last_copy(stem)? else {
            let reason = "a deleted row is missing from the state of a window function";
            return Err(DataflowError::Storage(reason.to_owned()));
        };

        self.store
            .put([&self.prefix[..], &row.key].concat(), None)?;
        self.note_change(&row.key, -1);
        for frame in 0..self.window.frames.len() {
            self.update_frame(frame, &row, -1)?;
        }
        Ok(row)
    }

    fn note_change(&mut self, key: &[u8], weight: i64) {
        self.state.row_count += weight;
        self.state.oldest_needed.note_change(key, weight);
        for frame in &mut self.state.frames {
            frame.note_change(key, weight);
        }
    }

    /// Applies an inserted or deleted row to the aggregates and indexes of one frame.
    fn update_frame(&mut self, frame: usize, row: &StoredRow, weight: i64) -> Result<()> {
        if self.state.frames[frame].holds(&row.key) {
            self.aggregate(frame, row, weight)?;
        }

        for (index, call) in self.window.calls.iter().enumerate() {
            if let Call::Pick(pick) = call
                && pick.frame == frame
                && pick.is_indexed
                && let value = &row.state.operands[index][0]
                && !(pick.ignores_nulls && *value == Datum::Null)
            {
                let key = [&self.values_prefix(index)[..], &row.key].concat();
                self.store.save(key, (weight > 0).then_some(value))?;
            }
        }
        Ok(())
    }

    /// Adds a row to the aggregates of a frame, or removes it if the weight is negative.
    fn aggregate(&mut self, frame_index: usize, row: &StoredRow, weight: i64) -> Result<()> {
        for (index, call) in self.window.calls.iter().enumerate() {
            if let Call::Aggregate { frame, call } = call
                && *frame == frame_index
                && let Some(operand) = aggregate_operand(call, &row.key, &row.state.operands[index])
            {
                let prefix = self.values_prefix(index);
                let state = &mut self.state.aggregates[index];
                call.add(state, operand, weight, &prefix, self.store)?;
            }
        }
        Ok(())
    }

    /// Makes the aggregates of a frame hold the rows of `target`, by adding and removing the rows
    /// that differ. Returns false if the budget has run out first.
    pub(super) fn slide(
        &mut self,
        frame: usize,
        target: &Range<Vec<u8>>,
        budget: &mut Budget,
    ) -> Result<bool> {
        // If the old and the new rows are apart, remove the old rows, and jump over the gap.
        let held = &self.state.frames[frame];
        if target.start > held.end || target.end < held.start {
            let end = held.end.clone();
            if !self.move_edge(frame, Edge::Start, &end, budget)? {
                return Ok(false);
            }
            let held = &mut self.state.frames[frame];
            held.start.clone_from(&target.start);
            held.end.clone_from(&target.start);
        }

        // The ranges now overlap or touch, so neither edge passes the other.
        Ok(self.move_edge(frame, Edge::Start, &target.start, budget)?
            && self.move_edge(frame, Edge::End, &target.end, budget)?)
    }

    /// Moves one edge of the aggregated rows towards a position, and returns whether it is there.
    fn move_edge(
        &mut self,
        frame: usize,
        edge: Edge,
        target: &[u8],
        budget: &mut Budget,
    ) -> Result<bool> {
        let held = &self.state.frames[frame];
        let current = match edge {
            Edge::Start => &held.start[..],
            Edge::End => &held.end[..],
        };

        // Read one row more than the budget allows, to learn whether any will remain.
        let is_reverse = target < current;
        let range = current.min(target)..current.max(target);
        let mut rows = self.rows().read(range, is_reverse, budget.rows + 1)?;
        let mut reached = target.to_vec();
        let remaining = rows.split_off(rows.len().min(budget.rows)).pop();
        if let Some(row) = &remaining {
            reached = if is_reverse {
                after(&row.key)
            } else {
                row.key.clone()
            };
        }

        let is_growing = (edge == Edge::Start) == is_reverse;
        for row in &rows {
            self.aggregate(frame, row, if is_growing { 1 } else { -1 })?;
        }
        budget.spend(rows.len());

        let held = &mut self.state.frames[frame];
        match edge {
            Edge::Start => held.start = reached,
            Edge::End => held.end = reached,
        }
        Ok(remaining.is_none())
    }

    /// Returns the value that a call picks from the rows in `range`, if there are enough.
    pub(super) fn pick(
        &self,
        call_index: usize,
        pick: &Pick,
        range: &Range<Vec<u8>>,
    ) -> Result<Option<Datum>> {
        if pick.is_indexed {
            let entry = self.index_entry(call_index, range, pick.is_from_end, pick.skipped)?;
            return Ok(entry.map(|(_, value)| value));
        }

        let range = &range.start[..]..&range.end[..];
        let rows = self
            .rows()
            .read(range, pick.is_from_end, pick.skipped + 1)?;
        let picked = rows.get(pick.skipped);
        Ok(picked.map(|row| row.state.operands[call_index][0].clone()))
    }

    /// Skips some entries of a call's index, and returns the store's key and the value of the next.
    fn index_entry(
        &self,
        call_index: usize,
        range: &Range<Vec<u8>>,
        is_reverse: bool,
        mut skipped: usize,
    ) -> Result<Option<(Vec<u8>, Datum)>> {
        let prefix = self.values_prefix(call_index);
        let keys = [&prefix[..], &range.start].concat()..[&prefix[..], &range.end].concat();

        let mut found = None;
        self.store.scan_in(keys, is_reverse, |key, value| {
            if skipped == 0 {
                found = Some((key.to_vec(), decode(value)?));
            }
            skipped = skipped.saturating_sub(1);
            Ok(found.is_none())
        })?;
        Ok(found)
    }

    /// Drops the rows that no future change can need. `closed` is a position that is so far behind
    /// the watermark that no `RANGE` frame of a future row reaches it. Returns false if the budget
    /// has run out first.
    pub(super) fn expire(&mut self, closed: &[u8], budget: &mut Budget) -> Result<bool> {
        let rows = Rows {
            store: self.store,
            prefix: &self.prefix,
            floor: &self.state.floor,
        };

        // A future row is in the `ROWS` frames of some old rows, as for `lead`. These rows will be
        // computed again, so their own frames must stay.
        let mut oldest_open = closed.to_vec();
        let mut kept = closed.to_vec();
        if rows.skip(&mut oldest_open, -self.window.rows_following())? != 0
            && let Some(row) = rows.next(&oldest_open)?
        {
            kept = row.sort_key().to_vec();
            for shifted in row.state.shifted_keys {
                kept = kept.min(shifted.into_vec());
            }
        }
        let distance = -self.window.rows_preceding();
        kept = kept.min(
            self.state
                .oldest_needed
                .seek(&oldest_open, distance, rows)?,
        );

        let mut expired = rows.read(FIRST_KEY..&kept, false, budget.rows + 1)?;
        let is_complete = expired.len() <= budget.rows;
        expired.truncate(budget.rows);
        budget.spend(expired.len());

        for row in &expired {
            self.store
                .put([&self.prefix[..], &row.key].concat(), None)?;
            self.note_change(&row.key, -1);
            self.state.floor = after(&row.key);

            for (index, frame) in self.window.frames.iter().enumerate() {
                if frame.start == Bound::Unbounded {
                    self.settle(index, row)?;
                } else {
                    self.update_frame(index, row, -1)?;
                }
            }
        }
        Ok(is_complete)
    }

    /// Makes an expired row a permanent part of a frame that starts at the partition's first row.
    fn settle(&mut self, frame_index: usize, row: &StoredRow) -> Result<()> {
        if !self.state.frames[frame_index].holds(&row.key) {
            self.aggregate(frame_index, row, 1)?;
        }

        for (index, call) in self.window.calls.iter().enumerate() {
            let operands = &row.state.operands[index];
            match call {
                Call::Aggregate { frame, call } if *frame == frame_index => {
                    if let Some(operand) = aggregate_operand(call, &row.key, operands) {
                        let prefix = self.values_prefix(index);
                        let state = &mut self.state.aggregates[index];
                        call.settle(state, operand, &prefix, self.store)?;
                    }
                }
                // Of the expired values, only the first or the last few can still be picked.
                Call::Pick(pick) if pick.frame == frame_index => {
                    let expired = FIRST_KEY.to_vec()..after(&row.key);
                    let surplus =
                        self.index_entry(index, &expired, pick.is_from_end, pick.skipped + 1)?;
                    if let Some((key, _)) = surplus {
                        self.store.put(key, None)?;
                    }
                }
                _ => {}
            }
        }
        Ok(())
    }
}
