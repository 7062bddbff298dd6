//! `GROUP BY` over hopping windows, without a copy of each row for each of its windows.
//!
//! Time is cut into *slices* of one slide. A row is added only to its slice, and a window's result
//! is the combination of its slices (Li et al., "No pane, no gain", SIGMOD Record 2005):
//!
//! ```text
//!   slices     | 0..10: 2 | 10..20: 1 | 20..30: 4 | 30..40: 3 |
//!   0..30      |------------- 7 ------------------|
//!   10..40                |------------- 8 -------------------|
//! ```
//!
//! A slice is stored under its group and its start. It is dropped when the last window that
//! contains it closes, which is the window with the same start.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::sync::Arc;

use datafusion::arrow::array::{ArrayRef, Int64Array};
use datafusion::physical_expr::PhysicalExprRef;

use super::accumulator::AggregateCall;
use super::aggregate::{GroupChanges, GroupState, NO_WINDOW, Operands, open_window};
use super::{Clock, Operator, Step, Timer, split_time};
use crate::encoding::{Datum, KeyExprs, time_key};
use crate::event_time::FixedWindows;
use crate::functions::windows::floor;
use crate::store::{decode, prefixed};
use crate::{Changes, Result};

/// The content of an output column before the calls' results.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum GroupColumn {
    /// The group key with this index.
    Key(usize),
    WindowStart,
    WindowEnd,
}

/// An aggregate by group and hopping window. Its watermark is that of the windows' starts.
pub(crate) struct SlicedAggregate {
    /// The group keys, without the window.
    pub(crate) groups: KeyExprs,
    pub(crate) time: PhysicalExprRef,
    /// The size is a multiple of the slide.
    pub(crate) windows: FixedWindows,
    /// They are all mergeable.
    pub(crate) calls: Vec<AggregateCall>,
    pub(crate) columns: Vec<GroupColumn>,
    /// Whether a window is emitted only once, when it closes.
    pub(crate) emits_on_close: bool,
}

/// Slices of one group, by their start.
type Slices = BTreeMap<i64, GroupState>;

/// The changed results of windows.
#[derive(Default)]
struct Output {
    changes: GroupChanges,
    starts: Vec<i64>,
}

impl Output {
    fn push(&mut self, group: &[u8], start: i64, results: Vec<Datum>, weight: i64) -> Result<()> {
        self.starts.push(start);
        self.changes.push(group, results, weight)
    }
}

impl SlicedAggregate {
    /// Returns the starts of the slices of the window that starts at `start`.
    fn slices_of(&self, start: i64) -> RangeInclusive<i64> {
        start..=start.saturating_add(self.windows.size_us - self.windows.slide_us)
    }

    /// Returns the start of the first open window that contains a slice.
    fn first_open_window(&self, slice: i64, watermark: i64) -> i64 {
        if slice == NO_WINDOW {
            return NO_WINDOW;
        }
        self.windows.first_start(slice).max(watermark)
    }

    fn load(&self, group: &[u8], starts: RangeInclusive<i64>, step: &Step<'_>) -> Result<Slices> {
        let prefix = step.keys.data(&[group]);
        let first = step.keys.data(&[group, &time_key(*starts.start())]);
        let last = step.keys.data(&[group, &time_key(*starts.end())]);

        let mut slices = Slices::new();
        step.store.scan(first..prefixed(&last).end, |key, state| {
            slices.insert(split_time(&key[prefix.len()..]).0, decode(state)?);
            Ok(true)
        })?;
        Ok(slices)
    }

    fn combine(&self, into: &mut GroupState, other: &GroupState) -> Result<()> {
        if other.rows == 0 {
            return Ok(());
        }
        if into.rows == 0 {
            into.clone_from(other);
            return Ok(());
        }

        into.rows += other.rows;
        for (index, call) in self.calls.iter().enumerate() {
            call.combine(&mut into.calls[index], &other.calls[index])?;
        }
        Ok(())
    }

    /// Returns the results of the windows with the given starts, or `None` for an empty window.
    ///
    /// Adjacent windows share most slices. So each window is combined from two parts: a suffix of
    /// some earlier window, and the slices that have entered since ("two stacks"). The cost then
    /// follows the number of slices plus that of windows, and not their product.
    fn results(&self, slices: &Slices, starts: &BTreeSet<i64>) -> Result<Vec<Option<Vec<Datum>>>> {
        let mut suffixes = Slices::new();
        let mut entered = GroupState::default();
        let mut entering = slices.iter().peekable();
        let mut pivot = None;

        let mut results = Vec::new();
        for &start in starts {
            let window = self.slices_of(start);
            let is_new_pivot = pivot.is_none_or(|pivot| start > pivot);
            while let Some((_, slice)) = entering.next_if(|(slice, _)| *slice <= window.end()) {
                if !is_new_pivot {
                    self.combine(&mut entered, slice)?;
                }
            }

            if is_new_pivot {
                pivot = Some(*window.end());
                entered = GroupState::default();
                suffixes.clear();

                let mut suffix = GroupState::default();
                for (slice_start, slice) in slices.range(window).rev() {
                    self.combine(&mut suffix, slice)?;
                    suffixes.insert(*slice_start, suffix.clone());
                }
            }

            let mut total = entered.clone();
            if let Some((_, suffix)) = suffixes.range(start..).next() {
                self.combine(&mut total, suffix)?;
            }
            results.push((total.rows > 0).then(|| total.results()));
        }
        Ok(results)
    }

