//! `GROUP BY`.
//!
//! A group's entry has its number of rows and the state of each aggregate function. Functions that
//! need all values of the group, such as `count(DISTINCT x)`, store them in further entries. All
//! keys start with the group's window, so a window that closes is one range of the store:
//!
//! ```text
//!   window | 'g' | group                    =>  GroupState
//!   window | 'v' | group | function | ...   =>  the function's values
//! ```
//!
//! A group that does not belong to a fixed window has [`NO_WINDOW`] there.

use std::collections::{BTreeMap, BTreeSet};

use datafusion::arrow::array::ArrayRef;
use datafusion::arrow::datatypes::{DataType, Fields, TimeUnit};
use serde::{Deserialize, Serialize};

use super::accumulator::{AggregateCall, CallInput, CallState};
use super::{Clock, Operator, Step, Timer};
use crate::changes::EncodedChanges;
use crate::encoding::{Datum, KeyExprs, cast, time_key};
use crate::store::{decode, prefixed};
use crate::{Changes, DataflowError, Result};

/// The window of the rows that have none, or whose time is null. It never closes.
pub(crate) const NO_WINDOW: i64 = i64::MAX;
const GROUP: u8 = b'g';
const VALUES: u8 = b'v';

/// When a group leaves the state.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum GroupExpiry {
    /// When its last row is deleted.
    Never,
    /// When the watermark passes the group key with this index, a window's start or end.
    Window { key: usize },
    /// When the watermark passes the result of the call with this index, a session's end.
    Session { call: usize },
    /// When it has had no row for this many microseconds of processing time.
    Ttl { ttl_us: i64 },
}

/// A grouped aggregate. Its output has the group keys, and then the result of each call.
pub(crate) struct Aggregate {
    pub(crate) groups: KeyExprs,
    pub(crate) calls: Vec<AggregateCall>,
    /// The encoded keys of the groups that are in the result even without rows: the totals.
    pub(crate) permanent_groups: Vec<Vec<u8>>,
    pub(crate) expiry: GroupExpiry,
    /// Whether a group is emitted only once, when it expires.
    pub(crate) emits_on_close: bool,
}

/// The aggregated rows of a group. The short names are in every entry.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct GroupState {
    #[serde(rename = "n")]
    pub(crate) rows: i64,
    #[serde(rename = "c")]
    pub(crate) calls: Vec<CallState>,
    /// The time at which a session or a group with a TTL expires.
    #[serde(rename = "d", default, skip_serializing_if = "Option::is_none")]
    deadline: Option<i64>,
}

impl GroupState {
    /// Returns the result of each call.
    pub(crate) fn results(&self) -> Vec<Datum> {
        self.calls.iter().map(|call| call.result.clone()).collect()
    }
}

/// The operands of all calls for the rows of a step.
pub(crate) struct Operands<'a> {
    calls: &'a [AggregateCall],
    inputs: Vec<CallInput<'a>>,
    weights: &'a [i64],
}

impl<'a> Operands<'a> {
    pub(crate) fn evaluate(calls: &'a [AggregateCall], input: &'a Changes) -> Result<Self> {
        let inputs = calls.iter().map(|call| call.prepare(input));
        Ok(Self {
            calls,
            inputs: inputs.collect::<Result<_>>()?,
            weights: &input.weights,
        })
    }

    /// Adds some of the step's rows to a group, whose stored values have keys that start with
    /// `values_prefix`.
    pub(crate) fn add_to(
        &self,
        state: &mut GroupState,
        rows: &[usize],
        values_prefix: &[u8],
        step: &mut Step<'_>,
    ) -> Result<()> {
        state.rows += rows.iter().map(|row| self.weights[*row]).sum::<i64>();
        state
            .calls
            .resize_with(self.calls.len(), CallState::default);

        for (index, call_state) in state.calls.iter_mut().enumerate() {
            let prefix = [values_prefix, &(index as u16).to_be_bytes()].concat();
            self.calls[index].update(call_state, &self.inputs[index], rows, &prefix, step.store)?;
        }
        Ok(())
    }
}

/// The changed results of groups.
#[derive(Default)]
pub(crate) struct GroupChanges {
    /// The encoded group keys, with the weights.
    pub(crate) groups: EncodedChanges,
    results: Vec<Vec<Datum>>,
}

impl GroupChanges {
    pub(crate) fn push(&mut self, group: &[u8], results: Vec<Datum>, weight: i64) -> Result<()> {
        self.results.push(results);
        self.groups.push(&[group], weight)
    }

