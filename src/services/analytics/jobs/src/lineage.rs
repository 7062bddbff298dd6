//! The graph of topics, jobs, groups and tables.
//!
//! An edge points in the direction in which records flow. The graph is not stored, but built from
//! the jobs' settings when it is needed: [`of_topic`] shows the paths through a topic, and
//! [`check_flows`] rejects settings that would make a cycle.
//!
//! A *view* is a job that keeps the result of a query in a topic with the view's name. A *capture*
//! is a job that copies a database's changes to topics.

use std::collections::BTreeSet;

use tailwater_analytics_api::{
    ErrorPolicy, JobKind, JobOutput, JobSpec, JobState, LineageEdge, LineageNode, NodeKind,
    PipelineOutput,
};
use tailwater_client::{Client, Tokio};
use tailwater_security::Operation;
use tailwater_service::Caller;
use tailwater_source::TopicSnapshot;

use crate::state::StoredJob;
use crate::{JobError, access, topics};

/// The most groups whose offsets are looked up. Each group takes a request.
const GROUPS_MAX: usize = 10_000;

fn node(kind: NodeKind, name: &str) -> LineageNode {
    LineageNode {
        kind,
        name: name.to_owned(),
    }
}

/// The way in which edges are followed.
#[derive(Clone, Copy)]
enum Direction {
    /// Towards the origin of the records.
    Upstream,
    /// Towards their consumers.
    Downstream,
}

impl Direction {
    /// Returns the node at which an edge is entered.
    fn entry(self, edge: &LineageEdge) -> &LineageNode {
        match self {
            Self::Upstream => &edge.to,
            Self::Downstream => &edge.from,
        }
    }

    /// Returns the node to which an edge leads.
    fn exit(self, edge: &LineageEdge) -> &LineageNode {
        match self {
            Self::Upstream => &edge.from,
            Self::Downstream => &edge.to,
        }
    }
}

/// Returns the edges into and out of a job that reads the topics `inputs`.
fn job_edges<'a>(spec: &JobSpec, inputs: impl IntoIterator<Item = &'a str>) -> Vec<LineageEdge> {
    let mut sources = Vec::from_iter(inputs.into_iter().map(|topic| node(NodeKind::Topic, topic)));

    // A pipeline without input topics reads an external system.
    if let Some(pipeline) = spec.pipeline()
        && spec.topic.is_empty()
    {
        sources.push(node(NodeKind::External, &pipeline.source.summary()));
    }

    let mut targets = Vec::from_iter(
        spec.written_topics()
            .iter()
            .map(|topic| node(NodeKind::Topic, topic)),
    );
    targets.extend(destination(spec));

    let job = node(NodeKind::Job(spec.kind()), &spec.name);
    let incoming = sources.into_iter().map(|from| LineageEdge {
        from,
        to: job.clone(),
    });
    let outgoing = targets.into_iter().map(|to| LineageEdge {
        from: job.clone(),
        to,
    });
    incoming.chain(outgoing).collect()
}

/// Returns the table or the external system to which a job writes, if any.
fn destination(spec: &JobSpec) -> Option<LineageNode> {
    if let JobOutput::Sink(sink) = &spec.output {
        return Some(node(NodeKind::Table, &sink.destination()));
    }
    match &spec.pipeline()?.output {
        PipelineOutput::Topic(_) => None,
        PipelineOutput::Lake(sink) => Some(node(NodeKind::Table, &sink.destination())),
        output => Some(node(NodeKind::External, &output.summary())),
    }
}

/// Returns the edges from a capture to those `topics` whose tables only its patterns select.
fn pattern_edges(spec: &JobSpec, topics: &BTreeSet<LineageNode>) -> Vec<LineageEdge> {
    let Some(rules) = spec.table_rules().filter(|_| spec.kind() == JobKind::Cdc) else {
        return Vec::new();
    };

    let named = spec.written_topics();
    let mut edges = Vec::new();
    for topic in topics {
        if rules.is_topic_of_selected_table(&topic.name) && !named.contains(&topic.name) {
            edges.push(LineageEdge {
                from: node(NodeKind::Job(JobKind::Cdc), &spec.name),
                to: topic.clone(),
            });
        }
    }
    edges
}

fn stored_edges(job: &StoredJob) -> Vec<LineageEdge> {
    job_edges(
        &job.settings.spec,
        topics::known(&job.settings.spec, &job.status()),
    )
}

