//! Runs the broker of `tailwater serve`. That broker has the process to itself, so this module also
//! sets up logging, signal handlers and the panic hook.
//!
//! The binary calls three functions in order. [`Node::configure`] validates the settings,
//! [`Node::start`] recovers the data directory and opens the listeners, and [`RunningNode::join`]
//! waits for the shutdown.
//!
//! The *admin API* is the HTTP server for metrics and health checks. The *banner* is the summary
//! that is printed after startup. *Services* are optional programs beside the broker, such as the
//! web console.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM, SIGUSR1};
use signal_hook::flag::register_conditional_shutdown;
use signal_hook::iterator::{Handle, Signals};
use tailwater_admin::{AdminAuth, OtlpConfig, StatusHandle};
use tailwater_server::{Counters, RunningServer, Server, ServerConfig, Shutdown};
use tailwater_settings::logging::{self, COUNTERS_TARGET, LogConfig, LogFormat};
use tailwater_settings::{CommandLine, Settings};
use tailwater_shards::MemoryDir;
use tailwater_storage::{StorageConfig, is_standalone_directory};
use tailwater_terminal::{ServiceLink, print_banner};

use crate::cpu_claims::CpuClaims;
use crate::diagnostics::{self, ProcessLoggers};
use crate::machine::{self, Tenancy};
use crate::monitoring::Monitoring;
use crate::offline::run_on_shard;
use crate::secure::protection::Protection;
use crate::{admin_views, banner, boot, doctor, panic_hook, remote_storage, secure};

/// The base of the exit code after a signal. As in shells, the code is 128 plus the signal's
/// number.
const SIGNAL_EXIT_CODE_BASE: i32 = 128;

/// A broker with a valid configuration, before it starts.
pub struct Node {
    /// The merged settings. Their warnings are logged at startup.
    pub settings: Settings,
    /// The server's configuration.
    pub config: ServerConfig,
    /// The authentication and TLS settings of the admin API.
    pub admin_auth: AdminAuth,
    /// The name and URL of each service that runs beside the broker, for the banner and the admin
    /// API.
    pub service_urls: Vec<ServiceLink>,
    /// Whether SIGHUP stops the broker. It does not by default, because a broker may be meant to
    /// outlive its terminal.
    pub stops_on_hangup: bool,
    admin_address: Option<SocketAddr>,
    /// The settings of the OpenTelemetry exporter, if it is enabled.
    otlp: Option<OtlpConfig>,
    /// The example commands to print after the banner. Empty without `--secure`.
    next_steps: String,
    /// The temporary data directory of `--in-memory`, which is deleted on drop.
    memory_dir: Option<MemoryDir>,
    cpu_claims: CpuClaims,
    protection: Protection,
}

/// A broker that runs until SIGTERM or SIGINT.
pub struct RunningNode {
    server: RunningServer,
    monitoring: Monitoring,
    /// The handle that stops the signal thread.
    signals: Handle,
    admin_url: Option<String>,
    service_urls: Vec<ServiceLink>,
    /// The Kafka configuration keys that the user has set but that this broker ignores. The banner
    /// lists them.
    ignored_kafka_keys: Vec<String>,
    /// The example commands to print after the banner. Empty without `--secure`.
    next_steps: String,
    /// Keeps the data directory of `--in-memory` until the broker has stopped.
    _memory_dir: Option<MemoryDir>,
    /// Keeps other brokers off the shards' CPUs until the broker has stopped.
    _cpu_claims: CpuClaims,
}

/// Checks that this version can read an existing data directory, by loading its top-level file
/// `root`.
///
/// Recovery makes the same check, but too late for `--secure`, which by then has written its files
/// into the directory.
fn check_root_file(settings: &Settings) -> anyhow::Result<()> {
    let data_dir = settings.parse("data-dir", |text| std::path::absolute(text))?;
    let data_dir = data_dir.unwrap_or_default();
    if !data_dir.join("root").exists() {
        return Ok(());
    }

    // The file is loaded for its errors only. Whether the broker is standalone does not matter
    // here.
    let config = StorageConfig::new(data_dir);
    run_on_shard(async move || is_standalone_directory(&config).await)??;
    Ok(())
}

impl Node {
    /// Lowers the default memory budget to that of a broker that shares its machine. Does nothing
    /// if `memory` is set.
    pub fn share_machine(&mut self) {
        if self.settings.value("memory").is_none() {
            let shards = self.config.cpus.len();
            self.config.memory_bytes = machine::memory_bytes_default(shards, Tenancy::Shared);
        }
    }

