//! `apply`: makes a cluster match a YAML file. The command compares the two, checks all of the
//! changes that are needed, and only then makes them. The file may list topics, configurations,
//! users, ACLs, quotas, schemas, links and jobs.
//!
//! - A *link* mirrors topics from another cluster.
//! - A *job* is a long-running task of the analytics service.
//! - The *plan* is the ordered list of changes.
//! - A *lockout* is a change after which the user could no longer change ACLs or log in.
//!
//! The command parses the file (`file`, `spec`), reads the cluster (`state`) and computes the
//! changes (`plan`). It changes nothing unless all of the changes pass its own checks (for data
//! loss and lockouts) and the cluster's validation. The module `reconciler` runs these steps, both for this
//! command and for the HTTP API (`remote`).

mod change;
mod connectors;
mod export;
mod file;
mod jobs;
mod links;
mod location;
mod lockout;
mod origin;
mod plan;
mod reconciler;
mod remote;
mod schemas;
mod spec;
mod state;
mod users;

use std::io::Write as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail};
use clap::{Args, Subcommand};
use serde_json::json;
use tailwater_analytics_api::AnalyticsClient;
use tailwater_apply_api::{ApplyOptions, ChangeOutcome};
use tailwater_schema::RegistryClient;
use tailwater_settings::client::BlockingClient;
use tailwater_terminal::table::Column;
use tailwater_terminal::{TerminalSafe, Usage, counted, notice, one_line};

use self::change::Change;
use self::origin::Origin;
use self::plan::Plan;
use self::reconciler::{Reconciler, Services};
pub use self::remote::{apply_remote_file, apply_within};
use self::spec::{Problem, Spec};
pub use self::state::ApplyScope;
use super::analytics::AnalyticsArgs;
use super::output::ClusterArgs;
use super::registry::RegistryArgs;

/// The most problems that are listed. The limit exists because finding each problem's line parses
/// the file again.
const PROBLEMS_SHOWN_MAX: usize = 20;

/// Arguments of `apply`.
#[derive(Debug, Args)]
#[command(subcommand_negates_reqs = true, args_conflicts_with_subcommands = true)]
pub(crate) struct Apply {
    #[command(subcommand)]
    export: Option<Export>,
    /// YAML file with topics, brokers, users, acls, quotas, links, schemas and jobs, or - for
    /// standard input
    #[arg(short, long = "file", value_name = "FILE", required = true)]
    filename: Option<PathBuf>,
    /// Only show and validate the changes. Exits with 4 if there are any
    #[arg(long, alias = "dry-run")]
    diff: bool,
    /// Also remove what the file's sections do not list. Internal topics, protected topics and
    /// secrets are never removed
    #[arg(long)]
    prune: bool,
    /// Allow changes that delete topics, users, ACLs, subjects or jobs, and configuration changes
    /// that delete records, such as a lower retention
    #[arg(long)]
    allow_destructive: bool,
    /// Allow changes that delete your own user, or may take away your permission to change ACLs
    #[arg(long)]
    allow_lockout: bool,
    /// Reject a file that refers to this host's files or environment variables, or to a broker's
    /// files
    #[arg(long)]
    untrusted: bool,
    #[command(flatten)]
    registry: RegistryArgs,
    #[command(flatten)]
    analytics: AnalyticsArgs,
    #[command(flatten)]
    cluster_args: ClusterArgs,
}

#[derive(Debug, Subcommand)]
enum Export {
    /// Print the cluster's topics, broker configurations, users, ACLs, quotas, links, schemas and
    /// jobs as a file for `apply`, without secrets
    Export,
}

/// The result of `--diff` when the cluster does not match the file.
#[derive(Debug, thiserror::Error)]
#[error("{0} to apply; nothing was changed")]
pub(super) struct Differs(String);

const COLUMNS: [Column; 4] = [
    Column("action", "create, update or delete"),
    Column(
        "resource",
        "topic, broker, user, ACL, quota entity, link, subject, job or connector",
    ),
    Column("changes", "the values that change"),
    Column(
        "destructive",
        "the reason why the change needs --allow-destructive",
    ),
];

/// The name and contents of the file.
struct Source {
    name: String,
    text: String,
}

