//! `apply`: makes a cluster's topics, configurations, ACLs, quotas, links, schemas and jobs match a YAML file.
//!
//! The command parses the file (`file`, `spec`), reads the cluster (`state`) and computes the changes (`plan`). It
//! changes nothing unless all of them pass its own checks (`data_loss`, `lockout`) and the cluster's validation.

mod change;
mod connectors;
mod data_loss;
mod export;
mod file;
mod jobs;
mod links;
mod location;
mod lockout;
mod plan;
mod schemas;
mod spec;
mod state;

use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use clap::{Args, Subcommand};
use serde_json::json;
use tailwater_analytics_api::{AnalyticsClient, AnalyticsError, JobKind};
use tailwater_client::{Error, block_on};
use tailwater_schema::RegistryError;
use tailwater_settings::client::BlockingClient;
use tailwater_terminal::table::Column;
use tailwater_terminal::{TerminalSafe, Usage, counted, notice, one_line};

use self::change::{Action, Change};
use self::plan::Plan;
use self::spec::{Problem, Spec};
use self::state::ClusterState;
use super::analytics::AnalyticsArgs;
use super::output::ClusterArgs;
use super::registry::RegistryArgs;

/// The most problems that are listed. Finding the line of each parses the file again.
const PROBLEMS_SHOWN_MAX: usize = 20;
/// How long to wait for the brokers to report the applied changes.
const PROPAGATION_TIMEOUT: Duration = Duration::from_secs(10);
const PROPAGATION_POLL: Duration = Duration::from_millis(100);

const REQUEST_TIMED_OUT: i16 = 7;
const TOPIC_AUTHORIZATION_FAILED: i16 = 29;
const CLUSTER_AUTHORIZATION_FAILED: i16 = 31;
const INVALID_REQUEST: i16 = 42;

/// Arguments of `apply`.
#[derive(Debug, Args)]
#[command(subcommand_negates_reqs = true, args_conflicts_with_subcommands = true)]
pub(crate) struct Apply {
    #[command(subcommand)]
    export: Option<Export>,
    /// YAML file with topics, brokers, acls, quotas, links, schemas and jobs, or - for standard input
    #[arg(short, long = "file", value_name = "FILE", required = true)]
    filename: Option<PathBuf>,
    /// Only show and validate the changes. Exits with 4 if there are any
    #[arg(long, alias = "dry-run")]
    diff: bool,
    /// Also remove what the file's sections do not list. Internal topics and secrets are never removed
    #[arg(long)]
    prune: bool,
    /// Allow changes that delete topics, ACLs, subjects or jobs, lower retention or the minimum compaction lag, or change a cleanup policy
    #[arg(long)]
    allow_destructive: bool,
    /// Allow ACL changes that may take away your own permission to change ACLs
    #[arg(long)]
    allow_lockout: bool,
    #[command(flatten)]
    registry: RegistryArgs,
    #[command(flatten)]
    analytics: AnalyticsArgs,
    #[command(flatten)]
    cluster_args: ClusterArgs,
}

#[derive(Debug, Subcommand)]
enum Export {
    /// Print the cluster's topics, broker configurations, ACLs, quotas, links, schemas and jobs as a file for `apply`, without secrets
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
        "topic, broker, ACL, quota entity, link, subject, job or connector",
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

    fn parse(&self, directory: &Path) -> Result<Spec, Usage> {
        let file = file::parse(&self.text).map_err(|error| {
            Usage(format!(
                "{}: {error}; `tailwater apply export` shows the format",
                self.name
            ))
        })?;
        Spec::new(file, directory).map_err(|problems| Usage(self.describe(&problems)))
    }
}

/// Checks the text of a file without a cluster.
pub(crate) fn validate(name: &str, text: String) -> Result<(), Usage> {
    let name = name.to_owned();
    Source { name, text }.parse(Path::new("")).map(drop)
}

