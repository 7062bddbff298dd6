//! Validates the topology of a Kafka Streams application (KIP-1071), and derives its tasks and
//! internal topics from the topics that exist.
//!
//! - A *subtopology* has as many tasks as its largest source topic has partitions.
//! - A *repartition topic* connects two subtopologies.
//! - A *changelog topic* keeps a subtopology's state.
//! - An *internal* topic is a repartition or changelog topic. If its partition count in the
//!   topology is 0, the broker chooses the count.
//! - A *copartition group* is the topics that a subtopology joins. They must have equal partition
//!   counts.
//!
//! [`ConfiguredTopology::new`] derives the partition counts of the internal topics:
//!
//! ```text
//!   orders (6) --> subtopology 0 --> repartition topic (6) --> subtopology 1 --> changelog (6)
//!                  6 tasks                                     6 tasks
//! ```
//!
//! A problem that creating or changing topics can solve is reported as a [`Status`] in a successful
//! heartbeat response. Any other problem is an error.

use std::collections::{BTreeMap, BTreeSet};

use tailwater_codec::kafka::flexible::{Field as _, Text};
use tailwater_codec::messages::{InternalTopic, StreamsStatus, Subtopology, Topology};
use tailwater_coordinator::Topics;
use uuid::Uuid;

use crate::GroupError;
use crate::modern::require;

// These limits bound the work of one heartbeat.
/// The maximum encoded size of a topology.
const TOPOLOGY_BYTES_MAX: usize = 1 << 20;
/// The most references to topics in a topology.
const TOPICS_MAX: usize = 2_000;
/// The most source partitions of a topology.
const PARTITIONS_MAX: i64 = 10_000;
/// The most passes over the subtopologies for sizing repartition topics. Each pass sizes at least
/// one more topic in each chain, and the whole chain if its subtopologies are in order.
const PASSES_MAX: usize = 32;

/// The maximum length of a subtopology's ID.
const SUBTOPOLOGY_ID_BYTES_MAX: usize = 249;
/// The most topic names that a status message lists.
const LISTED_NAMES_MAX: usize = 5;

/// The status codes of KIP-1071.
#[derive(Debug, Clone, Copy)]
pub(super) enum Status {
    StaleTopology,
    MissingSourceTopics,
    IncorrectlyPartitionedTopics,
    MissingInternalTopics,
    ShutdownApplication,
    AssignmentDelayed,
    MissingClientTags,
}

/// The code of the status that only clients of StreamsGroupHeartbeat version 1 and later know.
pub const MISSING_CLIENT_TAGS: i8 = Status::MissingClientTags as i8;

impl Status {
    pub(super) fn with(self, detail: impl Into<Text>) -> StreamsStatus {
        StreamsStatus {
            status_code: self as i8,
            status_detail: detail.into(),
        }
    }
}

/// Returns the topics that a subtopology reads.
pub(super) fn sources(subtopology: &Subtopology) -> impl Iterator<Item = &Text> {
    subtopology.source_topics.iter().chain(
        subtopology
            .repartition_source_topics
            .iter()
            .map(|topic| &topic.name),
    )
}

/// Returns every reference to a topic in a topology.
pub fn topology_topics(topology: &Topology) -> impl Iterator<Item = &Text> {
    topology.subtopologies.iter().flat_map(|subtopology| {
        let changelogs = subtopology
            .state_changelog_topics
            .iter()
            .map(|topic| &topic.name);
        sources(subtopology)
            .chain(&subtopology.repartition_sink_topics)
            .chain(changelogs)
    })
}

fn invalid(reason: impl Into<String>) -> GroupError {
    GroupError::InvalidTopology(reason.into())
}

