//! The subcommands that manage any long-running task of the analytics service: `create`, `list`,
//! `status`, `alter`, `pause`, `resume` and `delete`.
//!
//! - A *job* is such a task. It *commits* when it stores its output together with its position in
//!   its input.
//! - A *sink* is a job that writes topics to a table.
//! - A *view* is a job that keeps the result of a query up to date.
//! - A *capture* (CDC) is a job that copies a database's changes to topics.
//! - A *pipeline* is a job that passes records from a source through steps to an output.
//!
//! [`Jobs`] is generic over a [`JobOptions`] type, which supplies the flags and the extra
//! subcommands of one kind of job. Each subcommand calls the analytics service over HTTP. `--wait`
//! polls the job's status in [`catch_up`].

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::io::{IsTerminal as _, Write as _};
use std::time::Duration;

use anyhow::bail;
use clap::{Args, Subcommand};
use serde_json::json;
use tailwater_analytics_api::{
    AnalyticsClient, Job, JobKind, JobSettings, JobSpec, JobState, PartitionProgress,
    RebuildStatus, ResumeRequest, setting_text,
};
use tailwater_settings::client::Target;
use tailwater_terminal::table::{self, Column, Row};
use tailwater_terminal::{Progress, counted, notice, one_line, shell_word};

use super::job_options::{JobOptions, merge};
use super::{AnalyticsArgs, format_time};
use crate::dry_run::Execute;
use crate::output::Output;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How many times a command polls a job that it has just changed, while the job is starting. That
/// lets the command report errors such as an unreachable catalog.
const STARTUP_POLLS_MAX: usize = 12;

/// Arguments of the command for one kind of job.
#[derive(Debug, Args)]
pub(crate) struct Jobs<O: JobOptions> {
    #[command(subcommand)]
    action: Action<O>,
    #[command(flatten, next_help_heading = "Connection and output")]
    service: AnalyticsArgs,
    #[command(flatten)]
    pub(super) output: Output,
    #[command(flatten)]
    pub(super) target: Target,
    #[arg(skip)]
    source_warnings: SourceWarnings,
}

#[derive(Debug, Subcommand)]
enum Action<O: JobOptions> {
    /// Create a job, which runs in the analytics service with your permissions
    Create {
        /// Job name
        name: String,
        #[command(flatten)]
        immutable: O::Immutable,
        #[command(flatten)]
        options: O,
        /// Wait until the current records of the source are committed
        #[arg(long)]
        wait: bool,
    },
    /// List the jobs with their state and lag
    List,
    /// Show a job's settings, its last error and its progress in each partition
    #[command(alias = "describe")]
    Status {
        /// Job name
        name: String,
        /// First wait until the current records of the source are committed
        #[arg(long)]
        wait: bool,
    },
    /// Change the given settings, which also restarts a failed job. An empty value removes a
    /// setting
    ///
    /// To change a setting that only `create` has, delete the job and create it again.
    Alter {
        /// Job name
        name: String,
        #[command(flatten)]
        options: O,
    },
    /// Stop a job until it is resumed
    #[command(alias = "stop")]
    Pause {
        /// Job name
        name: String,
    },
    /// Continue a paused or failed job
    #[command(alias = "start")]
    Resume {
        /// Job name
        name: String,
        /// Accept the loss of records that were deleted or replaced so far, and dismiss the warning
        /// about an unverified position
        #[arg(long)]
        skip_deleted: bool,
    },
    /// Delete a job. Its output is kept, except for a view's topic. A capture loses its replication
    /// slot, and a pipeline loses its undelivered records
    Delete {
        /// Job name
        name: String,
        #[command(flatten)]
        execute: Execute,
    },
    #[command(flatten)]
    Own(O::Action),
}

