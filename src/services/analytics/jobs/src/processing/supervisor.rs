//! Starts and watches a *worker*, the child process that runs a job which writes to topics, such as
//! a view. The job's task calls [`run`] once for each attempt.
//!
//! [`run`] starts a worker process and sends it the job. Three futures then run until one of them
//! ends. The first receives the worker's statuses and responses, the second sends it requests and
//! finally the order to stop, and the third watches its CPU time and memory. If the worker has ended
//! because it was idle, [`run`] waits for work and then starts another (see [`super::suspension`]).

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::convert::Infallible;
use std::io;
use std::path::Path;
use std::pin::pin;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tailwater_analytics_api::{ErrorPolicy, JobState, JobStatus};
use tailwater_service::{WorkerExit, WorkerProcess, WorkerReceiver, WorkerSender, lock};
use tailwater_source::{Fingerprints, SourceError, TopicSnapshot};
use tokio::sync::{Notify, mpsc, oneshot, watch};
use tokio::time::{Instant, sleep, timeout};
use uuid::Uuid;

use super::calls::{self, Reply};
use super::protocol::{FromWorker, InputSetup, ToWorker};
use super::suspension::{IdleDelay, Suspension, TopicWatch, time_until};
use super::{ProcessorSetup, provision};
use crate::login::OwnerLogin;
use crate::loss::show_loss;
use crate::runner::Runner;
use crate::{JobError, WorkerLogin, lineage, topics};

const STATE_DIRECTORY: &str = "state";
const MEASUREMENT_INTERVAL: Duration = Duration::from_millis(500);

type Responder = oneshot::Sender<Result<String, JobError>>;
/// A request for a worker. Senders wait for room, and the worker's socket bounds the requests in
/// flight.
pub(crate) struct Request {
    pub(crate) json: String,
    pub(crate) responder: Responder,
}

/// The requests for a job. The queue outlasts a suspension, so that no caller notices one.
struct RequestQueue {
    receiver: mpsc::Receiver<Request>,
    /// The request that has ended a suspension.
    first: Option<Request>,
}

impl RequestQueue {
    /// Returns the next request. It never completes after another attempt has replaced the queue.
    async fn next(&mut self) -> Request {
        if let Some(request) = self.first.take() {
            return request;
        }
        match self.receiver.recv().await {
            Some(request) => request,
            None => std::future::pending().await,
        }
    }
}

/// What the start of a worker follows.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Start {
    /// The job's creation, a change of its settings or of its instance, or an error.
    Cold,
    /// A suspension, during which the job's topics may have gone unwatched for a while.
    Resumed { was_watched: bool },
}

/// Runs the job until it is stopped or needs a new token. While the job is idle, it has no worker.
pub(crate) async fn run(runner: &Runner) -> Result<(), JobError> {
    let runtime = &runner.runtime;
    let job = &runner.job;

    let (sender, receiver) = mpsc::channel(1);
    runtime.config.jobs.register_worker(job.id, sender);
    let mut requests = RequestQueue {
        receiver,
        first: None,
    };

    let mut idle_delay = runtime.config.limits.suspend_after.map(IdleDelay::new);
    let mut start = Start::Cold;
    loop {
        let suspend_after = idle_delay.map(IdleDelay::current);
        let worker = Box::pin(run_worker(runner, &mut requests, start, suspend_after));
        let Some(suspension) = worker.await? else {
            return Ok(());
        };

        let suspended = Instant::now();
        let was_watched = Box::pin(wait_for_work(runner, &mut requests, &suspension)).await?;
        if runner.is_stopping() {
            return Ok(());
        }

        start = Start::Resumed { was_watched };
        if let Some(delay) = &mut idle_delay {
            delay.note_suspension(suspended.elapsed());
        }
    }
}

async fn log_in(runner: &Runner) -> Result<OwnerLogin, JobError> {
    let job = &runner.job;
    let owner = &job.definition.owner;
    Box::pin(OwnerLogin::open(&runner.runtime, owner, &job.settings.spec)).await
}

