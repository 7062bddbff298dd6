//! The as-of join: each left row with the last right row of its key that is not later.
//!
//! The right rows are the *versions* of their key. Both sides are stored by key and time, so a new
//! version corrects the left rows from its time up to the next version:
//!
//! ```text
//!   time       1    2    3    4    5    6    7
//!   versions   x              new       y
//!   left            a    b         c         d      =>  only c changes
//! ```
//!
//! When the watermark passes a left row, its result is final and the row is removed. When it passes
//! a version, that version is *settled*, and the one before it is removed. So each key keeps one
//! version behind the watermark, however old it is.
//!
//! A version is never late. If it is newer than the settled one, it applies to all left rows that
//! are not final yet. Otherwise it has already been replaced. A left row is late only if it is
//! older than the settled version of its key.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;

use super::corrections::{self, Correction, LeftRow, add_left_row};
use super::{Operands, Side, state};
use crate::changes::EncodedChanges;
use crate::encoding::{EncodedRows, KeyExprs};
use crate::operators::{Clock, Operator, Step, Timer};
use crate::store::{decode, encode, prefixed};
use crate::{Changes, DataflowError, Result, RowCodec};

/// One input of an as-of join.
pub(crate) struct AsOfSide {
    pub(crate) keys: KeyExprs,
    /// A single expression, of any type.
    pub(crate) time: KeyExprs,
    pub(crate) rows: RowCodec,
}

/// An as-of join. A left row without a version is completed with nulls.
pub(crate) struct AsOfJoin {
    pub(crate) left: AsOfSide,
    pub(crate) right: AsOfSide,
    /// The expressions, if any, that order the versions with the same time.
    pub(crate) tie_breaker: KeyExprs,
    /// Whether a version applies only to later rows, and not to those of its own time.
    pub(crate) is_strict: bool,
    /// Whether the times are timestamps that have a watermark.
    pub(crate) has_watermark: bool,
    /// Whether a left row is emitted only when its result is final.
    pub(crate) waits_for_versions: bool,
    /// The encoded nulls in place of a version.
    pub(crate) no_version: Vec<u8>,
    pub(crate) output_codec: RowCodec,
}

/// An encoded join key and time.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Position<'a> {
    key: &'a [u8],
    time: &'a [u8],
}

impl Position<'_> {
    /// Returns the start of the store's keys for one side's rows at this position.
    fn prefix(self, side: Side) -> Vec<u8> {
        side.key(&[self.key, self.time])
    }
}

/// The value of a version, which is stored under its position, tie breaker and content.
#[derive(Serialize, Deserialize)]
struct StoredVersion {
    copies: i64,
    /// The end of the time in the key.
    time_end: usize,
    /// The start of the content in the key.
    row_start: usize,
    is_settled: bool,
}

/// A changed row of either side that can match.
struct ChangedRow<'a> {
    position: Position<'a>,
    /// The time in Unix microseconds, if the join has a watermark.
    time_us: Option<i64>,
    row: &'a [u8],
    weight: i64,
}

/// The payload of a timer. Its encoding starts with `is_version`, so that of the timers with one
/// time those of the left rows fire first, while the version before that time still exists.
#[derive(Serialize, Deserialize)]
struct TimerPayload {
    is_version: bool,
    key: ByteBuf,
    time: ByteBuf,
}

fn set_timer(side: Side, changed: &ChangedRow<'_>, step: &mut Step<'_>) -> Result<()> {
    let Some(time_us) = changed.time_us else {
        return Ok(());
    };
    let payload = TimerPayload {
        is_version: side == Side::Right,
        key: changed.position.key.to_vec().into(),
        time: changed.position.time.to_vec().into(),
    };
    step.set_timer(Clock::Event, time_us, &encode(&payload))
}

/// Returns whether the first version of `key` from the store's key `start` on is settled.
fn precedes_settled_version(key: &[u8], start: Vec<u8>, step: &Step<'_>) -> Result<bool> {
    let later = start..prefixed(&Side::Right.key(&[key])).end;
    let next = state::first::<StoredVersion>(step, &later)?;
    Ok(next.is_some_and(|version| version.value.is_settled))
}

/// The evaluated columns of one input's changes.
struct Evaluated<'a> {
    keys: Operands,
    times: Operands,
    times_us: Vec<Option<i64>>,
    rows: EncodedRows,
    weights: &'a [i64],
}

impl Evaluated<'_> {
    /// Returns a row, or `None` if its key or its time is null.
    fn get(&self, index: usize) -> Option<ChangedRow<'_>> {
        Some(ChangedRow {
            position: Position {
                key: self.keys.get(index)?,
                time: self.times.get(index)?,
            },
            time_us: self.times_us[index],
            row: self.rows.get(index),
            weight: self.weights[index],
        })
    }
}