const COLUMNS: [Column; 26] = [
    Column("name", "job name"),
    Column("topic", "topic that the job reads"),
    Column("state", "starting, running, retrying, paused or failed"),
    Column(
        "lag",
        "offsets, or bytes of a database's log, that are not committed yet",
    ),
    Column("written", "records committed to the output"),
    Column(
        "rejected",
        "records skipped or sent to the dead-letter topic",
    ),
    Column("owner", "principal that created the job"),
    Column("output", "what the job writes"),
    Column("error", "why the job is retrying or has failed"),
    Column(
        "warning",
        "most recent notable event, such as a rejected record or a skipped range",
    ),
    Column(
        "overflowed",
        "written records with a value in the column _overflow",
    ),
    Column(
        "late",
        "records that a view has left out, because they were behind its watermark",
    ),
    Column("watermark", "event time before which a view drops state"),
    Column(
        "idle_partitions",
        "partitions that the watermark does not wait for",
    ),
    Column("state_bytes", "size of a view's local state"),
    Column("bytes_rewritten", "size of the files that a sink rewrote"),
    Column(
        "retained_bytes",
        "size of the log that the database retains for a capture",
    ),
    Column("slot", "replication slot of a capture"),
    Column("snapshot", "progress of a capture's snapshot"),
    Column(
        "diverged_tables",
        "captured tables that may differ from their topics",
    ),
    Column(
        "paused_tables",
        "diverged tables whose changes are not captured",
    ),
    Column("last_commit", "time of the last commit"),
    Column(
        "instance",
        "service instance that runs the job, or each of its tasks",
    ),
    Column("settings", "object with the keys that `apply` uses"),
    Column(
        "partitions",
        "array of objects with a partition, a committed_offset and an end_offset",
    ),
    Column(
        "source_warnings",
        "array of warnings about a database and its tables",
    ),
];
/// The number of leading columns in the table of `list`, and in the summary of `status`.
const LIST_COLUMNS: usize = 8;
const SUMMARY_COLUMNS: usize = 23;

/// Returns a job's row of [`COLUMNS`]. Cells that do not apply to the kind of job are null.
fn row(job: &Job) -> Row {
    let Job { spec, status, .. } = job;
    let source = status.source.as_ref();

    // A job that reads a database reports its lag in bytes of the log, unless it lags in offsets.
    let lag = match source {
        Some(source) if status.lag() == 0 => json!(source.lag_bytes()),
        _ => json!(status.known_lag()),
    };

    vec![
        json!(spec.name),
        json!((!spec.topic.is_empty()).then_some(&spec.topic)),
        json!(status.state),
        lag,
        json!(status.records_written),
        json!(status.records_rejected),
        json!(job.owner),
        json!(spec.output_summary()),
        json!(status.error),
        json!(status.warning),
        json!((!spec.kind().is_processor()).then_some(status.records_overflowed)),
        json!((spec.kind() == JobKind::View).then_some(status.records_late)),
        json!(status.watermark_ms.map(format_time)),
        json!(status.idle_partitions),
        json!(status.state_bytes),
        json!((spec.kind() == JobKind::Sink).then_some(status.bytes_rewritten)),
        json!(source.and_then(|source| source.retained_bytes)),
        json!(
            source
                .map(|source| &source.slot)
                .filter(|slot| !slot.is_empty())
        ),
        json!(source.and_then(|source| Some(source.snapshot.as_ref()?.to_string()))),
        json!(source.map(|source| source.diverged_tables)),
        json!(source.map(|source| source.paused_tables)),
        json!(status.last_commit_ms.map(format_time)),
        json!(instances(job)),
        json!(spec.settings()),
        json!(status.partitions),
        json!(source.map(|source| &source.warnings)),
    ]
}

/// Returns the URL of a job's instance, or those of its tasks with commas between them.
fn instances(job: &Job) -> Option<String> {
    if job.task_instances.is_empty() {
        return job.instance.clone();
    }
    let urls = job.task_instances.iter();
    Some(Vec::from_iter(urls.map(|url| url.as_deref().unwrap_or("-"))).join(","))
}

impl<O: JobOptions> Jobs<O> {
    /// Runs the subcommand. `run_own` runs the subcommands that only this kind of job has.
    pub(crate) fn run(
        &self,
        run_own: impl FnOnce(&O::Action) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let kind = O::KIND;
        match &self.action {
            Action::Own(action) => run_own(action),
            Action::List | Action::Status { .. } if self.output.is_help() => {
                self.output.print(&COLUMNS, Vec::new())
            }
            Action::List => self.list(&self.client()?.jobs(kind)?),
            Action::Status { name, wait: true } => {
                let warnings = &self.source_warnings;
                self.status(&catch_up(
                    &self.client()?,
                    kind,
                    name,
                    Vec::new(),
                    warnings,
                )?)
            }
            Action::Status { name, .. } => self.status(&self.client()?.job(kind, name)?),
            Action::Create {
                name,
                immutable,
                options,
                wait,
            } => self.create(name, immutable, options, *wait),
            Action::Alter { name, options } => self.change(name, "altered", |client| {
                let old = client.job(kind, name)?;
                let mut settings = old.spec.settings();
                merge(&mut settings, options)?;
                let new = client.alter_job(&JobSpec::from_settings(kind, name, settings)?)?;
                O::explain(&old, Some(&new));
                Ok(new)
            }),
            Action::Pause { name } => {
                self.change(name, "paused", |client| Ok(client.pause_job(kind, name)?))
            }
            Action::Resume { name, skip_deleted } => self.change(name, "resumed", |client| {
                Ok(client.resume_job(
                    kind,
                    name,
                    ResumeRequest {
                        skip_deleted: *skip_deleted,
                    },
                )?)
            }),
            Action::Delete { name, execute } => {
                self.output.change(name, || self.delete(name, *execute))
            }
        }
    }

