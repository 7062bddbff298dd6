//! `bundle`: writes diagnostics for a bug report to one file, without records or secrets.
//!
//! The bundle is one JSON object whose parts come from each node's admin API and from the Kafka
//! protocol. A bundle is most needed when the cluster is unhealthy, so a part that cannot be
//! collected is listed under `missing`, and the other parts are still written.

use std::collections::BTreeMap;
use std::io::{self, IsTerminal as _, Write as _};
use std::path::PathBuf;

use anyhow::{Context, bail};
use clap::Args;
use serde_json::{Map, Value, json};
use tailwater_client::{ConfigResource, ConfigSource, Error, block_on};
use tailwater_metadata::error_code::SASL_AUTHENTICATION_FAILED;
use tailwater_settings::client::BlockingClient;
use tailwater_settings::secrets::redact;
use tailwater_terminal::{Progress, Usage, notice};

use crate::nodes::{Node, NodeArgs, Nodes, connect_with_short_timeouts, running_brokers};
use crate::output::ClusterArgs;
use crate::output_file::write_text;

/// Arguments of `bundle`.
#[derive(Debug, Args)]
pub(crate) struct Bundle {
    /// Output file, or - for standard output
    #[arg(
        short,
        long,
        value_name = "FILE",
        default_value = "tailwater-bundle.json"
    )]
    output: PathBuf,
    #[command(flatten)]
    node_args: NodeArgs,
    #[command(flatten)]
    cluster_args: ClusterArgs,
}

/// The parts of a bundle or of one node's entry, and why any are missing.
#[derive(Default)]
struct Parts {
    values: Map<String, Value>,
    /// The missing parts, each as `PART: REASON`.
    missing: Vec<String>,
}

impl Parts {
    /// Stores a part, or the reason why the part could not be collected.
    fn add(&mut self, name: &str, result: anyhow::Result<Value>) {
        match result {
            Ok(value) => {
                self.values.insert(name.to_owned(), value);
            }
            Err(error) => self.missing.push(format!("{name}: {}", describe(&error))),
        }
    }

    /// Collects the diagnostics of one node from its admin API.
    fn of_node(node: &Node) -> Self {
        const TEXTS: [(&str, &str); 2] = [("ready", "/readyz"), ("metrics", "/metrics")];
        const OBJECTS: [(&str, &str); 6] = [
            ("node", "/v1/node"),
            ("diagnostics", "/v1/diagnostics"),
            ("latency", "/v1/latency?percentile=50,99,99.9,100"),
            ("latency_last_minute", "/v1/latency?last=60"),
            ("slowest", "/v1/slow"),
            ("connections", "/v1/connections"),
        ];

        let mut parts = Self::default();
        for (name, path) in TEXTS {
            parts.add(
                name,
                node.api.get(path).map(|response| response.body.into()),
            );
        }
        for (name, path) in OBJECTS {
            parts.add(name, node.api.json(path));
        }
        parts
    }
}

/// Describes why a part is missing. If the brokers have rejected the credentials, the description
/// quotes only one broker, and the same one for every part.
fn describe(error: &anyhow::Error) -> String {
    let attempts = error.downcast_ref().into_iter().flat_map(Error::attempts);
    let rejections = attempts.filter(|attempt| attempt.code() == Some(SASL_AUTHENTICATION_FAILED));
    let rejection = rejections.map(Error::to_string).min();
    rejection.unwrap_or_else(|| format!("{error:#}"))
}

/// Joins the missing parts that have the same reason into one line: `quorum, groups: REASON`.
fn group_by_reason(missing: &[String]) -> Vec<String> {
    let mut parts_by_reason: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for entry in missing {
        let (part, reason) = entry.split_once(": ").unwrap_or(("nodes", entry));
        parts_by_reason.entry(reason).or_default().push(part);
    }

    let groups = parts_by_reason.into_iter();
    let lines = groups.map(|(reason, parts)| format!("{}: {reason}", parts.join(", ")));
    lines.collect()
}

impl Bundle {
    fn connect(&self) -> anyhow::Result<BlockingClient> {
        connect_with_short_timeouts(&self.cluster_args.target)
    }

