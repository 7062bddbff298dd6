//! Projections, filters, unions and `unnest`, which includes the assignment of hopping windows.

use std::sync::Arc;

use datafusion::common::{Column, DFSchema, DFSchemaRef};
use datafusion::logical_expr::{self as logical, Expr, LogicalPlan};
use datafusion::physical_expr::PhysicalExprRef;
use datafusion::physical_expr::expressions::{Column as PhysicalColumn, Literal};

use super::event_times::OriginSite;
use super::{Compiler, EventTimes, Node, Properties, nullable, patterns, unsupported};
use crate::Result;
use crate::event_time::{EventTime, FixedWindows};
use crate::functions::windows;
use crate::operators::Operator;
use crate::operators::failed_rows::CountFailures;
use crate::operators::stateless::{Check, Filter, Project, Union, Unnest};

/// What `hop()` is planned as: an `unnest` of a list of window starts, which a projection computes.
pub(super) struct Hop<'a> {
    pub(super) projection: &'a logical::Projection,
    /// The position of the list, and then of the window's start.
    pub(super) column: usize,
    /// The event time, over the projection's input.
    pub(super) time: &'a Expr,
    pub(super) slide_us: i64,
    pub(super) size_us: i64,
}

impl<'a> Hop<'a> {
    pub(super) fn recognize(unnest: &'a logical::Unnest) -> Option<Self> {
        let [(column, _)] = unnest.list_type_columns[..] else {
            return None;
        };
        let LogicalPlan::Projection(projection) = &*unnest.input else {
            return None;
        };
        let Expr::ScalarFunction(call) = patterns::unaliased(&projection.expr[column]) else {
            return None;
        };
        let (windows::STARTS, [time, slide, size]) = (call.name(), &call.args[..]) else {
            return None;
        };

        Some(Self {
            projection,
            column,
            time,
            slide_us: patterns::integer(slide).filter(|slide| *slide > 0)?,
            size_us: patterns::integer(size)?,
        })
    }

    /// Returns the windows. `node` is the operator that copies the rows, if one does.
    pub(super) fn windows(&self, node: Option<usize>) -> FixedWindows {
        FixedWindows {
            slide_us: self.slide_us,
            size_us: self.size_us,
            node,
        }
    }

    /// Returns the event time of the starts of [`Hop::windows`].
    pub(super) fn starts(&self, input: &Properties, node: Option<usize>) -> Option<EventTime> {
        let time = input.times.of(self.time)?;
        Some(EventTime::Window(Box::new(time), self.windows(node)))
    }
}

/// Returns the event times of a relation that has the columns of `input` under other names.
fn renamed(times: &EventTimes, input: &DFSchema, output: &DFSchemaRef) -> EventTimes {
    let columns = patterns::columns(input).into_iter().map(Some);
    times.computed(output, columns.collect())
}

