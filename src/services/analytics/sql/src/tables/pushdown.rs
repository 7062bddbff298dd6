//! Conversion of filters on partition, offset and timestamp into the offset ranges to read.
//!
//! A filter on `_partition` alone is evaluated for each partition. A filter on `_offset` gives a
//! range directly. A lower bound on `_timestamp` is turned into a start offset by asking the
//! broker.

use std::ops::Range;
use std::sync::Arc;

use datafusion::arrow::array::{AsArray, Int32Array, RecordBatch};
use datafusion::arrow::datatypes::DataType;
use datafusion::catalog::Session;
use datafusion::common::tree_node::TreeNode;
use datafusion::common::{DFSchema, Result, ScalarValue};
use datafusion::logical_expr::{BinaryExpr, Expr, Operator, TableProviderFilterPushDown};
use tailwater_client::{OffsetLookup, OffsetQuery};
use tailwater_service::ServiceError;
use tailwater_table::{OFFSET, PARTITION, TIMESTAMP};

use super::TopicTable;
use crate::dialect::{CAST, COERCE};
use crate::error::QueryResult;

const UNBOUNDED: Range<i64> = i64::MIN..i64::MAX;

/// Partitions, each with offsets to read.
pub(super) type OffsetRanges = Vec<(i32, Range<i64>)>;

/// Tells DataFusion how completely [`offset_ranges`] applies a filter. `Exact` means that every
/// record in the ranges matches. `Inexact` means that the ranges only narrow the scan, so
/// DataFusion must still test each row. DataFusion pushes a limit down only past exact filters.
pub(super) fn support(filter: &Expr) -> TableProviderFilterPushDown {
    if is_partition_filter(filter) || comparison(filter, OFFSET).is_some() {
        TableProviderFilterPushDown::Exact
    } else if bounds(filter, OFFSET) != UNBOUNDED || bounds(filter, TIMESTAMP).start > 0 {
        TableProviderFilterPushDown::Inexact
    } else {
        TableProviderFilterPushDown::Unsupported
    }
}

/// Returns the non-empty ranges that can contain records that match all filters.
pub(super) async fn offset_ranges(
    table: &TopicTable,
    session: &dyn Session,
    filters: &[Expr],
) -> QueryResult<OffsetRanges> {
    let combined = |column| {
        filters
            .iter()
            .map(|filter| bounds(filter, column))
            .fold(UNBOUNDED, intersection)
    };

    let offsets = combined(OFFSET);
    let partitions = table.topic.partitions.iter();
    let mut ranges: OffsetRanges = partitions
        .map(|(partition, range)| (*partition, intersection(range.clone(), offsets.clone())))
        .collect();
    for filter in filters.iter().filter(|filter| is_partition_filter(filter)) {
        retain_partitions(&mut ranges, session, filter)?;
    }

    // Skip to the first record at or after the earliest wanted time. An upper bound is of no use:
    // timestamps are not ordered, so an older record can follow at any offset.
    let from_ms = combined(TIMESTAMP).start;
    if from_ms > 0 && !ranges.is_empty() {
        let lookups: Vec<_> = ranges
            .iter()
            .map(|(partition, _)| {
                OffsetLookup::new(
                    Arc::clone(&table.topic.name),
                    *partition,
                    OffsetQuery::At(from_ms),
                )
            })
            .collect();
        let mut client = table.query.connect().await?;
        let starts = Box::pin(client.offsets_or_end(&lookups))
            .await
            .map_err(ServiceError::from)?;
        for ((_, range), start) in ranges.iter_mut().zip(starts) {
            range.start = range.start.max(start);
        }
    }

    ranges.retain(|(_, range)| !range.is_empty());
    Ok(ranges)
}

/// Returns whether a filter can be evaluated from the partition number alone.
fn is_partition_filter(filter: &Expr) -> bool {
    let needs_more = filter.exists(|expr| {
        Ok(match expr {
            Expr::Column(column) => column.name != PARTITION,
            other => !matches!(
                other,
                Expr::Literal(..)
                    | Expr::BinaryExpr(_)
                    | Expr::InList(_)
                    | Expr::Cast(_)
                    | Expr::Not(_)
                    | Expr::Case(_)
                    | Expr::IsNull(_)
                    | Expr::IsNotNull(_)
                    | Expr::Alias(_)
                    | Expr::ScalarFunction(_)
            ),
        })
    });
    matches!(needs_more, Ok(false)) && !filter.is_volatile()
}