impl Source {
    /// Formats problems as a list, each with its line in the file.
    fn describe(&self, problems: &[Problem]) -> String {
        let mut text = format!(
            "{}, nothing was changed:",
            counted(problems.len(), "problem")
        );
        for Problem { path, message } in problems.iter().take(PROBLEMS_SHOWN_MAX) {
            text += &match location::line_of(&self.text, path) {
                Some(line) => format!("\n{}:{line}: {message}", self.name),
                None => format!("\n{message}"),
            };
        }
        if problems.len() > PROBLEMS_SHOWN_MAX {
            text += &format!("\nand {} more", problems.len() - PROBLEMS_SHOWN_MAX);
        }
        text
    }

    fn parse(&self, origin: Origin<'_>) -> Result<Spec, Usage> {
        let file = file::parse(&self.text).map_err(|error| {
            Usage(format!(
                "{}: {error}; `tailwater apply export` shows the format",
                self.name
            ))
        })?;
        Spec::new(file, origin).map_err(|problems| Usage(self.describe(&problems)))
    }
}

/// Checks the text of a file that is meant for another host, without contacting a cluster.
pub(crate) fn validate(name: &str, text: String) -> Result<(), Usage> {
    let name = name.to_owned();
    Source { name, text }
        .parse(Origin::WITHOUT_SECRETS)
        .map(drop)
}

impl Apply {
    pub(super) fn run(&self) -> anyhow::Result<()> {
        if self.export.is_some() {
            return self.export();
        }

        // Parse the file. An untrusted file is treated like one from a remote caller, so it cannot
        // refer to this host's files or environment variables.
        let source = self.read()?;
        let directory = self.filename.as_deref().and_then(Path::parent);
        let origin = if self.untrusted {
            Origin::WITHOUT_SECRETS
        } else {
            Origin::Local(directory.unwrap_or(Path::new("")))
        };
        let spec = source.parse(origin)?;

        // Compute and print the plan, and validate all of its changes before applying any.
        let reconciler = Reconciler {
            spec: &spec,
            options: self.options(),
            scope: &ApplyScope::Cluster,
            caller: lockout::caller(&self.cluster_args.target.config()?),
            services: self,
        };
        let Some((mut client, mut plan)) = self.show_plan(&reconciler)? else {
            return Ok(());
        };
        for warning in reconciler.check(&mut client, &mut plan)? {
            notice!("warning: {warning}");
        }
        if !plan.problems.is_empty() {
            bail!("{}", source.describe(&plan.problems));
        }

        let count = counted(plan.changes.len(), "change");
        if plan.changes.is_empty() {
            notice!("the cluster matches {}, nothing was changed", source.name);
        } else if self.diff {
            return Err(Differs(count).into());
        } else {
            reconciler::execute(&mut client, &plan.changes, |index, outcome| {
                print_outcome(&plan.changes[index], outcome)
            })?;
            if let Some(warning) = reconciler.wait_until_visible(&mut client) {
                notice!("warning: {warning}");
            }
            notice!("applied {count}");
        }
        Ok(())
    }

    /// Runs `apply export`.
    fn export(&self) -> anyhow::Result<()> {
        if self.cluster_args.output.is_help() {
            let message = "`apply export` has no columns to describe: it prints a file for \
                           `apply`, as YAML or JSON";
            return Err(Usage(message.to_owned()).into());
        }

        // The registry and the analytics service may only be assumed to run on this host. Their
        // errors fail the export only if the user has named their URL.
        let target = &self.cluster_args.target;
        let registry = self.registry.client_if_known(target)?;
        let is_registry_named = self.registry.url().named(target)?.is_some();

        let service = self.analytics.client_if_known(target)?;
        if let Some(service) = &service {
            self.analytics.verify(service, target)?;
        }
        let is_service_named = self.analytics.url().named(target)?.is_some();
        let jobs = export::job_sections(service.as_ref(), is_service_named)?;
        let connectors = connectors::export(service.as_ref(), is_service_named)?;

        export::run(
            &mut target.connect()?,
            registry.as_ref(),
            is_registry_named,
            jobs,
            connectors,
            self.cluster_args.has_non_default_format(),
        )
    }

    fn options(&self) -> ApplyOptions {
        ApplyOptions {
            diff: self.diff,
            prune: self.prune,
            allow_destructive: self.allow_destructive,
            allow_lockout: self.allow_lockout,
        }
    }

