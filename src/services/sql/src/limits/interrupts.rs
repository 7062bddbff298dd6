//! Checks for cancellation inside the operators that can compute for hours without yielding.

use std::sync::Arc;

use datafusion::arrow::array::ArrayRef;
use datafusion::arrow::datatypes::{DataType, FieldRef};
use datafusion::common::tree_node::{Transformed, TreeNode};
use datafusion::common::{Result, ScalarValue};
use datafusion::logical_expr::function::AccumulatorArgs;
use datafusion::logical_expr::ptr_eq::PtrEq;
use datafusion::logical_expr::{
    Accumulator, AggregateUDF, AggregateUDFImpl, ColumnarValue, Expr, JoinType, LogicalPlan,
    ReversedUDAF, Signature, Volatility, WindowFunctionDefinition, create_udf, lit,
};

use crate::query::QueryContext;

/// Makes the filters of joins and the aggregates of windows fail once the query has been stopped.
pub(crate) fn make_interruptible(
    plan: LogicalPlan,
    query: &Arc<QueryContext>,
) -> Result<LogicalPlan> {
    let checked = Arc::clone(query);
    let identity = move |arguments: &[ColumnarValue]| {
        checked.check_running()?;
        Ok(arguments[0].clone())
    };
    let check = create_udf(
        "interruptible",
        vec![DataType::Boolean],
        DataType::Boolean,
        Volatility::Immutable,
        Arc::new(identity),
    );
    let wrap_aggregate = |mut expr| {
        if let Expr::WindowFunction(call) = &mut expr
            && let WindowFunctionDefinition::AggregateUDF(function) = &mut call.fun
        {
            *function =
                InterruptibleAggregate::wrap(Arc::clone(function), Arc::clone(query).into());
        }
        Ok(Transformed::yes(expr))
    };
    let rewritten = plan.transform_up_with_subqueries(|node| match node {
        LogicalPlan::Join(mut join) => {
            // The other types visit every pair of equal keys without returning it.
            if !matches!(
                join.join_type,
                JoinType::Inner | JoinType::Left | JoinType::Right | JoinType::Full
            ) {
                join.filter.get_or_insert(lit(true));
            }
            join.filter = join.filter.map(|filter| check.call(vec![filter]));
            Ok(Transformed::yes(LogicalPlan::Join(join)))
        }
        LogicalPlan::Window(_) => node.map_expressions(|expr| expr.transform_up(wrap_aggregate)),
        _ => Ok(Transformed::no(node)),
    })?;
    Ok(rewritten.data)
}

/// An aggregate function that checks for cancellation at each frame of a window.
#[derive(Debug, PartialEq, Eq, Hash)]
struct InterruptibleAggregate {
    inner: Arc<AggregateUDF>,
    query: PtrEq<Arc<QueryContext>>,
}

impl InterruptibleAggregate {
    fn wrap(inner: Arc<AggregateUDF>, query: PtrEq<Arc<QueryContext>>) -> Arc<AggregateUDF> {
        Arc::new(Self { inner, query }.into())
    }

    fn checked(&self, inner: Box<dyn Accumulator>) -> Box<dyn Accumulator> {
        Box::new(InterruptibleAccumulator {
            inner,
            query: Arc::clone(&self.query),
        })
    }
}

impl AggregateUDFImpl for InterruptibleAggregate {
    fn name(&self) -> &str {
        self.inner.name()
    }

    fn signature(&self) -> &Signature {
        self.inner.signature()
    }

    fn coerce_types(&self, types: &[DataType]) -> Result<Vec<DataType>> {
        self.inner.coerce_types(types)
    }

    fn return_type(&self, types: &[DataType]) -> Result<DataType> {
        self.inner.return_type(types)
    }

    fn return_field(&self, fields: &[FieldRef]) -> Result<FieldRef> {
        self.inner.return_field(fields)
    }

    fn is_nullable(&self) -> bool {
        self.inner.is_nullable()
    }

    fn default_value(&self, data_type: &DataType) -> Result<ScalarValue> {
        self.inner.default_value(data_type)
    }

    fn reverse_expr(&self) -> ReversedUDAF {
        match self.inner.reverse_udf() {
            ReversedUDAF::Reversed(inner) => {
                ReversedUDAF::Reversed(Self::wrap(inner, self.query.clone()))
            }
            other => other,
        }
    }

    fn accumulator(&self, arguments: AccumulatorArgs) -> Result<Box<dyn Accumulator>> {
        Ok(self.checked(self.inner.accumulator(arguments)?))
    }

    fn create_sliding_accumulator(
        &self,
        arguments: AccumulatorArgs,
    ) -> Result<Box<dyn Accumulator>> {
        Ok(self.checked(self.inner.create_sliding_accumulator(arguments)?))
    }
}

#[derive(Debug)]
struct InterruptibleAccumulator {
    inner: Box<dyn Accumulator>,
    query: Arc<QueryContext>,
}

impl Accumulator for InterruptibleAccumulator {
    fn evaluate(&mut self) -> Result<ScalarValue> {
        self.query.check_running()?;
        self.inner.evaluate()
    }

    fn update_batch(&mut self, values: &[ArrayRef]) -> Result<()> {
        self.inner.update_batch(values)
    }

    fn retract_batch(&mut self, values: &[ArrayRef]) -> Result<()> {
        self.inner.retract_batch(values)
    }

    fn supports_retract_batch(&self) -> bool {
        self.inner.supports_retract_batch()
    }

    fn merge_batch(&mut self, states: &[ArrayRef]) -> Result<()> {
        self.inner.merge_batch(states)
    }

    fn state(&mut self) -> Result<Vec<ScalarValue>> {
        self.inner.state()
    }

    fn size(&self) -> usize {
        self.inner.size()
    }
}