/// Runs one worker until it ends. Returns what it waits for if it has ended for lack of work.
async fn run_worker(
    runner: &Runner,
    requests: &mut RequestQueue,
    start: Start,
    suspend_after: Option<Duration>,
) -> Result<Option<Suspension>, JobError> {
    let job = &runner.job;
    let spec = &runner.job.settings.spec;
    check_assignment(runner).await?;

    let mut login = log_in(runner).await?;
    let mut setup = Box::pin(setup(runner, &mut login)).await?;
    setup.was_watched = start == Start::Resumed { was_watched: true };
    setup.limits.suspend_after = suspend_after;
    drop(login.client);

    let worker = WorkerProcess::for_job(
        runner.runtime.config.worker.service,
        &spec.kind().to_string(),
        &job.definition.owner,
    );
    let mut worker = worker.map_err(|error| {
        JobError::Unavailable(format!("cannot start the job's process: {error}"))
    })?;

    // A cold start can take hours, during which the worker rejects requests. After a suspension the
    // state is cached, so requests wait for the worker instead.
    let supervisor = Supervisor {
        runner,
        waiting: Mutex::default(),
        reply: Mutex::default(),
        has_reply: Notify::new(),
        has_progressed: AtomicBool::new(false),
        takes_requests: watch::Sender::new(start == Start::Cold),
        idle_reports: watch::Sender::new(None),
        suspension: Mutex::default(),
    };
    let usage = worker.usage();
    let (sender, receiver) = worker.split();
    let ended = tokio::select! {
        biased;
        ended = supervisor.receive(receiver) => ended,
        Err(error) = supervisor.send(sender, &setup, requests, login.renew_at_ms) => Err(error),
        error = supervisor.enforce_limits(usage) => Ok(Err(error)),
    };

    // If the connection to the worker has failed, the way in which the process ended says why.
    let exit = worker.stop().await;
    ended.unwrap_or_else(|error| Err(explain_exit(&spec.name, exit, &error)))?;
    Ok(lock(&supervisor.suspension).take())
}

/// Waits until a suspended job needs a worker or is stopped. Returns whether its topics have been
/// watched for all that time.
async fn wait_for_work(
    runner: &Runner,
    requests: &mut RequestQueue,
    suspension: &Suspension,
) -> Result<bool, JobError> {
    let mut watch = TopicWatch::new(suspension, runner.job.task);
    let mut login = log_in(runner).await?;
    let timer = sleep(time_until(suspension.timer_ms.min(login.renew_at_ms)));

    let outcome = tokio::select! {
        outcome = Box::pin(watch.changed(&mut login)) => outcome,
        request = requests.next() => {
            requests.first = Some(request);
            Ok(())
        }
        () = timer => Ok(()),
        () = runner.stop_requested() => Ok(()),
    };
    Ok(outcome.is_ok() && watch.is_unbroken())
}

/// Checks against the latest state that the job is still assigned to this instance of the service.
async fn check_assignment(runner: &Runner) -> Result<(), JobError> {
    // A new worker fences all others. Without this check, an instance that has lost the job would
    // fence its successor.
    runner.runtime.log.sync().await?;
    let jobs = runner.runtime.state().jobs();
    let own = &runner.job;
    let Some(index) = jobs
        .iter()
        .position(|job| job.tasks().any(|task| task.has_claim_of(own)))
    else {
        return Err(JobError::Unavailable(
            "the job has moved to another instance".to_owned(),
        ));
    };

    // Two concurrent requests to different instances can create one job from topic A to B and
    // another from B to A. Neither request sees the cycle, so the younger job fails here.
    let older_jobs = &jobs[..index];
    lineage::check_flows(older_jobs, &own.settings.spec)
}

/// Returns the error for a worker that has ended without saying why.
fn explain_exit(name: &str, exit: WorkerExit, error: &io::Error) -> JobError {
    match exit {
        WorkerExit::OutOfMemory => JobError::Fatal(
            "the job has exceeded its memory limit of 1 GiB, plus 320 MiB for each further \
                 thread of a transform or a pipeline"
                .to_owned(),
        ),
        WorkerExit::StackOverflow => JobError::Fatal("the job has overflowed its stack".to_owned()),
        WorkerExit::Other(exit) => {
            tracing::warn!(name, %error, exit, "job worker ended unexpectedly");
            JobError::Unavailable(
                "the job's process ended unexpectedly; see the service's log".to_owned(),
            )
        }
    }
}

