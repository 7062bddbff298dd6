//! `pipelines`: the flags and the extra subcommands of pipelines.
//!
//! A *pipeline* is a job of the analytics service that reads a source, passes each record through a
//! list of steps, and writes the results to an output. Each of these three parts is a flag whose
//! value is YAML, as in a file for `tailwater apply`. [`Jobs`] implements the common subcommands,
//! such as `create`.

use clap::{Args, Subcommand};
use serde::Serialize;
use serde_json::Value;
use tailwater_analytics_api::{Job, JobKind};

use super::cdc::CdcAction;
use super::job_options::{CommonOptions, JobOptions, StartOptions};
use super::{CdcOptions, Jobs};

fn parse_yaml(text: &str) -> Result<Value, serde_yaml_ng::Error> {
    serde_yaml_ng::from_str(text)
}

#[derive(Debug, Args, Serialize)]
pub(crate) struct PipelineOptions {
    /// One of topics, database, file, http, mqtt and generator, such as `topics: [orders]`
    #[arg(long, value_name = "YAML", value_parser = parse_yaml)]
    source: Option<Value>,
    /// All steps, such as `[jq: del(.value.card), wasm: mask.wasm]`
    #[arg(long, value_name = "YAML", value_parser = parse_yaml)]
    steps: Option<Value>,
    /// One of topic, kafka, lake, mqtt, postgres and webhook, such as `topic: paid`
    #[arg(long, value_name = "YAML", value_parser = parse_yaml)]
    output: Option<Value>,
    /// Allow steps to drop changes and replace keys, even though an output that merges or upserts
    /// then keeps stale rows
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    allow_stale_rows: Option<bool>,
    #[command(flatten)]
    #[serde(flatten)]
    common: CommonOptions,
}

impl JobOptions for PipelineOptions {
    const KIND: JobKind = JobKind::Pipeline;
    type Immutable = StartOptions;
    type Action = PipelineAction;

    /// A pipeline that reads a database leaves the same things to clean up as a change data capture
    /// job, such as its publication.
    fn explain(old: &Job, new: Option<&Job>) {
        CdcOptions::explain(old, new);
    }
}

#[derive(Debug, Subcommand)]
pub(crate) enum PipelineAction {
    /// Print what the WebAssembly steps have written to standard output and standard error
    Logs {
        /// Job name
        name: String,
        /// Keep waiting for new output
        #[arg(short, long)]
        follow: bool,
    },
    #[command(flatten)]
    Capture(CdcAction),
}

impl PipelineAction {
    pub(crate) fn run(&self, command: &Jobs<PipelineOptions>) -> anyhow::Result<()> {
        match self {
            Self::Logs { name, follow } => super::transforms::print_log(command, name, *follow),
            Self::Capture(action) => action.run(command),
        }
    }
}
