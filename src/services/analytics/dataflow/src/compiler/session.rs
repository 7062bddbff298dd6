//! Session windows, which `session()` plans as window functions.

use datafusion::common::Column;
use datafusion::logical_expr::expr::WindowFunctionParams;
use datafusion::logical_expr::{self as logical, Expr};

use super::{Compiler, EventTimes, Node, Properties, StateBound, nullable, patterns, unsupported};
use crate::event_time::EventTime;
use crate::functions::sessions::SessionBound;
use crate::operators::session::Sessions;
use crate::{Result, RowCodec};

/// Returns the bound that a window function computes, and the parameters of the call.
fn session_call(expr: &Expr) -> Option<(SessionBound, &WindowFunctionParams)> {
    let Expr::WindowFunction(call) = patterns::unaliased(expr) else {
        return None;
    };
    Some((SessionBound::named(call.fun.name())?, &call.params))
}

/// Returns whether a plan node computes the bounds of sessions.
pub(super) fn is_session(window: &logical::Window) -> bool {
    let mut calls = window.window_expr.iter();
    calls.all(|expr| session_call(expr).is_some())
}

impl Compiler<'_> {
    pub(super) fn sessions(&mut self, window: &logical::Window) -> Result<Properties> {
        let calls = window.window_expr.iter().filter_map(session_call);
        let (bounds, calls): (Vec<_>, Vec<_>) = calls.unzip();
        let time = &calls[0].args[0];
        let Some(gap_us) = patterns::integer(&calls[0].args[1]) else {
            return unsupported("a session whose gap is not constant");
        };

        let schema = window.input.schema();
        let input = self.compile(&window.input)?;
        let watermark = input.times.of(time);
        let end_position = bounds.iter().position(|bound| *bound == SessionBound::End);

        // A session's start is final once the watermark has passed the row, so then the time itself
        // keeps its watermark. A session's end changes in old rows too.
        let mut output = Properties {
            grows: input.grows,
            moves_whole_sessions: input.is_append_only && end_position.is_none(),
            ..Properties::updating(input.keys.clone())
        };
        match (&watermark, end_position) {
            (None, _) => {}
            (Some(time), None) => output.times = input.times.keeping(time, time.clone()),
            (Some(time), Some(position)) => {
                let field = window
                    .schema
                    .qualified_field(schema.fields().len() + position);
                let end = EventTime::SessionEnd(Box::new(time.clone()));
                output.times = EventTimes::column(Column::from(field), end);
                output.is_append_only = self.context.emits_on_close;
                output.is_in_time_order = self.context.emits_on_close;
            }
        }

        let bound = if watermark.is_some() {
            StateBound::Watermark
        } else if input.grows {
            StateBound::Unbounded(
                "take the sessions' time from a topic, so that it has a watermark",
            )
        } else {
            StateBound::Input
        };
        let operator = Sessions {
            partitions: self.keys(&calls[0].partition_by, schema)?,
            time: self.expr(time, schema)?,
            gap_us,
            rows: RowCodec::new(schema.as_arrow())?,
            bounds,
            closes: watermark.is_some(),
            emits_on_close: output.is_append_only,
            forgets_old_rows: output.moves_whole_sessions,
        };

        let mut evaluated = operator.partitions.exprs.clone();
        evaluated.push(operator.time.clone());
        self.check_rows(evaluated, schema, &input);
        self.push(
            Node::new("Sessions", nullable(&window.schema), 1, operator)
                .with_watermark(watermark)
                .with_state("the rows of each session", bound),
        );
        Ok(output)
    }
}