/// Checks a topology, and returns it with its subtopologies in order.
pub(super) fn validated(topology: &Topology) -> Result<Topology, GroupError> {
    if topology_topics(topology).count() > TOPICS_MAX
        || topology.encoded(0).len() > TOPOLOGY_BYTES_MAX
    {
        return Err(invalid(format!(
            "A topology can have at most {TOPICS_MAX} topics and {TOPOLOGY_BYTES_MAX} bytes."
        )));
    }

    let mut ids = BTreeSet::new();
    for subtopology in &topology.subtopologies {
        require(
            subtopology.source_topic_regex.is_empty(),
            "Source topics cannot be patterns with group.protocol=streams.",
        )?;
        if subtopology.subtopology_id.len() > SUBTOPOLOGY_ID_BYTES_MAX
            || !ids.insert(&subtopology.subtopology_id)
            || sources(subtopology).next().is_none()
        {
            return Err(invalid(
                "Each subtopology needs a short, unique ID and a source topic.",
            ));
        }

        if let Some(topic) = subtopology
            .state_changelog_topics
            .iter()
            .find(|topic| topic.partitions != 0)
        {
            return Err(invalid(format!(
                "The partition count of changelog topic {} must be left to the broker.",
                topic.name
            )));
        }

        // A copartition group names topics by their indexes in the subtopology's lists.
        let fits = |indexes: &[i16], count: usize| {
            let is_in_range =
                |index: &i16| usize::try_from(*index).is_ok_and(|index| index < count);
            indexes.len() <= count && indexes.iter().all(is_in_range)
        };
        let are_groups_valid = subtopology.copartition_groups.iter().all(|group| {
            fits(&group.source_topics, subtopology.source_topics.len())
                && fits(
                    &group.repartition_source_topics,
                    subtopology.repartition_source_topics.len(),
                )
        });
        if !are_groups_valid {
            return Err(invalid(
                "A copartition group refers to a topic that its subtopology lacks.",
            ));
        }
    }

    // Sort by length first, so that numeric IDs are in numeric order.
    let mut sorted = topology.clone();
    sorted.subtopologies.sort_by_key(|subtopology| {
        (
            subtopology.subtopology_id.len(),
            subtopology.subtopology_id.clone(),
        )
    });
    Ok(sorted)
}

/// The tasks of one subtopology.
#[derive(Debug, Clone, Copy)]
pub(super) struct SubtopologyTasks {
    pub(super) count: i32,
    /// Whether the tasks have state, and therefore get standby copies.
    pub(super) is_stateful: bool,
}

/// A topology with the partition counts of its topics.
#[derive(Debug, Default)]
pub(super) struct ConfiguredTopology {
    /// The reason why no task can be assigned, if there is one.
    pub(super) status: Option<StreamsStatus>,
    /// The partition count of each topic. For an internal topic, this is the count that it needs.
    pub(super) partitions: BTreeMap<Text, i32>,
    /// The internal topics that must be created.
    pub(super) missing: Vec<InternalTopic>,
    /// The tasks of each subtopology. Empty if there is a status.
    pub(super) tasks: BTreeMap<Text, SubtopologyTasks>,
    /// The subtopology that reads each topic.
    pub(super) readers: BTreeMap<Uuid, Text>,
}

impl ConfiguredTopology {
    /// Derives the partition counts and tasks of a [`validated`] topology from the current topics.
    pub(super) fn new(topology: &Topology, topics: &dyn Topics) -> Result<Self, GroupError> {
        let mut configured = Self::default();
        let subtopologies = &topology.subtopologies;

        // Everything else follows from the source topics, so they must all exist.
        let mut absent = BTreeSet::new();
        for name in subtopologies
            .iter()
            .flat_map(|subtopology| &subtopology.source_topics)
        {
            if let Some(topic) = topics.by_name(name) {
                configured.partitions.insert(name.clone(), topic.partitions);
            } else {
                absent.insert(&**name);
            }
        }
        if !absent.is_empty() {
            configured.status = Some(Status::MissingSourceTopics.with(format!(
                "These source topics do not exist: {}",
                listed(absent)
            )));
            return Ok(configured);
        }

        // Size the internal topics, and compare them with those that exist.
        configured.size_repartition_topics(subtopologies)?;
        configured.status = configured
            .copartition(subtopologies)
            .and_then(|()| configured.check_internal_topics(subtopologies, topics))
            .err();

        let names = subtopologies.iter().flat_map(sources);
        let source_partitions: i64 = names
            .map(|name| i64::from(configured.partitions[name]))
            .sum();
        if source_partitions > PARTITIONS_MAX {
            return Err(invalid(format!(
                "A topology can read at most {PARTITIONS_MAX} partitions."
            )));
        }

        // Note which subtopology reads each topic. Create tasks only if no problem was found.
        for subtopology in subtopologies {
            let id = &subtopology.subtopology_id;
            configured.readers.extend(
                sources(subtopology)
                    .filter_map(|name| Some((topics.by_name(name)?.id, id.clone()))),
            );
            if configured.status.is_none() {
                let tasks = SubtopologyTasks {
                    count: configured.task_count(subtopology),
                    is_stateful: !subtopology.state_changelog_topics.is_empty(),
                };
                configured.tasks.insert(id.clone(), tasks);
            }
        }
        Ok(configured)
    }

    /// Returns the largest partition count among a subtopology's sources that have been sized.
    fn task_count(&self, subtopology: &Subtopology) -> i32 {
        sources(subtopology)
            .filter_map(|name| self.partitions.get(name).copied())
            .max()
            .unwrap_or(0)
    }

