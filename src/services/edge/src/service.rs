//! The startup of the edge service, an optional part of the `tailwater` binary that runs beside a
//! small, remote broker.
//!
//! The service makes that broker a *site*: it forwards the broker's topics to a central *upstream*
//! cluster, and configures the broker with the *site file*, YAML that the upstream cluster's
//! administrators assign to it. `tailwater fleet enroll` registers a site upstream, and writes the
//! credentials that `--edge-upstream` names.
//!
//! The binary calls `validate` to check the settings, and later `run` with the result. `run` starts
//! three tasks, which apply the site file, forward records and report the site's status. The
//! service's own port has only metrics and health checks.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::Router;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tailwater_client::{Config, SaslCredentials};
use tailwater_fleet::SiteName;
use tailwater_service::{ServerOptions, ServiceContext, client_config};
use tailwater_service_host::{BoxFuture, RunContext, Service, ValidationContext, ValidationError};
use tailwater_settings::Key;
use tailwater_settings::client::Target;
use tokio::sync::watch;

use crate::apply::ApplyCommand;
use crate::configurator::Configurator;
use crate::keys::KEYS;
use crate::metrics::EdgeMetrics;
use crate::site::{Site, Upstream};
use crate::{forwarder, reporter};

const UPSTREAM_TIMEOUT: Duration = Duration::from_secs(15);
const UPSTREAM_RESPONSE_BYTES_MAX: usize = 16 << 20;
const SERVER_OPTIONS: ServerOptions = ServerOptions {
    connections_max: 64,
    connections_per_address_max: 16,
    body_bytes_max: 0,
    public_paths: &[],
};

/// The reason why the edge service's settings are unusable.
#[derive(Debug, thiserror::Error)]
enum SetupError {
    #[error("the edge service needs --edge-upstream FILE, from `tailwater fleet enroll`")]
    NoUpstream,
    #[error("edge-upstream: {0:#}")]
    InvalidUpstream(anyhow::Error),
    #[error(
        "edge-upstream: the file has no site's credentials; create it with `tailwater fleet enroll`"
    )]
    NotEnrolled,
    #[error(
        "the edge service needs --edge-client-config FILE, with a user of this site who may read \
         its topics and apply its file"
    )]
    NoClientConfig,
    #[error("without a broker, the edge service needs --edge-dir DIR")]
    NoDirectory,
}

/// The service `edge`.
#[derive(Debug)]
pub struct EdgeService;

/// The result of the validation, which `run` receives as JSON.
#[derive(Serialize, Deserialize)]
struct Paths {
    /// The client properties file for the upstream cluster.
    upstream: PathBuf,
    /// The client properties file for the local broker, if it needs credentials.
    client_config: Option<PathBuf>,
    /// The directory that keeps the last working site file across restarts.
    directory: PathBuf,
}

/// Reads the client properties file that `--edge-upstream` names.
fn load_upstream(path: &Path) -> Result<Upstream, SetupError> {
    let target = Target::of_file(path);

    let config = target.config().map_err(SetupError::InvalidUpstream)?;
    let trust = target.truststore().map_err(SetupError::InvalidUpstream)?;

    // The user name says which site this is, because an enrollment derives it from the site's name.
    let site = match &config.sasl {
        Some(SaslCredentials::Scram { user, .. }) => SiteName::of_user(user),
        _ => None,
    };
    Ok(Upstream {
        site: site.ok_or(SetupError::NotEnrolled)?,
        config: Config {
            client_id: "tailwater-edge".to_owned(),
            request_timeout: UPSTREAM_TIMEOUT,
            timeout: UPSTREAM_TIMEOUT,
            reads_uncommitted: false,
            response_bytes_max: UPSTREAM_RESPONSE_BYTES_MAX,
            ..config
        },
        trust,
    })
}

impl Service for EdgeService {
    fn name(&self) -> &'static str {
        "edge"
    }

    fn keys(&self) -> &'static [Key] {
        KEYS
    }

    fn url_path(&self) -> &'static str {
        "/metrics"
    }

    fn is_audited(&self) -> bool {
        false
    }

    /// Returns the `Paths` as JSON, or `Ok(None)` if the service is not to be started.
    fn validate(&self, context: &ValidationContext<'_>) -> Result<Option<Value>, ValidationError> {
        let settings = context.settings;
        let upstream = match settings.path("edge-upstream") {
            Some(path) => path,
            // Without `--services`, the service is enabled only by default. A broker without an
            // upstream cluster is then simply not a site, which is no error.
            None if !settings.is_set("services") => return Ok(None),
            None => return Err(SetupError::NoUpstream.into()),
        };

        // Read the upstream credentials now, so that a mistake in them stops the startup.
        load_upstream(&upstream)?;

        let client_config = settings.path("edge-client-config");
        if context.uses_sasl && client_config.is_none() {
            return Err(SetupError::NoClientConfig.into());
        }

        let directory = settings
            .path("edge-dir")
            .or_else(|| Some(context.data_dir?.join(self.name())));
        let directory = directory.ok_or(SetupError::NoDirectory)?;

        let paths = Paths {
            upstream,
            client_config,
            directory,
        };
        Ok(Some(serde_json::to_value(paths)?))
    }

    fn run(&self, context: RunContext) -> BoxFuture<io::Result<()>> {
        Box::pin(async move {
            let paths: Paths = serde_json::from_value(context.settings)?;
            let server =
                ServiceContext::new("edge", context.service, context.listener.local_addr()?)?;

            // The client configuration for the local broker. Only committed records are forwarded.
            let local = Config {
                sasl: context.identity.sasl.clone(),
                reads_uncommitted: false,
                ..client_config("edge", context.identity)
            };

            let command = ApplyCommand::new(&local, paths.client_config, &context.peers);
            let site = Arc::new(Site {
                upstream: load_upstream(&paths.upstream).map_err(io::Error::other)?,
                registry: context
                    .registry
                    .map(|registry| registry.with_credentials(local.sasl.as_ref())),
                local,
                settings: watch::Sender::default(),
                metrics: EdgeMetrics::new(&server),
                progress: Mutex::default(),
            });

            // Load the stored site file before the other tasks start, so that they begin with its
            // settings even if the upstream cluster is unreachable.
            let configurator = Configurator::open(Arc::clone(&site), command, paths.directory)
                .map_err(io::Error::other)?;

            // The tasks end only if they panic.
            tokio::select! {
                ended = tokio::spawn(configurator.run()) => ended?,
                ended = tokio::spawn(forwarder::run(Arc::clone(&site))) => ended?,
                ended = tokio::spawn(reporter::run(site)) => ended?,
                () = server.serve(context.listener, Router::new(), SERVER_OPTIONS, context.shutdown) => {}
            }
            Ok(())
        })
    }
}
