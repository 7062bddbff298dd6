//! Creates the Kafka clients of a service, so that they reach the cluster even if the bootstrap
//! servers are down.
//!
//! A [`Connector`] remembers a few brokers from the metadata, and tries them after the bootstrap
//! servers.
//!
//! It also tells the broker for which client address it connects (`Config::forwarded_for`), so that
//! ACLs with hosts apply to the client and not to the service. The broker responds with the hosts
//! that the user's ACLs name. For example, if the only ACL with a host denies 10.0.0.7, that client
//! needs a connector of its own. All other addresses have the same permissions, so they share one
//! connector, which reports [`UNNAMED_HOST`].

use std::net::{IpAddr, Ipv6Addr};
use std::sync::{Arc, Mutex, Once};
use std::time::Duration;

use tailwater_client::{AclHosts, Address, Client, Config, Error, SaslCredentials, Subject, Tokio};
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use crate::access_watch::AccessWatcher;
use crate::{AccessWatch, ServiceError, lock};

/// Maximum brokers that are remembered besides the bootstrap servers.
const KNOWN_BROKERS_MAX: usize = 5;
/// The age at which the known brokers are requested again.
pub(crate) const DISCOVERY_INTERVAL: Duration = Duration::from_secs(30);
/// Maximum time by which that request delays a new client.
const DISCOVERY_TIMEOUT: Duration = Duration::from_secs(1);
/// The address that stands for all clients whose addresses no ACL names. No real host has it (RFC
/// 6666).
const UNNAMED_HOST: IpAddr = IpAddr::V6(Ipv6Addr::new(0x100, 0, 0, 0, 0, 0, 0, 0));

/// Some of the brokers in the last metadata response. Clones share them.
#[derive(Debug, Clone, Default)]
pub struct KnownBrokers(Arc<Mutex<Discovery>>);

#[derive(Debug, Default)]
struct Discovery {
    brokers: Vec<Address>,
    updated: Option<Instant>,
}

impl KnownBrokers {
    /// Replaces the brokers with the first few of `brokers`, unless there are none.
    pub fn update(&self, brokers: impl IntoIterator<Item = Address>) {
        let brokers: Vec<_> = brokers.into_iter().take(KNOWN_BROKERS_MAX).collect();
        let mut discovery = lock(&self.0);
        discovery.updated = Some(Instant::now());
        if !brokers.is_empty() {
            discovery.brokers = brokers;
        }
    }

    /// Returns `config` with the known brokers after its bootstrap servers.
    #[must_use]
    pub fn append_to(&self, mut config: Config) -> Config {
        for address in &lock(&self.0).brokers {
            if !config.bootstrap.contains(address) {
                config.bootstrap.push(address.clone());
            }
        }
        config
    }

    fn is_stale(&self) -> bool {
        let updated = lock(&self.0).updated;
        updated.is_none_or(|at| at.elapsed() >= DISCOVERY_INTERVAL)
    }
}

/// A client configuration, and the brokers that the service has discovered.
#[derive(Clone)]
pub(crate) struct Connector {
    pub(crate) config: Config,
    pub(crate) known: KnownBrokers,
    /// The service's watcher, which all of its connectors share.
    watcher: Arc<AccessWatcher>,
    /// The hosts that the user's ACLs name, as reported to the latest connection of any clone of
    /// this connector. It is `None` before the first connection.
    pub(crate) acl_hosts: watch::Sender<Option<Arc<AclHosts>>>,
}

impl Connector {
    pub(crate) fn new(config: Config) -> Self {
        Self {
            config,
            known: KnownBrokers::default(),
            watcher: Arc::default(),
            acl_hosts: watch::Sender::new(None),
        }
    }

    /// Returns a connector for all callers with these credentials, except for those that it
    /// [excludes](Self::excluded_hosts).
    pub(crate) fn for_callers(&self, sasl: Option<SaslCredentials>) -> Self {
        let mut config = self.config.clone();
        config.sasl = sasl;
        config.forwarded_for = Some(UNNAMED_HOST);
        Self {
            known: self.known.clone(),
            watcher: Arc::clone(&self.watcher),
            ..Self::new(config)
        }
    }

