//! Converts the operands of comparisons, and the alternatives of `CASE` and `UNION`, to PostgreSQL's common type.
//!
//! DataFusion's own coercion runs afterwards. Left to itself, it would turn doubles into decimals with 15 places and numbers
//! into text, compare intervals field by field, and compare JSON as text.

use std::sync::Arc;

use datafusion::arrow::datatypes::DataType;
use datafusion::common::tree_node::{Transformed, TreeNode as _};
use datafusion::common::{DFSchema, Result, ScalarValue, not_impl_err, plan_err};
use datafusion::logical_expr::expr::{AggregateFunction, ScalarFunction, Sort, WindowFunction};
use datafusion::logical_expr::expr_rewriter::NamePreserver;
use datafusion::logical_expr::utils::merge_schema;
use datafusion::logical_expr::{
    Distinct, Expr, ExprSchemable as _, LogicalPlan, LogicalPlanBuilder, Operator, Union, cast, lit,
};
use tailwater_table::JSON;

use super::conversions::{
    ALL, ANY, CAST, COERCE, TRY_CAST, common_type, holds_json, unordered_json,
};
use super::explicit_json::{correct_subscript, is_explicit_json, mark_operand};
use super::function::{Function, find, invoke};
use super::value::Type;
use super::{interval_keys, sliding};

/// DataFusion's functions whose arguments are alternatives, and whether it compares them.
const CHOICES: [(&str, bool); 6] = [
    ("coalesce", false),
    ("nvl", false),
    ("make_array", false),
    ("greatest", true),
    ("least", true),
    ("nullif", true),
];
/// Those that pass JSON on unchanged. All others get its content.
const PASS_JSON: [&str; 4] = ["named_struct", "struct", "arrow_typeof", "get_field"];
/// The functions that would sort JSON as text.
const SORTING: [&str; 3] = ["array_max", "array_min", "array_sort"];

pub(super) fn coerce(plan: LogicalPlan) -> Result<LogicalPlan> {
    let coerced = plan.transform_up_with_subqueries(|node| {
        let scope = Scope(merge_schema(&node.inputs()));
        let names = NamePreserver::new(&node);
        let mut node = node
            .clone()
            .map_expressions(|expr| {
                let name = names.save(&expr);
                let coerced = expr.transform_up(|expr| {
                    let mut expr = scope.mark_explicit_json(expr, &node)?;
                    scope.coerce(&mut expr).map(|()| Transformed::yes(expr))
                })?;
                Ok(coerced.update_data(|expr| name.restore(expr)))
            })?
            .data;
        match &mut node {
            LogicalPlan::Sort(sort) => scope.order(&mut sort.expr)?,
            LogicalPlan::Limit(limit) => {
                for count in [&mut limit.skip, &mut limit.fetch].into_iter().flatten() {
                    scope.convert(count, &DataType::Int64)?;
                }
            }
            LogicalPlan::Aggregate(it) => it.group_expr.iter_mut().for_each(|key| scope.group(key)),
            LogicalPlan::Distinct(Distinct::All(input))
                if input.schema().iter().any(|it| *it.1.data_type() == JSON) =>
            {
                let mut keys =
                    Vec::from_iter(input.schema().columns().into_iter().map(Expr::Column));
                keys.iter_mut().for_each(|key| scope.group(key));
                *input = Arc::new(
                    LogicalPlanBuilder::from(Arc::clone(input))
                        .project(keys)?
                        .build()?,
                );
            }
            LogicalPlan::Join(join) => {
                let [of_left, of_right] =
                    [&join.left, &join.right].map(|it| Scope(DFSchema::clone(it.schema())));
                for (left, right) in &mut join.on {
                    of_left.normalize(left);
                    of_right.normalize(right);
                }
            }
            LogicalPlan::RecursiveQuery(it) => check_recursive_term(&it.recursive_term)?,
            LogicalPlan::Union(union) => return coerce_union(union).map(Transformed::yes),
            _ => {}
        }
        interval_keys::group_by_length(node.recompute_schema()?).map(Transformed::yes)
    })?;
    Ok(coerced.data)
}

