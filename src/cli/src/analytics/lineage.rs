//! `lineage`: shows where a topic's records come from and go to.
//!
//! The analytics service returns the edges of a graph, whose nodes are topics, consumer groups,
//! tables and *jobs* (the service's long-running tasks, such as a sink that writes a topic to a
//! table). The command prints one row per edge. With `--openlineage`, it prints one event per job
//! in the format of openlineage.io instead.

use std::collections::BTreeSet;
use std::io::Write as _;

use clap::Args;
use serde_json::{Value, json};
use tailwater_analytics_api::{Job, JobOutput, JobState, NodeKind};
use tailwater_settings::client::Target;
use tailwater_terminal::table::Column;

use super::AnalyticsArgs;
use crate::completions;
use crate::output::{JsonStream, Output};

const SPECIFICATION: &str = "https://openlineage.io/spec/2-0-2/OpenLineage.json#/$defs/RunEvent";
const COLUMNS: [Column; 4] = [
    Column("from_kind", "topic, transform, view, sink or index"),
    Column("from", "origin of the records"),
    Column(
        "to_kind",
        "topic, transform, view, sink, index, group or table",
    ),
    Column("to", "destination of the records"),
];

/// Arguments of `lineage`.
#[derive(Debug, Args)]
pub(crate) struct Lineage {
    /// Topic or view
    #[arg(add = completions::topics())]
    topic: String,
    /// Print an OpenLineage event for each job, one per line
    #[arg(long)]
    openlineage: bool,
    #[command(flatten)]
    service: AnalyticsArgs,
    #[command(flatten)]
    output: Output,
    #[command(flatten)]
    target: Target,
}

/// Returns the OpenLineage data set of a sink's table. Its namespace is the catalog, the bucket or
/// `file`.
fn table(job: &Job) -> Option<Value> {
    let JobOutput::Sink(sink) = &job.spec.output else {
        return None;
    };
    let location = sink
        .delta
        .as_deref()
        .or(sink.parquet.as_deref())
        .map(|location| location.trim_start_matches("file://"));

    // A sink without a Delta Lake or Parquet location writes to an Iceberg catalog.
    let (namespace, name) = match location {
        None => (sink.iceberg.as_deref()?, sink.table.as_deref()?),
        Some(path) if path.starts_with('/') => ("file", path),
        // Split `s3://bucket/path` at its third slash.
        Some(url) => url
            .match_indices('/')
            .nth(2)
            .map_or((url, "/"), |(at, _)| (&url[..at], &url[at + 1..])),
    };
    Some(json!({"namespace": namespace, "name": name}))
}

/// Returns an OpenLineage run event with a job's state, inputs and outputs.
fn run_event(job: &Job, cluster: &str) -> Value {
    let topic = |name: &str| json!({"namespace": cluster, "name": name});

    // The inputs are the topics that the job names, plus the topics that its patterns have matched.
    let named = job
        .spec
        .topic
        .split(',')
        .map(str::trim)
        .filter(|name| !name.contains('*'));
    let matched = job
        .status
        .partitions
        .iter()
        .filter_map(|partition| partition.topic.as_deref());
    let inputs = BTreeSet::from_iter(named.chain(matched));

    let event_type = match job.status.state {
        JobState::Starting => "START",
        JobState::Running | JobState::Retrying => "RUNNING",
        JobState::Failed => "FAIL",
        JobState::Paused => "OTHER",
    };
    json!({
        "eventType": event_type,
        "eventTime": format!("{:.3}", jiff::Timestamp::now()),
        "producer": concat!("urn:tailwater:", env!("CARGO_PKG_VERSION")),
        "schemaURL": SPECIFICATION,
        "run": {"runId": job.id},
        "job": {"namespace": "tailwater", "name": format!("{}.{}", job.spec.kind(), job.spec.name)},
        "inputs": Vec::from_iter(inputs.into_iter().map(topic)),
        "outputs": Vec::from_iter(job.spec.written_topics().iter().map(|name| topic(name)).chain(table(job))),
    })
}

impl Lineage {
    pub(crate) fn run(&self) -> anyhow::Result<()> {
        if self.output.is_help() {
            return self.output.print(&COLUMNS, Vec::new());
        }
        let client = self.service.client(&self.target)?;
        let edges = client.lineage(&self.topic)?;
        if !self.openlineage {
            let rows = edges.iter().map(|edge| {
                vec![
                    json!(edge.from.kind),
                    json!(edge.from.name),
                    json!(edge.to.kind),
                    json!(edge.to.name),
                ]
            });
            return self.output.print(&COLUMNS, rows.collect());
        }

        let cluster = format!("kafka://{}", self.target.config()?.bootstrap[0]);
        let mut out = std::io::stdout();
        let mut stream = JsonStream::new(self.output.is_json());
        for node in BTreeSet::from_iter(edges.iter().map(|edge| &edge.to)) {
            if let NodeKind::Job(kind) = node.kind {
                let event = run_event(&client.job(kind, &node.name)?, &cluster);
                stream.begin_item(&mut out)?;
                writeln!(out, "{event}")?;
            }
        }
        Ok(stream.finish(&mut out)?)
    }
}