impl Compiler<'_> {
    /// Appends an operator without state. Over derived rows it counts its failures, because no
    /// record could be rejected for them.
    pub(super) fn push_stateless(
        &mut self,
        name: &'static str,
        schema: &DFSchema,
        operator: impl Operator + 'static,
        input: &Properties,
    ) {
        let schema = nullable(schema);
        if input.is_derived {
            self.push(Node::new(name, schema, 1, CountFailures(operator)));
        } else {
            self.push(Node::new(name, schema, 1, operator));
        }
    }

    /// Removes the derived rows for which one of `exprs` fails, before they reach an operator with
    /// state, and counts them.
    pub(super) fn check_rows(
        &mut self,
        mut exprs: Vec<PhysicalExprRef>,
        schema: &DFSchema,
        input: &Properties,
    ) {
        exprs.retain(|expr| !expr.is::<PhysicalColumn>() && !expr.is::<Literal>());

        // Add the node even without expressions. A wider type can make a conversion unnecessary,
        // and a view keeps its state only if its plan has the same nodes.
        if input.is_derived {
            self.push_stateless("Check", schema, Check(exprs), input);
        }
    }

    pub(super) fn alias(&mut self, alias: &logical::SubqueryAlias) -> Result<Properties> {
        let input = self.compile(&alias.input)?;
        Ok(Properties {
            times: renamed(&input.times, alias.input.schema(), &alias.schema),
            ..input
        })
    }

    /// Appends a projection, whose input has been compiled.
    pub(super) fn projection(
        &mut self,
        projection: &logical::Projection,
        input: Properties,
    ) -> Result<Properties> {
        let input_schema = projection.input.schema();
        let operator = Project(self.exprs(&projection.expr, input_schema)?);
        self.push_stateless("Project", &projection.schema, operator, &input);

        let exprs = projection.expr.iter().cloned().map(Some);
        Ok(Properties {
            times: input.times.computed(&projection.schema, exprs.collect()),
            ..input.project(&projection.expr, input_schema)
        })
    }

    pub(super) fn filter(&mut self, filter: &logical::Filter) -> Result<Properties> {
        let schema = filter.input.schema();
        let input = self.filtered(&filter.input, &filter.predicate)?;
        let operator = Filter(self.predicate(&filter.predicate, schema)?);
        self.push_stateless("Filter", schema, operator, &input);
        Ok(input)
    }

    pub(super) fn union(&mut self, union: &logical::Union) -> Result<Properties> {
        let mut inputs = Vec::new();
        let mut times = Vec::new();
        for plan in &union.inputs {
            let input = self.compile(plan)?;
            times.push(renamed(&input.times, plan.schema(), &union.schema));
            inputs.push(input);
        }
        let schema = nullable(&union.schema);
        self.push(Node::new("Union", schema, inputs.len(), Union));

        let topics = inputs.iter().map(|input| input.stream_topics.clone());
        let topics: Option<Vec<_>> = topics.collect();
        Ok(Properties {
            is_append_only: inputs.iter().all(|input| input.is_append_only),
            is_derived: inputs.iter().any(|input| input.is_derived),
            grows: inputs.iter().any(|input| input.grows),
            times: EventTimes::union(times),
            stream_topics: topics.map(|topics| topics.concat()),
            ..Properties::default()
        })
    }

    pub(super) fn unnest(&mut self, unnest: &logical::Unnest) -> Result<Properties> {
        let column = match &unnest.list_type_columns[..] {
            [(column, list)] if list.depth == 1 && unnest.struct_type_columns.is_empty() => *column,
            _ => return unsupported("unnest of several arrays at once, or of a struct"),
        };

        // Compile the input, and find the event times of the elements.
        let input;
        let mut element_times = EventTimes::default();
        let hop = Hop::recognize(unnest);
        if let Some(hop) = &hop {
            let rows = self.compile(&hop.projection.input)?;
            input = self.projection(hop.projection, rows.clone())?;
            if let Some(starts) = hop.starts(&rows, Some(self.next_node())) {
                let start = Column::from(unnest.schema.qualified_field(column));
                element_times = EventTimes::column(start, starts);
            }
        } else {
            input = self.compile(&unnest.input)?;
            if let Some(topics) = input.stream_topics.clone() {
                element_times = EventTimes::origin(OriginSite {
                    node: self.next_node(),
                    schema: Arc::clone(&unnest.schema),
                    topics,
                    ordered_columns: None,
                    properties: self.context.properties.clone(),
                });
            }
        }

        let operator = Unnest {
            column,
            preserves_nulls: unnest.options.preserve_nulls,
        };
        let name = if hop.is_some() { "Hop" } else { "Unnest" };
        self.push(Node::new(name, nullable(&unnest.schema), 1, operator));

        let input_columns = patterns::columns(unnest.input.schema());
        let mut passed = Vec::from_iter(input_columns.into_iter().map(Some));
        passed[column] = None;
        let passed_times = input.times.computed(&unnest.schema, passed);
        Ok(Properties {
            keys: Vec::new(),
            times: passed_times.or(element_times),
            is_in_time_order: false,
            ..input
        })
    }
}
