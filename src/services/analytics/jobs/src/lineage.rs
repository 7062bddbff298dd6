//! The graph of topics, jobs, groups and tables.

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

/// Each group takes a request.
const GROUPS_MAX: usize = 10_000;

fn node(kind: NodeKind, name: &str) -> LineageNode {
    LineageNode {
        kind,
        name: name.to_owned(),
    }
}

fn job_edges<'a>(spec: &JobSpec, inputs: impl IntoIterator<Item = &'a str>) -> Vec<LineageEdge> {
    let job = node(NodeKind::Job(spec.kind()), &spec.name);
    let table = match (&spec.output, spec.pipeline().map(|it| &it.output)) {
        (JobOutput::Sink(sink), _) | (_, Some(PipelineOutput::Lake(sink))) => {
            Some(node(NodeKind::Table, &sink.destination()))
        }
        (_, None | Some(PipelineOutput::Topic(_))) => None,
        (_, Some(output)) => Some(node(NodeKind::External, &output.summary())),
    };
    let source = spec
        .pipeline()
        .filter(|_| spec.topic.is_empty())
        .map(|it| node(NodeKind::External, &it.source.summary()));
    let outputs = spec
        .written_topics()
        .into_iter()
        .map(|it| node(NodeKind::Topic, &it))
        .chain(table);
    let inputs = inputs
        .into_iter()
        .map(|it| node(NodeKind::Topic, it))
        .chain(source)
        .map(|from| LineageEdge {
            from,
            to: job.clone(),
        });
    inputs
        .chain(outputs.map(|to| LineageEdge {
            from: job.clone(),
            to,
        }))
        .collect()
}

fn stored_edges(job: &StoredJob) -> Vec<LineageEdge> {
    job_edges(
        &job.settings.spec,
        topics::known(&job.settings.spec, &job.status()),
    )
}

/// Removes and returns the edges on all paths that leave `start`, or with `is_upstream` that lead to it, nearest first.
fn take_reachable(
    edges: &mut Vec<LineageEdge>,
    start: &LineageNode,
    is_upstream: bool,
) -> Vec<LineageEdge> {
    let mut reached = Vec::new();
    let mut frontier = BTreeSet::from([start.clone()]);
    while !frontier.is_empty() {
        let next = Vec::from_iter(edges.extract_if(.., |it| {
            frontier.contains(if is_upstream { &it.to } else { &it.from })
        }));
        frontier = next
            .iter()
            .map(|it| {
                if is_upstream {
                    it.from.clone()
                } else {
                    it.to.clone()
                }
            })
            .collect();
        reached.extend(next);
    }
    reached
}

/// Checks that a job with these settings makes no cycle with `jobs`, and that only a view or a capture writes to its topics.
pub(crate) fn check_flows(jobs: &[StoredJob], spec: &JobSpec) -> Result<(), JobError> {
    let others = jobs.iter().filter(|it| {
        (it.settings.spec.kind(), &it.settings.spec.name) != (spec.kind(), &spec.name)
    });
    if spec.capture().is_some()
        && others
            .clone()
            .map(|it| &it.settings.spec)
            .any(|it| it.name == spec.name && it.capture().is_some())
    {
        return Err(JobError::Invalid(format!(
            "another job that reads a database has the name {}, and they would share a publication: use another name",
            spec.name
        )));
    }
    let mut pairs = others
        .clone()
        .flat_map(|it| [(spec, &it.settings.spec), (&it.settings.spec, spec)]);
    let conflict = |(owner, other): (&JobSpec, &JobSpec)| {
        let (kind, owned) = match owner.kind() {
            JobKind::View => ("view", vec![owner.name.clone()]),
            JobKind::Cdc => ("capture", owner.written_topics()),
            _ => return None,
        };
        Some((
            kind,
            other
                .written_topics()
                .into_iter()
                .find(|it| owned.contains(it))?,
        ))
    };
    if let Some((kind, topic)) = pairs.find_map(conflict) {
        return Err(JobError::Invalid(format!(
            "a {kind} and another job cannot both write to topic {topic}"
        )));
    }
    let mut edges = job_edges(spec, topics::selectors(spec));
    let job = node(NodeKind::Job(spec.kind()), &spec.name);
    edges.extend(others.flat_map(stored_edges));
    match take_reachable(&mut edges, &job, false)
        .into_iter()
        .find(|it| it.to == job)
    {
        Some(last) => Err(JobError::Invalid(format!(
            "{} {} would make a cycle: what it writes comes back to it through {} {}",
            job.kind, job.name, last.from.kind, last.from.name
        ))),
        None => Ok(()),
    }
}

