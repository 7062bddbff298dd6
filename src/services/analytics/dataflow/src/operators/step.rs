//! What an operator can use during one call: its keys in the store, the clocks, timers, and a
//! budget that keeps the call small.

use std::ops::Range;

use datafusion::arrow::datatypes::SchemaRef;

use crate::encoding::time_key;
use crate::progress::{NodeProgress, TimerPosition};
use crate::store::prefixed;
use crate::{Input, Result, StateStore};

/// The size of the entries that one call of [`Step::take_entries`] may remove.
const TAKEN_BYTES_MAX: usize = 16 << 20;

/// The time that a timer waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Clock {
    /// The operator's watermark.
    Event = 0,
    /// The wall clock.
    Processing = 1,
}

/// A timer that is due.
pub(crate) struct Timer {
    pub(crate) clock: Clock,
    pub(crate) time: i64,
    pub(crate) payload: Vec<u8>,
}

/// The result of [`Step::take_entries`].
pub(crate) struct TakenEntries {
    /// The keys and values, in order.
    pub(crate) entries: Vec<(Vec<u8>, Vec<u8>)>,
    /// The first key that remains in the range, if the budget did not suffice.
    pub(crate) rest: Option<Vec<u8>>,
}

/// The keys of one operator in the store. They all start with `o`.
#[derive(Clone, Copy)]
pub(crate) struct KeySpace(u16);

impl KeySpace {
    pub(crate) fn new(node: usize) -> Self {
        Self(node.try_into().expect("the compiler limits the nodes"))
    }

    fn key(self, kind: u8, parts: &[&[u8]]) -> Vec<u8> {
        let [high, low] = self.0.to_be_bytes();
        let length: usize = parts.iter().map(|part| part.len()).sum();

        let mut key = Vec::with_capacity(4 + length);
        key.extend([b'o', high, low, kind]);
        for part in parts {
            key.extend_from_slice(part);
        }
        key
    }

    /// Returns a key that precedes all of the operator's, and follows those of earlier operators.
    pub(crate) fn start(self) -> Vec<u8> {
        self.key(0, &[])
    }

    /// Returns the key that consists of `parts`, in the operator's main range.
    pub(crate) fn data(self, parts: &[&[u8]]) -> Vec<u8> {
        self.key(b'd', parts)
    }

    /// Returns the key of a single value, outside the range of [`KeySpace::data`].
    pub(crate) fn variable(self, name: &str) -> Vec<u8> {
        self.key(b'v', &[name.as_bytes()])
    }

    fn timers(self, clock: Clock) -> Vec<u8> {
        self.key(b't', &[&[clock as u8]])
    }

    fn timer(self, clock: Clock, time: i64, payload: &[u8]) -> Vec<u8> {
        self.key(b't', &[&[clock as u8], &time_key(time), payload])
    }
}

/// Splits bytes that start with a [`time_key`] into the time and the rest.
pub(crate) fn split_time(bytes: &[u8]) -> (i64, &[u8]) {
    let (time, rest) = bytes.split_first_chunk().expect("the key has a time");
    (i64::from_be_bytes(*time) ^ i64::MIN, rest)
}

/// One operator's part of a step. All times are in Unix microseconds.
pub(crate) struct Step<'a> {
    pub(crate) store: &'a mut StateStore,
    pub(crate) keys: KeySpace,
    /// The records, if the step has any.
    pub(crate) input: Option<Input<'a>>,
    /// The operator's output columns.
    pub(crate) schema: &'a SchemaRef,
    /// The operator's watermark, or `i64::MIN`.
    pub(crate) watermark: i64,
    /// The processing time. It never decreases, even across restarts.
    pub(crate) now: i64,
    pub(crate) warning: Option<&'static str>,
    pub(crate) is_removing: bool,
    pub(crate) progress: &'a mut NodeProgress,
    pub(crate) budget: usize,
}

