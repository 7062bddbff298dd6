//! The planning of constant tables.

use std::sync::Arc;

use datafusion::arrow::array::Array;
use datafusion::arrow::compute::concat;
use datafusion::arrow::datatypes::Schema;
use datafusion::common::DFSchema;
use datafusion::logical_expr::{Expr, LogicalPlan};

use super::{Compiler, Properties, nullable};
use crate::encoding::cast;
use crate::node::Node;
use crate::operators::values::Values;
use crate::{Changes, Result};

impl Compiler<'_> {
    /// Compiles a table whose rows are constant expressions.
    pub(super) fn values(&mut self, plan: &LogicalPlan, rows: &[Vec<Expr>]) -> Result<Properties> {
        let schema = nullable(plan.schema());
        let changes = if rows.is_empty() {
            Changes::empty(&schema)
        } else {
            let empty_row = Changes::new(&Arc::new(Schema::empty()), &[], vec![1])?;
            let mut columns = Vec::new();
            for (index, field) in schema.fields().iter().enumerate() {
                let mut cells = Vec::new();
                for row in rows {
                    let cell = empty_row.evaluate(&self.expr(&row[index], &DFSchema::empty())?)?;
                    cells.push(cast(&cell, field.data_type())?);
                }
                let cells: Vec<&dyn Array> = cells.iter().map(Arc::as_ref).collect();
                columns.push(concat(&cells)?);
            }
            Changes::new(&schema, &columns, vec![1; rows.len()])?
        };

        self.push(Node::new("Values", schema, 0, Values(changes)));
        Ok(Properties {
            is_append_only: true,
            is_derived: false,
            grows: false,
            ..Properties::updating(Vec::new())
        })
    }
}
