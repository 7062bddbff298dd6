//! Converts the operands of comparisons, and the alternatives of `CASE` and `UNION`, to
//! PostgreSQL's common type.
//!
//! DataFusion's own coercion runs afterwards. Left to itself, it would turn doubles into decimals
//! with 15 places and numbers into text, compare intervals field by field, and compare JSON as
//! text.
//!
//! [`coerce`] visits each node of the plan from the leaves up. `target_type` chooses the common
//! type, and each operand of another type is wrapped in a call of [`COERCE`]. Functions whose names
//! start with `#` are internal to this dialect. Before a comparison, `#span` replaces an interval
//! with its length, and `#normalized` replaces a JSON value with a canonical text.
//!
//! Local terms:
//!
//! - A *family* ([`Type`]) is a group of Arrow types with the same kind of value, such as all
//!   integer types.
//! - JSON is *explicit* if the query has asked for it, with `::json`, `->` or a JSON function. Any
//!   other JSON comes from a field whose type differs between records. Such a value stands for its
//!   *content*: the JSON string `"a"` equals the text `'a'`.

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
use super::json::NORMALIZED;
use super::times::SPAN;
use super::value::Type;
use super::{interval_keys, sliding};

/// DataFusion's functions whose arguments are alternatives, and so need a common type.
const CHOICES: [&str; 3] = ["coalesce", "nvl", "make_array"];
/// Like [`CHOICES`], but these functions also compare their arguments.
const COMPARING_CHOICES: [&str; 3] = ["greatest", "least", "nullif"];
/// DataFusion's functions that pass JSON on unchanged. Its other functions get the content of a
/// JSON string.
const PASS_JSON: [&str; 4] = ["named_struct", "struct", "arrow_typeof", "get_field"];
/// The functions that would sort JSON as text.
const SORTING: [&str; 3] = ["array_max", "array_min", "array_sort"];

/// Coerces all nodes of a plan, including its subqueries.
pub(super) fn coerce(plan: LogicalPlan) -> Result<LogicalPlan> {
    let coerced =
        plan.transform_up_with_subqueries(|node| coerce_node(&node).map(Transformed::yes))?;
    Ok(coerced.data)
}

/// Coerces a node whose inputs have been coerced.
fn coerce_node(original: &LogicalPlan) -> Result<LogicalPlan> {
    // Coerce the operands within each expression. Keep the expression's name, by which parent nodes
    // refer to it.
    let scope = Scope(merge_schema(&original.inputs()));
    let names = NamePreserver::new(original);
    let coerce_operands = |expr: Expr| {
        let name = names.save(&expr);
        let coerced = expr.transform_up(|expr| {
            let mut expr = scope.mark_explicit_json(expr, original)?;
            scope.coerce(&mut expr)?;
            Ok(Transformed::yes(expr))
        })?;
        Ok(coerced.update_data(|expr| name.restore(expr)))
    };
    let mut node = original.clone().map_expressions(coerce_operands)?.data;

    // Then prepare the values that the node itself compares or combines.
    match &mut node {
        LogicalPlan::Sort(sort) => scope.order(&mut sort.expr)?,
        LogicalPlan::Limit(limit) => {
            if let Some(skip) = &mut limit.skip {
                scope.convert(skip, &DataType::Int64)?;
            }
            if let Some(fetch) = &mut limit.fetch {
                scope.convert(fetch, &DataType::Int64)?;
            }
        }
        LogicalPlan::Aggregate(aggregate) => {
            for key in &mut aggregate.group_expr {
                scope.group(key);
            }
        }
        // DISTINCT has no key expressions, so normalize its JSON columns in a projection below it.
        LogicalPlan::Distinct(Distinct::All(input))
            if input
                .schema()
                .iter()
                .any(|(_, field)| *field.data_type() == JSON) =>
        {
            let mut keys = Vec::from_iter(input.schema().columns().into_iter().map(Expr::Column));
            for key in &mut keys {
                scope.group(key);
            }
            *input = project(input, keys)?;
        }
        LogicalPlan::Join(join) => {
            let left_scope = Scope(DFSchema::clone(join.left.schema()));
            let right_scope = Scope(DFSchema::clone(join.right.schema()));
            for (left, right) in &mut join.on {
                left_scope.normalize(left);
                right_scope.normalize(right);
            }
        }
        LogicalPlan::RecursiveQuery(recursive) => check_recursive_term(&recursive.recursive_term)?,
        LogicalPlan::Union(union) => return coerce_union(union),
        _ => {}
    }

    interval_keys::group_by_length(node.recompute_schema()?)
}

