//! The types of a statement's parameters, from the places where they are used.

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
    let type_of = |it: &Expr| it.get_type(schema).unwrap_or(DataType::Null);
    let alike = |operands: Vec<&'a Expr>| {
        let known = operands
            .iter()
            .map(|it| type_of(it))
            .find(|it| !it.is_null());
        // A sum's type has no decimal places, but what it is compared with may.
        let known = known.map(|it| {
            if it.is_decimal() {
                Type::Numeric.data_type()
            } else {
                it
            }
        });
        operands
            .into_iter()
            .filter_map(|it| Some((it, known.clone()?)))
            .collect()
    };
    match expr {
        Expr::BinaryExpr(it) => alike(vec![&it.left, &it.right]),
        Expr::Between(it) => alike(vec![&it.expr, &it.low, &it.high]),
        Expr::Case(it) => alike(
            it.when_then_expr
                .iter()
                .map(|it| &*it.1)
                .chain(it.else_expr.as_deref())
                .collect(),
        ),
        // DataFusion infers these from comparisons.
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
                    types.iter().find(|it| !it.is_null()).cloned()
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
