//! The loop that decides which jobs run in this process, and starts and stops them.
//!
//! The *instances*, or processes of the analytics service, have no leader. They coordinate through
//! the compacted *jobs topic*. In each [round](Scheduler::round), an instance reads the topic,
//! writes its heartbeat, and writes a *claim*, a record that assigns a job to itself, for each job
//! that it should take over. It then starts, restarts and cancels its own jobs, and stores their
//! statuses. If two instances claim the same job, the later claim wins. Each
//! [task](crate::task) of a job is claimed and run like a job of its own.
//!
//! A consumer group would not do for the assignment. It assigns partitions and not jobs, so it can
//! neither balance a few jobs nor keep an index where its files are. Statuses and the URLs of
//! instances would need a topic anyway.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tailwater_analytics_api::JobStatus;
use tailwater_client::Record;
use tokio::time::{Instant, sleep, timeout};
use uuid::Uuid;

use crate::budget::JobBudget;
use crate::runner::{RunningJob, limit_partitions, partitions_bytes};
use crate::state::{Claim, Entry as _, Heartbeat, StoredJob};
use crate::{JobError, JobRuntime};

/// The longest and the shortest time between two rounds.
const TICK_MAX: Duration = Duration::from_secs(1);
const TICK_MIN: Duration = Duration::from_millis(50);
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(2);
/// The time without a heartbeat after which an instance's jobs move.
const SESSION_TIMEOUT: Duration = Duration::from_secs(10);
/// The size of the partitions that a status may list even if its job's owner has no room.
const PARTITIONS_BYTES_MIN: usize = 1 << 10;

pub(crate) struct Scheduler {
    runtime: Arc<JobRuntime>,
    /// The tasks on this instance, by their IDs.
    running: BTreeMap<Uuid, RunningJob>,
    /// The jobs whose local data the last cleanup kept. It is `None` until this instance has its
    /// directory.
    retained: Option<BTreeSet<Uuid>>,
    /// When a round last read the topic and wrote its heartbeat and claims.
    last_sync: Instant,
    /// Since when the topic has been readable without a break. No instance can send heartbeats
    /// while the topic is unavailable, so silence before this time does not count.
    watching_since: Instant,
}

impl Scheduler {
    pub(crate) fn new(runtime: Arc<JobRuntime>) -> Self {
        Self {
            runtime,
            running: BTreeMap::new(),
            retained: None,
            last_sync: Instant::now(),
            watching_since: Instant::now(),
        }
    }

    pub(crate) async fn run(mut self) {
        let mut logged = None;
        loop {
            let error = self.round().await.err().map(|error| error.to_string());
            self.runtime.reported.notify_waiters();

            // Short failures are normal while the broker starts or a leader changes.
            if self.last_sync.elapsed() >= SESSION_TIMEOUT && error.is_some() {
                // Cancel all jobs. Other instances may have taken them, or a user may have paused
                // them.
                self.cancel_all_but(&[], &[]).await;
                if logged != error {
                    tracing::warn!(error, "cannot run jobs; retrying");
                    logged = error;
                }
            } else {
                logged = None;
            }

            sleep(TICK_MIN).await;
            let _ = timeout(TICK_MAX, self.runtime.changed.notified()).await;
        }
    }

    /// Reads the jobs topic, acts on it, and writes what this instance has to report.
    async fn round(&mut self) -> Result<(), JobError> {
        let runtime = Arc::clone(&self.runtime);
        runtime.log.sync().await?;

        // After a long gap between rounds, give the other instances a full timeout again.
        if self.last_sync.elapsed() > SESSION_TIMEOUT / 2 {
            self.watching_since = Instant::now();
        }

        // Send the heartbeat and the claims. A cluster without jobs gets no heartbeats, no topic
        // and no directory.
        if !runtime.state().jobs().is_empty() {
            let instance = runtime.instance_id().await?;
            self.write(self.membership_changes(instance)).await?;
            let claimable = runtime.state().claimable(instance);
            let claims = claimable
                .into_iter()
                .map(|job| Claim { instance }.record(job));
            self.write(claims.collect()).await?;
        }
        self.last_sync = Instant::now();

        // Run exactly the jobs that are assigned to this instance.
        let jobs;
        let assigned;
        let mut records;
        {
            let state = runtime.state();
            jobs = state.jobs();
            let tasks = jobs.iter().flat_map(StoredJob::tasks);
            assigned = Vec::from_iter(tasks.filter(|task| state.is_local(task)));
            records = state.garbage();
        }
        self.cancel_all_but(&assigned, &jobs).await;
        let mut budget = None;
        for job in assigned {
            records.extend(self.supervise(job, &mut budget));
        }

        self.delete_unused_data().await;
        self.write(records).await
    }

    async fn write(&self, records: Vec<Record>) -> Result<(), JobError> {
        if records.is_empty() {
            Ok(())
        } else {
            self.runtime.log.append(&records).await
        }
    }

