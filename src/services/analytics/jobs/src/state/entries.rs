//! The values in the jobs topic. The parent module lists their keys and writers.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tailwater_analytics_api::{ConnectorConfig, JobSpec, JobStatus, TargetState};
use tailwater_client::{Record, now_ms};
use tailwater_service::Priority;
use tailwater_source::{AcceptedLoss, Fingerprints, Offsets};
use tokio::time::Instant;
use uuid::Uuid;

use crate::JobError;
use crate::counts::PendingCommits;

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

    /// Returns the size of the record's value.
    fn bytes(&self) -> usize {
        let value = serde_json::to_vec(self).expect("entries are valid JSON");
        value.len()
    }

    fn tombstone(id: Uuid) -> Record {
        Record {
            timestamp: now_ms(),
            ..Record::default()
        }
        .with_key(format!("{}/{id}", Self::TYPE))
    }
}

/// The immutable part of a job. If two jobs have the same name or connector, only the one with the
/// lower offset exists.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Definition {
    /// The name of a principal of type `User`.
    pub(crate) owner: String,
    /// Whether the owner had `Alter` on the cluster when the job was created.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) by_administrator: bool,
    /// The ID of the job's only topic, or nil if the job can have several.
    pub(crate) topic_id: Uuid,
    /// Where the job starts in its only topic.
    pub(crate) start_offsets: Offsets,
    /// Where a job with several topics starts in the topics that existed when it was created, by
    /// topic ID.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) start_offsets_by_topic: BTreeMap<Uuid, Offsets>,
    /// The checksums of the records before those offsets, by topic ID, which reveal a replaced log.
    /// They apply until the job's first commit.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) start_fingerprints: BTreeMap<Uuid, Fingerprints>,
    /// The topics that were created for the job and are deleted with it, such as its state topic,
    /// with their IDs.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) own_topics: BTreeMap<String, Uuid>,
    /// The job's first plan.
    /// See [`Prepared::plan`](crate::Prepared::plan).
    #[serde(default, skip_serializing_if = "str::is_empty")]
    pub(crate) plan: Arc<str>,
    /// The settings until there is a record of type `settings`.
    pub(crate) initial: Arc<Settings>,
}

impl Definition {
    /// Returns whether the job may use the reserve of a budget.
    pub(crate) fn priority(&self) -> Priority {
        if self.by_administrator {
            Priority::Reserved
        } else {
            Priority::Normal
        }
    }

    /// Returns whether the job had this topic when it was created.
    pub(crate) fn had_topic(&self, topic_id: Uuid) -> bool {
        topic_id == self.topic_id || self.start_offsets_by_topic.contains_key(&topic_id)
    }

    /// Returns where the job starts in a topic. The offsets are empty for a topic that was created
    /// later, which the job reads from offset 0.
    pub(crate) fn start_in(&self, topic_id: Uuid) -> Offsets {
        match self.start_offsets_by_topic.get(&topic_id) {
            Some(start) => start.clone(),
            None if topic_id == self.topic_id => self.start_offsets.clone(),
            None => Offsets::new(),
        }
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
    /// When a user last accepted other losses with `--skip-deleted`, and the end offsets at that
    /// time, by topic ID.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) accepted_losses: BTreeMap<Uuid, AcceptedLoss>,
    /// What a view has got with a new query.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) replacement: Option<Replacement>,
}

/// The part of a view's definition that a new query replaces.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct Replacement {
    /// The plan of the new query.
    pub(crate) plan: Arc<str>,
    /// The topics that the view has gained since its creation, with their end offsets at that time,
    /// by topic ID. The job starts there, and a rebuild reads the earlier records.
    pub(crate) added_topics: BTreeMap<Uuid, Offsets>,
}

/// The plan with which a view runs, if that is no longer its first.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct PublishedPlan(pub(crate) Arc<str>);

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

    /// Replaces the spec. Fails if the connector's properties have changed since the new spec was
    /// `based_on` them.
    pub(crate) fn set_spec(
        &mut self,
        mut spec: JobSpec,
        based_on: Option<&ConnectorConfig>,
    ) -> Result<(), JobError> {
        if self
            .spec
            .connector
            .as_ref()
            .map(|connector| &connector.config)
            != based_on
        {
            return Err(JobError::Conflict(
                "another request has just changed the connector; retry".to_owned(),
            ));
        }

        // A change of the properties neither pauses nor resumes the connector.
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

/// A job's status, and the [`StoredJob::revision`](super::StoredJob::revision) to which it refers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Report {
    pub(crate) revision: i64,
    /// The [`StoredJob::claim_offset`](super::StoredJob::claim_offset) under which it was written.
    pub(crate) claim_offset: Option<i64>,
    pub(crate) status: JobStatus,
    #[serde(default)]
    pub(crate) pending: PendingCommits,
}

/// A live instance. Another instance deletes the entry once it is no longer being rewritten.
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

impl Entry for PublishedPlan {
    const TYPE: &'static str = "plan";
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
