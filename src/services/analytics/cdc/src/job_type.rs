//! The creation, status and deletion of captures.

use std::time::Duration;

use async_trait::async_trait;
use tailwater_analytics_api::{
    ALL_TABLES, CdcSpec, ChangeEncoding, ErrorPolicy, Job, JobKind, JobOutput, JobSpec, RuleError,
    SourceStatus, StartPosition, TableRules, is_pattern,
};
use tailwater_jobs::{JobError, Prepared, Processor, ProcessorContext, ProcessorType, Secrets};
use tailwater_service::{Budget, Caller, ServiceError};
use uuid::Uuid;

use crate::format::ColumnSettings;
use crate::postgres::{self, Database};
use crate::verify::VerifiedCapture;
use crate::{Result, mysql};

/// The threads that may wait for databases, in all and for one job.
const REQUESTS_MAX: usize = 32;
const REQUESTS_PER_JOB_MAX: usize = 2;

/// The job type `cdc`.
pub struct Captures {
    secrets: Secrets,
    has_registry: bool,
    requests: Budget,
}

pub(crate) fn settings(spec: &JobSpec) -> &CdcSpec {
    let JobOutput::Cdc(settings) = &spec.output else {
        unreachable!("the runtime passes only jobs of this kind")
    };
    settings
}

/// Returns the tables for which `spec` requests a snapshot that the `old` settings did not.
pub(crate) fn requested_tables<'a>(spec: &'a JobSpec, old: Option<&JobSpec>) -> Vec<&'a str> {
    let Some(old) = old else {
        return Vec::new();
    };

    let mut tables = Vec::new();
    for (name, count) in &settings(spec).snapshots {
        if name != ALL_TABLES && settings(old).snapshots.get(name) < Some(count) {
            tables.push(name.as_str());
        }
    }
    tables
}

/// Opens a capture in its worker.
///
/// # Errors
/// A secret cannot be read, or the database is unavailable.
pub fn open(context: &ProcessorContext) -> Result<Box<dyn Processor>> {
    let cdc = settings(&context.setup.spec);
    let capture: Box<dyn Processor> = match cdc.mysql {
        Some(_) => Box::new(mysql::Capture::new(context)?),
        None => Box::new(postgres::Capture::new(context)?),
    };
    Ok(match cdc.verify.clone() {
        Some(request) => Box::new(VerifiedCapture::new(capture, context, request)),
        None => capture,
    })
}

fn prepare(spec: &JobSpec, old: Option<&JobSpec>, secrets: &Secrets) -> Result<()> {
    let cdc = settings(spec);
    match cdc.mysql {
        Some(_) => mysql::prepare(&mysql::endpoints(cdc, secrets)?, spec, old),
        None => postgres::prepare(&Database::new(cdc, secrets)?, spec, old),
    }
}

/// Completes `status` with the current end and size of the database's log.
pub(crate) fn refreshed(
    cdc: &CdcSpec,
    secrets: &Secrets,
    mut status: SourceStatus,
) -> Result<SourceStatus> {
    if cdc.mysql.is_some() {
        mysql::log_status(&mysql::endpoints(cdc, secrets)?, &mut status)?;
    } else {
        let log = postgres::log_status(&mut Database::new(cdc, secrets)?.connect()?, &status.slot)?;
        status.end_position = Some(log.end_lsn);
        status.retained_bytes = log.retained_bytes;
        status.warnings.extend(log.warning());
    }
    Ok(status)
}

/// Rejects a rule that would hide nothing, because it names a column of no captured table.
fn check_column_names(cdc: &CdcSpec, tables: &TableRules) -> Result<()> {
    let masked = cdc.mask_columns.iter().map(|rule| &rule.columns);
    for entry in cdc.exclude_columns.iter().chain(masked) {
        // Any part of a name can have dots of its own.
        let mut table_ends = entry.match_indices('.').skip(1);
        if !is_pattern(entry) && !table_ends.any(|(end, _)| tables.selects(&entry[..end])) {
            return Err(JobError::Invalid(format!(
                "column {entry} belongs to no captured table: name it as SCHEMA.TABLE.COLUMN, or \
                 remove its rule"
            )));
        }
    }
    Ok(())
}

/// Carries the requests for snapshots and for a verification over to a job's new settings.
fn keep_requests(new: &mut CdcSpec, old: &CdcSpec) {
    if new.verify.is_none() {
        new.verify.clone_from(&old.verify);
    }
    for (table, &old_count) in &old.snapshots {
        let count = new.snapshots.entry(table.clone()).or_default();
        *count = old_count.max(*count);
    }
}

fn is_slot_name(name: &str) -> bool {
    let is_legal = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'_';
    (1..=63).contains(&name.len()) && name.bytes().all(is_legal)
}

impl Captures {
    /// Creates the job type. Avro needs a schema registry.
    #[must_use]
    pub fn new(secrets: Secrets, has_registry: bool) -> Self {
        Self {
            secrets,
            has_registry,
            requests: Budget::new(REQUESTS_MAX).with_owner_max(REQUESTS_PER_JOB_MAX),
        }
    }

