//! The symmetric join, which stores the rows of both inputs and joins each change with the stored
//! rows of the other side.
//!
//! A row is stored under its side, join key, event time and content. A changed row is a *probe*.
//! The probes of one side are sorted like the store, so one pass over the other side's rows finds
//! all their *candidates*: the rows with their key, within their interval. When France is renamed:
//!
//! ```text
//!   probes                candidates          output
//!   - FR, "France"        FR, order 1         - (order 1, "France")   + (order 1, "Gaul")
//!   + FR, "Gaul"          FR, order 2         - (order 2, "France")   + (order 2, "Gaul")
//!                         FR, order 3   <--   the cursor, at which the next step continues
//! ```
//!
//! A candidate is joined with all its probes at once, so the old and the new form of a result row
//! are in the same step. The probes themselves are stored when the pass has ended. The right side's
//! pass comes first.

use std::ops::Range;

use datafusion::arrow::datatypes::SchemaRef;
use datafusion::physical_expr::PhysicalExprRef;
use serde::{Deserialize, Serialize};

use super::probes::{InputRow, Probe, Update, Weights};
use super::{Operands, STEP_BYTES, Side, expiry, state};
use crate::changes::{EncodedChanges, check_size};
use crate::encoding::{KeyExprs, time_key};
use crate::operators::failed_rows::test_counting_failures;
use crate::operators::{Clock, Operator, Step};
use crate::store::prefixed;
use crate::{Changes, DataflowError, Result, RowCodec};

/// The number of pairs that a step examines for each row of its budget. It is above 1 so that a
/// full step of input rows can have several matches each, without being deferred.
const PAIRS_PER_BUDGETED_ROW: usize = 8;

/// The times of the other side that match a row of an interval join.
pub(crate) struct MatchInterval {
    /// The row's own time.
    pub(crate) time: PhysicalExprRef,
    /// The least value of the other time minus the own time.
    pub(crate) low_us: i64,
    /// The greatest such value.
    pub(crate) high_us: i64,
}

/// The time for which the rows of an input are stored.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Retention {
    /// Not at all, so that changes of the other side correct no result. This makes a lookup join.
    None,
    /// Until the input deletes them.
    UntilDeleted,
    /// Until the watermark has passed their interval.
    Watermark,
    /// For this many microseconds. Their results are then deleted, unless the join is append-only.
    Ttl(i64),
}

/// One input of a join.
pub(crate) struct JoinSide {
    pub(crate) keys: KeyExprs,
    pub(crate) rows: RowCodec,
    pub(crate) interval: Option<MatchInterval>,
    pub(crate) retention: Retention,
    /// If a row without a match is in the result, the encoded columns that complete it: nulls in an
    /// outer join, none in an anti join, and `false` in a mark join.
    pub(crate) unmatched: Option<Vec<u8>>,
    /// The same for a row that is in the result once if it has any match, as in a semi join.
    pub(crate) matched: Option<Vec<u8>>,
}

impl JoinSide {
    fn counts_matches(&self) -> bool {
        self.unmatched.is_some() || self.matched.is_some()
    }
}

/// A join of any type.
pub(crate) struct Join {
    pub(crate) sides: [JoinSide; 2],
    /// Whether each pair of matching rows is in the result.
    pub(crate) emits_pairs: bool,
    /// Whether a row without a match is emitted only when the watermark has ruled out a match.
    pub(crate) waits_for_matches: bool,
    /// Whether no result is ever deleted.
    pub(crate) is_append_only: bool,
    pub(crate) matches_nulls: bool,
    pub(crate) filter: Option<PhysicalExprRef>,
    /// The columns of both sides, which the filter reads.
    pub(crate) pair_schema: SchemaRef,
    pub(crate) pair_codec: RowCodec,
    pub(crate) output_codec: RowCodec,
}

/// The value of a stored row. It is encoded as an array, which is smaller than a map.
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
#[serde(from = "[i64; 2]", into = "[i64; 2]")]
struct StoredRow {
    copies: i64,
    /// The number of distinct rows that match it, if its side counts them.
    matches: i64,
}

