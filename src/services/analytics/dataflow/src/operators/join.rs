//! Equijoins, of all types.

use std::collections::BTreeMap;

use datafusion::arrow::datatypes::SchemaRef;
use datafusion::common::JoinType;
use datafusion::physical_expr::PhysicalExprRef;

use super::{Clock, Operator, Step};
use crate::changes::{EncodedChanges, check_size};
use crate::encoding::{KeyExprs, time_key};
use crate::store::{decode, prefixed};
use crate::{Changes, DataflowError, Result, RowCodec};

/// One input of a join.
pub(crate) struct JoinSide {
    pub(crate) keys: KeyExprs,
    pub(crate) rows: RowCodec,
    /// In an interval join, the event time, and the least and greatest distance to the times that
    /// match it.
    pub(crate) interval: Option<(PhysicalExprRef, i64, i64)>,
}

/// A symmetric join. A row is stored under its side, join key, time and content, with its numbers
/// of copies and of matches.
pub(crate) struct Join {
    pub(crate) sides: [JoinSide; 2],
    pub(crate) join_type: JoinType,
    pub(crate) matches_nulls: bool,
    pub(crate) filter: Option<PhysicalExprRef>,
    /// The columns of both sides.
    pub(crate) pair_schema: SchemaRef,
    pub(crate) pair_codec: RowCodec,
}

/// A distinct row of one input's changes.
struct Probe<'a> {
    row: &'a [u8],
    weight: i64,
    /// The join key and the time, unless the row cannot match.
    position: Option<(&'a [u8], i64)>,
    matches: i64,
}

/// A stored row of the other side that has a probe's key.
struct Candidate {
    probe: usize,
    key: Vec<u8>,
    row_start: usize,
    copies: i64,
}

fn in_order<'a>(side: usize, own: &'a [u8], other: &'a [u8]) -> [&'a [u8]; 2] {
    if side == 0 {
        [own, other]
    } else {
        [other, own]
    }
}

impl Join {
    fn emits_pairs(&self) -> bool {
        !matches!(self.join_type, JoinType::LeftSemi | JoinType::LeftAnti)
    }

    /// Returns how often a row with this many matches is in the result without a partner.
    fn unpaired(&self, side: usize, matches: i64) -> i64 {
        i64::from(match (self.join_type, side) {
            (JoinType::Left | JoinType::LeftAnti, 0)
            | (JoinType::Right, 1)
            | (JoinType::Full, _) => matches == 0,
            (JoinType::LeftSemi, 0) => matches != 0,
            _ => false,
        })
    }

