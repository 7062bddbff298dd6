//! The operators. To add one, implement [`Operator`] and create it in the compiler.

pub(crate) mod accumulator;
pub(crate) mod aggregate;
pub(crate) mod failed_rows;
pub(crate) mod join;
pub(crate) mod over_window;
pub(crate) mod source;
pub(crate) mod stateless;
pub(crate) mod top_n;

use std::time::{Duration, UNIX_EPOCH};

use datafusion::arrow::datatypes::SchemaRef;

use crate::encoding::time_key;
use crate::{Changes, Input, Result, StateStore};

/// How far an event time may be ahead of the clock, and still move a watermark.
const CLOCK_SKEW_MAX: Duration = Duration::from_mins(5);

/// A function from the changes of its inputs to those of its output. It keeps all state in the
/// store.
pub(crate) trait Operator {
    fn apply(&self, inputs: &[Changes], step: &mut Step<'_>) -> Result<Changes>;

    /// Drops a limited amount of the state that only late rows need.
    fn expire(&self, _store: &mut StateStore, _keys: KeySpace, _watermark: i64) -> Result<()> {
        Ok(())
    }
}

/// One operator's part of a step.
pub(crate) struct Step<'a> {
    pub(crate) store: &'a mut StateStore,
    pub(crate) keys: KeySpace,
    pub(crate) input: Option<Input<'a>>,
    /// The operator's output columns.
    pub(crate) schema: &'a SchemaRef,
    pub(crate) watermark: i64,
    pub(crate) last_time: Option<i64>,
    pub(crate) warning: Option<&'static str>,
    pub(crate) is_removing: bool,
}

impl Step<'_> {
    /// Notes the event times of an input's rows.
    pub(crate) fn observe(&mut self, times: &[Option<i64>]) {
        let now = UNIX_EPOCH.elapsed().unwrap_or_default();
        let is_plausible = |time: &i64| *time <= (now + CLOCK_SKEW_MAX).as_micros() as i64;
        if !times.iter().flatten().all(is_plausible) {
            self.warning = Some(
                "some event times were in the future: those records are in the view, but did not \
                 move its watermark",
            );
        }
        let last = times
            .iter()
            .flatten()
            .copied()
            .rfind(is_plausible)
            .map(|time| time.min(now.as_micros() as i64));
        self.last_time = self.last_time.into_iter().chain(last).min();
    }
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
        let mut key = Vec::with_capacity(4 + parts.iter().map(|part| part.len()).sum::<usize>());
        key.extend([b'o', high, low, kind]);
        for part in parts {
            key.extend_from_slice(part);
        }
        key
    }

    pub(crate) fn data(self, parts: &[&[u8]]) -> Vec<u8> {
        self.key(b'd', parts)
    }

    /// Returns the key for the partition in which a table has had a TRUNCATE.
    fn truncation(self) -> Vec<u8> {
        self.key(b'x', &[])
    }

    /// Returns the key for the last key that an unfinished removal has examined.
    fn removal_cursor(self) -> Vec<u8> {
        self.key(b'c', &[])
    }

    pub(crate) fn watermark(self) -> Vec<u8> {
        self.key(b'w', &[])
    }

    /// Schedules `payload` for when the watermark has passed `time`.
    pub(crate) fn set_timer(self, store: &mut StateStore, time: i64, payload: &[u8]) -> Result<()> {
        store.put(
            self.key(b't', &[&time_key(time), payload]),
            Some(Vec::new()),
        )
    }

    /// Removes a limited number of due timers, and returns their payloads.
    pub(crate) fn take_timers(
        self,
        store: &mut StateStore,
        watermark: i64,
    ) -> Result<Vec<Vec<u8>>> {
        let end = self.key(b't', &[&time_key(watermark)]);
        let due = store.keys(self.key(b't', &[])..end.clone())?;
        due.into_iter()
            .map(|key| {
                store
                    .put(key.clone(), None)
                    .map(|()| key[end.len()..].to_vec())
            })
            .collect()
    }
}