impl From<[i64; 2]> for StoredRow {
    fn from([copies, matches]: [i64; 2]) -> Self {
        Self { copies, matches }
    }
}

impl From<StoredRow> for [i64; 2] {
    fn from(row: StoredRow) -> Self {
        [row.copies, row.matches]
    }
}

/// A stored row that has the key of some probes, and is within their intervals.
struct Candidate {
    key: Vec<u8>,
    /// The position of the row's content in `key`.
    row_start: usize,
    stored: StoredRow,
    /// The indexes of the probes.
    probes: Range<usize>,
}

impl Candidate {
    fn row(&self) -> &[u8] {
        &self.key[self.row_start..]
    }
}

/// The part of a pass that one step makes.
#[derive(Default)]
struct Pass {
    candidates: Vec<Candidate>,
    /// The key of the next candidate, unless the pass has ended.
    next: Option<Vec<u8>>,
}

impl Join {
    fn side(&self, side: Side) -> &JoinSide {
        &self.sides[side as usize]
    }

    /// Returns the start of the store's keys for the rows with a join key and an event time.
    fn prefix(&self, side: Side, key: &[u8], time: i64) -> Vec<u8> {
        if self.side(side).interval.is_some() {
            side.key(&[key, &time_key(time)])
        } else {
            side.key(&[key])
        }
    }

    /// Returns the columns that complete a row which is in the result without a partner, or `None`
    /// if a row with this many matches is not.
    fn completion(&self, side: Side, matches: i64) -> Option<&[u8]> {
        if matches > 0 {
            self.side(side).matched.as_deref()
        } else if self.waits_for_matches {
            None
        } else {
            self.side(side).unmatched.as_deref()
        }
    }

    /// Adds up the changes of one input by row.
    fn weights(&self, side: Side, input: &Changes, watermark: i64) -> Result<Weights> {
        let mut weights = Weights::new();
        if input.weights.is_empty() {
            return Ok(weights);
        }

        let own = self.side(side);
        let mut times = vec![Some(0); input.len()];
        if let Some(interval) = &own.interval {
            times = input.times(&interval.time)?;
            if times.iter().flatten().any(|time| *time < watermark) {
                return Err(DataflowError::Late);
            }
        }
        let keys = Operands::evaluate(&own.keys, input)?;
        let rows = own.rows.encode(input.rows.columns())?;

        for (index, time) in times.into_iter().enumerate() {
            let key = if self.matches_nulls {
                Some(keys.values.get(index))
            } else {
                keys.get(index)
            };
            let row = InputRow {
                key: time.and(key).map(|key| key.to_vec().into()),
                time: time.unwrap_or(0),
                content: rows.get(index).to_vec().into(),
            };
            *weights.entry(row).or_insert(0) += input.weights[index];
        }
        Ok(weights)
    }

    /// Returns the sorted probes for the changes of one input.
    fn probes(&self, side: Side, weights: Weights, step: &Step<'_>) -> Result<Vec<Probe>> {
        let counts_matches = self.sides.iter().any(JoinSide::counts_matches);
        let mut probes = Vec::new();
        for (row, weight) in weights {
            if weight == 0 {
                continue;
            }

            let mut presence = 0;
            if counts_matches && let Some(key) = &row.key {
                let key = [&self.prefix(side, key, row.time)[..], &row.content[..]].concat();
                let stored: StoredRow = state::load(step, &key)?.unwrap_or_default();
                presence = (stored.copies + weight).signum() - stored.copies.signum();
            }
            probes.push(Probe {
                row,
                weight,
                presence,
                matches: 0,
            });
        }
        Ok(probes)
    }

    /// Starts to join the changes of both inputs.
    fn start(&self, [left, right]: [Weights; 2], step: &mut Step<'_>) -> Result<Changes> {
        let left = self.probes(Side::Left, left, step)?;
        let right = self.probes(Side::Right, right, step)?;
        self.run(Update::new(left, right), step)
    }