impl AsOfJoin {
    fn evaluate<'a>(&self, side: &AsOfSide, input: &'a Changes) -> Result<Evaluated<'a>> {
        let times_us = if self.has_watermark {
            input.times(&side.time.exprs[0])?
        } else {
            vec![None; input.len()]
        };
        Ok(Evaluated {
            keys: Operands::evaluate(&side.keys, input)?,
            times: Operands::evaluate(&side.time, input)?,
            times_us,
            rows: side.rows.encode(input.rows.columns())?,
            weights: &input.weights,
        })
    }

    /// Returns the end of the keys of the versions that can apply to a left row at `position`.
    fn versions_end(&self, position: Position<'_>) -> Vec<u8> {
        let simultaneous = prefixed(&position.prefix(Side::Right));
        if self.is_strict {
            simultaneous.start
        } else {
            simultaneous.end
        }
    }

    /// Returns the start of the keys of the left rows to which a version at `position` can apply.
    fn left_rows_start(&self, position: Position<'_>) -> Vec<u8> {
        let simultaneous = prefixed(&position.prefix(Side::Left));
        if self.is_strict {
            simultaneous.end
        } else {
            simultaneous.start
        }
    }

    /// Returns the content of the last version of `key` before the store's key `end`, or nulls.
    fn version_before(&self, key: &[u8], end: Vec<u8>, step: &Step<'_>) -> Result<Vec<u8>> {
        let earlier = Side::Right.key(&[key])..end;
        Ok(match state::last::<StoredVersion>(step, &earlier)? {
            Some(version) => version.key[version.value.row_start..].to_vec(),
            None => self.no_version.clone(),
        })
    }

    /// Returns the columns with which a left row at `position` is joined.
    fn version_for(&self, position: Position<'_>, step: &Step<'_>) -> Result<Vec<u8>> {
        self.version_before(position.key, self.versions_end(position), step)
    }

    /// Stores a left row that is not behind the watermark, and emits its result so far.
    fn add_left(
        &self,
        changed: &ChangedRow<'_>,
        step: &mut Step<'_>,
        output: &mut EncodedChanges,
    ) -> Result<()> {
        let prefix = changed.position.prefix(Side::Left);
        add_left_row(step, &prefix, changed.row, changed.weight)?;
        set_timer(Side::Left, changed, step)?;

        if !self.waits_for_versions {
            let version = self.version_for(changed.position, step)?;
            output.push(&[changed.row, &version], changed.weight)?;
        }
        Ok(())
    }

    /// Emits the final result of a left row that is behind the watermark, if its version is known.
    fn add_final_left(
        &self,
        changed: &ChangedRow<'_>,
        step: &Step<'_>,
        output: &mut EncodedChanges,
    ) -> Result<()> {
        let position = changed.position;
        let end = self.versions_end(position);
        if changed.weight < 0 || precedes_settled_version(position.key, end, step)? {
            return Err(DataflowError::Late);
        }

        let version = self.version_for(position, step)?;
        output.push(&[changed.row, &version], changed.weight)
    }

    /// Stores the changed versions, and corrects the left rows to which they apply.
    fn add_versions(
        &self,
        input: &Changes,
        step: &mut Step<'_>,
        output: &mut EncodedChanges,
    ) -> Result<()> {
        let versions = self.evaluate(&self.right, input)?;
        let tie_breakers = self.tie_breaker.encode(input)?;

        // Note which version has been current at each position that changes.
        let current = |position: Position<'_>, step: &Step<'_>| {
            let end = prefixed(&position.prefix(Side::Right)).end;
            self.version_before(position.key, end, step)
        };
        let mut replaced = BTreeMap::new();
        if !self.waits_for_versions {
            for changed in (0..input.len()).filter_map(|index| versions.get(index)) {
                replaced.insert(changed.position, current(changed.position, step)?);
            }
        }

        for index in 0..input.len() {
            if let Some(changed) = versions.get(index) {
                store_version(&changed, tie_breakers.get(index), step)?;
            }
        }

        // The left rows from one such position up to the next version or the next changed position
        // all have had the same version, and all get the same one.
        let mut replaced = replaced.into_iter().peekable();
        while let Some((position, before)) = replaced.next() {
            let mut end = self.end_of_validity(position, step)?;
            if let Some((next_position, _)) = replaced.peek() {
                end = end.min(self.left_rows_start(*next_position));
            }

            let rows = self.left_rows_start(position)..end;
            let after = current(position, step)?;
            Correction::new(rows, Some(before), Some(after)).apply(step, output)?;
        }
        Ok(())
    }

    /// Returns the start of the keys of the left rows that have a version after `position`.
    fn end_of_validity(&self, position: Position<'_>, step: &Step<'_>) -> Result<Vec<u8>> {
        let key_prefix = Side::Right.key(&[position.key]);
        let later = prefixed(&position.prefix(Side::Right)).end..prefixed(&key_prefix).end;
        Ok(match state::first::<StoredVersion>(step, &later)? {
            Some(next) => self.left_rows_start(Position {
                key: position.key,
                time: &next.key[key_prefix.len()..next.value.time_end],
            }),
            None => prefixed(&Side::Left.key(&[position.key])).end,
        })
    }

    /// Removes the left rows at a position that the watermark has passed.
    fn finish_left_rows(
        &self,
        position: Position<'_>,
        timer: &Timer,
        step: &mut Step<'_>,
        output: &mut EncodedChanges,
    ) -> Result<()> {
        let finished = state::take_prefix::<LeftRow>(step, &position.prefix(Side::Left), timer)?;

        if self.waits_for_versions {
            let version = self.version_for(position, step)?;
            for entry in finished {
                let row = &entry.key[entry.value.row_start..];
                output.push(&[row, &version], entry.value.copies)?;
            }
        }
        Ok(())
    }

    fn decode(&self, output: EncodedChanges, step: &Step<'_>) -> Result<Changes> {
        output
            .consolidate()
            .decode(&self.output_codec, Vec::new(), step.schema)
    }
}