impl Step<'_> {
    /// Returns the number of rows that this call should still touch. It starts at 1 or more.
    pub(crate) fn budget(&self) -> usize {
        self.budget
    }

    /// Notes that `rows` have been touched.
    pub(crate) fn spend(&mut self, rows: usize) {
        self.budget = self.budget.saturating_sub(rows);
    }

    /// Asks for a call of [`Operator::resume`](super::Operator::resume) before any further input.
    pub(crate) fn defer(&mut self) {
        self.progress.is_deferred = true;
    }

    /// Sets a timer, which is due once `clock` is past `time`. Setting it twice has no effect.
    pub(crate) fn set_timer(&mut self, clock: Clock, time: i64, payload: &[u8]) -> Result<()> {
        let position = TimerPosition::new(time, payload);
        let first = &mut self.progress.first_timers[clock as usize];
        if first.as_ref().is_none_or(|first| position < *first) {
            *first = Some(position);
        }

        let key = self.keys.timer(clock, time, payload);
        self.store.put(key, Some(Vec::new()))
    }

    /// Removes the earliest due timer, and spends 1. Returns `None` if no timer is due or the
    /// budget is spent.
    pub(crate) fn next_timer(&mut self) -> Result<Option<Timer>> {
        if self.budget == 0 {
            return Ok(None);
        }

        for (clock, limit) in [
            (Clock::Event, self.watermark),
            (Clock::Processing, self.now),
        ] {
            let first = &mut self.progress.first_timers[clock as usize];
            let Some(from) = first.take_if(|first| first.time < limit) else {
                continue;
            };

            let prefix = self.keys.timers(clock);
            let start = self.keys.timer(clock, from.time, &from.payload);
            let Some((key, _)) = self.store.first(start..prefixed(&prefix).end, false)? else {
                continue;
            };
            let (time, payload) = split_time(&key[prefix.len()..]);
            *first = Some(TimerPosition::new(time, payload));

            if time < limit {
                let payload = payload.to_vec();
                self.store.put(key, None)?;
                self.spend(1);
                return Ok(Some(Timer {
                    clock,
                    time,
                    payload,
                }));
            }
        }
        Ok(None)
    }

    /// Removes the first entries of a range from the store: as many as the budget allows, but at
    /// least one.
    pub(crate) fn take_entries(&mut self, range: Range<Vec<u8>>) -> Result<TakenEntries> {
        let count_max = self.budget.max(1);
        let mut entries = Vec::new();
        let mut bytes = 0;
        let mut rest = None;
        self.store.scan(range, |key, value| {
            if entries.len() == count_max || bytes >= TAKEN_BYTES_MAX {
                rest = Some(key.to_vec());
                return Ok(false);
            }
            bytes += key.len() + value.len();
            entries.push((key.to_vec(), value.to_vec()));
            Ok(true)
        })?;

        for (key, _) in &entries {
            self.store.put(key.clone(), None)?;
        }
        self.spend(if rest.is_some() {
            usize::MAX
        } else {
            entries.len()
        });
        Ok(TakenEntries { entries, rest })
    }

    /// Removes the next entries of the window that a timer closes, and sets the timer again if any
    /// remain. The window's keys are `keys.data(&[time_key(timer.time), ..])`, and the timer's
    /// first payload is empty. The returned keys lack that prefix.
    pub(crate) fn take_window(&mut self, timer: &Timer) -> Result<Vec<(Vec<u8>, Vec<u8>)>> {
        let prefix = self.keys.data(&[&time_key(timer.time)]);
        let start = [&prefix[..], &timer.payload].concat();
        let mut taken = self.take_entries(start..prefixed(&prefix).end)?;

        if let Some(rest) = taken.rest {
            self.set_timer(timer.clock, timer.time, &rest[prefix.len()..])?;
        }
        for (key, _) in &mut taken.entries {
            key.drain(..prefix.len());
        }
        Ok(taken.entries)
    }
}
