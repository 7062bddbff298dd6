//! Finds the admin APIs of all brokers. Those are the HTTP ports that the console polls for
//! metrics.
//!
//! [`refresh`] asks each broker for the address of its admin API over the Kafka protocol. The
//! console has no credentials of its own for such requests. If users sign in, discovery therefore
//! happens when a user with DescribeConfigs on the cluster views a page.
//!
//! One broker may have several addresses, so brokers are compared by their *instance*, an ID that
//! both the Kafka protocol and the admin API report.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use tailwater_client::{Address, AdminListener};

use crate::admin_api::{AdminApi, NodeIdentity};
use crate::context::Console;
use crate::error::Result;
use crate::session::Session;
use crate::{AdminDiscovery, AdminEndpoint, lock};

/// The minimum interval between attempts.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// The admin APIs that the console knows.
pub(crate) struct AdminApis {
    configured: Vec<Arc<AdminApi>>,
    /// The APIs that were found in addition to the configured ones, by broker ID.
    discovered: Mutex<BTreeMap<i32, Arc<AdminApi>>>,
    /// The time of the last discovery attempt. The lock is held during an attempt, so that only one
    /// runs at a time.
    last_attempt: tokio::sync::Mutex<Option<Instant>>,
}

impl AdminApis {
    pub(crate) fn new(configured: &[AdminEndpoint]) -> Self {
        Self {
            configured: configured
                .iter()
                .cloned()
                .map(AdminApi::new)
                .map(Arc::new)
                .collect(),
            discovered: Mutex::default(),
            last_attempt: tokio::sync::Mutex::default(),
        }
    }

    pub(crate) fn all(&self) -> Vec<Arc<AdminApi>> {
        let discovered = lock(&self.discovered);
        self.configured
            .iter()
            .chain(discovered.values())
            .cloned()
            .collect()
    }
}

/// Looks for admin APIs as the session's user, if the last poll of the known APIs missed a broker
/// or had an error.
pub(crate) async fn refresh(console: &Console, session: &Session) {
    let Some(settings) = &console.config.discovery else {
        return;
    };
    let Ok(mut last_attempt) = console.admin_apis.last_attempt.try_lock() else {
        return; // Another attempt is running.
    };

    let is_complete = lock(&console.history.coverage).is_complete()
        && lock(&console.history.admin_errors).is_empty();
    if is_complete || last_attempt.is_some_and(|at| at.elapsed() < RETRY_INTERVAL) {
        return;
    }

    match Box::pin(discover(console, session, settings)).await {
        Ok(found) => *lock(&console.admin_apis.discovered) = found,
        Err(error) => tracing::debug!(%error, "cannot discover the admin APIs"),
    }
    *last_attempt = Some(Instant::now());
}

/// Returns the reachable admin APIs that are not configured, by broker ID.
async fn discover(
    console: &Console,
    session: &Session,
    settings: &AdminDiscovery,
) -> Result<BTreeMap<i32, Arc<AdminApi>>> {
    // Identify the brokers behind the configured APIs, so that no broker is polled twice.
    let mut instances = BTreeSet::new();
    for api in &console.admin_apis.configured {
        instances.insert(api.json::<NodeIdentity>("/v1/node").await?.instance);
    }

    let mut found = BTreeMap::new();
    let mut client = console.connect(session).await?;
    for (id, broker) in client.describe_brokers().await?.brokers {
        match client.admin_listener(id).await {
            Ok(Some(listener)) if instances.insert(listener.instance.to_string()) => {
                if let Some(api) = connect(listener, &broker.addr, settings).await {
                    found.insert(id, api);
                }
            }
            // Fail if this user lacks permission, so that the caller keeps the APIs that another
            // user has found.
            Err(error) if error.is_unauthorized() => return Err(error.into()),
            // Skip a broker that has no admin API, is already known, or does not respond.
            _ => {}
        }
    }
    Ok(found)
}

/// Returns a client for `listener`, if it can be reached from here.
async fn connect(
    listener: AdminListener,
    advertised: &Address,
    settings: &AdminDiscovery,
) -> Option<Arc<AdminApi>> {
    let api = AdminApi::new(AdminEndpoint {
        address: listener.address(advertised),
        tls: if listener.uses_tls {
            Some(settings.tls.clone()?)
        } else {
            None
        },
        token: settings.token.clone().map(|secret| secret.0),
    });

    // Check that the API belongs to this broker. From the console's host, the address may lead to
    // another process, for example if it is a loopback address.
    let identity: NodeIdentity = api.json("/v1/node").await.ok()?;
    (identity.instance.parse().ok() == Some(listener.instance)).then(|| Arc::new(api))
}
