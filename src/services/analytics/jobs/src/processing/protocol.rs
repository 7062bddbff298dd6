//! The messages between the analytics service and a *worker*, the child process that runs a
//! *processor* (a job that writes to topics).
//!
//! The service first sends a [`ProcessorSetup`], and then [`ToWorker`] messages. The worker sends
//! [`FromWorker`] messages, and the last one is `Done`.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tailwater_analytics_api::{JobOutput, JobSpec, JobStatus, THREADS_MAX};
use tailwater_source::{AcceptedLoss, Fingerprints, Offsets};
use uuid::Uuid;

use super::calls::{Call, Reply};
use super::suspension::Suspension;
use crate::task::Task;
use crate::{JobError, Secrets, WorkerLogin};

/// The memory of a worker with one thread for its processor, and that for each further thread,
/// which has room for an instance of a WebAssembly module.
const MEMORY_BYTES: usize = 1 << 30;
const THREAD_MEMORY_BYTES: usize = 320 << 20;

/// The operator's limits on each processor.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct ProcessorLimits {
    /// The most bytes of a processor's local state.
    pub state_bytes: u64,
    /// Whether local state, which is not encrypted, may come from topics that are encrypted at
    /// rest.
    pub stores_encrypted_topics: bool,
    /// The time without work after which a job's process may end until it is needed, or `None` to
    /// keep it.
    pub suspend_after: Option<Duration>,
}

/// Everything that a worker needs.
#[derive(Clone, Serialize, Deserialize)]
pub struct ProcessorSetup {
    pub(super) login: WorkerLogin,
    /// The job's ID.
    pub id: Uuid,
    /// The part of the job that this worker runs.
    pub(super) task: Task,
    /// The revision of `spec`, which is higher for newer settings.
    pub(super) revision: i64,
    /// The secrets that the settings can name.
    pub secrets: Secrets,
    pub(super) inputs: BTreeMap<String, InputSetup>,
    /// The topics that were created for the job, with their IDs.
    pub(super) own_topics: BTreeMap<String, Uuid>,
    /// The job's settings.
    pub spec: JobSpec,
    /// The plan for these settings. See [`Prepared::plan`](super::Prepared::plan).
    pub plan: String,
    /// The plan with which the job has run so far, as far as the service knows.
    pub published_plan: String,
    /// The path of a file or a directory in which state may be cached. It is deleted when the job
    /// leaves this instance.
    pub state_file: PathBuf,
    /// The limits.
    pub limits: ProcessorLimits,
    /// Whether the service has watched the inputs without a break since the last worker ended.
    pub(super) was_watched: bool,
}

impl ProcessorSetup {
    /// Returns the most threads on which the processor may compute.
    #[must_use]
    pub fn threads_max(&self) -> usize {
        let chosen = match &self.spec.output {
            JobOutput::Transform(transform) => transform.threads,
            JobOutput::Pipeline(pipeline) if !pipeline.steps.is_empty() => None,
            _ => Some(1),
        };
        let cpus = || std::thread::available_parallelism().map_or(1, usize::from);
        chosen.unwrap_or_else(cpus).clamp(1, THREADS_MAX)
    }

    pub(super) fn memory_bytes_max(&self) -> usize {
        MEMORY_BYTES + (self.threads_max() - 1) * THREAD_MEMORY_BYTES
    }

    /// Returns a number that grows whenever the job is changed or resumed.
    #[must_use]
    pub fn revision(&self) -> i64 {
        self.revision
    }

    /// Returns the number of the job's input topics.
    #[must_use]
    pub fn input_count(&self) -> usize {
        self.inputs.len()
    }

    /// Returns the offsets at which the job has started to read a topic.
    #[must_use]
    pub fn start(&self, topic: &str) -> Option<&Offsets> {
        Some(&self.inputs.get(topic)?.start)
    }

    /// Returns the offsets of a topic below which a user has accepted the loss of records, if any.
    #[must_use]
    pub fn accepted_start(&self, topic: &str) -> Option<&Offsets> {
        Some(&self.inputs.get(topic)?.skip_to).filter(|offsets| !offsets.is_empty())
    }

    /// Returns the number of partitions that the job's input topics had when the job was created.
    #[must_use]
    pub fn initial_partitions(&self) -> usize {
        self.inputs
            .values()
            .map(|input| input.start.len().max(1))
            .sum()
    }
}

/// One input topic. `start` and `start_fingerprints` apply until the job's first commit.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct InputSetup {
    pub(super) id: Uuid,
    pub(super) start: Offsets,
    /// The checksums of the records before `start`, which reveal a replaced log.
    pub(super) start_fingerprints: Fingerprints,
    /// The offsets below which the loss of deleted records is accepted.
    pub(super) skip_to: Offsets,
    pub(super) accepted_loss: AcceptedLoss,
}

#[derive(Serialize, Deserialize)]
pub(super) enum ToWorker {
    /// Commit and end.
    Stop,
    /// A JSON request for the processor's [`RequestHandler`](super::RequestHandler).
    Request(String),
    /// The reply to the worker's call.
    Reply(Reply),
}

#[derive(Serialize, Deserialize)]
pub(super) enum FromWorker {
    /// The worker is restoring its state, or has made other progress without a commit.
    Restoring,
    /// The worker has restored its state, and can answer requests.
    Started,
    /// The worker has nothing to do, and may be stopped. It repeats this every second.
    Idle(Suspension),
    /// The status as of the last commit.
    Progress(Box<JobStatus>),
    /// Responses have the order of the requests.
    Response(Result<String, Failure>),
    /// A call, whose reply the worker waits for.
    Call(Call),
    /// The worker has ended.
    Done(Result<(), Failure>),
}

/// The serializable form of a [`JobError`].
#[derive(Serialize, Deserialize)]
pub(super) struct Failure {
    is_permanent: bool,
    message: String,
}

impl From<JobError> for Failure {
    fn from(error: JobError) -> Self {
        Self {
            is_permanent: error.is_permanent(),
            message: crate::shorten(&error.to_string()),
        }
    }
}

impl From<Failure> for JobError {
    fn from(failure: Failure) -> Self {
        if failure.is_permanent {
            Self::Fatal(failure.message)
        } else {
            Self::Unavailable(failure.message)
        }
    }
}
