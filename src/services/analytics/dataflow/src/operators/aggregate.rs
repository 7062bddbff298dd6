//! `GROUP BY`.

use std::collections::HashMap;

use super::accumulator::{AggregateCall, CallState};
use super::{KeySpace, Operator, Step};
use crate::changes::EncodedChanges;
use crate::encoding::{Datum, KeyExprs, time_key};
use crate::{Changes, DataflowError, Result, StateStore};

/// A column that is the start or the end of a time window.
#[derive(Clone, Copy)]
pub(crate) struct WindowBound {
    pub(crate) size_us: i64,
    pub(crate) is_end: bool,
}

/// A grouped aggregate. A group's key is its window's end, if it has one, and its values. Its
/// stored operands follow it.
pub(crate) struct Aggregate {
    pub(crate) groups: KeyExprs,
    pub(crate) calls: Vec<AggregateCall>,
    /// The one of `groups` by which they expire.
    pub(crate) window: Option<(usize, WindowBound)>,
}

impl Aggregate {
    /// Returns the end of each row's window, or nothing if groups do not expire.
    fn window_ends(&self, input: &Changes, step: &mut Step<'_>) -> Result<Vec<[u8; 8]>> {
        let Some((index, WindowBound { size_us, is_end })) = self.window else {
            return Ok(Vec::new());
        };
        let mut starts = input.times(&self.groups.exprs[index])?;
        if is_end {
            for start in starts.iter_mut().flatten() {
                *start = start.saturating_sub(size_us);
            }
        }
        step.observe(&starts);
        let ends = starts
            .iter()
            .map(|start| start.unwrap_or(i64::MAX).saturating_add(size_us));
        ends.map(|end| {
            if end > step.watermark {
                Ok(time_key(end))
            } else {
                Err(DataflowError::Late)
            }
        })
        .collect()
    }
}

impl Operator for Aggregate {
    fn apply(&self, inputs: &[Changes], step: &mut Step<'_>) -> Result<Changes> {
        let input = &inputs[0];
        let is_global = self.groups.exprs.is_empty();
        let ends = self.window_ends(input, step)?;
        let keys = self.groups.encode(input)?;
        let operands: Vec<_> = self
            .calls
            .iter()
            .map(|call| call.prepare(input))
            .collect::<Result<_>>()?;
        // Without GROUP BY there is one group, also of no rows.
        let mut groups = HashMap::<&[u8], Vec<usize>>::from_iter(is_global.then(Default::default));
        (0..input.len()).for_each(|row| groups.entry(keys.get(row)).or_default().push(row));
        let mut output = EncodedChanges::default();
        let mut columns = vec![Vec::new(); self.calls.len()];
        let results =
            |states: &[CallState]| Vec::from_iter(states.iter().map(|state| state.result.clone()));
        for (group, rows) in groups {
            let end = rows.first().and_then(|row| ends.get(*row));
            let key = step.keys.data(&[end.map_or(&[], |end| end), group]);
            let stored = step.store.load::<(i64, Vec<CallState>)>(&key)?;
            let old = stored.as_ref().map(|(_, states)| results(states));
            let (mut count, mut states) = stored.unwrap_or_default();
            states.resize_with(self.calls.len(), CallState::default);
            count += rows.iter().map(|row| input.weights[*row]).sum::<i64>();
            for (index, state) in states.iter_mut().enumerate() {
                let prefix = [&key[..], &(index as u16).to_be_bytes()].concat();
                self.calls[index].update(state, &operands[index], &rows, &prefix, step.store)?;
            }
            let new = (count > 0 || is_global).then(|| results(&states));
            step.store
                .save(key, new.is_some().then_some((count, states)))?;
            if old == new {
                continue;
            }
            for (values, weight) in [old.zip(Some(-1)), new.zip(Some(1))].into_iter().flatten() {
                output.push(&[group], weight)?;
                columns
                    .iter_mut()
                    .zip(values)
                    .for_each(|(column, value)| column.push(value));
            }
        }
        let columns = columns
            .iter()
            .zip(&step.schema.fields()[self.groups.exprs.len()..]);
        let columns = columns.map(|(values, field)| Datum::to_array(values, field.data_type()));
        output.decode(
            &self.groups.codec,
            columns.collect::<Result<_>>()?,
            step.schema,
        )
    }

    fn expire(&self, store: &mut StateStore, keys: KeySpace, watermark: i64) -> Result<()> {
        let closed = store.keys(keys.data(&[])..keys.data(&[&time_key(watermark + 1)]))?;
        closed.into_iter().try_for_each(|key| store.put(key, None))
    }
}
