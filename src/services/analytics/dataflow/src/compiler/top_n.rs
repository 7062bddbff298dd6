//! `ORDER BY .. LIMIT`, and a filter on `row_number()`.

use std::ops::Range;

use datafusion::common::DFSchema;
use datafusion::logical_expr::{self as logical, Expr, FetchType, LogicalPlan, SkipType, SortExpr};

use super::{Compiler, Node, Properties, StateBound, nullable, patterns, unsupported};
use crate::operators::top_n::{PartitionExpiry, TopN};
use crate::{Result, RowCodec};

const TOP_ROWS_MAX: usize = 10_000;

/// Returns the columns that identify a row by its place: those of the partition, and the row number
/// if a partition has several rows.
fn place_key(
    partitions: &[Expr],
    input: &DFSchema,
    positions: &Range<usize>,
    has_number: bool,
) -> Option<Vec<usize>> {
    let columns = partitions.iter().map(|expr| patterns::column(expr, input));
    let mut key: Vec<_> = columns.collect::<Option<_>>()?;
    if positions.len() > 1 {
        key.push(has_number.then_some(input.fields().len())?);
    }
    Some(key)
}

impl Compiler<'_> {
    pub(super) fn limit(&mut self, limit: &logical::Limit) -> Result<Properties> {
        if let LogicalPlan::Sort(sort) = &*limit.input
            && let SkipType::Literal(skip) = limit.get_skip_type()?
            && let FetchType::Literal(Some(count)) = limit.get_fetch_type()?
        {
            let end = skip.saturating_add(count);
            let end = end.min(sort.fetch.unwrap_or(usize::MAX));
            return self.top_n(&limit.input, &[], &sort.expr, skip..end);
        }
        unsupported("LIMIT without ORDER BY, or OFFSET without LIMIT")
    }

    /// Compiles a sort, or a window that adds a row number. Of each partition, it keeps the rows at
    /// `positions`, which count from 0.
    pub(super) fn top_n(
        &mut self,
        plan: &LogicalPlan,
        partitions: &[Expr],
        order: &[SortExpr],
        positions: Range<usize>,
    ) -> Result<Properties> {
        if positions.end > TOP_ROWS_MAX {
            return unsupported(&format!("a limit above {TOP_ROWS_MAX} rows"));
        }
        let input = self.compile(plan.inputs()[0])?;
        let schema = plan.inputs()[0].schema();
        let has_number = matches!(plan, LogicalPlan::Window(_));

        let mut keys = Vec::from_iter(place_key(partitions, schema, &positions, has_number));
        keys.extend(input.keys.clone());
        let mut output = Properties::updating(keys);

        let window = input.window_key(partitions);
        let mut expiry = PartitionExpiry::Never;
        let mut bound = StateBound::Watermark;
        if let Some((key, time)) = &window {
            expiry = PartitionExpiry::Window { key: *key };
            output.times = input.times.keeping(time, time.clone());
        } else {
            bound = self.bound_of_partitions(partitions, &input);
            output.grows = !partitions.is_empty() && matches!(bound, StateBound::Unbounded(_));
        }
        if let (StateBound::Ttl, Some(ttl_us)) = (bound, self.context.ttl_us) {
            expiry = PartitionExpiry::Ttl { ttl_us };
        }

        let content = match partitions {
            _ if !input.is_append_only => "all its input rows".to_owned(),
            [] => "the first rows".to_owned(),
            _ => format!("the first rows of each {}", patterns::describe(partitions)),
        };
        let numbers = has_number.then(|| TopN::row_numbers(positions.end));
        let operator = TopN {
            partitions: self.keys(partitions, schema)?,
            order: self.order(order, schema)?,
            input: RowCodec::new(schema.as_arrow())?,
            output: RowCodec::new(plan.schema().as_arrow())?,
            numbers: numbers.transpose()?,
            positions,
            is_append_only: input.is_append_only,
            expiry,
        };

        let evaluated = [&operator.partitions.exprs[..], &operator.order.exprs[..]].concat();
        self.check_rows(evaluated, schema, &input);
        self.push(
            Node::new("TopN", nullable(plan.schema()), 1, operator)
                .with_watermark(window.as_ref().map(|(_, time)| time.clone()))
                .with_state(content, bound),
        );

        match window {
            Some((key, _)) => self.hold_until_final(plan.schema(), &partitions[key], output),
            None => Ok(output),
        }
    }

    /// Returns what limits the rows of a top-N without a window.
    fn bound_of_partitions(&self, partitions: &[Expr], input: &Properties) -> StateBound {
        if partitions.is_empty() && input.is_append_only {
            return StateBound::Constant;
        }
        let advice = if input.is_append_only {
            "unless the keys are few, partition by a window of a topic's event time, or set ttl"
        } else {
            "partition by a window that has a watermark"
        };
        self.bound_without_watermark(input, advice)
    }
}
