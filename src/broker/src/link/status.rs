//! What shards and nodes report about a link, and the status that follows from the reports.
//!
//! Each shard fills a [`LinkReport`], and the reports are merged. [`LinkReport::into_status`] then
//! combines the result with the metadata into the status that operators see.
//!
//! A *link* mirrors topics from another cluster, the source. A mirror topic's `origin` names its
//! source topic and its phase: following the source, being promoted to a writable topic, or
//! promoted. A *frozen* topic is an original that was made read-only so that it can be moved to the
//! other cluster.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use tailwater_metadata::link::{
    LinkConfig, LinkStatus, MirrorMarks, PartitionStatus, SourceConflict, TopicState, TopicStatus,
    revision_of,
};
use tailwater_metadata::{Handover, MetadataError, MetadataImage, Phase, Topic};
use tailwater_storage::TopicPartition;
use uuid::Uuid;

/// What one or more shards know about a link.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct LinkReport {
    /// The source's cluster ID, once the source has responded. See
    /// [`LinkStatus::source_cluster_id`].
    pub source_cluster_id: Option<String>,
    /// An error that is not specific to a topic or group, such as an unreachable source. See
    /// [`LinkStatus::problem`].
    pub problem: Option<String>,
    /// The number of groups whose offsets are synced.
    pub groups: usize,
    /// An error that prevents a group's offsets from being synced. See
    /// [`LinkStatus::groups_problem`].
    pub groups_problem: Option<String>,
    /// The mirror that holds newer group offsets back, and that does not catch up by itself. Unlike
    /// `groups_problem`, this does not fail a sync.
    pub groups_blocked: Option<String>,
    /// The lagging mirror for which newer group offsets wait.
    pub groups_waiting: Option<String>,
    /// See [`LinkStatus::groups_age_ms`]. `u64::MAX` if a node does not know it.
    pub groups_age_ms: u64,
    /// Whether a requested sync is still running.
    pub is_syncing: bool,
    /// Warnings about groups and ACLs that differ from the source. See [`LinkStatus::notes`].
    pub notes: Vec<String>,
    /// The first error of each topic, by name.
    pub topic_problems: BTreeMap<String, String>,
    /// A warning for each topic, by name.
    pub topic_notes: BTreeMap<String, String>,
    /// The topics that are in conflict with their source, by name.
    pub topic_conflicts: BTreeMap<String, SourceConflict>,
    /// The read-only partitions that the shards lead.
    pub partitions: Vec<PartitionReport>,
}

/// What a leader knows about its partition.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct PartitionReport {
    /// The local topic's ID.
    pub topic_id: Uuid,
    /// The partition index.
    pub index: i32,
    /// The offsets and the lag.
    pub status: PartitionStatus,
    /// Where mirroring ended, once the partition has committed its part of a promotion.
    pub handover: Option<Handover>,
}

impl LinkReport {
    pub(super) fn failed(problem: String) -> Self {
        Self {
            problem: Some(problem),
            groups_age_ms: u64::MAX,
            ..Self::default()
        }
    }

    /// Records the error of a partition, unless its topic already has one.
    pub fn add_problem(&mut self, topic: &str, partition: i32, problem: impl std::fmt::Display) {
        self.topic_problems
            .entry(topic.to_owned())
            .or_insert_with(|| format!("partition {partition}: {problem}"));
    }

    /// Adds another report. Of two errors with the same subject, this report's is kept.
    pub fn merge(&mut self, other: Self) {
        self.source_cluster_id = self.source_cluster_id.take().or(other.source_cluster_id);
        self.problem = self.problem.take().or(other.problem);
        self.groups = self.groups.saturating_add(other.groups);
        self.groups_problem = self.groups_problem.take().or(other.groups_problem);
        self.groups_blocked = self.groups_blocked.take().or(other.groups_blocked);
        self.groups_waiting = self.groups_waiting.take().or(other.groups_waiting);
        self.groups_age_ms = self.groups_age_ms.max(other.groups_age_ms);
        self.is_syncing |= other.is_syncing;
        self.notes.extend(other.notes);
        for (topic, problem) in other.topic_problems {
            self.topic_problems.entry(topic).or_insert(problem);
        }
        self.topic_notes.extend(other.topic_notes);
        self.topic_conflicts.extend(other.topic_conflicts);
        self.partitions.extend(other.partitions);
    }

    /// Returns each partition's report from its latest leader.
    pub(super) fn by_partition(&self) -> BTreeMap<TopicPartition, PartitionReport> {
        let mut latest = BTreeMap::new();
        for report in &self.partitions {
            let known = latest
                .entry(TopicPartition::new(report.topic_id, report.index))
                .or_insert(*report);
            if known.status.leader_epoch < report.status.leader_epoch {
                *known = *report;
            }
        }
        latest
    }