    /// Returns the stored rows that match the probes of `side`.
    fn find_matches(
        &self,
        side: usize,
        probes: &[Probe<'_>],
        step: &Step<'_>,
    ) -> Result<Vec<Candidate>> {
        let (low, high) = self.sides[side]
            .interval
            .as_ref()
            .map_or((0, 0), |(_, low, high)| (*low, *high));
        let mut candidates = Vec::new();
        let mut bytes = 0;
        for (probe, position) in probes.iter().map(|probe| probe.position).enumerate() {
            let Some((key, time)) = position else {
                continue;
            };
            let [start, last] = [low, high].map(|distance| {
                step.keys.data(&[
                    &[1 - side as u8],
                    key,
                    &time_key(time.saturating_add(distance)),
                ])
            });
            step.store.scan(start..prefixed(&last).end, |key, entry| {
                candidates.push(Candidate {
                    probe,
                    key: key.to_vec(),
                    row_start: last.len(),
                    copies: decode::<(i64, i64)>(entry)?.0,
                });
                bytes += key.len();
                check_size(candidates.len(), bytes).map(|()| true)
            })?;
        }
        if self.filter.is_some() {
            let mut pairs = EncodedChanges::default();
            for candidate in &candidates {
                pairs.push(
                    &in_order(
                        side,
                        probes[candidate.probe].row,
                        &candidate.key[candidate.row_start..],
                    ),
                    1,
                )?;
            }
            let mut passes = pairs
                .decode(&self.pair_codec, Vec::new(), &self.pair_schema)?
                .test(self.filter.as_ref())?
                .into_iter();
            candidates.retain(|_| passes.next() == Some(true));
        }
        Ok(candidates)
    }

    fn apply_side(
        &self,
        side: usize,
        input: &Changes,
        step: &mut Step<'_>,
        output: &mut EncodedChanges,
    ) -> Result<()> {
        let own = &self.sides[side];
        let mut times = vec![Some(0); input.len()];
        if let Some((time, ..)) = &own.interval {
            times = input.times(time)?;
            if times.iter().flatten().any(|time| *time < step.watermark) {
                return Err(DataflowError::Late);
            }
        }
        let keys = input.evaluate_all(&own.keys.exprs)?;
        let nulls = Vec::from_iter(
            keys.iter()
                .filter(|_| !self.matches_nulls)
                .filter_map(|key| key.logical_nulls()),
        );
        let keys = own.keys.codec.encode(&keys)?;
        let rows = own.rows.encode(input.rows.columns())?;
        let mut probes = BTreeMap::new();
        for (index, time) in times.into_iter().enumerate() {
            let row = rows.get(index);
            let position = nulls
                .iter()
                .all(|nulls| nulls.is_valid(index))
                .then(|| keys.get(index))
                .zip(time);
            probes
                .entry(row)
                .or_insert(Probe {
                    row,
                    weight: 0,
                    position,
                    matches: 0,
                })
                .weight += input.weights[index];
        }
        self.apply_probes(
            side,
            probes
                .into_values()
                .filter(|probe| probe.weight != 0)
                .collect(),
            step,
            output,
        )
    }

    fn apply_probes(
        &self,
        side: usize,
        mut probes: Vec<Probe<'_>>,
        step: &mut Step<'_>,
        output: &mut EncodedChanges,
    ) -> Result<()> {
        let nulls_of = |side: usize| {
            if self.emits_pairs() {
                self.sides[side].rows.null_row()
            } else {
                Ok(Vec::new())
            }
        };
        let other = 1 - side;
        let own_nulls = nulls_of(side)?;
        let other_nulls = nulls_of(1 - side)?;
        for Candidate {
            probe,
            key,
            row_start,
            copies,
        } in self.find_matches(side, &probes, step)?
        {
            let probe = &mut probes[probe];
            let row = &key[row_start..];
            probe.matches += copies;
            if self.emits_pairs() {
                let weight = probe
                    .weight
                    .checked_mul(copies)
                    .filter(|weight| weight.unsigned_abs() <= u32::MAX.into());
                output.push(
                    &in_order(side, probe.row, row),
                    weight.ok_or_else(|| {
                        DataflowError::Limit("a join repeats one row billions of times".to_owned())
                    })?,
                )?;
            }
            if self.unpaired(other, 0) != self.unpaired(other, 1) {
                let (_, matches): (i64, i64) = step.store.load(&key)?.unwrap_or_default();
                let change =
                    self.unpaired(other, matches + probe.weight) - self.unpaired(other, matches);
                if change != 0 {
                    output.push(&in_order(side, &own_nulls, row), change * copies)?;
                }
                step.store
                    .save(key, Some((copies, matches + probe.weight)))?;
            }
        }
        for Probe {
            row,
            weight,
            position,
            matches,
        } in probes
        {
            if self.unpaired(side, matches) != 0 {
                output.push(&in_order(side, row, &other_nulls), weight)?;
            }
            let Some((key, time)) = position else {
                continue;
            };
            let prefix = step.keys.data(&[&[side as u8], key, &time_key(time)]);
            if let Some((_, _, high)) = self.sides[side].interval {
                step.set_timer(Clock::Event, time.saturating_add(high), &prefix)?;
            }
            let key = [&prefix, row].concat();
            let copies = weight
                + step
                    .store
                    .load::<(i64, i64)>(&key)?
                    .map_or(0, |(copies, _)| copies);
            step.store
                .save(key, (copies != 0).then_some((copies, matches)))?;
        }
        Ok(())
    }
}

impl Operator for Join {
    fn apply(&self, inputs: &[Changes], step: &mut Step<'_>) -> Result<Changes> {
        let mut output = EncodedChanges::default();
        for (side, input) in inputs
            .iter()
            .enumerate()
            .filter(|(_, input)| input.len() > 0)
        {
            self.apply_side(side, input, step, &mut output)?;
        }
        let codec = if self.emits_pairs() {
            &self.pair_codec
        } else {
            &self.sides[0].rows
        };
        output.consolidate().decode(codec, Vec::new(), step.schema)
    }

    fn on_timers(&self, step: &mut Step<'_>) -> Result<Changes> {
        while let Some(timer) = step.next_timer()? {
            if step.take_entries(prefixed(&timer.payload))?.rest.is_some() {
                step.set_timer(timer.clock, timer.time, &timer.payload)?;
            }
        }
        Ok(Changes::empty(step.schema))
    }
}