/// Collects what the worker needs. Fails if an input topic has been replaced.
async fn setup(runner: &Runner, login: &mut OwnerLogin) -> Result<ProcessorSetup, JobError> {
    let config = &runner.runtime.config;
    let job = &runner.job;
    let settings = &runner.job.settings;

    let mut inputs = BTreeMap::new();
    for name in topics::selectors(&settings.spec) {
        let id = TopicSnapshot::load(&mut login.client, name).await?.id;
        let added_start = job.start_in_added(id);
        if added_start.is_none() && !job.definition.had_topic(id) {
            return Err(JobError::Fatal(format!(
                "{}; delete this {} and create a new one",
                SourceError::Recreated(name.into()),
                settings.spec.kind()
            )));
        }
        let (start, start_fingerprints) = match added_start {
            Some(start) => (start.clone(), Fingerprints::new()),
            None => (
                job.definition.start_in(id),
                job.definition.start_fingerprints_in(id),
            ),
        };
        let skip_to = settings.skip_to_in(id);
        inputs.insert(
            name.to_owned(),
            InputSetup {
                id,
                start,
                start_fingerprints,
                skip_to,
                accepted_loss: settings.accepted_loss(id),
            },
        );
    }

    // An earlier worker may have published a plan since the runner got the job.
    let latest = runner
        .runtime
        .state()
        .find(settings.spec.kind(), &settings.spec.name);
    let published_plan = latest.as_ref().unwrap_or(job).published_plan.to_string();

    provision::check_encryption(&mut login.client, &settings.spec, config.limits).await?;
    Ok(ProcessorSetup {
        login: WorkerLogin::new(&config.worker, login.kafka.clone()),
        id: job.id,
        task: job.task,
        revision: job.revision,
        secrets: config.secrets.clone(),
        inputs,
        own_topics: job.definition.own_topics.clone(),
        spec: settings.spec.clone(),
        plan: job.requested_plan().to_string(),
        published_plan,
        state_file: config
            .directory
            .join(STATE_DIRECTORY)
            .join(job.id.to_string()),
        limits: config.limits,
        was_watched: false,
    })
}

/// Deletes the cached state of all jobs that are not `assigned` to this instance.
pub(crate) fn retain_state(directory: &Path, assigned: &BTreeSet<Uuid>) {
    let Ok(entries) = std::fs::read_dir(directory.join(STATE_DIRECTORY)) else {
        return;
    };
    for entry in entries.flatten() {
        let Ok(id) = entry.file_name().to_string_lossy().parse::<Uuid>() else {
            continue;
        };
        if assigned.contains(&id) {
            continue;
        }

        let path = entry.path();
        let removed = if path.is_dir() {
            std::fs::remove_dir_all(path)
        } else {
            std::fs::remove_file(path)
        };
        if let Err(error) = removed {
            tracing::warn!(%error, "cannot delete unused job state");
        }
    }
}

/// What the futures that talk to one worker share.
struct Supervisor<'a> {
    runner: &'a Runner,
    /// The callers that wait for a response, in the order of their requests.
    waiting: Mutex<VecDeque<Responder>>,
    /// The reply to the worker's call, until it has been sent.
    reply: Mutex<Option<Reply>>,
    has_reply: Notify,
    /// Whether the worker has reported progress since its CPU time was last measured.
    has_progressed: AtomicBool,
    /// Whether requests are passed to the worker. Otherwise they stay in their queue.
    takes_requests: watch::Sender<bool>,
    /// The worker's latest report that it is idle.
    idle_reports: watch::Sender<Option<Suspension>>,
    /// The report because of which the worker has been told to stop, if any.
    suspension: Mutex<Option<Suspension>>,
}

