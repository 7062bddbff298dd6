//! The operators that make rows final: once the watermark has passed a row's time, nothing changes
//! the row any more.

use std::collections::BTreeSet;

use datafusion::physical_expr::PhysicalExprRef;

use super::aggregate::open_window;
use super::{Clock, Operator, Step};
use crate::changes::EncodedChanges;
use crate::encoding::time_key;
use crate::store::decode;
use crate::{Changes, Result, RowCodec};

/// A buffer that turns updates into final rows, for `EMIT ON WINDOW CLOSE`. It stores each row's
/// number of copies under its time and content.
pub(crate) struct HoldUntilFinal {
    pub(crate) time: PhysicalExprRef,
    pub(crate) rows: RowCodec,
}

impl Operator for HoldUntilFinal {
    fn apply(&self, inputs: &[Changes], step: &mut Step<'_>) -> Result<Changes> {
        let input = &inputs[0];
        let rows = self.rows.encode(input.rows.columns())?;

        let mut windows = BTreeSet::new();
        for (index, time) in input.times(&self.time)?.into_iter().enumerate() {
            let window = open_window(time, step.watermark, true)?;
            windows.insert(window);

            let key = step.keys.data(&[&time_key(window), rows.get(index)]);
            let copies = step.store.load::<i64>(&key)?.unwrap_or(0) + input.weights[index];
            step.store.save(key, (copies != 0).then_some(copies))?;
        }

        for window in windows {
            step.set_timer(Clock::Event, window, &[])?;
        }
        Ok(Changes::empty(step.schema))
    }

    fn on_timers(&self, step: &mut Step<'_>) -> Result<Changes> {
        let mut output = EncodedChanges::default();
        while let Some(timer) = step.next_timer()? {
            for (row, copies) in step.take_window(&timer)? {
                output.push(&[&row], decode(&copies)?)?;
            }
        }
        output.decode(&self.rows, Vec::new(), step.schema)
    }
}

/// The root of a plan whose result has an event time. It rejects changes behind the watermark, so
/// that the caller can forget the rows there, and it sorts each step's rows by their time.
pub(crate) struct TimedResult {
    pub(crate) time: PhysicalExprRef,
}

impl Operator for TimedResult {
    fn apply(&self, inputs: &[Changes], step: &mut Step<'_>) -> Result<Changes> {
        let input = &inputs[0];
        let mut order = Vec::new();
        for (index, time) in input.times(&self.time)?.into_iter().enumerate() {
            order.push((open_window(time, step.watermark, false)?, index));
        }

        if order.is_sorted() {
            return Ok(input.clone());
        }
        order.sort_unstable();
        input.take(order.into_iter().map(|(_, index)| index))
    }
}