    /// Continues an update as far as the step's budget allows, and defers the rest.
    fn run(&self, mut update: Update, step: &mut Step<'_>) -> Result<Changes> {
        let mut output = EncodedChanges::default();
        for side in [Side::Right, Side::Left] {
            let probes = &mut update.probes[side as usize];
            if probes.is_empty() {
                continue;
            }

            // A further copy of a row changes no answer to the question whether a match exists.
            let mut searching: Vec<&mut Probe> = probes
                .iter_mut()
                .filter(|probe| {
                    probe.row.key.is_some() && (self.emits_pairs || probe.presence != 0)
                })
                .collect();
            let pass = self.find_candidates(side, &searching, &update.cursor, step)?;
            self.join_candidates(side, &mut searching, &pass.candidates, step, &mut output)?;

            if let Some(next) = pass.next {
                update.cursor = next;
                step.defer();
                break;
            }
            update.cursor.clear();
            for probe in std::mem::take(probes) {
                self.finish_probe(side, &probe, step, &mut output)?;
            }
        }

        update.save(step)?;
        self.decode(output, step)
    }

    fn decode(&self, output: EncodedChanges, step: &Step<'_>) -> Result<Changes> {
        output
            .consolidate()
            .decode(&self.output_codec, Vec::new(), step.schema)
    }

    /// Reads the next candidates of sorted probes, from `cursor` on.
    fn find_candidates(
        &self,
        side: Side,
        probes: &[&mut Probe],
        cursor: &[u8],
        step: &Step<'_>,
    ) -> Result<Pass> {
        let mut pass = Pass::default();
        if self.side(side.other()).retention == Retention::None {
            return Ok(pass);
        }

        let interval = self.side(side).interval.as_ref();
        let low_us = interval.map_or(0, |interval| interval.low_us);
        let high_us = interval.map_or(0, |interval| interval.high_us);
        let earliest = |probe: &Probe| probe.row.time.saturating_add(low_us);
        let latest = |probe: &Probe| probe.row.time.saturating_add(high_us);

        let pairs_max = PAIRS_PER_BUDGETED_ROW * step.budget().max(1);
        let mut pairs = 0;
        let mut bytes = 0;
        let mut group_start = 0;

        // The probes of a group have one key and overlapping intervals, so they share one scan.
        for group in probes.chunk_by(|previous, next| {
            previous.row.key == next.row.key && earliest(next) <= latest(previous)
        }) {
            let key = group[0].row.key.as_ref().expect("the probes have keys");
            let first_prefix = self.prefix(side.other(), key, earliest(group[0]));
            let last_prefix = self.prefix(side.other(), key, latest(group[group.len() - 1]));
            let row_start = first_prefix.len();
            let keys = first_prefix.max(cursor.to_vec())..prefixed(&last_prefix).end;

            state::scan(step, &keys, |stored_key, stored| {
                // Never stop while the probes have had one candidate each. The result's key can then
                // be that of the probes, and two forms of a row must be joined in the same step.
                if pairs > probes.len() && (pairs >= pairs_max || bytes >= STEP_BYTES) {
                    pass.next = Some(stored_key.to_vec());
                    return Ok(false);
                }

                let mut matching = 0..group.len();
                if interval.is_some() {
                    let time = &stored_key[1 + key.len()..row_start];
                    matching.start =
                        group.partition_point(|probe| time_key(latest(probe))[..] < *time);
                    matching.end =
                        group.partition_point(|probe| time_key(earliest(probe))[..] <= *time);
                }

                for probe in &group[matching.clone()] {
                    pairs += 1;
                    bytes += probe.row.content.len() + stored_key.len();
                }
                check_size(pairs, bytes)?;
                pass.candidates.push(Candidate {
                    key: stored_key.to_vec(),
                    row_start,
                    stored,
                    probes: group_start + matching.start..group_start + matching.end,
                });
                Ok(true)
            })?;

            if pass.next.is_some() {
                break;
            }
            group_start += group.len();
        }
        Ok(pass)
    }

