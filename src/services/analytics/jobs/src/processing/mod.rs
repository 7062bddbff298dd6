//! Runs *processors*, the jobs that write to topics: transforms, views, pipelines and CDC jobs
//! (docs/internals/services.md).
//!
//! `provision` creates a processor's topics, including the compacted *state topic* that holds its
//! state and offsets. The `supervisor` starts a child process, the *worker*, with the credentials
//! of the job's owner. There the `driver`, the worker's main loop, passes `inputs` to a
//! [`Processor`] and commits its `outputs`. Each transaction ends with a *checkpoint*, the state
//! record that has the input offsets.
//!
//! **Invariant:** output, state, dead letters, counts and offsets are committed in one transaction
//! under one transactional ID. A worker fences that ID before it reads the state topic.

mod added_topics;
mod buffer;
mod calls;
mod checkpoint;
mod driver;
mod inputs;
mod output_topic;
mod outputs;
mod protocol;
pub(crate) mod provision;
pub(crate) mod supervisor;
mod suspension;
mod task_history;
mod worker;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use async_trait::async_trait;
use tailwater_analytics_api::{Job, JobKind, JobSpec, JobStatus};
use tailwater_client::{Config, Record};
use tailwater_service::{Caller, WorkerChannel};
use tailwater_source::{Offsets, RegistryClient};
use uuid::Uuid;

pub use self::added_topics::{AddTopicError, TopicClaim};
pub use self::calls::ServiceCalls;
pub use self::inputs::{InputPartition, Inputs, PolledChunk};
pub use self::outputs::{OutputError, Outputs, TruncateError};
pub use self::protocol::{ProcessorLimits, ProcessorSetup};
pub use self::worker::run_processor;
use crate::JobError;

/// The part of a kind of processor that runs in the service.
#[async_trait]
pub trait ProcessorType: Send + Sync {
    /// Returns the kind, whose name is also the role of its workers.
    fn kind(&self) -> JobKind;

    /// Returns the CPU time that one call of a [`Processor`] may take.
    fn cpu_time_max(&self) -> Duration;

    /// Checks and completes a job's settings. `old` has the previous settings if the job exists.
    async fn prepare(
        &self,
        spec: &mut JobSpec,
        old: Option<&JobSpec>,
        caller: &Caller,
    ) -> Result<Prepared, JobError>;

    /// Returns [`JobStatus::unbounded_state`] for a job with this [`Prepared::plan`].
    fn unbounded_state(&self, _plan: &str) -> Vec<String> {
        Vec::new()
    }

    /// Updates a job's stored status from an external system, for a response. It may be cancelled.
    async fn refresh(&self, _id: Uuid, _job: &mut Job) {}

    /// Frees what a paused job holds in an external system, before the job is deleted.
    async fn release(&self, _id: Uuid, _spec: &JobSpec) -> Result<(), JobError> {
        Ok(())
    }
}

/// What a processor needs besides its settings.
#[derive(Default)]
pub struct Prepared {
    /// Text that is stored with a new job, such as the plan of a view's query. If it is not empty
    /// for an existing view, the view has a new query.
    pub plan: String,
    /// Records for its state topic.
    pub records: Vec<Record>,
    /// The input topics that a new job reads from their beginning, whatever its `start` is.
    pub tables: BTreeSet<String>,
}

/// The settings and clients of a worker.
#[derive(Clone)]
pub struct ProcessorContext {
    /// The job.
    pub setup: ProcessorSetup,
    /// The client configuration, with the owner's credentials.
    pub kafka: Config,
    /// The schema registry, with the owner's credentials.
    pub registry: Option<RegistryClient>,
    /// The connection to the service, which the driver reads.
    pub channel: Arc<WorkerChannel>,
    /// The calls to the service.
    pub service: ServiceCalls,
}

impl ProcessorContext {
    /// Returns the context for a nested processor, which has other settings and runs within this
    /// one.
    #[must_use]
    pub fn with_spec(&self, spec: JobSpec) -> Self {
        let mut context = self.clone();
        context.setup.spec = spec;
        context
    }