/// Returns a projection of `input` to `columns`.
fn project(input: &Arc<LogicalPlan>, columns: Vec<Expr>) -> Result<Arc<LogicalPlan>> {
    let builder = LogicalPlanBuilder::from(Arc::clone(input));
    Ok(Arc::new(builder.project(columns)?.build()?))
}

/// Returns the type to which operands must be converted, or `None` if DataFusion's choice is right.
/// `has_text_from_data` is whether an operand is text or JSON that comes from records, and not from
/// a literal. Such text can have any form, so the type must hold the widest form.
fn target_type(types: &[DataType], has_text_from_data: bool) -> Option<DataType> {
    // Leave operands of a single type, and structs, maps and nested lists, to DataFusion. The
    // family `Type::Json` includes those nested types, but not simple lists, which are arrays.
    let mut known = types.iter().filter(|data_type| !data_type.is_null());
    let first = known.next()?;
    let is_uniform = known.all(|data_type| data_type == first);
    let is_nested = types
        .iter()
        .any(|data_type| data_type.is_nested() && Type::of(data_type) == Type::Json);
    if is_uniform || is_nested {
        return None;
    }

    let mut families = Vec::from_iter(types.iter().map(Type::of));
    families.retain(|family| *family != Type::Null);
    families.sort();
    families.dedup();
    let common = families.iter().copied().try_fold(Type::Null, common_type)?;

    let scales = types.iter().filter_map(|data_type| match *data_type {
        DataType::Decimal128(_, scale) => Some(scale),
        _ => None,
    });
    Some(match common {
        Type::Null | Type::Any => return None,
        Type::Array if families.len() == 1 => return None,
        // Text beside an array is parsed as an array of that type.
        Type::Array => types
            .iter()
            .find(|data_type| data_type.is_nested())?
            .clone(),
        // DataFusion's lengths and ranks are unsigned. Beside a signed integer it would make them
        // decimals, which divide differently.
        Type::Int if families.len() == 1 && types.contains(&DataType::UInt64) => DataType::Int64,
        Type::Int | Type::Text if families.len() == 1 => return None,
        // The text may have a fraction.
        Type::Int if has_text_from_data => Type::Numeric.data_type(),
        // The text may have a time and a UTC offset.
        Type::Date | Type::Timestamp if has_text_from_data => Type::Timestamptz.data_type(),
        // If all operands are integers or decimals, the largest scale holds them exactly.
        // `families` is sorted, and JSON and text come before `Int`, so the guard rules those out.
        Type::Numeric if families[0] >= Type::Int => DataType::Decimal128(38, scales.max()?),
        other => other.data_type(),
    })
}

/// Returns whether an expression depends on more than literals and parameters.
fn reads_data(expr: &Expr) -> bool {
    let is_data = |node: &Expr| {
        Ok(matches!(
            node,
            Expr::Column(_) | Expr::OuterReferenceColumn(..) | Expr::ScalarSubquery(_)
        ))
    };
    expr.exists(is_data).unwrap_or(true)
}

/// Rejects a recursive query in which the part after `UNION` yields more decimal places than the
/// part before it. DataFusion would round them away: in `SELECT 100 UNION ALL SELECT v * 1.055 FROM
/// r`, it casts `v * 1.055` to an integer.
fn check_recursive_term(term: &LogicalPlan) -> Result<()> {
    let scope = Scope(merge_schema(&term.inputs()));
    let places = |data_type: &DataType| match data_type {
        DataType::Decimal128(_, scale) => *scale,
        other if other.is_integer() => 0,
        _ => i8::MAX,
    };

    for expr in term.expressions() {
        if let Expr::Cast(cast) = expr.unalias()
            && let from = scope.type_of(&cast.expr)
            && from.is_numeric()
            && places(&from) > places(cast.field.data_type())
        {
            return plan_err!(
                "a column of the recursive term has more decimal places than in the first term; \
                 cast it there to numeric or double precision"
            );
        }
    }
    Ok(())
}

