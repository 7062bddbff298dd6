//! A cache of the other nodes' IP addresses, so that a slow or failing name server cannot prevent a
//! failover.
//!
//! Every new connection to a node calls [`Resolver::resolve`]. That returns the host's last known
//! addresses at once, and starts a lookup in the background whose result serves the next connection
//! (as in RFC 8767). Only the first connection to a host waits for a lookup.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tailwater_shards::{Instant, now, resolve, sleep, spawn};

/// The shortest time between two lookups of a name.
const LOOKUP_INTERVAL: Duration = Duration::from_millis(250);
/// The interval at which a connection checks for the result of a name's first lookup, which any
/// shard may run.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// The most hosts in the cache, well above the number of nodes. At the limit, the cache is cleared.
const HOSTS_MAX: usize = 1024;

#[derive(Debug, Default)]
struct Host {
    /// The result of the last successful lookup, or else the last error.
    addresses: Option<Result<Vec<IpAddr>, Arc<io::Error>>>,
    is_looking_up: bool,
    looked_up_at: Option<Instant>,
}

/// The cache. Clones share it, also across shards.
#[derive(Clone, Debug, Default)]
pub(crate) struct Resolver(Arc<Mutex<BTreeMap<String, Host>>>);

impl Resolver {
    /// Returns a host's last known addresses. Waits only for its first lookup, which continues if
    /// this is cancelled.
    pub(crate) async fn resolve(&self, name: &str) -> io::Result<Vec<IpAddr>> {
        if let Ok(ip) = name.parse() {
            return Ok(vec![ip]);
        }
        loop {
            if let Some(result) = self.get_and_refresh(name) {
                return result.map_err(io::Error::other);
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns the cached result for `name`, and starts a lookup in the background if one is due.
    fn get_and_refresh(&self, name: &str) -> Option<Result<Vec<IpAddr>, Arc<io::Error>>> {
        let mut hosts = self.hosts();
        if hosts.len() > HOSTS_MAX {
            hosts.clear();
        }

        let host = hosts.entry(name.to_owned()).or_default();
        if !host.is_looking_up
            && host
                .looked_up_at
                .is_none_or(|at| now() >= at + LOOKUP_INTERVAL)
        {
            host.is_looking_up = true;
            spawn("name lookup", self.clone().look_up(name.to_owned())).detach();
        }
        host.addresses.clone()
    }

    async fn look_up(self, name: String) {
        let result = resolve(&name, 0).await.map_err(Arc::new);
        let mut hosts = self.hosts();
        let host = hosts.entry(name).or_default();
        host.is_looking_up = false;
        host.looked_up_at = Some(now());

        // Keep the last good addresses when a lookup fails.
        if result.is_ok() || !matches!(host.addresses, Some(Ok(_))) {
            host.addresses = Some(result.map(|found| found.iter().map(SocketAddr::ip).collect()));
        }
    }

    fn hosts(&self) -> MutexGuard<'_, BTreeMap<String, Host>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