impl Apply {
    pub(super) fn run(&self) -> anyhow::Result<()> {
        if self.export.is_some() {
            if self.cluster_args.has_non_default_format() {
                return Err(
                    Usage("`apply export` prints only YAML: omit --format".to_owned()).into(),
                );
            }
            let target = &self.cluster_args.target;
            let registry = self.registry.client_if_known(target)?;
            let is_named = self.registry.url().named().is_some();
            let service = self.analytics.client_if_known(target)?;
            if let Some(service) = &service {
                self.analytics.verify(service, target)?;
            }
            let has_service = self.analytics.url().named().is_some();
            let jobs = export::job_sections(service.as_ref(), has_service)?;
            let connectors = connectors::export(service.as_ref(), has_service)?;
            return export::run(
                &mut target.connect()?,
                registry.as_ref(),
                is_named,
                jobs,
                connectors,
            );
        }
        let source = self.read()?;
        let directory = self.filename.as_deref().and_then(Path::parent);
        let spec = source.parse(directory.unwrap_or(Path::new("")))?;
        let Some((mut client, mut plan)) = self.show_plan(&spec)? else {
            return Ok(());
        };
        if self.prune && spec.brokers.is_some() {
            state::warn_of_fenced_brokers(&mut client)?;
        }
        self.check(&mut client, &mut plan)?;
        if !plan.problems.is_empty() {
            bail!("{}", source.describe(&plan.problems));
        }
        let count = counted(plan.changes.len(), "change");
        if plan.changes.is_empty() {
            notice!("the cluster matches {}, nothing was changed", source.name);
        } else if self.diff {
            return Err(Differs(count).into());
        } else {
            execute(&mut client, &plan.changes)?;
            self.wait_until_visible(&mut client, &spec);
            notice!("applied {count}");
        }
        Ok(())
    }

    fn read(&self) -> anyhow::Result<Source> {
        let path = self.filename.as_deref().context("clap requires --file")?;
        let (name, text) = match path.as_os_str() == "-" {
            true => (
                "stdin".to_owned(),
                std::io::read_to_string(std::io::stdin()),
            ),
            false => (path.display().to_string(), std::fs::read_to_string(path)),
        };
        let text = text.map_err(|error| Usage(format!("cannot read {name}: {error}")))?;
        Ok(Source { name, text })
    }

    /// Returns the analytics service, which must belong to the cluster even if that is only the default.
    fn service(&self) -> anyhow::Result<AnalyticsClient> {
        let service = self.analytics.client(&self.cluster_args.target)?;
        self.analytics.verify(&service, &self.cluster_args.target)?;
        Ok(service)
    }

    fn plan(&self, client: &mut BlockingClient, spec: &Spec) -> anyhow::Result<Plan> {
        let state = ClusterState::read(client, Some(spec))?;
        let caller = lockout::caller(&self.cluster_args.target.config()?);
        let mut plan = Plan::new(spec, &state, self.prune, caller.as_deref());
        if let Some(desired) = &spec.links {
            links::plan(client, desired, self.prune, &mut plan)?;
        }
        if self.prune && spec.topics.is_some() {
            let mirrors = links::mirrors(client)?;
            plan.changes.retain(
                |it| !matches!(&it.action, Action::DeleteTopic(name) if mirrors.contains(name)),
            );
        }
        if let Some(subjects) = &spec.schemas {
            let registry = self.registry.client(&self.cluster_args.target)?;
            // Schemas come first, so that they exist when a topic begins to require them.
            plan.changes
                .splice(..0, schemas::plan(&registry, subjects, self.prune)?);
        }
        for (kind, specs) in &spec.jobs {
            jobs::plan(&self.service()?, *kind, specs, self.prune, &mut plan)?;
        }
        if let Some(entries) = &spec.connectors {
            connectors::plan(&self.service()?, entries, self.prune, &mut plan)?;
        }
        jobs::order(&mut plan.changes);
        // A view's topic is deleted only with the view. Without the service, the plan shows it as any other deletion.
        if plan
            .changes
            .iter()
            .any(|it| matches!(it.action, Action::DeleteTopic(_)))
            && let Some(service) = self.analytics.client_if_known(&self.cluster_args.target)?
            && let Ok(Some(views)) = jobs::export(&service, JobKind::View)
        {
            plan.changes.retain(
                |it| !matches!(&it.action, Action::DeleteTopic(name) if views.contains_key(name)),
            );
        }
        Ok(plan)
    }

    /// Connects, and computes and prints the plan. Returns `None` with `--format help`.
    fn show_plan(&self, spec: &Spec) -> anyhow::Result<Option<(BlockingClient, Plan)>> {
        if self.cluster_args.has_non_default_format() {
            let mut plan = None;
            let client = self.cluster_args.query(&COLUMNS, |client| {
                let changes = plan.insert(self.plan(client, spec)?).changes.iter();
                let rows = changes.map(|it| {
                    vec![
                        json!(it.verb()),
                        json!(it.resource()),
                        json!(it.details),
                        json!(it.destructive),
                    ]
                });
                Ok(rows.collect())
            });
            return Ok(client.map_err(unapplied)?.zip(plan));
        }
        let mut client = self.cluster_args.target.connect()?;
        let plan = self.plan(&mut client, spec)?;
        let mut out = TerminalSafe::stdout(std::io::stdout().lock());
        for line in plan.changes.iter().flat_map(Change::diff_lines) {
            writeln!(out, "{}", one_line(&line)).map_err(|error| unapplied(error.into()))?;
        }
        Ok(Some((client, plan)))
    }

