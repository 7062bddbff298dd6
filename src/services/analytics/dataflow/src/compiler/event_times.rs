//! Which expressions over a relation's columns have a watermark.
//!
//! A topic declares no event time. The query names one where it needs it, as in `tumble(t, ts, ..)`,
//! which may be far above the scan. [`EventTimes::of`] therefore traces an expression down the plan
//! until it reaches the records. Each operator on the way says what it lets pass.

use std::rc::Rc;
use std::sync::Arc;

use datafusion::arrow::datatypes::{DataType, TimeUnit};
use datafusion::common::{Column, DFSchemaRef};
use datafusion::logical_expr::Expr;
use datafusion::logical_expr::execution_props::ExecutionProps;
use datafusion::physical_expr::create_physical_expr;

use super::patterns::{self, unaliased};
use crate::event_time::{EventTime, FixedWindows, TimeOrigin};
use crate::functions::windows;

/// The event times of a relation, whose columns are identified by their qualified names. The
/// default has none.
#[derive(Clone, Default)]
pub(super) struct EventTimes(Option<Rc<Lineage>>);

/// An operator at whose output event times can be read.
pub(super) struct OriginSite {
    pub(super) node: usize,
    pub(super) schema: DFSchemaRef,
    pub(super) topics: Vec<usize>,
    /// For a view, the columns that it has written in order. No others have a watermark.
    pub(super) ordered_columns: Option<Vec<usize>>,
    pub(super) properties: ExecutionProps,
}

/// Where a relation's event times come from.
enum Lineage {
    Origin(OriginSite),
    /// One column has a known event time.
    Column(Column, EventTime),
    /// Each column of `schema` is an expression over the input, or `None` if it is something new.
    Computed {
        schema: DFSchemaRef,
        exprs: Vec<Option<Expr>>,
        input: EventTimes,
    },
    /// Only one event time of the input passes, and has another watermark afterwards.
    Kept {
        input: EventTimes,
        time: EventTime,
        output: EventTime,
    },
    /// Each column is from one of two relations.
    Either(EventTimes, EventTimes),
    /// Each row is from one of several relations.
    Union(Vec<EventTimes>),
}

impl From<Lineage> for EventTimes {
    fn from(lineage: Lineage) -> Self {
        Self(Some(Rc::new(lineage)))
    }
}

/// Returns the operand of a cast that keeps a timestamp's value.
fn without_timestamp_cast(expr: &Expr) -> Option<&Expr> {
    let (operand, target) = match expr {
        Expr::Cast(cast) => (&*cast.expr, cast.field.data_type().clone()),
        Expr::ScalarFunction(call) if matches!(call.name(), "#cast" | "#coerce") => {
            (&call.args[0], call.args.get(1)?.as_literal()?.data_type())
        }
        _ => return None,
    };
    let is_exact = matches!(
        target,
        DataType::Timestamp(TimeUnit::Microsecond | TimeUnit::Nanosecond, _)
    );
    is_exact.then_some(operand)
}

impl OriginSite {
    fn time_of(&self, expr: &Expr) -> Option<EventTime> {
        if !expr.any_column_refs() || !patterns::is_timestamp(expr, &self.schema) {
            return None;
        }
        if let Some(columns) = &self.ordered_columns
            && !columns.contains(&patterns::column(expr, &self.schema)?)
        {
            return None;
        }

        Some(EventTime::Origin(Arc::new(TimeOrigin {
            node: self.node,
            expr: expr.clone(),
            compiled: create_physical_expr(expr, &self.schema, &self.properties).ok()?,
            topics: self.topics.clone(),
            is_ordered: self.ordered_columns.is_some(),
        })))
    }
}

impl EventTimes {
    /// Returns the event times of records: every timestamp expression.
    pub(super) fn origin(site: OriginSite) -> Self {
        Lineage::Origin(site).into()
    }

    /// Returns the event times of a relation in which one column has a watermark.
    pub(super) fn column(column: Column, time: EventTime) -> Self {
        Lineage::Column(column, time).into()
    }

    /// Returns the event times of a relation that has the rows of all `inputs`, whose columns have
    /// the same names.
    pub(super) fn union(inputs: Vec<Self>) -> Self {
        Lineage::Union(inputs).into()
    }

    /// Returns the event times of a relation whose columns, as far as `exprs` has them, are
    /// expressions over this one.
    pub(super) fn computed(&self, schema: &DFSchemaRef, exprs: Vec<Option<Expr>>) -> Self {
        Lineage::Computed {
            schema: Arc::clone(schema),
            exprs,
            input: self.clone(),
        }
        .into()
    }

    /// Returns the event times above an operator with state. Only `time` and its functions pass,
    /// and the watermark of `time` becomes `output`.
    pub(super) fn keeping(&self, time: &EventTime, output: EventTime) -> Self {
        Lineage::Kept {
            input: self.clone(),
            time: time.clone(),
            output,
        }
        .into()
    }

    /// Returns the event times of a relation that has the columns of both.
    pub(super) fn or(self, other: Self) -> Self {
        Lineage::Either(self, other).into()
    }

    /// Returns the event time of a timestamp expression, if it has a watermark.
    pub(super) fn of(&self, expr: &Expr) -> Option<EventTime> {
        let expr = unaliased(expr);
        if let Some(time) = self.of_monotonic_function(expr) {
            return Some(time);
        }

        match self.0.as_deref()? {
            Lineage::Origin(site) => site.time_of(expr),
            Lineage::Column(column, time) => {
                let named = expr.try_as_col()?;
                let is_same = named.name == column.name
                    && (named.relation.is_none() || named.relation == column.relation);
                is_same.then(|| time.clone())
            }
            Lineage::Computed {
                schema,
                exprs,
                input,
            } => input.of(&patterns::substitute(expr, schema, exprs)?),
            Lineage::Kept {
                input,
                time,
                output,
            } => input.of(expr)?.replace(time, output),
            Lineage::Either(left, right) => left.of(expr).or_else(|| right.of(expr)),
            Lineage::Union(inputs) => {
                let times = inputs.iter().map(|input| input.of(expr));
                let times: Vec<_> = times.collect::<Option<_>>()?;
                times.into_iter().reduce(EventTime::earliest)
            }
        }
    }

    /// Handles the functions that keep the order of times, and so turn a watermark into another.
    fn of_monotonic_function(&self, expr: &Expr) -> Option<EventTime> {
        if let Some(operand) = without_timestamp_cast(expr) {
            return self.of(operand);
        }
        let (operand, micros) = patterns::shifted(expr);
        if !std::ptr::eq(operand, expr) {
            return Some(self.of(operand)?.shifted(micros));
        }

        let Expr::ScalarFunction(call) = expr else {
            return None;
        };
        let [operand, length] = &call.args[..] else {
            return None;
        };
        let length_us = patterns::integer(length).filter(|length| *length > 0)?;
        match call.name() {
            windows::END | windows::SESSION_LIMIT => Some(self.of(operand)?.shifted(length_us)),
            windows::START => {
                let windows = FixedWindows {
                    slide_us: length_us,
                    size_us: length_us,
                    node: None,
                };
                Some(EventTime::Window(Box::new(self.of(operand)?), windows))
            }
            _ => None,
        }
    }
}
