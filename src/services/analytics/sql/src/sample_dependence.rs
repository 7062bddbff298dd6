//! The ways in which a record outside a topic's sample can change what a valid statement means.
//!
//! A table's columns are inferred from a sample, so another record may have a new field, or a
//! fraction in an integer column. [`FieldReferences`] collects what a statement depends on. A
//! *bare* name is one without a table, such as `n` instead of `t.n`. There are two cases:
//!
//! - A new field adds a column to `*`, makes a bare name in a join ambiguous, or takes precedence
//!   over an alias in `GROUP BY`. The result changes only if the query reads that record, so the
//!   scans look for such fields.
//! - A new field hides an outer column of the same name in a subquery, or adds a condition to a
//!   natural join. A fraction makes `/` stop rounding. These changes affect all rows, so the
//!   planner first *examines* the whole topic: it reads all records to find their types.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

use datafusion::catalog::TableProvider as _;
use datafusion::common::Result;
use datafusion::common::tree_node::{TreeNode as _, TreeNodeRecursion};
use datafusion::datasource::source_as_provider;
use datafusion::logical_expr::utils::merge_schema;
use datafusion::logical_expr::{self, ExprSchemable as _, LogicalPlan, Operator};
use datafusion::sql::sqlparser::ast::{
    BinaryOperator, Expr, OrderByKind, Query, Select, SelectItem, Statement, Visit as _, Visitor,
};
use tailwater_analytics_api::ColumnChanges;

use crate::dialect::normalized;
use crate::tables::{RecordSelection, TopicTable};

/// The parts of a statement whose meaning depends on the fields that its tables have.
#[derive(Debug, Default)]
pub(crate) struct FieldReferences {
    pub(crate) has_wildcard: bool,
    /// How often each name occurs without a table, where it could mean a field.
    bare_names: BTreeMap<String, usize>,
    /// The bare names that occur in subqueries.
    names_in_subqueries: BTreeSet<String>,
    /// The last part of each name, in lower case.
    last_names: BTreeSet<String>,
    has_natural_join: bool,
    has_division: bool,
    /// The number of queries that enclose the node being visited.
    depth: usize,
}

impl Visitor for FieldReferences {
    type Break = ();

    fn pre_visit_query(&mut self, _: &Query) -> ControlFlow<()> {
        self.depth += 1;
        ControlFlow::Continue(())
    }

    fn post_visit_query(&mut self, query: &Query) -> ControlFlow<()> {
        self.depth -= 1;

        // In `SELECT a + 1 AS b ... ORDER BY b`, `b` means the alias even if a field `b` turns up.
        // So do not count that use of the name.
        if let Some(select) = query.body.as_select()
            && let Some(order_by) = &query.order_by
            && let OrderByKind::Expressions(keys) = &order_by.kind
        {
            for key in keys {
                let Expr::Identifier(name) = &key.expr else {
                    continue;
                };
                let is_alias = select.projection.iter().any(
                    |item| matches!(item, SelectItem::ExprWithAlias { alias, .. } if alias == name),
                );
                if is_alias && let Some(count) = self.bare_names.get_mut(&normalized(name)) {
                    *count -= 1;
                }
            }
        }
        ControlFlow::Continue(())
    }

    fn pre_visit_select(&mut self, select: &Select) -> ControlFlow<()> {
        let mut items = select.projection.iter();
        self.has_wildcard |= items.any(|item| {
            matches!(
                item,
                SelectItem::Wildcard(_) | SelectItem::QualifiedWildcard(..)
            )
        });
        ControlFlow::Continue(())
    }