/// Returns the type to which operands must be converted, or `None` if DataFusion's choice is right.
fn target_type(types: &[DataType], has_text_column: bool) -> Option<DataType> {
    let mut families = Vec::from_iter(types.iter().map(Type::of).filter(|it| *it != Type::Null));
    families.sort();
    families.dedup();
    let is_nested = types
        .iter()
        .any(|it| it.is_nested() && Type::of(it) == Type::Json);
    let common = families
        .iter()
        .try_fold(Type::Null, |common, it| common_type(common, *it))
        .filter(|_| !is_nested)?;
    let scales = types.iter().filter_map(|it| match *it {
        DataType::Decimal128(_, scale) => Some(scale),
        _ => None,
    });
    let is_uniform = types
        .iter()
        .filter(|it| !it.is_null())
        .all(|it| Some(it) == types.iter().find(|it| !it.is_null()));
    Some(match common {
        Type::Null | Type::Any => return None,
        _ if is_uniform => return None,
        Type::Array => types
            .iter()
            .find(|it| it.is_nested())
            .filter(|_| families.len() > 1)?
            .clone(),
        // DataFusion's lengths and ranks are unsigned. Beside a signed integer it would make them decimals, which divide differently.
        Type::Int if families.len() == 1 && types.contains(&DataType::UInt64) => DataType::Int64,
        Type::Int | Type::Text if families.len() == 1 => return None,
        Type::Int if has_text_column => Type::Numeric.data_type(),
        // The text may have a time and a UTC offset.
        Type::Date | Type::Timestamp if has_text_column => Type::Timestamptz.data_type(),
        Type::Numeric if families[0] >= Type::Int => DataType::Decimal128(38, scales.max()?),
        other => other.data_type(),
    })
}

/// Returns whether an expression depends on more than literals and parameters.
fn reads_data(expr: &Expr) -> bool {
    let is_data = |it: &Expr| {
        Ok(matches!(
            it,
            Expr::Column(_) | Expr::OuterReferenceColumn(..) | Expr::ScalarSubquery(_)
        ))
    };
    expr.exists(is_data).unwrap_or(true)
}

/// Rejects a recursive term whose numbers DataFusion would round to the types of the first term.
fn check_recursive_term(term: &LogicalPlan) -> Result<()> {
    let scope = Scope(merge_schema(&term.inputs()));
    let places = |data_type: &DataType| match data_type {
        DataType::Decimal128(_, scale) => *scale,
        other => {
            if other.is_integer() {
                0
            } else {
                i8::MAX
            }
        }
    };
    for expr in term.expressions() {
        if let Expr::Cast(cast) = expr.unalias()
            && let from = scope.type_of(&cast.expr)
            && from.is_numeric()
            && places(&from) > places(cast.field.data_type())
        {
            return plan_err!(
                "a column of the recursive term has more decimal places than in the first term; cast it there to numeric or double precision"
            );
        }
    }
    Ok(())
}

fn coerce_union(union: &Union) -> Result<LogicalPlan> {
    let column_types = |index| {
        Vec::from_iter(
            union
                .inputs
                .iter()
                .map(|it| it.schema().field(index).data_type().clone()),
        )
    };
    let targets = Vec::from_iter(
        (0..union.schema.fields().len()).map(|index| target_type(&column_types(index), false)),
    );
    let mut inputs = Vec::new();
    for input in &union.inputs {
        let scope = Scope(DFSchema::clone(input.schema()));
        let mut columns = Vec::new();
        for (column, target) in input.schema().columns().into_iter().zip(&targets) {
            let mut expr = Expr::Column(column.clone());
            if let Some(target) = target {
                scope.convert(&mut expr, target)?;
                expr = expr.alias_qualified(column.relation, column.name);
            }
            columns.push(expr);
        }
        inputs.push(if targets.iter().any(Option::is_some) {
            Arc::new(
                LogicalPlanBuilder::from(Arc::clone(input))
                    .project(columns)?
                    .build()?,
            )
        } else {
            Arc::clone(input)
        });
    }
    Ok(LogicalPlan::Union(Union::try_new_with_loose_types(inputs)?))
}

/// The columns that an expression can refer to.
struct Scope(DFSchema);

impl Scope {
    /// Returns the type of an expression. That of an invalid one is null, and DataFusion reports it later.
    fn type_of(&self, expr: &Expr) -> DataType {
        expr.get_type(&self.0).unwrap_or(DataType::Null)
    }