    /// Creates a job, and with `wait` waits until the job has committed its source's current
    /// records.
    fn create(
        &self,
        name: &str,
        immutable: &O::Immutable,
        options: &O,
        wait: bool,
    ) -> anyhow::Result<()> {
        let kind = O::KIND;

        // Wait only for the records that exist at creation. Records that arrive after the job has
        // started would wait for a whole commit interval.
        let mut backlog = Vec::new();
        self.change(name, "created", |client| {
            let mut settings = JobSettings::new();
            merge(&mut settings, immutable)?;
            merge(&mut settings, options)?;
            let job = client.create_job(&JobSpec::from_settings(kind, name, settings)?)?;
            backlog.clone_from(&job.status.partitions);
            warn_of_state(&job);
            Ok(job)
        })?;

        if wait && !self.output.is_help() {
            let job = catch_up(&self.client()?, kind, name, backlog, &self.source_warnings)?;
            warn_of_error(&job);
            if kind == JobKind::Sink
                && let Some(warning) = &job.status.warning
            {
                notice!("warning: {name}: {warning}");
            }
        }
        Ok(())
    }

    /// Deletes a job, or only describes the deletion in a dry run. Returns whether the job was
    /// deleted.
    fn delete(&self, name: &str, execute: Execute) -> anyhow::Result<bool> {
        let kind = O::KIND;
        let client = self.client()?;
        let old = client.job(kind, name)?;
        let also = match &old.spec.connector {
            Some(connector) => format!(" and its connector {}", connector.name),
            None => String::new(),
        };

        if !execute.is_confirmed() {
            let output = match kind {
                JobKind::View | JobKind::Index => "with its output",
                _ => "but keep its output",
            };
            notice!("would delete {kind} {name}{also}, {output}");
            notice!("a new job could not continue from its position");
            return Ok(false);
        }

        client.delete_job(kind, name)?;
        notice!("deleted {kind} {name}{also}");
        O::explain(&old, None);
        Ok(true)
    }

    pub(super) fn client(&self) -> anyhow::Result<AnalyticsClient> {
        self.service.client(&self.target)
    }

    /// Applies `change` to a job, and reports it with the verb `done`, such as "created".
    pub(super) fn change(
        &self,
        name: &str,
        done: &str,
        change: impl FnOnce(&AnalyticsClient) -> anyhow::Result<Job>,
    ) -> anyhow::Result<()> {
        self.output.change(name, || {
            let client = self.client()?;

            // If a database must be prepared first, the error has SQL statements for that. Print
            // them to standard output, unless that output must be JSON.
            let mut job = change(&client).map_err(|error| match O::KIND {
                JobKind::Cdc | JobKind::Pipeline if !self.output.is_non_default() => {
                    super::cdc::print_statements(error)
                }
                _ => error,
            })?;
            notice!("{done} {} {name}", O::KIND);

            // Wait briefly for the job to start, so that an immediate failure is reported here.
            for _ in 0..STARTUP_POLLS_MAX {
                if job.status.state != JobState::Starting {
                    break;
                }
                std::thread::sleep(POLL_INTERVAL);
                let Ok(current) = client.job(O::KIND, name) else {
                    break;
                };
                job = current;
            }

            self.source_warnings.print(&job);
            warn_of_error(&job);
            Ok(true)
        })
    }

