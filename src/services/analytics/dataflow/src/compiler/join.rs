//! Joins.

use datafusion::common::{DFSchema, JoinType, NullEquality};
use datafusion::logical_expr::{self as logical, Expr, LogicalPlan};

use super::patterns::{inequalities, is_timestamp, shifted};
use super::{Compiler, Node, Properties, nullable, unsupported};
use crate::operators::join::{Join, JoinSide};
use crate::{Result, RowCodec};

/// Returns a time of each side of a join, and the least and greatest value of right minus left that
/// `filter` allows.
fn join_interval<'a>(filter: &'a Expr, sides: [&DFSchema; 2]) -> Option<([&'a Expr; 2], i64, i64)> {
    let is_time_of = |expr: &Expr, side: &DFSchema| {
        expr.any_column_refs()
            && expr
                .column_refs()
                .iter()
                .all(|column| side.has_column(column))
            && is_timestamp(expr, side)
    };
    // Each says that `b - a` is at least the distance.
    let bounds = inequalities(filter).map(|(a, b)| (shifted(a), shifted(b)));
    let bounds = Vec::from_iter(bounds.map(|(a, b)| (a.0, b.0, a.1 - b.1)));
    bounds
        .iter()
        .filter(|bound| is_time_of(bound.0, sides[0]) && is_time_of(bound.1, sides[1]))
        .find_map(|&(left, right, low)| {
            let opposite = bounds
                .iter()
                .find(|bound| (bound.0, bound.1) == (right, left))?;
            Some(([left, right], low, -opposite.2))
        })
}

impl Compiler<'_> {
    pub(super) fn join(&mut self, plan: &LogicalPlan, join: &logical::Join) -> Result<Properties> {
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
        let interval = join.filter.as_ref();
        let interval = interval.and_then(|filter| join_interval(filter, schemas));
        let watermark = interval.and_then(|([left, right], ..)| {
            Some(
                inputs[0]
                    .times
                    .of(left)?
                    .earliest(inputs[1].times.of(right)?),
            )
        });
        let interval = interval.filter(|_| watermark.is_some());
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
        self.push(
            Node::new("Join", nullable(plan.schema()), 2, operator).with_watermark(watermark),
        );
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
}
