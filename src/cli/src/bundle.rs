//! `bundle`: writes diagnostics for a bug report to one file, without records or secrets.

use std::path::PathBuf;

use anyhow::Context;
use clap::Args;
use serde_json::{Map, Value, json};
use tailwater_client::block_on;
use tailwater_terminal::{Progress, notice};

use crate::admin_api::AdminApiClient;
use crate::output::ClusterArgs;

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
    admin_api: AdminApiClient,
    #[command(flatten)]
    cluster_args: ClusterArgs,
}

/// A configuration value is left out of the bundle if its key contains one of these words.
const SECRET: [&str; 6] = ["password", "secret", "jaas", "token", "credential", ".key"];

fn is_secret(name: &str) -> bool {
    let name = name.to_lowercase();
    SECRET.iter().any(|word| name.contains(word))
}

/// Returns the value, or an object that says why it is unavailable.
fn value_or_error(had: anyhow::Result<Value>) -> Value {
    had.unwrap_or_else(|error| json!({"missing": format!("{error:#}")}))
}

impl Bundle {
    fn cluster(&self, progress: &Progress) -> anyhow::Result<Value> {
        let mut client = self.cluster_args.target.connect()?;
        let cluster = block_on(client.describe(None))?;
        let mut topics = Map::new();
        for (name, topic) in &cluster.topics {
            progress.set_status(&format!(
                "topic {} of {}",
                topics.len() + 1,
                cluster.topics.len()
            ));
            let configs = block_on(client.configs(name))?.into_iter();
            let configs = configs.filter(|config| config.is_override).map(|config| {
                let value = config.value.filter(|_| !is_secret(&config.name));
                (config.name, json!(value))
            });
            let partitions = topic.partitions.iter().map(|partition| {
                json!({"leader": partition.leader, "replicas": partition.replicas, "isr": partition.isr})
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
        Ok(json!(self.admin_api.get(path)?.1))
    }

    pub(crate) fn run(&self) -> anyhow::Result<()> {
        self.cluster_args
            .change(&self.output.to_string_lossy(), |_| {
                self.write().map(|()| true)
            })
    }

    fn collect(&self) -> Value {
        const TEXTS: [(&str, &str); 2] = [("ready", "/readyz"), ("metrics", "/metrics")];
        const OBJECTS: [(&str, &str); 4] = [
            ("latency", "/v1/latency?percentile=50,99,99.9,100"),
            ("latency_last_minute", "/v1/latency?last=60"),
            ("slowest", "/v1/slow"),
            ("connections", "/v1/connections"),
        ];
        let progress = Progress::steps("collecting", (1 + TEXTS.len() + OBJECTS.len()) as u64);
        let mut bundle = json!({"version": tailwater_terminal::version()});
        let mut add = |name: &str, query: &dyn Fn() -> anyhow::Result<Value>| {
            progress.set_status(name);
            bundle[name] = value_or_error(query());
            progress.advance(1);
        };
        add("cluster", &|| self.cluster(&progress));
        for (name, path) in TEXTS {
            add(name, &|| self.text(path));
        }
        for (name, path) in OBJECTS {
            add(name, &|| self.admin_api.json(path));
        }
        bundle
    }

    fn write(&self) -> anyhow::Result<()> {
        let bundle = self.collect();
        let text = serde_json::to_string_pretty(&bundle)? + "\n";
        std::fs::write(&self.output, text).with_context(|| self.output.display().to_string())?;
        let output = self.output.display();
        notice!(
            "wrote {output}; it contains topic, group and client names, but no records or secrets"
        );
        Ok(())
    }
}
