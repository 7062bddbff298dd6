//! The records of the jobs topic, and the state that they add up to.
//!
//! A key is `TYPE/ID` and a value is JSON. The last record of a key wins, so compaction cannot change the state. The exception is
//! a report from an instance that has lost the job: it is ignored, and the job's instance writes its own again.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tailwater_analytics_api::{
    ConnectorConfig, Job, JobKind, JobSpec, JobState, JobStatus, TargetState,
};
use tailwater_client::Record;
use tailwater_source::{AcceptedLoss, Fingerprints, Offsets};
use tokio::time::Instant;
use uuid::Uuid;

use crate::JobError;
use crate::counts::PendingCommits;
use crate::loss::show_loss;

/// A value in the jobs topic.
pub(crate) trait Entry: Serialize + DeserializeOwned {
    /// The first part of the key.
    const TYPE: &'static str;

    fn record(&self, id: Uuid) -> Record {
        let value = serde_json::to_vec(self).expect("entries are valid JSON");
        Record {
            value: Some(value.into()),
            ..Self::tombstone(id)
        }
    }

    fn tombstone(id: Uuid) -> Record {
        Record {
            timestamp: crate::now_ms(),
            ..Record::default()
        }
        .with_key(format!("{}/{id}", Self::TYPE))
    }
}

/// The immutable part of a job. Of two jobs with the same name or connector, the one with the lower offset exists.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Definition {
    /// The name of a principal of type `User`.
    pub(crate) owner: String,
    /// The ID of the job's topic and where the job starts in it. Nil and empty if it has several.
    pub(crate) topic_id: Uuid,
    pub(crate) start_offsets: Offsets,
    /// Where a job with several topics starts in those that existed when it was created, by topic ID.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) start_offsets_by_topic: BTreeMap<Uuid, Offsets>,
    /// The fingerprints at those offsets, by topic ID. They apply until the job's first commit.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) start_fingerprints: BTreeMap<Uuid, Fingerprints>,
    /// The topics that were created for a processor and are deleted with it, with their IDs.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) own_topics: BTreeMap<String, Uuid>,
    /// See [`Prepared::plan`](crate::Prepared::plan).
    #[serde(default, skip_serializing_if = "str::is_empty")]
    pub(crate) plan: Arc<str>,
    /// The settings until there is a record of type `settings`.
    pub(crate) initial: Arc<Settings>,
}

impl Definition {
    /// Returns whether the job had this topic when it was created.
    pub(crate) fn had_topic(&self, topic_id: Uuid) -> bool {
        topic_id == self.topic_id || self.start_offsets_by_topic.contains_key(&topic_id)
    }

    /// Returns where the job starts in a topic. It reads one that was created later from offset 0.
    pub(crate) fn start_in(&self, topic_id: Uuid) -> Offsets {
        let only = (topic_id == self.topic_id).then_some(&self.start_offsets);
        let start = self.start_offsets_by_topic.get(&topic_id).or(only);
        start.cloned().unwrap_or_default()
    }

    /// Returns the fingerprints at [`Self::start_in`].
    pub(crate) fn start_fingerprints_in(&self, topic_id: Uuid) -> Fingerprints {
        self.start_fingerprints
            .get(&topic_id)
            .cloned()
            .unwrap_or_default()
    }
}

/// The mutable part of a job.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Settings {
    pub(crate) spec: JobSpec,
    pub(crate) is_paused: bool,
    /// The offsets below which a user has accepted the loss of deleted records.
    pub(crate) skip_to: Offsets,
    /// The same for a job with several topics, by topic ID.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) skip_to_by_topic: BTreeMap<Uuid, Offsets>,
    /// What a user has accepted of other losses, by topic ID.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) accepted_losses: BTreeMap<Uuid, AcceptedLoss>,
}

impl Settings {
    pub(crate) fn accepted_loss(&self, topic: Uuid) -> AcceptedLoss {
        let accepted = self.accepted_losses.get(&topic);
        accepted.cloned().unwrap_or_default()
    }

