//! Limits on nested types. `(a, a)` doubles the size of a type, and the planner compares and hashes types all the time.

use datafusion::arrow::datatypes::{DataType, FieldRef};
use datafusion::common::{Result, not_impl_err};
use datafusion::logical_expr::planner::TypePlanner;
use datafusion::sql::sqlparser::ast::{self, ArrayElemTypeDef};
use datafusion_pg_catalog::pg_catalog::oid_type_planner::PgOidTypePlanner;

use super::{NAME_BYTES_MAX, check_count};

const TYPE_DEPTH_MAX: usize = 16;
const TYPE_FIELDS_MAX: usize = 2000;

/// Checks the depth and the number of fields of a type that a query builds.
pub(super) fn check_type(data_type: &DataType) -> Result<()> {
    let (mut pending, mut fields) = (vec![(data_type, 0)], 0);
    while let Some((data_type, depth)) = pending.pop() {
        fields += 1;
        check_count(fields, TYPE_FIELDS_MAX, "fields in a type")?;
        check_count(depth, TYPE_DEPTH_MAX, "levels in a type")?;
        match data_type {
            DataType::Struct(children) => {
                for child in children {
                    check_count(child.name().len(), NAME_BYTES_MAX, "bytes in a name")?;
                    pending.push((child.data_type(), depth + 1));
                }
            }
            DataType::List(child) | DataType::Map(child, _) => {
                pending.push((child.data_type(), depth + 1))
            }
            _ => {}
        }
    }
    Ok(())
}

/// A planner that checks the types of casts.
#[derive(Debug)]
pub(crate) struct BoundedTypePlanner;

impl TypePlanner for BoundedTypePlanner {
    fn plan_type_field(&self, sql_type: &ast::DataType) -> Result<Option<FieldRef>> {
        let (mut element, mut depth) = (sql_type, 0);
        while let ast::DataType::Array(array) = element {
            // With a fixed size, even a null value can be huge.
            let (ArrayElemTypeDef::SquareBracket(inner, None)
            | ArrayElemTypeDef::AngleBracket(inner)) = array
            else {
                return not_impl_err!("array types with a fixed size or without an element type");
            };
            (element, depth) = (inner, depth + 1);
        }
        check_count(depth, TYPE_DEPTH_MAX, "levels in a type")?;
        PgOidTypePlanner.plan_type_field(sql_type)
    }
}