/// Converts each column of a union to the common type of that column in all inputs.
fn coerce_union(union: &Union) -> Result<LogicalPlan> {
    let mut targets = Vec::new();
    for index in 0..union.schema.fields().len() {
        let types = Vec::from_iter(
            union
                .inputs
                .iter()
                .map(|input| input.schema().field(index).data_type().clone()),
        );
        targets.push(target_type(&types, false));
    }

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

        if targets.iter().any(Option::is_some) {
            inputs.push(project(input, columns)?);
        } else {
            inputs.push(Arc::clone(input));
        }
    }
    Ok(LogicalPlan::Union(Union::try_new_with_loose_types(inputs)?))
}

/// The columns that an expression can refer to.
struct Scope(DFSchema);

impl Scope {
    /// Returns the type of an expression. An invalid expression gets the null type, and DataFusion
    /// reports the error later.
    fn type_of(&self, expr: &Expr) -> DataType {
        expr.get_type(&self.0).unwrap_or(DataType::Null)
    }

    /// Wraps an expression in a conversion, unless it has the type already or is a parameter
    /// without a value.
    fn convert(&self, expr: &mut Expr, to: &DataType) -> Result<()> {
        if self.type_of(expr) != *to && !matches!(expr, Expr::Placeholder(_)) {
            *expr = invoke(
                COERCE,
                vec![std::mem::take(expr), lit(ScalarValue::try_from(to)?)],
            );
        }
        Ok(())
    }

    /// Converts operands to their common type, and returns that type. If no conversion is needed,
    /// returns the type of the first operand that is not null.
    fn unify(&self, operands: &mut [&mut Expr]) -> Result<Option<DataType>> {
        let types = Vec::from_iter(operands.iter().map(|operand| self.type_of(operand)));
        let typed = || operands.iter().zip(&types);

        // `is_string` is also true for JSON, whose Arrow type is `LargeUtf8`.
        let has_text_from_data =
            typed().any(|(operand, data_type)| data_type.is_string() && reads_data(operand));

        // Next to explicit JSON, parse a text literal as JSON too, as in `coalesce(x->'a', '{}')`.
        // A column of ordinary text rules that out, because its values need not be valid JSON.
        let has_non_json_text_column = typed().any(|(operand, data_type)| {
            Type::of(data_type) == Type::Text && operand.any_column_refs()
        });
        let are_all_strings = types
            .iter()
            .all(|data_type| data_type.is_string() || data_type.is_null());
        let has_explicit_json =
            typed().any(|(operand, data_type)| *data_type == JSON && is_explicit_json(operand));
        if has_explicit_json && are_all_strings && !has_non_json_text_column {
            for operand in operands {
                **operand = invoke(
                    CAST,
                    vec![std::mem::take(operand), lit(ScalarValue::try_from(JSON)?)],
                );
            }
            return Ok(Some(JSON));
        }

        let Some(target) = target_type(&types, has_text_from_data) else {
            return Ok(types.into_iter().find(|data_type| !data_type.is_null()));
        };
        for operand in operands {
            self.convert(operand, &target)?;
        }
        Ok(Some(target))
    }

    /// Wraps each JSON operand of `expr` in a cast to JSON if the operand refers to a column that
    /// an input of `node` has computed as explicit JSON. Later steps can then recognize explicit
    /// JSON from the expression alone.
    ///
    /// If `expr` is a subscript `x[i]` and `x` turns out to be explicit JSON, also rewrites it to
    /// `x -> i`, because PostgreSQL counts JSON elements from 0 and array elements from 1.
    fn mark_explicit_json(&self, expr: Expr, node: &LogicalPlan) -> Result<Expr> {
        if matches!(expr, Expr::Alias(_)) {
            return Ok(expr);
        }

        let mark = |operand: Expr| {
            if self.type_of(&operand) == JSON {
                mark_operand(operand, &node.inputs()).map(Transformed::yes)
            } else {
                Ok(Transformed::no(operand))
            }
        };
        let mut expr = expr.map_children(mark)?.data;
        correct_subscript(&mut expr);
        Ok(expr)
    }