    /// Adds a problem for each change that is not allowed, or that the cluster would reject.
    fn check(&self, client: &mut BlockingClient, plan: &mut Plan) -> anyhow::Result<()> {
        let mut unvalidated = 0;
        let changes_acls =
            |it: &Change| matches!(it.action, Action::AddAcl(_) | Action::RemoveAcl(_));
        if !self.diff
            && plan.changes.iter().any(changes_acls)
            && !block_on(client.may_alter_cluster())?
        {
            let message = "changing ACLs needs the ALTER permission on the cluster".to_owned();
            plan.problems.push(Problem::new(&["acls"], message));
        }
        for change in &plan.changes {
            if let Some(reason) = change.destructive.filter(|_| !self.allow_destructive) {
                let message =
                    format!("{change}: {reason}; add --allow-destructive if that is intended");
                plan.problems.push(change.problem(message));
            }
            let Err(error) = change.send(client, true) else {
                continue;
            };
            match rejection_code(&error) {
                // A pipeline may compare with credentials that can only read.
                Some(TOPIC_AUTHORIZATION_FAILED | CLUSTER_AUTHORIZATION_FAILED) if self.diff => {
                    unvalidated += 1
                }
                Some(_) => plan.problems.push(change.problem(error.to_string())),
                None => {
                    return Err(error).context("cannot validate the changes, nothing was changed");
                }
            }
        }
        if unvalidated > 0 {
            notice!(
                "warning: this user may not make or validate {}",
                counted(unvalidated, "change")
            );
        }
        if !self.allow_lockout {
            plan.problems.extend(plan.lockout.take());
        }
        Ok(())
    }

    /// Waits until the cluster reports the applied state. Kafka's brokers learn of a change after it is acknowledged.
    fn wait_until_visible(&self, client: &mut BlockingClient, spec: &Spec) {
        let deadline = Instant::now() + PROPAGATION_TIMEOUT;
        loop {
            let difference = match self.plan(client, spec) {
                Ok(plan) if plan.changes.is_empty() => return,
                Ok(plan) => format!("it still needs this change: {}", plan.changes[0]),
                Err(error) => format!("{error:#}"),
            };
            if Instant::now() >= deadline {
                notice!(
                    "warning: cannot confirm that the cluster now matches the file: {difference}"
                );
                return;
            }
            std::thread::sleep(PROPAGATION_POLL);
        }
    }
}

/// Returns Kafka's error code, or the closest one for a service's error, if a change was rejected.
fn rejection_code(error: &anyhow::Error) -> Option<i16> {
    if let Some(AnalyticsError::Rejected { status: ..500, .. }) = error.downcast_ref() {
        return Some(INVALID_REQUEST);
    }
    match error.downcast_ref() {
        Some(RegistryError::Rejected { status: 403, .. }) => Some(TOPIC_AUTHORIZATION_FAILED),
        Some(RegistryError::Rejected { status: ..500, .. }) => Some(INVALID_REQUEST),
        _ => error.downcast_ref::<Error>()?.code(),
    }
}

/// Keeps a closed output pipe from counting as success, as it does for commands that only print.
fn unapplied(error: anyhow::Error) -> anyhow::Error {
    match super::is_closed_pipe(&error) {
        true => anyhow::anyhow!("standard output was closed, nothing was changed"),
        false => error,
    }
}

/// Applies the changes in order and reports each one. Stops at the first failure.
fn execute(client: &mut BlockingClient, changes: &[Change]) -> anyhow::Result<()> {
    for (index, change) in changes.iter().enumerate() {
        let Err(error) = change.send(client, false) else {
            notice!("applied: {change}");
            continue;
        };
        let is_rejected = match error.downcast_ref::<Error>() {
            Some(error) => {
                matches!(error, Error::Broker(_)) && error.code() != Some(REQUEST_TIMED_OUT)
            }
            None => rejection_code(&error).is_some(),
        };
        match is_rejected {
            true => notice!("failed: {change}"),
            false => notice!("outcome unknown: {change}"),
        }
        for skipped in &changes[index + 1..] {
            notice!("not applied: {skipped}");
        }
        let all = counted(changes.len(), "change");
        return Err(error).context(format!(
            "stopped after applying {index} of {all}; apply the file again to continue"
        ));
    }
    Ok(())
}
