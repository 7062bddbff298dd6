//! A topology's tasks and internal topics, given the topics that exist.

use std::collections::{BTreeMap, BTreeSet};

use tailwater_codec::kafka::flexible::{Field as _, Text};
use tailwater_codec::messages::{InternalTopic, StreamsStatus, Subtopology, Topology};
use tailwater_coordinator::Topics;
use uuid::Uuid;

use crate::GroupError;
use crate::modern::require;

/// Limits that bound the work of one heartbeat: encoded bytes, references to topics, and source partitions.
const TOPOLOGY_BYTES_MAX: usize = 1 << 20;
const TOPICS_MAX: usize = 2_000;
const PARTITIONS_MAX: i64 = 10_000;
/// Each pass decides at least one more step in each chain of repartition topics, and all steps if they are in order.
const PASSES_MAX: usize = 32;

/// The status codes of KIP-1071.
#[derive(Debug, Clone, Copy)]
pub(super) enum Status {
    StaleTopology,
    MissingSourceTopics,
    IncorrectlyPartitionedTopics,
    MissingInternalTopics,
    ShutdownApplication,
    AssignmentDelayed,
}

impl Status {
    pub(super) fn with(self, detail: impl Into<Text>) -> StreamsStatus {
        StreamsStatus {
            status_code: self as i8,
            status_detail: detail.into(),
        }
    }
}

/// Returns the topics that a subtopology reads.
pub(super) fn sources(part: &Subtopology) -> impl Iterator<Item = &Text> {
    part.source_topics
        .iter()
        .chain(part.repartition_source_topics.iter().map(|it| &it.name))
}