    fn pre_visit_expr(&mut self, expr: &Expr) -> ControlFlow<()> {
        match expr {
            Expr::CompoundIdentifier(parts) => self
                .last_names
                .extend(parts.last().map(|last| last.value.to_lowercase())),
            Expr::Identifier(name) => {
                self.last_names.insert(name.value.to_lowercase());
                *self.bare_names.entry(normalized(name)).or_default() += 1;
                if self.depth > 1 {
                    self.names_in_subqueries.insert(normalized(name));
                }
            }
            Expr::BinaryOp { op, .. } => self.has_division |= *op == BinaryOperator::Divide,
            _ => {}
        }
        ControlFlow::Continue(())
    }
}

impl FieldReferences {
    /// Collects the references of a statement.
    pub(crate) fn of(statement: &Statement) -> Self {
        // Searching the text also finds NATURAL inside a string literal. That is harmless: the
        // topics are then examined without need.
        let mut found = Self {
            has_natural_join: statement.to_string().contains(" NATURAL "),
            ..Self::default()
        };
        let _ = statement.visit(&mut found);
        found.bare_names.retain(|_, count| *count > 0);
        found
    }

    pub(crate) fn may_depend_on_unread_records(&self) -> bool {
        self.has_natural_join || self.has_division || !self.names_in_subqueries.is_empty()
    }

    /// Returns an error message if the statement may read one of the `unchanged` fields.
    ///
    /// In a change event from PostgreSQL, a large value that an update leaves unchanged is replaced
    /// with a placeholder. A query must not return the placeholder as data. The event has the row
    /// in its field `after`, which may be inside `payload`.
    pub(crate) fn omitted_value(&self, unchanged: &[String]) -> Option<String> {
        let field = unchanged.iter().find(|field| self.may_read(field))?;
        Some(format!(
            "an update has a placeholder for the unchanged value of {field:.100}, which latest() \
             cannot replace; select only other fields, or set REPLICA IDENTITY FULL on the source \
             table and take a new snapshot"
        ))
    }

    /// Returns a message if a continuous query may read a column that the source has changed. Such
    /// a query has fixed columns, and keeps only the values that it has already read.
    pub(crate) fn changed_column(&self, topic: &str, changes: &ColumnChanges) -> Option<String> {
        let mut removed = changes.dropped.iter().chain(changes.renamed.keys());
        let mut added = changes.renamed.values().chain(&changes.filled);
        if let Some(column) = added.find(|column| self.may_read(column)) {
            return Some(format!(
                "the table of {topic} has renamed or filled column {column:.100}, which its \
                 earlier rows lack here until `tailwater cdc snapshot` has read them again"
            ));
        }

        let column = removed.find(|column| self.may_read(column))?;
        Some(format!(
            "the table of {topic} has renamed or dropped column {column:.100}, so later rows have \
             null there; create the view again without it, and run `tailwater cdc snapshot`"
        ))
    }

    /// Returns whether the statement may read a field of the row in a change event.
    fn may_read(&self, field: &str) -> bool {
        let is_named = |name: &str| self.last_names.contains(&name.to_lowercase());
        self.has_wildcard || is_named("after") || is_named("payload") || is_named(field)
    }

    /// Returns the bare names that are not columns of `table`.
    pub(crate) fn names_missing_from(&self, table: &TopicTable) -> impl Iterator<Item = String> {
        let schema = table.schema();
        self.bare_names
            .keys()
            .filter(move |name| schema.column_with_name(name).is_none())
            .cloned()
    }

    /// Returns the tables that must be examined completely, because a new field in them would
    /// change what a name refers to. For example, in `SELECT (SELECT max(x) FROM u WHERE y = id)
    /// FROM t`, `id` means `t.id` only as long as `u` has no field `id`.
    pub(crate) fn shadowing_tables(&self, plan: &LogicalPlan) -> Result<Vec<TopicTable>> {
        if self.has_natural_join {
            return tables_of(plan);
        }

        // Find the tables in subqueries that lack a column which the subquery takes from the outer
        // query.
        let mut affected = Vec::new();
        plan.apply_with_subqueries(|node| {
            let LogicalPlan::Subquery(subquery) = node else {
                return Ok(TreeNodeRecursion::Continue);
            };
            for reference in &subquery.outer_ref_columns {
                if let logical_expr::Expr::OuterReferenceColumn(_, column) = reference
                    && self.names_in_subqueries.contains(&column.name)
                {
                    let lacks_column = |table: &TopicTable| {
                        table
                            .columns
                            .arrow()
                            .column_with_name(&column.name)
                            .is_none()
                    };
                    affected.extend(tables_of(node)?.into_iter().filter(lacks_column));
                }
            }
            Ok(TreeNodeRecursion::Continue)
        })?;
        Ok(affected)
    }
}