/// Adds the copies of a version to the store, unless a settled version has replaced it.
fn store_version(changed: &ChangedRow<'_>, tie_breaker: &[u8], step: &mut Step<'_>) -> Result<()> {
    let prefix = changed.position.prefix(Side::Right);
    let key = [&prefix[..], tie_breaker, changed.row].concat();
    let is_behind = changed.time_us.is_some_and(|time| time < step.watermark);
    if is_behind && precedes_settled_version(changed.position.key, key.clone(), step)? {
        return Ok(());
    }

    let mut version = state::load(step, &key)?.unwrap_or(StoredVersion {
        copies: 0,
        time_end: prefix.len(),
        row_start: prefix.len() + tie_breaker.len(),
        is_settled: false,
    });
    version.copies += changed.weight;
    if version.copies == 0 {
        return state::delete(step, &key);
    }
    state::save(step, &key, &version)?;
    set_timer(Side::Right, changed, step)
}

/// Settles the last version at a position that the watermark has passed, and removes those before
/// it: the previous settled version, and others of the same time.
fn settle_version(position: Position<'_>, timer: &Timer, step: &mut Step<'_>) -> Result<()> {
    let simultaneous = prefixed(&position.prefix(Side::Right));
    let Some(mut newest) = state::last::<StoredVersion>(step, &simultaneous)? else {
        return Ok(());
    };
    newest.value.is_settled = true;
    state::save(step, &newest.key, &newest.value)?;

    // Walk backwards, and stop at the settled version. The store would be slow to find that there
    // is nothing before it, where all the removed versions were.
    let mut earlier = Side::Right.key(&[position.key])..newest.key;
    while let Some(version) = state::last::<StoredVersion>(step, &earlier)? {
        state::delete(step, &version.key)?;
        if version.value.is_settled {
            break;
        }

        step.spend(1);
        if step.budget() == 0 {
            return step.set_timer(timer.clock, timer.time, &timer.payload);
        }
        earlier.end = version.key;
    }
    Ok(())
}

impl Operator for AsOfJoin {
    fn apply(&self, inputs: &[Changes], step: &mut Step<'_>) -> Result<Changes> {
        let mut output = EncodedChanges::default();

        // Join the left rows with the old versions. The corrections for new versions include them.
        let left = self.evaluate(&self.left, &inputs[0])?;
        let mut behind_watermark = Vec::new();
        for (index, &weight) in left.weights.iter().enumerate() {
            match left.get(index) {
                None => output.push(&[left.rows.get(index), &self.no_version], weight)?,
                Some(changed) if changed.time_us.is_some_and(|time| time < step.watermark) => {
                    behind_watermark.push(changed);
                }
                Some(changed) => self.add_left(&changed, step, &mut output)?,
            }
        }

        self.add_versions(&inputs[1], step, &mut output)?;
        for changed in behind_watermark {
            self.add_final_left(&changed, step, &mut output)?;
        }
        self.decode(output, step)
    }

    fn resume(&self, step: &mut Step<'_>) -> Result<Changes> {
        let output = corrections::resume(step)?;
        self.decode(output, step)
    }

    fn on_timers(&self, step: &mut Step<'_>) -> Result<Changes> {
        let mut output = EncodedChanges::default();
        while let Some(timer) = step.next_timer()? {
            let payload: TimerPayload = decode(&timer.payload)?;
            let position = Position {
                key: &payload.key,
                time: &payload.time,
            };
            if payload.is_version {
                settle_version(position, &timer, step)?;
            } else {
                self.finish_left_rows(position, &timer, step, &mut output)?;
            }
        }
        self.decode(output, step)
    }
}
