//! The runtime of *jobs*, the continuous work of the analytics service: sinks, indexes, transforms,
//! views, pipelines and database captures (docs/jobs.md).
//!
//! A cluster can have several *instances*, which are processes that run the analytics service. They
//! keep the jobs' definitions, assignments and statuses, and their own heartbeats, in one compacted
//! topic. The modules follow a job from its creation to its output:
//!
//! 1. `request` checks a user's request, and appends the job's definition to the topic through
//!    `log`.
//! 2. Every instance reads the topic, and builds the same `state` from it.
//! 3. The `scheduler` of one instance claims the job, and starts a `runner`.
//! 4. The runner logs in as the job's owner (`login`), and opens a `session` for each of the job's
//!    `topics`.
//! 5. A session passes the topic's records to a [`JobWriter`], and commits them.
//!
//! Assignment only prevents wasted work. Exactly-once delivery rests on [`JobWriter::commit`]
//! alone, so it holds even if two instances run the same job.
//!
//! To add a kind of job, implement [`JobType`]. A kind that writes to topics implements
//! [`ProcessorType`] instead, and runs in a worker process (`processing`).
//!
//! ```no_run
//! # async fn run(config: tailwater_jobs::JobsConfig, context: &tailwater_service::ServiceContext) {
//! let runtime = tailwater_jobs::JobRuntime::new(config, context);
//! let router: axum::Router = runtime.router();
//! runtime.run().await;
//! # }
//! ```

mod access;
mod budget;
mod counts;
mod dead_letters;
mod directory;
mod error;
mod history;
mod instance;
mod job_type;
mod lineage;
mod log;
mod login;
mod loss;
mod metrics;
mod partitioners;
mod peers;
mod processing;
mod progress;
mod reloads;
mod request;
mod routes;
mod runner;
mod runtime;
mod scheduler;
pub mod secret_patterns;
mod secrets;
mod session;
mod session_policy;
mod state;
mod tables;
mod task;
mod time_order;
mod tombstones;
mod topics;
mod validation;
mod worker;

pub use dead_letters::DeadLetterOrigin;
pub use directory::{JobDirectory, PlacedJob};
pub use error::JobError;
pub use history::{Ancestor, TopicHistory};
pub use job_type::{
    CommitReport, Interruption, JobContext, JobType, JobWriter, OpenedWriter, Rejection, Warnings,
    WriteReport,
};
pub use partitioners::{Admission, Partitioners};
pub use peers::Peers;
pub use processing::{
    AddTopicError, InputPartition, Inputs, OutputError, Outputs, PolledChunk, Prepared, Processed,
    Processor, ProcessorContext, ProcessorLimits, ProcessorSetup, ProcessorType, RequestHandler,
    ServiceCalls, TopicClaim, TruncateError, run_processor,
};
pub use runtime::{CredentialsLoader, JobRuntime, JobsConfig};
pub use secrets::Secrets;
pub use session_policy::SessionPolicy;
pub use topics::matches as matches_pattern;
pub use validation::is_encrypted;
pub use worker::{ClientSettings, SettingsLoader, WorkerCommand, WorkerLogin};

/// Shortens a message, which may quote a record or another server, to a size that fits a status or
/// a header.
fn shorten(message: &str) -> String {
    const CHARS_MAX: usize = 1_000;
    message.chars().take(CHARS_MAX).collect()
}
