//! The records of the *jobs topic*, the compacted topic that stores all jobs, and the state that
//! they add up to.
//!
//! Each *instance*, or process of the analytics service, passes the topic's records to
//! [`ClusterState::apply`], so all instances get the same jobs and assignments. A key is `TYPE/ID`
//! and a value is JSON:
//!
//! | Key | Value | Written by |
//! |---|---|---|
//! | `job/JOB_ID` | [`Definition`] | the request that creates the job |
//! | `settings/JOB_ID` | [`Settings`] | each request that changes the job |
//! | `plan/JOB_ID` | [`PublishedPlan`] | the instance that has a view, when its plan changes |
//! | `claim/TASK_ID` | [`Claim`] | the instance that takes the [`Task`] |
//! | `status/TASK_ID` | [`Report`] | the instance that has the task |
//! | `instance/INSTANCE_ID` | [`Heartbeat`] | each live instance |
//!
//! The last record of a key wins, so compaction cannot change the state. The exception is a
//! *fenced* report, which is from an instance that has lost the job. It is ignored, and the job's
//! current instance writes its own report again.

mod entries;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use tailwater_analytics_api::{Job, JobKind, JobSpec, JobState, JobStatus, TASKS_MAX};
use tailwater_client::Record;
use tailwater_client::stored_format::{NewerFormat, StoredFormat, record_version};
use tailwater_source::Offsets;
use uuid::Uuid;

use crate::JobError;
use crate::loss::show_loss;
use crate::task::{Task, merge_status, severity};

pub(crate) use entries::{
    Claim, Definition, Entry, Heartbeat, PublishedPlan, Replacement, Report, Settings,
};

const FORMAT: StoredFormat = StoredFormat::new("a job's definition or status", 1);

/// An entry, with the offset of its record.
#[derive(Debug)]
pub(crate) struct StoredEntry<T> {
    offset: i64,
    /// The size of the record's value.
    bytes: usize,
    pub(crate) value: Arc<T>,
}

/// The entries of one type, by the ID of their job or instance.
type Entries<T> = BTreeMap<Uuid, StoredEntry<T>>;

/// Everything that is stored about one job, with the claim and the report of one of its tasks.
#[derive(Debug, Clone)]
pub(crate) struct StoredJob {
    pub(crate) id: Uuid,
    pub(crate) definition: Arc<Definition>,
    pub(crate) settings: Arc<Settings>,
    /// The plan with which the job runs.
    pub(crate) published_plan: Arc<str>,
    /// The offset of the settings. A new revision restarts the job, also if it has failed.
    pub(crate) revision: i64,
    /// The task to which the following fields refer.
    pub(crate) task: Task,
    /// The live instance that has the job.
    pub(crate) instance: Option<Uuid>,
    /// The offset of the claim. If it changes, another instance may have run the job meanwhile.
    pub(crate) claim_offset: Option<i64>,
    pub(crate) report: Option<Arc<Report>>,
    /// Whether a fenced report follows `report` in the topic, so that compaction would keep the
    /// wrong one.
    pub(crate) has_fenced_report: bool,
    /// The job's other tasks, if `task` is the first.
    other_tasks: Vec<StoredJob>,
}

impl StoredJob {
    /// Returns the plan for the job's current settings.
    pub(crate) fn requested_plan(&self) -> &Arc<str> {
        let replacement = self.settings.replacement.as_ref();
        replacement.map_or(&self.definition.plan, |replacement| &replacement.plan)
    }

    /// Returns where a view starts in a topic that it has gained with a new query.
    pub(crate) fn start_in_added(&self, topic_id: Uuid) -> Option<&Offsets> {
        self.settings
            .replacement
            .as_ref()?
            .added_topics
            .get(&topic_id)
    }

    /// Returns all tasks of the job.
    pub(crate) fn tasks(&self) -> impl Iterator<Item = &Self> {
        std::iter::once(self).chain(&self.other_tasks)
    }

    pub(crate) fn task_id(&self) -> Uuid {
        self.task.id(self.id)
    }

    /// Returns whether both are the same task, under the same claim.
    pub(crate) fn has_claim_of(&self, other: &Self) -> bool {
        self.task_id() == other.task_id() && self.claim_offset == other.claim_offset
    }

