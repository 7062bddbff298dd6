//! `connectors`: manages connectors through Kafka Connect's REST API, which the analytics service
//! implements.
//!
//! The service runs a *built-in* connector itself. It forwards the requests for any other connector
//! to a Kafka Connect cluster. The command treats both kinds alike.

use std::io::Write as _;
use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use serde_json::{Value, json};
use tailwater_analytics_api::{
    AnalyticsClient, CONNECTOR_CLASS, Connector, ConnectorConfig, ConnectorRequest, ConnectorScope,
    TargetState, connector_config,
};
use tailwater_settings::client::Target;
use tailwater_settings::properties;
use tailwater_terminal::table::{Column, Row};
use tailwater_terminal::{TerminalSafe, Usage, notice, one_line};

use super::AnalyticsArgs;
use crate::dry_run::Execute;
use crate::output::Output;

/// Arguments of `connectors`.
#[derive(Debug, Args)]
pub(crate) struct Connectors {
    #[command(subcommand)]
    action: Action,
    #[command(flatten, next_help_heading = "Connection and output")]
    service: AnalyticsArgs,
    #[command(flatten)]
    output: Output,
    #[command(flatten)]
    target: Target,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// List the available connector classes, or the properties of one class
    #[command(alias = "plugins")]
    Classes {
        /// Class whose properties to list
        #[arg(conflicts_with = "built_in")]
        class: Option<String>,
        #[command(flatten)]
        scope: Scope,
    },
    /// Create a connector
    Create {
        /// Connector name
        name: String,
        /// Properties, which override those in the file
        #[arg(value_name = "KEY=VALUE")]
        properties: Vec<String>,
        /// Connector class, such as tailwater.PostgresSource
        #[arg(long)]
        class: Option<String>,
        /// File with the properties, as Kafka Connect's JSON or as Java properties
        #[arg(short, long, value_name = "FILE")]
        file: Option<PathBuf>,
    },
    /// List the connectors. A connector with a failed task is shown as failed
    List(Scope),
    /// Show a connector's properties, its tasks and their errors
    #[command(alias = "describe")]
    Status(Named),
    /// Change the given properties. An empty value removes a property
    Alter {
        /// Connector name
        name: String,
        /// Properties
        #[arg(value_name = "KEY=VALUE", required = true)]
        properties: Vec<String>,
    },
    /// Suspend a connector's tasks
    Pause(Named),
    /// Shut down a connector's tasks
    Stop(Named),
    /// Continue a paused or stopped connector
    Resume(Named),
    /// Restart a connector and its tasks
    Restart {
        /// Connector name
        name: String,
        /// Restart only what has failed
        #[arg(long)]
        only_failed: bool,
    },
    /// Delete a connector. A built-in connector loses its position in its source
    Delete {
        /// Connector name
        name: String,
        #[command(flatten)]
        execute: Execute,
    },
}

#[derive(Debug, Args)]
struct Named {
    /// Connector name
    name: String,
}

#[derive(Debug, Args)]
struct Scope {
    /// List only what is built in, without contacting the Kafka Connect cluster
    #[arg(long)]
    built_in: bool,
}

impl Scope {
    fn get(&self) -> ConnectorScope {
        if self.built_in {
            ConnectorScope::BuiltIn
        } else {
            ConnectorScope::All
        }
    }
}

const COLUMNS: [Column; 8] = [
    Column("name", "connector name"),
    Column("type", "source or sink"),
    Column("class", "connector class"),
    Column(
        "state",
        "running, no-tasks, unassigned, restarting, paused, stopped, or failed if any task has \
         failed",
    ),
    Column("tasks", "number of tasks"),
    Column("error", "root cause of a failure, or a warning"),
    Column("config", "object with the properties, without secrets"),
    Column(
        "instances",
        "array with the id, state, worker_id and trace of the connector and of each task",
    ),
];
/// The number of leading columns that the table format shows.
const TABLE_COLUMNS: usize = 6;
const CLASS_COLUMNS: [Column; 3] = [
    Column("class", "value for connector.class"),
    Column("type", "source or sink"),
    Column("version", "version of the class"),
];
const PROPERTY_COLUMNS: [Column; 4] = [
    Column("name", "property name"),
    Column("required", "whether the property must be set"),
    Column("default", "value if it is not set"),
    Column("description", "what the property means"),
];

fn row(name: &str, Connector { info, status }: &Connector) -> Row {
    vec![
        json!(name),
        json!(info.direction),
        json!(info.class()),
        json!(status.summary()),
        json!(status.tasks.len()),
        json!(status.error()),
        json!(info.config),
        json!(Vec::from_iter(status.instances())),
    ]
}