    async fn with_database<T: Send + 'static>(
        &self,
        spec: &JobSpec,
        work: impl FnOnce(&JobSpec, &Secrets) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let permit = self.requests.acquire(&spec.name, 1).await;
        let spec = spec.clone();
        let secrets = self.secrets.clone();
        let task = tokio::task::spawn_blocking(move || {
            let _permit = permit;
            work(&spec, &secrets)
        });
        task.await.map_err(|_| ServiceError::Internal)?
    }

    fn check(&self, spec: &JobSpec) -> Result<()> {
        let cdc = settings(spec);
        let invalid = |error: RuleError| JobError::Invalid(error.to_string());
        check_column_names(cdc, &TableRules::new(&spec.name, cdc).map_err(invalid)?)?;
        ColumnSettings::new(cdc, &self.secrets).map_err(JobError::into_rejection)?;

        let has_schema = |table: &String| table.contains('.') || is_pattern(table);
        let reason = if !spec.topic.is_empty() || spec.start != StartPosition::Earliest {
            "a capture has neither `topic` nor `start`"
        } else if spec.on_error == ErrorPolicy::DeadLetter {
            "a capture has no dead letters: use the error policy stop or skip"
        } else if cdc.postgres.is_some() == cdc.mysql.is_some() {
            "a capture needs either `postgres` or `mysql`"
        } else if cdc.keep_slot && cdc.mysql.is_some() {
            "`keep_slot` is only for PostgreSQL"
        } else if cdc.ignore_cascades && cdc.postgres.is_some() {
            "`ignore_cascades` is only for MySQL and MariaDB"
        } else if cdc.mysql.is_some()
            && (cdc.slot.is_some() || cdc.publication.is_some() || cdc.fixed_publication)
        {
            "`slot`, `publication` and `fixed_publication` are only for PostgreSQL"
        } else if !cdc.slot.as_deref().is_none_or(is_slot_name) {
            "the name of a slot must have 1 to 63 lower-case letters, digits and '_'"
        } else if cdc.tables.is_empty() || !cdc.tables.iter().all(has_schema) {
            "name each table with its schema, such as public.orders, or in MySQL with its database"
        } else if cdc.encoding == ChangeEncoding::Avro && !self.has_registry {
            "the encoding avro needs a schema registry, and this service has none"
        } else {
            return Ok(());
        };
        Err(JobError::Invalid(reason.to_owned()))
    }
}

#[async_trait]
impl ProcessorType for Captures {
    fn kind(&self) -> JobKind {
        JobKind::Cdc
    }

    fn cpu_time_max(&self) -> Duration {
        Duration::from_secs(120)
    }

    async fn prepare(
        &self,
        spec: &mut JobSpec,
        old: Option<&JobSpec>,
        _: &Caller,
    ) -> Result<Prepared> {
        self.check(spec)?;
        if let Some(old) = old
            && let JobOutput::Cdc(new) = &mut spec.output
        {
            keep_requests(new, settings(old));
        }

        // Setting `keep_slot` must be possible when the database is gone.
        let only_keeps_slot = old.is_some_and(|old| {
            let mut expected = settings(old).clone();
            expected.keep_slot = true;
            *settings(spec) == expected
        });
        if !only_keeps_slot {
            let old = old.cloned();
            self.with_database(spec, move |spec, secrets| {
                prepare(spec, old.as_ref(), secrets)
            })
            .await
            .map_err(JobError::into_rejection)?;
        }
        Ok(Prepared::default())
    }

    async fn refresh(&self, id: Uuid, job: &mut Job) {
        let source = job.status.source.get_or_insert_default();

        // The log's end and sizes are unknown if the database does not respond.
        source.end_position = None;
        source.retained_bytes = None;
        source.unread_bytes = None;
        if settings(&job.spec).postgres.is_some() {
            source.slot = postgres::slot_name(&job.spec, id);
        }

        let stored = source.clone();
        let request = self.with_database(&job.spec, |spec, secrets| {
            refreshed(settings(spec), secrets, stored)
        });
        match request.await {
            Ok(current) => *source = current,
            Err(error) => source.warnings.push(format!("the lag is unknown: {error}")),
        }
    }

    async fn release(&self, id: Uuid, spec: &JobSpec) -> Result<()> {
        if settings(spec).keep_slot || settings(spec).mysql.is_some() {
            return Ok(());
        }
        let dropped = self.with_database(spec, move |spec, secrets| {
            let mut connection = Database::new(settings(spec), secrets)?.connect()?;
            postgres::drop_slot(&mut connection, &postgres::slot_name(spec, id))
        });
        dropped.await.map_err(|error| {
            JobError::Unavailable(format!(
                "the job is only paused, because its replication slot {} cannot be dropped: \
                 {error}. If the database is gone, first run `tailwater cdc alter {} --keep-slot`",
                postgres::slot_name(spec, id),
                spec.name
            ))
        })
    }
}