    /// Returns the job's state, once all its tasks have reported one for the current settings.
    pub(crate) fn reported_state(&self) -> Option<JobState> {
        let states: Option<Vec<_>> = self.tasks().map(Self::reported_task_state).collect();
        states?.into_iter().max_by_key(|state| severity(*state))
    }

    /// Returns the status of the whole job.
    pub(crate) fn status(&self) -> JobStatus {
        self.with_other_tasks(self.task_status())
    }

    /// Returns the status of the whole job, given that of its first task.
    pub(crate) fn with_other_tasks(&self, mut status: JobStatus) -> JobStatus {
        for task in &self.other_tasks {
            merge_status(&mut status, task.task_status());
        }
        status
    }

    /// Returns the state that the task has reported for the current settings.
    fn reported_task_state(&self) -> Option<JobState> {
        let report = self
            .report
            .as_ref()
            .filter(|report| report.revision == self.revision);
        report.map(|report| report.status.state)
    }

    /// Returns the task's last report, corrected for what has changed since.
    pub(crate) fn task_status(&self) -> JobStatus {
        let status = self
            .report
            .as_ref()
            .map(|report| report.status.clone())
            .unwrap_or_default();

        // A report for the current settings is valid while a live instance has the job. A reported
        // failure stays valid without an instance.
        let is_valid = |state| state == JobState::Failed || self.instance.is_some();
        let state = if self.settings.is_paused {
            JobState::Paused
        } else if self.reported_task_state().is_some_and(is_valid) {
            return status;
        } else {
            JobState::Starting
        };
        JobStatus {
            state,
            error: None,
            ..status
        }
    }
}

/// The contents of the jobs topic up to an offset.
#[derive(Debug, Default)]
pub(crate) struct ClusterState {
    /// This instance's ID, once it has one.
    pub(crate) local_instance: Option<Uuid>,
    pub(crate) topic_id: Uuid,
    pub(crate) next_offset: i64,
    pub(crate) instances: Entries<Heartbeat>,
    definitions: Entries<Definition>,
    settings: Entries<Settings>,
    plans: Entries<PublishedPlan>,
    claims: Entries<Claim>,
    reports: Entries<Report>,
    /// The jobs whose last report was ignored.
    fenced_reports: BTreeSet<Uuid>,
    /// The IDs and types of the keys whose last value this version cannot parse. Their jobs are
    /// left to other instances.
    unreadable: BTreeSet<(Uuid, String)>,
    /// The keys whose last value has a newer format.
    newer: BTreeMap<String, NewerFormat>,
}

impl ClusterState {
    /// Forgets all records, to read the topic with this ID from its start.
    pub(crate) fn reset(&mut self, topic_id: Uuid) {
        *self = Self {
            local_instance: self.local_instance,
            topic_id,
            ..Self::default()
        };
    }

    /// Applies the next record of the topic. A record with an unknown kind of key is ignored.
    pub(crate) fn apply(&mut self, record: &Record) {
        let key = String::from_utf8_lossy(record.key.as_deref().unwrap_or_default());
        if record.value.is_some()
            && let Err(error) = FORMAT.check(record_version(record))
        {
            self.newer.insert(key.into_owned(), error);
            return;
        }
        self.newer.remove(&*key);

        let Some((entry_type, id)) = key.split_once('/') else {
            return;
        };
        let Ok(id) = id.parse() else {
            return;
        };

        let stored = match entry_type {
            Definition::TYPE => store(&mut self.definitions, id, record),
            Settings::TYPE => store(&mut self.settings, id, record),
            PublishedPlan::TYPE => store(&mut self.plans, id, record),
            Claim::TYPE => store(&mut self.claims, id, record),
            Report::TYPE => self.store_report(id, record),
            Heartbeat::TYPE => store(&mut self.instances, id, record),
            _ => return,
        };

        self.unreadable.remove(&(id, entry_type.to_owned()));
        if let Err(error) = stored {
            tracing::warn!(
                %key,
                offset = record.offset,
                %error,
                "ignoring an unreadable record of the jobs topic"
            );
            self.unreadable.insert((id, entry_type.to_owned()));
        }
    }