    fn read(&self) -> anyhow::Result<Source> {
        let path = self.filename.as_deref().context("clap requires --file")?;
        let (name, text) = if path.as_os_str() == "-" {
            (
                "stdin".to_owned(),
                std::io::read_to_string(std::io::stdin()),
            )
        } else {
            (path.display().to_string(), std::fs::read_to_string(path))
        };
        let text = text.map_err(|error| Usage(format!("cannot read {name}: {error}")))?;
        Ok(Source { name, text })
    }

    /// Connects, and computes and prints the plan. Returns `None` with `--format help`.
    fn show_plan(
        &self,
        reconciler: &Reconciler<'_>,
    ) -> anyhow::Result<Option<(BlockingClient, Plan)>> {
        if self.cluster_args.has_non_default_format() {
            let mut plan = None;
            let client = self.cluster_args.query(&COLUMNS, |client| {
                let changes = plan.insert(reconciler.plan(client)?).changes.iter();
                let rows = changes.map(|change| {
                    vec![
                        json!(change.verb()),
                        json!(change.resource()),
                        json!(change.details),
                        json!(change.destructive),
                    ]
                });
                Ok(rows.collect())
            });
            return Ok(client.map_err(unapplied)?.zip(plan));
        }

        let mut client = self.cluster_args.target.connect()?;
        let plan = reconciler.plan(&mut client)?;
        let mut out = TerminalSafe::stdout(std::io::stdout().lock());
        for line in plan.changes.iter().flat_map(Change::diff_lines) {
            writeln!(out, "{}", one_line(&line)).map_err(|error| unapplied(error.into()))?;
        }
        Ok(Some((client, plan)))
    }
}

impl Services for Apply {
    fn registry(&self) -> anyhow::Result<RegistryClient> {
        self.registry.client(&self.cluster_args.target)
    }

    /// Returns the service after verifying that it belongs to the cluster, even if the cluster was
    /// selected only by default.
    fn analytics(&self) -> anyhow::Result<AnalyticsClient> {
        let service = self.analytics.client(&self.cluster_args.target)?;
        self.analytics.verify(&service, &self.cluster_args.target)?;
        Ok(service)
    }

    fn analytics_if_known(&self) -> anyhow::Result<Option<AnalyticsClient>> {
        self.analytics.client_if_known(&self.cluster_args.target)
    }
}

/// Turns a closed output pipe into a failure. Other commands exit with 0 when their reader, such as
/// `head`, closes the pipe. Here that would hide that no change was applied.
fn unapplied(error: anyhow::Error) -> anyhow::Error {
    if super::is_closed_pipe(&error) {
        anyhow::anyhow!("standard output was closed, nothing was changed")
    } else {
        error
    }
}

fn print_outcome(change: &Change, outcome: ChangeOutcome) {
    match outcome {
        ChangeOutcome::Applied => notice!("applied: {change}"),
        ChangeOutcome::Failed => notice!("failed: {change}"),
        ChangeOutcome::Unknown => notice!("outcome unknown: {change}"),
        ChangeOutcome::NotApplied => notice!("not applied: {change}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_name_the_key_of_a_wrongly_typed_value() {
        for (text, expected) in [
            (
                "sinks:\n  a:\n    delta: /d\n    topic: 5",
                "f:4: sink a: in `topic`: invalid type: integer `5`",
            ),
            (
                "sinks:\n  a:\n    topic: t\n    compact: maybe\n    delta: /d",
                "f:4: sink a: in `compact`: invalid type: string",
            ),
            (
                "transforms:\n  a:\n    input: t\n    tasks: many",
                "f:4: transform a: in `tasks`: invalid type: string",
            ),
            (
                "indexes:\n  a:\n    topic: t\n    vectors.model: [m]",
                "f:4: index a: in `vectors.model`: invalid type: sequence",
            ),
            (
                "pipelines:\n  a:\n    source: {topics: 5}",
                "f:3: pipeline a: in `source`: invalid type: integer",
            ),
            (
                "sinks:\n  a:\n    topic: t\n    detla: /d",
                "f:4: sink a: unknown field `detla`",
            ),
            (
                "pipelines:\n  a:\n    steps: []",
                "f:2: pipeline a: missing field `source`",
            ),
            ("users: {a: {password: 1234}}", "user a: in `password`"),
            ("users: {a: {iterations: x}}", "user a: in `iterations`"),
        ] {
            let Usage(message) = validate("f", text.to_owned()).unwrap_err();
            assert!(message.contains(expected), "{message}");
        }
    }
}
