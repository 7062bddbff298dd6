//! `cdc verify`: requests a comparison of tables with their topics, and prints its results.

use std::num::NonZeroU32;
use std::time::Duration;

use anyhow::bail;
use clap::Args;
use serde_json::json;
use tailwater_analytics_api::{
    AnalyticsClient, JobKind, JobState, TableVerdict, VerifyRequest, VerifyStatus,
};
use tailwater_terminal::table::{Column, Row};
use tailwater_terminal::{Progress, notice, shell_word};

use super::Jobs;
use super::job_options::JobOptions;

const POLL_INTERVAL: Duration = Duration::from_millis(250);

const COLUMNS: [Column; 7] = [
    Column("table", "captured table"),
    Column(
        "result",
        "equal, differs, or the reason why the table was not compared",
    ),
    Column("equal", "rows that are the same in the table and its topic"),
    Column("different", "rows that have other values in the topic"),
    Column("missing", "rows that only the table has"),
    Column("extra", "rows that only the topic has"),
    Column(
        "unchecked",
        "rows that changed meanwhile, or that the topic no longer has in full",
    ),
];

#[derive(Debug, Args)]
pub(crate) struct VerifyArgs {
    /// Job name
    name: String,
    /// Tables to compare [default: all]
    #[arg(value_name = "SCHEMA.TABLE")]
    tables: Vec<String>,
    /// Limit on the rows that are read from the database
    #[arg(long, value_name = "COUNT", default_value = "10000")]
    rows_per_second: NonZeroU32,
    /// Stop a comparison that is still running
    #[arg(long, conflicts_with = "tables")]
    cancel: bool,
}

impl VerifyArgs {
    pub(super) fn run<O: JobOptions>(&self, command: &Jobs<O>) -> anyhow::Result<()> {
        if command.output.is_help() {
            return command.output.print(&COLUMNS, Vec::new());
        } else if O::KIND != JobKind::Cdc {
            bail!("only the tables of a `cdc` job have topics to compare them with");
        }

        let client = command.client()?;
        let number = self.request(&client)?;
        if self.cancel {
            notice!("cancelled the verification of {}", self.name);
            return Ok(());
        }

        let verification = self.wait(&client, number)?;
        let results = verification.results.iter();
        let rows = results.map(|(table, verdict)| row(table, verdict));
        command.output.print(&COLUMNS, rows.collect())?;
        self.conclude(&verification)
    }

    /// Stores the request in the job's settings, and returns its number.
    fn request(&self, client: &AnalyticsClient) -> anyhow::Result<u64> {
        let mut spec = client.job(JobKind::Cdc, &self.name)?.spec;
        let Some(cdc) = spec.capture_mut() else {
            bail!("{} reads no database", self.name);
        };

        let number = cdc.verify.as_ref().map_or(0, |request| request.number) + 1;
        let is_for_all = self.tables.is_empty() && !self.cancel;
        cdc.verify = Some(VerifyRequest {
            number,
            tables: (!is_for_all).then(|| self.tables.clone()),
            rows_per_second: self.rows_per_second,
        });
        client.alter_job(&spec)?;
        Ok(number)
    }

    fn wait(&self, client: &AnalyticsClient, number: u64) -> anyhow::Result<VerifyStatus> {
        let name = &self.name;
        let progress = Progress::waiting("verifying");
        loop {
            let status = client.job(JobKind::Cdc, name)?.status;
            let error = status.error.unwrap_or_default();
            match status.source.and_then(|source| source.verification) {
                Some(current) if current.number > number => {
                    bail!("another request has replaced this verification")
                }
                Some(current) if current.number == number => match &current.table {
                    Some(table) => progress.set_status(&format!("{table} {error}")),
                    None => return Ok(current),
                },
                _ => progress.set_status(&format!("{} {error}", status.state)),
            }

            match status.state {
                JobState::Failed => bail!("cdc {name} has failed: {error}"),
                JobState::Paused => bail!("cdc {name} is paused, and verifies when it is resumed"),
                _ => std::thread::sleep(POLL_INTERVAL),
            }
        }
    }

    /// Fails unless all tables are equal to their topics.
    fn conclude(&self, verification: &VerifyStatus) -> anyhow::Result<()> {
        let VerifyStatus {
            done_tables,
            failed_tables,
            results,
            ..
        } = verification;
        if *failed_tables == 0 {
            notice!("found no difference in {done_tables} of {done_tables} tables");
            return Ok(());
        }

        let differing = results.iter().filter(|(_, verdict)| verdict.differs());
        let names = Vec::from_iter(differing.map(|(table, _)| shell_word(table).to_string()));
        if names.is_empty() {
            let mut errors = results.iter();
            let first = errors.find_map(|(table, verdict)| Some((table, verdict.error.as_ref()?)));
            let example = first.map_or_default(|(table, error)| format!("; {table}: {error}"));
            bail!("{failed_tables} of {done_tables} tables could not be compared{example}");
        }
        bail!(
            "{failed_tables} of {done_tables} tables differ or could not be compared; unless \
             `tailwater cdc status` shows them as paused, read them again with `tailwater cdc snapshot {} {}`",
            shell_word(&self.name),
            names.join(" ")
        )
    }
}

fn row(table: &str, verdict: &TableVerdict) -> Row {
    let result = match &verdict.error {
        Some(error) => error,
        None if verdict.differs() => "differs",
        None => "equal",
    };
    vec![
        json!(table),
        json!(result),
        json!(verdict.equal),
        json!(verdict.different),
        json!(verdict.missing),
        json!(verdict.extra),
        json!(verdict.unchecked),
    ]
}