    /// Fails while the topic has an entry of a newer format. The state is then incomplete, so using
    /// it could delete that job's other entries, or give its name to another job.
    pub(crate) fn check_format(&self) -> Result<(), NewerFormat> {
        match self.newer.values().next() {
            Some(error) => Err(*error),
            None => Ok(()),
        }
    }

    /// Stores a report, unless it is fenced: the job has a newer claim than the one under which the
    /// report was written. For example, an instance is suspended, another claims its job, and the
    /// first then wakes up and writes a status.
    fn store_report(&mut self, id: Uuid, record: &Record) -> serde_json::Result<()> {
        let previous = self.reports.remove(&id);
        self.fenced_reports.remove(&id);
        store(&mut self.reports, id, record)?;

        let written_under = self
            .reports
            .get(&id)
            .and_then(|report| report.value.claim_offset);
        if let Some(written_under) = written_under
            && let Some(claim) = self.claims.get(&id)
            && written_under < claim.offset
            && let Some(previous) = previous
        {
            self.reports.insert(id, previous);
            self.fenced_reports.insert(id);
        }
        Ok(())
    }

    /// Returns whether this version can parse a job's definition and settings.
    fn is_readable(&self, id: Uuid) -> bool {
        [Definition::TYPE, Settings::TYPE]
            .into_iter()
            .all(|entry_type| !self.unreadable.contains(&(id, entry_type.to_owned())))
    }

    /// Returns the jobs, oldest first.
    pub(crate) fn jobs(&self) -> Vec<StoredJob> {
        let mut definitions: Vec<_> = self.definitions.iter().collect();
        definitions.sort_by_key(|(_, definition)| definition.offset);

        let mut names = BTreeSet::new();
        let mut connectors = BTreeSet::new();
        let mut jobs = Vec::new();
        for (&id, definition) in definitions {
            // Leave out a job that has lost the race for its name, or for its connector's name.
            let spec = &definition.value.initial.spec;
            if !names.insert((spec.kind(), &spec.name)) {
                continue;
            }
            if let Some(connector) = &spec.connector
                && !connectors.insert(&connector.name)
            {
                continue;
            }

            if self.is_readable(id) {
                jobs.push(self.assemble(id, definition));
            }
        }
        jobs
    }

    /// Collects the entries of one job.
    fn assemble(&self, id: Uuid, definition: &StoredEntry<Definition>) -> StoredJob {
        let changed = self.settings.get(&id);
        let settings = changed.map_or(&definition.value.initial, |settings| &settings.value);
        let published = self.plans.get(&id);
        let plan = published.map_or(&definition.value.plan, |plan| &plan.value.0);

        let mut tasks = Task::all(settings.spec.task_count()).map(|task| {
            let task_id = task.id(id);
            let claim = self.claims.get(&task_id);
            let claimant = claim.map(|claim| claim.value.instance);
            StoredJob {
                task,
                id,
                definition: Arc::clone(&definition.value),
                settings: Arc::clone(settings),
                published_plan: Arc::clone(plan),
                revision: changed.map_or(definition.offset, |settings| settings.offset),
                instance: claimant.filter(|instance| self.instances.contains_key(instance)),
                claim_offset: claim.map(|claim| claim.offset),
                report: self
                    .reports
                    .get(&task_id)
                    .map(|report| Arc::clone(&report.value)),
                has_fenced_report: self.fenced_reports.contains(&task_id),
                other_tasks: Vec::new(),
            }
        });

        let mut job = tasks.next().expect("a job has a task");
        job.other_tasks = tasks.collect();
        job
    }

    /// Returns the size of a job's definition, settings and status.
    pub(crate) fn bytes_of(&self, id: Uuid) -> usize {
        let Some(definition) = self.definitions.get(&id) else {
            return 0;
        };

        // The first change copies the initial settings into a record of their own. Count that
        // record in advance, because pausing a job must not need room.
        let settings = match self.settings.get(&id) {
            Some(entry) => entry.bytes,
            None => definition.value.initial.bytes(),
        };
        let plan = self.plans.get(&id).map_or(0, |entry| entry.bytes);
        let reports = Task::all(TASKS_MAX).filter_map(|task| self.reports.get(&task.id(id)));
        definition.bytes + settings + plan + reports.map(|entry| entry.bytes).sum::<usize>()
    }

