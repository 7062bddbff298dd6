//! Translation of an optimized logical plan to operators.
//!
//! [`Compiler::compile`] appends the operators for a plan node after those for its inputs, and
//! returns the [`Properties`] of its output. Each kind of plan node has a file of its own.

mod aggregate;
mod event_times;
mod grouping_sets;
mod join;
mod over_window;
mod patterns;
mod properties;
mod result;
mod scan;
mod session;
mod slices;
mod stateless;
mod subqueries;
mod temporal_filter;
mod top_n;
mod topic_roles;
mod values;

use std::sync::Arc;

use datafusion::arrow::datatypes::{Field, Schema, SchemaRef};
use datafusion::common::{DFSchema, plan_datafusion_err};
use datafusion::logical_expr::execution_props::ExecutionProps;
use datafusion::logical_expr::{self as logical, Expr, LogicalPlan, SortExpr, TableScan};
use datafusion::physical_expr::{
    PhysicalExprRef, create_physical_expr, create_physical_exprs, create_physical_sort_exprs,
};

use self::event_times::EventTimes;
use self::properties::Properties;
use self::temporal_filter::ClockComparison;
pub use self::temporal_filter::plan_temporal_filters;
pub use self::topic_roles::TopicRoles;
use crate::dataflow::BUDGET_MAX;
use crate::encoding::KeyExprs;
use crate::event_time::EventTime;
use crate::explain::StateBound;
use crate::node::Node;
use crate::stored_layout::ColumnLineage;
use crate::{Dataflow, Result, TemporalJoin};

const NODES_MAX: usize = 500;

/// The topic behind a table scan.
#[derive(Default)]
pub struct SourceTable {
    /// The name.
    pub topic: String,
    /// Whether only the latest record of each key is a row.
    pub is_latest: bool,
    /// Whether a view writes it. Its record timestamps then increase, but its event times are in no
    /// order, except in `ordered_columns`.
    pub is_view: bool,
    /// For a view, its [`Dataflow::ordered_columns`].
    pub ordered_columns: Vec<usize>,
    /// For a view, its [`Dataflow::grows`].
    pub grows: bool,
    /// Columns in which no two rows agree.
    pub key: Option<Vec<usize>>,
}

/// What the compiler needs from the planner.
pub struct PlanContext {
    /// The session's settings.
    pub properties: ExecutionProps,
    /// Returns the topic of a scan, which has no filters, or `None` if it reads something else.
    pub source: fn(&TableScan) -> Option<SourceTable>,
    /// Rewrites a filter so that its parts are evaluated only for the rows that need them.
    pub guard: fn(Expr) -> datafusion::common::Result<Expr>,
    /// The processing time in microseconds after which unchanged state without a watermark expires.
    pub ttl_us: Option<i64>,
    /// Whether the query ends in `EMIT ON WINDOW CLOSE`.
    pub emits_on_close: bool,
}

fn unsupported<T>(what: &str) -> Result<T> {
    Err(plan_datafusion_err!("a continuous query cannot have {what}").into())
}

/// Returns the columns as operators exchange them: all nullable, and without qualifiers.
fn nullable(schema: &DFSchema) -> SchemaRef {
    let fields = schema.fields().iter();
    let fields = fields.map(|field| Field::new(field.name(), field.data_type().clone(), true));
    Arc::new(Schema::new(Vec::from_iter(fields)))
}

impl Dataflow {
    /// Compiles an optimized plan whose functions are all immutable.
    ///
    /// # Errors
    /// The plan has something that cannot be maintained, which the message names.
    pub fn compile(plan: &LogicalPlan, context: &PlanContext) -> Result<Self> {
        let plan = &subqueries::replace_with_joins(plan)?;
        let mut compiler = Compiler {
            context,
            dataflow: Self {
                roles: TopicRoles::of(plan, context),
                lineage: ColumnLineage::of(plan)?,
                budget: BUDGET_MAX,
                budget_max: BUDGET_MAX,
                ..Self::default()
            },
        };
        let result = compiler.compile(plan)?;
        compiler.finish(plan.schema(), result)?;

        if compiler.dataflow.nodes.len() > NODES_MAX {
            return unsupported(&format!("more than {NODES_MAX} operators"));
        }
        Ok(compiler.dataflow)
    }
}

struct Compiler<'a> {
    context: &'a PlanContext,
    dataflow: Dataflow,
}

