//! Translation of an optimized logical plan to operators.

mod patterns;

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use datafusion::arrow::datatypes::{Field, Schema, SchemaRef};
use datafusion::common::{DFSchema, JoinType, NullEquality, plan_datafusion_err};
use datafusion::logical_expr::execution_props::ExecutionProps;
use datafusion::logical_expr::{
    self as logical, Expr, FetchType, LogicalPlan, SkipType, SortExpr, TableScan,
    WindowUDFImpl as _,
};
use datafusion::physical_expr::aggregate::LoweredAggregateBuilder;
use datafusion::physical_expr::{
    PhysicalExprRef, create_physical_expr, create_physical_exprs, create_physical_sort_exprs,
};

use self::patterns::{column, unaliased};
use crate::dataflow::Node;
use crate::encoding::KeyExprs;
use crate::functions::fold::Fold;
use crate::operators::Operator;
use crate::operators::accumulator::AggregateCall;
use crate::operators::aggregate::{Aggregate, WindowBound};
use crate::operators::failed_rows::CountFailures;
use crate::operators::join::{Join, JoinSide};
use crate::operators::over_window::OverWindow;
use crate::operators::source::Source;
use crate::operators::stateless::{Filter, Project, Union, Unnest};
use crate::operators::top_n::TopN;
use crate::watermark::Watermark;
use crate::{Dataflow, Result, RowCodec};

const NODES_MAX: usize = 500;
const TOP_ROWS_MAX: usize = 10_000;

/// The topic behind a table scan.
pub struct SourceTable {
    /// The name.
    pub topic: String,
    /// Whether only the latest record of each key is a row.
    pub is_latest: bool,
    /// Whether a view writes it. Its record timestamps then increase, but its event times are in no
    /// order.
    pub is_view: bool,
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
}

/// What is known about an operator's output.
#[derive(Clone, Default)]
struct Properties {
    /// Sets of columns in which no two rows agree.
    keys: Vec<Vec<usize>>,
    is_append_only: bool,
    /// The topics, if each row follows from one record alone. Only such rows have watermarks.
    stream: Option<Vec<usize>>,
    windows: BTreeMap<usize, WindowBound>,
    /// Whether a row can follow from several records.
    is_derived: bool,
}

impl Properties {
    /// Returns the properties of the columns that `exprs` compute.
    fn project(self, exprs: &[Expr], input: &DFSchema) -> Self {
        let origins = Vec::from_iter(exprs.iter().map(|expr| column(expr, input)));
        let keys = self.keys.iter().filter_map(|key| {
            key.iter()
                .map(|index| origins.iter().position(|origin| *origin == Some(*index)))
                .collect()
        });
        let bound = |index: usize| {
            patterns::window_bound(&exprs[index])
                .or_else(|| self.windows.get(&origins[index]?).copied())
        };
        Self {
            keys: keys.collect(),
            windows: (0..exprs.len())
                .filter_map(|index| Some((index, bound(index)?)))
                .collect(),
            ..self
        }
    }

    fn updating(keys: Vec<Vec<usize>>) -> Self {
        Self {
            keys,
            is_derived: true,
            ..Self::default()
        }
    }
}

fn unsupported<T>(what: &str) -> Result<T> {
    Err(plan_datafusion_err!("a continuous query cannot have {what}").into())
}

fn nullable(schema: &DFSchema) -> SchemaRef {
    Arc::new(Schema::new(Vec::from_iter(schema.fields().iter().map(
        |field| Field::new(field.name(), field.data_type().clone(), true),
    ))))
}

impl Dataflow {
    /// Compiles an optimized plan whose functions are all immutable.
    ///
    /// # Errors
    /// The plan has something that cannot be maintained, which the message names.
    pub fn compile(plan: &LogicalPlan, context: &PlanContext) -> Result<Self> {
        let mut compiler = Compiler {
            context,
            dataflow: Self::default(),
        };
        let result = compiler.compile(plan)?;
        if compiler.dataflow.nodes.len() > NODES_MAX {
            return unsupported(&format!("more than {NODES_MAX} operators"));
        }
        let mut key = result.keys.into_iter().min_by_key(Vec::len);
        if let Some(key) = &mut key {
            key.sort_unstable();
        }
        Ok(Self {
            key,
            is_append_only: result.is_append_only,
            ..compiler.dataflow
        })
    }
}