    fn list(&self, jobs: &[Job]) -> anyhow::Result<()> {
        if self.output.is_non_default() {
            return self.output.print(&COLUMNS, jobs.iter().map(row).collect());
        }

        let rows = jobs.iter().map(|job| row(job)[..LIST_COLUMNS].to_vec());
        self.output
            .print(&COLUMNS[..LIST_COLUMNS], rows.collect())?;

        // The table has no columns for warnings and errors, so print them below it.
        for job in jobs {
            self.source_warnings.print(job);
        }
        for job in jobs {
            if matches!(O::KIND, JobKind::Pipeline | JobKind::Sink)
                && let Some(warning) = &job.status.warning
            {
                notice!("warning: {}: {warning}", job.spec.name);
            }
        }
        for job in jobs {
            warn_of_error(job);
        }
        Ok(())
    }

    /// Prints a job's summary, its settings, and its progress in each partition.
    fn status(&self, job: &Job) -> anyhow::Result<()> {
        self.source_warnings.print(job);
        warn_of_rebuild(job);
        warn_of_state(job);
        if self.output.is_non_default() {
            return self.output.print(&COLUMNS, vec![row(job)]);
        }

        let summary = COLUMNS.into_iter().zip(row(job)).take(SUMMARY_COLUMNS);
        let (columns, values): (Vec<_>, Vec<_>) =
            summary.filter(|(_, value)| !value.is_null()).unzip();
        let mut out = std::io::stdout();
        writeln!(out, "{}\nsettings:", table::block(&columns, &values))?;
        for (key, value) in job.spec.settings() {
            writeln!(out, "  {key}: {}", one_line(&setting_text(&value)))?;
        }

        // A capture reads a database, so it has no partitions to show.
        if O::KIND == JobKind::Cdc {
            return Ok(());
        }
        writeln!(out)?;
        let columns =
            ["partition", "committed_offset", "end_offset", "lag"].map(|name| Column(name, ""));
        let rows = job.status.partitions.iter().map(|partition| {
            vec![
                match partition.topic {
                    Some(_) => json!(partition.name()),
                    None => json!(partition.partition),
                },
                json!(partition.committed_offset),
                json!(partition.end_offset),
                json!(partition.lag()),
            ]
        });
        self.output.print(&columns, rows.collect())
    }
}

/// The warnings about databases that a command has printed. A command that waits sees each warning
/// in many responses, and prints it once.
#[derive(Debug, Default)]
struct SourceWarnings(RefCell<BTreeSet<String>>);

impl SourceWarnings {
    /// Prints the new warnings about the database that a job reads, if it reads one.
    fn print(&self, job: &Job) {
        self.print_containing(job, "");
    }

    /// Prints the new warnings that contain `phrase`.
    fn print_containing(&self, job: &Job, phrase: &str) {
        for warning in job.status.source.iter().flat_map(|source| &source.warnings) {
            let line = format!("warning: {}: {warning}", job.spec.name);
            if warning.contains(phrase) && self.0.borrow_mut().insert(line.clone()) {
                notice!("{line}");
            }
        }
    }
}

/// Prints the parts of a view's state that grow for as long as records arrive.
fn warn_of_state(job: &Job) {
    for state in &job.status.unbounded_state {
        notice!("warning: {} has unbounded state: {state}", job.spec.name);
    }
}

/// Prints a job's error, and the number of records that it has left out for being late.
fn warn_of_error(job: &Job) {
    if job.status.records_late > 0 {
        notice!(
            "warning: {} has left out {}",
            job.spec.name,
            counted(job.status.records_late, "late record")
        );
    }
    if let Some(error) = &job.status.error {
        notice!("warning: {} ({}): {error}", job.spec.name, job.status.state);
    }
    warn_of_rebuild(job);
}

/// Says if a view does not have the rows of the query in its settings.
fn warn_of_rebuild(job: &Job) {
    let name = &job.spec.name;
    match &job.status.rebuild {
        Some(RebuildStatus::Running) => {
            notice!("{name} is being rebuilt, and has its previous rows until that is done");
        }
        Some(RebuildStatus::Failed(reason)) => {
            notice!(
                "warning: {name} keeps its previous query, because the new one has failed: {reason}"
            );
        }
        None => {}
    }
}