/// Evaluates a filter on a batch of the partition numbers, and keeps the ranges for which it is
/// true.
fn retain_partitions(
    ranges: &mut OffsetRanges,
    session: &dyn Session,
    filter: &Expr,
) -> Result<()> {
    let partitions = Int32Array::from_iter_values(ranges.iter().map(|(partition, _)| *partition));
    let batch = RecordBatch::try_from_iter([(PARTITION, Arc::new(partitions) as _)])?;
    let predicate =
        session.create_physical_expr(filter.clone(), &DFSchema::try_from(batch.schema())?)?;
    let matches = predicate
        .evaluate(&batch)?
        .cast_to(&DataType::Boolean, None)?
        .into_array(batch.num_rows())?;

    let mut matches = matches.as_boolean().iter();
    ranges.retain(|_| matches.next() == Some(Some(true)));
    Ok(())
}

/// Returns a range of values that includes the value of `column` in every row that matches
/// `filter`. For example, `_offset = 3 OR _offset = 7` gives `3..8`. For timestamps, only the start
/// of the range is valid.
fn bounds(filter: &Expr, column: &str) -> Range<i64> {
    match filter {
        Expr::BinaryExpr(BinaryExpr {
            left,
            op: Operator::And,
            right,
        }) => intersection(bounds(left, column), bounds(right, column)),
        Expr::BinaryExpr(BinaryExpr {
            left,
            op: Operator::Or,
            right,
        }) => hull(bounds(left, column), bounds(right, column)),
        Expr::InList(list) if !list.negated && is_column(&list.expr, column) => {
            let points = list.list.iter().map(|item| {
                constant(item).map_or(UNBOUNDED, |value| value..value.saturating_add(1))
            });
            points.reduce(hull).unwrap_or(UNBOUNDED)
        }
        _ => comparison(filter, column).unwrap_or(UNBOUNDED),
    }
}

/// Returns the matching values if `filter` compares `column` with a constant.
fn comparison(filter: &Expr, column: &str) -> Option<Range<i64>> {
    let Expr::BinaryExpr(BinaryExpr { left, op, right }) = filter else {
        return None;
    };
    let (operator, value) = if is_column(left, column) {
        (*op, constant(right)?)
    } else if is_column(right, column) {
        (op.swap()?, constant(left)?)
    } else {
        return None;
    };

    let next = value.saturating_add(1);
    match operator {
        Operator::Eq => Some(value..next),
        Operator::Gt => Some(next..i64::MAX),
        Operator::GtEq => Some(value..i64::MAX),
        Operator::Lt => Some(i64::MIN..value),
        Operator::LtEq => Some(i64::MIN..next),
        _ => None,
    }
}

/// Returns whether `expr` is the column `name`. For the timestamp, a rounded form of the column
/// counts too.
fn is_column(expr: &Expr, name: &str) -> bool {
    let is_time =
        |data_type: &DataType| matches!(data_type, DataType::Timestamp(..) | DataType::Date32);
    match expr {
        Expr::Column(column) => column.name == name,
        // These casts and functions can only round a time down. So `_timestamp::date >= x` implies
        // `_timestamp >= x`. `CAST` and `COERCE` are the dialect's own cast functions.
        Expr::Cast(cast) if name == TIMESTAMP => {
            is_time(cast.field.data_type()) && is_column(&cast.expr, name)
        }
        Expr::ScalarFunction(call) if name == TIMESTAMP => match (call.name(), &call.args[..]) {
            (CAST | COERCE, [time, Expr::Literal(to, _)]) => {
                is_time(&to.data_type()) && is_column(time, name)
            }
            ("date", [time]) | ("date_trunc", [_, time]) => is_column(time, name),
            _ => false,
        },
        _ => false,
    }
}

/// Returns an integer, or a time rounded down to Unix milliseconds.
fn constant(expr: &Expr) -> Option<i64> {
    match *expr.as_literal()? {
        ScalarValue::Int64(value) | ScalarValue::TimestampMillisecond(value, _) => value,
        ScalarValue::Date32(days) => Some(i64::from(days?) * 86_400_000),
        ScalarValue::TimestampSecond(seconds, _) => seconds?.checked_mul(1000),
        ScalarValue::TimestampMicrosecond(us, _) => Some(us?.div_euclid(1000)),
        ScalarValue::TimestampNanosecond(ns, _) => Some(ns?.div_euclid(1_000_000)),
        _ => None,
    }
}

fn intersection(a: Range<i64>, b: Range<i64>) -> Range<i64> {
    a.start.max(b.start)..a.end.min(b.end)
}

/// Returns the smallest range that contains both ranges.
fn hull(a: Range<i64>, b: Range<i64>) -> Range<i64> {
    a.start.min(b.start)..a.end.max(b.end)
}
