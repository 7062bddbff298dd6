//! Tracks the open connections of the admin HTTP API, and evicts one at the connection limit.
//!
//! The accept loop calls [`Connections::register`] for each connection. The connection's task
//! records its activity with [`Connection::touch`], and ends when [`Connection::closed`] completes.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Instant;

use tokio::sync::Notify;

use crate::limits::CONNECTIONS_MAX;

/// The set of open connections. Clones share the same set.
#[derive(Debug, Clone, Default)]
pub(crate) struct Connections {
    served: Arc<Mutex<Registry>>,
}

#[derive(Debug, Default)]
struct Registry {
    /// The number to give to the next connection.
    next: u64,
    /// Holds at most [`CONNECTIONS_MAX`] entries.
    by_number: BTreeMap<u64, ConnectionEntry>,
}

#[derive(Debug)]
struct ConnectionEntry {
    client: IpAddr,
    /// Time of the last accept, request or response.
    last: Instant,
    /// Notified to make the connection's task close the connection.
    closed: Arc<Notify>,
}

/// A handle to one open connection. Dropping it unregisters the connection.
#[derive(Debug)]
pub(crate) struct Connection {
    all: Connections,
    number: u64,
    closed: Arc<Notify>,
}

impl Registry {
    /// Returns the number of the longest-idle connection of the address that has the most.
    fn eviction_candidate(&self) -> Option<u64> {
        let held_by = |client| {
            let entries = self.by_number.values();
            entries.filter(|entry| entry.client == client).count()
        };
        let entries = self.by_number.iter();
        let candidate =
            entries.min_by_key(|(_, entry)| (Reverse(held_by(entry.client)), entry.last));
        candidate.map(|(number, _)| *number)
    }
}

impl Connections {
    fn served(&self) -> std::sync::MutexGuard<'_, Registry> {
        // A poisoned lock is safe to use: every update is a single insert or remove.
        self.served.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Registers a new connection from `client`. At the limit, first closes another connection.
    pub(crate) fn register(&self, client: IpAddr, now: Instant) -> Connection {
        let mut served = self.served();
        if served.by_number.len() >= CONNECTIONS_MAX
            && let Some(number) = served.eviction_candidate()
            && let Some(evicted) = served.by_number.remove(&number)
        {
            evicted.closed.notify_one();
        }

        let number = served.next;
        let closed = Arc::new(Notify::new());
        served.next += 1;
        let entry = ConnectionEntry {
            client,
            last: now,
            closed: Arc::clone(&closed),
        };
        served.by_number.insert(number, entry);
        Connection {
            all: self.clone(),
            number,
            closed,
        }
    }
}

impl Connection {
    /// Records a request or response on this connection.
    pub(crate) fn touch(&self, now: Instant) {
        if let Some(entry) = self.all.served().by_number.get_mut(&self.number) {
            entry.last = now;
        }
    }

    /// Waits until this connection is evicted.
    pub(crate) async fn closed(&self) {
        self.closed.notified().await;
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.all.served().by_number.remove(&self.number);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn is_closed(connection: &Connection) -> bool {
        let runtime = tokio::runtime::Builder::new_current_thread().build();
        runtime.expect("a runtime").block_on(async {
            tokio::select! {
                biased;
                () = connection.closed() => true,
                () = std::future::ready(()) => false,
            }
        })
    }

    fn host(number: u8) -> IpAddr {
        IpAddr::from([192, 0, 2, number])
    }

    #[test]
    fn flood_from_one_host_evicts_only_its_own_connections() {
        let all = Connections::default();
        let began = Instant::now();
        let oldest = all.register(host(1), began);
        let flood: Vec<_> = (1..100)
            .map(|ms| all.register(host(2), began + Duration::from_millis(ms)))
            .collect();

        assert!(!is_closed(&oldest));
        assert!(is_closed(&flood[0]));
    }

    #[test]
    fn evicts_longest_idle_connection_at_limit() {
        let all = Connections::default();
        let began = Instant::now();
        let at = |ms| began + Duration::from_millis(ms);
        let first: Vec<_> = (0..CONNECTIONS_MAX as u64)
            .map(|n| all.register(host(1), at(n)))
            .collect();
        first[0].touch(at(100));
        let register = all.register(host(1), at(101));
        let closed: Vec<bool> = first.iter().map(is_closed).collect();
        assert_eq!(closed.iter().position(|closed| *closed), Some(1));
        assert_eq!(closed.iter().filter(|closed| **closed).count(), 1);
        assert!(!is_closed(&register));
        drop(register);
        drop(all.register(host(1), at(102)));
        assert!(!is_closed(&first[2]), "no eviction below the limit");
        assert_eq!(all.served().by_number.len(), CONNECTIONS_MAX - 1);
        drop(first);
        assert!(all.served().by_number.is_empty());
    }
}