    pub(crate) fn find(&self, kind: JobKind, name: &str) -> Option<StoredJob> {
        self.jobs()
            .into_iter()
            .find(|job| job.settings.spec.kind() == kind && job.settings.spec.name == name)
    }

    /// Fails if a job other than `id` already has the connector name in `spec`.
    pub(crate) fn check_connector(&self, id: Uuid, spec: &JobSpec) -> Result<(), JobError> {
        let Some(own) = &spec.connector else {
            return Ok(());
        };
        for job in self.jobs() {
            let connector = job.settings.spec.connector.as_ref();
            if job.id != id && connector.is_some_and(|other| other.name == own.name) {
                return Err(JobError::Conflict(format!(
                    "Connector {} already exists",
                    own.name
                )));
            }
        }
        Ok(())
    }

    pub(crate) fn is_local(&self, job: &StoredJob) -> bool {
        job.instance.is_some() && job.instance == self.local_instance
    }

    /// Returns the stored report of a job that this instance has. An instance that claims the job
    /// later will read it.
    pub(crate) fn local_report(&self, id: Uuid) -> Option<&Report> {
        let claimant = self.claims.get(&id)?.value.instance;
        if self.local_instance != Some(claimant) {
            return None;
        }
        Some(&self.reports.get(&id)?.value)
    }

    /// Returns a job in the form that the API shows.
    pub(crate) fn describe(&self, job: &StoredJob) -> Job {
        let instance_url = |task: &StoredJob| {
            let heartbeat = self.instances.get(&task.instance?)?;
            Some(heartbeat.value.url.clone())
        };
        let mut task_instances = Vec::new();
        if job.task.count > 1 {
            task_instances.extend(job.tasks().map(instance_url));
        }
        let mut status = job.status();

        // A pipeline with an external output has two halves, with a buffer topic between them. The
        // status is that of the second half, so add the rejections and the warning of the first.
        let (rejected, warning) = status.before_buffer.take().unwrap_or_default();
        status.records_rejected += rejected;
        status.warning = warning
            .into_iter()
            .chain(status.warning)
            .reduce(|first, second| format!("{first}; {second}"));
        show_loss(&mut status);

        Job {
            id: job.id.to_string(),
            owner: format!("User:{}", job.definition.owner),
            spec: job.settings.spec.clone(),
            instance: instance_url(job),
            task_instances,
            status,
        }
    }

    /// Returns tombstones for the entries of deleted jobs, and of jobs that lost the race for a
    /// name.
    pub(crate) fn garbage(&self) -> Vec<Record> {
        fn tombstones<T: Entry>(
            entries: &Entries<T>,
            is_gone: impl Fn(&Uuid) -> bool,
        ) -> Vec<Record> {
            entries
                .keys()
                .copied()
                .filter(is_gone)
                .map(T::tombstone)
                .collect()
        }

        let jobs = self.jobs();
        let tasks = jobs.iter().flat_map(StoredJob::tasks);
        let existing: BTreeSet<Uuid> = tasks.map(StoredJob::task_id).collect();
        let is_gone = |id: &Uuid| !existing.contains(id) && self.is_readable(*id);
        [
            tombstones(&self.definitions, is_gone),
            tombstones(&self.settings, is_gone),
            tombstones(&self.plans, is_gone),
            tombstones(&self.claims, is_gone),
            tombstones(&self.reports, is_gone),
        ]
        .concat()
    }