    /// Returns the offsets of a topic below which a user has accepted the loss of deleted records.
    pub(crate) fn skip_to_in(&self, topic_id: Uuid) -> Offsets {
        self.skip_to_by_topic
            .get(&topic_id)
            .unwrap_or(&self.skip_to)
            .clone()
    }

    /// Pauses or resumes the job, and keeps its connector's state in step.
    pub(crate) fn set_target(&mut self, target: TargetState) {
        self.is_paused = target != TargetState::Running;
        if let Some(connector) = &mut self.spec.connector {
            connector.target = target;
        }
    }

    /// Replaces the spec, unless its connector's properties are no longer those that it was `based_on`.
    pub(crate) fn set_spec(
        &mut self,
        mut spec: JobSpec,
        based_on: Option<&ConnectorConfig>,
    ) -> Result<(), JobError> {
        if self.spec.connector.as_ref().map(|it| &it.config) != based_on {
            return Err(JobError::Conflict(
                "another request has just changed the connector; retry".to_owned(),
            ));
        }
        if let (Some(new), Some(old)) = (&mut spec.connector, &self.spec.connector) {
            new.target = old.target;
        }
        self.spec = spec;
        Ok(())
    }
}

/// The assignment of a job.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Claim {
    pub(crate) instance: Uuid,
}

/// A job's status, and the [`StoredJob::revision`] to which it refers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Report {
    pub(crate) revision: i64,
    /// The [`StoredJob::claim_offset`] under which it was written.
    pub(crate) claim_offset: Option<i64>,
    pub(crate) status: JobStatus,
    #[serde(default)]
    pub(crate) pending: PendingCommits,
}

/// A live instance. Another instance deletes the entry when it is no longer rewritten.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Heartbeat {
    pub(crate) url: String,
    /// When this process read the record. No clocks are compared between hosts.
    #[serde(skip, default = "Instant::now")]
    pub(crate) seen: Instant,
}

impl Entry for Definition {
    const TYPE: &'static str = "job";
}

impl Entry for Settings {
    const TYPE: &'static str = "settings";
}

impl Entry for Claim {
    const TYPE: &'static str = "claim";
}

impl Entry for Report {
    const TYPE: &'static str = "status";
}

impl Entry for Heartbeat {
    const TYPE: &'static str = "instance";
}

/// The entries of one type, with their offsets.
type Entries<T> = BTreeMap<Uuid, (i64, Arc<T>)>;

/// Everything that is stored about one job.
#[derive(Debug, Clone)]
pub(crate) struct StoredJob {
    pub(crate) id: Uuid,
    pub(crate) definition: Arc<Definition>,
    pub(crate) settings: Arc<Settings>,
    /// The offset of the settings. A new revision restarts the job, also if it has failed.
    pub(crate) revision: i64,
    /// The live instance that has the job.
    pub(crate) instance: Option<Uuid>,
    /// The offset of the claim. If it changes, another instance may have run the job meanwhile.
    pub(crate) claim_offset: Option<i64>,
    pub(crate) report: Option<Arc<Report>>,
    /// Whether a fenced report follows `report` in the topic, so that compaction would keep the wrong one.
    pub(crate) has_fenced_report: bool,
}

impl StoredJob {
    /// Returns the state that was reported for the current settings.
    pub(crate) fn reported_state(&self) -> Option<JobState> {
        let report = self
            .report
            .as_ref()
            .filter(|report| report.revision == self.revision);
        report.map(|report| report.status.state)
    }