    /// Returns this instance's heartbeat if it is due, and tombstones for the instances that have
    /// stopped sending theirs.
    fn membership_changes(&self, instance: Uuid) -> Vec<Record> {
        let state = self.runtime.state();
        let mut records = Vec::new();
        for (id, heartbeat) in &state.instances {
            let silence = heartbeat.value.seen.max(self.watching_since).elapsed();
            if *id != instance && silence >= SESSION_TIMEOUT {
                records.push(Heartbeat::tombstone(*id));
            }
        }

        // The first heartbeat is always due, because a stored one would be from before a restart.
        // `retained` is `None` until the end of the first round with a heartbeat.
        let is_first = self.retained.is_none();
        let last = state.instances.get(&instance);
        if is_first || last.is_none_or(|last| last.value.seen.elapsed() >= HEARTBEAT_INTERVAL) {
            let heartbeat = Heartbeat {
                url: self.runtime.config.url.clone(),
                seen: Instant::now(),
            };
            records.push(heartbeat.record(instance));
        }
        records
    }

    /// Cancels the running jobs that are not `assigned` under the same claim as when they started.
    ///
    /// A task that one of `jobs` no longer has may finish its commit first. Its open transaction
    /// would otherwise delay the remaining tasks until it times out.
    async fn cancel_all_but(&mut self, assigned: &[&StoredJob], jobs: &[StoredJob]) {
        let is_assigned = |task: &StoredJob| assigned.iter().any(|job| job.has_claim_of(task));
        let is_removed = |task: &StoredJob| {
            let job = jobs.iter().find(|job| job.id == task.id);
            job.is_some_and(|job| job.task.count <= task.task.index)
        };
        let lost = self.running.extract_if(.., |_, running| {
            !is_assigned(running.job()) && (!is_removed(running.job()) || running.stop())
        });
        for (_, running) in lost.collect::<Vec<_>>() {
            if running.job().task.is_first() {
                self.runtime.metrics.remove(&running.job().settings.spec);
            }
            running.cancel().await;
        }
    }

    /// Starts a job, or restarts it if its settings have changed. Returns the record of its status
    /// if that is not stored yet. `budget` is computed when the first status of a round needs room.
    fn supervise(&mut self, job: &StoredJob, budget: &mut Option<JobBudget>) -> Option<Record> {
        let start =
            |status, pending| RunningJob::start(&self.runtime, job.clone(), status, pending);
        let running = self.running.entry(job.task_id()).or_insert_with(|| {
            let pending = job.report.as_ref().map(|report| report.pending.clone());
            start(job.task_status(), pending.unwrap_or_default())
        });

        // The settings have a new revision. The job makes its last commit with the old settings
        // first, so `stop` can return false for several rounds.
        if running.job().revision != job.revision && running.stop() {
            let last = running.report();
            *running = start(last.status, last.pending);
        }

        let mut report = running.report();
        if job.task.is_first() {
            self.runtime.metrics.update(
                &job.settings.spec,
                &job.with_other_tasks(report.status.clone()),
                running.source().as_ref(),
            );
        }
        self.fit_in_budget(job, &mut report.status, budget);

        // Write the status even if it is unchanged when the job's former instance has written a
        // stale status after it. Compaction would otherwise keep the stale one.
        let is_stored = !job.has_fenced_report && job.report.as_deref() == Some(&report);
        (!is_stored).then(|| report.record(job.task_id()))
    }

    /// Omits partitions from a job's next status if they take more than those of the stored status,
    /// and the job's owner has no room for the difference.
    fn fit_in_budget(
        &self,
        job: &StoredJob,
        status: &mut JobStatus,
        budget: &mut Option<JobBudget>,
    ) {
        let stored = job.report.as_ref().map(|report| &report.status);
        if stored.is_some_and(|stored| stored.partitions == status.partitions) {
            return;
        }

        let held_bytes = stored.map_or(0, partitions_bytes).max(PARTITIONS_BYTES_MIN);
        let growth = partitions_bytes(status).saturating_sub(held_bytes);
        if growth == 0 {
            return;
        }

        let budget = budget.get_or_insert_with(|| JobBudget::of(&self.runtime.state()));
        if !budget.try_grow(&job.definition, growth) {
            limit_partitions(status, held_bytes);
        }
    }

    /// Deletes the local data of jobs that have left this instance or whose topic was deleted.
    async fn delete_unused_data(&mut self) {
        let in_use = self
            .running
            .values()
            .filter(|running| !running.is_topic_deleted());
        let in_use: BTreeSet<Uuid> = in_use.map(|running| running.job().id).collect();

        let has_directory = self.runtime.state().local_instance.is_some();
        if has_directory && self.retained.as_ref() != Some(&in_use) {
            for job_type in &self.runtime.config.types {
                job_type.retain(&in_use).await;
            }
            crate::processing::supervisor::retain_state(&self.runtime.config.directory, &in_use);
            self.retained = Some(in_use);
        }
    }
}
