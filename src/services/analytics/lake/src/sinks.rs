//! The entry point of *sinks*, the jobs that copy a topic to an Iceberg, Delta Lake or Parquet
//! table.
//!
//! [`Sinks`] implements [`JobType`]. The job runtime calls `validate` when a user creates or
//! changes a sink, and `open` each time that the sink starts or retries. `open` connects to the
//! table, reads the offsets stored in it, and returns a [`SinkWriter`]. A *merge* is a sink that
//! keeps the latest row of each key.
//!
//! The sink of a capture has a table for each of the capture's topics. The runtime calls `open` for
//! each topic, which then differs from the only topic of an ordinary merge just in its table's
//! name.
//!
//! One job for each table would use up the cluster's limit on jobs. The tables are named
//! `SCHEMA_TABLE` in one namespace, because some catalogs have no nested namespaces, and some
//! accept only lower case.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use tailwater_analytics_api::{JobKind, JobOutput, JobSpec, SinkMode, SinkSpec};
use tailwater_jobs::{
    JobContext, JobError, JobType, OpenedWriter, Secrets, SessionPolicy, TopicHistory,
};
use tailwater_service::Caller;
use tailwater_source::{Record, TopicReader, is_marker};

use crate::committer::{Committer, TableOptions, only_appends};
use crate::delta::DeltaCommitter;
use crate::error::{Result, blocking};
use crate::failover::{OpenedTable, TableOpener};
use crate::iceberg::{IcebergCommitter, RestCatalog};
use crate::location::Location;
use crate::plain::PlainCommitter;
use crate::rows::{RowDecoder, RowOptions};
use crate::workspace::Workspaces;
use crate::writer::SinkWriter;

const COMMIT_INTERVALS_MS: RangeInclusive<u64> = 100..=86_400_000;
/// The time for checking a new sink's catalog and bucket.
const PROBE_TIMEOUT: Duration = Duration::from_secs(20);

/// The [`JobType`] of sinks.
#[derive(Debug, Clone)]
pub struct Sinks {
    secrets: Secrets,
    workspaces: Arc<Workspaces>,
}

/// A configured client for a table, which has sent no request yet.
pub(crate) enum Destination {
    Iceberg(Box<RestCatalog>),
    Delta(Location),
    Plain(Location),
}

impl Sinks {
    /// Creates the job type. Sinks find the credentials that their settings name in `secrets`.
    #[must_use]
    pub fn new(secrets: Secrets) -> Self {
        Self {
            secrets,
            workspaces: Workspaces::new(std::env::temp_dir()),
        }
    }

    /// Sets the directory for the key indexes of merges, instead of the system's temporary one.
    /// Their files have no names, and disappear with the process.
    #[must_use]
    pub fn with_directory(self, directory: PathBuf) -> Self {
        Self {
            workspaces: Workspaces::new(directory),
            ..self
        }
    }

    /// Creates the client for the table that `spec` names, with its credentials.
    pub(crate) async fn destination(&self, spec: &SinkSpec) -> Result<Destination> {
        // The bucket's settings come from a secret, or else from the service's environment.
        let variables = match &spec.storage_secret {
            Some(name) => self
                .properties(name)?
                .into_iter()
                .map(|(key, value)| (key.into(), value.into()))
                .collect(),
            None => std::env::vars_os().collect(),
        };

        let has_catalog_settings =
            spec.table.is_some() || spec.warehouse.is_some() || spec.catalog_secret.is_some();
        match (spec.iceberg.clone(), &spec.delta, &spec.parquet) {
            (Some(url), None, None) => {
                let credentials = spec
                    .catalog_secret
                    .as_ref()
                    .map(|name| self.properties(name))
                    .transpose()?;
                let table = spec.table.clone().unwrap_or_default();
                let warehouse = spec.warehouse.clone();
                let catalog = blocking(move || {
                    RestCatalog::new(&url, &table, warehouse, credentials, variables)
                })
                .await?;
                Ok(Destination::Iceberg(Box::new(catalog)))
            }
            (None, ..) if has_catalog_settings => Err(JobError::Invalid(
                "--table, --warehouse and --catalog-secret need --iceberg".to_owned(),
            )),
            (None, Some(url), None) => {
                Ok(Destination::Delta(Location::open(url, &variables).await?))
            }
            (None, None, Some(url)) => {
                Ok(Destination::Plain(Location::open(url, &variables).await?))
            }
            _ => Err(JobError::Invalid(
                "a sink needs exactly one of --iceberg, --delta and --parquet".to_owned(),
            )),
        }
    }