impl Connectors {
    pub(crate) fn run(&self) -> anyhow::Result<()> {
        use ConnectorRequest as R;

        // Build the request. The read-only subcommands return early.
        let (name, done, request) = match &self.action {
            Action::Classes { class, scope } => return self.classes(class.as_deref(), scope.get()),
            Action::List(scope) => return self.list(scope.get()),
            Action::Status(Named { name }) => return self.status(name),
            Action::Create {
                name,
                properties,
                class,
                file,
            } => {
                let mut config = match file {
                    Some(path) => read_config(path)?,
                    None => ConnectorConfig::default(),
                };
                if let Some(class) = class {
                    config.insert(CONNECTOR_CLASS.to_owned(), class.clone());
                }
                config.extend(parse_pairs(properties)?);
                (name, "created", R::Create(config))
            }
            Action::Alter { name, properties } => {
                let changes = parse_pairs(properties)?
                    .into_iter()
                    .map(|(key, value)| (key, (!value.is_empty()).then_some(value)));
                (name, "altered", R::Patch(changes.collect()))
            }
            Action::Pause(Named { name }) => (name, "paused", R::SetState(TargetState::Paused)),
            Action::Stop(Named { name }) => (name, "stopped", R::SetState(TargetState::Stopped)),
            Action::Resume(Named { name }) => (name, "resumed", R::SetState(TargetState::Running)),
            &Action::Restart {
                ref name,
                only_failed,
            } => (name, "restarted", R::Restart { only_failed }),
            Action::Delete { name, .. } => (name, "deleted", R::Delete),
        };

        self.output.change(name, || {
            let client = self.service.client(&self.target)?;
            if let Action::Delete { execute, .. } = self.action
                && !execute.is_confirmed()
            {
                // This fails if the connector does not exist.
                client.connector_info(name)?;
                notice!("would delete connector {name}");
                return Ok(false);
            }

            // If a database must be prepared first, the error has SQL statements for that. Print
            // them to standard output, unless that output must be JSON.
            client.change_connector(name, &request).map_err(|error| {
                if self.output.is_non_default() {
                    error.into()
                } else {
                    super::cdc::print_statements(error.into())
                }
            })?;
            notice!("{done} connector {name}");
            Ok(true)
        })
    }

    /// Connects to the service, computes the rows and prints as many cells as there are `columns`.
    fn print(
        &self,
        columns: &[Column],
        rows: impl FnOnce(AnalyticsClient) -> anyhow::Result<Vec<Row>>,
    ) -> anyhow::Result<()> {
        let mut rows = if self.output.is_help() {
            Vec::new()
        } else {
            rows(self.service.client(&self.target)?)?
        };
        for row in &mut rows {
            row.truncate(columns.len());
        }
        self.output.print(columns, rows)
    }

    fn classes(&self, class: Option<&str>, scope: ConnectorScope) -> anyhow::Result<()> {
        match class {
            None => self.print(&CLASS_COLUMNS, |client| {
                let all = client.connector_plugins(scope)?.into_iter();
                Ok(all
                    .map(|plugin| {
                        vec![
                            json!(plugin.class),
                            json!(plugin.direction),
                            json!(plugin.version),
                        ]
                    })
                    .collect())
            }),
            Some(class) => self.print(&PROPERTY_COLUMNS, |client| {
                let all = client.connector_properties(class)?.into_iter();
                Ok(all
                    .map(|property| {
                        vec![
                            json!(property.name),
                            json!(property.required),
                            json!(property.default_value),
                            json!(property.documentation),
                        ]
                    })
                    .collect())
            }),
        }
    }

    fn list(&self, scope: ConnectorScope) -> anyhow::Result<()> {
        let count = if self.output.is_non_default() {
            COLUMNS.len()
        } else {
            TABLE_COLUMNS
        };
        self.print(&COLUMNS[..count], |client| {
            Ok(client
                .connectors(scope)?
                .iter()
                .map(|(name, connector)| row(name, connector))
                .collect())
        })
    }

    fn status(&self, name: &str) -> anyhow::Result<()> {
        if self.output.is_non_default() {
            return self.print(&COLUMNS, |client| {
                Ok(vec![row(name, &client.connector(name)?)])
            });
        }

        let Connector { info, status } = self.service.client(&self.target)?.connector(name)?;
        let mut out = TerminalSafe::stdout(std::io::stdout().lock());
        writeln!(out, "state: {}\n", status.summary())?;
        for (key, value) in &info.config {
            writeln!(out, "{}", one_line(&format!("{key}={value}")))?;
        }

        // Print the connector and each task, with the stack trace of any failure.
        writeln!(out)?;
        for instance in status.instances() {
            writeln!(
                out,
                "{}: {} {}",
                instance.label(),
                instance.state.to_lowercase(),
                instance.worker_id
            )?;
            for line in instance.trace.iter().flat_map(|trace| trace.lines()) {
                writeln!(out, "  {line}")?;
            }
        }
        Ok(())
    }
}

/// Parses `KEY=VALUE` arguments. An error names the argument by its position, not by its text.
fn parse_pairs(pairs: &[String]) -> Result<ConnectorConfig, Usage> {
    let pairs = pairs
        .iter()
        .enumerate()
        .map(|(index, pair)| match pair.split_once('=') {
            Some((key, value)) => Ok((key.to_owned(), value.to_owned())),
            None => Err(Usage(format!(
                "property number {} is not KEY=VALUE",
                index + 1
            ))),
        });
    pairs.collect()
}

/// Reads a connector's properties from a file. The file may hold the JSON body of a create request,
/// only that body's `config` object, or the properties of a standalone worker.
fn read_config(path: &Path) -> Result<ConnectorConfig, Usage> {
    let read = || -> anyhow::Result<ConnectorConfig> {
        let text = std::fs::read_to_string(path)?;
        if !text.trim_start().starts_with('{') {
            return Ok(properties::parse(&text)?
                .into_iter()
                .map(|property| (property.key, property.value))
                .collect());
        }

        let json: Value = serde_json::from_str(&text)?;
        if json.get("initial_state").is_some() {
            anyhow::bail!("only the REST API supports initial_state");
        }
        Ok(connector_config(json.get("config").unwrap_or(&json))?)
    };
    read().map_err(|error| Usage(format!("cannot read {}: {error}", path.display())))
}
