//! The entry point of the crate, which runs this process's share of a cluster's jobs.
//!
//! Each *instance*, or process of the analytics service, creates one [`JobRuntime`]. It serves
//! [`JobRuntime::router`] and awaits [`JobRuntime::run`]. The HTTP handlers, the scheduler and the
//! running jobs share the runtime, which holds their configuration and the state of all jobs. A
//! *processor* is a job that writes to topics and runs in a child process, such as a view.

use std::path::{Path, PathBuf};
use std::sync::{Arc, MutexGuard};

use axum::Router;
use tailwater_analytics_api::JobKind;
use tailwater_client::{Config, SaslCredentials};
use tailwater_service::{KnownBrokers, ServiceContext, ServiceError, lock};
use tailwater_source::RegistryClient;
use tokio::sync::{Mutex, Notify, OnceCell};
use uuid::Uuid;

use crate::instance::InstanceFile;
use crate::log::JobLog;
use crate::metrics::{self, JobMetrics};
use crate::scheduler::Scheduler;
use crate::state::ClusterState;
use crate::{
    JobDirectory, JobError, JobType, ProcessorLimits, ProcessorType, Secrets, WorkerCommand, routes,
};

/// A function that reads the SASL credentials in a client properties file. Its error is a message
/// for the operator.
pub type CredentialsLoader =
    fn(&Path) -> Result<SaslCredentials, Box<dyn std::error::Error + Send + Sync>>;

/// The settings of a [`JobRuntime`].
pub struct JobsConfig {
    /// The service's own credentials. If the broker requires SASL and there are none, jobs are
    /// disabled.
    pub credentials: Option<SaslCredentials>,
    /// The SASL mechanisms of the broker's listener. If there are none, jobs run as `ANONYMOUS`.
    pub sasl_mechanisms: Vec<String>,
    /// The schema registry, without authorization.
    pub registry: Option<RegistryClient>,
    /// The directory for the instance's ID. It is created when the cluster gets its first job.
    pub directory: PathBuf,
    /// The URL at which the other instances reach this one.
    pub url: String,
    /// The secrets that jobs can name.
    pub secrets: Secrets,
    /// The reader of the secrets that hold Kafka credentials.
    pub load_credentials: CredentialsLoader,
    /// How to start the process of a processor.
    pub worker: WorkerCommand,
    /// The limits of each processor.
    pub limits: ProcessorLimits,
    /// One implementation for each kind of processor.
    pub processors: Vec<Arc<dyn ProcessorType>>,
    /// One implementation for each other [`JobKind`].
    pub types: Vec<Arc<dyn JobType>>,
    /// The list of jobs that the runtime keeps current.
    pub jobs: JobDirectory,
}

/// One instance of the job runtime.
pub struct JobRuntime {
    pub(crate) config: JobsConfig,
    pub(crate) log: JobLog,
    pub(crate) metrics: JobMetrics,
    /// Wakes the scheduler before its next tick.
    pub(crate) changed: Notify,
    /// Notified after each pass of the scheduler's loop, which stores the jobs' statuses.
    pub(crate) reported: Notify,
    /// Held while a request checks the state and writes a change that depends on it.
    pub(crate) changing: Mutex<()>,
    kafka: Config,
    known_brokers: KnownBrokers,
    instance: OnceCell<InstanceFile>,
}

/// The reason why the service is not ready. It has no details, because anyone can read it.
#[derive(Debug, thiserror::Error)]
enum NotReady {
    #[error("the service has stopped")]
    Stopped,
    #[error("cannot store jobs; see the log, and check --analytics-client-config")]
    CannotStore,
}

