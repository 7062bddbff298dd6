//! The main function of the *services process*, which runs services such as the console and the
//! schema registry on a tokio runtime, with one task for each.
//!
//! As the child of a broker, it starts in [`run_supervised`], which receives the *handoff* (the
//! configuration and the listening sockets) on standard input. `tailwater services` builds the
//! handoff itself, and calls [`run`] directly. A signal or the broker's exit requests a [`Stop`].
//! The failure of any service ends the whole process.

use std::backtrace::Backtrace;
use std::collections::BTreeMap;
use std::io;
use std::net::TcpListener;
use std::os::fd::AsFd as _;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::time::Duration;

use rustix::process::{Resource, getrlimit, setrlimit};
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM, SIGUSR1};
use signal_hook::iterator::Signals;
use tailwater_client::Config;
use tailwater_schema::RegistryClient;
use tailwater_service::{AuditLog, ServiceConfig, TrustedProxies};
use tailwater_settings::{logging, secrets};
use tailwater_shards_api::usable_cpus;
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::config::{EnabledService, Peers, ServiceUrl};
use crate::handoff::{Handoff, wait_until_closed};
use crate::settings::{key_prefix, open_audit_log};
use crate::{BoxFuture, Catalog, HostError, RunContext, Service};

/// The time that the services get to finish their requests. The process then exits, even if its
/// runtime is blocked.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);

const WORKER_THREADS_MAX: usize = 4;

/// The amount by which the child raises the `oom_score_adj` that it inherits from the broker, and
/// the kernel's maximum. A negative inherited value counts as 0.
const OOM_SCORE_INCREASE: i32 = 500;
const OOM_SCORE_MAX: i32 = 1_000;

/// A running service.
type ServiceFuture = BoxFuture<io::Result<()>>;

/// The request to shut down, shared by the services and the threads that make it.
#[derive(Clone, Default)]
pub(crate) struct Stop(watch::Sender<bool>);

impl Stop {
    /// Returns a `Stop` that is requested when one of `signals` arrives.
    pub(crate) fn on_signals(signals: &[i32]) -> io::Result<Self> {
        let stop = Self::default();
        let mut signals = Signals::new(signals)?;
        stop.after(move || {
            signals.forever().next();
        })?;
        Ok(stop)
    }

    /// Starts a thread that requests the shutdown when `wait` returns, and exits the process after
    /// [`SHUTDOWN_TIMEOUT`].
    fn after(&self, wait: impl FnOnce() + Send + 'static) -> io::Result<()> {
        let stop = self.clone();
        let run = move || {
            wait();
            stop.0.send_replace(true);
            std::thread::sleep(SHUTDOWN_TIMEOUT);
            std::process::exit(0);
        };
        std::thread::Builder::new()
            .name("stop".to_owned())
            .spawn(run)
            .map(drop)
    }

    async fn requested(self) {
        // This cannot fail, because `self` is a sender.
        let _ = self
            .0
            .subscribe()
            .wait_for(|is_requested| *is_requested)
            .await;
    }
}

/// Runs as the child of a broker, until the broker closes the socket on standard input or exits.
pub(crate) fn run_supervised(catalog: Catalog) -> Result<(), HostError> {
    // Ignore the signals that a terminal sends to the whole process group, by having them set a
    // flag that nothing reads. The broker handles them, and then stops this process.
    for signal in [SIGHUP, SIGINT, SIGUSR1] {
        signal_hook::flag::register(signal, Arc::default())?;
    }

    let socket = io::stdin().as_fd().try_clone_to_owned();
    let socket = UnixStream::from(socket.map_err(HostError::Handoff)?);
    let handoff = Handoff::receive(&socket).map_err(HostError::Handoff)?;
    logging::start(&handoff.log)?;

    // Name the process. Otherwise `top` shows the name of the link /proc/self/exe.
    let _cosmetic = rustix::thread::set_name(c"tailwater-svc");
    if let Err(error) = raise_oom_score() {
        tracing::warn!(%error, "cannot raise the oom_score_adj of the services process");
    }

    // Stop on SIGTERM, or when the broker closes the socket.
    let stop = Stop::on_signals(&[SIGTERM])?;
    stop.after(move || wait_until_closed(&socket))?;

    let kafka = handoff.peers.kafka.load()?;
    run(catalog, handoff, &kafka, &stop)
}

/// Makes the kernel kill this process before the broker when memory runs out.
fn raise_oom_score() -> io::Result<()> {
    const PATH: &str = "/proc/self/oom_score_adj";
    let inherited: i32 = std::fs::read_to_string(PATH)?
        .trim()
        .parse()
        .map_err(io::Error::other)?;
    let raised = (inherited.max(0) + OOM_SCORE_INCREASE).min(OOM_SCORE_MAX);
    std::fs::write(PATH, raised.to_string())
}