    /// Combines the report with the metadata of its link.
    ///
    /// # Errors
    /// `NoSuchLink`.
    pub fn into_status(
        mut self,
        image: &MetadataImage,
        link: &str,
    ) -> Result<LinkStatus, MetadataError> {
        let config = image.link(link)?;
        let partitions = self.by_partition();

        let mut topics = Vec::new();
        for topic in image.topics_of_link(link) {
            let mut status = stored_status(topic, config);
            let reported = |index| {
                partitions
                    .get(&TopicPartition::new(topic.id, index))
                    .map(|report| report.status)
            };
            status.partitions = (0..topic.partitions).map(reported).collect();

            // A reported conflict may be older than the topic's last promotion or reversal, which
            // has resolved it.
            let conflict = self.topic_conflicts.remove(&*topic.name);
            status.conflict = conflict.filter(|conflict| match conflict {
                SourceConflict::ReadOnly => status.state.is_mirror(),
                SourceConflict::NotReversed | SourceConflict::Diverged => {
                    status.state == TopicState::Promoted
                }
            });
            if status.conflict != conflict {
                self.topic_notes.remove(&*topic.name);
            }

            // The note joins the warnings in the metadata with the reported warning.
            let warnings = topic
                .origin
                .iter()
                .flat_map(|origin| MirrorMarks::warnings(&origin.marks));
            let notes = Vec::from_iter(warnings.chain(self.topic_notes.remove(&*topic.name)));
            status.note = (!notes.is_empty()).then(|| notes.join("; "));

            // Only a read-only topic keeps its reported problem, and a problem in the metadata
            // takes precedence.
            if let Some(mut problem) = self.topic_problems.remove(&*topic.name)
                && topic.is_read_only()
            {
                // Append the link's own error, which is the likely cause. The topic's problem may
                // only say that the source has no known leader.
                if let Some(cause) = &self.problem
                    && status.state == TopicState::Following
                    && !problem.contains(cause)
                {
                    problem = format!("{problem} ({cause})");
                }
                status.problem.get_or_insert(problem);
            }
            topics.push(status);
        }

        // The remaining problems concern topics that the link does not have locally.
        for (topic, problem) in self.topic_problems {
            topics.push(TopicStatus {
                topic,
                problem: Some(problem),
                ..TopicStatus::default()
            });
        }
        topics.sort_by(|a, b| a.topic.cmp(&b.topic));

        let are_groups_waiting = self.groups_waiting.is_some() || self.groups_blocked.is_some();
        self.notes.extend(self.groups_waiting);
        Ok(LinkStatus {
            link: link.to_owned(),
            source: config.bootstrap.clone(),
            source_cluster_id: self.source_cluster_id,
            prefixes: config.prefixes.clone(),
            paused: config.is_paused,
            problem: self.problem,
            groups: config.groups.as_ref().map(|_| self.groups),
            groups_problem: self.groups_problem.or(self.groups_blocked),
            groups_age_ms: Some(self.groups_age_ms)
                .filter(|age_ms| *age_ms != u64::MAX && config.groups.is_some()),
            are_groups_waiting,
            notes: self.notes,
            topics,
        })
    }
}

/// Returns the part of a topic's status that is in the metadata.
fn stored_status(topic: &Topic, config: &LinkConfig) -> TopicStatus {
    let mut status = TopicStatus {
        topic: topic.name.to_string(),
        topic_id: topic.id,
        source_topic_id: topic
            .origin
            .as_ref()
            .map_or(Uuid::nil(), |origin| origin.topic_id),
        // A link's topic that is no mirror can only be a frozen original.
        state: TopicState::Frozen,
        revision: revision_of(topic),
        ..TopicStatus::default()
    };
    let Some(origin) = &topic.origin else {
        return status;
    };
    if topic.config.is_frozen {
        return status;
    }

    match &origin.phase {
        Phase::Following => {
            // Mirroring is held when the mirror has records that the source has lost.
            if let Some(reason) = &origin.held {
                status.state = TopicState::Held;
                status.problem = Some(reason.to_string());
            } else if config.is_paused {
                status.state = TopicState::Paused;
                status.problem = Some("the link is paused".to_owned());
            } else if !config.selects(&topic.name) {
                status.state = TopicState::Paused;
                status.problem = Some("the link no longer selects the topic".to_owned());
            } else {
                status.state = TopicState::Following;
            }
        }
        Phase::Promoting { .. } => status.state = TopicState::Promoting,
        Phase::Promoted { handovers, .. } => {
            status.state = TopicState::Promoted;
            status.handovers.clone_from(handovers);
        }
    }
    status
}