impl Compiler<'_> {
    /// Appends the operators for `plan`.
    fn compile(&mut self, plan: &LogicalPlan) -> Result<Properties> {
        match plan {
            LogicalPlan::TableScan(scan) => self.scan(scan),
            LogicalPlan::SubqueryAlias(alias) => self.alias(alias),
            LogicalPlan::Projection(_) | LogicalPlan::Window(_) => {
                self.filtered(plan, &logical::lit(true))
            }
            LogicalPlan::Filter(filter) => self.filter(filter),
            LogicalPlan::Union(union) => self.union(union),
            LogicalPlan::Unnest(unnest) => self.unnest(unnest),
            LogicalPlan::Aggregate(aggregate) => self.aggregate(plan, aggregate),
            LogicalPlan::Join(join) => self.join(plan, join),
            _ if let Some(join) = TemporalJoin::of(plan) => self.temporal_join(plan, join),
            LogicalPlan::Sort(sort) => match sort.fetch {
                Some(count) => self.top_n(plan, &[], &sort.expr, 0..count),
                None => self.compile(&sort.input),
            },
            LogicalPlan::Limit(limit) => self.limit(limit),
            LogicalPlan::Values(values) => self.values(plan, &values.values),
            LogicalPlan::EmptyRelation(empty) => {
                self.values(plan, &vec![Vec::new(); empty.produce_one_row.into()])
            }
            LogicalPlan::Extension(extension)
                if let Some(node) = extension.node.as_any().downcast_ref::<ClockComparison>() =>
            {
                self.temporal_filter(node)
            }
            _ => unsupported("recursion, or a subquery that is not a join"),
        }
    }

    /// Compiles the input of a filter, whose `predicate` may limit a row number.
    fn filtered(&mut self, plan: &LogicalPlan, predicate: &Expr) -> Result<Properties> {
        match plan {
            LogicalPlan::Window(window) if session::is_session(window) => self.sessions(window),
            LogicalPlan::Window(window) => self.window(plan, window, predicate),
            LogicalPlan::Projection(projection) => {
                let predicate = patterns::inline(predicate, projection);
                let predicate = predicate.unwrap_or(logical::lit(true));
                let input = self.filtered(&projection.input, &predicate)?;
                self.projection(projection, input)
            }
            _ => self.compile(plan),
        }
    }

    /// Appends an operator, whose inputs are the last ones that no other operator has taken.
    fn push(&mut self, node: Node) {
        let watermark = node.watermark.clone();
        self.dataflow.nodes.push(node);

        // Start to track the times that the watermark depends on. Hopping windows now close, so the
        // operator that assigns them needs their watermark too.
        let Dataflow { nodes, origins, .. } = &mut self.dataflow;
        if let Some(watermark) = watermark {
            watermark.visit(&mut |part| match part {
                EventTime::Origin(origin) if !origins.contains(origin) => {
                    origins.push(Arc::clone(origin));
                }
                EventTime::Window(_, windows) => {
                    if let Some(index) = windows.node {
                        nodes[index].watermark.get_or_insert_with(|| part.clone());
                    }
                }
                _ => {}
            });
        }
    }

    /// Returns the index that the next operator gets.
    fn next_node(&self) -> usize {
        self.dataflow.nodes.len()
    }

    /// Returns what limits state that follows `input` and has no watermark. A TTL applies only if no
    /// later deletion could need the state that it has dropped.
    fn bound_without_watermark(&self, input: &Properties, advice: &'static str) -> StateBound {
        if !input.grows {
            StateBound::Input
        } else if input.is_append_only && self.context.ttl_us.is_some() {
            StateBound::Ttl
        } else {
            StateBound::Unbounded(advice)
        }
    }

    fn expr(&self, expr: &Expr, input: &DFSchema) -> Result<PhysicalExprRef> {
        Ok(create_physical_expr(expr, input, &self.context.properties)?)
    }

    fn exprs(&self, exprs: &[Expr], input: &DFSchema) -> Result<Vec<PhysicalExprRef>> {
        let properties = &self.context.properties;
        Ok(create_physical_exprs(exprs, input, properties)?)
    }

    fn predicate(&self, expr: &Expr, input: &DFSchema) -> Result<PhysicalExprRef> {
        self.expr(&(self.context.guard)(expr.clone())?, input)
    }

    fn keys(&self, exprs: &[Expr], input: &DFSchema) -> Result<KeyExprs> {
        KeyExprs::new(self.exprs(exprs, input)?, input.as_arrow())
    }

    fn order(&self, keys: &[SortExpr], input: &DFSchema) -> Result<KeyExprs> {
        let keys = create_physical_sort_exprs(keys, input, &self.context.properties)?;
        KeyExprs::sorted(keys, input.as_arrow())
    }
}
