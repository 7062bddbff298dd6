//! Compatibility with the queries by which PostgreSQL drivers and tools inspect a database.
//!
//! Clients such as asyncpg, SQLAlchemy and Grafana send fixed queries of `pg_catalog` that
//! DataFusion cannot plan. Before planning, [`substitute`] replaces one such query as a whole, and
//! [`rewrite`] replaces parts of others with equivalent SQL. [`define_functions`] adds the
//! functions that these queries call.

use std::ops::ControlFlow;

use datafusion::common::{Result, not_impl_err};
use datafusion::sql::sqlparser::ast::{
    BinaryOperator, CastKind, DataType, Expr, Query, SelectItem, SetExpr, Statement, TableFactor,
    Value as Literal, visit_expressions_mut,
};
use pgwire::api::Type;

use super::information_schema::standard_name;
use super::{PG_CATALOG, plain_name};
use crate::catalog::SCHEMA;
use crate::dialect::{Functions, Json, Text, Value, call};
use crate::postgres::Settings;

/// The functions that return comments, indexes and sequences, none of which exist.
const NULL_FUNCTIONS: [&str; 5] = [
    "col_description",
    "obj_description",
    "shobj_description",
    "pg_get_indexdef",
    "pg_get_serial_sequence",
];
/// The system tables for defaults, collations and sequences. A topic's columns have none of these,
/// so a lookup in these tables is always null.
const UNREFERENCED_TABLES: [&str; 3] = ["pg_attrdef", "pg_collation", "pg_sequence"];
/// PostgreSQL's built-in types have lower object IDs.
const BUILT_IN_OIDS_END: u32 = 10_000;

/// The replacement of asyncpg's recursive query for types. All types here are scalars or arrays of
/// scalars.
const TYPE_QUERY: &str = "\
    SELECT t.oid, 'pg_catalog' AS ns, t.typname AS name, t.typtype::bytea AS kind, NULL::int AS \
                          basetype, t.typelem AS elemtype, t.typdelim::bytea AS elemdelim, \
                          NULL::int AS range_subtype, NULL AS attrtypoids, NULL AS attrnames, 0 \
                          AS depth, NULL AS basetype_name, format_type(t.typelem, -1) AS \
                          elemtype_name, NULL AS range_subtype_name FROM pg_catalog.pg_type t \
                          WHERE t.oid = ANY($1::oid[])";

/// Returns the text to plan for a client's statement.
pub(crate) fn substitute(sql: &str) -> &str {
    if sql
        .trim_start()
        .starts_with("WITH RECURSIVE typeinfo_tree(")
        && sql.contains("pg_catalog.pg_type")
    {
        TYPE_QUERY
    } else {
        sql
    }
}

/// Rewrites the expressions of clients' catalog queries that DataFusion cannot plan.
pub(crate) fn rewrite(statement: &mut Statement) {
    let _ = visit_expressions_mut(statement, |expr| {
        if let Some(rewritten) = rewrite_expr(expr) {
            *expr = rewritten;
        }
        ControlFlow::<()>::Continue(())
    });
}