    /// Returns the change in the number of copies of a pair of rows. In a test for existence, only
    /// distinct rows count.
    fn pair_weight(&self, probe: &Probe, candidate: &Candidate) -> Result<i64> {
        if !self.emits_pairs {
            return Ok(probe.presence);
        }
        match probe.weight.checked_mul(candidate.stored.copies) {
            Some(weight) if weight.unsigned_abs() <= u32::MAX.into() => Ok(weight),
            _ => Err(DataflowError::Limit(
                "a join repeats one row billions of times".to_owned(),
            )),
        }
    }

    /// Returns for each pair of a candidate and one of its probes whether it passes the filter, or
    /// `None` if the join has no filter.
    fn test_pairs(
        &self,
        side: Side,
        probes: &[&mut Probe],
        candidates: &[Candidate],
        step: &mut Step<'_>,
    ) -> Result<Option<Vec<bool>>> {
        let Some(filter) = self.filter.as_ref().filter(|_| !candidates.is_empty()) else {
            return Ok(None);
        };

        let mut pairs = EncodedChanges::default();
        for candidate in candidates {
            for probe in &probes[candidate.probes.clone()] {
                let weight = self.pair_weight(probe, candidate)?;
                pairs.push(&side.arrange(&probe.row.content, candidate.row()), weight)?;
            }
        }
        let pairs = pairs.decode(&self.pair_codec, Vec::new(), &self.pair_schema)?;
        test_counting_failures(&pairs, filter, step.store).map(Some)
    }

    /// Emits the matching pairs, and updates the numbers of matches on both sides.
    fn join_candidates(
        &self,
        side: Side,
        probes: &mut [&mut Probe],
        candidates: &[Candidate],
        step: &mut Step<'_>,
        output: &mut EncodedChanges,
    ) -> Result<()> {
        let other = side.other();
        let outcomes = self.test_pairs(side, probes, candidates, step)?;
        let mut outcomes = outcomes.into_iter().flatten();

        for candidate in candidates {
            let mut stored = candidate.stored;
            for probe in &mut probes[candidate.probes.clone()] {
                if outcomes.next() == Some(false) {
                    continue;
                }
                if self.emits_pairs {
                    let weight = self.pair_weight(probe, candidate)?;
                    output.push(&side.arrange(&probe.row.content, candidate.row()), weight)?;
                }
                if self.side(side).counts_matches() {
                    probe.matches += 1;
                }
                if self.side(other).counts_matches() {
                    stored.matches += probe.presence;
                }
            }

            // An update of a probe's row leaves the number as it is, so that nothing is written.
            if stored.matches == candidate.stored.matches {
                continue;
            }
            state::save(step, &candidate.key, &stored)?;

            let before = self.completion(other, candidate.stored.matches);
            let after = self.completion(other, stored.matches);
            if before == after {
                continue;
            }
            if let Some(columns) = before {
                output.push(&other.arrange(candidate.row(), columns), -stored.copies)?;
            }
            if let Some(columns) = after {
                output.push(&other.arrange(candidate.row(), columns), stored.copies)?;
            }
        }
        Ok(())
    }

    /// Stores a probe whose pass has ended, and emits it if it is in the result without a partner.
    fn finish_probe(
        &self,
        side: Side,
        probe: &Probe,
        step: &mut Step<'_>,
        output: &mut EncodedChanges,
    ) -> Result<()> {
        let completion = match &probe.row.key {
            // No later row can match either, so there is nothing to wait for.
            None => self.side(side).unmatched.as_deref(),
            Some(_) if self.side(side).retention == Retention::None => {
                self.completion(side, probe.matches)
            }
            Some(key) => {
                let stored = self.store_probe(side, key, probe, step)?;
                self.completion(side, stored.matches)
            }
        };

        if let Some(columns) = completion {
            output.push(&side.arrange(&probe.row.content, columns), probe.weight)?;
        }
        Ok(())
    }