impl JobRuntime {
    /// Creates a runtime without connecting, and registers its metrics and its part of
    /// `GET /ready`.
    #[must_use]
    pub fn new(config: JobsConfig, context: &ServiceContext) -> Arc<Self> {
        let kafka = context.kafka().clone();
        let known_brokers = context.known_brokers().clone();
        let own = Config {
            sasl: config.credentials.clone(),
            ..kafka.clone()
        };

        let runtime = Arc::new(Self {
            log: JobLog::new(own, known_brokers.clone(), config.jobs.clone()),
            metrics: JobMetrics::new(context),
            changed: Notify::new(),
            reported: Notify::new(),
            changing: Mutex::default(),
            instance: OnceCell::new(),
            config,
            kafka,
            known_brokers,
        });

        let jobs = &runtime.config.jobs;
        jobs.runtime.get_or_init(|| Arc::downgrade(&runtime));
        if runtime.is_enabled() {
            runtime.register_readiness(context);
        }
        if runtime.authenticates() {
            runtime.register_metrics_filter(context);
        }
        runtime
    }

    /// Makes `GET /metrics` hide the jobs that its caller may not see.
    fn register_metrics_filter(self: &Arc<Self>, context: &ServiceContext) {
        let weak = Arc::downgrade(self);
        context.filter_metrics(move |caller| {
            let runtime = weak.upgrade();
            Box::pin(async move {
                let runtime = runtime.ok_or(ServiceError::Internal)?;
                metrics::filter_for(&runtime, &caller).await
            })
        });
    }

    /// Makes `GET /ready` fail while the service's credentials cannot use the jobs topic.
    fn register_readiness(self: &Arc<Self>, context: &ServiceContext) {
        let weak = Arc::downgrade(self);
        context.set_readiness_check(move || {
            let runtime = weak.upgrade();
            Box::pin(async move {
                let runtime = runtime.ok_or(NotReady::Stopped)?;
                Box::pin(runtime.log.check_access()).await.map_err(|error| {
                    tracing::warn!(%error, "the analytics service is not ready");
                    NotReady::CannotStore
                })
            })
        });
    }

    /// Returns the routes of each kind of job, such as `/v1/sinks`, and `/v1/lineage`.
    pub fn router(self: &Arc<Self>) -> Router {
        routes::router(self)
    }

    /// Runs this instance's share of the jobs until the future is dropped, which cancels them.
    pub async fn run(self: Arc<Self>) {
        if self.is_enabled() {
            Box::pin(Scheduler::new(self).run()).await
        } else {
            std::future::pending().await
        }
    }

    /// Returns whether the broker requires SASL.
    pub(crate) fn authenticates(&self) -> bool {
        !self.config.sasl_mechanisms.is_empty()
    }

    /// Returns whether the service can log in to store jobs.
    pub(crate) fn is_enabled(&self) -> bool {
        !self.authenticates() || self.config.credentials.is_some()
    }

    pub(crate) fn state(&self) -> MutexGuard<'_, ClusterState> {
        lock(&self.config.jobs.state)
    }

    pub(crate) fn job_type(&self, kind: JobKind) -> &dyn JobType {
        let found = self
            .config
            .types
            .iter()
            .find(|job_type| job_type.kind() == kind);
        found.expect("every kind of job has a type").as_ref()
    }

    pub(crate) fn processor_type(&self, kind: JobKind) -> &dyn ProcessorType {
        let found = self
            .config
            .processors
            .iter()
            .find(|processor| processor.kind() == kind);
        found.expect("every kind of processor has a type").as_ref()
    }

    /// Returns the client configuration with these credentials.
    pub(crate) fn kafka(&self, sasl: Option<SaslCredentials>) -> Config {
        self.known_brokers.append_to(Config {
            sasl,
            ..self.kafka.clone()
        })
    }

    /// Returns this instance's ID, and creates it at first use.
    pub(crate) async fn instance_id(&self) -> Result<Uuid, JobError> {
        let open = || async { InstanceFile::open(&self.config.directory) };
        let id = self.instance.get_or_try_init(open).await?.id;
        self.state().local_instance = Some(id);
        Ok(id)
    }
}
