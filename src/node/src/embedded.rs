//! Starts a broker inside another program's process, for the `tailwater` library.
//!
//! [`start`] validates the settings as `tailwater serve` does, and then starts the admin HTTP API
//! and the server. The process belongs to the program, so this module reads no settings from the
//! environment and sets up no logging, signal handlers or panic hook.

use tailwater_admin::Admin;
use tailwater_server::{RunningServer, Server, StartError};
use tailwater_settings::{Settings, SettingsError, Source, Warning, logging};
use tailwater_shards::MemoryDir;
use tailwater_terminal::version;

use crate::boot::in_memory::{self, MemoryDirError};
use crate::boot::{self, AdminAuthError, KafkaKeys};
use crate::cpu_claims::CpuClaims;
use crate::monitoring::MonitoringError;
use crate::secure::SECURE;
use crate::secure::protection::Protection;
use crate::{admin_views, diagnostics, doctor};

/// Prefixes of the keys that only the `tailwater` binary applies.
const BINARY_ONLY_PREFIXES: [&str; 7] = [
    "analytics",
    "console",
    "http",
    "log-",
    "otlp-",
    "registry",
    "services",
];

/// An embedded server, together with the resources that must live as long as the server.
#[derive(Debug)]
pub struct EmbeddedServer {
    /// The server.
    pub running: RunningServer,
    /// The admin API, if `admin` is set.
    pub admin: Option<Admin>,
    /// The data directory of an in-memory broker.
    pub memory_dir: Option<MemoryDir>,
    /// The claims that keep other brokers off the CPUs of pinned shards.
    pub cpu_claims: CpuClaims,
}

/// The reason why an embedded server did not start.
#[derive(Debug, thiserror::Error)]
pub enum EmbeddedError {
    /// A setting is unknown or invalid.
    #[error(transparent)]
    Settings(#[from] SettingsError),
    /// The settings of the admin API are invalid.
    #[error(transparent)]
    AdminAuth(#[from] AdminAuthError),
    /// The data directory of an in-memory broker cannot be created.
    #[error(transparent)]
    MemoryDir(#[from] MemoryDirError),
    /// The admin API did not start.
    #[error(transparent)]
    Monitoring(#[from] MonitoringError),
    /// The server did not start.
    #[error(transparent)]
    Server(#[from] StartError),
}

/// Starts a server from keys and values. A later pair overrides an earlier one.
///
/// # Errors
/// A setting is invalid or startup failed. Nothing is left running.
pub fn start(pairs: &[(String, String)]) -> Result<EmbeddedServer, EmbeddedError> {
    let mut settings = settings(pairs)?;
    let memory_dir = in_memory::create_dir(&mut settings)?;
    let mut protection = Protection::recall(&mut settings)?;
    let (mut config, cpu_claims) = boot::server_config_with_claims(&settings)?;
    protection.check(&settings, &mut config)?;
    let admin_address = boot::admin_address(&settings)?;
    let guard = boot::admin_auth(&settings, &config)?;

    for Warning { key, reason } in settings.warnings() {
        tracing::warn!(?key, %reason, "configuration warning");
    }
    logging::log_build();

    // Start the admin API first, because the server needs its bound address to advertise it.
    let uses_tls = guard.tls.is_some();
    let admin = admin_address.map(|address| {
        Admin::start(address, version(), guard)
            .map_err(|error| MonitoringError::AdminApi { address, error })
    });
    let admin = admin.transpose()?;
    if let Some(admin) = &admin {
        admin.status().set_volumes(admin_views::volumes(&config));

        // Pass no diagnostics callback, so the admin API does not serve `/v1/diagnostics`.
        diagnostics::advertise(admin, uses_tls, None, &mut config);
    }

    let check_inputs = doctor::CheckInputs::of(&config, &settings);
    let running = Server::start_embedded(config)?;
    protection.store(&running);
    doctor::warn_at_startup(&check_inputs, &cpu_claims);

    // Log the skipped engines, because an embedded broker prints no banner that would list them.
    for skipped in running.skipped_engines() {
        tracing::warn!(
            engine = skipped.engine.name(),
            reason = %skipped.reason,
            remedy = skipped.reason.remedy(),
            "preferred I/O engine not used"
        );
    }

    if let Some(admin) = &admin {
        admin.status().set_views(admin_views::views(&running));
        admin
            .status()
            .set_serving(running.metrics(), running.info().log_shard_count);
    }
    Ok(EmbeddedServer {
        running,
        admin,
        memory_dir,
        cpu_claims,
    })
}

/// Loads the settings, with defaults that leave most of the host to the program.
fn settings(pairs: &[(String, String)]) -> Result<Settings, SettingsError> {
    // Load the other keys first, because the error for a binary-only key is built by `Settings`.
    let is_binary_only = |(name, _): &(String, String)| {
        let mut prefixes = BINARY_ONLY_PREFIXES.iter();
        prefixes.any(|prefix| name.starts_with(prefix))
    };
    let (binary_only, pairs): (Vec<_>, Vec<_>) = pairs.iter().cloned().partition(is_binary_only);
    let mut settings = Settings::load_embedded(&pairs, &KafkaKeys)?;
    if let Some((name, value)) = binary_only.first() {
        let reason = "not available in an embedded broker: remove it, or run `tailwater serve`";
        return Err(settings.bad(name, value, &Source::Builder, reason));
    }

    if settings.switch(SECURE)? {
        let reason = "not available in an embedded broker: set the keys for TLS, SASL and ACLs";
        return Err(settings.reject(SECURE, reason));
    }

    // Default to a free port, little memory, and one shard (broker thread) that is not pinned to a
    // CPU.
    settings.put_default("listen", "127.0.0.1:0");
    settings.put_default("memory", "256MiB");
    if !settings.is_set("cpus") {
        settings.put_default("shards", "1");
        settings.put_default("no-cpu-pinning", "true");
    }

    let settings = boot::normalize(settings)?;
    if !settings.is_set("data-dir") && !in_memory::is_enabled(&settings)? {
        let reason = "an embedded broker needs either data-dir or in-memory";
        return Err(Settings::missing("data-dir", reason.to_owned()));
    }
    Ok(settings)
}
