//! The logical plan of the joins that DataFusion lacks: lookup joins and as-of joins.
//!
//! Both join each left row with one *version* of the right side. They are a node of their own, so
//! that the optimizer does not treat them as ordinary joins. It must not filter the versions of an
//! as-of join before the join, for example, because an older version would then match.

use std::fmt;
use std::sync::Arc;

use datafusion::common::{DFSchemaRef, Result, internal_datafusion_err};
use datafusion::logical_expr::{Expr, Extension, Join, LogicalPlan, UserDefinedLogicalNodeCore};

/// The version of the right side with which a left row is joined.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Hash)]
pub enum Version {
    /// The rows that the right side has when the left row is processed. This is a lookup join.
    Current,
    /// The last right row that is not later than the left row. This is an as-of join.
    AsOf(Box<AsOfTimes>),
}

/// The expressions that order the rows of an as-of join.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Hash)]
pub struct AsOfTimes {
    /// The time of a left row. It can have any type with an order.
    pub left: Expr,
    /// The time of a right row, which has the same type.
    pub right: Expr,
    /// Whether a right row must be earlier than the left row, instead of not later.
    pub is_strict: bool,
    /// Of several right rows with the same time, the one with the greatest of this value wins.
    pub tie_breaker: Option<Expr>,
}

/// A lookup join or an as-of join in a logical plan. Only a [`Dataflow`](crate::Dataflow) runs it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Hash)]
pub struct TemporalJoin {
    pub(crate) join: Join,
    pub(crate) version: Version,
}

impl TemporalJoin {
    /// Returns the plan node for an inner or left `join`, whose equalities are in [`Join::on`]. An
    /// as-of join must be a left join without a filter.
    #[must_use]
    pub fn plan(join: Join, version: Version) -> LogicalPlan {
        LogicalPlan::Extension(Extension {
            node: Arc::new(Self { join, version }),
        })
    }

    /// Returns the join that `plan` is, if it is one of these.
    pub(crate) fn of(plan: &LogicalPlan) -> Option<&Self> {
        match plan {
            LogicalPlan::Extension(extension) => extension.node.as_any().downcast_ref(),
            _ => None,
        }
    }

    /// Returns all expressions, in a fixed order.
    fn expressions_mut(&mut self) -> Vec<&mut Expr> {
        let mut exprs = Vec::new();
        for (left, right) in &mut self.join.on {
            exprs.extend([left, right]);
        }
        exprs.extend(&mut self.join.filter);

        if let Version::AsOf(times) = &mut self.version {
            exprs.extend([&mut times.left, &mut times.right]);
            exprs.extend(&mut times.tie_breaker);
        }
        exprs
    }
}

impl UserDefinedLogicalNodeCore for TemporalJoin {
    fn name(&self) -> &str {
        match self.version {
            Version::Current => "LookupJoin",
            Version::AsOf(_) => "AsOfJoin",
        }
    }

    fn inputs(&self) -> Vec<&LogicalPlan> {
        vec![&self.join.left, &self.join.right]
    }

    fn schema(&self) -> &DFSchemaRef {
        &self.join.schema
    }

    fn expressions(&self) -> Vec<Expr> {
        let mut copy = self.clone();
        let exprs = copy.expressions_mut().into_iter();
        exprs.map(std::mem::take).collect()
    }

    fn fmt_for_explain(&self, formatter: &mut fmt::Formatter) -> fmt::Result {
        write!(formatter, "{}:", UserDefinedLogicalNodeCore::name(self))?;
        for (left, right) in &self.join.on {
            write!(formatter, " {left} = {right}")?;
        }
        Ok(())
    }

    fn with_exprs_and_inputs(&self, exprs: Vec<Expr>, inputs: Vec<LogicalPlan>) -> Result<Self> {
        let [left, right] = <[LogicalPlan; 2]>::try_from(inputs)
            .map_err(|_| internal_datafusion_err!("a join has two inputs"))?;

        // The optimizer gives a rewritten expression its old name, which nothing refers to here.
        let mut node = self.clone();
        for (old, new) in node.expressions_mut().into_iter().zip(exprs) {
            *old = new.unalias();
        }

        node.join = Join::try_new(
            Arc::new(left),
            Arc::new(right),
            node.join.on,
            node.join.filter,
            node.join.join_type,
            node.join.join_constraint,
            node.join.null_equality,
            false,
        )?;
        Ok(node)
    }

    /// Lets the optimizer remove the columns that nothing reads, which would otherwise be stored.
    fn necessary_children_exprs(&self, output_columns: &[usize]) -> Option<Vec<Vec<usize>>> {
        let left_width = self.join.left.schema().fields().len();
        let mut left = Vec::new();
        let mut right = Vec::new();
        for &column in output_columns {
            match column.checked_sub(left_width) {
                None => left.push(column),
                Some(right_column) => right.push(right_column),
            }
        }
        Some(vec![left, right])
    }
}