    /// Returns the last report, corrected for what has changed since.
    pub(crate) fn status(&self) -> JobStatus {
        let status = self
            .report
            .as_ref()
            .map(|report| report.status.clone())
            .unwrap_or_default();
        let state = match self.reported_state() {
            _ if self.settings.is_paused => JobState::Paused,
            Some(state) if state == JobState::Failed || self.instance.is_some() => return status,
            _ => JobState::Starting,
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
    pub(crate) local_instance: Option<Uuid>,
    pub(crate) topic_id: Uuid,
    pub(crate) next_offset: i64,
    pub(crate) instances: Entries<Heartbeat>,
    definitions: Entries<Definition>,
    settings: Entries<Settings>,
    claims: Entries<Claim>,
    reports: Entries<Report>,
    /// The jobs whose last report was ignored.
    fenced_reports: BTreeSet<Uuid>,
    /// The keys whose last value this version cannot parse. Their jobs are left to other instances.
    unreadable: BTreeSet<(Uuid, String)>,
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

    pub(crate) fn apply(&mut self, record: &Record) {
        let key = String::from_utf8_lossy(record.key.as_deref().unwrap_or_default());
        let Some((entry_type, Ok(id))) = key
            .split_once('/')
            .map(|(entry_type, id)| (entry_type, id.parse()))
        else {
            return;
        };
        let stored = match entry_type {
            Definition::TYPE => store(&mut self.definitions, id, record),
            Settings::TYPE => store(&mut self.settings, id, record),
            Claim::TYPE => store(&mut self.claims, id, record),
            Report::TYPE => self.store_report(id, record),
            Heartbeat::TYPE => store(&mut self.instances, id, record),
            _ => return,
        };
        self.unreadable.remove(&(id, entry_type.to_owned()));
        if let Err(error) = stored {
            tracing::warn!(%key, offset = record.offset, %error, "ignoring an unreadable record of the jobs topic");
            self.unreadable.insert((id, entry_type.to_owned()));
        }
    }

    /// Stores a report, unless a later claim precedes it. An instance that was suspended can write one at any time.
    fn store_report(&mut self, id: Uuid, record: &Record) -> serde_json::Result<()> {
        let previous = self.reports.remove(&id);
        self.fenced_reports.remove(&id);
        store(&mut self.reports, id, record)?;
        if let Some(written_under) = self.reports.get(&id).and_then(|(_, it)| it.claim_offset)
            && self
                .claims
                .get(&id)
                .is_some_and(|(current, _)| written_under < *current)
            && let Some(previous) = previous
        {
            self.reports.insert(id, previous);
            self.fenced_reports.insert(id);
        }
        Ok(())
    }

    fn is_readable(&self, id: Uuid) -> bool {
        [Definition::TYPE, Settings::TYPE]
            .into_iter()
            .all(|entry_type| !self.unreadable.contains(&(id, entry_type.to_owned())))
    }

    /// Returns the jobs, oldest first.
    pub(crate) fn jobs(&self) -> Vec<StoredJob> {
        let mut definitions: Vec<_> = self.definitions.iter().collect();
        definitions.sort_by_key(|(_, (offset, _))| *offset);
        let mut names = BTreeSet::new();
        let mut connectors = BTreeSet::new();
        let mut jobs = Vec::new();
        for (&id, (offset, definition)) in definitions {
            let spec = &definition.initial.spec;
            if !names.insert((spec.kind(), &spec.name))
                || spec
                    .connector
                    .as_ref()
                    .is_some_and(|it| !connectors.insert(&it.name))
                || !self.is_readable(id)
            {
                continue;
            }
            let initial = || (*offset, Arc::clone(&definition.initial));
            let (revision, settings) = self.settings.get(&id).cloned().unwrap_or_else(initial);
            let claimant = self.claims.get(&id).map(|(_, claim)| claim.instance);
            jobs.push(StoredJob {
                id,
                definition: Arc::clone(definition),
                settings,
                revision,
                instance: claimant.filter(|instance| self.instances.contains_key(instance)),
                claim_offset: self.claims.get(&id).map(|(offset, _)| *offset),
                report: self.reports.get(&id).map(|(_, report)| Arc::clone(report)),
                has_fenced_report: self.fenced_reports.contains(&id),
            });
        }
        jobs
    }

    pub(crate) fn find(&self, kind: JobKind, name: &str) -> Option<StoredJob> {
        self.jobs()
            .into_iter()
            .find(|job| job.settings.spec.kind() == kind && job.settings.spec.name == name)
    }

    /// Fails if the connector in `spec` has another job than `id`.
    pub(crate) fn check_connector(&self, id: Uuid, spec: &JobSpec) -> Result<(), JobError> {
        let others = self.jobs().into_iter().filter(|job| job.id != id);
        let mut names =
            others.filter_map(|job| Some(job.settings.spec.connector.as_ref()?.name.clone()));
        match &spec.connector {
            Some(own) if names.any(|it| it == own.name) => Err(JobError::Conflict(format!(
                "Connector {} already exists",
                own.name
            ))),
            _ => Ok(()),
        }
    }

    pub(crate) fn is_local(&self, job: &StoredJob) -> bool {
        job.instance.is_some() && job.instance == self.local_instance
    }

    /// Returns the stored report of a job that this instance has. An instance that claims the job later will read it.
    pub(crate) fn local_report(&self, id: Uuid) -> Option<&Report> {
        let is_local = Some(self.claims.get(&id)?.1.instance) == self.local_instance;
        is_local.then_some(&*self.reports.get(&id)?.1)
    }

    pub(crate) fn describe(&self, job: &StoredJob) -> Job {
        let instance = job.instance.and_then(|id| self.instances.get(&id));
        let mut status = job.status();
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
            instance: instance.map(|(_, heartbeat)| heartbeat.url.clone()),
            status,
        }
    }

    /// Returns tombstones for the entries of deleted jobs, and of jobs that lost the race for a name.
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
        let existing: BTreeSet<Uuid> = self.jobs().iter().map(|job| job.id).collect();
        let is_gone = |id: &Uuid| !existing.contains(id) && self.is_readable(*id);
        [
            tombstones(&self.definitions, is_gone),
            tombstones(&self.settings, is_gone),
            tombstones(&self.claims, is_gone),
            tombstones(&self.reports, is_gone),
        ]
        .concat()
    }

