//! Compilation of joins.
//!
//! A join's state is bounded if a row can match only rows of about its own event time, which is so
//! in an *interval join* and between two windows of equal bounds. The watermark then removes the
//! rows, and passes on to the result. A lookup join stores only its table, and an as-of join one
//! old version of each key.
//!
//! An ordinary join passes no watermark on. Dropping the corrections that reach closed windows
//! would make the view differ from its query although no record was late.

use std::sync::Arc;

use datafusion::arrow::array::{ArrayRef, BooleanArray};
use datafusion::arrow::datatypes::DataType;
use datafusion::common::tree_node::TreeNode as _;
use datafusion::common::{DFSchema, JoinType, NullEquality};
use datafusion::logical_expr::{self as logical, BinaryExpr, Expr, LogicalPlan, Operator};

use super::patterns::{inequalities, is_timestamp, shifted};
use super::subqueries::tests_existence;
use super::{Compiler, Node, Properties, StateBound, nullable, unsupported};
use crate::event_time::EventTime;
use crate::operators::join::{
    AsOfJoin, AsOfSide, DynamicFilter, Join, JoinSide, MatchInterval, Retention, Side,
};
use crate::{AsOfTimes, Result, RowCodec, TemporalJoin, Version};

const ROWS: [&str; 2] = ["the rows of its left input", "the rows of its right input"];
const STREAMS_ADVICE: &str = "add a range of event times to the condition, or set ttl";
const TABLE_ADVICE: &str = "if changes of the other input need not correct old results, join it \
                            FOR SYSTEM_TIME AS OF PROCTIME(); otherwise set ttl";
const AS_OF_ADVICE: &str = "compare the timestamps of two topics in MATCH_CONDITION";

/// A compiled input of a join.
struct JoinInput<'a> {
    schema: &'a DFSchema,
    /// Its operands of the join's equalities.
    keys: Vec<Expr>,
    properties: Properties,
}

impl JoinInput<'_> {
    /// Returns whether no two of its rows have the same join key.
    fn is_unique(&self) -> bool {
        let projected = self.properties.clone().project(&self.keys, self.schema);
        !projected.keys.is_empty()
    }
}

/// A bound on the distance between the times of two rows that match.
struct TimeRange<'a> {
    /// The time of each side.
    times: [&'a Expr; 2],
    /// The least value of the right time minus the left time.
    low_us: i64,
    /// The greatest such value.
    high_us: i64,
}

impl TimeRange<'_> {
    /// Returns the event time of each side, if both have a watermark.
    fn event_times(&self, [left, right]: &[JoinInput<'_>; 2]) -> Option<[EventTime; 2]> {
        Some([
            left.properties.times.of(self.times[0])?,
            right.properties.times.of(self.times[1])?,
        ])
    }
}

/// Returns the range that bounds a join's state, or else any range of its filter.
fn time_range<'a>(join: &'a logical::Join, inputs: &[JoinInput<'_>; 2]) -> Option<TimeRange<'a>> {
    // Nulls have no place in time, so they could not match.
    let mut ranges = Vec::new();
    if join.null_equality == NullEquality::NullEqualsNothing {
        for (left, right) in &join.on {
            let range = TimeRange {
                times: [left, right],
                low_us: 0,
                high_us: 0,
            };
            let times = range.event_times(inputs);
            if times.is_some_and(|times| times.iter().all(EventTime::is_window)) {
                ranges.push(range);
            }
        }
    }
    if let Some(filter) = &join.filter {
        ranges.extend(filter_ranges(filter, inputs));
    }

    ranges
        .into_iter()
        .min_by_key(|range| range.event_times(inputs).is_none())
}

/// Returns the ranges that a join's filter implies.
fn filter_ranges<'a>(filter: &'a Expr, inputs: &[JoinInput<'_>; 2]) -> Vec<TimeRange<'a>> {
    /// The fact that `later - earlier` is at least `distance_us`.
    struct Bound<'a> {
        earlier: &'a Expr,
        later: &'a Expr,
        distance_us: i64,
    }

    let mut bounds = Vec::new();
    for (lower, upper) in inequalities(filter) {
        let (earlier, lower_shift_us) = shifted(lower);
        let (later, upper_shift_us) = shifted(upper);
        bounds.push(Bound {
            earlier,
            later,
            distance_us: lower_shift_us - upper_shift_us,
        });
    }

    let is_time_of = |expr: &Expr, input: &JoinInput<'_>| {
        reads_only(expr, input.schema) && is_timestamp(expr, input.schema)
    };
    let mut ranges = Vec::new();
    for bound in &bounds {
        let opposite = bounds
            .iter()
            .find(|other| other.earlier == bound.later && other.later == bound.earlier);
        if let Some(opposite) = opposite
            && is_time_of(bound.earlier, &inputs[0])
            && is_time_of(bound.later, &inputs[1])
        {
            ranges.push(TimeRange {
                times: [bound.earlier, bound.later],
                low_us: bound.distance_us,
                high_us: -opposite.distance_us,
            });
        }
    }
    ranges
}

