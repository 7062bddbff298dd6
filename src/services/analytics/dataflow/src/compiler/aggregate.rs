//! `GROUP BY` and `DISTINCT`.

use datafusion::common::{Column, DFSchema};
use datafusion::logical_expr::{self as logical, Expr, LogicalPlan};
use datafusion::physical_expr::PhysicalExprRef;
use datafusion::physical_expr::aggregate::LoweredAggregateBuilder;

use super::patterns::{self, unaliased};
use super::{Compiler, EventTimes, Node, Properties, StateBound, nullable};
use crate::Result;
use crate::event_time::EventTime;
use crate::functions::windows;
use crate::operators::accumulator::AggregateCall;
use crate::operators::aggregate::{Aggregate, GroupExpiry};

/// Compiled aggregate functions.
pub(super) struct CompiledCalls {
    pub(super) calls: Vec<AggregateCall>,
    /// Every expression that they evaluate.
    pub(super) operands: Vec<PhysicalExprRef>,
}

/// When the groups of an aggregate close.
struct Closing {
    expiry: GroupExpiry,
    watermark: EventTime,
    /// The event times of the aggregate's output.
    times: EventTimes,
}

/// Returns the event time in `max("#session_limit"(time, gap))`. The planner writes that call only
/// if each group is a whole session, so its result is the session's end.
fn session_time(call: &Expr) -> Option<&Expr> {
    let Expr::AggregateFunction(call) = unaliased(call) else {
        return None;
    };
    let [operand] = &call.params.args[..] else {
        return None;
    };
    match unaliased(operand) {
        Expr::ScalarFunction(limit) if limit.name() == windows::SESSION_LIMIT => limit.args.first(),
        _ => None,
    }
}

fn closing(aggregate: &logical::Aggregate, input: &Properties) -> Option<Closing> {
    let groups = &aggregate.group_expr;
    for (call, expr) in aggregate.aggr_expr.iter().enumerate() {
        if let Some(time) = session_time(expr).and_then(|time| input.times.of(time)) {
            let end = Column::from(aggregate.schema.qualified_field(groups.len() + call));
            let watermark = EventTime::SessionEnd(Box::new(time));
            return Some(Closing {
                expiry: GroupExpiry::Session { call },
                times: EventTimes::column(end, watermark.clone()),
                watermark,
            });
        }
    }

    let (key, watermark) = input.window_key(groups)?;
    let exprs = groups.iter().cloned().map(Some).collect();
    let times = input.times.computed(&aggregate.schema, exprs);
    Some(Closing {
        expiry: GroupExpiry::Window { key },
        times: times.keeping(&watermark, watermark.clone()),
        watermark,
    })
}

impl Compiler<'_> {
    pub(super) fn aggregate_calls(
        &self,
        exprs: &[Expr],
        schema: &DFSchema,
        input: &Properties,
    ) -> Result<CompiledCalls> {
        let arrow = nullable(schema);
        let properties = &self.context.properties;

        let mut calls = Vec::new();
        let mut operands = Vec::new();
        for expr in exprs {
            let call = LoweredAggregateBuilder::new(expr, schema, &arrow, properties).build()?;
            operands.extend(call.aggregate.expressions());
            operands.extend(call.filter.clone());
            operands.extend(call.order_bys.iter().map(|key| key.expr.clone()));

            // A session that loses all its rows or none needs only its greatest time.
            let is_session_end = input.moves_whole_sessions && session_time(expr).is_some();
            let is_append_only = input.is_append_only || is_session_end;
            calls.push(AggregateCall::new(call, &arrow, is_append_only)?);
        }
        Ok(CompiledCalls { calls, operands })
    }

    pub(super) fn aggregate(
        &mut self,
        plan: &LogicalPlan,
        aggregate: &logical::Aggregate,
    ) -> Result<Properties> {
        match &aggregate.group_expr[..] {
            [Expr::GroupingSet(sets)] => self.grouping_sets(aggregate, sets),
            // Without GROUP BY there is one group, even of no rows.
            [] => self.group_by(plan, aggregate, vec![Vec::new()]),
            _ => match self.try_slices(aggregate)? {
                Some(output) => Ok(output),
                None => self.group_by(plan, aggregate, Vec::new()),
            },
        }
    }

    /// Compiles an aggregate without grouping sets.
    pub(super) fn group_by(
        &mut self,
        plan: &LogicalPlan,
        aggregate: &logical::Aggregate,
        permanent_groups: Vec<Vec<u8>>,
    ) -> Result<Properties> {
        let groups = &aggregate.group_expr;
        let schema = aggregate.input.schema();
        let input = self.compile(&aggregate.input)?;
        let keys = self.keys(groups, schema)?;
        let CompiledCalls { calls, operands } =
            self.aggregate_calls(&aggregate.aggr_expr, schema, &input)?;
        self.check_rows([operands, keys.exprs.clone()].concat(), schema, &input);

        let mut operator = Aggregate {
            groups: keys,
            calls,
            permanent_groups,
            expiry: GroupExpiry::Never,
            emits_on_close: false,
        };
        let mut output = Properties {
            is_append_only: input.is_append_only && operator.calls.is_empty(),
            grows: input.grows && !groups.is_empty(),
            ..Properties::updating(vec![(0..groups.len()).collect()])
        };

        let mut watermark = None;
        let mut bound = StateBound::Watermark;
        if let Some(closing) = closing(aggregate, &input) {
            operator.expiry = closing.expiry;
            operator.emits_on_close = self.context.emits_on_close;
            output.is_append_only |= operator.emits_on_close;
            output.is_in_time_order = operator.emits_on_close;
            output.times = closing.times;
            watermark = Some(closing.watermark);
        } else {
            bound = self.bound_of_groups(aggregate, &input);
        }

        // A TTL deletes idle groups. DISTINCT forgets its rows instead, so they can then repeat.
        if let (StateBound::Ttl, Some(ttl_us)) = (bound, self.context.ttl_us) {
            operator.expiry = GroupExpiry::Ttl { ttl_us };
            output.grows = output.is_append_only;
            if output.is_append_only {
                output.keys.clear();
            }
        }

        let stores_values = !operator.calls.iter().all(AggregateCall::is_mergeable);
        let content = if groups.is_empty() && stores_values && input.grows {
            bound = StateBound::Unbounded("group by a window, or use an approx_ function");
            "the distinct values of its input".to_owned()
        } else if groups.is_empty() {
            "one group".to_owned()
        } else {
            format!("a group for each {}", patterns::describe(groups))
        };
        self.push(
            Node::new("Aggregate", nullable(plan.schema()), 1, operator)
                .with_watermark(watermark)
                .with_state(content, bound),
        );
        Ok(output)
    }

    /// Returns what limits the groups of an aggregate without a window.
    fn bound_of_groups(&self, aggregate: &logical::Aggregate, input: &Properties) -> StateBound {
        if aggregate.group_expr.is_empty() {
            return StateBound::Constant;
        }
        let advice = if input.is_append_only {
            "unless the keys are few, group by a window of a topic's event time, or set ttl"
        } else {
            "unless the keys are few, group by a window that has a watermark"
        };
        self.bound_without_watermark(input, advice)
    }
}
