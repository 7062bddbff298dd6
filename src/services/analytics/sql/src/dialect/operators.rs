//! The planning of operators, subscripts and type names.
//!
//! DataFusion asks [`OperatorPlanner`] and [`PostgresTypes`] before it applies its own rules. An
//! operator is planned as a call of this dialect's function with the operator's name, so `a + b`
//! becomes `"+"(a, b)`.
//!
//! A name that starts with `#` and a letter, such as `#field`, is an internal function that users
//! do not write. (`#>` and `#>>` are PostgreSQL's own operators.) JSON is *explicit* if the query
//! has asked for it, with `::json`, `->` or a JSON function. Any other JSON comes from a field
//! whose type differs between records.

use std::sync::Arc;

use datafusion::arrow::datatypes::{DataType, Field, FieldRef};
use datafusion::common::{Column, DFSchema, Result, TableReference, not_impl_err};
use datafusion::functions::core::expr_fn::{get_field, greatest};
use datafusion::functions_nested::expr_fn::{array_element, array_slice};
use datafusion::logical_expr::planner::{
    ExprPlanner, PlannerResult, RawBinaryExpr, RawFieldAccessExpr, TypePlanner,
};
use datafusion::logical_expr::{Expr, ExprSchemable as _, GetFieldAccess, lit};
use datafusion::sql::sqlparser::ast::{
    BinaryOperator, DataType as SqlType, ExactNumberInfo, TimezoneInfo,
};
use datafusion_pg_catalog::pg_catalog::oid_type_planner::PgOidTypePlanner;
use tailwater_table::JSON;

use super::explicit_json::is_explicit_json;
use super::function::{find, invoke};
use super::json::{FIELD, FROM_ONE, PRESENT};
use super::value::{NUMERIC, Type};

/// Plans each operator for which this dialect has a function as a call of it.
#[derive(Debug)]
pub(super) struct OperatorPlanner;

impl ExprPlanner for OperatorPlanner {
    fn plan_binary_op(
        &self,
        expr: RawBinaryExpr,
        schema: &DFSchema,
    ) -> Result<PlannerResult<RawBinaryExpr>> {
        let is_list = |operand: &Expr| matches!(operand.get_type(schema), Ok(DataType::List(_)));
        let types = [&expr.left, &expr.right]
            .map(|operand| operand.get_type(schema).unwrap_or(DataType::Null));
        let has_array = types
            .iter()
            .any(|data_type| Type::of(data_type) == Type::Array);
        let planned = |name, operands| Ok(PlannerResult::Planned(invoke(name, operands)));

        // First handle the operators whose meaning depends on whether an operand is JSON, a struct
        // or an array.
        let name = expr.op.to_string();
        match (name.as_str(), &types) {
            // Without an array operand, `@>` and `<@` are the containment tests of JSON.
            ("@>", _) if !has_array => return planned("#contains", vec![expr.left, expr.right]),
            ("<@", _) if !has_array => return planned("#contains", vec![expr.right, expr.left]),
            ("||", [JSON, JSON]) => {
                return not_impl_err!("|| of two JSON values; use #>> '{{}}' for their text");
            }
            ("?" | "?|" | "?&", [DataType::Struct(_), _]) => {
                return not_impl_err!(
                    "{name} on a struct, which always has all its fields; use IS NOT NULL, or \
                     _value->'column' {name} ..."
                );
            }
            // A struct has a null for each field that its record lacks. `#present` turns that JSON
            // null into SQL's null, which is what `->` returns for a missing member.
            ("->" | "#>", [DataType::Struct(_), _]) => {
                return planned(PRESENT, vec![invoke(&name, vec![expr.left, expr.right])]);
            }
            _ => {}
        }

        // Any other operator becomes a call if this dialect defines it. DataFusion concatenates
        // lists itself.
        Ok(match find(&name) {
            Some(_)
                if expr.op == BinaryOperator::StringConcat
                    && (is_list(&expr.left) || is_list(&expr.right)) =>
            {
                PlannerResult::Original(expr)
            }
            Some(function) => PlannerResult::Planned(function.call(vec![expr.left, expr.right])),
            None => PlannerResult::Original(expr),
        })
    }