/// Returns whether an expression reads some columns, and only those of `schema`.
fn reads_only(expr: &Expr, schema: &DFSchema) -> bool {
    let columns = expr.column_refs();
    !columns.is_empty() && columns.iter().all(|column| schema.has_column(column))
}

/// Returns the comparison of a join that a [`DynamicFilter`] can run.
fn dynamic_comparison<'a>(
    join: &'a logical::Join,
    [left, right]: &[JoinInput<'_>; 2],
) -> Option<&'a BinaryExpr> {
    use Operator::{Gt, GtEq, Lt, LtEq};
    let Some(Expr::BinaryExpr(comparison)) = &join.filter else {
        return None;
    };

    let is_suitable = join.join_type == JoinType::LeftSemi
        && join.on.is_empty()
        && right.is_unique()
        && matches!(comparison.op, Gt | GtEq | Lt | LtEq)
        && reads_only(&comparison.left, left.schema)
        && reads_only(&comparison.right, right.schema);
    is_suitable.then_some(comparison)
}

/// Returns the sets of columns in which no two rows of a join's result agree.
fn result_keys(
    join_type: JoinType,
    is_lookup: bool,
    [left, right]: &[JoinInput<'_>; 2],
) -> Vec<Vec<usize>> {
    use JoinType::{Full, Inner, Left, Right};
    let left_keys = left.properties.keys.clone();
    let left_width = left.schema.fields().len();
    let mut right_keys = right.properties.keys.clone();
    for column in right_keys.iter_mut().flatten() {
        *column += left_width;
    }

    // A lookup join keeps its old results, so it can meet each right key again under another row.
    let keeps_right_keys = left.is_unique() && !is_lookup;
    match join_type {
        _ if tests_existence(join_type) => left_keys,
        Inner if keeps_right_keys && right.is_unique() => [left_keys, right_keys].concat(),
        Inner | Left if right.is_unique() => left_keys,
        Inner | Right if keeps_right_keys => right_keys,
        Full => Vec::new(),
        _ => left_keys
            .into_iter()
            .zip(right_keys)
            .map(|(left_key, right_key)| [left_key, right_key].concat())
            .collect(),
    }
}

/// Returns the encoded columns that complete a row without a match and a row with any match, if
/// such a row of `side` is in the result without a partner.
fn completions(join_type: JoinType, side: Side, other: &DFSchema) -> Result<[Option<Vec<u8>>; 2]> {
    let mark = |has_match: bool| -> Result<Vec<u8>> {
        let column: ArrayRef = Arc::new(BooleanArray::from(vec![has_match]));
        let rows = RowCodec::of_types([DataType::Boolean])?.encode(&[column])?;
        Ok(rows.get(0).to_vec())
    };

    Ok(match (join_type, side) {
        (JoinType::Left, Side::Left) | (JoinType::Right, Side::Right) | (JoinType::Full, _) => {
            [Some(RowCodec::new(other.as_arrow())?.null_row()?), None]
        }
        (JoinType::LeftAnti, Side::Left) => [Some(Vec::new()), None],
        (JoinType::LeftSemi, Side::Left) => [None, Some(Vec::new())],
        (JoinType::LeftMark, Side::Left) => [Some(mark(false)?), Some(mark(true)?)],
        _ => [None, None],
    })
}

/// Returns whether a plan has the same rows for ever, as `VALUES` does.
fn is_constant(plan: &LogicalPlan, properties: &Properties) -> Result<bool> {
    let reads_topic = plan.exists(|node| Ok(matches!(node, LogicalPlan::TableScan(_))))?;
    Ok(properties.is_append_only && !reads_topic)
}

impl Compiler<'_> {
    pub(super) fn join(&mut self, plan: &LogicalPlan, join: &logical::Join) -> Result<Properties> {
        use JoinType::{Full, Inner, Left, Right};
        let is_left_driven =
            matches!(join.join_type, Inner | Left) || tests_existence(join.join_type);
        if !is_left_driven && !matches!(join.join_type, Right | Full) {
            return unsupported("a right semi or anti join; use [NOT] EXISTS");
        }

        let inputs = self.join_inputs(join)?;
        let [left, right] = &inputs;
        if is_left_driven
            && left.properties.is_append_only
            && is_constant(&join.right, &right.properties)?
        {
            return self.lookup_join(plan, join, inputs);
        }
        if let Some(comparison) = dynamic_comparison(join, &inputs) {
            return self.dynamic_filter(plan, comparison, inputs);
        }

        let range = time_range(join, &inputs);
        if let Some(range) = &range
            && let Some(times) = range.event_times(&inputs)
        {
            return self.interval_join(plan, join, &inputs, range, times);
        }

        if join.on.is_empty()
            && !tests_existence(join.join_type)
            && inputs
                .iter()
                .all(|input| input.properties.grows && !input.is_unique())
        {
            return unsupported(
                "a join of two streams without an equality or a range of event times",
            );
        }
        self.regular_join(plan, join, &inputs, range.as_ref())
    }

    pub(super) fn temporal_join(
        &mut self,
        plan: &LogicalPlan,
        TemporalJoin { join, version }: &TemporalJoin,
    ) -> Result<Properties> {
        let inputs = self.join_inputs(join)?;
        match version {
            Version::AsOf(times) => self.as_of_join(plan, times, inputs),
            Version::Current if inputs[0].properties.is_append_only => {
                self.lookup_join(plan, join, inputs)
            }
            Version::Current => unsupported(
                "FOR SYSTEM_TIME AS OF with a left side whose rows can change, because it could \
                 not take back their results; use an ordinary join",
            ),
        }
    }

    fn join_inputs<'a>(&mut self, join: &'a logical::Join) -> Result<[JoinInput<'a>; 2]> {
        let (left_keys, right_keys) = join.on.iter().cloned().unzip();
        Ok([
            JoinInput {
                schema: join.left.schema(),
                keys: left_keys,
                properties: self.compile(&join.left)?,
            },
            JoinInput {
                schema: join.right.schema(),
                keys: right_keys,
                properties: self.compile(&join.right)?,
            },
        ])
    }

    /// Returns the operator for a join, which stores all rows until they are deleted.
    fn join_operator(
        &self,
        join: &logical::Join,
        inputs: &[JoinInput<'_>; 2],
        range: Option<&TimeRange<'_>>,
    ) -> Result<Join> {
        let compile_side = |side: Side| -> Result<JoinSide> {
            let input = &inputs[side as usize];
            let other = &inputs[side.other() as usize];

            let mut interval = None;
            if let Some(range) = range {
                let [low_us, high_us] = match side {
                    Side::Left => [range.low_us, range.high_us],
                    Side::Right => [-range.high_us, -range.low_us],
                };
                interval = Some(MatchInterval {
                    time: self.expr(range.times[side as usize], input.schema)?,
                    low_us,
                    high_us,
                });
            }

            let [unmatched, matched] = completions(join.join_type, side, other.schema)?;
            Ok(JoinSide {
                keys: self.keys(&input.keys, input.schema)?,
                rows: RowCodec::new(input.schema.as_arrow())?,
                interval,
                retention: Retention::UntilDeleted,
                unmatched,
                matched,
            })
        };

        let pair = inputs[0].schema.join(inputs[1].schema)?;
        let filter = join.filter.as_ref();
        Ok(Join {
            sides: [compile_side(Side::Left)?, compile_side(Side::Right)?],
            emits_pairs: !tests_existence(join.join_type),
            waits_for_matches: false,
            is_append_only: false,
            matches_nulls: join.null_equality == NullEquality::NullEqualsNull,
            filter: filter
                .map(|filter| self.predicate(filter, &pair))
                .transpose()?,
            pair_schema: nullable(&pair),
            pair_codec: RowCodec::new(pair.as_arrow())?,
            output_codec: RowCodec::new(join.schema.as_arrow())?,
        })
    }

    /// Compiles a join in which a change of either side corrects results of any age. It has no
    /// watermark, and so passes none on.
    fn regular_join(
        &mut self,
        plan: &LogicalPlan,
        join: &logical::Join,
        inputs: &[JoinInput<'_>; 2],
        range: Option<&TimeRange<'_>>,
    ) -> Result<Properties> {
        let is_append_only = matches!(join.join_type, JoinType::Inner | JoinType::LeftSemi)
            && inputs.iter().all(|input| input.properties.is_append_only);
        let can_look_up =
            !tests_existence(join.join_type) && inputs.iter().any(|input| !input.properties.grows);
        let advice = if can_look_up {
            TABLE_ADVICE
        } else {
            STREAMS_ADVICE
        };

        let mut operator = self.join_operator(join, inputs, range)?;
        operator.is_append_only = is_append_only;
        let bounds = inputs
            .each_ref()
            .map(|input| self.bound_without_watermark(&input.properties, advice));
        for (side, bound) in operator.sides.iter_mut().zip(&bounds) {
            if let (StateBound::Ttl, Some(ttl_us)) = (bound, self.context.ttl_us) {
                side.retention = Retention::Ttl(ttl_us);
            }
        }

        // An input whose rows expire adds no more to the result than it takes away.
        let keeps_growing = |side: Side| {
            let expires = !is_append_only && matches!(bounds[side as usize], StateBound::Ttl);
            inputs[side as usize].properties.grows && !expires
        };
        let grows = keeps_growing(Side::Left) || operator.emits_pairs && keeps_growing(Side::Right);

        let [left_bound, right_bound] = bounds;
        let node = Node::new("Join", nullable(plan.schema()), 2, operator)
            .with_state(ROWS[0], left_bound)
            .with_state(ROWS[1], right_bound);
        self.push(node);

        Ok(Properties {
            is_append_only,
            grows,
            ..Properties::updating(result_keys(join.join_type, false, inputs))
        })
    }

    /// Compiles a join whose rows the watermark removes.
    fn interval_join(
        &mut self,
        plan: &LogicalPlan,
        join: &logical::Join,
        inputs: &[JoinInput<'_>; 2],
        range: &TimeRange<'_>,
        [left_time, right_time]: [EventTime; 2],
    ) -> Result<Properties> {
        let has_final_inputs = inputs.iter().all(|input| input.properties.is_append_only);
        let waits_for_matches = self.context.emits_on_close && has_final_inputs;
        let mut operator = self.join_operator(join, inputs, Some(range))?;
        operator.waits_for_matches = waits_for_matches;
        let never_retracts = matches!(join.join_type, JoinType::Inner | JoinType::LeftSemi);
        let is_append_only = waits_for_matches || has_final_inputs && never_retracts;
        operator.is_append_only = is_append_only;
        for side in &mut operator.sides {
            side.retention = Retention::Watermark;
        }

        let watermark = left_time.clone().earliest(right_time.clone());
        let node = Node::new("IntervalJoin", nullable(plan.schema()), 2, operator)
            .with_watermark(Some(watermark.clone()))
            .with_state("the rows of both inputs", StateBound::Watermark);
        self.push(node);

        // A row at the watermark can still change the results of the other side's rows that are
        // earlier by the length of the interval.
        let left_watermark = watermark.clone().shifted(-range.high_us.max(0));
        let right_watermark = watermark.shifted(range.low_us.min(0));
        let [left, right] = inputs;
        let mut times = left.properties.times.keeping(&left_time, left_watermark);
        if !tests_existence(join.join_type) {
            times = times.or(right.properties.times.keeping(&right_time, right_watermark));
        }

        Ok(Properties {
            is_append_only,
            times,
            ..Properties::updating(result_keys(join.join_type, false, inputs))
        })
    }

    /// Compiles a join of an append-only left side with the right side's current rows.
    fn lookup_join(
        &mut self,
        plan: &LogicalPlan,
        join: &logical::Join,
        inputs: [JoinInput<'_>; 2],
    ) -> Result<Properties> {
        let mut operator = self.join_operator(join, &inputs, None)?;
        operator.sides[Side::Left as usize].retention = Retention::None;
        operator.is_append_only = true;

        // The right side is a table, which a TTL does not apply to.
        let bound = if inputs[1].properties.grows {
            StateBound::Unbounded("look up a table, such as latest('topic')")
        } else {
            StateBound::Input
        };
        let node = Node::new("LookupJoin", nullable(plan.schema()), 2, operator);
        self.push(node.with_state(ROWS[1], bound));

        let keys = result_keys(join.join_type, true, &inputs);
        let [left, _] = inputs;
        Ok(Properties {
            is_append_only: true,
            grows: left.properties.grows,
            times: left.properties.times,
            ..Properties::updating(keys)
        })
    }

    /// Compiles a semi join on a result of [`dynamic_comparison`].
    fn dynamic_filter(
        &mut self,
        plan: &LogicalPlan,
        comparison: &BinaryExpr,
        [left, right]: [JoinInput<'_>; 2],
    ) -> Result<Properties> {
        let is_ascending = matches!(comparison.op, Operator::Gt | Operator::GtEq);
        let sorted = |operand: &Expr, schema| {
            self.order(&[operand.clone().sort(is_ascending, true)], schema)
        };
        let bound = self.bound_without_watermark(&left.properties, "set ttl");
        let expires = matches!(bound, StateBound::Ttl);
        let operator = DynamicFilter {
            value: sorted(&comparison.left, left.schema)?,
            bound: sorted(&comparison.right, right.schema)?,
            is_strict: matches!(comparison.op, Operator::Gt | Operator::Lt),
            rows: RowCodec::new(left.schema.as_arrow())?,
            ttl_us: self.context.ttl_us.filter(|_| expires),
        };

        let node = Node::new("DynamicFilter", nullable(plan.schema()), 2, operator);
        self.push(node.with_state(ROWS[0], bound));
        Ok(Properties {
            grows: left.properties.grows && !expires,
            ..Properties::updating(left.properties.keys)
        })
    }

    fn as_of_join(
        &mut self,
        plan: &LogicalPlan,
        times: &AsOfTimes,
        [left, right]: [JoinInput<'_>; 2],
    ) -> Result<Properties> {
        let left_time = left.properties.times.of(&times.left);
        let right_time = right.properties.times.of(&times.right);
        let watermark = Option::zip(left_time.clone(), right_time)
            .map(|(left_time, right_time)| left_time.earliest(right_time));
        let waits_for_versions =
            self.context.emits_on_close && watermark.is_some() && left.properties.is_append_only;

        let compile_side = |input: &JoinInput<'_>, time: &Expr| -> Result<AsOfSide> {
            Ok(AsOfSide {
                keys: self.keys(&input.keys, input.schema)?,
                time: self.keys(std::slice::from_ref(time), input.schema)?,
                rows: RowCodec::new(input.schema.as_arrow())?,
            })
        };
        let operator = AsOfJoin {
            left: compile_side(&left, &times.left)?,
            right: compile_side(&right, &times.right)?,
            tie_breaker: self.keys(times.tie_breaker.as_slice(), right.schema)?,
            is_strict: times.is_strict,
            has_watermark: watermark.is_some(),
            waits_for_versions,
            no_version: RowCodec::new(right.schema.as_arrow())?.null_row()?,
            output_codec: RowCodec::new(plan.schema().as_arrow())?,
        };

        let bound = |input: &JoinInput<'_>| match &watermark {
            Some(_) => StateBound::Watermark,
            None if input.properties.grows => StateBound::Unbounded(AS_OF_ADVICE),
            None => StateBound::Input,
        };
        let node = Node::new("AsOfJoin", nullable(plan.schema()), 2, operator)
            .with_watermark(watermark.clone())
            .with_state(ROWS[0], bound(&left))
            .with_state("the versions of each key", bound(&right));
        self.push(node);

        let mut result = Properties {
            is_append_only: waits_for_versions,
            grows: left.properties.grows,
            ..Properties::updating(left.properties.keys)
        };
        if let (Some(left_time), Some(watermark)) = (left_time, watermark) {
            result.times = left.properties.times.keeping(&left_time, watermark);
        }
        Ok(result)
    }
}