    /// Adds a probe's copies to the store.
    fn store_probe(
        &self,
        side: Side,
        key: &[u8],
        probe: &Probe,
        step: &mut Step<'_>,
    ) -> Result<StoredRow> {
        let own = self.side(side);
        let prefix = self.prefix(side, key, probe.row.time);

        // The row stays while a match can arrive, and while its input can still delete it.
        if let (Retention::Watermark, Some(interval)) = (own.retention, &own.interval) {
            let end = probe.row.time.saturating_add(interval.high_us.max(0));
            step.set_timer(Clock::Event, end, &prefix)?;
        }

        let row_key = [&prefix[..], &probe.row.content[..]].concat();
        let mut stored = state::load(step, &row_key)?.unwrap_or(StoredRow {
            copies: 0,
            matches: probe.matches,
        });
        stored.copies += probe.weight;
        if stored.copies == 0 {
            state::delete(step, &row_key)?;
        } else {
            state::save(step, &row_key, &stored)?;
        }
        Ok(stored)
    }

    /// Removes the rows that the watermark has passed. A timer's payload is a prefix of their keys.
    fn remove_final_rows(&self, step: &mut Step<'_>) -> Result<Changes> {
        let mut output = EncodedChanges::default();
        while let Some(timer) = step.next_timer()? {
            let prefix = &timer.payload;
            let removed = state::take_prefix::<StoredRow>(step, prefix, &timer)?;

            // A row that has no match now will never have one.
            let side = if prefix[0] == Side::Left as u8 {
                Side::Left
            } else {
                Side::Right
            };
            if self.waits_for_matches
                && let Some(columns) = &self.side(side).unmatched
            {
                for entry in removed.iter().filter(|entry| entry.value.matches == 0) {
                    let row = &entry.key[prefix.len()..];
                    output.push(&side.arrange(row, columns), entry.value.copies)?;
                }
            }
        }
        self.decode(output, step)
    }

    /// Removes the rows whose time to live has ended.
    fn remove_expired_rows(&self, step: &mut Step<'_>) -> Result<Changes> {
        let mut deletions = [Weights::new(), Weights::new()];
        while let Some(timer) = step.next_timer()? {
            for expired in expiry::take::<(Side, InputRow)>(step, &timer)? {
                let (side, row) = expired.row;
                *deletions[side as usize].entry(row).or_insert(0) -= expired.copies;
            }
        }
        if !self.is_append_only {
            return self.start(deletions, step);
        }

        // The results stay, so the rows only leave the store.
        for (side, weights) in [Side::Left, Side::Right].into_iter().zip(deletions) {
            for probe in self.probes(side, weights, step)? {
                if let Some(key) = &probe.row.key {
                    self.store_probe(side, key, &probe, step)?;
                }
            }
        }
        Ok(Changes::empty(step.schema))
    }
}

impl Operator for Join {
    fn apply(&self, inputs: &[Changes], step: &mut Step<'_>) -> Result<Changes> {
        let weights = [
            self.weights(Side::Left, &inputs[0], step.watermark)?,
            self.weights(Side::Right, &inputs[1], step.watermark)?,
        ];

        for side in [Side::Left, Side::Right] {
            if let Retention::Ttl(ttl_us) = self.side(side).retention {
                for (row, copies) in &weights[side as usize] {
                    expiry::schedule(step, ttl_us, &(side, row), *copies)?;
                }
            }
        }
        self.start(weights, step)
    }

    fn resume(&self, step: &mut Step<'_>) -> Result<Changes> {
        self.run(Update::load(step)?, step)
    }

    fn on_timers(&self, step: &mut Step<'_>) -> Result<Changes> {
        if self.side(Side::Left).retention == Retention::Watermark {
            self.remove_final_rows(step)
        } else {
            self.remove_expired_rows(step)
        }
    }
}