    /// Returns the results as columns, which are the last `count` of `fields`.
    pub(crate) fn result_columns(
        &mut self,
        fields: &Fields,
        count: usize,
    ) -> Result<Vec<ArrayRef>> {
        let mut columns = Vec::new();
        for (index, field) in fields[fields.len() - count..].iter().enumerate() {
            let rows = self.results.iter_mut();
            let values = Vec::from_iter(rows.map(|row| std::mem::take(&mut row[index])));
            columns.push(Datum::to_array(&values, field.data_type())?);
        }
        Ok(columns)
    }
}

/// Returns the window of a row whose window's bound is `time`.
///
/// # Errors
/// The row is late. So is a row without a time if results wait, because it would never appear.
pub(crate) fn open_window(time: Option<i64>, watermark: i64, emits_on_close: bool) -> Result<i64> {
    match time {
        Some(time) if time >= watermark => Ok(time),
        None if !emits_on_close => Ok(NO_WINDOW),
        _ => Err(DataflowError::Late),
    }
}

impl Aggregate {
    fn windows(&self, input: &Changes, step: &Step<'_>) -> Result<Vec<i64>> {
        let GroupExpiry::Window { key } = self.expiry else {
            return Ok(vec![NO_WINDOW; input.len()]);
        };
        let times = input.times(&self.groups.exprs[key])?.into_iter();
        times
            .map(|time| open_window(time, step.watermark, self.emits_on_close))
            .collect()
    }

    /// Returns the time at which a group that has just changed expires, if it has its own.
    fn deadline(&self, state: &GroupState, step: &Step<'_>) -> Result<Option<(Clock, i64)>> {
        match self.expiry {
            GroupExpiry::Never | GroupExpiry::Window { .. } => Ok(None),
            GroupExpiry::Ttl { ttl_us } => {
                Ok(Some((Clock::Processing, step.now.saturating_add(ttl_us))))
            }
            GroupExpiry::Session { call } => {
                let field = step.schema.field(self.groups.exprs.len() + call);
                let result = std::slice::from_ref(&state.calls[call].result);
                let end = Datum::to_array(result, field.data_type())?;
                let end = cast(&end, &DataType::Timestamp(TimeUnit::Microsecond, None))?;
                match Datum::numbers(&end)?[..] {
                    [Datum::Int(end)] => Ok(Some((Clock::Event, end))),
                    _ => Ok(None),
                }
            }
        }
    }

    /// Applies the step's `rows` of one group, and returns whether the group is new.
    fn update(
        &self,
        (window, group): (i64, &[u8]),
        rows: &[usize],
        operands: &Operands<'_>,
        step: &mut Step<'_>,
        output: &mut GroupChanges,
    ) -> Result<bool> {
        let key = step.keys.data(&[&time_key(window), &[GROUP], group]);
        let stored: Option<GroupState> = step.store.load(&key)?;
        let old = stored.as_ref().map(GroupState::results);
        let is_new = stored.is_none();

        let is_permanent = self.permanent_groups.iter().any(|key| key == group);
        if rows.is_empty() && !is_new {
            return Ok(false);
        }

        let mut state = stored.unwrap_or_default();
        let values_prefix = step.keys.data(&[&time_key(window), &[VALUES], group]);
        operands.add_to(&mut state, rows, &values_prefix, step)?;
        let new = (state.rows > 0 || is_permanent).then(|| state.results());

        // A deadline that moves on keeps its timer, which is set again when it fires. A busy group
        // thus costs no write for its timer.
        if new.is_some()
            && let Some((clock, deadline)) = self.deadline(&state, step)?
        {
            if state.deadline.is_none_or(|old| deadline < old) {
                step.set_timer(clock, deadline, group)?;
            }
            state.deadline = Some(deadline);
        }
        step.store.save(key, new.is_some().then_some(state))?;

        if old != new && !self.emits_on_close {
            if let Some(results) = old {
                output.push(group, results, -1)?;
            }
            if let Some(results) = new {
                output.push(group, results, 1)?;
            }
        }
        Ok(is_new)
    }

    /// Removes the next entries of a closed window.
    fn close_window(
        &self,
        timer: &Timer,
        step: &mut Step<'_>,
        output: &mut GroupChanges,
    ) -> Result<()> {
        for (key, value) in step.take_window(timer)? {
            if let [GROUP, group @ ..] = &key[..]
                && self.emits_on_close
            {
                output.push(group, decode::<GroupState>(&value)?.results(), 1)?;
            }
        }
        Ok(())
    }