/// Returns the replacement of an expression. Returns `None` if the expression stays, possibly after
/// a change in place.
fn rewrite_expr(expr: &mut Expr) -> Option<Expr> {
    let null = |data_type| Expr::Cast {
        kind: CastKind::Cast,
        expr: Expr::value(Literal::Null).into(),
        data_type,
        array: false,
        format: None,
    };

    Some(match expr {
        // The JDBC driver writes `=` as `OPERATOR(pg_catalog.=)`, and `LIKE` as
        // `OPERATOR(pg_catalog.~~)`.
        Expr::BinaryOp {
            left,
            op: BinaryOperator::PGCustomBinaryOperator(name),
            right,
        } => {
            let left = left.clone();
            let right = right.clone();
            match name.iter().map(String::as_str).collect::<Vec<_>>()[..] {
                [PG_CATALOG, "="] => Expr::BinaryOp {
                    left,
                    op: BinaryOperator::Eq,
                    right,
                },
                [PG_CATALOG, "~~"] => Expr::Like {
                    negated: false,
                    any: false,
                    expr: left,
                    pattern: right,
                    escape_char: None,
                },
                _ => return None,
            }
        }
        Expr::Function(function)
            if NULL_FUNCTIONS
                .contains(&plain_name(&function.name).trim_start_matches("pg_catalog.")) =>
        {
            null(DataType::Text)
        }
        // Grafana lists the schemas of the search path.
        Expr::InSubquery {
            expr,
            subquery,
            negated,
        } if lists_search_path(subquery) => Expr::InList {
            expr: expr.clone(),
            list: vec![Expr::value(Literal::SingleQuotedString(SCHEMA.to_owned()))],
            negated: *negated,
        },
        // SQLAlchemy looks up the details of each column with subqueries that refer to the outer
        // `pg_attribute`. DataFusion supports such a correlated subquery only if it has an
        // aggregate, so replace the subquery with null or add an aggregate.
        Expr::Subquery(subquery) => {
            let SetExpr::Select(select) = &mut *subquery.body else {
                return None;
            };
            let TableFactor::Table { name, .. } = &select.from.first()?.relation else {
                return None;
            };
            let table = plain_name(name);
            let filter = select.selection.as_ref()?.to_string();
            let table = table.strip_prefix("pg_catalog.")?;
            if !filter.contains("pg_catalog.pg_attribute.") {
                return None;
            }

            match &mut select.projection[..] {
                _ if UNREFERENCED_TABLES.contains(&table) => null(DataType::Text),
                // The lookup of a type finds at most one row, so `max` does not change it.
                [SelectItem::UnnamedExpr(column @ Expr::CompoundIdentifier(_))]
                    if filter.starts_with("pg_catalog.pg_type.oid = ") =>
                {
                    *column = call("max", [column.clone()]);
                    return None;
                }
                _ => return None,
            }
        }
        _ => return None,
    })
}

/// Recognizes Grafana's subquery for the schemas in the search path.
fn lists_search_path(query: &Query) -> bool {
    let text = query.to_string().to_lowercase();
    text.starts_with("select case when trim(s[i]) = '\"$user\"'")
        && text.contains("current_setting('search_path')")
}

pub(crate) fn define_functions(functions: &mut Functions) {
    functions.add("current_setting", |name: Text| -> Result<String> {
        Ok(Settings::get_fixed(&name)?.to_owned())
    });
    functions.add(
        "current_setting",
        |name: Text, is_optional: bool| -> Result<Option<String>> {
            match Settings::get_fixed(&name) {
                // The second argument excuses only a setting that does not exist.
                Err(_) if is_optional && Settings::default().get(&name).is_err() => Ok(None),
                value => Ok(Some(value?.to_owned())),
            }
        },
    );

    // `set_config` changes nothing, and returns the setting's fixed value.
    functions.add(
        "set_config",
        |name: Text, _: Text, _: bool| -> Result<String> {
            Ok(Settings::get_fixed(&name)?.to_owned())
        },
    );

    functions.add("pg_advisory_unlock_all", String::new);
    functions.add("to_regtype", |name: Text| {
        let mut types = (0..BUILT_IN_OIDS_END).filter_map(Type::from_oid);
        types
            .find(|pg_type| [pg_type.name(), standard_name(pg_type)].contains(&&*name))
            .map(|pg_type| i64::from(pg_type.oid()))
    });

    // A caller sees only the tables that it may read. So it has the privileges for reading on every
    // table that it can ask about, and no others.
    for name in [
        "has_table_privilege",
        "has_any_column_privilege",
        "has_schema_privilege",
    ] {
        functions.add_variadic(name, |arguments| {
            let privileges = arguments[arguments.len() - 1].to_string().to_lowercase();
            privileges
                .split(',')
                .any(|privilege| matches!(privilege.trim(), "select" | "usage"))
        });
    }

    // Clients call these two functions on the rows of `pg_index`, which is always empty. So the
    // functions must exist for planning, but are never evaluated there.
    functions.add("generate_subscripts", |_: Value, _: i64| -> Result<i64> {
        not_impl_err!("generate_subscripts")
    });
    functions.add("_pg_expandarray", |_: Value| -> Result<Json> {
        not_impl_err!("_pg_expandarray")
    });
}
