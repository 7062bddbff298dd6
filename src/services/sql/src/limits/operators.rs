//! Limits on the operators that copy or buffer rows without reserving memory.

use std::fmt;
use std::sync::Arc;

use datafusion::arrow::array::{ArrayRef, RecordBatch};
use datafusion::common::Result;
use datafusion::common::tree_node::{Transformed, TreeNode, TreeNodeRecursion};
use datafusion::execution::memory_pool::MemoryConsumer;
use datafusion::execution::{SendableRecordBatchStream, TaskContext};
use datafusion::physical_expr::expressions::Column;
use datafusion::physical_plan::aggregates::{AggregateExec, AggregateInputMode};
use datafusion::physical_plan::coop::CooperativeExec;
use datafusion::physical_plan::filter::FilterExec;
use datafusion::physical_plan::projection::ProjectionExec;
use datafusion::physical_plan::sorts::sort::SortExec;
use datafusion::physical_plan::stream::RecordBatchStreamAdapter;
use datafusion::physical_plan::unnest::{ListUnnest, UnnestExec};
use datafusion::physical_plan::windows::{BoundedWindowAggExec, WindowAggExec};
use datafusion::physical_plan::{DisplayAs, DisplayFormatType, ExecutionPlan, PlanProperties};
use datafusion::physical_plan::{PhysicalExpr, WindowExpr};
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
    /// Keep all rows and the arguments of these functions, and copy any row's arguments into all results.
    Buffer(Vec<Arc<dyn WindowExpr>>),
    /// Copy each of these columns, which may be listed many times.
    Project(Vec<usize>),
    /// Copy each row once for every element of the lists in these columns.
    Unnest(Vec<ListUnnest>),
}

#[derive(Default)]
struct BufferedRows {
    count: usize,
    bytes: usize,
    /// The size of the largest possible result of each function.
    result_bytes: Vec<usize>,
}

impl BufferedRows {
    /// Adds a batch, and returns the size of all rows with the arguments and results of `functions`.
    fn add(&mut self, batch: &RecordBatch, functions: &[Arc<dyn WindowExpr>]) -> Result<usize> {
        let rows = 0..batch.num_rows();
        let total = |columns: &[ArrayRef]| -> usize {
            columns
                .iter()
                .map(|column| value_bytes(column, rows.clone()))
                .sum()
        };
        self.count += rows.len();
        self.bytes += total(batch.columns());
        self.result_bytes.resize(functions.len(), 8);
        for (function, widest) in functions.iter().zip(&mut self.result_bytes) {
            let arguments = function.evaluate_args(batch)?;
            self.bytes += total(&arguments);
            if !function.field()?.data_type().is_primitive() {
                *widest = rows
                    .clone()
                    .map(|row| row_bytes(&arguments, row))
                    .fold(*widest, usize::max);
            }
        }
        Ok(self.bytes + self.count * self.result_bytes.iter().sum::<usize>())
    }
}

/// Returns the expressions that an operator evaluates for each batch.
fn expressions(node: &dyn ExecutionPlan) -> Vec<Arc<dyn PhysicalExpr>> {
    if let Some(projection) = node.downcast_ref::<ProjectionExec>() {
        projection
            .expr()
            .iter()
            .map(|output| Arc::clone(&output.expr))
            .collect()
    } else if let Some(filter) = node.downcast_ref::<FilterExec>() {
        vec![Arc::clone(filter.predicate())]
    } else if let Some(sort) = node.downcast_ref::<SortExec>() {
        sort.expr()
            .iter()
            .map(|key| Arc::clone(&key.expr))
            .collect()
    } else if let Some(aggregate) = node.downcast_ref::<AggregateExec>()
        && aggregate.mode().input_mode() == AggregateInputMode::Raw
    {
        let arguments = aggregate
            .aggr_expr()
            .iter()
            .flat_map(|call| call.expressions());
        arguments
            .chain(aggregate.group_expr().input_exprs())
            .collect()
    } else {
        Vec::new()
    }
}

impl InputUsage {
    fn of(node: &dyn ExecutionPlan) -> Result<Option<Self>> {
        if let Some(unnest) = node.downcast_ref::<UnnestExec>() {
            return Ok(Some(Self::Unnest(unnest.list_column_indices().to_vec())));
        }
        if let Some(window) = node.downcast_ref::<WindowAggExec>() {
            return Ok(Some(Self::Buffer(window.window_expr().to_vec())));
        }
        if let Some(window) = node.downcast_ref::<BoundedWindowAggExec>() {
            return Ok(Some(Self::Buffer(window.window_expr().to_vec())));
        }
        if node.name().ends_with("JoinExec") || node.name() == "ScalarSubqueryExec" {
            return Ok(Some(Self::Repeat));
        }
        let mut columns = Vec::new();
        for expr in expressions(node) {
            expr.apply(|expr| {
                columns.extend(expr.downcast_ref::<Column>().map(Column::index));
                Ok(TreeNodeRecursion::Continue)
            })?;
        }
        Ok((columns.len() > 1).then_some(Self::Project(columns)))
    }

    /// Returns the memory that the operator may need once it has `batch`.
    fn bytes(&self, batch: &RecordBatch, buffered: &mut BufferedRows) -> Result<usize> {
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
        Ok(match self {
            Self::Repeat => widest_row() * BATCH_ROWS,
            Self::Buffer(functions) => buffered.add(batch, functions)?,
            Self::Project(used) => used
                .iter()
                .map(|index| value_bytes(&columns[*index], rows.clone()))
                .sum(),
            Self::Unnest(lists) => {
                // The elements of a list are repeated too if another one is unnested more deeply.
                let depth = lists.iter().map(|list| list.depth).max().unwrap_or(1);
                let others = (0..columns.len()).filter(|index| {
                    lists
                        .iter()
                        .all(|list| list.index_in_input_schema != *index)
                });
                let shallow = lists
                    .iter()
                    .filter(|list| list.depth < depth)
                    .map(|list| list.index_in_input_schema);
                let repeated: Vec<ArrayRef> = others
                    .chain(shallow)
                    .map(|index| Arc::clone(&columns[index]))
                    .collect();
                let elements = |list: &ListUnnest, row| match list.depth {
                    1 => value_length(&columns[list.index_in_input_schema], row),
                    _ => value_bytes(&columns[list.index_in_input_schema], row..row + 1) / 8,
                };
                let copies = |row| {
                    lists
                        .iter()
                        .map(|list| elements(list, row))
                        .max()
                        .unwrap_or(1)
                };
                rows.map(|row| copies(row) * (row_bytes(&repeated, row) + 8 * lists.len()))
                    .sum()
            }
        })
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
            reservation.try_resize(usage.bytes(&batch, &mut buffered)?)?;
            if !matches!(usage, InputUsage::Buffer(_)) {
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