impl Supervisor<'_> {
    /// Sends the setup, then requests, and finally the order to stop. It returns only if the
    /// connection fails.
    async fn send(
        &self,
        mut worker: WorkerSender<'_>,
        setup: &ProcessorSetup,
        requests: &mut RequestQueue,
        renew_at_ms: i64,
    ) -> io::Result<Infallible> {
        worker.send(setup).await?;

        // Stop the worker when the job is stopped, when its token must be replaced, or when it is
        // idle and has had no request for as long.
        let mut stop = pin!(timeout(
            time_until(renew_at_ms),
            self.runner.stop_requested()
        ));
        let mut idle_reports = self.idle_reports.subscribe();
        let mut busy_until = Instant::now();
        loop {
            tokio::select! {
                request = self.next_request(requests) => {
                    busy_until = Instant::now() + setup.limits.suspend_after.unwrap_or_default();
                    lock(&self.waiting).push_back(request.responder);
                    worker.send(&ToWorker::Request(request.json)).await?;
                }
                _ = idle_reports.changed() => {
                    if Instant::now() >= busy_until {
                        lock(&self.suspension).clone_from(&idle_reports.borrow());
                        break;
                    }
                }
                reply = self.next_reply() => worker.send(&ToWorker::Reply(reply)).await?,
                _ = &mut stop => break,
            }
        }

        // The worker answers with `Done` after its last commit, which ends `receive`.
        worker.send(&ToWorker::Stop).await?;
        loop {
            worker
                .send(&ToWorker::Reply(self.next_reply().await))
                .await?;
        }
    }

    async fn next_reply(&self) -> Reply {
        loop {
            if let Some(reply) = lock(&self.reply).take() {
                return reply;
            }
            self.has_reply.notified().await;
        }
    }

    /// Returns the next request once the worker takes requests.
    async fn next_request(&self, requests: &mut RequestQueue) -> Request {
        // This cannot fail, because `self` has the sender.
        let mut takes_requests = self.takes_requests.subscribe();
        let _ = takes_requests.wait_for(|is_ready| *is_ready).await;
        requests.next().await
    }

    /// Copies a status from the worker to the job's status. An error in it does not mean that the
    /// worker has stopped.
    fn report(&self, mut new: JobStatus) {
        let spec = &self.runner.job.settings.spec;

        // Such an error is only a warning, unless the job's error policy is to stop.
        let error = if spec.on_error == ErrorPolicy::Stop {
            new.error.take()
        } else {
            None
        };
        new.warning = new.error.take().or(new.warning);

        let mut status = lock(&self.runner.status);
        // A pipeline with an external output has two halves: the worker fills a buffer topic, and a
        // task in the service drains it. That task owns the status, so add only the worker's parts
        // to it.
        if let buffer @ Some(_) = spec.buffer_topic(self.runner.job.id) {
            new.partitions.extend(
                status
                    .partitions
                    .extract_if(.., |progress| progress.topic == buffer),
            );
            show_loss(&mut new);
            new = JobStatus {
                before_buffer: Some((new.records_rejected, new.warning)),
                source: new.source,
                partitions: new.partitions,
                ..status.clone()
            };
        }

        // The runner derives the state and the error from all topics, so keep them.
        *status = JobStatus {
            state: status.state,
            error: status.error.take(),
            ..new
        };
        drop(status);

        let state = if error.is_some() {
            JobState::Retrying
        } else {
            JobState::Running
        };
        self.runner.set_state(&spec.topic, state, error);
    }

    /// Handles the worker's messages, and returns the outcome that it finally reports.
    async fn receive(&self, mut worker: WorkerReceiver<'_>) -> io::Result<Result<(), JobError>> {
        loop {
            match worker.receive().await?.0 {
                FromWorker::Restoring => {}
                FromWorker::Started => {
                    self.takes_requests.send_replace(true);
                }
                FromWorker::Idle(suspension) => {
                    self.idle_reports.send_replace(Some(suspension));
                }
                FromWorker::Progress(status) => self.report(*status),
                FromWorker::Response(response) => {
                    let responder = lock(&self.waiting).pop_front();
                    if let Some(responder) = responder {
                        // This fails if the caller has left.
                        let _ = responder.send(response.map_err(Into::into));
                    }
                    // Another thread answers requests, so a response is no sign of progress.
                    continue;
                }
                FromWorker::Call(call) => {
                    let reply = Box::pin(calls::answer(self.runner, call)).await;
                    *lock(&self.reply) = Some(reply.map_err(Into::into));
                    self.has_reply.notify_one();
                }
                FromWorker::Done(outcome) => return Ok(outcome.map_err(Into::into)),
            }
            self.has_progressed.store(true, Ordering::Relaxed);
        }
    }

    /// Completes when the worker must be killed. `usage` returns the worker's CPU time, or `None`
    /// if the services lack the memory for it. The limit is on CPU time, so that a busy machine
    /// fails no job.
    async fn enforce_limits(&self, usage: impl Fn() -> Option<Duration>) -> JobError {
        let limit = self
            .runner
            .runtime
            .processor_type(self.runner.job.settings.spec.kind())
            .cpu_time_max();
        let mut used_at_progress = Duration::ZERO;
        loop {
            sleep(MEASUREMENT_INTERVAL).await;
            match usage() {
                None => {
                    return JobError::Unavailable(
                        "the services are at their memory limit (--services-memory)".to_owned(),
                    );
                }
                // The worker has reported progress, so its allowance of CPU time starts again.
                Some(used) if self.has_progressed.swap(false, Ordering::Relaxed) => {
                    used_at_progress = used
                }
                Some(used) if used > used_at_progress + limit => {
                    return JobError::Fatal(format!(
                        "the job has computed for {limit:?} without finishing a record; it may be \
                         in an endless loop"
                    ));
                }
                Some(_) => {}
            }
        }
    }
}
