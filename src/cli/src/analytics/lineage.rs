//! `lineage`: where a topic's records come from and go to.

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
    Column("to_kind", "one of those kinds, group or table"),
    Column("to", "their destination"),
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

/// Returns a table's data set, whose namespace is its catalog, its bucket or `file`.
fn table(job: &Job) -> Option<Value> {
    let JobOutput::Sink(sink) = &job.spec.output else {
        return None;
    };
    let location = sink
        .delta
        .as_deref()
        .or(sink.parquet.as_deref())
        .map(|it| it.trim_start_matches("file://"));
    let (namespace, name) = match location {
        None => (sink.iceberg.as_deref()?, sink.table.as_deref()?),
        Some(path) if path.starts_with('/') => ("file", path),
        Some(url) => url
            .match_indices('/')
            .nth(2)
            .map_or((url, "/"), |(at, _)| (&url[..at], &url[at + 1..])),
    };
    Some(json!({"namespace": namespace, "name": name}))
}

fn run_event(job: &Job, cluster: &str) -> Value {
    let topic = |name: &str| json!({"namespace": cluster, "name": name});
    let named = job
        .spec
        .topic
        .split(',')
        .map(str::trim)
        .filter(|it| !it.contains('*'));
    let inputs = BTreeSet::from_iter(
        named.chain(
            job.status
                .partitions
                .iter()
                .filter_map(|it| it.topic.as_deref()),
        ),
    );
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
        "outputs": Vec::from_iter(job.spec.written_topics().iter().map(|it| topic(it)).chain(table(job))),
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
            return self.output.print(
                &COLUMNS,
                edges
                    .iter()
                    .map(|it| {
                        vec![
                            json!(it.from.kind),
                            json!(it.from.name),
                            json!(it.to.kind),
                            json!(it.to.name),
                        ]
                    })
                    .collect(),
            );
        }
        let cluster = format!("kafka://{}", self.target.config()?.bootstrap[0]);
        let mut out = std::io::stdout();
        let mut stream = JsonStream::new(self.output.is_json());
        for node in BTreeSet::from_iter(edges.iter().map(|it| &it.to)) {
            if let NodeKind::Job(kind) = node.kind {
                let event = run_event(&client.job(kind, &node.name)?, &cluster);
                stream.begin_item(&mut out)?;
                writeln!(out, "{event}")?;
            }
        }
        Ok(stream.finish(&mut out)?)
    }
}
