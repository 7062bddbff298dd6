//! What the compiler knows about the output of an operator.

use datafusion::common::DFSchema;
use datafusion::logical_expr::Expr;

use super::event_times::EventTimes;
use super::patterns::column;
use crate::event_time::EventTime;

/// The properties of a relation.
#[derive(Clone, Default)]
pub(super) struct Properties {
    /// Sets of columns in which no two rows agree.
    pub(super) keys: Vec<Vec<usize>>,
    /// Whether no row is ever deleted.
    pub(super) is_append_only: bool,
    /// Whether a row can follow from several records, so that an error is no record's fault.
    pub(super) is_derived: bool,
    /// Whether the number of rows grows for as long as records arrive.
    pub(super) grows: bool,
    /// The expressions that have a watermark. Once the watermark of one is `w`, only a late record
    /// causes a change whose value is below `w`.
    pub(super) times: EventTimes,
    /// Whether each step's rows are at or after those of earlier steps, in all of `times`.
    pub(super) is_in_time_order: bool,
    /// Whether rows are deleted only to move all rows of a session to another start.
    pub(super) moves_whole_sessions: bool,
    /// The indexes of the topics, if each row follows from one record of a stream.
    pub(super) stream_topics: Option<Vec<usize>>,
}

impl Properties {
    /// Returns the properties of a relation that an operator with state derives and corrects.
    pub(super) fn updating(keys: Vec<Vec<usize>>) -> Self {
        Self {
            keys,
            is_derived: true,
            grows: true,
            ..Self::default()
        }
    }

    /// Returns the properties of the columns that `exprs` compute, without event times, because
    /// those columns have no names yet.
    pub(super) fn project(self, exprs: &[Expr], input: &DFSchema) -> Self {
        let origins = Vec::from_iter(exprs.iter().map(|expr| column(expr, input)));
        let new_position = |old: &usize| origins.iter().position(|origin| *origin == Some(*old));
        let keys = self
            .keys
            .iter()
            .filter_map(|key| key.iter().map(new_position).collect());
        Self {
            keys: keys.collect(),
            times: EventTimes::default(),
            ..self
        }
    }

    /// Returns the first of `exprs` that is the start or the end of a window with a watermark.
    pub(super) fn window_key(&self, exprs: &[Expr]) -> Option<(usize, EventTime)> {
        exprs.iter().enumerate().find_map(|(index, expr)| {
            let time = self.times.of(expr).filter(EventTime::is_window)?;
            Some((index, time))
        })
    }
}
