//! The operators. To add one, implement [`Operator`] and create it in the compiler.

pub(crate) mod accumulator;
pub(crate) mod aggregate;
pub(crate) mod failed_rows;
pub(crate) mod final_rows;
pub(crate) mod join;
pub(crate) mod over_window;
pub(crate) mod pacing;
pub(crate) mod session;
pub(crate) mod slices;
pub(crate) mod source;
pub(crate) mod stateless;
mod step;
pub(crate) mod temporal_filter;
pub(crate) mod top_n;
pub(crate) mod values;

pub(crate) use self::step::{Clock, KeySpace, Step, Timer, split_time};
use crate::{Changes, Result};

/// A function from the changes of its inputs to those of its output. It keeps all state in the
/// store, so that a failed step can be undone.
///
/// The frame makes these promises:
///
/// - While an operator has deferred work, only `resume` is called.
/// - An operator's watermark moves only when the operators below it have no due timers. What they
///   emit from their timers is therefore never late.
/// - No records are read while any operator has deferred work or a due timer.
pub(crate) trait Operator {
    /// Processes the changes of each input. It is not called if they are all empty, except in the
    /// first step after a start.
    fn apply(&self, inputs: &[Changes], step: &mut Step<'_>) -> Result<Changes>;

    /// Handles the timers that [`Step::next_timer`] returns. A timer with more work than the budget
    /// allows is set again.
    fn on_timers(&self, step: &mut Step<'_>) -> Result<Changes> {
        Ok(Changes::empty(step.schema))
    }

    /// Does the next piece of the work for which the operator has called [`Step::defer`], and
    /// defers again if any remains. It must make progress even with a budget of 1.
    fn resume(&self, step: &mut Step<'_>) -> Result<Changes> {
        Ok(Changes::empty(step.schema))
    }

    /// Returns whether the state has the operator's whole output, and [`Operator::resume`] emits all
    /// of it again.
    fn can_replay(&self) -> bool {
        false
    }
}