    /// Returns the brokers, and each topic's partitions and configuration overrides.
    fn cluster(&self, progress: &Progress) -> anyhow::Result<Value> {
        let mut client = self.connect()?;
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
                let value = json!(
                    config
                        .value
                        .as_deref()
                        .map(|value| redact(&config.name, value))
                );
                (config.name, value)
            });

            let partitions = topic.partitions.iter().map(|partition| {
                json!({"leader": partition.leader, "replicas": partition.replicas, "isr": partition.isr})
            });
            let description = json!({
                "partitions": partitions.collect::<Vec<_>>(),
                "configs": configs.collect::<Map<_, _>>(),
            });
            topics.insert(name.to_string(), description);
        }

        let brokers = cluster.brokers.iter();
        let brokers = brokers.map(|(id, broker)| (id.to_string(), json!(broker.addr.to_string())));
        Ok(json!({
            "cluster": cluster.id,
            "controller": cluster.controller,
            "brokers": brokers.collect::<Map<_, _>>(),
            "topics": topics,
        }))
    }

    fn groups(&self) -> anyhow::Result<Value> {
        let groups = block_on(self.connect()?.list_groups())?;
        Ok(groups
            .iter()
            .map(
                |group| json!({"group": group.group, "state": group.state, "protocol": group.kind}),
            )
            .collect())
    }

    fn quorum(&self) -> anyhow::Result<Value> {
        let quorum = block_on(self.connect()?.quorum())?;
        let members = quorum.members.iter().map(|member| {
            json!({"id": member.id, "directory": member.directory, "voter": member.is_voter, "lag": member.lag})
        });
        let members: Value = members.collect();
        Ok(json!({"leader": quorum.leader, "epoch": quorum.epoch, "members": members}))
    }

    /// Returns the configuration that was set at run time, by broker ID.
    fn dynamic_configuration(&self, missing: &mut Vec<String>) -> anyhow::Result<Value> {
        let mut client = self.connect()?;
        let mut brokers = Map::new();
        for id in running_brokers(&mut client)? {
            let mut configs = match block_on(client.resource_configs(&ConfigResource::Broker(id))) {
                Ok(configs) => configs,
                Err(error) => {
                    missing.push(format!("dynamic configuration of broker {id}: {error}"));
                    continue;
                }
            };

            // Keep only the dynamic values, and redact the secrets among them.
            configs.retain(|_, config| {
                matches!(
                    config.source,
                    ConfigSource::Broker | ConfigSource::ClusterDefault
                )
            });
            let values = configs.iter().map(|(key, config)| {
                (key, config.value.as_deref().map(|value| redact(key, value)))
            });

            brokers.insert(id.to_string(), values.collect());
        }
        Ok(brokers.into())
    }

    /// Returns the nodes named on the command line, plus the nodes that can be discovered.
    /// Discovery does not find a node that is fenced or still starting.
    fn find_nodes(&self) -> anyhow::Result<Nodes> {
        let target = &self.cluster_args.target;
        let Some(named) = self.node_args.connect_named(target)? else {
            return Nodes::discover_or_local(target, None);
        };
        // An unreachable cluster is reported with the other parts.
        Ok(Nodes::discover(target, None, &named.found).unwrap_or(named))
    }

    /// Returns the diagnostics of every node by name, and adds the reasons for any gaps to
    /// `missing`.
    fn nodes(&self, missing: &mut Vec<String>) -> anyhow::Result<Value> {
        let all = self
            .find_nodes()?
            .query(|node| Ok((node.name(), Parts::of_node(node))))?;
        missing.extend(all.missing);

        let mut nodes = Map::new();
        for (name, parts) in all.found {
            missing.extend(parts.missing.iter().map(|part| format!("{name} {part}")));
            nodes.insert(name, parts.values.into());
        }
        Ok(nodes.into())
    }

    /// Writes the bundle. With a JSON format, `change` also prints a row that names the file and
    /// says that it was changed (`true`).
    pub(crate) fn run(&self) -> anyhow::Result<()> {
        if self.writes_to_stdout() && !self.cluster_args.output.is_help() {
            if io::stdout().is_terminal() {
                bail!(Usage(
                    "standard output is a terminal: redirect it to a file, and run `kubectl exec` \
                     or `docker exec` without -t"
                        .to_owned()
                ));
            }
            // Standard output must hold nothing but the bundle, so print no row in any format.
            return self.write();
        }

        self.cluster_args
            .change(&self.output.to_string_lossy(), |_| {
                self.write().map(|()| true)
            })
    }

    fn writes_to_stdout(&self) -> bool {
        self.output.as_os_str() == "-"
    }

    /// Writes the bundle's text to its destination, and returns a name for that destination.
    fn save(&self, text: &str) -> anyhow::Result<String> {
        if self.writes_to_stdout() {
            let mut stdout = io::stdout().lock();
            stdout.write_all(text.as_bytes())?;
            stdout.flush()?;
            return Ok("the bundle to standard output".to_owned());
        }

        let path = self.output.display();
        write_text(&self.output, text).with_context(|| {
            format!(
                "cannot write {path} (choose another file with -o, or standard output with -o -)"
            )
        })?;
        Ok(path.to_string())
    }

    /// Collects every part. The progress bar has one step for each of the five parts that need
    /// requests.
    fn collect(&self) -> Parts {
        let progress = Progress::steps("collecting", 5);
        let mut bundle = Parts::default();
        bundle.add("version", Ok(tailwater_terminal::version().into()));
        let nodes = self.nodes(&mut bundle.missing);
        let configuration = self.dynamic_configuration(&mut bundle.missing);

        let mut add = |name, result| {
            bundle.add(name, result);
            progress.advance(1);
        };
        add("nodes", nodes);
        add("quorum", self.quorum());
        add("groups", self.groups());
        add("dynamic_configuration", configuration);
        add("cluster", self.cluster(&progress));
        bundle
    }

    /// Writes the parts that could be collected, and then fails if any part is missing.
    fn write(&self) -> anyhow::Result<()> {
        let Parts {
            values: mut bundle,
            missing,
        } = self.collect();
        if !missing.is_empty() {
            bundle.insert("missing".to_owned(), json!(missing));
        }

        let text = serde_json::to_string_pretty(&bundle)? + "\n";
        let output = self.save(&text)?;
        notice!("wrote {output}; it contains logs, addresses and names, but no records or secrets");

        for line in group_by_reason(&missing) {
            notice!("missing: {line}");
        }
        anyhow::ensure!(
            missing.is_empty(),
            "the bundle is incomplete: see the missing parts above"
        );
        Ok(())
    }
}
