//! What operators are told: at the start, by `tailwater shadow status`, and in metrics.

use serde::{Deserialize, Serialize};
use tailwater_broker::metadata::{MetadataImage, Origin, Phase, Topic};

use crate::Shadow;
use crate::board::{Findings, Progress};

/// The configuration of all brokers whose value is the [`Status`] in JSON. It is told only when it is asked for
/// alone.
pub const STATUS_CONFIG: &str = "shadow.status";

/// Of a whole broker.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Status {
    /// The brokers that it copies from, once they have been asked; none if it copies nothing.
    pub source: Option<String>,
    /// What keeps all topics from being copied.
    pub problem: Option<String>,
    /// How many groups are kept in step; none if none are to be.
    pub groups: Option<usize>,
    /// What keeps a group from it.
    pub groups_problem: Option<String>,
    /// By name.
    pub topics: Vec<TopicStatus>,
}

/// Where a topic stands.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum TopicState {
    /// It has no copy here.
    #[default]
    Refused,
    /// It is being copied.
    Following,
    /// It is a shadow, and this start of the broker does not copy it.
    Paused,
    /// Its promotion has begun.
    Promoting,
    /// It is an ordinary topic.
    Promoted,
}

/// Of one topic. Figures are there once the source has answered for each of its partitions.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct TopicStatus {
    /// Its name.
    pub topic: String,
    /// Where it stands.
    pub state: TopicState,
    /// The brokers that it was copied from.
    pub source: String,
    /// How many it has here.
    pub partitions: i32,
    /// The sum of the source's high watermarks.
    pub source_end: Option<i64>,
    /// Offsets that the source has and this copy has not.
    pub behind_records: Option<i64>,
    /// Of the partition that is furthest behind: the age of its newest record here, or how long the source has
    /// been silent. 0 when all have caught up.
    pub behind_ms: Option<u64>,
    /// The figures and the number of partitions are as the source was so long ago, or later.
    pub silent_ms: Option<u64>,
    /// Whether a transaction is open in it.
    pub in_transaction: bool,
    /// What keeps it, or a partition of it, from being copied.
    pub problem: Option<String>,
    /// What it lacks of the source's configurations.
    pub note: Option<String>,
    /// For each partition the first offset that is not the source's, and how many transactions were aborted there.
    pub promoted_at: Vec<(i64, i32)>,
    /// Whether committed offsets have been taken over since its promotion.
    pub offsets_settled: bool,
}

impl Status {
    /// Of a broker with this metadata, which runs that shadow or none.
    pub fn of(image: &MetadataImage, shadow: Option<&Shadow>) -> Self {
        let copies = image
            .topics()
            .filter_map(|topic| Some((topic, topic.origin.as_deref()?)));
        let topics = copies
            .map(|(topic, origin)| TopicStatus::of(topic, origin, shadow))
            .collect();
        let mut status = Self {
            topics,
            ..Self::default()
        };
        if let Some(shadow) = shadow
            && let Some(findings) = &*shadow.board.findings.load()
        {
            let groups = shadow.board.groups.load();
            status.source = Some(shadow.config.source_name());
            status.groups = shadow.config.groups.as_ref().map(|_| groups.count);
            status.groups_problem.clone_from(&groups.problem);
            status.add_findings(findings);
        }
        status
    }

    /// Whether the source has been asked, and of each topic it is known how far it is or why not.
    pub fn is_complete(&self) -> bool {
        let is_told = |topic: &TopicStatus| {
            topic.state != TopicState::Following
                || topic.behind_records.is_some()
                || topic.problem.is_some()
        };
        self.source.is_some() && self.topics.iter().all(is_told)
    }

    fn add_findings(&mut self, findings: &Findings) {
        self.problem = findings.problem.as_ref().map(ToString::to_string);
        for topic in self
            .topics
            .iter_mut()
            .filter(|topic| topic.state == TopicState::Following)
        {
            topic.note = findings.notes.get(&*topic.topic).cloned();
            if topic.behind_records.is_none() && topic.problem.is_none() {
                topic.problem.clone_from(&self.problem);
            }
        }
        for (name, problem) in &findings.refused {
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
                for shard in &shadow.board.progress {
                    if let Some(own) = shard.load().get(&topic.id) {
                        all.add(own);
                    }
                }
                let is_known = all.known == topic.partitions;
                Self {
                    state: TopicState::Following,
                    source_end: is_known.then_some(all.source_end),
                    behind_records: is_known.then_some(all.behind_records),
                    behind_ms: is_known.then_some(all.behind_ms),
                    silent_ms: is_known.then_some(all.silent_ms),
                    in_transaction: all.in_transaction,
                    problem: all.problem,
                    ..known
                }
            }
            (Phase::Following, None) => Self {
                state: TopicState::Paused,
                problem: Some(
                    "this start of the broker does not name it in `shadow --topics`".to_owned(),
                ),
                ..known
            },
            (Phase::Promoting { .. }, _) => Self {
                state: TopicState::Promoting,
                problem: Some(
                    "its promotion has not ended: `tailwater shadow promote` ends it".to_owned(),
                ),
                ..known
            },
            (Phase::Promoted { handovers, .. }, _) => Self {
                state: TopicState::Promoted,
                promoted_at: handovers.iter().map(|at| (at.offset, at.aborted)).collect(),
                offsets_settled: shadow
                    .is_some_and(|shadow| shadow.board.groups.load().settled.contains(&topic.id)),
                ..known
            },
        }
    }
}
