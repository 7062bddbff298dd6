//! Window functions whose result depends only on the earlier rows of a partition. Sessions and
//! as-of joins are planned as these.

use std::collections::BTreeMap;

use datafusion::physical_expr::PhysicalExprRef;
use serde::{Deserialize, Serialize};

use super::{Clock, Operator, Step};
use crate::changes::{EncodedChanges, check_size};
use crate::encoding::{Datum, KeyExprs};
use crate::functions::fold::Fold;
use crate::store::{decode, prefixed};
use crate::{Changes, DataflowError, Result, RowCodec, StateStore};

/// Folds over sorted partitions. Each row is stored with the folds' states after it, so a change is
/// propagated from its predecessor only until a row stays the same.
pub(crate) struct OverWindow {
    pub(crate) partitions: KeyExprs,
    pub(crate) order: KeyExprs,
    pub(crate) rows: RowCodec,
    pub(crate) calls: Vec<(Fold, Vec<PhysicalExprRef>)>,
    /// Whether the first sort key is an event time, by which all rows but a partition's last
    /// expire.
    pub(crate) expires: bool,
}

/// A distinct row, which is stored under its partition, sort key and content.
#[derive(Clone, Default, Serialize, Deserialize)]
struct StoredRow {
    /// The position of the content in the key.
    start: usize,
    /// The operands and the final state of each call.
    operands: Vec<Vec<Datum>>,
    states: Vec<Vec<Datum>>,
    /// The calls' results for each copy of the row.
    results: Vec<Vec<Datum>>,
    /// Whether the earlier rows have expired.
    is_oldest: bool,
}

/// The changed rows of one partition, by their keys.
type PartitionChanges = BTreeMap<Vec<u8>, (StoredRow, i64)>;

struct Output {
    rows: EncodedChanges,
    columns: Vec<Vec<Datum>>,
}

impl OverWindow {
    /// Folds `copies` of a row into `states`, and emits the results that change. Returns whether
    /// the row is as before.
    fn refold(
        &self,
        key: &[u8],
        row: &mut StoredRow,
        copies: usize,
        states: &mut [Vec<Datum>],
        output: &mut Output,
    ) -> Result<bool> {
        check_size(copies, 0)?;
        let old = std::mem::take(&mut row.results);
        for _ in 0..copies {
            let calls = self.calls.iter().zip(&mut *states).zip(&row.operands);
            row.results.push(
                calls
                    .map(|((call, state), operands)| Ok(call.0.step(state, operands)?))
                    .collect::<Result<_>>()?,
            );
        }
        let same = old
            .iter()
            .zip(&row.results)
            .take_while(|(old, new)| old == new)
            .count();
        for (results, weight) in [(&old, -1), (&row.results, 1)] {
            for values in &results[same..] {
                output.rows.push(&[&key[row.start..]], weight)?;
                output
                    .columns
                    .iter_mut()
                    .zip(values)
                    .for_each(|(column, value)| column.push(value.clone()));
            }
        }
        Ok(std::mem::replace(&mut row.states, states.to_vec()) == states && old == row.results)
    }

    /// Applies a partition's first change, and the following ones that it reaches.
    fn propagate(
        &self,
        prefix: &[u8],
        changes: &mut PartitionChanges,
        store: &mut StateStore,
        output: &mut Output,
    ) -> Result<()> {
        let partition = prefixed(prefix);
        let first = changes.keys().next().cloned().unwrap_or_default();
        let mut states = match store.first(partition.start..first.clone(), true)? {
            Some((_, previous)) => decode::<StoredRow>(&previous)?.states,
            None => vec![Vec::new(); self.calls.len()],
        };
        let mut stored = store.first(first..partition.end.clone(), false)?;
        while let Some(key) = stored
            .iter()
            .map(|(key, _)| key)
            .chain(changes.keys().next())
            .min()
            .cloned()
        {
            let (mut row, weight) = changes.remove(&key).unwrap_or_default();
            if let Some((_, entry)) = stored.take_if(|(stored_key, _)| *stored_key == key) {
                row = decode(&entry)?;
                stored = store.first(prefixed(&key).end..partition.end.clone(), false)?;
            }
            if row.is_oldest {
                return Err(DataflowError::Late);
            }
            let copies = row.results.len().saturating_add_signed(weight as isize);
            if self.refold(&key, &mut row, copies, &mut states, output)? {
                break;
            }
            store.save(key, (copies > 0).then_some(row))?;
        }
        Ok(())
    }
}

impl Operator for OverWindow {
    fn apply(&self, inputs: &[Changes], step: &mut Step<'_>) -> Result<Changes> {
        let input = &inputs[0];
        let partitions = self.partitions.encode(input)?;
        let order = self.order.encode(input)?;
        let rows = self.rows.encode(input.rows.columns())?;
        let operands = self
            .calls
            .iter()
            .map(|(fold, exprs)| fold.operands(&input.evaluate_all(exprs)?));
        let mut operands: Vec<_> = operands.collect::<Result<_>>()?;
        let times = if self.expires {
            input.times(&self.order.exprs[0])?
        } else {
            Vec::new()
        };
        let mut changed = BTreeMap::<_, PartitionChanges>::new();
        for (index, weight) in input.weights.iter().enumerate() {
            let prefix = step.keys.data(&[partitions.get(index)]);
            let position = [&prefix, order.get(index)].concat();
            if let Some(Some(time)) = times.get(index) {
                step.set_timer(
                    Clock::Event,
                    *time,
                    &[&position[..], &(prefix.len() as u32).to_be_bytes()].concat(),
                )?;
            }
            let operands = operands
                .iter_mut()
                .map(|values| std::mem::take(&mut values[index]))
                .collect();
            let row = StoredRow {
                start: position.len(),
                operands,
                ..StoredRow::default()
            };
            changed
                .entry(prefix)
                .or_default()
                .entry([&position, rows.get(index)].concat())
                .or_insert((row, 0))
                .1 += weight;
        }
        let mut output = Output {
            rows: EncodedChanges::default(),
            columns: vec![Vec::new(); self.calls.len()],
        };
        for (prefix, mut changes) in changed {
            changes.retain(|_, (_, weight)| *weight != 0);
            while !changes.is_empty() {
                self.propagate(&prefix, &mut changes, step.store, &mut output)?;
            }
        }
        let columns = output
            .columns
            .iter()
            .zip(&step.schema.fields()[input.rows.num_columns()..]);
        let columns = columns.map(|(values, field)| Datum::to_array(values, field.data_type()));
        output
            .rows
            .decode(&self.rows, columns.collect::<Result<_>>()?, step.schema)
    }

    fn on_timers(&self, step: &mut Step<'_>) -> Result<Changes> {
        let mut timers = Vec::new();
        while let Some(timer) = step.next_timer()? {
            timers.push(timer.payload);
        }
        let store = &mut *step.store;
        let mut last_positions = BTreeMap::new();
        for (position, length) in timers.iter().filter_map(|timer| timer.split_last_chunk()) {
            last_positions.insert(&position[..u32::from_be_bytes(*length) as usize], position);
        }
        for (prefix, position) in last_positions {
            let mut expired = store.keys(prefix.to_vec()..prefixed(position).end)?;
            if let Some(kept) = expired.pop().filter(|_| !expired.is_empty()) {
                let row = store.load(&kept)?.map(|row| StoredRow {
                    is_oldest: true,
                    ..row
                });
                store.save(kept, row)?;
            }
            expired
                .into_iter()
                .try_for_each(|key| store.put(key, None))?;
        }
        Ok(Changes::empty(step.schema))
    }
}
