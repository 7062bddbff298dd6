//! Limits on the syntax tree, which bound the work of the planner.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use datafusion::sql::sqlparser::ast::{
    BinaryOperator, Expr, GroupByExpr, Query, Select, SelectItem, Statement, TableFactor, Visit,
    Visitor, visit_expressions,
};

use super::{NAME_BYTES_MAX, check_count};
use crate::error::{QueryError, QueryResult};

const DEPTH_MAX: usize = 256;
/// The planner simplifies the arguments of table functions before their expanded size can be checked.
const TABLE_ARGUMENT_DEPTH_MAX: usize = 8;
const RELATIONS_MAX: usize = 256;
const CALLS_MAX: usize = 1000;
const EXPRESSIONS_MAX: usize = 50_000;
const CUBE_COLUMNS_MAX: usize = 8;
const WILDCARDS_MAX: usize = 32;
const COPIED_BYTES_MAX: usize = 1 << 20;

/// Checks the size of a statement, counting a common table expression at each use. Returns its number of function calls.
pub(crate) fn check_syntax(statement: &Statement) -> QueryResult<usize> {
    let mut counter = SyntaxCounter::default();
    match statement.visit(&mut counter) {
        ControlFlow::Continue(()) => Ok(counter.size.calls),
        ControlFlow::Break(error) => Err(error),
    }
}

#[derive(Clone, Copy, Default)]
struct SyntaxSize {
    relations: usize,
    calls: usize,
    expressions: usize,
}

impl SyntaxSize {
    fn add(&mut self, other: Self) {
        self.relations += other.relations;
        self.calls += other.calls;
        self.expressions += other.expressions;
    }
}

#[derive(Default)]
struct SyntaxCounter {
    depth: usize,
    copied_bytes: usize,
    /// The depth of each enclosing call of a table function.
    table_calls: Vec<usize>,
    /// The size so far of the innermost query, and of those around it.
    size: SyntaxSize,
    outer_sizes: Vec<SyntaxSize>,
    /// The names of common table expressions, by the address of their query.
    cte_names: BTreeMap<*const Query, String>,
    cte_sizes: BTreeMap<String, SyntaxSize>,
}

impl SyntaxCounter {
    fn check(&self) -> ControlFlow<QueryError> {
        limit(self.depth, DEPTH_MAX, "levels of expressions")?;
        let argument_depth = self
            .table_calls
            .first()
            .map_or(0, |depth| self.depth - depth);
        limit(
            argument_depth,
            TABLE_ARGUMENT_DEPTH_MAX,
            "levels in the argument of a table function",
        )?;
        limit(self.size.relations, RELATIONS_MAX, "tables and subqueries")?;
        limit(self.size.calls, CALLS_MAX, "function calls")?;
        limit(self.size.expressions, EXPRESSIONS_MAX, "expressions")
    }
}

/// Returns the depth that an expression counts as. Nesting some kinds makes the planner's work grow exponentially.
fn levels(expr: &Expr) -> usize {
    match expr {
        Expr::AnyOp { .. } | Expr::AllOp { .. } => DEPTH_MAX / 4,
        Expr::Subquery(_) | Expr::InSubquery { .. } | Expr::Exists { .. } => DEPTH_MAX / 8,
        // Finding the type of these visits their operands twice.
        Expr::BinaryOp {
            op: BinaryOperator::Arrow | BinaryOperator::LongArrow | BinaryOperator::Question,
            ..
        }
        | Expr::Case { .. }
        | Expr::Between { .. }
        | Expr::InList { .. }
        | Expr::Like { .. }
        | Expr::ILike { .. }
        | Expr::SimilarTo { .. } => DEPTH_MAX / 16,
        _ => 1,
    }
}

/// Returns the size of the SQL that the planner copies for references to aliases, positions and named windows.
fn copied_bytes(select: &Select) -> usize {
    let mut definitions = BTreeMap::<String, usize>::new();
    let mut longest = 0;
    for item in &select.projection {
        let bytes = item.to_string().len();
        longest = bytes.max(longest);
        if let SelectItem::ExprWithAlias { alias, .. } = item {
            *definitions.entry(alias.value.to_lowercase()).or_default() += bytes;
        }
    }
    let window_bytes: usize = select
        .named_window
        .iter()
        .map(|window| window.to_string().len())
        .sum();
    let mut bytes = window_bytes * select.named_window.len();
    let _ = visit_expressions(select, |expr| {
        bytes += match expr {
            Expr::Identifier(name) => definitions
                .get(&name.value.to_lowercase())
                .map_or(0, |bytes| bytes + window_bytes),
            Expr::Function(call) if call.over.is_some() => window_bytes,
            _ => 0,
        };
        ControlFlow::<()>::Continue(())
    });
    if let GroupByExpr::Expressions(keys, _) = &select.group_by {
        let position = |key: &Expr| {
            key.to_string()
                .trim_matches(['(', '+', ')'])
                .parse::<usize>()
                .ok()
        };
        // A wildcard shifts the positions, so any item may be the one.
        bytes += keys.iter().filter_map(position).count() * longest;
    }
    bytes
}

