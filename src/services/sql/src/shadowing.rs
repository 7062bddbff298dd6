//! The tables in which a field that is not a column yet would change what a valid statement means.
//!
//! A bare name in a subquery is the outer query's column only if the subquery's tables have none of that name, and a natural
//! join compares all columns that its tables share. A sample cannot decide either.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use datafusion::common::Result;
use datafusion::common::tree_node::TreeNodeRecursion;
use datafusion::datasource::source_as_provider;
use datafusion::logical_expr::{self, LogicalPlan};
use datafusion::sql::sqlparser::ast::{Expr, Query, Statement, Visit as _, Visitor};

use crate::dialect::normalized;
use crate::tables::TopicTable;

/// The parts of a statement that refer to columns without naming their table.
#[derive(Default)]
pub(crate) struct ImplicitReferences {
    names_in_subqueries: BTreeSet<String>,
    has_natural_join: bool,
    depth: usize,
}

impl Visitor for ImplicitReferences {
    type Break = ();

    fn pre_visit_query(&mut self, _: &Query) -> ControlFlow<()> {
        self.depth += 1;
        ControlFlow::Continue(())
    }

    fn post_visit_query(&mut self, _: &Query) -> ControlFlow<()> {
        self.depth -= 1;
        ControlFlow::Continue(())
    }

    fn pre_visit_expr(&mut self, expr: &Expr) -> ControlFlow<()> {
        if let (2.., Expr::Identifier(name)) = (self.depth, expr) {
            self.names_in_subqueries.insert(normalized(name));
        }
        ControlFlow::Continue(())
    }
}

impl ImplicitReferences {
    /// Returns a statement's references, if it has any.
    pub(crate) fn of(statement: &Statement) -> Option<Self> {
        // The same word in a literal only costs time.
        let mut found = Self {
            has_natural_join: statement.to_string().contains(" NATURAL "),
            ..Self::default()
        };
        let _ = statement.visit(&mut found);
        (found.has_natural_join || !found.names_in_subqueries.is_empty()).then_some(found)
    }

    /// Returns the tables of the statement's plan whose fields must all be known.
    pub(crate) fn affected_tables(&self, plan: &LogicalPlan) -> Result<Vec<TopicTable>> {
        if self.has_natural_join {
            return tables_of(plan);
        }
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