    /// Loads and validates the settings. With `secure`, the first call generates certificates and
    /// an admin user.
    ///
    /// # Errors
    /// A setting is invalid.
    pub fn configure(line: &CommandLine) -> anyhow::Result<Self> {
        let mut settings = boot::settings(line)?;
        let memory_dir = boot::in_memory::create_dir(&mut settings)?;
        let mut protection = Protection::recall(&mut settings)?;

        // `--secure` adds TLS, SASL and authorizer settings, so it must run before the settings are
        // converted to the server's configuration.
        let secure = if settings.switch(secure::SECURE)? {
            check_root_file(&settings)?;
            Some(secure::prepare(&mut settings)?)
        } else {
            None
        };

        let (mut config, cpu_claims) = boot::server_config_with_claims(&settings)?;
        protection.check(&settings, &mut config)?;

        // Have the broker create the SASL user that `--secure` has generated for the services, and
        // keep the nodes in the client configuration files up to date.
        if let Some(secure) = &secure {
            let user = &mut config.security.services_user;
            user.clone_from(&secure.services_user);
            config.process.broker_addresses = Some(secure.client_files.clone());
        }

        Ok(Self {
            admin_address: boot::admin_address(&settings)?,
            admin_auth: boot::admin_auth(&settings, &config)?,
            otlp: boot::otlp_config(&settings, &config)?,
            next_steps: secure.map_or_else(String::new, |secure| secure.client_files.next_steps()),
            service_urls: Vec::new(),
            stops_on_hangup: false,
            settings,
            config,
            memory_dir,
            cpu_claims,
            protection,
        })
    }

    /// Starts the broker. A process can call this only once.
    ///
    /// # Errors
    /// A port, the data directory or the host is unusable.
    pub fn start(mut self) -> anyhow::Result<RunningNode> {
        // Start logging, and let Kafka clients change the log levels at run time (KIP-412).
        let log_config = LogConfig::of(&self.settings)?;
        let log = logging::start(&log_config)?;
        self.config.process.loggers = Some(Arc::new(ProcessLoggers(log.levels)));
        // The banner warns of an unoptimized build. Log that warning too if the log is JSON,
        // because a log collector does not see the banner.
        if log_config.format == LogFormat::Json {
            logging::log_build();
        }

        // Prepare the process: panics, core dumps and signals.
        panic_hook::abort_on_panic();
        logging::log_warnings(&self.settings);
        boot::log_shards::warn_of_invalid_estimate(&self.config);
        secure::exclude_secrets_from_core_dump(&self.settings, &self.config, &self.admin_auth);
        let is_starting = exit_on_signal_during_startup()?;

        // Check the object storage bucket, if this is a new data directory.
        remote_storage::check_before_first_startup(&self.config)?;
        let signals = signals()?;

        // Note what the banner needs, before the configuration is moved into the server.
        let uses_tls = self.admin_auth.tls.is_some();
        let scheme = if uses_tls { "https" } else { "http" };
        let ignored_kafka_keys = boot::ignored_kafka_keys(&self.config);

        // Start the admin API before the server, so that it answers health checks during recovery.
        let mut monitoring = Monitoring::start(self.admin_address, self.admin_auth, self.otlp)?;
        if let Some(admin) = monitoring.admin() {
            let volumes = admin_views::volumes(&self.config);
            admin.status().set_volumes(volumes);
            let startup_wait = self.config.process.startup_wait.clone();
            admin.status().set_startup_wait(move || startup_wait.get());

            // Let commands such as `tailwater bundle` find the admin API and download diagnostics
            // from it.
            let collector = diagnostics::collector(&self.settings, &self.config, log.recent);
            diagnostics::advertise(admin, uses_tls, Some(collector), &mut self.config);
        }

        // Recover the data directory and open the listeners.
        let dirs_in_memory = dirs_in_memory(&self.config);
        let check_inputs = doctor::CheckInputs::of(&self.config, &self.settings);
        let server = Server::start(self.config)?;
        self.protection.store(&server);
        doctor::warn_at_startup(&check_inputs, &self.cpu_claims);
        for dir in dirs_in_memory {
            tracing::warn!(
                dir = %dir.display(),
                "directory is on an in-memory file system, so a reboot loses records that were \
                 acknowledged with acks=all"
            );
        }

        // From here on, a signal starts a graceful shutdown instead of ending the process.
        if self.stops_on_hangup {
            signals.handle().add_signal(SIGHUP)?;
        }
        let signals = listen(
            signals,
            server.shutdown_handle(),
            server.counters(),
            monitoring.status(),
        )?;
        is_starting.store(false, Ordering::SeqCst);

        if let Some(status) = monitoring.status() {
            // The *views* are callbacks through which the admin API queries the server. Set them
            // before reporting "serving", or a fenced cluster node would briefly appear ready.
            status.set_views(admin_views::views(&server));
            status.set_serving(server.metrics(), server.info().log_shard_count);
            if let Some(console) = self.service_urls.iter().find(|link| link.name == "console") {
                status.set_console_url(console.url.clone());
            }
        }
        monitoring.start_exporter()?;

        Ok(RunningNode {
            admin_url: monitoring
                .admin_address()
                .map(|address| format!("{scheme}://{address}")),
            server,
            monitoring,
            signals,
            service_urls: self.service_urls,
            ignored_kafka_keys,
            next_steps: self.next_steps,
            _memory_dir: self.memory_dir,
            _cpu_claims: self.cpu_claims,
        })
    }
}

