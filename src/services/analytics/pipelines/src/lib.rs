//! Pipelines: jobs with a source, steps and an output (docs/pipelines.md,
//! docs/internals/services.md).
//!
//! In a child process, the `processor` passes the records of one of the `sources` through the
//! *steps*, which are jq programs or WebAssembly modules, to a topic, exactly once. For the
//! external `outputs` that topic is an internal one, the pipeline's *buffer*. The analytics service
//! reads the buffer and delivers its records.
//!
//! A new source implements [`Source`], and a new output [`Output`]. Its settings are a variant of
//! `PipelineSource` or `PipelineOutput`, for which `sources::open` or `outputs::open` creates it.
//!
//! The buffer gives every output one replayable sequence with one offset, even if the source cannot
//! be read twice or a step is not deterministic.
//!
//! ```
//! use tailwater_client::Record;
//! use tailwater_jobs::JobError;
//! use tailwater_pipelines::{Item, Output, Source, Written};
//!
//! struct Countdown(u64);
//!
//! impl Source for Countdown {
//!     fn read(&mut self) -> Result<Option<Item>, JobError> {
//!         Ok((self.0 > 0).then(|| Item::Record(Record::new(self.0.to_string()))))
//!     }
//!     fn advance(&mut self) {
//!         self.0 -= 1;
//!     }
//!     fn position(&mut self) -> serde_json::Value {
//!         self.0.into()
//!     }
//! }
//!
//! struct Concatenation(Vec<u8>);
//!
//! impl Output for Concatenation {
//!     fn write(&mut self, records: &[Record]) -> Result<Written, JobError> {
//!         let Some(value) = &records[0].value else {
//!             return Ok(Written::Rejected("it has no value".to_owned()));
//!         };
//!         self.0.extend_from_slice(value);
//!         Ok(Written::Records(1))
//!     }
//! }
//!
//! let mut source = Countdown(3);
//! let mut output = Concatenation(Vec::new());
//! while let Some(Item::Record(record)) = source.read()? {
//!     output.write(&[record])?;
//!     source.advance();
//! }
//! assert_eq!(output.0, b"321");
//! # Ok::<(), JobError>(())
//! ```

mod changes;
mod derived;
mod http;
mod job_type;
mod markers;
mod moved_keys;
mod mqtt;
mod outputs;
mod processor;
mod sources;

use tailwater_jobs::JobError;

pub use job_type::Pipelines;
pub use outputs::{Output, Written};
pub use processor::open;
pub use sources::{Item, Source};

type Result<T, E = JobError> = std::result::Result<T, E>;

/// Returns the error for invalid settings.
fn invalid<T>(reason: impl Into<String>) -> Result<T> {
    Err(JobError::Invalid(reason.into()))
}

/// Runs blocking work on a thread of its own, so that servers that hang cannot exhaust the
/// service's pool.
async fn on_thread<T: Send + 'static>(
    work: impl FnOnce() -> Result<T> + Send + 'static,
) -> Result<T> {
    let (sender, receiver) = tokio::sync::oneshot::channel();
    let runtime = tokio::runtime::Handle::current();
    let started = std::thread::Builder::new().spawn(move || {
        let _entered = runtime.enter();
        // The caller may have been cancelled.
        let _ = sender.send(work());
    });
    started.map_err(|error| JobError::Unavailable(format!("cannot start a thread: {error}")))?;

    receiver
        .await
        .map_err(|_| tailwater_service::ServiceError::Internal)?
}