    /// Starts to watch the user of a `client` from this connector, and the subjects `others`.
    /// Returns `None` if the broker does not report that user's changes.
    pub(crate) fn watch(&self, client: &Client<Tokio>, others: &[Subject]) -> Option<AccessWatch> {
        self.watcher.watch(self, client.identity()?, others)
    }

    /// Returns the client addresses that must not share this connector, because ACLs name them.
    /// Before the first connection, that is every address. A connector for one address excludes
    /// none.
    pub(crate) fn excluded_hosts(&self) -> Arc<AclHosts> {
        if self.config.forwarded_for != Some(UNNAMED_HOST) {
            return Arc::default();
        }
        let known = self.acl_hosts.borrow().clone();
        known.unwrap_or_else(|| Arc::new(AclHosts::Any))
    }

    /// Connects to the first of `bootstrap` that responds, and updates the hosts in the user's
    /// ACLs.
    pub(crate) async fn connect_to(&self, bootstrap: Vec<Address>) -> Result<Client<Tokio>, Error> {
        static WARNING: Once = Once::new();
        let config = Config {
            bootstrap,
            ..self.config.clone()
        };
        let client = Box::pin(Client::connect(Tokio, config)).await?;

        let hosts = client.acl_hosts();
        if hosts.is_none() && self.config.forwarded_for.is_some() {
            WARNING.call_once(|| {
                tracing::warn!(
                    "the broker applies ACLs to this host instead of the clients' addresses: an \
                     ACL that denies a client's host has no effect here, and one that allows this \
                     host allows all"
                );
            });
        }

        // Notify the subscribers only if the hosts have changed. If this broker reports no hosts,
        // keep the known ones.
        self.acl_hosts.send_if_modified(|known| {
            let hosts = hosts.or_else(|| known.clone()).unwrap_or_default();
            let previous = known.replace(hosts);
            previous != *known
        });
        Ok(client)
    }

    /// Returns the bootstrap servers and the known brokers.
    pub(crate) fn brokers(&self) -> Vec<Address> {
        self.known.append_to(self.config.clone()).bootstrap
    }

    /// Connects to the first broker that responds, and fails if that broker rejects the
    /// credentials.
    ///
    /// After a rejection, [`Self::connect`] would also ask the other brokers, in case the
    /// credentials are new. That is slow for wrong passwords, because each broker delays a failed
    /// authentication.
    pub(crate) async fn connect_unless_rejected(&self) -> Result<Client<Tokio>, ServiceError> {
        let mut connected = Err(ServiceError::Internal);
        for address in self.brokers() {
            connected = self
                .connect_to(vec![address])
                .await
                .map_err(ServiceError::unverified);

            // `Unverified` means that the broker gave no verdict on the credentials, so try the
            // next broker.
            if !matches!(connected, Err(ServiceError::Unverified(_))) {
                break;
            }
        }
        connected
    }

    /// Connects to a bootstrap server or a known broker, and refreshes the known brokers if they
    /// are stale.
    pub(crate) async fn connect(&self) -> Result<Client<Tokio>, Error> {
        let mut client = self.connect_to(self.brokers()).await?;
        if self.known.is_stale() {
            // An empty topic list requests only the brokers. After a failure the client is still
            // usable, and the next connection tries again.
            let described = timeout(DISCOVERY_TIMEOUT, Box::pin(client.describe_brokers()));
            if let Ok(Ok(cluster)) = described.await {
                self.known
                    .update(cluster.brokers.into_values().map(|broker| broker.addr));
            }
        }
        Ok(client)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn appends_a_limited_number_of_other_brokers() {
        let address = |port: u16| format!("broker:{port}").parse::<Address>().unwrap();
        let known = KnownBrokers::default();
        known.update((1..100).map(address));
        known.update([]);
        let config = known.append_to(Config::new(vec![address(2)]));
        assert_eq!(config.bootstrap, [2, 1, 3, 4, 5].map(address));
    }
}
