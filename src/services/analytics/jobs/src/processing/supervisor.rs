//! One attempt to run a processor, in the service's process.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::convert::Infallible;
use std::io;
use std::path::Path;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tailwater_analytics_api::{ErrorPolicy, JobState, JobStatus};
use tailwater_service::{WorkerExit, WorkerProcess, WorkerReceiver, WorkerSender, lock};
use tailwater_source::{SourceError, TopicSnapshot};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep, timeout_at};
use uuid::Uuid;

use super::protocol::{FromWorker, InputSetup, ToWorker};
use super::{ProcessorSetup, provision};
use crate::login::OwnerLogin;
use crate::loss::show_loss;
use crate::runner::Runner;
use crate::{JobError, WorkerLogin, lineage, now_ms, topics};

const STATE_DIRECTORY: &str = "state";
const MEASUREMENT_INTERVAL: Duration = Duration::from_millis(500);

type Responder = oneshot::Sender<Result<String, JobError>>;
/// A request for a worker. Senders wait for room, and the worker's socket bounds the requests in flight.
pub(crate) type Request = (String, Responder);

/// Runs the job's worker until the job is stopped or needs a new token.
pub(crate) async fn run(runner: &Runner) -> Result<(), JobError> {
    let runtime = &runner.runtime;
    let job = &runner.job;
    let spec = &runner.job.settings.spec;
    // Otherwise an instance that was fenced would fence its successor.
    runtime.log.sync().await?;
    let jobs = runtime.state().jobs();
    let Some(age) = jobs
        .iter()
        .position(|it| (it.id, it.claim_offset) == (job.id, job.claim_offset))
    else {
        return Err(JobError::Unavailable(
            "the job has moved to another instance".to_owned(),
        ));
    };
    // Two instances can each accept half of a cycle.
    lineage::check_flows(&jobs[..age], spec)?;
    let mut login = Box::pin(OwnerLogin::open(runtime, &job.definition.owner, spec)).await?;
    let setup = Box::pin(setup(runner, &mut login)).await?;
    drop(login.client);
    let worker = WorkerProcess::for_job(
        runtime.config.worker.service,
        &spec.kind().to_string(),
        &job.definition.owner,
    );
    let mut worker = worker.map_err(|error| {
        JobError::Unavailable(format!("cannot start the job's process: {error}"))
    })?;
    let supervisor = Supervisor {
        runner,
        waiting: Mutex::default(),
        has_progressed: AtomicBool::new(false),
    };
    let usage = worker.usage();
    let (sender, receiver) = worker.split();
    let ended = tokio::select! {
        biased;
        ended = supervisor.receive(receiver) => ended,
        Err(error) = supervisor.send(sender, &setup, login.renew_at_ms) => Err(error),
        error = supervisor.enforce_limits(usage) => Ok(Err(error)),
    };
    let exit = worker.stop().await;
    ended.unwrap_or_else(|error| {
        Err(match exit {
            WorkerExit::OutOfMemory => {
                JobError::Fatal("the job has exceeded its memory limit of 1 GiB".to_owned())
            }
            WorkerExit::StackOverflow => {
                JobError::Fatal("the job has overflowed its stack".to_owned())
            }
            WorkerExit::Other(exit) => {
                tracing::warn!(name = spec.name, %error, exit, "job worker ended unexpectedly");
                JobError::Unavailable(
                    "the job's process ended unexpectedly; see the service's log".to_owned(),
                )
            }
        })
    })
}

async fn setup(runner: &Runner, login: &mut OwnerLogin) -> Result<ProcessorSetup, JobError> {
    let config = &runner.runtime.config;
    let job = &runner.job;
    let settings = &runner.job.settings;
    let mut inputs = BTreeMap::new();
    for name in topics::selectors(&settings.spec) {
        let id = TopicSnapshot::load(&mut login.client, name).await?.id;
        if !job.definition.had_topic(id) {
            return Err(JobError::Fatal(format!(
                "{}; delete this {} and create a new one",
                SourceError::Recreated(name.into()),
                settings.spec.kind()
            )));
        }
        let skip_to = settings.skip_to_in(id);
        inputs.insert(
            name.to_owned(),
            InputSetup {
                id,
                start: job.definition.start_in(id),
                start_fingerprints: job.definition.start_fingerprints_in(id),
                skip_to,
                accepted_loss: settings.accepted_loss(id),
            },
        );
    }
    provision::check_encryption(&mut login.client, &settings.spec, config.limits).await?;
    Ok(ProcessorSetup {
        login: WorkerLogin::new(&config.worker, login.kafka.clone()),
        id: job.id,
        secrets: config.secrets.clone(),
        inputs,
        own_topics: job.definition.own_topics.clone(),
        spec: settings.spec.clone(),
        plan: job.definition.plan.to_string(),
        state_file: config
            .directory
            .join(STATE_DIRECTORY)
            .join(job.id.to_string()),
        limits: config.limits,
    })
}

