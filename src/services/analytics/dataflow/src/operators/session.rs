//! Session windows: adds the bounds of its session to each row.
//!
//! A *session* is a maximal run of a partition's rows in which no two neighbours are more than a gap
//! apart. It ends one gap after its last row. A new row can extend a session or merge two, and a
//! deletion can split one. The rows of a session whose bounds change are emitted again:
//!
//! ```text
//!   gap 3    before   1 2 . . . . 7 8      sessions 1..2 and 7..8
//!            after    1 2 . 4 . . 7 8      session 1..8
//! ```
//!
//! The state is:
//!
//! ```text
//!   's' | partition | first time   =>  the session's last time
//!   'r' | partition | time | row   =>  the row's copies
//! ```

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use datafusion::arrow::array::{ArrayRef, Int64Array};
use datafusion::physical_expr::PhysicalExprRef;

use super::aggregate::{NO_WINDOW, open_window};
use super::{Clock, KeySpace, Operator, Step, Timer, split_time};
use crate::changes::{EncodedChanges, check_size};
use crate::encoding::{KeyExprs, time_key};
use crate::functions::sessions::SessionBound;
use crate::store::{decode, prefixed};
use crate::{Changes, Result, RowCodec};

const SESSION: u8 = b's';
const ROW: u8 = b'r';

/// The operator that finds sessions.
pub(crate) struct Sessions {
    pub(crate) partitions: KeyExprs,
    pub(crate) time: PhysicalExprRef,
    pub(crate) gap_us: i64,
    pub(crate) rows: RowCodec,
    /// The columns that the operator adds.
    pub(crate) bounds: Vec<SessionBound>,
    /// Whether the operator has a watermark, behind which sessions close.
    pub(crate) closes: bool,
    /// Whether a session's rows are emitted only once, when it closes.
    pub(crate) emits_on_close: bool,
    /// Whether the rows behind the watermark are no longer needed, because they cannot be deleted
    /// and their session's end is not in the output.
    pub(crate) forgets_old_rows: bool,
}

/// The times of a session's first and last row.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Span {
    first: i64,
    last: i64,
}

/// A change of the input.
struct RowChange<'a> {
    time: i64,
    row: &'a [u8],
    weight: i64,
}

/// Output rows, each with its session.
#[derive(Default)]
struct Output {
    /// The weight of each row in each session. The session is reduced to what the output shows.
    weights: BTreeMap<(Option<Span>, Vec<u8>), i64>,
}

/// The keys of one partition.
#[derive(Clone, Copy)]
struct PartitionKeys<'a> {
    keys: KeySpace,
    partition: &'a [u8],
}

impl PartitionKeys<'_> {
    fn session(self, first: i64) -> Vec<u8> {
        self.keys
            .data(&[&[SESSION], self.partition, &time_key(first)])
    }

    fn row(self, time: i64, row: &[u8]) -> Vec<u8> {
        self.keys
            .data(&[&[ROW], self.partition, &time_key(time), row])
    }

    fn rows(self, span: Span) -> Range<Vec<u8>> {
        self.row(span.first, &[])..prefixed(&self.row(span.last, &[])).end
    }

    /// Splits a key of this partition into its time and the rest.
    fn split(self, key: &[u8]) -> (i64, &[u8]) {
        split_time(&key[self.keys.data(&[&[ROW]]).len() + self.partition.len()..])
    }
}

/// Returns the session of a row at `time`. For a deleted row that is in none, any answer will do,
/// because the row's insertion and deletion get the same one.
fn session_at(sessions: &[Span], time: i64) -> Span {
    let following = sessions.partition_point(|session| session.first <= time);
    let alone = Span {
        first: time,
        last: time,
    };
    following
        .checked_sub(1)
        .map_or(alone, |index| sessions[index])
}

impl Sessions {
    fn end(&self, session: Span) -> i64 {
        session.last.saturating_add(self.gap_us)
    }

    /// Returns as much of a session as the output shows.
    fn visible(&self, session: Span) -> Span {
        if self.bounds.contains(&SessionBound::End) {
            session
        } else {
            Span { last: 0, ..session }
        }
    }

