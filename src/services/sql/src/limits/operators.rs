//! Limits on the operators that copy or buffer rows without reserving memory.

use std::fmt;
use std::sync::Arc;

use datafusion::arrow::array::{ArrayRef, RecordBatch};
use datafusion::common::Result;
use datafusion::common::tree_node::{Transformed, TreeNode, TreeNodeRecursion};
use datafusion::execution::memory_pool::MemoryConsumer;
use datafusion::execution::{SendableRecordBatchStream, TaskContext};
use datafusion::physical_expr::expressions::Column;
use datafusion::physical_plan::coop::CooperativeExec;
use datafusion::physical_plan::projection::ProjectionExec;
use datafusion::physical_plan::stream::RecordBatchStreamAdapter;
use datafusion::physical_plan::unnest::UnnestExec;
use datafusion::physical_plan::windows::{BoundedWindowAggExec, WindowAggExec};
use datafusion::physical_plan::{DisplayAs, DisplayFormatType, ExecutionPlan, PlanProperties};
use futures_util::StreamExt as _;

use super::BATCH_ROWS;
use super::size::{row_bytes, value_bytes, value_length};

/// Adds a memory check below each such operator, and a yield point above it so that it can be cancelled.
pub(crate) fn limit_operators(plan: Arc<dyn ExecutionPlan>) -> Result<Arc<dyn ExecutionPlan>> {
    let limited = plan.transform_up(|node| {
        let Some(usage) = InputUsage::of(node.as_ref())? else {
            return Ok(Transformed::no(node));
        };
        let check = |input| {
            Arc::new(MemoryCheckExec {
                input,
                usage: usage.clone(),
            }) as _
        };
        let inputs = node.children().into_iter().cloned().map(check).collect();
        Ok(Transformed::yes(
            Arc::new(CooperativeExec::new(node.with_new_children(inputs)?)) as _,
        ))
    })?;
    Ok(limited.data)
}

/// What an operator may do with its input.
#[derive(Debug, Clone)]
enum InputUsage {
    /// Copy one row into every row of a batch.
    Repeat,
    /// Keep all rows, and copy any of them into all others this many times.
    Buffer { copies: usize },
    /// Copy each of these columns, which may be listed many times.
    Project(Vec<usize>),
    /// Copy each row once for every element of the lists in these columns.
    Unnest(Vec<usize>),
}

#[derive(Default)]
struct BufferedRows {
    count: usize,
    bytes: usize,
    widest_bytes: usize,
}

impl InputUsage {
    fn of(node: &dyn ExecutionPlan) -> Result<Option<Self>> {
        if let Some(projection) = node.downcast_ref::<ProjectionExec>() {
            let mut columns = Vec::new();
            let outputs = projection
                .expr()
                .iter()
                .zip(projection.properties().eq_properties.schema().fields());
            for (output, _) in outputs.filter(|(_, field)| !field.data_type().is_primitive()) {
                output.expr.apply(|expr| {
                    columns.extend(expr.downcast_ref::<Column>().map(Column::index));
                    Ok(TreeNodeRecursion::Continue)
                })?;
            }
            return Ok((!columns.is_empty()).then_some(Self::Project(columns)));
        }
        if let Some(unnest) = node.downcast_ref::<UnnestExec>() {
            return Ok(Some(Self::Unnest(
                unnest
                    .list_column_indices()
                    .iter()
                    .map(|list| list.index_in_input_schema)
                    .collect(),
            )));
        }
        if node.is::<WindowAggExec>() || node.is::<BoundedWindowAggExec>() {
            let (schema, inputs) = (node.schema(), node.children()[0].schema().fields().len());
            let copies = schema.fields()[inputs..]
                .iter()
                .filter(|field| !field.data_type().is_primitive())
                .count();
            return Ok(Some(Self::Buffer { copies }));
        }
        Ok(
            (node.name().ends_with("JoinExec") || node.name() == "ScalarSubqueryExec")
                .then_some(Self::Repeat),
        )
    }

    /// Returns the memory that the operator may need once it has `batch`.
    fn bytes(&self, batch: &RecordBatch, buffered: &mut BufferedRows) -> usize {
        let (columns, rows) = (batch.columns(), 0..batch.num_rows());
        let widest_row = || match columns
            .iter()
            .all(|column| column.data_type().is_primitive())
        {
            true => row_bytes(columns, 0),
            false => rows
                .clone()
                .map(|row| row_bytes(columns, row))
                .max()
                .unwrap_or(0),
        };
        match self {
            Self::Repeat => widest_row() * BATCH_ROWS,
            Self::Buffer { copies } => {
                buffered.count += rows.len();
                buffered.bytes += columns
                    .iter()
                    .map(|column| value_bytes(column, rows.clone()))
                    .sum::<usize>();
                buffered.widest_bytes = buffered.widest_bytes.max(widest_row());
                buffered.bytes + buffered.count * (8 + copies * buffered.widest_bytes)
            }
            Self::Project(used) => used
                .iter()
                .map(|index| value_bytes(&columns[*index], rows.clone()))
                .sum(),
            Self::Unnest(lists) => {
                let others = (0..columns.len()).filter(|index| !lists.contains(index));
                let others: Vec<ArrayRef> =
                    others.map(|index| Arc::clone(&columns[index])).collect();
                let copies = |row| {
                    lists
                        .iter()
                        .map(|index| value_length(&columns[*index], row))
                        .max()
                        .unwrap_or(1)
                };
                rows.map(|row| copies(row) * (row_bytes(&others, row) + 8 * lists.len()))
                    .sum()
            }
        }
    }
}

/// An operator that passes batches on only if the pool has room for what its parent may make of them.
#[derive(Debug)]
struct MemoryCheckExec {
    input: Arc<dyn ExecutionPlan>,
    usage: InputUsage,
}

impl DisplayAs for MemoryCheckExec {
    fn fmt_as(&self, _: DisplayFormatType, f: &mut fmt::Formatter) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl ExecutionPlan for MemoryCheckExec {
    fn name(&self) -> &str {
        "MemoryCheckExec"
    }

    fn properties(&self) -> &Arc<PlanProperties> {
        self.input.properties()
    }

    fn children(&self) -> Vec<&Arc<dyn ExecutionPlan>> {
        vec![&self.input]
    }

    fn with_new_children(
        self: Arc<Self>,
        mut children: Vec<Arc<dyn ExecutionPlan>>,
    ) -> Result<Arc<dyn ExecutionPlan>> {
        Ok(Arc::new(Self {
            input: children.swap_remove(0),
            usage: self.usage.clone(),
        }))
    }

    fn execute(
        &self,
        partition: usize,
        context: Arc<TaskContext>,
    ) -> Result<SendableRecordBatchStream> {
        let reservation = MemoryConsumer::new(self.name()).register(context.memory_pool());
        let (usage, mut buffered) = (self.usage.clone(), BufferedRows::default());
        let checked = self.input.execute(partition, context)?.map(move |batch| {
            let batch = batch?;
            reservation.try_resize(usage.bytes(&batch, &mut buffered))?;
            if !matches!(usage, InputUsage::Buffer { .. }) {
                reservation.free();
            }
            Ok(batch)
        });
        Ok(Box::pin(RecordBatchStreamAdapter::new(
            self.schema(),
            checked,
        )))
    }
}