/// Runs the services until `stop` is requested or one of them fails.
pub(crate) fn run(
    catalog: Catalog,
    handoff: Handoff,
    kafka: &Config,
    stop: &Stop,
) -> Result<(), HostError> {
    // Users' passwords pass through this process, so keep its memory out of core dumps.
    secrets::exclude_memory_from_core_dump();
    // Unlike in the broker, a panic unwinds: it ends only the task of the request that caused it.
    std::panic::set_hook(Box::new(|panic| {
        let backtrace = Backtrace::force_capture();
        tracing::error!(%panic, %backtrace, "panic in a service; this is a bug in Tailwater");
    }));
    raise_open_files_limit();
    tailwater_service::set_memory_limit(handoff.memory_bytes);

    let registry = handoff
        .peers
        .registry
        .as_ref()
        .map(ServiceUrl::registry_client)
        .transpose()?;
    let audit = match &handoff.audit_log {
        Some(path) => open_audit_log(path)?,
        None => AuditLog::default(),
    };
    let mut shared = Shared {
        kafka,
        registry,
        peers: handoff.peers,
        listeners: handoff.listeners,
        audit,
    };

    let mut services = Vec::new();
    for enabled in handoff.services {
        let service = catalog.find(&enabled.name)?;
        let name = enabled.name.clone();
        services.push((name, start(service, enabled, &mut shared, stop)?));
    }
    run_all(services)
}

/// Allows as many connections as the hard limit does. If this fails, connections beyond the soft
/// limit have to wait.
fn raise_open_files_limit() {
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = limit.maximum;
    if let Err(error) = setrlimit(Resource::Nofile, limit) {
        tracing::warn!(%error, "cannot raise the open files limit of the services process");
    }
}

/// What all services of the process use.
struct Shared<'a> {
    kafka: &'a Config,
    registry: Option<RegistryClient>,
    peers: Peers,
    /// The sockets that no service has taken yet.
    listeners: BTreeMap<String, TcpListener>,
    audit: AuditLog,
}

/// Returns the future that runs a service until `stop` is requested.
fn start(
    service: &'static dyn Service,
    enabled: EnabledService,
    shared: &mut Shared<'_>,
    stop: &Stop,
) -> Result<ServiceFuture, HostError> {
    let shutdown = Box::pin(stop.clone().requested());
    let peers = shared.peers.clone();
    let registry = shared.registry.clone();

    // Take the service's sockets. An extra listener that is disabled has none.
    let listener = shared
        .listeners
        .remove(service.name())
        .ok_or(HostError::MissingSocket)?;
    let extra = service.extra_listeners().iter();
    let extra: Vec<_> = extra
        .filter_map(|extra| shared.listeners.remove_entry(extra.key))
        .collect();

    let identity = enabled.load_identity(shared.kafka.clone())?;
    let config = ServiceConfig {
        kafka: shared.kafka.clone(),
        tls: enabled.endpoint.load_tls(key_prefix(service))?,
        sasl_mechanisms: enabled.endpoint.sasl_mechanisms,
        host_names: enabled.endpoint.host_names,
        trusted_proxies: TrustedProxies::parse(&enabled.endpoint.trusted_proxies)
            .expect("the settings were validated"),
        allowed_origins: enabled.allowed_origins,
        audit: shared.audit.clone(),
        is_gateway: service.gateway_scheme().is_some(),
    };

    Ok(Box::pin(async move {
        // The sockets can be registered only here, inside the runtime.
        let mut extra_listeners = BTreeMap::new();
        for (key, listener) in extra {
            extra_listeners.insert(key, register(listener)?);
        }
        let context = RunContext {
            settings: enabled.settings,
            service: config,
            identity,
            peers,
            registry,
            own_url: enabled.own_url,
            listener: register(listener)?,
            extra_listeners,
            shutdown,
        };
        service.run(context).await
    }))
}

/// Registers a socket with the current tokio runtime.
fn register(listener: TcpListener) -> io::Result<tokio::net::TcpListener> {
    listener.set_nonblocking(true)?;
    tokio::net::TcpListener::from_std(listener)
}

/// Runs the named services until all have finished, or one fails or panics outside a request.
fn run_all(services: Vec<(String, ServiceFuture)>) -> Result<(), HostError> {
    let cpu_count = usable_cpus().unwrap_or_default().len();
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(cpu_count.clamp(2, WORKER_THREADS_MAX))
        .thread_name("services")
        .enable_all()
        .build()?;

    let ended = runtime.block_on(async {
        let mut tasks = JoinSet::new();
        for (name, service) in services {
            tasks.spawn(async move {
                service
                    .await
                    .map_err(|error| HostError::ServiceFailed { name, error })
            });
        }
        while let Some(ended) = tasks.join_next().await {
            ended.map_err(HostError::ServicePanicked)??;
        }
        Ok(())
    });

    // Do not wait for blocking work that is still running.
    runtime.shutdown_background();
    ended
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn panics() -> io::Result<()> {
        panic!("broken invariant")
    }

    #[test]
    fn panic_in_a_request_fails_only_that_request() {
        let service: ServiceFuture = Box::pin(async {
            assert!(tokio::spawn(panics()).await.is_err());
            tokio::spawn(async {}).await.map_err(io::Error::other)
        });
        run_all(vec![("a".to_owned(), service)]).unwrap();
    }

    #[test]
    fn panic_of_a_whole_service_ends_the_process_so_that_it_is_restarted() {
        let endless: ServiceFuture = Box::pin(std::future::pending());
        let error = run_all(vec![
            ("a".to_owned(), endless),
            ("b".to_owned(), Box::pin(panics())),
        ])
        .unwrap_err();
        assert!(error.to_string().contains("broken invariant"), "{error}");
    }
}