    /// Returns a function that any thread can call to show that the processor is making progress.
    /// Each call renews the allowance of [`ProcessorType::cpu_time_max`].
    pub fn progress_signal(&self) -> impl Fn() + Send + Sync + use<> {
        let channel = Arc::clone(&self.channel);
        move || {
            // This fails only if the service is gone, which ends the process.
            let _ = channel.send(&protocol::FromWorker::Restoring);
        }
    }
}

/// The outcome of [`Processor::process`].
pub enum Processed {
    /// This many records are done, possibly none.
    Records(usize),
    /// The first record cannot be processed for this reason, and has had no effect.
    Rejected(String),
    /// The first record is older than a view's event-time watermark, and has had no effect.
    Late,
}

/// A function from a request to its response, both JSON. It runs on a thread of its own.
pub type RequestHandler = Box<dyn Fn(&str) -> Result<String, JobError> + Send + Sync>;

/// The part of a processor that runs in its worker. Calls may block. After an error the process
/// ends without a commit.
pub trait Processor {
    /// Returns the offset of the state topic from which the processor needs records.
    fn restore_offset(&self) -> i64 {
        0
    }

    /// Returns whether the output stays wrong if the processor misses a tombstone in `topic`.
    fn needs_tombstones(&self, _topic: &str) -> bool {
        false
    }

    /// Returns the input topics that are read to their end before any record of the others.
    fn tables(&self) -> BTreeSet<String> {
        BTreeSet::new()
    }

    /// Applies a record of the state topic. The key `checkpoint` is the driver's.
    fn restore(&mut self, record: &Record) -> Result<(), JobError>;

    /// Prepares for input after the last restored record. Returns the processor's handler of
    /// requests, if it takes any.
    fn start(&mut self, outputs: &mut Outputs) -> Result<Option<RequestHandler>, JobError>;

    /// Shows the processor the records of a poll, which [`Processor::process`] then gets in this
    /// order, unless another poll comes first. A stateless processor may begin to compute their
    /// results on other threads.
    fn prefetch(&mut self, _chunks: &[PolledChunk]) {}

    /// Processes some of the first `records`, of which there is at least one.
    fn process(
        &mut self,
        input: &InputPartition,
        records: &[Record],
        outputs: &mut Outputs,
    ) -> Result<Processed, JobError>;

    /// Returns whether earlier records still have work to be done, which may take many commits. The
    /// processor gets no records meanwhile, and the status counts the earlier ones as lag.
    fn has_unfinished_work(&self) -> bool {
        false
    }

    /// Does a limited part of the unfinished work.
    fn resume(&mut self, _outputs: &mut Outputs) -> Result<(), JobError> {
        Ok(())
    }

    /// Returns the offsets that the status shows as committed, if the processor is further behind
    /// than its input.
    fn finished_offsets(&self) -> Option<BTreeMap<String, Offsets>> {
        None
    }

    /// Reads an external system until `deadline` or until `outputs` is full. It is called before
    /// each commit if the job has no input topics. What precedes an error is committed.
    fn poll(&mut self, _outputs: &mut Outputs, _deadline: Instant) -> Result<(), JobError> {
        Ok(())
    }

    /// Returns whether the processor needs a commit before it gets more records.
    fn is_full(&self) -> bool {
        false
    }

    /// Returns when the processor needs [`Self::flush`] even if no record arrives, in Unix
    /// milliseconds. The worker of an idle job may end until then. A processor returns the current
    /// time while it has pending work that a restart would lose or delay.
    fn next_timer_ms(&self) -> Option<i64> {
        None
    }

    /// Adds what the processor has held back to the next commit, and updates `status`. It may pause
    /// inputs.
    fn flush(
        &mut self,
        inputs: &mut Inputs,
        outputs: &mut Outputs,
        status: &mut JobStatus,
    ) -> Result<(), JobError>;

    /// Notes that all flushed output is committed, with a checkpoint at this offset of the state
    /// topic.
    fn committed(&mut self, _offset: i64) -> Result<(), JobError> {
        Ok(())
    }
}