/// Removes and returns the edges on all paths from `start` in one direction, nearest first.
fn take_reachable(
    edges: &mut Vec<LineageEdge>,
    start: &LineageNode,
    direction: Direction,
) -> Vec<LineageEdge> {
    // Search breadth first. Each edge is removed when it is followed, so a cycle ends the search
    // too.
    let mut reached = Vec::new();
    let mut frontier = BTreeSet::from([start.clone()]);
    while !frontier.is_empty() {
        let next =
            Vec::from_iter(edges.extract_if(.., |edge| frontier.contains(direction.entry(edge))));
        frontier = next
            .iter()
            .map(|edge| direction.exit(edge).clone())
            .collect();
        reached.extend(next);
    }
    reached
}

/// Checks that a job with these settings can run beside the other `jobs`.
pub(crate) fn check_flows(jobs: &[StoredJob], spec: &JobSpec) -> Result<(), JobError> {
    let is_same_job = |other: &JobSpec| other.kind() == spec.kind() && other.name == spec.name;
    let others = Vec::from_iter(jobs.iter().filter(|job| !is_same_job(&job.settings.spec)));

    // A capture names its PostgreSQL publication after the job. Jobs of different kinds may share a
    // name, but a CDC job and a pipeline that both read a database must not.
    let is_capture_with_name =
        |other: &JobSpec| other.capture().is_some() && other.name == spec.name;
    if spec.capture().is_some()
        && others
            .iter()
            .any(|job| is_capture_with_name(&job.settings.spec))
    {
        return Err(JobError::Invalid(format!(
            "another job that reads a database has the name {}, and they would share a \
             publication: use another name",
            spec.name
        )));
    }

    for other in &others {
        check_distinct_captures(spec, &other.settings.spec)?;
        check_sole_writer(spec, &other.settings.spec)?;
        check_sole_writer(&other.settings.spec, spec)?;
    }

    // The job is part of a cycle if it is downstream of itself.
    let mut edges = job_edges(spec, topics::selectors(spec));
    edges.extend(others.into_iter().flat_map(stored_edges));
    let job = node(NodeKind::Job(spec.kind()), &spec.name);
    let downstream = take_reachable(&mut edges, &job, Direction::Downstream);
    if let Some(last) = downstream.iter().find(|edge| edge.to == job) {
        return Err(JobError::Invalid(format!(
            "{} {} would make a cycle: what it writes comes back to it through {} {}",
            job.kind, job.name, last.from.kind, last.from.name
        )));
    }
    Ok(())
}

/// Fails if two captures would share a replication slot, or could select tables with the same
/// topic.
fn check_distinct_captures(spec: &JobSpec, other: &JobSpec) -> Result<(), JobError> {
    let (Some(capture), Some(other_capture)) = (spec.capture(), other.capture()) else {
        return Ok(());
    };

    let prefix = capture.topic_prefix(&spec.name);
    let shared = if prefix == other_capture.topic_prefix(&other.name) {
        format!("the topic prefix {prefix}")
    } else if let Some(slot) = &capture.slot
        && capture.slot == other_capture.slot
        && capture.postgres == other_capture.postgres
    {
        format!("the replication slot {slot}")
    } else {
        return Ok(());
    };
    Err(JobError::Invalid(format!(
        "{} {} already has {shared}: use another one",
        other.kind(),
        other.name
    )))
}

/// Fails if `owner` is a view or a capture, and `other` writes to one of its topics.
fn check_sole_writer(owner: &JobSpec, other: &JobSpec) -> Result<(), JobError> {
    let (kind, owned) = match owner.kind() {
        JobKind::View => ("view", vec![owner.name.clone()]),
        JobKind::Cdc => ("capture", owner.written_topics()),
        _ => return Ok(()),
    };

    // A capture also owns the topics of the tables that its patterns select, now or later.
    let rules = owner.table_rules();
    let is_owned = |topic: &&String| {
        owned.contains(topic)
            || rules
                .as_ref()
                .is_some_and(|rules| rules.is_topic_of_selected_table(topic))
    };
    match other.written_topics().iter().find(is_owned) {
        Some(topic) => Err(JobError::Invalid(format!(
            "a {kind} and another job cannot both write to topic {topic}"
        ))),
        None => Ok(()),
    }
}