fn is_call(table: &TableFactor) -> bool {
    matches!(
        table,
        TableFactor::Table { args: Some(_), .. } | TableFactor::Function { .. }
    )
}

fn limit(count: usize, limit: usize, unit: &str) -> ControlFlow<QueryError> {
    check_count(count, limit, unit).map_or_else(ControlFlow::Break, ControlFlow::Continue)
}

impl Visitor for SyntaxCounter {
    type Break = QueryError;

    fn pre_visit_query(&mut self, query: &Query) -> ControlFlow<QueryError> {
        for cte in query.with.iter().flat_map(|with| &with.cte_tables) {
            self.cte_names
                .insert(&raw const *cte.query, cte.alias.name.value.to_lowercase());
        }
        self.outer_sizes.push(std::mem::take(&mut self.size));
        ControlFlow::Continue(())
    }

    fn post_visit_query(&mut self, query: &Query) -> ControlFlow<QueryError> {
        let size = std::mem::replace(&mut self.size, self.outer_sizes.pop().unwrap_or_default());
        match self.cte_names.remove(&std::ptr::from_ref(query)) {
            Some(name) => self.cte_sizes.entry(name).or_default().add(size),
            None => self.size.add(size),
        }
        self.check()
    }

    fn pre_visit_select(&mut self, _: &Select) -> ControlFlow<QueryError> {
        self.size.relations += 1;
        self.check()
    }

    fn post_visit_select(&mut self, select: &Select) -> ControlFlow<QueryError> {
        let wildcards = select.projection.iter().filter(|item| {
            matches!(
                item,
                SelectItem::Wildcard(_) | SelectItem::QualifiedWildcard(..)
            )
        });
        limit(wildcards.count(), WILDCARDS_MAX, "wildcards in a SELECT")?;
        self.copied_bytes += copied_bytes(select);
        limit(
            self.copied_bytes,
            COPIED_BYTES_MAX,
            "bytes after expanding its aliases",
        )
    }

    fn pre_visit_table_factor(&mut self, table: &TableFactor) -> ControlFlow<QueryError> {
        self.size.relations += 1;
        self.table_calls
            .extend(is_call(table).then_some(self.depth));
        // An alias can also be a string, which the check of the tokens does not cover.
        if let TableFactor::Table {
            alias: Some(alias), ..
        }
        | TableFactor::Derived {
            alias: Some(alias), ..
        } = table
        {
            limit(alias.name.value.len(), NAME_BYTES_MAX, "bytes in a name")?;
        }
        if let TableFactor::Table { name, .. } = table {
            // DataFusion matches `a.b` with an expression named "a.b".
            let parts: Vec<_> = name
                .0
                .iter()
                .filter_map(|part| Some(part.as_ident()?.value.to_lowercase()))
                .collect();
            self.size.add(
                self.cte_sizes
                    .get(&parts.join("."))
                    .copied()
                    .unwrap_or_default(),
            );
        }
        self.check()
    }

    fn post_visit_table_factor(&mut self, table: &TableFactor) -> ControlFlow<QueryError> {
        self.table_calls.pop_if(|_| is_call(table));
        ControlFlow::Continue(())
    }

    fn pre_visit_expr(&mut self, expr: &Expr) -> ControlFlow<QueryError> {
        self.depth += levels(expr);
        self.size.expressions += 1;
        match expr {
            Expr::Function(_)
            | Expr::Array(_)
            | Expr::Overlay { .. }
            | Expr::BinaryOp {
                op: BinaryOperator::StringConcat,
                ..
            } => self.size.calls += 1,
            Expr::Cube(columns) => limit(columns.len(), CUBE_COLUMNS_MAX, "columns in a CUBE")?,
            Expr::Rollup(columns) => self.size.expressions += columns.len().pow(2),
            Expr::CompoundFieldAccess { access_chain, .. } => {
                limit(access_chain.len(), DEPTH_MAX, "levels of expressions")?
            }
            _ => {}
        }
        self.check()
    }

    fn post_visit_expr(&mut self, expr: &Expr) -> ControlFlow<QueryError> {
        self.depth -= levels(expr);
        ControlFlow::Continue(())
    }
}