    fn convert(&self, expr: &mut Expr, to: &DataType) -> Result<()> {
        if self.type_of(expr) != *to && !matches!(expr, Expr::Placeholder(_)) {
            *expr = invoke(
                COERCE,
                vec![std::mem::take(expr), lit(ScalarValue::try_from(to)?)],
            );
        }
        Ok(())
    }

    /// Converts operands to their common type, and returns its family.
    fn unify(&self, operands: &mut [&mut Expr]) -> Result<Option<DataType>> {
        let types = Vec::from_iter(operands.iter().map(|it| self.type_of(it)));
        let has_text_column = operands
            .iter()
            .zip(&types)
            .any(|(it, of)| of.is_string() && reads_data(it));
        // Beside JSON that the query has asked for, a literal is JSON too.
        let has_plain_text = operands
            .iter()
            .zip(&types)
            .any(|(it, of)| Type::of(of) == Type::Text && it.any_column_refs());
        if !has_plain_text
            && types.iter().all(|it| it.is_string() || it.is_null())
            && operands
                .iter()
                .zip(&types)
                .any(|(it, of)| *of == JSON && is_explicit_json(it))
        {
            for operand in operands {
                **operand = invoke(
                    CAST,
                    vec![std::mem::take(operand), lit(ScalarValue::try_from(JSON)?)],
                );
            }
            return Ok(Some(JSON));
        }
        let target = target_type(&types, has_text_column);
        if let Some(target) = &target {
            operands
                .iter_mut()
                .try_for_each(|operand| self.convert(operand, target))?;
        }
        Ok(target.or_else(|| types.into_iter().find(|it| !it.is_null())))
    }

    /// Treats the JSON that a subquery of `node` has asked for as if `expr` had.
    fn mark_explicit_json(&self, expr: Expr, node: &LogicalPlan) -> Result<Expr> {
        if matches!(expr, Expr::Alias(_)) {
            return Ok(expr);
        }
        let mark = |it: Expr| {
            if self.type_of(&it) == JSON {
                mark_operand(it, &node.inputs()).map(Transformed::yes)
            } else {
                Ok(Transformed::no(it))
            }
        };
        let mut expr = expr.map_children(mark)?.data;
        correct_subscript(&mut expr);
        Ok(expr)
    }

    /// Gives equal JSON values, and equal intervals, the same representation.
    fn normalize(&self, expr: &mut Expr) {
        let name = match self.type_of(expr) {
            JSON => "#normalized",
            DataType::Interval(_) => "#span",
            _ => return,
        };
        *expr = invoke(name, vec![std::mem::take(expr)]);
    }

    /// Normalizes a key of a group, and keeps its name.
    fn group(&self, key: &mut Expr) {
        let name = NamePreserver::new_for_projection().save(key);
        if self.type_of(key) == JSON {
            *key = name.restore(invoke("#normalized", vec![std::mem::take(key).unalias()]));
        }
    }

