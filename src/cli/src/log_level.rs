//! `log-level`: shows or changes the log levels of running brokers (KIP-412).

use anyhow::Context as _;
use clap::Args;
use serde_json::json;
use tailwater_client::{ConfigChange, ConfigResource, block_on};
use tailwater_settings::client::BlockingClient;
use tailwater_terminal::notice;
use tailwater_terminal::table::{Column, Row};

use crate::nodes::running_brokers;
use crate::output::ClusterArgs;

/// Arguments of `log-level`.
#[derive(Debug, Args)]
pub(crate) struct LogLevel {
    /// New level, which lasts until the broker restarts; `default` undoes a change
    #[arg(ignore_case = true, value_parser = ["off", "error", "warn", "info", "debug", "trace", "default"])]
    level: Option<String>,
    /// Logger, such as `tailwater_storage` [default: root when changing the level, otherwise all
    /// loggers]
    #[arg(long, value_name = "NAME")]
    logger: Option<String>,
    /// Broker ID [default: all running brokers]
    #[arg(long, value_name = "ID")]
    broker: Option<i32>,
    #[command(flatten)]
    cluster_args: ClusterArgs,
}

const COLUMNS: [Column; 3] = [
    Column("broker", "broker ID"),
    Column(
        "logger",
        "prefix of log targets; root applies to the targets without a level of their own",
    ),
    Column("level", "effective log level"),
];

impl LogLevel {
    pub(crate) fn run(&self) -> anyhow::Result<()> {
        self.cluster_args.show(&COLUMNS, |client| {
            let mut brokers = running_brokers(client)?;
            if let Some(wanted) = self.broker {
                brokers.retain(|id| *id == wanted);
                anyhow::ensure!(!brokers.is_empty(), "broker {wanted} is not running");
            } else {
                for id in block_on(client.fenced_brokers())?.keys() {
                    notice!("warning: skipping broker {id}, which is fenced");
                }
            }

            // Stop at the first broker that fails, and name the brokers that were already changed.
            let mut rows = Vec::new();
            for (done, id) in brokers.iter().enumerate() {
                let mut result = self.apply(client, *id);
                if done > 0 && self.level.is_some() {
                    result = result.with_context(|| {
                        format!("only the brokers {:?} were changed", &brokers[..done])
                    });
                }
                rows.extend(result?);
            }
            Ok(rows)
        })
    }

    /// Changes the level on one broker if a level was given, and returns the rows of the selected
    /// loggers.
    fn apply(&self, client: &mut BlockingClient, id: i32) -> anyhow::Result<Vec<Row>> {
        let resource = ConfigResource::BrokerLoggers(id);
        let mut logger = self.logger.as_deref();
        if let Some(level) = &self.level {
            let name = (*logger.get_or_insert("root")).to_owned();
            let change = if level.eq_ignore_ascii_case("default") {
                ConfigChange::Reset(name)
            } else {
                ConfigChange::Set(name, level.to_uppercase())
            };
            block_on(client.alter_resource_configs(&resource, &[change], false))?;
        }

        let mut levels = block_on(client.resource_configs(&resource))?;
        if let Some(logger) = logger {
            levels.retain(|name, _| name == logger);
            anyhow::ensure!(!levels.is_empty(), "broker {id} has no logger {logger}");
        }
        Ok(levels
            .into_iter()
            .map(|(name, level)| vec![json!(id), json!(name), json!(level.value)])
            .collect())
    }
}