    /// Removes the group that a timer names, unless its deadline has moved on.
    fn expire_group(
        &self,
        timer: &Timer,
        step: &mut Step<'_>,
        output: &mut GroupChanges,
    ) -> Result<()> {
        let group = &timer.payload[..];
        let key = step.keys.data(&[&time_key(NO_WINDOW), &[GROUP], group]);
        if let Some(state) = step.store.load::<GroupState>(&key)? {
            if let Some(deadline) = state.deadline.filter(|deadline| *deadline > timer.time) {
                return step.set_timer(timer.clock, deadline, group);
            }
            step.store.put(key, None)?;

            // A closed session stays in the result. The end of a TTL deletes the group's row,
            // except that DISTINCT only forgets that it has seen the row.
            if self.emits_on_close {
                output.push(group, state.results(), 1)?;
            } else if timer.clock == Clock::Processing && !self.calls.is_empty() {
                output.push(group, state.results(), -1)?;
            }
        }

        let values = step.keys.data(&[&time_key(NO_WINDOW), &[VALUES], group]);
        if step.take_entries(prefixed(&values))?.rest.is_some() {
            step.set_timer(timer.clock, timer.time, group)?;
        }
        Ok(())
    }

    fn finish(&self, mut output: GroupChanges, step: &Step<'_>) -> Result<Changes> {
        let results = output.result_columns(step.schema.fields(), self.calls.len())?;
        output
            .groups
            .decode(&self.groups.codec, results, step.schema)
    }
}

impl Operator for Aggregate {
    fn apply(&self, inputs: &[Changes], step: &mut Step<'_>) -> Result<Changes> {
        let input = &inputs[0];
        let windows = self.windows(input, step)?;
        let keys = self.groups.encode(input)?;
        let operands = Operands::evaluate(&self.calls, input)?;

        let mut groups = BTreeMap::<(i64, &[u8]), Vec<usize>>::new();
        for group in &self.permanent_groups {
            groups.insert((NO_WINDOW, group), Vec::new());
        }
        for (row, window) in windows.into_iter().enumerate() {
            groups.entry((window, keys.get(row))).or_default().push(row);
        }

        let mut output = GroupChanges::default();
        let mut grown_windows = BTreeSet::new();
        for ((window, group), rows) in groups {
            let is_new = self.update((window, group), &rows, &operands, step, &mut output)?;
            if is_new && window != NO_WINDOW {
                grown_windows.insert(window);
            }
        }

        for window in grown_windows {
            step.set_timer(Clock::Event, window, &[])?;
        }
        self.finish(output, step)
    }

    fn can_replay(&self) -> bool {
        // Closed windows have left the state, and so have the expired rows of DISTINCT.
        match self.expiry {
            GroupExpiry::Never => !self.emits_on_close,
            GroupExpiry::Ttl { .. } => !self.emits_on_close && !self.calls.is_empty(),
            GroupExpiry::Window { .. } | GroupExpiry::Session { .. } => false,
        }
    }

    /// Emits the next groups of a replay.
    fn resume(&self, step: &mut Step<'_>) -> Result<Changes> {
        let cursor_key = step.keys.variable("replay");
        let prefix = step.keys.data(&[&time_key(NO_WINDOW), &[GROUP]]);
        let mut range = prefixed(&prefix);
        if let Some(cursor) = step.store.get(&cursor_key)? {
            range.start = cursor;
        }

        let mut output = GroupChanges::default();
        let mut cursor = None;
        step.store.scan(range, |key, value| {
            if output.results.len() >= step.budget() {
                cursor = Some(key.to_vec());
                return Ok(false);
            }
            let results = decode::<GroupState>(value)?.results();
            output.push(&key[prefix.len()..], results, 1)?;
            Ok(true)
        })?;

        if cursor.is_some() {
            step.defer();
        }
        step.store.put(cursor_key, cursor)?;
        self.finish(output, step)
    }

    fn on_timers(&self, step: &mut Step<'_>) -> Result<Changes> {
        let mut output = GroupChanges::default();
        while let Some(timer) = step.next_timer()? {
            if matches!(self.expiry, GroupExpiry::Window { .. }) {
                self.close_window(&timer, step, &mut output)?;
            } else {
                self.expire_group(&timer, step, &mut output)?;
            }
        }
        self.finish(output, step)
    }
}