/// Returns every reference to a topic in a topology.
pub fn topology_topics(topology: &Topology) -> impl Iterator<Item = &Text> {
    topology.subtopologies.iter().flat_map(|it| {
        sources(it)
            .chain(&it.repartition_sink_topics)
            .chain(it.state_changelog_topics.iter().map(|it| &it.name))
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
    for part in &topology.subtopologies {
        require(
            part.source_topic_regex.is_empty(),
            "Source topics cannot be patterns with group.protocol=streams.",
        )?;
        if part.subtopology_id.len() > 249
            || !ids.insert(&part.subtopology_id)
            || sources(part).next().is_none()
        {
            return Err(invalid(
                "Each subtopology needs a short, unique ID and a source topic.",
            ));
        }
        if let Some(topic) = part
            .state_changelog_topics
            .iter()
            .find(|it| it.partitions != 0)
        {
            return Err(invalid(format!(
                "The partition count of changelog topic {} must be left to the broker.",
                topic.name
            )));
        }
        let fits = |indexes: &[i16], count| {
            indexes.len() <= count
                && indexes
                    .iter()
                    .all(|it| usize::try_from(*it).is_ok_and(|it| it < count))
        };
        if !part.copartition_groups.iter().all(|it| {
            fits(&it.source_topics, part.source_topics.len())
                && fits(
                    &it.repartition_source_topics,
                    part.repartition_source_topics.len(),
                )
        }) {
            return Err(invalid(
                "A copartition group refers to a topic that its subtopology lacks.",
            ));
        }
    }
    let mut sorted = topology.clone();
    sorted
        .subtopologies
        .sort_by_key(|it| (it.subtopology_id.len(), it.subtopology_id.clone()));
    Ok(sorted)
}

/// A topology with the partition counts of its topics.
#[derive(Debug, Default)]
pub(super) struct ConfiguredTopology {
    /// Why no task can be assigned.
    pub(super) status: Option<StreamsStatus>,
    pub(super) partitions: BTreeMap<Text, i32>,
    pub(super) missing: Vec<InternalTopic>,
    /// The number of tasks of each subtopology, and whether they have state. Empty if there is a status.
    pub(super) tasks: BTreeMap<Text, (i32, bool)>,
    /// The subtopology that reads each topic.
    pub(super) readers: BTreeMap<Uuid, Text>,
}

impl ConfiguredTopology {
    pub(super) fn new(topology: &Topology, topics: &dyn Topics) -> Result<Self, GroupError> {
        let mut configured = Self::default();
        let parts = &topology.subtopologies;
        let mut absent = BTreeSet::new();
        for name in parts.iter().flat_map(|it| &it.source_topics) {
            match topics.by_name(name) {
                Some(topic) => _ = configured.partitions.insert(name.clone(), topic.partitions),
                None => _ = absent.insert(&**name),
            }
        }
        if !absent.is_empty() {
            configured.status = Some(Status::MissingSourceTopics.with(format!(
                "These source topics do not exist: {}",
                listed(absent)
            )));
            return Ok(configured);
        }
        configured.size_repartition_topics(parts)?;
        configured.status = configured
            .copartition(parts)
            .and_then(|()| configured.check_internal_topics(parts, topics))
            .err();
        if parts
            .iter()
            .flat_map(sources)
            .map(|name| i64::from(configured.partitions[name]))
            .sum::<i64>()
            > PARTITIONS_MAX
        {
            return Err(invalid(format!(
                "A topology can read at most {PARTITIONS_MAX} partitions."
            )));
        }
        for part in parts {
            let id = &part.subtopology_id;
            configured.readers.extend(
                sources(part).filter_map(|name| Some((topics.by_name(name)?.id, id.clone()))),
            );
            if configured.status.is_none() {
                configured.tasks.insert(
                    id.clone(),
                    (
                        configured.task_count(part),
                        !part.state_changelog_topics.is_empty(),
                    ),
                );
            }
        }
        Ok(configured)
    }

    fn task_count(&self, part: &Subtopology) -> i32 {
        sources(part)
            .filter_map(|name| self.partitions.get(name).copied())
            .max()
            .unwrap_or(0)
    }

    /// Gives each repartition topic without a fixed count the largest task count of the subtopologies that write it.
    fn size_repartition_topics(&mut self, parts: &[Subtopology]) -> Result<(), GroupError> {
        let fixed = parts
            .iter()
            .flat_map(|it| &it.repartition_source_topics)
            .filter(|it| it.partitions > 0);
        self.partitions
            .extend(fixed.map(|it| (it.name.clone(), it.partitions)));
        let fixed = self.partitions.clone();
        for _ in 0..PASSES_MAX {
            let mut has_grown = false;
            for part in parts {
                let count = self.task_count(part);
                for name in &part.repartition_sink_topics {
                    if !fixed.contains_key(name) && self.partitions.get(name).unwrap_or(&0) < &count
                    {
                        self.partitions.insert(name.clone(), count);
                        has_grown = true;
                    }
                }
            }
            if !has_grown {
                break;
            }
        }
        match parts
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

    fn copartition(&mut self, parts: &[Subtopology]) -> Result<(), StreamsStatus> {
        for (part, group) in parts
            .iter()
            .flat_map(|part| part.copartition_groups.iter().map(move |it| (part, it)))
        {
            let internal = group
                .repartition_source_topics
                .iter()
                .filter_map(|it| part.repartition_source_topics.get(*it as usize));
            let external = group
                .source_topics
                .iter()
                .filter_map(|it| part.source_topics.get(*it as usize));
            let fixed = external.chain(
                internal
                    .clone()
                    .filter(|it| it.partitions > 0)
                    .map(|it| &it.name),
            );
            let counts = BTreeSet::from_iter(fixed.clone().map(|name| self.partitions[name]));
            if counts.len() > 1 {
                return Err(Status::IncorrectlyPartitionedTopics.with(format!(
                    "These topics need the same number of partitions: {}.",
                    listed(fixed.map(|it| &**it))
                )));
            }
            let count = counts
                .first()
                .copied()
                .or(internal.clone().map(|it| self.partitions[&it.name]).max());
            self.partitions
                .extend(internal.filter_map(|it| Some((it.name.clone(), count?))));
        }
        Ok(())
    }

    fn check_internal_topics(
        &mut self,
        parts: &[Subtopology],
        topics: &dyn Topics,
    ) -> Result<(), StreamsStatus> {
        // A changelog of several subtopologies gets the highest count.
        let mut counts = Vec::from_iter(parts.iter().map(|part| (self.task_count(part), part)));
        counts.sort_by_key(|it| std::cmp::Reverse(it.0));
        for (count, part) in counts {
            for topic in &part.state_changelog_topics {
                self.partitions.entry(topic.name.clone()).or_insert(count);
            }
        }
        let mut missing = BTreeMap::new();
        for topic in parts.iter().flat_map(|it| {
            it.repartition_source_topics
                .iter()
                .chain(&it.state_changelog_topics)
        }) {
            let name = &topic.name;
            let partitions = self.partitions[&topic.name];
            match topics.by_name(name).map(|it| it.partitions) {
                None => {
                    _ = missing.insert(
                        &**name,
                        InternalTopic {
                            partitions,
                            ..topic.clone()
                        },
                    )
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
        self.missing.is_empty().then_some(()).ok_or_else(|| {
            Status::MissingInternalTopics
                .with(format!("These internal topics do not exist yet: {names}."))
        })
    }
}

/// Joins the first few names.
fn listed<'a>(names: impl IntoIterator<Item = &'a str>) -> String {
    let mut names = names.into_iter();
    let shown = Vec::from_iter(names.by_ref().take(5)).join(", ");
    match names.count() {
        0 => shown,
        more => format!("{shown} and {more} more"),
    }
}