struct Compiler<'a> {
    context: &'a PlanContext,
    dataflow: Dataflow,
}

impl Compiler<'_> {
    /// Appends the operator for `plan`, with a watermark over `topics` if there are any.
    fn push(
        &mut self,
        plan: &LogicalPlan,
        operator: impl Operator + 'static,
        topics: Option<Vec<usize>>,
    ) {
        self.dataflow.nodes.push(Node {
            operator: Box::new(operator),
            input_count: plan.inputs().len(),
            schema: nullable(plan.schema()),
            watermark: topics.map(Watermark::new),
        });
    }

    fn push_stateless(
        &mut self,
        plan: &LogicalPlan,
        operator: impl Operator + 'static,
        input: &Properties,
    ) {
        if input.is_derived {
            self.push(plan, CountFailures(operator), None)
        } else {
            self.push(plan, operator, None)
        }
    }

    fn expr(&self, expr: &Expr, input: &DFSchema) -> Result<PhysicalExprRef> {
        Ok(create_physical_expr(expr, input, &self.context.properties)?)
    }

    fn exprs(&self, exprs: &[Expr], input: &DFSchema) -> Result<Vec<PhysicalExprRef>> {
        Ok(create_physical_exprs(
            exprs,
            input,
            &self.context.properties,
        )?)
    }

    fn predicate(&self, expr: &Expr, input: &DFSchema) -> Result<PhysicalExprRef> {
        self.expr(&(self.context.guard)(expr.clone())?, input)
    }

    fn keys(&self, exprs: &[Expr], input: &DFSchema) -> Result<KeyExprs> {
        KeyExprs::new(self.exprs(exprs, input)?, input.as_arrow())
    }

    fn order(&self, keys: &[SortExpr], input: &DFSchema) -> Result<KeyExprs> {
        KeyExprs::sorted(
            create_physical_sort_exprs(keys, input, &self.context.properties)?,
            input.as_arrow(),
        )
    }

    fn compile(&mut self, plan: &LogicalPlan) -> Result<Properties> {
        match plan {
            LogicalPlan::TableScan(scan) => self.scan(plan, scan),
            LogicalPlan::SubqueryAlias(alias) => self.compile(&alias.input),
            LogicalPlan::Projection(_) | LogicalPlan::Window(_) => {
                self.filtered(plan, &logical::lit(true))
            }
            LogicalPlan::Filter(filter) => {
                let input = self.filtered(&filter.input, &filter.predicate)?;
                self.push_stateless(
                    plan,
                    Filter(self.predicate(&filter.predicate, filter.input.schema())?),
                    &input,
                );
                Ok(input)
            }
            LogicalPlan::Union(union) => {
                let inputs: Vec<_> = union
                    .inputs
                    .iter()
                    .map(|input| self.compile(input))
                    .collect::<Result<_>>()?;
                let streams: Option<Vec<_>> =
                    inputs.iter().map(|input| input.stream.clone()).collect();
                self.push(plan, Union, None);
                Ok(Properties {
                    is_append_only: inputs.iter().all(|input| input.is_append_only),
                    is_derived: inputs.iter().any(|input| input.is_derived),
                    stream: streams.map(|streams| streams.concat()),
                    ..Properties::default()
                })
            }
            LogicalPlan::Unnest(unnest) => match &unnest.list_type_columns[..] {
                [(column, list)] if list.depth == 1 && unnest.struct_type_columns.is_empty() => {
                    let input = self.compile(&unnest.input)?;
                    self.push(
                        plan,
                        Unnest {
                            column: *column,
                            preserves_nulls: unnest.options.preserve_nulls,
                        },
                        None,
                    );
                    Ok(Properties {
                        keys: Vec::new(),
                        ..input
                    })
                }
                _ => unsupported("unnest of several arrays at once, or of a struct"),
            },
            LogicalPlan::Aggregate(aggregate) => self.aggregate(plan, aggregate),
            LogicalPlan::Join(join) => self.join(plan, join),
            LogicalPlan::Sort(sort) => match sort.fetch {
                Some(count) => self.top_n(plan, &[], &sort.expr, 0..count),
                None => self.compile(&sort.input),
            },
            LogicalPlan::Limit(limit) => match (
                &*limit.input,
                limit.get_skip_type()?,
                limit.get_fetch_type()?,
            ) {
                (
                    LogicalPlan::Sort(sort),
                    SkipType::Literal(skip),
                    FetchType::Literal(Some(count)),
                ) => self.top_n(
                    &limit.input,
                    &[],
                    &sort.expr,
                    skip..skip
                        .saturating_add(count)
                        .min(sort.fetch.unwrap_or(usize::MAX)),
                ),
                _ => unsupported("LIMIT without ORDER BY, or OFFSET without LIMIT"),
            },
            LogicalPlan::EmptyRelation(_) | LogicalPlan::Values(_) => {
                unsupported("VALUES, a SELECT without a topic, or a condition that is never true")
            }
            _ => unsupported("recursion, or a subquery that is not a join"),
        }
    }

    /// Compiles the input of a filter, which may limit a row number.
    fn filtered(&mut self, plan: &LogicalPlan, predicate: &Expr) -> Result<Properties> {
        match plan {
            LogicalPlan::Window(window) => self.window(plan, window, predicate),
            LogicalPlan::Projection(projection) => {
                let input =
                    self.filtered(&projection.input, &patterns::inline(predicate, projection)?)?;
                self.push_stateless(
                    plan,
                    Project(self.exprs(&projection.expr, projection.input.schema())?),
                    &input,
                );
                Ok(input.project(&projection.expr, projection.input.schema()))
            }
            _ => self.compile(plan),
        }
    }

    fn scan(&mut self, plan: &LogicalPlan, scan: &TableScan) -> Result<Properties> {
        let Some(table) = (self.context.source)(scan) else {
            return unsupported(&format!(
                "{}, which is neither a topic nor a view",
                scan.table_name
            ));
        };
        let columns = scan
            .projection
            .clone()
            .unwrap_or_else(|| (0..plan.schema().fields().len()).collect());
        self.dataflow
            .tables
            .extend(table.is_latest.then(|| table.topic.clone()));
        let inputs = &mut self.dataflow.inputs;
        let topic = inputs
            .iter()
            .position(|(name, _)| *name == table.topic)
            .unwrap_or(inputs.len());
        inputs.extend((topic == inputs.len()).then(|| (table.topic, Default::default())));
        inputs[topic].1.extend(&columns);
        let latest = table
            .is_latest
            .then(|| RowCodec::new(plan.schema().as_arrow()))
            .transpose()?;
        self.push(
            plan,
            Source {
                topic,
                latest,
                keeps_tombstones: !table.is_view,
            },
            None,
        );
        let key = table.key.and_then(|key| {
            key.iter()
                .map(|index| columns.iter().position(|column| column == index))
                .collect()
        });
        Ok(Properties {
            keys: Vec::from_iter(key),
            is_append_only: !table.is_latest,
            is_derived: false,
            stream: (!table.is_latest && !table.is_view).then(|| vec![topic]),
            windows: BTreeMap::new(),
        })
    }

    fn aggregate(
        &mut self,
        plan: &LogicalPlan,
        aggregate: &logical::Aggregate,
    ) -> Result<Properties> {
        let groups = &aggregate.group_expr;
        let schema = aggregate.input.schema();
        if groups
            .iter()
            .any(|group| matches!(group, Expr::GroupingSet(_)))
        {
            return unsupported("ROLLUP, CUBE or GROUPING SETS; use UNION ALL");
        }
        let mut input = self.compile(&aggregate.input)?.project(groups, schema);
        let arrow = nullable(schema);
        let call = |expr| {
            AggregateCall::new(
                LoweredAggregateBuilder::new(expr, schema, &arrow, &self.context.properties)
                    .build()?,
                &arrow,
                input.is_append_only,
            )
        };
        let calls: Vec<_> = aggregate
            .aggr_expr
            .iter()
            .map(call)
            .collect::<Result<_>>()?;
        let is_append_only = input.is_append_only && calls.is_empty();
        let (window, topics) = input.windows.pop_first().zip(input.stream).unzip();
        self.push(
            plan,
            Aggregate {
                groups: self.keys(groups, schema)?,
                calls,
                window,
            },
            topics,
        );
        Ok(Properties {
            is_append_only,
            ..Properties::updating(vec![(0..groups.len()).collect()])
        })
    }

    fn join(&mut self, plan: &LogicalPlan, join: &logical::Join) -> Result<Properties> {
        use JoinType::{Full, Inner, Left, LeftAnti, LeftSemi, Right};
        if join.null_aware
            || !matches!(
                join.join_type,
                Inner | Left | Right | Full | LeftSemi | LeftAnti
            )
        {
            return unsupported(
                "this subquery; use a join, or [NOT] EXISTS in WHERE and outside any OR",
            );
        } else if join.on.is_empty() {
            return unsupported("a join without an equality between its sides");
        }
        let inputs = [self.compile(&join.left)?, self.compile(&join.right)?];
        let schemas = [&**join.left.schema(), &**join.right.schema()];
        let on: [Vec<Expr>; 2] = join
            .on
            .iter()
            .cloned()
            .unzip::<_, _, Vec<_>, Vec<_>>()
            .into();
        let pair = schemas[0].join(schemas[1])?;
        let topics = inputs[0]
            .stream
            .as_deref()
            .zip(inputs[1].stream.as_deref())
            .map(|(left, right)| [left, right].concat());
        let (interval, topics) = join
            .filter
            .as_ref()
            .and_then(|filter| patterns::join_interval(filter, schemas))
            .zip(topics)
            .unzip();
        let side = |side: usize| -> Result<JoinSide> {
            let interval = interval.map(|(times, low, high)| {
                self.expr(times[side], schemas[side]).map(|time| {
                    if side == 0 {
                        (time, low, high)
                    } else {
                        (time, -high, -low)
                    }
                })
            });
            Ok(JoinSide {
                keys: self.keys(&on[side], schemas[side])?,
                rows: RowCodec::new(schemas[side].as_arrow())?,
                interval: interval.transpose()?,
            })
        };
        let operator = Join {
            sides: [side(0)?, side(1)?],
            join_type: join.join_type,
            matches_nulls: join.null_equality == NullEquality::NullEqualsNull,
            filter: join
                .filter
                .as_ref()
                .map(|filter| self.predicate(filter, &pair))
                .transpose()?,
            pair_schema: nullable(&pair),
            pair_codec: RowCodec::new(pair.as_arrow())?,
        };
        self.push(plan, operator, topics);
        let matches_once = |side: usize| {
            !inputs[side]
                .clone()
                .project(&on[side], schemas[side])
                .keys
                .is_empty()
        };
        let shift = |key: &Vec<usize>| {
            Vec::from_iter(key.iter().map(|index| index + schemas[0].fields().len()))
        };
        let left = inputs[0].keys.clone();
        let right = Vec::from_iter(inputs[1].keys.iter().map(shift));
        let keys = match join.join_type {
            LeftSemi | LeftAnti => left,
            Inner if matches_once(0) && matches_once(1) => [left, right].concat(),
            Inner | Left if matches_once(1) => left,
            Inner | Right if matches_once(0) => right,
            Full => Vec::new(),
            _ => left
                .into_iter()
                .zip(right)
                .map(|(left, right)| [left, right].concat())
                .collect(),
        };
        Ok(Properties {
            is_append_only: matches!(join.join_type, Inner | LeftSemi)
                && inputs.iter().all(|input| input.is_append_only),
            ..Properties::updating(keys)
        })
    }

    /// Compiles a sort, or a window that adds a row number.
    fn top_n(
        &mut self,
        plan: &LogicalPlan,
        partitions: &[Expr],
        order: &[SortExpr],
        positions: Range<usize>,
    ) -> Result<Properties> {
        if positions.end > TOP_ROWS_MAX {
            return unsupported(&format!("a limit above {TOP_ROWS_MAX} rows"));
        }
        let mut input = self.compile(plan.inputs()[0])?;
        let schema = plan.inputs()[0].schema();
        let has_number = matches!(plan, LogicalPlan::Window(_));
        let number = (positions.len() > 1).then(|| has_number.then_some(schema.fields().len()));
        input.keys.splice(
            ..0,
            partitions
                .iter()
                .map(|expr| column(expr, schema))
                .chain(number)
                .collect::<Option<_>>(),
        );
        let operator = TopN {
            partitions: self.keys(partitions, schema)?,
            order: self.order(order, schema)?,
            input: RowCodec::new(schema.as_arrow())?,
            output: RowCodec::new(plan.schema().as_arrow())?,
            numbers: has_number
                .then(|| TopN::row_numbers(positions.end))
                .transpose()?,
            positions,
            is_append_only: input.is_append_only,
        };
        self.push(plan, operator, None);
        Ok(Properties::updating(input.keys))
    }

    /// Compiles window functions, whose rows `predicate` then filters.
    fn window(
        &mut self,
        plan: &LogicalPlan,
        window: &logical::Window,
        predicate: &Expr,
    ) -> Result<Properties> {
        let functions = window.window_expr.iter().map(|expr| match unaliased(expr) {
            Expr::WindowFunction(call) => Ok((call.fun.name(), &call.params)),
            _ => unsupported("this window function"),
        });
        let functions: Vec<_> = functions.collect::<Result<_>>()?;
        let schema = window.input.schema();
        let partitions = &functions[0].1.partition_by;
        let order = &functions[0].1.order_by;
        if let ([("row_number", _)], Some(count)) = (
            &functions[..],
            patterns::upper_bound(predicate, plan.schema(), schema.fields().len()),
        ) {
            return self.top_n(plan, partitions, order, 0..count);
        }
        let mut calls = Vec::new();
        for (name, call) in &functions {
            calls.push(
                match Fold::ALL.into_iter().find(|fold| fold.name() == *name) {
                    None if *name == "row_number" => {
                        return unsupported(
                            "row_number() beside other window functions, or without a filter such \
                             as `<= 10`",
                        );
                    }
                    None => {
                        return unsupported(&format!(
                            "{name}() OVER; use row_number, lag, locf, counter_rate, ewma_score \
                             or mad_score, or GROUP BY over hop()"
                        ));
                    }
                    Some(Fold::Lag) if call.args.len() > 1 || call.null_treatment.is_some() => {
                        return unsupported("lag() with an offset, a default or IGNORE NULLS");
                    }
                    Some(_)
                        if order.is_empty()
                            || (&call.partition_by, &call.order_by) != (partitions, order) =>
                    {
                        return unsupported(
                            "OVER without ORDER BY, or these windows in one SELECT",
                        );
                    }
                    Some(fold) => (fold, self.exprs(&call.args, schema)?),
                },
            );
        }
        let input = self.compile(&window.input)?;
        let topics = input
            .stream
            .filter(|_| order[0].asc && patterns::is_timestamp(&order[0].expr, schema));
        let operator = OverWindow {
            partitions: self.keys(partitions, schema)?,
            order: self.order(order, schema)?,
            rows: RowCodec::new(schema.as_arrow())?,
            calls,
            expires: topics.is_some(),
        };
        self.push(plan, operator, topics);
        Ok(Properties::updating(input.keys))
    }
}
