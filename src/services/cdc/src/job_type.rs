//! The creation, status and deletion of captures.

use std::time::Duration;

use async_trait::async_trait;
use tailwater_analytics_api::{
    CdcSpec, ChangeEncoding, ErrorPolicy, Job, JobKind, JobOutput, JobSpec, StartPosition,
};
use tailwater_jobs::{JobError, Prepared, Processor, ProcessorContext, ProcessorType, Secrets};
use tailwater_service::{Budget, Caller, ServiceError};
use uuid::Uuid;

use crate::Result;
use crate::postgres::{self, Capture, Database};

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

/// Opens a capture in its worker.
///
/// # Errors
/// A secret cannot be read, or the database is unavailable.
pub fn open(context: &ProcessorContext) -> Result<Box<dyn Processor>> {
    Ok(Box::new(Capture::new(context)?))
}

impl Captures {
    /// Creates the job type. Avro needs a schema registry.
    #[must_use]
    pub fn new(secrets: Secrets, has_registry: bool) -> Self {
        Self {
            secrets,
            has_registry,
            requests: Budget::with_share(REQUESTS_MAX, REQUESTS_PER_JOB_MAX),
        }
    }

    async fn with_database<T: Send + 'static>(
        &self,
        spec: &JobSpec,
        work: impl FnOnce(&Database, &JobSpec) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let (permit, spec, secrets) = (
            self.requests.acquire(&spec.name, 1).await,
            spec.clone(),
            self.secrets.clone(),
        );
        let task = tokio::task::spawn_blocking(move || {
            let _permit = permit;
            work(&Database::new(settings(&spec), &secrets)?, &spec)
        });
        task.await.map_err(|_| ServiceError::Internal)?
    }

    fn check(&self, spec: &JobSpec) -> Result<()> {
        let cdc = settings(spec);
        let reason = if !spec.topic.is_empty() || spec.start != StartPosition::Earliest {
            "a capture has neither `topic` nor `start`"
        } else if spec.on_error == ErrorPolicy::DeadLetter {
            "a capture has no dead letters: use the error policy stop or skip"
        } else if cdc.tables.is_empty() || !cdc.tables.iter().all(|it| it.contains('.')) {
            "name each table with its schema, such as public.orders"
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
        if let (JobOutput::Cdc(new), Some(old)) = (&mut spec.output, old) {
            for (table, &count) in &settings(old).snapshots {
                new.snapshots
                    .entry(table.clone())
                    .and_modify(|it| *it = count.max(*it))
                    .or_insert(count);
            }
        }
        // This one change must be possible when the database is gone.
        let only_keeps_slot = |old: &CdcSpec| {
            *settings(spec)
                == CdcSpec {
                    keep_slot: true,
                    ..old.clone()
                }
        };
        if !old.map(settings).is_some_and(only_keeps_slot) {
            self.with_database(spec, postgres::prepare).await?;
        }
        Ok(Prepared::default())
    }

    async fn refresh(&self, id: Uuid, job: &mut Job) {
        let source = job.status.source.get_or_insert_default();
        // They are unknown if the database does not respond.
        (source.end_position, source.retained_bytes) = (None, None);
        let log = self.with_database(&job.spec, move |database, spec| {
            postgres::log_status(&mut database.connect()?, &postgres::slot_name(spec, id))
        });
        source.slot = postgres::slot_name(&job.spec, id);
        match log.await {
            Ok(log) => {
                (source.end_position, source.retained_bytes) =
                    (Some(log.end_lsn), log.retained_bytes);
                source.warnings.extend(log.warning());
            }
            Err(error) => source.warnings.push(format!("the lag is unknown: {error}")),
        }
    }

    async fn release(&self, id: Uuid, spec: &JobSpec) -> Result<()> {
        if settings(spec).keep_slot {
            return Ok(());
        }
        let dropped = self.with_database(spec, move |database, spec| {
            postgres::drop_slot(&mut database.connect()?, &postgres::slot_name(spec, id))
        });
        dropped.await.map_err(|error| {
            JobError::Unavailable(format!(
                "the job is only paused, because its replication slot {} cannot be dropped: {error}. If the database is gone, first run `tailwater cdc alter {} --keep-slot`",
                postgres::slot_name(spec, id), spec.name
            ))
        })
    }
}
