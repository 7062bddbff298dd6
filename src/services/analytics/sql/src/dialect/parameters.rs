//! Inference of the types of a statement's parameters (`$1`, `$2` and so on) from their uses.
//!
//! A PostgreSQL client may prepare a statement without declaring the types, and then ask for them
//! with `Describe`. [`infer_parameter_types`] walks the statement's plan and takes each type from
//! the parameter's context. For example, in `WHERE price > $1`, `$1` gets the type of `price`.

use std::collections::BTreeMap;

use datafusion::arrow::datatypes::DataType;
use datafusion::common::tree_node::{TreeNode as _, TreeNodeRecursion};
use datafusion::common::{DFSchema, Result};
use datafusion::logical_expr::utils::merge_schema;
use datafusion::logical_expr::{Expr, ExprSchemable as _, LogicalPlan};

use super::conversions::{ALL, ANY, CAST, COERCE, TRY_CAST};
use super::function::Function;
use super::value::Type;

/// Returns the type of each placeholder that has an evident one, by its name.
pub(crate) fn infer_parameter_types(plan: &LogicalPlan) -> Result<BTreeMap<String, DataType>> {
    let mut types = BTreeMap::new();
    plan.apply_with_subqueries(|node| {
        let schema = merge_schema(&node.inputs());
        node.apply_expressions(|expr| {
            expr.apply(|expr| {
                let mut expected = expected_types(expr, &schema);
                if let LogicalPlan::Limit(_) = node {
                    expected.push((expr, DataType::Int64));
                }

                // The first use with a known type decides.
                for (operand, data_type) in expected {
                    if let Expr::Placeholder(placeholder) = operand
                        && !data_type.is_null()
                    {
                        types.entry(placeholder.id.clone()).or_insert(data_type);
                    }
                }
                Ok(TreeNodeRecursion::Continue)
            })
        })
    })?;
    Ok(types)
}

/// Returns the operands of an expression with the types that it expects.
fn expected_types<'a>(expr: &'a Expr, schema: &DFSchema) -> Vec<(&'a Expr, DataType)> {
    let type_of = |operand: &Expr| operand.get_type(schema).unwrap_or(DataType::Null);

    // Gives all operands the first type that is known among them.
    let alike = |operands: Vec<&'a Expr>| {
        let mut types = operands.iter().map(|operand| type_of(operand));
        let Some(mut known) = types.find(|data_type| !data_type.is_null()) else {
            return Vec::new();
        };

        // Use a plain `numeric` for any decimal. For example, `sum(n)` has no decimal places, but
        // the parameter in `sum(n) > $1` may have some.
        if known.is_decimal() {
            known = Type::Numeric.data_type();
        }
        operands
            .into_iter()
            .map(|operand| (operand, known.clone()))
            .collect()
    };

    match expr {
        Expr::BinaryExpr(binary) => alike(vec![&binary.left, &binary.right]),
        Expr::Between(between) => alike(vec![&between.expr, &between.low, &between.high]),
        Expr::Case(case) => {
            let results = case.when_then_expr.iter().map(|(_, then)| &**then);
            alike(results.chain(case.else_expr.as_deref()).collect())
        }
        // DataFusion has already given a type to some placeholders in comparisons.
        Expr::Placeholder(_) => vec![(expr, type_of(expr))],
        Expr::Cast(cast) => vec![(&cast.expr, type_of(expr))],
        Expr::ScalarFunction(call) => {
            let types = Vec::from_iter(call.args.iter().map(type_of));
            let function = call.func.inner().downcast_ref::<Function>();
            let expected = |index: usize| match (call.func.name(), &types[..], index) {
                (CAST | TRY_CAST | COERCE, [_, to], 0) => Some(to.clone()),
                (ANY | ALL, [_, DataType::List(item), _], 0) => Some(item.data_type().clone()),
                (ANY | ALL, [value, ..], 1) => Some(DataType::new_list(value.clone(), true)),
                ("coalesce" | "greatest" | "least" | "nullif", ..) => {
                    types.iter().find(|data_type| !data_type.is_null()).cloned()
                }
                _ => function?.parameter_type(&types, index).map(Type::data_type),
            };
            let operands = call.args.iter().enumerate();
            operands
                .filter_map(|(index, operand)| Some((operand, expected(index)?)))
                .collect()
        }
        _ => Vec::new(),
    }
}