    /// Adds the step's rows of one group to their slices, of which `slices` has the stored ones.
    fn add_rows(
        &self,
        group: &[u8],
        rows: &BTreeMap<i64, Vec<usize>>,
        operands: &Operands<'_>,
        slices: &mut Slices,
        step: &mut Step<'_>,
    ) -> Result<()> {
        for (&start, rows) in rows {
            let slice = slices.entry(start).or_default();
            if slice.rows == 0 && start != NO_WINDOW {
                // Each window that is emitted sets the timer for the next one.
                let first_due = if self.emits_on_close {
                    self.first_open_window(start, step.watermark)
                } else {
                    start
                };
                step.set_timer(Clock::Event, first_due, group)?;
            }

            let key = step.keys.data(&[group, &time_key(start)]);
            operands.add_to(slice, rows, &key, step)?;
            step.store.save(key, (slice.rows > 0).then_some(&*slice))?;
        }
        Ok(())
    }

    /// Applies the step's rows of one group, which are given by their slice.
    fn update(
        &self,
        group: &[u8],
        rows: &BTreeMap<i64, Vec<usize>>,
        operands: &Operands<'_>,
        step: &mut Step<'_>,
        output: &mut Output,
    ) -> Result<()> {
        if self.emits_on_close {
            let mut slices = Slices::new();
            for &start in rows.keys() {
                let stored = step
                    .store
                    .load(&step.keys.data(&[group, &time_key(start)]))?;
                slices.insert(start, stored.unwrap_or_default());
            }
            return self.add_rows(group, rows, operands, &mut slices, step);
        }

        // Compare the results of the affected windows before and after.
        let mut starts = BTreeSet::new();
        for &slice in rows.keys() {
            let first = self.first_open_window(slice, step.watermark);
            let first = first.max(starts.last().copied().unwrap_or(i64::MIN));
            starts.extend((first..=slice).step_by(self.windows.slide_us as usize));
        }
        let (Some(&first), Some(&last)) = (starts.first(), starts.last()) else {
            return Ok(());
        };

        let mut slices = self.load(group, first..=*self.slices_of(last).end(), step)?;
        let before = self.results(&slices, &starts)?;
        self.add_rows(group, rows, operands, &mut slices, step)?;
        let after = self.results(&slices, &starts)?;

        for (start, (old, new)) in starts.into_iter().zip(before.into_iter().zip(after)) {
            if old == new {
                continue;
            }
            if let Some(results) = old {
                output.push(group, start, results, -1)?;
            }
            if let Some(results) = new {
                output.push(group, start, results, 1)?;
            }
        }
        Ok(())
    }

    /// Closes the window of one group that a timer names.
    fn close(&self, timer: &Timer, step: &mut Step<'_>, output: &mut Output) -> Result<()> {
        let group = &timer.payload[..];
        let start = timer.time;
        let own_slice = step.keys.data(&[group, &time_key(start)]);
        if !self.emits_on_close {
            return step.store.put(own_slice, None);
        }

        let slices = self.load(group, self.slices_of(start), step)?;
        let mut total = GroupState::default();
        for slice in slices.values() {
            self.combine(&mut total, slice)?;
        }
        if total.rows > 0 {
            output.push(group, start, total.results(), 1)?;
        }

        if slices.contains_key(&start) {
            step.store.put(own_slice, None)?;
        }
        if slices.keys().any(|slice| *slice > start) {
            step.set_timer(Clock::Event, start + self.windows.slide_us, group)?;
        }
        Ok(())
    }

    fn finish(&self, mut output: Output, step: &Step<'_>) -> Result<Changes> {
        let groups = &output.changes.groups.rows;
        let weights = groups.iter().map(|(_, weight)| *weight).collect();
        let keys = (self.groups.codec).decode(groups.iter().map(|(group, _)| &group[..]))?;
        let bounds = |offset: i64| -> ArrayRef {
            let starts = output.starts.iter().copied();
            let times =
                starts.map(|start| (start != NO_WINDOW).then(|| start.saturating_add(offset)));
            Arc::new(Int64Array::from_iter(times))
        };

        let mut columns = Vec::new();
        for column in &self.columns {
            columns.push(match *column {
                GroupColumn::Key(index) => Arc::clone(&keys[index]),
                GroupColumn::WindowStart => bounds(0),
                GroupColumn::WindowEnd => bounds(self.windows.size_us),
            });
        }
        let fields = step.schema.fields();
        columns.extend(output.changes.result_columns(fields, self.calls.len())?);
        Changes::new(step.schema, &columns, weights)
    }
}

impl Operator for SlicedAggregate {
    fn apply(&self, inputs: &[Changes], step: &mut Step<'_>) -> Result<Changes> {
        let input = &inputs[0];
        let keys = self.groups.encode(input)?;
        let operands = Operands::evaluate(&self.calls, input)?;

        // A row is late only if the last window that contains its slice has closed.
        let mut groups = BTreeMap::<&[u8], BTreeMap<i64, Vec<usize>>>::new();
        for (row, time) in input.times(&self.time)?.into_iter().enumerate() {
            let start = time.map(|time| floor(time, self.windows.slide_us));
            let slice = open_window(start.transpose()?, step.watermark, self.emits_on_close)?;
            let slices = groups.entry(keys.get(row)).or_default();
            slices.entry(slice).or_default().push(row);
        }

        let mut output = Output::default();
        for (group, rows) in groups {
            self.update(group, &rows, &operands, step, &mut output)?;
        }
        self.finish(output, step)
    }

    fn on_timers(&self, step: &mut Step<'_>) -> Result<Changes> {
        let mut output = Output::default();
        while let Some(timer) = step.next_timer()? {
            self.close(&timer, step, &mut output)?;
        }
        self.finish(output, step)
    }
}
