//! Helpers for errors and blocking work in sinks.
//!
//! The variant of a [`JobError`] decides what the job runtime does. After `Fatal` the sink stops.
//! After `Conflict` or `Unavailable` it opens the table again and retries.

use std::fmt::Display;
use std::sync::{Arc, Mutex};

use tailwater_jobs::JobError;
use tailwater_service::lock;

pub(crate) type Result<T, E = JobError> = std::result::Result<T, E>;

/// A result whose error would occur again in a retry.
pub(crate) trait OrFatal<T> {
    /// Reports the error as "cannot `action`: ...".
    fn or_fatal(self, action: &str) -> Result<T>;
}

impl<T, E: Display> OrFatal<T> for Result<T, E> {
    fn or_fatal(self, action: &str) -> Result<T> {
        self.map_err(|error| JobError::Fatal(format!("cannot {action}: {error}")))
    }
}

/// Returns the error of a writer whose view of the table is out of date.
pub(crate) fn conflict() -> JobError {
    JobError::Conflict(
        "another writer has changed the table; continuing from the offsets in the table".to_owned(),
    )
}

/// Runs [`blocking`] work on shared state.
pub(crate) async fn with_locked<S: Send + 'static, T: Send + 'static>(
    state: &Arc<Mutex<S>>,
    work: impl FnOnce(&mut S) -> Result<T> + Send + 'static,
) -> Result<T> {
    let state = Arc::clone(state);
    blocking(move || work(&mut lock(&state))).await
}

/// Starts CPU-bound or blocking work at once, and returns a future of its result.
pub(crate) fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T> + Send + 'static,
) -> impl Future<Output = Result<T>> {
    let task = tokio::task::spawn_blocking(work);
    async {
        task.await
            .map_err(|error| JobError::Unavailable(error.to_string()))?
    }
}
