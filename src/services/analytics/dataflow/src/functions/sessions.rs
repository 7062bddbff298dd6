//! The window functions that `session()` is rewritten to. A batch query evaluates them here, and a
//! view has an operator for them.

use std::sync::{Arc, LazyLock};

use datafusion::arrow::array::{ArrayRef, AsArray as _, Int64Array};
use datafusion::arrow::compute::cast;
use datafusion::arrow::datatypes::{DataType, Field, FieldRef, Int64Type};
use datafusion::common::Result;
use datafusion::logical_expr::function::{PartitionEvaluatorArgs, WindowUDFFieldArgs};
use datafusion::logical_expr::{
    PartitionEvaluator, Signature, Volatility, WindowUDF, WindowUDFImpl,
};

use super::timestamp_type;

/// A function of `(time, gap) OVER (PARTITION BY .. ORDER BY time)`, with the gap in microseconds.
/// A row without a time has no session.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum SessionBound {
    /// The time of the session's first row.
    Start,
    /// The time of the session's last row, plus the gap.
    End,
}

const ALL: [SessionBound; 2] = [SessionBound::Start, SessionBound::End];

pub(super) fn all() -> [WindowUDF; 2] {
    ALL.map(WindowUDF::from)
}

impl SessionBound {
    pub(crate) fn named(name: &str) -> Option<Self> {
        ALL.into_iter().find(|bound| bound.name() == name)
    }
}

impl WindowUDFImpl for SessionBound {
    fn name(&self) -> &str {
        match self {
            Self::Start => "#session_start",
            Self::End => "#session_end",
        }
    }

    fn signature(&self) -> &Signature {
        static SIGNATURE: LazyLock<Signature> = LazyLock::new(|| {
            let parameters = vec![timestamp_type(), DataType::Int64];
            Signature::exact(parameters, Volatility::Immutable)
        });
        &SIGNATURE
    }

    fn partition_evaluator(
        &self,
        _: PartitionEvaluatorArgs,
    ) -> Result<Box<dyn PartitionEvaluator>> {
        Ok(Box::new(*self))
    }

    fn field(&self, call: WindowUDFFieldArgs) -> Result<FieldRef> {
        Ok(Field::new(call.name(), timestamp_type(), true).into())
    }
}

impl PartitionEvaluator for SessionBound {
    fn evaluate_all(&mut self, operands: &[ArrayRef], row_count: usize) -> Result<ArrayRef> {
        let times = cast(&operands[0], &DataType::Int64)?;
        let times = Vec::from_iter(times.as_primitive::<Int64Type>());
        let gaps = operands[1].as_primitive::<Int64Type>();
        let gap_us = gaps.iter().flatten().next().unwrap_or(0);

        let is_same_session = |earlier: &Option<i64>, later: &Option<i64>| {
            let times = earlier.zip(*later);
            times.is_some_and(|(earlier, later)| later <= earlier.saturating_add(gap_us))
        };
        let mut bounds = Vec::with_capacity(row_count);
        for session in times.chunk_by(is_same_session) {
            let bound = match self {
                Self::Start => session[0],
                Self::End => session[session.len() - 1].map(|last| last.saturating_add(gap_us)),
            };
            bounds.extend(std::iter::repeat_n(bound, session.len()));
        }

        let bounds: ArrayRef = Arc::new(Int64Array::from(bounds));
        Ok(cast(&bounds, &timestamp_type())?)
    }
}
