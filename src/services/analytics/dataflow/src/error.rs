//! Errors of steps.

use datafusion::arrow::error::ArrowError;
use datafusion::error::DataFusionError;

/// The reason why a step failed. Fewer of its records may succeed, except after an error of the
/// storage.
#[derive(Debug, thiserror::Error)]
pub enum DataflowError {
    /// A row needs state that has been dropped.
    #[error("its event time is behind the watermark")]
    Late,
    /// An expression failed.
    #[error(transparent)]
    Evaluation(#[from] DataFusionError),
    /// The work or the state of the step is too large.
    #[error("{0}")]
    Limit(String),
    /// The state cannot be read or written.
    #[error("{0}")]
    Storage(String),
}

/// A result with a [`DataflowError`].
pub type Result<T> = std::result::Result<T, DataflowError>;

impl From<ArrowError> for DataflowError {
    fn from(error: ArrowError) -> Self {
        Self::Evaluation(error.into())
    }
}

pub(crate) fn storage(error: impl ToString) -> DataflowError {
    DataflowError::Storage(error.to_string())
}
