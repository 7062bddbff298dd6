//! The top of a plan: final rows, and what the caller may assume about the result.
//!
//! Closed windows leave the store, but stay in the view's topic. Tombstones would need the keys to
//! be kept, and would retract the rows from other views that downsample them.

use datafusion::common::{DFSchema, plan_datafusion_err};
use datafusion::logical_expr::Expr;

use super::{Compiler, Node, Properties, StateBound, nullable, patterns};
use crate::operators::final_rows::{HoldUntilFinal, TimedResult};
use crate::operators::pacing::{Pacing, WaitingOrder};
use crate::operators::stateless::Check;
use crate::{Result, RowCodec};

const NEVER_FINAL: &str = "EMIT ON WINDOW CLOSE needs rows that become final, but later records could change this \
     query's. Group or partition by window_start or window_end of tumble, hop or session over a \
     topic, and give each join of streams a time range. Rows of latest() can always change: join \
     them with ASOF JOIN or FOR SYSTEM_TIME AS OF instead";
const NO_WINDOW: &str = "EMIT ON WINDOW CLOSE needs a window to wait for: group by window_start or window_end of \
     tumble, hop or session over a topic, or remove the clause";

impl Compiler<'_> {
    /// With `EMIT ON WINDOW CLOSE`, holds back the rows of the last operator until the watermark
    /// passes their `time`. It does nothing if the rows are final already or never will be.
    pub(super) fn hold_until_final(
        &mut self,
        schema: &DFSchema,
        time: &Expr,
        input: Properties,
    ) -> Result<Properties> {
        let must_wait = self.context.emits_on_close && !input.is_append_only;
        let Some(event_time) = input.times.of(time).filter(|_| must_wait) else {
            return Ok(input);
        };

        let operator = HoldUntilFinal {
            time: self.expr(time, schema)?,
            rows: RowCodec::new(schema.as_arrow())?,
        };
        self.push(
            Node::new("EmitOnClose", nullable(schema), 1, operator)
                .with_watermark(Some(event_time.clone()))
                .with_state("the rows that can still change", StateBound::Watermark),
        );
        Ok(Properties {
            is_append_only: true,
            is_in_time_order: true,
            times: input.times.keeping(&event_time, event_time.clone()),
            ..Properties::updating(input.keys)
        })
    }

    /// Adds the root operator, and describes the result.
    pub(super) fn finish(&mut self, schema: &DFSchema, result: Properties) -> Result<()> {
        if self.context.emits_on_close && !result.is_append_only {
            return Err(plan_datafusion_err!("{NEVER_FINAL}").into());
        }
        if self.context.emits_on_close && self.dataflow.origins.is_empty() {
            return Err(plan_datafusion_err!("{NO_WINDOW}").into());
        }

        let mut key = result.keys.iter().min_by_key(|key| key.len()).cloned();
        if let Some(key) = &mut key {
            key.sort_unstable();
        }

        self.pace(schema, key.clone(), result.is_append_only)?;

        // The caller stores rows that have a key or can be deleted, unless they are final at once.
        let is_stored = !self.context.emits_on_close && (key.is_some() || !result.is_append_only);

        // Find the columns whose watermark the operators already follow. Any other timestamp of a
        // stream is just data, and must not make records late.
        let columns = patterns::columns(schema);
        let mut timed_columns = Vec::new();
        for (index, column) in columns.iter().enumerate() {
            if let Some(time) = result.times.of(column)
                && (is_stored || result.is_in_time_order)
                && (time.origins().iter()).all(|origin| self.dataflow.origins.contains(origin))
            {
                timed_columns.push((index, time));
            }
        }

        let mut node = match timed_columns.first() {
            Some((index, time)) => {
                let operator = TimedResult {
                    time: self.expr(&columns[*index], schema)?,
                };
                Node::new("Result", nullable(schema), 1, operator)
                    .with_watermark(Some(time.clone()))
            }
            None => Node::new("Result", nullable(schema), 1, Check(Vec::new())),
        };
        if is_stored {
            let bound = if timed_columns.is_empty() {
                self.result_bound(&result)
            } else {
                StateBound::Watermark
            };
            node = node.with_state("the view's rows", bound);
        }
        self.push(node);

        let timed_columns = Vec::from_iter(timed_columns.into_iter().map(|(index, _)| index));
        let dataflow = &mut self.dataflow;
        dataflow.key = key;
        dataflow.is_append_only = result.is_append_only;
        dataflow.grows = result.grows;
        dataflow.emits_on_close = self.context.emits_on_close;
        dataflow.closing_column = timed_columns.first().copied().filter(|_| is_stored);
        if result.is_in_time_order && result.is_append_only {
            dataflow.ordered_columns = timed_columns;
        }
        Ok(())
    }

    /// Adds the operator that spreads a very large output over several steps.
    fn pace(
        &mut self,
        schema: &DFSchema,
        key: Option<Vec<usize>>,
        is_append_only: bool,
    ) -> Result<()> {
        let order = match key {
            _ if is_append_only => WaitingOrder::Arrival,
            Some(columns) => WaitingOrder::Key {
                codec: RowCodec::new(&schema.as_arrow().project(&columns)?)?,
                columns,
            },
            None => WaitingOrder::Content,
        };
        let operator = Pacing {
            rows: RowCodec::new(schema.as_arrow())?,
            order,
        };
        self.push(Node::new("Pacing", nullable(schema), 1, operator));
        Ok(())
    }

    /// Returns what limits the stored rows of a result without an event time.
    fn result_bound(&self, result: &Properties) -> StateBound {
        // Unbounded state below is the cause to report, and the rows here only follow it.
        if !result.grows || !self.dataflow.unbounded_state().is_empty() {
            return StateBound::Input;
        }
        StateBound::Unbounded(
            "select the window's bounds or the event time, or add EMIT ON WINDOW CLOSE",
        )
    }
}