    /// Plans `x.name`, `x[i]` and `x[a:b]` for JSON and lists. As in PostgreSQL, a list's subscript
    /// below 1 finds nothing. DataFusion would count a negative subscript from the end.
    fn plan_field_access(
        &self,
        access: RawFieldAccessExpr,
        schema: &DFSchema,
    ) -> Result<PlannerResult<RawFieldAccessExpr>> {
        let at_least = |index: &Expr, min: i64| match index.as_literal() {
            Some(value) if *value >= min.into() => index.clone(),
            _ => greatest(vec![index.clone(), lit(min)]),
        };

        let parent = access.expr.clone();
        Ok(PlannerResult::Planned(
            match (parent.get_type(schema), &access.field_access) {
                (Ok(JSON), GetFieldAccess::NamedStructField { name }) => {
                    let function = if is_explicit_json(&parent) {
                        "->"
                    } else {
                        FIELD
                    };
                    invoke(function, vec![parent, lit(name.clone())])
                }
                (Ok(JSON), GetFieldAccess::ListIndex { key }) if is_explicit_json(&parent) => {
                    invoke("->", vec![parent, *key.clone()])
                }
                // Count from 1 in JSON that is not explicit. The same field is a list or JSON
                // depending on the topic's records, and `x[1]` must mean the same in both cases.
                (Ok(JSON), GetFieldAccess::ListIndex { key }) => {
                    invoke(FIELD, vec![parent, invoke(FROM_ONE, vec![*key.clone()])])
                }
                (Ok(DataType::List(_)), GetFieldAccess::ListIndex { key }) => {
                    array_element(parent, at_least(key, 0))
                }
                // Use this dialect's `#slice` where possible. When DataFusion's slice is null, it
                // still has a hidden element, which `array_append` would expose.
                (
                    Ok(list),
                    GetFieldAccess::ListRange {
                        start,
                        stop,
                        stride,
                    },
                ) if Type::of(&list) == Type::Array && **stride == lit(1_i64) => {
                    invoke("#slice", vec![parent, *start.clone(), *stop.clone()])
                }
                (
                    Ok(DataType::List(_)),
                    GetFieldAccess::ListRange {
                        start,
                        stop,
                        stride,
                    },
                ) => {
                    let unless_null = |index: &Expr, min| {
                        datafusion::logical_expr::when(
                            index.clone().is_not_null(),
                            at_least(index, min),
                        )
                        .end()
                    };
                    array_slice(
                        parent,
                        unless_null(start, 1)?,
                        unless_null(stop, 0)?,
                        Some(*stride.clone()),
                    )
                }
                _ => return Ok(PlannerResult::Original(access)),
            },
        ))
    }

    /// Plans `column.a.b`, in which each step reads a field of a struct or a member of JSON.
    fn plan_compound_identifier(
        &self,
        field: &Field,
        qualifier: Option<&TableReference>,
        names: &[String],
    ) -> Result<PlannerResult<Vec<Expr>>> {
        let schema = DFSchema::new_with_metadata(
            vec![(qualifier.cloned(), field.clone().into())],
            Default::default(),
        )?;

        let mut expr = Expr::Column(Column::from((qualifier, field)));
        for name in names {
            expr = match expr.get_type(&schema) {
                Ok(JSON) => invoke(FIELD, vec![expr, lit(name)]),
                _ => get_field(expr, name.as_str()),
            };
        }
        Ok(PlannerResult::Planned(expr))
    }
}

/// Plans the type names that mean something else to DataFusion, and those of `pg_catalog`.
#[derive(Debug)]
pub(super) struct PostgresTypes;

impl TypePlanner for PostgresTypes {
    fn plan_type_field(&self, sql_type: &SqlType) -> Result<Option<FieldRef>> {
        let data_type = match sql_type {
            // `float(p)` is a real for up to 24 bits of precision.
            SqlType::Float(ExactNumberInfo::Precision(..=24)) => DataType::Float32,
            SqlType::Float(_) => DataType::Float64,
            SqlType::Numeric(ExactNumberInfo::None) | SqlType::Decimal(ExactNumberInfo::None) => {
                NUMERIC
            }
            SqlType::JSON | SqlType::JSONB => JSON,
            SqlType::CharacterVarying(_) => DataType::Utf8,
            // Times have microseconds, so only the default precision, 6, is supported.
            SqlType::Timestamp(
                None | Some(6),
                TimezoneInfo::None | TimezoneInfo::WithoutTimeZone,
            ) => Type::Timestamp.data_type(),
            SqlType::Timestamp(None | Some(6), _) => Type::Timestamptz.data_type(),
            SqlType::Time(None | Some(6), TimezoneInfo::None | TimezoneInfo::WithoutTimeZone) => {
                Type::Time.data_type()
            }
            SqlType::Timestamp(..) => return not_impl_err!("the type {sql_type}; use date_trunc"),
            SqlType::Char(Some(_)) => {
                return not_impl_err!("the type {sql_type}; use varchar or text");
            }
            _ => return PgOidTypePlanner.plan_type_field(sql_type),
        };
        Ok(Some(Arc::new(Field::new("", data_type, true))))
    }
}