/// Polls a job until it has committed the end offsets in `goal`, or the current end offsets if
/// `goal` is empty. A job that reads a database must also finish its snapshot and reach the current
/// end of the database's log. Fails if the job or one of its tables fails or is paused.
fn catch_up(
    client: &AnalyticsClient,
    kind: JobKind,
    name: &str,
    mut goal: Vec<PartitionProgress>,
    warnings: &SourceWarnings,
) -> anyhow::Result<Job> {
    let progress = match kind {
        JobKind::Cdc => Progress::steps("capturing", 1),
        _ => Progress::waiting("waiting for a commit"),
    };

    // `log_goal` is the end of the database's log when it is first reported. A pipeline needs a
    // second goal, because its results wait in a buffer topic before they reach its output.
    let mut log_goal = None;
    let mut needs_second_goal = kind == JobKind::Pipeline;
    // A terminal shows errors in the progress line. Without a terminal, print the first error once.
    let mut has_shown_error = std::io::stderr().is_terminal();

    loop {
        let job = client.job(kind, name)?;
        let status = &job.status;
        if goal.is_empty() {
            goal.clone_from(&status.partitions);
        }

        if let Some(RebuildStatus::Failed(reason)) = &status.rebuild
            && status.state == JobState::Running
        {
            bail!(
                "{kind} {name} keeps its previous query, because the new one has failed: {reason}"
            );
        }

        let mut is_reached = has_committed(&job, &goal) && status.rebuild.is_none();
        let mut activity = format!("lag {}", status.lag());

        // For a database source, the snapshot must be over and the position must have reached the
        // goal in the database's log. A capture reads no partitions, so only these conditions count
        // for it.
        if let Some(source) = &status.source {
            // Say why a snapshot is held up, since the wait could otherwise go on without a reason.
            warnings.print_containing(&job, "the snapshot of ");
            log_goal = log_goal.or(source.end_position);
            is_reached = (is_reached || kind == JobKind::Cdc)
                && source.snapshot.is_none()
                && log_goal.is_some()
                && source.position >= log_goal;
            activity = match &source.snapshot {
                Some(snapshot) => {
                    progress.set_total(snapshot.estimated_rows.max(1));
                    progress.set_position(snapshot.rows);
                    snapshot.to_string()
                }
                None => "reading the log".to_owned(),
            };
        }

        let error = status.error.as_deref().unwrap_or_default();
        match status.state {
            // The pipeline has read its source up to the goal, but the results may still be in its
            // buffer topic. Clear the goal once. The next poll then takes the current end offsets,
            // including the buffer's, as the second goal.
            JobState::Running if is_reached && needs_second_goal => {
                needs_second_goal = false;
                goal.clear();
            }
            JobState::Running if is_reached => return check_tables(job, warnings),
            JobState::Failed => bail!("{kind} {name} has failed: {error}"),
            JobState::Paused => bail!(
                "{kind} {name} is paused: run `tailwater {} resume {}`",
                kind.plural(),
                shell_word(name)
            ),
            JobState::Retrying if status.has_failed_table => {
                bail!("{kind} {name} has stopped a table, and continues with the others: {error}")
            }
            JobState::Retrying if !has_shown_error => {
                notice!("waiting while {kind} {name} retries: {error}");
                has_shown_error = true;
            }
            state => progress.set_status(&format!("{state}, {activity} {error}")),
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Fails if a job that has reached the end of a database's log has left out a paused table.
fn check_tables(job: Job, warnings: &SourceWarnings) -> anyhow::Result<Job> {
    let source = job.status.source.as_ref();
    let Some(source) = source.filter(|source| source.paused_tables > 0) else {
        return Ok(job);
    };

    warnings.print_containing(&job, " is paused: ");
    bail!(
        "{} {} is running, and has caught up except for {}",
        job.spec.kind(),
        job.spec.name,
        tailwater_terminal::counted(source.paused_tables, "paused table")
    )
}

/// Returns whether a job has committed the end offset of every partition in `goal`.
fn has_committed(job: &Job, goal: &[PartitionProgress]) -> bool {
    let committed: BTreeMap<_, _> = job
        .status
        .partitions
        .iter()
        .map(|partition| (partition.name(), partition.committed_offset))
        .collect();

    // A job with one topic must report its partitions first. A pattern may match no topic at all.
    if committed.is_empty() && !job.spec.has_several_topics() {
        return false;
    }

    // A partition that is no longer reported is done, because its topic may have been deleted.
    goal.iter().all(|goal| {
        committed
            .get(&goal.name())
            .is_none_or(|offset| *offset >= goal.end_offset)
    })
}