    /// Reads a secret that consists of `KEY=VALUE` lines.
    fn properties(&self, name: &str) -> Result<BTreeMap<String, String>> {
        let secret = self.secrets.read(name)?;
        let lines = secret
            .0
            .lines()
            .map(str::trim)
            .filter(|line| !line.is_empty() && !line.starts_with('#'));
        let pairs = lines.map(|line| {
            line.split_once('=')
                .map(|(key, value)| (key.trim().to_owned(), value.trim().to_owned()))
        });
        pairs.collect::<Option<_>>().ok_or_else(|| {
            JobError::Invalid(format!("secret {name} must consist of KEY=VALUE lines"))
        })
    }
}

impl Destination {
    /// Checks that the catalog and the bucket accept the sink's credentials, and its writes.
    async fn probe(self) -> Result<()> {
        match self {
            Self::Iceberg(catalog) => catalog.probe().await,
            Self::Delta(location) | Self::Plain(location) => {
                location.check_conditional_writes().await
            }
        }
    }

    pub(crate) async fn open(self, options: TableOptions) -> Result<Box<dyn Committer>> {
        Ok(match self {
            Self::Iceberg(catalog) => Box::new(IcebergCommitter::open(*catalog, options).await?),
            Self::Delta(location) => Box::new(DeltaCommitter::open(location, options).await?),
            Self::Plain(location) => Box::new(PlainCommitter::open(location, options).await?),
        })
    }
}

/// Checks that a sink's settings fit together, and returns those for the table of `job.topic` with
/// the options for its rows.
fn settings(job: &JobSpec) -> Result<(SinkSpec, RowOptions)> {
    let JobOutput::Sink(spec) = &job.output else {
        return Err(JobError::Invalid(format!("{} is not a sink", job.name)));
    };
    if !COMMIT_INTERVALS_MS.contains(&spec.commit_interval_ms) {
        return Err(JobError::Invalid(format!(
            "the commit interval must be from 100 ms to a day, not {} ms",
            spec.commit_interval_ms
        )));
    }
    check_capture(spec)?;
    if spec.removes_files() && spec.parquet.is_some() {
        return Err(only_appends());
    }
    if spec.mode != SinkMode::Append && job.has_several_topics() && spec.capture.is_none() {
        return Err(JobError::Invalid(
            "--mode merge and --mode overwrite need a single topic".to_owned(),
        ));
    }
    if spec.order_by_timestamp && spec.mode != SinkMode::Merge {
        return Err(JobError::Invalid(
            "--order-by-timestamp needs --mode merge".to_owned(),
        ));
    }
    if spec.copy_on_write && spec.mode != SinkMode::Merge {
        return Err(JobError::Invalid(
            "--copy-on-write needs --mode merge".to_owned(),
        ));
    }

    // The sink of a capture is validated with its pattern as the topic, which stands for any table.
    let table = spec.for_topic(&job.topic.replace('*', "any"));
    Ok((table, RowOptions::new(spec, &job.topic)?))
}

/// Checks the settings that concern the sink of a capture.
fn check_capture(spec: &SinkSpec) -> Result<()> {
    let mistake = match &spec.capture {
        None if spec.namespace.is_some() => "--namespace needs --capture",
        None => return Ok(()),
        Some(name) if name.is_empty() || name.contains(['*', ',']) => {
            "--capture needs the name of one capture, or its topic prefix"
        }
        Some(_) if spec.mode != SinkMode::Merge => "--capture needs --mode merge",
        Some(_) if spec.table.is_some() || spec.iceberg.is_some() != spec.namespace.is_some() => {
            "--capture needs either --iceberg with --namespace, or --delta"
        }
        Some(_) => return Ok(()),
    };
    Err(JobError::Invalid(mistake.to_owned()))
}

/// Returns records from both ends of the topic, from which a new table gets its columns.
///
/// A merge gets none from a capture's topic. There a later record may have other names and types,
/// which the table must get only with the marker that announces them.
async fn sample(spec: &SinkSpec, context: &JobContext) -> Result<Vec<Record>> {
    if spec.capture.is_some() {
        return Ok(Vec::new());
    }

    let mut reader = TopicReader::new(context.connect().await?, &context.topic);
    let mut records = reader.sample().await?;
    if spec.mode == SinkMode::Merge && records.iter().any(is_marker) {
        return Ok(Vec::new());
    }
    records.retain(|record| !is_marker(record));
    Ok(records)
}