/// Deletes the cached state of all jobs but those `assigned`.
pub(crate) fn retain_state(directory: &Path, assigned: &BTreeSet<Uuid>) {
    for entry in std::fs::read_dir(directory.join(STATE_DIRECTORY))
        .into_iter()
        .flatten()
        .flatten()
    {
        if entry
            .file_name()
            .to_string_lossy()
            .parse()
            .is_ok_and(|id: Uuid| !assigned.contains(&id))
            && let Err(error) = std::fs::remove_file(entry.path())
        {
            tracing::warn!(%error, "cannot delete unused job state");
        }
    }
}

struct Supervisor<'a> {
    runner: &'a Runner,
    waiting: Mutex<VecDeque<Responder>>,
    has_progressed: AtomicBool,
}

impl Supervisor<'_> {
    async fn send(
        &self,
        mut worker: WorkerSender<'_>,
        setup: &ProcessorSetup,
        renew_at_ms: i64,
    ) -> io::Result<Infallible> {
        let (sender, mut requests) = mpsc::channel::<Request>(1);
        self.runner
            .runtime
            .config
            .jobs
            .register_worker(setup.id, sender);
        worker.send(setup).await?;
        let renewal = Instant::now()
            + Duration::from_millis((renew_at_ms - now_ms()).clamp(0, u32::MAX.into()) as u64);
        let mut stop = std::pin::pin!(timeout_at(renewal, self.runner.stop_requested()));
        loop {
            tokio::select! {
                Some((request, responder)) = requests.recv() => {
                    lock(&self.waiting).push_back(responder);
                    worker.send(&ToWorker::Request(request)).await?;
                }
                _ = &mut stop => break,
            }
        }
        worker.send(&ToWorker::Stop).await?;
        std::future::pending().await
    }

    /// Publishes a status. Its error, if any, does not keep the worker from reading on.
    fn report(&self, mut new: JobStatus) {
        let spec = &self.runner.job.settings.spec;
        let error = new.error.take_if(|_| spec.on_error == ErrorPolicy::Stop);
        new.warning = new.error.take().or(new.warning);
        let mut status = lock(&self.runner.status);
        // The rest belongs to the session that reads the buffer.
        if let buffer @ Some(_) = spec.buffer_topic(self.runner.job.id) {
            new.partitions
                .extend(status.partitions.extract_if(.., |it| it.topic == buffer));
            show_loss(&mut new);
            new = JobStatus {
                before_buffer: Some((new.records_rejected, new.warning)),
                source: new.source,
                partitions: new.partitions,
                ..status.clone()
            };
        }
        *status = JobStatus {
            state: status.state,
            error: status.error.take(),
            ..new
        };
        drop(status);
        self.runner.set_state(
            &spec.topic,
            if error.is_some() {
                JobState::Retrying
            } else {
                JobState::Running
            },
            error,
        );
    }

    async fn receive(&self, mut worker: WorkerReceiver<'_>) -> io::Result<Result<(), JobError>> {
        loop {
            match worker.receive().await?.0 {
                FromWorker::Restoring => {}
                FromWorker::Progress(status) => self.report(*status),
                FromWorker::Response(response) => {
                    // The caller may have left.
                    let _ = lock(&self.waiting)
                        .pop_front()
                        .map(|it| it.send(response.map_err(Into::into)));
                    continue;
                }
                FromWorker::Done(outcome) => return Ok(outcome.map_err(Into::into)),
            }
            self.has_progressed.store(true, Ordering::Relaxed);
        }
    }

    /// Completes when the worker must be killed. It counts CPU time, so a busy machine fails no job.
    async fn enforce_limits(&self, usage: impl Fn() -> Option<Duration>) -> JobError {
        let limit = self
            .runner
            .runtime
            .processor_type(self.runner.job.settings.spec.kind())
            .cpu_time_max();
        let mut at_progress = Duration::ZERO;
        loop {
            sleep(MEASUREMENT_INTERVAL).await;
            match usage() {
                None => {
                    return JobError::Unavailable(
                        "the services are at their memory limit (--services-memory)".to_owned(),
                    );
                }
                Some(used) if self.has_progressed.swap(false, Ordering::Relaxed) => {
                    at_progress = used
                }
                Some(used) if used > at_progress + limit => {
                    return JobError::Fatal(format!(
                        "the job has computed for {limit:?} without finishing a record; it may be in an endless loop"
                    ));
                }
                Some(_) => {}
            }
        }
    }
}