    /// Gives equal JSON values, and equal intervals, the same representation.
    fn normalize(&self, expr: &mut Expr) {
        let name = match self.type_of(expr) {
            JSON => NORMALIZED,
            DataType::Interval(_) => SPAN,
            _ => return,
        };
        *expr = invoke(name, vec![std::mem::take(expr)]);
    }

    /// Normalizes a `GROUP BY` key that is JSON, and keeps its name. `interval_keys` handles the
    /// keys that are intervals.
    fn group(&self, key: &mut Expr) {
        let name = NamePreserver::new_for_projection().save(key);
        if self.type_of(key) == JSON {
            *key = name.restore(invoke(NORMALIZED, vec![std::mem::take(key).unalias()]));
        }
    }

    /// Makes operands comparable for equality.
    fn equate<'a>(&self, operands: impl IntoIterator<Item = &'a mut Expr>) -> Result<()> {
        let operands = Vec::from_iter(operands);
        let (json, others): (Vec<_>, Vec<_>) = operands
            .iter()
            .partition(|operand| self.type_of(operand) == JSON);

        // Compare as JSON only if every other operand is a constant that is meant as JSON text.
        // That holds next to explicit JSON (`x::jsonb = '{"a": 1}'`), and for a literal that starts
        // with a double quote (`x = '"a"'`). Otherwise compare the content.
        let is_explicit = json.iter().any(|operand| is_explicit_json(operand));
        let is_json_text = |operand: &Expr| {
            let is_quoted = operand
                .as_literal()
                .is_some_and(|literal| literal.to_string().starts_with('"'));
            (is_explicit || is_quoted)
                && self.type_of(operand).is_string()
                && !operand.any_column_refs()
        };
        let compares_as_json =
            !json.is_empty() && others.iter().all(|operand| is_json_text(operand));
        if !compares_as_json {
            return self.compare(operands);
        }

        for operand in operands {
            *operand = invoke(NORMALIZED, vec![std::mem::take(operand)]);
        }
        Ok(())
    }

    /// Converts the operands of a comparison to their common type, and intervals to their lengths.
    ///
    /// Fails if the common type is or contains JSON, which has no order. [`Self::equate`] handles
    /// the equality of JSON values itself, and calls this function for all other operands.
    fn compare<'a>(&self, operands: impl IntoIterator<Item = &'a mut Expr>) -> Result<()> {
        let mut operands = Vec::from_iter(operands);
        match self.unify(&mut operands)? {
            Some(common) if holds_json(&common) => return unordered_json(),
            Some(DataType::Interval(_)) => {
                for operand in operands {
                    *operand = invoke(SPAN, vec![std::mem::take(operand)]);
                }
            }
            _ => {}
        }
        Ok(())
    }

    /// Makes sort keys comparable.
    fn order(&self, keys: &mut [Sort]) -> Result<()> {
        keys.iter_mut()
            .try_for_each(|key| self.compare([&mut key.expr]))
    }

    /// Replaces JSON operands with the strings that they hold.
    fn use_content<'a>(&self, operands: impl IntoIterator<Item = &'a mut Expr>) -> Result<()> {
        for operand in operands {
            if self.type_of(operand) == JSON {
                self.convert(operand, &DataType::Utf8)?;
            }
        }
        Ok(())
    }

    /// Coerces the direct operands of one expression.
    fn coerce(&self, expr: &mut Expr) -> Result<()> {
        use Operator::{Eq, Gt, GtEq, IsDistinctFrom, IsNotDistinctFrom, Lt, LtEq, NotEq};
        match expr {
            Expr::BinaryExpr(binary)
                if matches!(binary.op, Eq | NotEq | IsDistinctFrom | IsNotDistinctFrom) =>
            {
                self.equate([&mut *binary.left, &mut *binary.right])
            }
            Expr::BinaryExpr(binary) if matches!(binary.op, Lt | LtEq | Gt | GtEq) => {
                self.compare([&mut *binary.left, &mut *binary.right])
            }
            Expr::BinaryExpr(binary) => self.use_content([&mut *binary.left, &mut *binary.right]),
            Expr::Between(between) => {
                self.compare([&mut *between.expr, &mut *between.low, &mut *between.high])
            }
            Expr::InList(test) => self.equate(test.list.iter_mut().chain([&mut *test.expr])),
            Expr::InSubquery(test) => {
                self.compare_with_subquery(&mut test.expr, &mut test.subquery.subquery)
            }
            Expr::SetComparison(test) => {
                self.compare_with_subquery(&mut test.expr, &mut test.subquery.subquery)
            }
            Expr::Like(like) => self.use_content([&mut *like.expr, &mut *like.pattern]),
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
                let result_type = self.unify(&mut results)?;

                // The optimizer turns a boolean CASE into AND and OR, which evaluate every branch.
                // If a branch calls a function, which may fail, compute the result as an integer
                // instead.
                let calls_function = |result: &Expr| {
                    result
                        .exists(|node| Ok(matches!(node, Expr::ScalarFunction(_))))
                        .unwrap_or(true)
                };
                if result_type == Some(DataType::Boolean)
                    && results.iter().any(|result| calls_function(result))
                {
                    for result in results {
                        *result = cast(std::mem::take(result), DataType::Int8);
                    }
                    *expr = cast(std::mem::take(expr), DataType::Boolean);
                }
                Ok(())
            }
            Expr::ScalarFunction(call) => self.coerce_arguments(call),
            Expr::AggregateFunction(call) => self.coerce_aggregate(call),
            Expr::GroupingSet(sets) => {
                let keys = sets.distinct_expr();
                if keys.iter().any(|key| self.type_of(key) == JSON) {
                    unordered_json()
                } else if keys.iter().any(|key| self.is_interval(key)) {
                    not_impl_err!("intervals in grouping sets")
                } else {
                    Ok(())
                }
            }
            Expr::WindowFunction(call) => self.coerce_window(call),
            _ => Ok(()),
        }
    }

    fn coerce_aggregate(&self, call: &mut AggregateFunction) -> Result<()> {
        let name = call.func.name();
        let params = &mut call.params;

        // Normalize the arguments of `count(DISTINCT x)`, so that equal values count once. Other
        // aggregates return their arguments, so normalizing would change their results.
        if name == "count" && params.distinct {
            for argument in &mut params.args {
                self.normalize(argument);
            }
        } else if params.distinct
            && params
                .args
                .iter()
                .any(|argument| self.is_interval(argument))
        {
            return not_impl_err!("{name}(DISTINCT) of intervals; use a subquery");
        }

        if name == "array_agg" && params.args.iter().any(|argument| self.is_array(argument)) {
            return not_impl_err!("multidimensional arrays; use json_agg");
        }
        if name == "string_agg" {
            self.use_content(&mut params.args)?;
        }
        self.order(&mut params.order_by)
    }

    fn is_array(&self, expr: &Expr) -> bool {
        Type::of(&self.type_of(expr)) == Type::Array
    }

    fn is_interval(&self, expr: &Expr) -> bool {
        matches!(self.type_of(expr), DataType::Interval(_))
    }

    fn coerce_window(&self, call: &mut WindowFunction) -> Result<()> {
        let params = &mut call.params;
        match (call.fun.name(), &mut params.args[..]) {
            // The default of `lag(value, offset, default)` is an alternative to the value.
            ("lag" | "lead", [value, _, default]) => drop(self.unify(&mut [value, default])?),
            // If the start of the frame moves, DataFusion subtracts the values that leave the
            // frame, which accumulates rounding errors. `sliding` has aggregates that avoid this.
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

        for key in &mut params.partition_by {
            self.normalize(key);
        }
        self.order(&mut params.order_by)
    }

    /// Makes `value` comparable with the single column of a subquery.
    fn compare_with_subquery(
        &self,
        value: &mut Expr,
        subquery: &mut Arc<LogicalPlan>,
    ) -> Result<()> {
        let [column] = &subquery.schema().columns()[..] else {
            return Ok(());
        };

        // The subquery's column has no type in this scope. So convert a stand-in for it: an outer
        // reference, which carries its own type.
        let placeholder =
            Expr::OuterReferenceColumn(Arc::clone(subquery.schema().field(0)), column.clone());
        let mut converted = placeholder.clone();
        self.compare([value, &mut converted])?;

        // If the stand-in was converted, apply the same conversion inside the subquery.
        if converted != placeholder {
            let resolved = converted.transform_up(|node| {
                Ok(Transformed::yes(if node == placeholder {
                    column.clone().into()
                } else {
                    node
                }))
            })?;
            *subquery = project(subquery, vec![resolved.data])?;
        }
        Ok(())
    }

    /// Honours the UTC offset in text from records when a call combines that text with a date or a
    /// timestamp without a zone. A direct conversion of `2024-01-31T23:00:00-05:00` would ignore
    /// the offset. So the conversion goes through `timestamptz`, which gives February 1 in UTC.
    fn keep_offsets(&self, call: &mut ScalarFunction) -> Result<()> {
        let types = Vec::from_iter(call.args.iter().map(|argument| self.type_of(argument)));
        let is_local = |family: Type| matches!(family, Type::Date | Type::Timestamp);
        let with_zone = Type::Timestamptz.data_type();

        if let (ANY | ALL, [value, DataType::List(item), _]) = (call.func.name(), &types[..]) {
            // The text can be the value or the elements. Converting the value makes `timestamptz`
            // their common type.
            let item = item.data_type();
            let value_is_text =
                value.is_string() && reads_data(&call.args[0]) && is_local(Type::of(item));
            let items_are_text =
                item.is_string() && reads_data(&call.args[1]) && is_local(Type::of(value));
            if value_is_text || items_are_text {
                self.convert(&mut call.args[0], &with_zone)?;
            }
        } else if let Some(function) = call.func.inner().downcast_ref::<Function>()
            && types.iter().map(Type::of).any(is_local)
        {
            for (index, argument) in call.args.iter_mut().enumerate() {
                if types[index].is_string()
                    && reads_data(argument)
                    && let Some(to) = function.parameter_type(&types, index)
                    && is_local(to)
                {
                    self.convert(argument, &with_zone)?;
                    self.convert(argument, &to.data_type())?;
                }
            }
        }
        Ok(())
    }

    /// Coerces the arguments of a scalar function.
    fn coerce_arguments(&self, call: &mut ScalarFunction) -> Result<()> {
        self.keep_offsets(call)?;

        let name = call.func.name();
        if SORTING.contains(&name)
            && call
                .args
                .iter()
                .any(|argument| holds_json(&self.type_of(argument)))
        {
            return unordered_json();
        }
        if name == "make_array" && call.args.iter().any(|argument| self.is_array(argument)) {
            return not_impl_err!("multidimensional arrays; use json_build_array");
        }

        // Guard the conversion to text of JSON that is not explicit. For the string `"a"`, the user
        // could want `a` or `"a"`. `#no_string` fails on a string, and tells the user how to
        // choose.
        let makes_text = match (name, &call.args[..]) {
            (CAST | TRY_CAST, [_, to]) => Type::of(&self.type_of(to)) == Type::Text,
            _ => matches!(name, "concat" | "concat_ws" | "format"),
        };
        for operand in &mut call.args {
            if makes_text && self.type_of(operand) == JSON && !is_explicit_json(operand) {
                *operand = invoke("#no_string", vec![std::mem::take(operand)]);
            }
        }

        let compares = COMPARING_CHOICES.contains(&name);
        if !compares && !CHOICES.contains(&name) {
            // This dialect's functions convert their arguments themselves.
            if find(name).is_some() || PASS_JSON.contains(&name) {
                return Ok(());
            }
            return self.use_content(&mut call.args);
        }

        match self.unify(&mut Vec::from_iter(&mut call.args))? {
            Some(JSON) if compares => unordered_json(),
            Some(DataType::Interval(_)) if compares => {
                not_impl_err!("{name} of intervals; use CASE")
            }
            _ => Ok(()),
        }
    }
}