    fn emit(&self, output: &mut Output, session: Option<Span>, row: &[u8], weight: i64) {
        let session = session.map(|session| self.visible(session));
        *output.weights.entry((session, row.to_vec())).or_default() += weight;
    }

    /// Returns the stored sessions within a gap of any change, in order.
    fn neighbours(
        &self,
        keys: PartitionKeys<'_>,
        changes: &[RowChange<'_>],
        step: &Step<'_>,
    ) -> Result<Vec<Span>> {
        let mut found = Vec::new();
        for change in changes {
            // Sessions are more than a gap apart, so at most two are near a time. Walk backwards.
            let mut before = change.time.saturating_add(self.gap_us).saturating_add(1);
            while let Some((key, last)) = step
                .store
                .first(keys.session(i64::MIN)..keys.session(before), true)?
            {
                let session = Span {
                    first: keys.split(&key).0,
                    last: decode(&last)?,
                };
                if self.end(session) >= change.time {
                    found.push(session);
                }
                if session.first <= change.time {
                    break;
                }
                before = session.first;
            }
        }

        found.sort_unstable();
        found.dedup();
        Ok(found)
    }

    /// Returns the sessions that replace `old` after the changes, in order.
    fn regroup(
        &self,
        keys: PartitionKeys<'_>,
        old: &[Span],
        changes: &[RowChange<'_>],
        step: &Step<'_>,
    ) -> Result<Vec<Span>> {
        let mut counts = BTreeMap::<i64, i64>::new();
        for change in changes {
            *counts.entry(change.time).or_default() += change.weight;
        }

        // A session that loses rows may split, so it is taken apart into the times of its rows.
        let mut pieces = Vec::new();
        for session in old {
            let mut within = counts.range(session.first..=session.last);
            if within.all(|(_, count)| *count >= 0) {
                pieces.push(*session);
                continue;
            }
            step.store.scan(keys.rows(*session), |key, copies| {
                *counts.entry(keys.split(key).0).or_default() += decode::<i64>(copies)?;
                Ok(true)
            })?;
        }
        for (time, count) in counts {
            pieces.extend((count > 0).then_some(Span {
                first: time,
                last: time,
            }));
        }
        pieces.sort_unstable();

        let mut sessions = Vec::<Span>::new();
        for piece in pieces {
            match sessions.last_mut() {
                Some(session) if piece.first <= self.end(*session) => {
                    session.last = session.last.max(piece.last);
                }
                _ => sessions.push(piece),
            }
        }
        Ok(sessions)
    }

    /// Emits the changed rows, and the stored rows whose session changes from `old` to `new`.
    fn emit_changes(
        &self,
        keys: PartitionKeys<'_>,
        [old, new]: [&[Span]; 2],
        changes: &[RowChange<'_>],
        step: &Step<'_>,
        output: &mut Output,
    ) -> Result<()> {
        for session in old {
            let is_kept = |time| self.visible(session_at(new, time)) == self.visible(*session);
            if is_kept(session.first) && is_kept(session.last) {
                continue;
            }

            let mut bytes = 0;
            step.store.scan(keys.rows(*session), |key, copies| {
                let (time, row) = keys.split(key);
                let copies: i64 = decode(copies)?;
                self.emit(output, Some(*session), row, -copies);
                self.emit(output, Some(session_at(new, time)), row, copies);

                bytes += 2 * row.len();
                check_size(output.weights.len(), bytes)?;
                Ok(true)
            })?;
        }

        for change in changes {
            let session = session_at(new, change.time);
            self.emit(output, Some(session), change.row, change.weight);
        }
        Ok(())
    }

    /// Applies the changes of one partition.
    fn update(
        &self,
        keys: PartitionKeys<'_>,
        changes: &[RowChange<'_>],
        step: &mut Step<'_>,
        output: &mut Output,
    ) -> Result<()> {
        let old = self.neighbours(keys, changes, step)?;
        let new = self.regroup(keys, &old, changes, step)?;
        if !self.emits_on_close {
            self.emit_changes(keys, [&old, &new], changes, step, output)?;
        }

        for change in changes {
            let key = keys.row(change.time, change.row);
            let copies = step.store.load::<i64>(&key)?.unwrap_or(0) + change.weight;
            step.store.save(key, (copies != 0).then_some(copies))?;
        }

        for session in &old {
            step.store.put(keys.session(session.first), None)?;
        }
        for session in &new {
            step.store
                .save(keys.session(session.first), Some(session.last))?;

            // A session that has only grown keeps its timer, which is set again when it fires.
            let previous = old.binary_search_by_key(&session.first, |old| old.first);
            let has_timer = previous.is_ok_and(|index| old[index].last <= session.last);
            if self.closes && !has_timer {
                let payload = [&time_key(session.first), keys.partition].concat();
                step.set_timer(Clock::Event, self.end(*session), &payload)?;
            }
        }
        Ok(())
    }

    /// Closes the session that a timer names, unless it has grown or no longer exists.
    fn close(&self, timer: &Timer, step: &mut Step<'_>, output: &mut Output) -> Result<()> {
        let (first, partition) = split_time(&timer.payload);
        let keys = PartitionKeys {
            keys: step.keys,
            partition,
        };
        let Some(last) = step.store.load(&keys.session(first))? else {
            return Ok(());
        };
        let session = Span { first, last };

        if self.end(session) > timer.time {
            // Drop old rows on the way, or a session that never ends would grow for ever.
            let mut next_time = self.end(session);
            if self.forgets_old_rows {
                let old_rows = keys.row(first, &[])..keys.row(timer.time, &[]);
                if step.take_entries(old_rows)?.rest.is_some() {
                    next_time = timer.time;
                }
            }
            return step.set_timer(timer.clock, next_time, &timer.payload);
        }

        let taken = step.take_entries(keys.rows(session))?;
        if self.emits_on_close {
            for (key, copies) in &taken.entries {
                self.emit(output, Some(session), keys.split(key).1, decode(copies)?);
            }
        }
        if taken.rest.is_some() {
            step.set_timer(timer.clock, timer.time, &timer.payload)
        } else {
            step.store.put(keys.session(first), None)
        }
    }

    fn finish(&self, output: Output, step: &Step<'_>) -> Result<Changes> {
        let mut rows = EncodedChanges::default();
        let mut sessions = Vec::new();
        for ((session, row), weight) in output.weights {
            if weight != 0 {
                rows.push(&[&row], weight)?;
                sessions.push(session);
            }
        }

        let mut columns = Vec::<ArrayRef>::new();
        for bound in &self.bounds {
            let time = |session: Span| match bound {
                SessionBound::Start => session.first,
                SessionBound::End => self.end(session),
            };
            let times = sessions.iter().map(|session| session.map(time));
            columns.push(Arc::new(Int64Array::from_iter(times)));
        }
        rows.decode(&self.rows, columns, step.schema)
    }
}

impl Operator for Sessions {
    fn apply(&self, inputs: &[Changes], step: &mut Step<'_>) -> Result<Changes> {
        let input = &inputs[0];
        let partitions = self.partitions.encode(input)?;
        let rows = self.rows.encode(input.rows.columns())?;

        let mut output = Output::default();
        let mut changed = BTreeMap::<&[u8], Vec<RowChange<'_>>>::new();
        for (index, time) in input.times(&self.time)?.into_iter().enumerate() {
            let change = RowChange {
                time: open_window(time, step.watermark, self.emits_on_close)?,
                row: rows.get(index),
                weight: input.weights[index],
            };
            if change.time == NO_WINDOW {
                self.emit(&mut output, None, change.row, change.weight);
            } else {
                let partition = partitions.get(index);
                changed.entry(partition).or_default().push(change);
            }
        }

        for (partition, changes) in changed {
            let keys = PartitionKeys {
                keys: step.keys,
                partition,
            };
            self.update(keys, &changes, step, &mut output)?;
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