/// Checks the table of a merge that has nothing from the topic yet. Returns a warning if the table
/// may not get all rows.
async fn check_first_merge(
    committer: &mut dyn Committer,
    context: &JobContext,
) -> Result<Option<String>> {
    let topic = &context.topic.name;
    if committer.schema().is_some() {
        let (_, files) = committer.files().await?;
        if !files.is_empty() {
            return Err(JobError::Fatal(format!(
                "the table has rows that are not from the current topic {topic}, and merging \
                 would mix them; use a new or empty table"
            )));
        }
    }

    let is_trimmed = context.topic.partitions.values().any(|log| log.start > 0);
    if !is_trimmed {
        return Ok(None);
    }
    Ok(Some(format!(
        "the oldest records of {topic} have been deleted, so the table may lack rows; for a \
         capture, run `tailwater cdc snapshot`"
    )))
}

#[async_trait]
impl JobType for Sinks {
    fn kind(&self) -> JobKind {
        JobKind::Sink
    }

    fn session_policy(&self, job: &JobSpec) -> SessionPolicy {
        match &job.output {
            JobOutput::Sink(sink) if sink.mode == SinkMode::Merge => SessionPolicy::Merge,
            _ => SessionPolicy::Append,
        }
    }

    async fn validate(&self, job: &JobSpec, _caller: &Caller) -> Result<()> {
        let (spec, _) = settings(job)?;
        if spec
            .capture_topics()
            .is_some_and(|pattern| pattern != job.topic)
        {
            return Err(JobError::Invalid(
                "only a sink without a topic can have a capture".to_owned(),
            ));
        }

        let destination = self.destination(&spec).await;
        destination
            .map(drop)
            .map_err(|error| JobError::Invalid(error.to_string()))
    }

    async fn probe(&self, job: &JobSpec) -> Result<()> {
        let (mut spec, _) = settings(job)?;

        // The tables of a capture do not exist yet, so check their parent directory.
        if let Some(sink) = job.capture_sink() {
            spec.delta.clone_from(&sink.delta);
        }

        let destination = self.destination(&spec).await?;
        let probing = tokio::time::timeout(PROBE_TIMEOUT, Box::pin(destination.probe()));
        match probing.await {
            Ok(outcome) => outcome.map_err(JobError::into_rejection),
            Err(_) => Err(JobError::Invalid(format!(
                "the catalog or the bucket has not responded within {} seconds; check its address",
                PROBE_TIMEOUT.as_secs()
            ))),
        }
    }

    async fn open(&self, context: JobContext) -> Result<OpenedWriter> {
        let (spec, mut rows) = settings(&context.spec)?;

        // Open the table. If the topic has failed over from another cluster, this also *seals* the
        // offsets of that cluster's sink, which fences it. If there is no table yet, the writer
        // seals them when it has the first schema.
        let opener = TableOpener {
            sinks: self.clone(),
            spec: spec.clone(),
            options: TableOptions {
                source: context.topic.name.to_string(),
                partitioning: rows.partitioning.clone(),
                removes_files: spec.removes_files(),
                overwriting_job: (spec.mode == SinkMode::Overwrite).then_some(context.id),
                deletes_rows: spec.mode == SinkMode::Merge && !spec.copy_on_write,
                is_staging: false,
            },
            history: context.history.clone().unwrap_or(TopicHistory {
                id: context.topic.id,
                ancestors: Vec::new(),
            }),
        };
        let OpenedTable {
            mut committer,
            start,
            mut warning,
        } = opener.open(None).await?;
        let must_seal = committer.schema().is_none() && !opener.history.ancestors.is_empty();
        if spec.mode == SinkMode::Merge && start.is_empty() {
            warning = check_first_merge(&mut *committer, &context).await?;
        }

        // A new table gets its columns from a sample of the whole topic.
        let sample = match committer.schema() {
            Some(_) => Vec::new(),
            None => Box::pin(sample(&spec, &context)).await?,
        };

        rows.registry.clone_from(&context.registry);
        rows.sampled_ends = context.topic.end_offsets();
        rows.stops_at_rejection = context.stops_at_rejection();
        Arc::make_mut(&mut rows.rules).has_topic =
            context.is_one_of_several && spec.capture.is_none();
        let mut decoder = RowDecoder::new(rows, sample);
        decoder.warning = warning;

        let workspace = self.workspaces.lease(&context.owner, &spec);
        let mut writer = SinkWriter::new(&spec, committer, decoder, workspace)?;
        Box::pin(writer.resume_reload()).await?;
        writer.start = start;
        writer.unsealed = must_seal.then_some(opener);
        Box::pin(writer.prepare_order(&spec, &context)).await?;
        Ok(OpenedWriter {
            warnings: writer.take_warnings(),
            writer: Box::new(writer),
        })
    }
}