    /// Returns the jobs that `instance` should claim, so that the instances' job counts differ by at most one.
    pub(crate) fn claimable(&self, instance: Uuid) -> Vec<Uuid> {
        let mut jobs = self.jobs();
        let count = |id: Uuid| jobs.iter().filter(|job| job.instance == Some(id)).count();
        let instances = self.instances.keys();
        let mut loads: BTreeMap<Uuid, usize> = instances.map(|id| (*id, count(*id))).collect();
        // Unassigned jobs first, and then sinks, because an index that moves has to be rebuilt.
        jobs.sort_by_key(|job| (job.instance.is_some(), job.settings.spec.kind()));
        let mut claimed = Vec::new();
        for job in jobs {
            let Some((&target, &least)) = loads.iter().min_by_key(|(_, load)| **load) else {
                break;
            };
            match job.instance.and_then(|id| loads.get_mut(&id)) {
                Some(load) if *load <= least + 1 => continue,
                Some(load) => *load -= 1,
                None => {}
            }
            loads.insert(target, least + 1);
            claimed.extend((target == instance).then_some(job.id));
        }
        claimed
    }
}

fn store<T: Entry>(entries: &mut Entries<T>, id: Uuid, record: &Record) -> serde_json::Result<()> {
    entries.remove(&id);
    if let Some(value) = &record.value {
        entries.insert(id, (record.offset, serde_json::from_slice(value)?));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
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
        });
        append(
            state,
            Definition {
                own_topics: BTreeMap::new(),
                plan: Arc::default(),
                owner: "alice".to_owned(),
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
            jobs.iter()
                .for_each(|job| append(state, Claim { instance }.record(*job)));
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
    fn job_of_a_newer_version_is_neither_run_nor_removed() {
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
}