    /// Makes operands comparable for equality.
    fn equate<'a>(&self, operands: impl IntoIterator<Item = &'a mut Expr>) -> Result<()> {
        let operands = Vec::from_iter(operands);
        let (json, others): (Vec<_>, Vec<_>) =
            operands.iter().partition(|it| self.type_of(it) == JSON);
        let is_explicit = json.iter().any(|it| is_explicit_json(it));
        let is_json_text = |it: &Expr| {
            let is_quoted = it
                .as_literal()
                .is_some_and(|it| it.to_string().starts_with('"'));
            (is_explicit || is_quoted) && self.type_of(it).is_string() && !it.any_column_refs()
        };
        if json.is_empty() || !others.iter().all(|it| is_json_text(it)) {
            return self.compare(operands);
        }
        for operand in operands {
            *operand = invoke("#normalized", vec![std::mem::take(operand)]);
        }
        Ok(())
    }

    /// Makes operands comparable.
    fn compare<'a>(&self, operands: impl IntoIterator<Item = &'a mut Expr>) -> Result<()> {
        let mut operands = Vec::from_iter(operands);
        match self.unify(&mut operands)? {
            Some(common) if holds_json(&common) => return unordered_json(),
            Some(DataType::Interval(_)) => {
                for operand in operands {
                    *operand = invoke("#span", vec![std::mem::take(operand)]);
                }
            }
            _ => {}
        }
        Ok(())
    }

    fn order(&self, keys: &mut [Sort]) -> Result<()> {
        keys.iter_mut()
            .try_for_each(|key| self.compare([&mut key.expr]))
    }

    /// Replaces JSON operands with the strings that they hold.
    fn use_content<'a>(&self, operands: impl IntoIterator<Item = &'a mut Expr>) -> Result<()> {
        let mut documents = operands.into_iter().filter(|it| self.type_of(it) == JSON);
        documents.try_for_each(|it| self.convert(it, &DataType::Utf8))
    }

    fn coerce(&self, expr: &mut Expr) -> Result<()> {
        use Operator::{Eq, Gt, GtEq, IsDistinctFrom, IsNotDistinctFrom, Lt, LtEq, NotEq};
        match expr {
            Expr::BinaryExpr(it)
                if matches!(it.op, Eq | NotEq | IsDistinctFrom | IsNotDistinctFrom) =>
            {
                self.equate([&mut *it.left, &mut *it.right])
            }
            Expr::BinaryExpr(it) if matches!(it.op, Lt | LtEq | Gt | GtEq) => {
                self.compare([&mut *it.left, &mut *it.right])
            }
            Expr::BinaryExpr(it) => self.use_content([&mut *it.left, &mut *it.right]),
            Expr::Between(it) => self.compare([&mut *it.expr, &mut *it.low, &mut *it.high]),
            Expr::InList(it) => self.equate(it.list.iter_mut().chain([&mut *it.expr])),
            Expr::InSubquery(it) => {
                self.compare_with_subquery(&mut it.expr, &mut it.subquery.subquery)
            }
            Expr::SetComparison(it) => {
                self.compare_with_subquery(&mut it.expr, &mut it.subquery.subquery)
            }
            Expr::Like(it) => self.use_content([&mut *it.expr, &mut *it.pattern]),
            Expr::Case(case) => {
                let (conditions, mut results): (Vec<_>, Vec<_>) = case
                    .when_then_expr
                    .iter_mut()
                    .map(|(when, then)| (&mut **when, &mut **then))
                    .unzip();
                if let Some(operand) = &mut case.expr {
                    self.equate(conditions.into_iter().chain([&mut **operand]))?;
                }
                results.extend(case.else_expr.as_deref_mut());
                let calls = |it: &Expr| it.exists(|it| Ok(matches!(it, Expr::ScalarFunction(_))));
                // The optimizer turns a boolean CASE into AND and OR, which evaluate every branch.
                if self.unify(&mut results)? == Some(DataType::Boolean)
                    && results.iter().any(|it| calls(it).unwrap_or(true))
                {
                    for result in results {
                        *result = cast(std::mem::take(result), DataType::Int8);
                    }
                    *expr = cast(std::mem::take(expr), DataType::Boolean);
                }
                Ok(())
            }
            Expr::ScalarFunction(call) => self.coerce_arguments(call),
            Expr::AggregateFunction(it) => self.coerce_aggregate(it),
            Expr::GroupingSet(sets)
                if sets
                    .distinct_expr()
                    .iter()
                    .any(|it| self.type_of(it) == JSON) =>
            {
                unordered_json()
            }
            Expr::GroupingSet(sets)
                if sets
                    .distinct_expr()
                    .into_iter()
                    .any(|it| self.is_interval(it)) =>
            {
                not_impl_err!("intervals in grouping sets")
            }
            Expr::WindowFunction(it) => self.coerce_window(it),
            _ => Ok(()),
        }
    }

    fn coerce_aggregate(&self, call: &mut AggregateFunction) -> Result<()> {
        if call.func.name() == "count" && call.params.distinct {
            call.params
                .args
                .iter_mut()
                .for_each(|it| self.normalize(it));
        } else if call.params.distinct && call.params.args.iter().any(|it| self.is_interval(it)) {
            return not_impl_err!(
                "{}(DISTINCT) of intervals; use a subquery",
                call.func.name()
            );
        }
        if call.func.name() == "array_agg"
            && call
                .params
                .args
                .iter()
                .any(|it| Type::of(&self.type_of(it)) == Type::Array)
        {
            return not_impl_err!("multidimensional arrays; use json_agg");
        }
        if call.func.name() == "string_agg" {
            self.use_content(&mut call.params.args)?;
        }
        self.order(&mut call.params.order_by)
    }

    fn is_interval(&self, expr: &Expr) -> bool {
        matches!(self.type_of(expr), DataType::Interval(_))
    }

    fn coerce_window(&self, call: &mut WindowFunction) -> Result<()> {
        let params = &mut call.params;
        match (call.fun.name(), &mut params.args[..]) {
            ("lag" | "lead", [value, _, default]) => drop(self.unify(&mut [value, default])?),
            (name, [operand])
                if !params.window_frame.start_bound.is_unbounded() && !params.distinct =>
            {
                if let Some(function) = sliding::replacement(name, &self.type_of(operand)) {
                    self.convert(operand, &DataType::Float64)?;
                    call.fun = Arc::new(function).into();
                }
            }
            _ => {}
        }
        params
            .partition_by
            .iter_mut()
            .for_each(|key| self.normalize(key));
        self.order(&mut params.order_by)
    }

    fn compare_with_subquery(
        &self,
        value: &mut Expr,
        subquery: &mut Arc<LogicalPlan>,
    ) -> Result<()> {
        let [column] = &subquery.schema().columns()[..] else {
            return Ok(());
        };
        // An outer reference has a type in any scope.
        let placeholder =
            Expr::OuterReferenceColumn(Arc::clone(subquery.schema().field(0)), column.clone());
        let mut converted = placeholder.clone();
        self.compare([value, &mut converted])?;
        if converted != placeholder {
            let resolved = converted.transform_up(|it| {
                Ok(Transformed::yes(if it == placeholder {
                    column.clone().into()
                } else {
                    it
                }))
            })?;
            *subquery = Arc::new(
                LogicalPlanBuilder::from(Arc::clone(subquery))
                    .project([resolved.data])?
                    .build()?,
            );
        }
        Ok(())
    }

    /// Keeps the UTC offset of stored text that meets a time without a zone.
    fn keep_offsets(&self, call: &mut ScalarFunction) -> Result<()> {
        let types = Vec::from_iter(call.args.iter().map(|it| self.type_of(it)));
        let is_local = |it: Type| matches!(it, Type::Date | Type::Timestamp);
        let with_zone = Type::Timestamptz.data_type();
        if let (ANY | ALL, [value, DataType::List(item), _]) = (call.func.name(), &types[..]) {
            let sides = [value, item.data_type()];
            if (0..2).any(|at| {
                sides[at].is_string()
                    && reads_data(&call.args[at])
                    && is_local(Type::of(sides[1 - at]))
            }) {
                self.convert(&mut call.args[0], &with_zone)?;
            }
        } else if let Some(function) = call.func.inner().downcast_ref::<Function>()
            && types.iter().map(Type::of).any(is_local)
        {
            for (index, argument) in call.args.iter_mut().enumerate() {
                if types[index].is_string()
                    && reads_data(argument)
                    && let Some(to) = function
                        .parameter_type(&types, index)
                        .filter(|it| is_local(*it))
                {
                    self.convert(argument, &with_zone)?;
                    self.convert(argument, &to.data_type())?;
                }
            }
        }
        Ok(())
    }

    fn coerce_arguments(&self, call: &mut ScalarFunction) -> Result<()> {
        self.keep_offsets(call)?;
        let name = call.func.name();
        if SORTING.contains(&name) && call.args.iter().any(|it| holds_json(&self.type_of(it))) {
            return unordered_json();
        }
        if name == "make_array"
            && call
                .args
                .iter()
                .any(|it| Type::of(&self.type_of(it)) == Type::Array)
        {
            return not_impl_err!("multidimensional arrays; use json_build_array");
        }
        let makes_text = match (name, &call.args[..]) {
            (CAST | TRY_CAST, [_, to]) => Type::of(&self.type_of(to)) == Type::Text,
            _ => matches!(name, "concat" | "concat_ws" | "format"),
        };
        for operand in &mut call.args {
            if makes_text && self.type_of(operand) == JSON && !is_explicit_json(operand) {
                *operand = invoke("#no_string", vec![std::mem::take(operand)]);
            }
        }
        let Some((_, compares)) = CHOICES.iter().find(|it| it.0 == name) else {
            return if find(name).is_some() || PASS_JSON.contains(&name) {
                Ok(())
            } else {
                self.use_content(&mut call.args)
            };
        };
        match self.unify(&mut Vec::from_iter(&mut call.args))? {
            Some(JSON) if *compares => unordered_json(),
            Some(DataType::Interval(_)) if *compares => {
                not_impl_err!("{name} of intervals; use CASE")
            }
            _ => Ok(()),
        }
    }
}