    /// Gives each repartition topic without a fixed count the largest task count of the
    /// subtopologies that write it.
    fn size_repartition_topics(&mut self, subtopologies: &[Subtopology]) -> Result<(), GroupError> {
        for topic in subtopologies
            .iter()
            .flat_map(|subtopology| &subtopology.repartition_source_topics)
        {
            if topic.partitions > 0 {
                self.partitions.insert(topic.name.clone(), topic.partitions);
            }
        }
        let fixed = self.partitions.clone();

        // Propagate the task counts along the chains of subtopologies until nothing grows.
        for _ in 0..PASSES_MAX {
            let mut has_grown = false;
            for subtopology in subtopologies {
                let count = self.task_count(subtopology);
                for name in &subtopology.repartition_sink_topics {
                    let current = self.partitions.get(name).copied().unwrap_or(0);
                    if !fixed.contains_key(name) && current < count {
                        self.partitions.insert(name.clone(), count);
                        has_grown = true;
                    }
                }
            }
            if !has_grown {
                break;
            }
        }

        // Every topic that a subtopology reads must have a count by now.
        match subtopologies
            .iter()
            .flat_map(sources)
            .find(|name| !self.partitions.contains_key(*name))
        {
            Some(name) => Err(invalid(format!(
                "No source topic decides the partition count of repartition topic {name}."
            ))),
            None => Ok(()),
        }
    }

    /// Gives the topics of each copartition group the same partition count. Fails if two of them
    /// have different counts that cannot be changed.
    fn copartition(&mut self, subtopologies: &[Subtopology]) -> Result<(), StreamsStatus> {
        for subtopology in subtopologies {
            for group in &subtopology.copartition_groups {
                let external = group
                    .source_topics
                    .iter()
                    .filter_map(|&index| subtopology.source_topics.get(index as usize));
                let internal = group
                    .repartition_source_topics
                    .iter()
                    .filter_map(|&index| subtopology.repartition_source_topics.get(index as usize));

                // The counts of source topics, and those that the application has chosen, are
                // fixed.
                let chosen = internal.clone().filter(|topic| topic.partitions > 0);
                let fixed = external.chain(chosen.map(|topic| &topic.name));
                let fixed_counts: BTreeSet<_> =
                    fixed.clone().map(|name| self.partitions[name]).collect();
                if fixed_counts.len() > 1 {
                    return Err(Status::IncorrectlyPartitionedTopics.with(format!(
                        "These topics need the same number of partitions: {}.",
                        listed(fixed.map(|name| &**name))
                    )));
                }

                // The repartition topics take the fixed count, or else the largest of their own.
                let largest = internal
                    .clone()
                    .map(|topic| self.partitions[&topic.name])
                    .max();
                if let Some(count) = fixed_counts.first().copied().or(largest) {
                    for topic in internal {
                        self.partitions.insert(topic.name.clone(), count);
                    }
                }
            }
        }
        Ok(())
    }

    /// Sizes the changelog topics, and checks that all internal topics exist with the right
    /// partition counts. Lists those that do not exist in `self.missing`.
    fn check_internal_topics(
        &mut self,
        subtopologies: &[Subtopology],
        topics: &dyn Topics,
    ) -> Result<(), StreamsStatus> {
        // A changelog that several subtopologies share gets the highest of their task counts.
        let mut counts = Vec::from_iter(
            subtopologies
                .iter()
                .map(|subtopology| (self.task_count(subtopology), subtopology)),
        );
        counts.sort_by_key(|(count, _)| std::cmp::Reverse(*count));
        for (count, subtopology) in counts {
            for topic in &subtopology.state_changelog_topics {
                self.partitions.entry(topic.name.clone()).or_insert(count);
            }
        }

        let mut missing = BTreeMap::new();
        let internal = subtopologies.iter().flat_map(|subtopology| {
            subtopology
                .repartition_source_topics
                .iter()
                .chain(&subtopology.state_changelog_topics)
        });
        for topic in internal {
            let name = &topic.name;
            let partitions = self.partitions[name];
            match topics.by_name(name).map(|existing| existing.partitions) {
                None => {
                    missing.insert(
                        &**name,
                        InternalTopic {
                            partitions,
                            ..topic.clone()
                        },
                    );
                }
                Some(found) if found != partitions => {
                    return Err(Status::IncorrectlyPartitionedTopics.with(format!(
                        "Internal topic {name} has {found} partitions, but needs {partitions}."
                    )));
                }
                Some(_) => {}
            }
        }

        let names = listed(missing.keys().copied());
        self.missing = missing.into_values().collect();
        if self.missing.is_empty() {
            return Ok(());
        }
        Err(Status::MissingInternalTopics
            .with(format!("These internal topics do not exist yet: {names}.")))
    }
}

/// Joins the first few names.
fn listed<'a>(names: impl IntoIterator<Item = &'a str>) -> String {
    let mut names = names.into_iter();
    let shown = Vec::from_iter(names.by_ref().take(LISTED_NAMES_MAX)).join(", ");
    match names.count() {
        0 => shown,
        more => format!("{shown} and {more} more"),
    }
}