/// Returns the number of divisions in a plan that round, or whose type is unknown.
pub(crate) fn count_integer_divisions(plan: &LogicalPlan) -> Result<usize> {
    let mut count = 0;
    plan.apply_with_subqueries(|node| {
        node.apply_expressions(|root| {
            root.apply(|expr| {
                let is_division = match expr {
                    logical_expr::Expr::ScalarFunction(call) => call.name() == "/",
                    logical_expr::Expr::BinaryExpr(binary) => binary.op == Operator::Divide,
                    _ => false,
                };
                if is_division {
                    let result_type = expr.get_type(&merge_schema(&node.inputs())).ok();
                    if result_type.is_none_or(|data_type| data_type.is_integer()) {
                        count += 1;
                    }
                }
                Ok(TreeNodeRecursion::Continue)
            })
        })
    })?;
    Ok(count)
}

/// Returns the tables that a plan may not have read completely when it returns its first row. For
/// any other table, the scan itself finds a record with a fraction in time to restart the query.
pub(crate) fn partly_read_tables(
    plan: &LogicalPlan,
    optimized: Option<&LogicalPlan>,
) -> Result<Vec<TopicTable>> {
    let mut drained = Vec::new();
    if let Some(optimized) = optimized {
        find_drained_scans(optimized, false, &mut drained)?;
    }

    // `tables` has one entry for each scan. Remove one entry for each scan that reads its whole
    // topic first, so that a table remains if any of its scans may stop early.
    let mut tables = tables_of(plan)?;
    for scan in drained {
        if let Some(index) = tables
            .iter()
            .position(|table| table.topic.name == scan.topic.name)
        {
            tables.remove(index);
        }
    }

    tables.sort_by(|a, b| a.topic.name.cmp(&b.topic.name));
    tables.dedup_by(|a, b| a.topic.name == b.topic.name);
    Ok(tables)
}

/// Finds the *drained* scans: the scans of whole topics below a sort or an aggregate, which
/// consumes all its input before it returns a row.
fn find_drained_scans(
    node: &LogicalPlan,
    is_drained: bool,
    found: &mut Vec<TopicTable>,
) -> Result<()> {
    let is_drained = match node {
        LogicalPlan::TableScan(scan) if is_drained && scan.filters.is_empty() => {
            found.extend(
                tables_of(node)?
                    .into_iter()
                    .filter(|table| matches!(table.selection, RecordSelection::All)),
            );
            return Ok(());
        }
        LogicalPlan::Sort(_) => true,
        LogicalPlan::Aggregate(aggregate) => is_drained || !aggregate.aggr_expr.is_empty(),
        LogicalPlan::Limit(_) => false,
        _ => is_drained,
    };
    node.inputs()
        .into_iter()
        .try_for_each(|input| find_drained_scans(input, is_drained, found))
}

/// Returns the table of each scan of a topic, including the scans in subqueries.
fn tables_of(plan: &LogicalPlan) -> Result<Vec<TopicTable>> {
    let mut tables = Vec::new();
    plan.apply_with_subqueries(|node| {
        if let LogicalPlan::TableScan(scan) = node {
            tables.extend(
                source_as_provider(&scan.source)?
                    .downcast_ref::<TopicTable>()
                    .cloned(),
            );
        }
        Ok(TreeNodeRecursion::Continue)
    })?;
    Ok(tables)
}
