//! The mirroring status, shown at startup, by `tailwater shadow status`, and in metrics.

use serde::{Deserialize, Serialize};
use tailwater_metadata::{MetadataImage, Origin, Phase, Topic};

use crate::Shadow;
use crate::shared_state::{Progress, SyncReport};

/// The cluster-wide configuration key whose value is the [`Status`] as JSON. DescribeConfigs returns it only if it is
/// the only key requested.
pub const STATUS_CONFIG: &str = "shadow.status";

/// The mirroring status of a broker.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Status {
    /// The source's bootstrap servers. `None` if the broker is not mirroring, or before the first metadata sync.
    pub source: Option<String>,
    /// An error that prevents all topics from being mirrored.
    pub problem: Option<String>,
    /// The number of groups whose offsets are synced, or `None` if offset sync is disabled.
    pub groups: Option<usize>,
    /// An error that prevents a group's offsets from being synced.
    pub groups_problem: Option<String>,
    /// The topics, sorted by name.
    pub topics: Vec<TopicStatus>,
}

/// The mirroring state of a topic.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum TopicState {
    /// The topic could not be mirrored and has no local copy.
    #[default]
    Rejected,
    /// The topic is being mirrored.
    Following,
    /// The topic is a shadow topic, but the broker is not currently configured to mirror it.
    Paused,
    /// Promotion to a regular topic has started.
    Promoting,
    /// The topic has been promoted to a regular topic.
    Promoted,
}

/// The mirroring status of one topic. Offsets and lag are present once the source has responded for every partition.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct TopicStatus {
    /// The topic name.
    pub topic: String,
    /// The mirroring state.
    pub state: TopicState,
    /// The bootstrap servers of the cluster that the topic was mirrored from.
    pub source: String,
    /// The local partition count.
    pub partitions: i32,
    /// The sum of the source's high watermarks.
    pub source_end: Option<i64>,
    /// The number of source offsets that have not been mirrored yet.
    pub lag_records: Option<i64>,
    /// The largest time lag of any partition in milliseconds: the age of its newest local record, or the time since the
    /// source last responded. 0 if all partitions are caught up.
    pub lag_ms: Option<u64>,
    /// How stale the reported offsets, lag and partition count may be: the age in milliseconds of the oldest response
    /// from the source cluster that they are based on.
    pub silent_ms: Option<u64>,
    /// Whether the topic has an open transaction.
    pub in_transaction: bool,
    /// An error that prevents the topic or one of its partitions from being mirrored.
    pub problem: Option<String>,
    /// A warning about source configurations that could not be copied.
    pub note: Option<String>,
    /// For each partition of a promoted topic, the first offset that was not mirrored and the number of transactions
    /// that the promotion aborted.
    pub promoted_at: Vec<(i64, i32)>,
    /// Whether committed offsets have been synced since the topic's promotion.
    pub offsets_synced: bool,
}

impl Status {
    /// Builds the status from a broker's metadata and its running shadow, if any.
    pub fn of(image: &MetadataImage, shadow: Option<&Shadow>) -> Self {
        let copies = image
            .topics()
            .filter(|topic| !topic.is_bucket_view())
            .filter_map(|topic| Some((topic, topic.origin.as_deref()?)));
        let topics = copies
            .map(|(topic, origin)| TopicStatus::of(topic, origin, shadow))
            .collect();
        let mut status = Self {
            topics,
            ..Self::default()
        };
        if let Some(shadow) = shadow
            && let Some(sync_report) = &*shadow.shared_state.sync_report.load()
        {
            let groups = shadow.shared_state.groups.load();
            status.source = Some(shadow.config.source_name());
            status.groups = shadow.config.groups.as_ref().map(|_| groups.count);
            status.groups_problem.clone_from(&groups.problem);
            status.add_sync_report(sync_report);
        }
        status
    }

    /// Returns whether the first metadata sync has finished and every mirrored topic has a known lag or an error.
    pub fn is_complete(&self) -> bool {
        let is_reported = |topic: &TopicStatus| {
            topic.state != TopicState::Following
                || topic.lag_records.is_some()
                || topic.problem.is_some()
        };
        self.source.is_some() && self.topics.iter().all(is_reported)
    }

    fn add_sync_report(&mut self, sync_report: &SyncReport) {
        self.problem = sync_report.problem.as_ref().map(ToString::to_string);
        for topic in self
            .topics
            .iter_mut()
            .filter(|topic| topic.state == TopicState::Following)
        {
            topic.note = sync_report.notes.get(&*topic.topic).cloned();
            if topic.lag_records.is_none() && topic.problem.is_none() {
                topic.problem.clone_from(&self.problem);
            }
        }
        for (name, problem) in &sync_report.rejected {
            let problem = Some(problem.to_string());
            match self
                .topics
                .binary_search_by(|topic| (*topic.topic).cmp(name))
            {
                Ok(at) => self.topics[at].problem = problem,
                Err(at) => self.topics.insert(
                    at,
                    TopicStatus {
                        topic: name.to_string(),
                        problem,
                        ..TopicStatus::default()
                    },
                ),
            }
        }
    }
}

impl TopicStatus {
    fn of(topic: &Topic, origin: &Origin, shadow: Option<&Shadow>) -> Self {
        let known = Self {
            topic: topic.name.to_string(),
            source: origin.source.to_string(),
            partitions: topic.partitions,
            ..Self::default()
        };
        let shadow = shadow.filter(|shadow| shadow.config.topics.matches(&topic.name));
        match (&origin.phase, shadow) {
            (Phase::Following, Some(shadow)) => {
                let mut all = Progress::default();
                for shard in &shadow.shared_state.progress {
                    if let Some(own) = shard.load().get(&topic.id) {
                        all.add(own);
                    }
                }
                let is_known = all.known == topic.partitions;
                Self {
                    state: TopicState::Following,
                    source_end: is_known.then_some(all.source_end),
                    lag_records: is_known.then_some(all.lag_records),
                    lag_ms: is_known.then_some(all.lag_ms),
                    silent_ms: is_known.then_some(all.silent_ms),
                    in_transaction: all.in_transaction,
                    problem: all.problem,
                    ..known
                }
            }
            (Phase::Following, None) => Self {
                state: TopicState::Paused,
                problem: Some(
                    "the broker was started without this topic in `shadow --topics`".to_owned(),
                ),
                ..known
            },
            (Phase::Promoting { .. }, _) => Self {
                state: TopicState::Promoting,
                problem: Some(
                    "promotion is incomplete; run `tailwater shadow promote` to finish it"
                        .to_owned(),
                ),
                ..known
            },
            (Phase::Promoted { handovers, .. }, _) => Self {
                state: TopicState::Promoted,
                promoted_at: handovers.iter().map(|at| (at.offset, at.aborted)).collect(),
                offsets_synced: shadow.is_some_and(|shadow| {
                    shadow.shared_state.groups.load().synced.contains(&topic.id)
                }),
                ..known
            },
        }
    }
}
