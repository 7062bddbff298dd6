//! Limits on the memory and work of a query.
//!
//! DataFusion's memory pool covers only the state of sorts, joins and aggregations, and a failed allocation aborts the
//! process. The other modules here reject what would allocate much more than it reads, before it does.

mod functions;
mod interrupts;
mod operators;
mod plan;
mod pool;
mod size;
mod syntax;
mod types;

pub(crate) use functions::FunctionLimiter;
pub(crate) use interrupts::make_interruptible;
pub(crate) use operators::limit_operators;
pub(crate) use plan::{check_constants, check_expansion, limit_optimizer, optimize};
pub(crate) use pool::QueryMemoryPool;
pub(crate) use size::row_bytes;
pub(crate) use syntax::check_syntax;
pub(crate) use types::BoundedTypePlanner;

use crate::error::{ErrorKind, QueryError};

/// The rows in a batch, and so the number of times that one step can copy a value.
pub(crate) const BATCH_ROWS: usize = 1024;

/// The longest identifier or field name. The planner copies a name to each use.
pub(crate) const NAME_BYTES_MAX: usize = 300;

pub(crate) fn memory_error(subject: &str) -> QueryError {
    ErrorKind::MemoryLimit.error(format!(
        "{subject} exceeds the memory limit; select less data or raise --analytics-query-memory"
    ))
}

pub(crate) fn check_count(count: usize, limit: usize, unit: &str) -> Result<(), QueryError> {
    match count > limit {
        true => Err(ErrorKind::TooComplex.error(format!(
            "the query is too complex: it has more than {limit} {unit}"
        ))),
        false => Ok(()),
    }
}
