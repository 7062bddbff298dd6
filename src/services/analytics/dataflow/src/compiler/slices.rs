//! Recognition of the aggregates over `hop()` that can be computed from slices.
//!
//! The plan copies each row for each of its windows, and then groups the copies. The copies are not
//! needed if the window occurs only as a group key, and if all aggregate functions can be merged.

use datafusion::common::{Column, DFSchema};
use datafusion::logical_expr::{self as logical, Expr, LogicalPlan, ident};

use super::aggregate::CompiledCalls;
use super::patterns::{self, substitute, unaliased};
use super::stateless::Hop;
use super::{Compiler, EventTimes, Node, Properties, StateBound, nullable};
use crate::functions::windows;
use crate::operators::slices::{GroupColumn, SlicedAggregate};
use crate::{Dataflow, Result};

/// The name that stands for the window's start while expressions are traced down the plan.
const WINDOW_START: &str = "#start";

/// An aggregate over `hop()`, with its expressions in terms of the input of `hop()`.
struct HoppingAggregate<'a> {
    hop: Hop<'a>,
    keys: Vec<Expr>,
    calls: Vec<Expr>,
    columns: Vec<GroupColumn>,
}

fn substitute_all(exprs: &[Expr], schema: &DFSchema, columns: Vec<Expr>) -> Option<Vec<Expr>> {
    let columns = Vec::from_iter(columns.into_iter().map(Some));
    let substituted = exprs.iter().map(|expr| substitute(expr, schema, &columns));
    substituted.collect()
}

/// Expresses `exprs` in terms of the input of the `hop()` at or below `plan`, if only projections
/// are in between.
fn trace_to_hop<'a>(plan: &'a LogicalPlan, exprs: &[Expr]) -> Option<(Hop<'a>, Vec<Expr>)> {
    let (input, columns) = match plan {
        LogicalPlan::Projection(projection) => (&projection.input, projection.expr.clone()),
        LogicalPlan::SubqueryAlias(alias) => {
            (&alias.input, patterns::columns(alias.input.schema()))
        }
        LogicalPlan::Unnest(unnest) => {
            let hop = Hop::recognize(unnest)?;
            let mut columns = hop.projection.expr.clone();
            columns[hop.column] = ident(WINDOW_START);
            return Some((hop, substitute_all(exprs, plan.schema(), columns)?));
        }
        _ => return None,
    };
    trace_to_hop(input, &substitute_all(exprs, plan.schema(), columns)?)
}

fn uses_window(expr: &Expr) -> bool {
    let columns = expr.column_refs();
    columns.iter().any(|column| column.name == WINDOW_START)
}

impl<'a> HoppingAggregate<'a> {
    fn recognize(aggregate: &'a logical::Aggregate) -> Option<Self> {
        let exprs = [&aggregate.group_expr[..], &aggregate.aggr_expr[..]].concat();
        let (hop, mut groups) = trace_to_hop(&aggregate.input, &exprs)?;
        let calls = groups.split_off(aggregate.group_expr.len());
        if calls.iter().any(uses_window) || hop.size_us % hop.slide_us != 0 {
            return None;
        }

        let start = ident(WINDOW_START);
        let mut keys = Vec::new();
        let mut columns = Vec::new();
        for group in &groups {
            columns.push(match unaliased(group) {
                group if *group == start => GroupColumn::WindowStart,
                Expr::ScalarFunction(call)
                    if call.name() == windows::END && call.args[0] == start =>
                {
                    GroupColumn::WindowEnd
                }
                group if uses_window(group) => return None,
                group => {
                    keys.push(group.clone());
                    GroupColumn::Key(keys.len() - 1)
                }
            });
        }

        (keys.len() < columns.len()).then_some(Self {
            hop,
            keys,
            calls,
            columns,
        })
    }
}

impl Compiler<'_> {
    /// Compiles an aggregate to slices. Returns `None` and appends nothing if that is not possible.
    pub(super) fn try_slices(
        &mut self,
        aggregate: &logical::Aggregate,
    ) -> Result<Option<Properties>> {
        let Some(hopping) = HoppingAggregate::recognize(aggregate) else {
            return Ok(None);
        };

        // Only the compiled input tells whether slices work, so compile it on trial first.
        let rows = &hopping.hop.projection.input;
        let mut trial = Compiler {
            context: self.context,
            dataflow: Dataflow::default(),
        };
        let input = trial.compile(rows)?;
        if trial
            .push_slices(&aggregate.schema, &hopping, &input)?
            .is_none()
        {
            return Ok(None);
        }

        let input = self.compile(rows)?;
        self.push_slices(&aggregate.schema, &hopping, &input)
    }

    /// Appends the aggregate after the input of its `hop()`, unless it needs copies of the rows.
    fn push_slices(
        &mut self,
        output: &DFSchema,
        aggregate: &HoppingAggregate<'_>,
        input: &Properties,
    ) -> Result<Option<Properties>> {
        let hop = &aggregate.hop;
        let schema = hop.projection.input.schema();
        let CompiledCalls {
            calls,
            mut operands,
        } = self.aggregate_calls(&aggregate.calls, schema, input)?;
        let is_mergeable = calls.iter().all(|call| call.is_mergeable());
        let Some(starts) = hop.starts(input, None).filter(|_| is_mergeable) else {
            return Ok(None);
        };

        let operator = SlicedAggregate {
            groups: self.keys(&aggregate.keys, schema)?,
            time: self.expr(hop.time, schema)?,
            windows: hop.windows(None),
            calls,
            columns: aggregate.columns.clone(),
            emits_on_close: self.context.emits_on_close,
        };
        operands.extend(operator.groups.exprs.iter().cloned());
        operands.push(operator.time.clone());
        self.check_rows(operands, schema, input);

        let mut times = EventTimes::default();
        for (index, column) in aggregate.columns.iter().enumerate() {
            let time = match column {
                GroupColumn::Key(_) => continue,
                GroupColumn::WindowStart => starts.clone(),
                GroupColumn::WindowEnd => starts.clone().shifted(hop.size_us),
            };
            let column = Column::from(output.qualified_field(index));
            times = times.or(EventTimes::column(column, time));
        }

        self.push(
            Node::new("SlicedAggregate", nullable(output), 1, operator)
                .with_watermark(Some(starts))
                .with_state("a slice for each group and slide", StateBound::Watermark),
        );
        let is_distinct = input.is_append_only && aggregate.calls.is_empty();
        Ok(Some(Properties {
            is_append_only: self.context.emits_on_close || is_distinct,
            is_in_time_order: self.context.emits_on_close,
            times,
            ..Properties::updating(vec![(0..aggregate.columns.len()).collect()])
        }))
    }
}