impl RunningNode {
    /// Returns the server.
    pub fn server(&self) -> &RunningServer {
        &self.server
    }

    /// Returns the bound address of the admin API, if it is enabled.
    pub fn admin_address(&self) -> Option<SocketAddr> {
        self.monitoring.admin_address()
    }

    /// Prints the banner. Call this after everything else has started, because a script that waits
    /// for the banner may stop the broker at once.
    pub fn print_banner(&self) {
        print_banner(&banner::startup_banner(
            &self.server,
            self.admin_url.clone(),
            &self.service_urls,
            &self.ignored_kafka_keys,
        ));
        print_banner(&self.next_steps);
    }

    /// Waits until the broker has stopped. Then calls `on_stopped`, while the admin API and an
    /// in-memory data directory still exist.
    ///
    /// # Errors
    /// The broker failed.
    pub fn join(self, on_stopped: impl FnOnce()) -> anyhow::Result<()> {
        let counters = self.server.counters();
        let ended = self.server.join();
        self.signals.close();
        log_counters(&counters);
        on_stopped();
        Ok(ended?)
    }
}

/// Makes SIGTERM and SIGINT exit the process immediately while the returned flag is set, that is,
/// during startup. The next startup replays the WAL. An explicit handler is needed because in a
/// container the broker runs as PID 1, for which the kernel applies no default signal action.
fn exit_on_signal_during_startup() -> std::io::Result<Arc<AtomicBool>> {
    let is_starting = Arc::new(AtomicBool::new(true));
    for signal in [SIGTERM, SIGINT] {
        register_conditional_shutdown(
            signal,
            SIGNAL_EXIT_CODE_BASE + signal,
            Arc::clone(&is_starting),
        )?;
    }
    Ok(is_starting)
}

/// Registers SIGUSR1 so that it no longer kills the process. A signal received during startup is
/// handled afterwards.
fn signals() -> std::io::Result<Signals> {
    Signals::new([SIGUSR1])
}

/// Spawns the signal thread. SIGTERM or SIGINT starts a graceful shutdown, and a second one exits
/// immediately. SIGUSR1 logs the counters.
fn listen(
    mut signals: Signals,
    shutdown: Shutdown,
    counters: Counters,
    status: Option<StatusHandle>,
) -> std::io::Result<Handle> {
    let handle = signals.handle();
    handle.add_signal(SIGTERM)?;
    handle.add_signal(SIGINT)?;

    std::thread::Builder::new()
        .name("signals".to_owned())
        .spawn(move || {
            let mut is_stopping = false;
            for signal in signals.forever() {
                if signal == SIGUSR1 {
                    log_counters(&counters);
                } else if is_stopping {
                    std::process::exit(SIGNAL_EXIT_CODE_BASE + SIGINT);
                } else {
                    is_stopping = true;
                    if let Some(status) = &status {
                        status.set_stopping();
                    }
                    shutdown.trigger();
                }
            }
        })?;
    Ok(handle)
}

/// Returns the directories that are on an in-memory file system, among the data directory and the
/// WAL directory. The data directory is left out if the user asked for that with `--in-memory`.
fn dirs_in_memory(config: &ServerConfig) -> Vec<PathBuf> {
    let mut dirs = Vec::new();
    if config.in_memory_bytes.is_none() {
        dirs.push(config.data_dir.clone());
    }
    dirs.extend(config.wal_dir.clone());

    dirs.retain(|dir| doctor::is_in_memory(dir));
    dirs
}

/// Logs the counter totals as one multi-line event.
fn log_counters(counters: &Counters) {
    tracing::info!(target: COUNTERS_TARGET, "counters since startup:\n{counters}");
}