    /// Returns the IDs of the tasks that `instance` should claim. The tasks of each job are spread
    /// evenly over the instances, and within that rule so are all tasks.
    ///
    /// Every instance computes the same plan from the same state, and claims only its own part of
    /// it.
    pub(crate) fn claimable(&self, instance: Uuid) -> Vec<Uuid> {
        let jobs = self.jobs();
        let mut tasks = Vec::from_iter(jobs.iter().flat_map(StoredJob::tasks));
        let mut placement = Placement::default();
        for task in &tasks {
            if let Some(current) = task.instance {
                placement.add(current, task.id, 1);
            }
        }

        // Place the unassigned tasks first, and spread the divided jobs before the others fill the
        // gaps. Move sinks before indexes, because an index that moves has to be rebuilt.
        tasks.sort_by_key(|task| {
            let is_whole_job = task.task == Task::ONLY;
            (
                task.instance.is_some(),
                is_whole_job,
                task.settings.spec.kind(),
            )
        });
        let mut claimed = Vec::new();
        for task in tasks {
            if let Some(current) = task.instance {
                placement.add(current, task.id, -1);
            }

            // Give the task to the instance with the least other work, but move an assigned task
            // only if that is less than its own instance has.
            let candidates = task.instance.iter().chain(self.instances.keys());
            let Some(&target) = candidates.min_by_key(|id| placement.load(**id, task.id)) else {
                break;
            };
            placement.add(target, task.id, 1);
            if target == instance && task.instance != Some(instance) {
                claimed.push(task.task_id());
            }
        }
        claimed
    }
}

/// The numbers of tasks that the instances have in a plan.
#[derive(Default)]
struct Placement {
    by_instance: BTreeMap<Uuid, isize>,
    by_instance_and_job: BTreeMap<(Uuid, Uuid), isize>,
}

impl Placement {
    fn add(&mut self, instance: Uuid, job: Uuid, tasks: isize) {
        *self.by_instance.entry(instance).or_default() += tasks;
        *self.by_instance_and_job.entry((instance, job)).or_default() += tasks;
    }

    /// Returns a key that is lower for an instance that is a better place for a task of `job`.
    fn load(&self, instance: Uuid, job: Uuid) -> impl Ord + use<> {
        let of_job = self.by_instance_and_job.get(&(instance, job));
        let total = self.by_instance.get(&instance);
        (*of_job.unwrap_or(&0), *total.unwrap_or(&0))
    }
}