/// Returns the views that have failed, are retrying or lack rows, and the views that read such a
/// view. Paused views are left out.
pub(crate) fn invalid_views(jobs: &[StoredJob]) -> BTreeSet<String> {
    // A view with a replaced query can be older than a view that it reads, so repeat until no
    // further view is found.
    let mut invalid = BTreeSet::new();
    loop {
        let count = invalid.len();
        add_invalid_views(jobs, &mut invalid);
        if invalid.len() == count {
            return invalid;
        }
    }
}

fn add_invalid_views(jobs: &[StoredJob], invalid: &mut BTreeSet<String>) {
    for job in jobs {
        let spec = &job.settings.spec;
        if spec.kind() != JobKind::View || job.settings.is_paused {
            continue;
        }

        let has_failed_rows = job
            .report
            .as_ref()
            .is_some_and(|report| report.status.failed_rows > 0);
        let lacks_rows = spec.on_error == ErrorPolicy::Stop && has_failed_rows;
        let has_stopped = matches!(
            job.reported_state(),
            Some(JobState::Failed | JobState::Retrying)
        );
        let reads_invalid_view = topics::selectors(spec).any(|topic| invalid.contains(topic));
        if lacks_rows || has_stopped || reads_invalid_view {
            invalid.insert(spec.name.clone());
        }
    }
}

/// Returns an edge from each topic to each group that has offsets in it.
async fn group_edges(client: &mut Client<Tokio>) -> Result<BTreeSet<LineageEdge>, JobError> {
    let groups = client.list_groups().await?;
    if groups.len() > GROUPS_MAX {
        return Err(JobError::Invalid(format!(
            "lineage is limited to {GROUPS_MAX} groups"
        )));
    }

    let mut edges = BTreeSet::new();
    for listed in groups {
        let partitions = if listed.kind == "share" {
            let offsets = client.share_offsets(&listed.group).await;
            offsets.map(|offsets| Vec::from_iter(offsets.into_keys()))
        } else {
            let offsets = client.committed(&listed.group).await;
            offsets.map(|offsets| Vec::from_iter(offsets.into_keys()))
        };
        let partitions = match partitions {
            Err(error) if error.is_unauthorized() => continue,
            partitions => partitions?,
        };
        edges.extend(partitions.iter().map(|partition| LineageEdge {
            from: node(NodeKind::Topic, &partition.topic),
            to: node(NodeKind::Group, &listed.group),
        }));
    }
    Ok(edges)
}

/// Returns the paths through a topic, without the jobs, topics and groups that the caller may not
/// see.
pub(crate) async fn of_topic(
    jobs: &[StoredJob],
    caller: &Caller,
    topic: &str,
) -> Result<Vec<LineageEdge>, JobError> {
    let may_describe = async |name: &str| {
        caller
            .topic_operations(&[name])
            .await
            .map(|operations| operations.concat().contains(&Operation::Describe))
    };
    if !may_describe(topic).await? {
        return Err(JobError::Forbidden(format!(
            "to see its lineage, you need Describe on topic {topic}"
        )));
    }

    // This fails if the topic does not exist.
    TopicSnapshot::load(&mut *caller.client().await?, topic).await?;

    // Collect all edges that the caller may see.
    let mut edges = Vec::from_iter(Box::pin(group_edges(&mut *caller.client().await?)).await?);
    let mut visible_jobs = Vec::new();
    for job in jobs {
        if access::may_see(caller, job).await? {
            visible_jobs.push(&job.settings.spec);
            for edge in stored_edges(job) {
                if edge.to.kind != NodeKind::Topic || may_describe(&edge.to.name).await? {
                    edges.push(edge);
                }
            }
        }
    }

    let start = node(NodeKind::Topic, topic);
    let inputs = edges.iter().map(|edge| &edge.from).chain([&start]);
    let inputs = BTreeSet::from_iter(
        inputs
            .filter(|input| input.kind == NodeKind::Topic)
            .cloned(),
    );
    for spec in visible_jobs {
        edges.extend(pattern_edges(spec, &inputs));
    }

    let upstream = take_reachable(&mut edges, &start, Direction::Upstream);
    let downstream = take_reachable(&mut edges, &start, Direction::Downstream);
    Ok(upstream.into_iter().rev().chain(downstream).collect())
}
