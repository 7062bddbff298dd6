//! The loop that makes the jobs running in this process match the jobs topic.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tailwater_client::Record;
use tokio::time::{Instant, sleep, timeout};
use uuid::Uuid;

use crate::runner::RunningJob;
use crate::state::{Claim, Entry as _, Heartbeat, StoredJob};
use crate::{JobError, JobRuntime};

/// The longest and the shortest time between two rounds.
const TICK_MAX: Duration = Duration::from_secs(1);
const TICK_MIN: Duration = Duration::from_millis(50);
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(2);
/// The time without a heartbeat after which an instance's jobs move.
const SESSION_TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) struct Scheduler {
    runtime: Arc<JobRuntime>,
    running: BTreeMap<Uuid, RunningJob>,
    /// The jobs whose local data was last kept. `None` until this instance has its directory.
    retained: Option<BTreeSet<Uuid>>,
    last_sync: Instant,
    /// Since when the topic has been readable without a break. Nobody can send heartbeats while it is unavailable.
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
                // Other instances may have taken the jobs, or a user may have paused them.
                self.cancel_all_but(&[]).await;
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

    async fn round(&mut self) -> Result<(), JobError> {
        let runtime = Arc::clone(&self.runtime);
        runtime.log.sync().await?;
        if self.last_sync.elapsed() > SESSION_TIMEOUT / 2 {
            self.watching_since = Instant::now();
        }
        // A cluster without jobs gets no heartbeats, no topic and no directory.
        if !runtime.state().jobs().is_empty() {
            let instance = runtime.instance_id().await?;
            self.write(self.membership_changes(instance)).await?;
            let claimable = runtime.state().claimable(instance);
            self.write(
                claimable
                    .into_iter()
                    .map(|job| Claim { instance }.record(job))
                    .collect(),
            )
            .await?;
        }
        self.last_sync = Instant::now();
        let (assigned, mut records) = {
            let state = runtime.state();
            (
                Vec::from_iter(state.jobs().into_iter().filter(|job| state.is_local(job))),
                state.garbage(),
            )
        };
        self.cancel_all_but(&assigned).await;
        records.extend(assigned.iter().filter_map(|job| self.supervise(job)));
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

    /// Returns this instance's heartbeat if it is due, and tombstones for the instances that have stopped sending theirs.
    fn membership_changes(&self, instance: Uuid) -> Vec<Record> {
        let state = self.runtime.state();
        let url = &self.runtime.config.url;
        let is_silent = |heartbeat: &Heartbeat| {
            heartbeat.seen.max(self.watching_since).elapsed() >= SESSION_TIMEOUT
        };
        let dead = state
            .instances
            .iter()
            .filter(|(id, (_, heartbeat))| **id != instance && is_silent(heartbeat));
        let mut records: Vec<_> = dead.map(|(id, _)| Heartbeat::tombstone(*id)).collect();
        let own = state
            .instances
            .get(&instance)
            .filter(|_| self.retained.is_some());
        if own.is_none_or(|(_, last)| last.seen.elapsed() >= HEARTBEAT_INTERVAL) {
            records.push(
                Heartbeat {
                    url: url.clone(),
                    seen: Instant::now(),
                }
                .record(instance),
            );
        }
        records
    }

    async fn cancel_all_but(&mut self, assigned: &[StoredJob]) {
        let lost = self.running.extract_if(.., |id, running| {
            assigned
                .iter()
                .all(|job| (job.id, job.claim_offset) != (*id, running.job().claim_offset))
        });
        for (_, running) in lost.collect::<Vec<_>>() {
            self.runtime.metrics.remove(&running.job().settings.spec);
            running.cancel().await;
        }
    }

    /// Starts a job, or restarts it if its settings have changed. Returns its status if that is not stored yet.
    fn supervise(&mut self, job: &StoredJob) -> Option<Record> {
        let start =
            |status, pending| RunningJob::start(&self.runtime, job.clone(), status, pending);
        let running = self.running.entry(job.id).or_insert_with(|| {
            start(
                job.status(),
                job.report
                    .as_ref()
                    .map(|it| it.pending.clone())
                    .unwrap_or_default(),
            )
        });
        if running.job().revision != job.revision && running.stop() {
            let last = running.report();
            *running = start(last.status, last.pending);
        }
        let report = running.report();
        self.runtime.metrics.update(
            &job.settings.spec,
            &report.status,
            running.source().as_ref(),
        );
        (job.has_fenced_report || job.report.as_deref() != Some(&report))
            .then(|| report.record(job.id))
    }

    async fn delete_unused_data(&mut self) {
        let in_use = self
            .running
            .iter()
            .filter(|(_, running)| !running.is_topic_deleted());
        let in_use: BTreeSet<Uuid> = in_use.map(|(id, _)| *id).collect();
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
