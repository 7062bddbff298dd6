//! `bundle`: writes diagnostics for a bug report to one file, without records or secrets.

use std::path::PathBuf;

use anyhow::Context;
use clap::Args;
use serde_json::{Map, Value, json};
use tailwater_client::block_on;

use super::operators::Operators;
use super::output::Question;
use crate::escape::notice;

/// Arguments of `bundle`.
#[derive(Debug, Args)]
pub(crate) struct Bundle {
    /// Output file
    #[arg(
        short,
        long,
        value_name = "FILE",
        default_value = "tailwater-bundle.json"
    )]
    output: PathBuf,
    #[command(flatten)]
    operators: Operators,
    #[command(flatten)]
    question: Question,
}

/// The value of a configuration is omitted if its name contains one of these.
const SECRET: [&str; 6] = ["password", "secret", "jaas", "token", "credential", ".key"];

fn is_secret(name: &str) -> bool {
    let name = name.to_lowercase();
    SECRET.iter().any(|word| name.contains(word))
}

/// Returns the value, or an object that says why it is unavailable.
fn either(had: anyhow::Result<Value>) -> Value {
    had.unwrap_or_else(|error| json!({"missing": format!("{error:#}")}))
}

impl Bundle {
    fn cluster(&self) -> anyhow::Result<Value> {
        let mut client = self.question.target.connect()?;
        let cluster = block_on(client.describe(None))?;
        let mut topics = Map::new();
        for (name, topic) in &cluster.topics {
            let configs = block_on(client.configs(name))?.into_iter();
            let configs = configs.filter(|config| config.is_own).map(|config| {
                let value = config.value.filter(|_| !is_secret(&config.name));
                (config.name, json!(value))
            });
            let partitions = topic.partitions.iter().map(|partition| {
                json!({"leader": partition.leader, "replicas": partition.replicas, "isr": partition.in_sync})
            });
            let of = json!({
                "partitions": partitions.collect::<Vec<_>>(),
                "configs": configs.collect::<Map<_, _>>(),
            });
            topics.insert(name.to_string(), of);
        }
        let groups = block_on(client.list_groups())?.into_iter();
        let groups = groups.map(
            |group| json!({"group": group.group, "state": group.state, "protocol": group.kind}),
        );
        let brokers = cluster.brokers.iter();
        let brokers = brokers.map(|(id, broker)| (id.to_string(), json!(broker.addr.to_string())));
        Ok(json!({
            "cluster": cluster.id,
            "controller": cluster.controller,
            "brokers": brokers.collect::<Map<_, _>>(),
            "topics": topics,
            "groups": groups.collect::<Vec<_>>(),
        }))
    }

    fn text(&self, path: &str) -> anyhow::Result<Value> {
        Ok(json!(self.operators.get(path)?.1))
    }

    pub(super) fn run(&self) -> anyhow::Result<()> {
        self.question.change(&self.output.to_string_lossy(), |_| {
            self.write().map(|()| true)
        })
    }

    fn write(&self) -> anyhow::Result<()> {
        let bundle = json!({
            "version": crate::version::version(),
            "cluster": either(self.cluster()),
            "ready": either(self.text("/readyz")),
            "metrics": either(self.text("/metrics")),
            "latency": either(self.operators.json("/v1/latency?percentile=50,99,99.9,100")),
            "latency_last_minute": either(self.operators.json("/v1/latency?last=60")),
            "slowest": either(self.operators.json("/v1/slow")),
            "connections": either(self.operators.json("/v1/connections")),
        });
        let text = serde_json::to_string_pretty(&bundle)? + "\n";
        std::fs::write(&self.output, text).with_context(|| self.output.display().to_string())?;
        let output = self.output.display();
        notice!(
            "wrote {output}; it contains topic, group and client names, but no records or secrets"
        );
        Ok(())
    }
}