/// Returns the views that have failed, are retrying or lack rows, and those that read such a view and are not paused.
pub(crate) fn invalid_views(jobs: &[StoredJob]) -> BTreeSet<String> {
    let mut invalid = BTreeSet::new();
    // A view is younger than those that it reads.
    for job in jobs
        .iter()
        .filter(|it| it.settings.spec.kind() == JobKind::View && !it.settings.is_paused)
    {
        let spec = &job.settings.spec;
        let lacks_rows = spec.on_error == ErrorPolicy::Stop
            && job
                .report
                .as_ref()
                .is_some_and(|it| it.status.failed_rows > 0);
        if lacks_rows
            || matches!(
                job.reported_state(),
                Some(JobState::Failed | JobState::Retrying)
            )
            || topics::selectors(spec).any(|it| invalid.contains(it))
        {
            invalid.insert(spec.name.clone());
        }
    }
    invalid
}

async fn group_edges(client: &mut Client<Tokio>) -> Result<BTreeSet<LineageEdge>, JobError> {
    let groups = client.list_groups().await?;
    let mut edges = BTreeSet::new();
    if groups.len() > GROUPS_MAX {
        return Err(JobError::Invalid(format!(
            "lineage is limited to {GROUPS_MAX} groups"
        )));
    }
    for listed in groups {
        let partitions = match listed.kind.as_str() {
            "share" => client
                .share_offsets(&listed.group)
                .await
                .map(|it| Vec::from_iter(it.into_keys())),
            _ => client
                .committed(&listed.group)
                .await
                .map(|it| Vec::from_iter(it.into_keys())),
        };
        let partitions = partitions.or_else(|error| {
            if error.is_unauthorized() {
                Ok(Vec::new())
            } else {
                Err(error)
            }
        })?;
        edges.extend(partitions.iter().map(|it| LineageEdge {
            from: node(NodeKind::Topic, &it.0),
            to: node(NodeKind::Group, &listed.group),
        }));
    }
    Ok(edges)
}

/// Returns the paths through a topic, without the jobs, topics and groups that the caller may not see.
pub(crate) async fn of_topic(
    jobs: &[StoredJob],
    caller: &Caller,
    topic: &str,
) -> Result<Vec<LineageEdge>, JobError> {
    let may_describe = async |name: &str| {
        caller
            .topic_operations(&[name])
            .await
            .map(|it| it.concat().contains(&Operation::Describe))
    };
    if !may_describe(topic).await? {
        return Err(JobError::Forbidden(format!(
            "to see its lineage, you need Describe on topic {topic}"
        )));
    }
    TopicSnapshot::load(&mut *caller.client().await?, topic).await?;
    let mut edges = Vec::from_iter(Box::pin(group_edges(&mut *caller.client().await?)).await?);
    for job in jobs {
        if access::may_see(caller, job).await? {
            for edge in stored_edges(job) {
                if edge.to.kind != NodeKind::Topic || may_describe(&edge.to.name).await? {
                    edges.push(edge);
                }
            }
        }
    }
    let [upstream, downstream] =
        [true, false].map(|it| take_reachable(&mut edges, &node(NodeKind::Topic, topic), it));
    Ok(upstream.into_iter().rev().chain(downstream).collect())
}