/// Replaces or deletes an entry. If the record's value cannot be parsed, the entry is deleted too.
fn store<T: Entry>(entries: &mut Entries<T>, id: Uuid, record: &Record) -> serde_json::Result<()> {
    entries.remove(&id);
    if let Some(value) = &record.value {
        let bytes = value.len();
        let value = serde_json::from_slice(value)?;
        entries.insert(
            id,
            StoredEntry {
                offset: record.offset,
                bytes,
                value,
            },
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use crate::counts::PendingCommits;
    use tailwater_client::stored_format::with_version;

    use super::*;

    const fn id(number: u128) -> Uuid {
        Uuid::from_u128(number)
    }

    fn append(state: &mut ClusterState, record: Record) {
        state.next_offset += 1;
        state.apply(&Record {
            offset: state.next_offset,
            ..record
        });
    }

    fn define(state: &mut ClusterState, id: Uuid, name: &str) {
        let spec =
            serde_json::from_value(serde_json::json!({"name": name, "topic": "t", "index": {}}))
                .unwrap();
        let initial = Arc::new(Settings {
            spec,
            is_paused: false,
            skip_to: Offsets::new(),
            skip_to_by_topic: BTreeMap::new(),
            accepted_losses: BTreeMap::new(),
            replacement: None,
        });
        append(
            state,
            Definition {
                own_topics: BTreeMap::new(),
                plan: Arc::default(),
                owner: "alice".to_owned(),
                by_administrator: false,
                topic_id: id,
                start_offsets: Offsets::new(),
                start_offsets_by_topic: BTreeMap::new(),
                start_fingerprints: BTreeMap::new(),
                initial,
            }
            .record(id),
        );
    }

    /// Lets all instances claim at the same time, and returns how many jobs each has claimed.
    fn claim(state: &mut ClusterState) -> Vec<usize> {
        let claims: Vec<_> = state
            .instances
            .keys()
            .map(|id| (*id, state.claimable(*id)))
            .collect();
        for &(instance, ref jobs) in &claims {
            for job in jobs.iter() {
                append(state, Claim { instance }.record(*job));
            }
        }
        claims.iter().map(|(_, jobs)| jobs.len()).collect()
    }

    #[test]
    fn jobs_spread_evenly_and_move_only_when_they_must() {
        let mut state = ClusterState::default();
        let heartbeat = Heartbeat {
            url: String::new(),
            seen: Instant::now(),
        };
        (0..6).for_each(|number| define(&mut state, id(number), &number.to_string()));
        append(&mut state, heartbeat.record(id(1)));
        assert_eq!(claim(&mut state), [6]);
        append(&mut state, heartbeat.record(id(2)));
        append(&mut state, heartbeat.record(id(3)));
        assert_eq!(claim(&mut state), [0, 2, 2]);
        assert_eq!(claim(&mut state), [0, 0, 0]);
        append(&mut state, Heartbeat::tombstone(id(1)));
        assert_eq!(claim(&mut state), [1, 1]);
    }

    #[test]
    fn tasks_of_one_job_spread_over_the_instances_whatever_else_they_run() {
        let mut state = ClusterState::default();
        let heartbeat = Heartbeat {
            url: String::new(),
            seen: Instant::now(),
        };
        let set_tasks = |state: &mut ClusterState, tasks: usize| {
            let spec = serde_json::json!({"name": "0", "transform": {"tasks": tasks}});
            let settings = Settings {
                spec: serde_json::from_value(spec).unwrap(),
                ..Settings::clone(&state.jobs()[0].settings)
            };
            append(state, settings.record(id(0)));
        };
        for number in 0..3 {
            define(&mut state, id(number), &number.to_string());
        }
        set_tasks(&mut state, 2);
        append(&mut state, heartbeat.record(id(1)));
        assert_eq!(claim(&mut state), [4]);

        append(&mut state, heartbeat.record(id(2)));
        assert_eq!(claim(&mut state), [0, 2]);
        assert_eq!(claim(&mut state), [0, 0]);
        let job = state.jobs().remove(0);
        assert_ne!(job.instance, job.other_tasks[0].instance);
        assert!(state.garbage().is_empty());

        set_tasks(&mut state, 1);
        assert_eq!(state.garbage().len(), 1);
    }

    #[test]
    fn report_of_an_instance_that_lost_the_job_is_ignored() {
        let mut state = ClusterState::default();
        define(&mut state, id(9), "a");
        let report = |state: &mut ClusterState, claim_offset, records_written| {
            let report = Report {
                revision: 1,
                claim_offset: Some(claim_offset),
                status: JobStatus {
                    records_written,
                    ..JobStatus::default()
                },
                pending: PendingCommits::default(),
            };
            append(state, report.record(id(9)));
            let job = state.jobs().remove(0);
            (job.status().records_written, job.has_fenced_report)
        };
        let [old, new] = [1, 2].map(|instance| {
            append(
                &mut state,
                Claim {
                    instance: id(instance),
                }
                .record(id(9)),
            );
            state.next_offset
        });
        assert_eq!(report(&mut state, new, 20), (20, false));
        assert_eq!(report(&mut state, old, 10), (20, true));
        assert_eq!(report(&mut state, new, 20), (20, false));
    }

    #[test]
    fn first_definition_of_a_name_wins_and_the_other_is_removed() {
        let mut state = ClusterState::default();
        define(&mut state, id(2), "same");
        define(&mut state, id(1), "same");
        assert_eq!(state.find(JobKind::Index, "same").unwrap().id, id(2));
        let keys: Vec<_> = state
            .garbage()
            .into_iter()
            .map(|record| record.key)
            .collect();
        assert_eq!(keys, [Definition::tombstone(id(1)).key]);
    }

    #[test]
    fn unreadable_job_is_neither_run_nor_removed() {
        let mut state = ClusterState::default();
        define(&mut state, id(1), "a");
        append(
            &mut state,
            Record {
                value: Some("{}".into()),
                ..Settings::tombstone(id(1))
            },
        );
        assert!(state.jobs().is_empty() && state.garbage().is_empty());
    }

    #[test]
    fn entry_of_a_newer_format_is_rejected_until_it_is_deleted() {
        let mut state = ClusterState::default();
        define(&mut state, id(1), "a");
        assert!(state.check_format().is_ok());

        let claim = Claim { instance: id(2) }.record(id(1));
        append(&mut state, with_version(claim, 2));
        define(&mut state, id(3), "b");
        let error = state.check_format().unwrap_err();
        assert!(error.to_string().contains("format version 2"), "{error}");

        append(&mut state, Claim::tombstone(id(1)));
        assert!(state.check_format().is_ok());
    }
}
