//! The list of a gateway's connected clients, which `GET /clients` returns and the console shows.
//!
//! A *gateway* is a service that lets clients of another protocol, such as MQTT, read and write
//! topics. It registers each authenticated client in its [`ClientTable`], and counts the client's
//! records through the resulting [`ConnectedClient`]. Dropping that handle removes the entry.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use serde::{Deserialize, Serialize};

use crate::{lock, now_ms};

const LISTED_MAX: usize = 1000;
/// The length at which text that a client has chosen is truncated.
const TEXT_BYTES_MAX: usize = 256;

/// One client of a gateway.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ClientDescription {
    /// The name that the client has given itself. May be empty.
    pub id: String,
    /// The authenticated user.
    pub user: String,
    /// The client's address.
    pub address: IpAddr,
    /// What the protocol has to add, such as its version.
    pub details: String,
    /// The Unix time at which it connected, in milliseconds.
    pub connected_ms: u64,
    /// The records that it has written.
    pub records_in: u64,
    /// The records that were sent to it.
    pub records_out: u64,
}

/// The response of `GET /clients?search=TEXT`.
#[derive(Debug, Serialize, Deserialize)]
pub struct ClientList {
    /// The gateway's name in `--services`.
    pub service: String,
    /// The number of clients whose ID or user contains the text.
    pub total: usize,
    /// The newest 1,000 of the matching clients.
    pub clients: Vec<ClientDescription>,
}

/// The connected clients of one gateway, with their metrics.
#[derive(Debug, Default)]
pub(crate) struct ClientTable {
    /// The clients, in order of arrival. The connection limit bounds their number.
    clients: Mutex<BTreeMap<u64, Arc<Mutex<ClientDescription>>>>,
    next_key: AtomicU64,
    count: Gauge,
    records_in: Counter,
    records_out: Counter,
}

fn truncated(text: &str) -> String {
    text[..text.floor_char_boundary(TEXT_BYTES_MAX)].to_owned()
}

impl ClientTable {
    pub(crate) fn register_metrics(&self, registry: &mut Registry) {
        registry.register("clients", "Connected clients", self.count.clone());
        registry.register(
            "records_in",
            "Records that clients have written",
            self.records_in.clone(),
        );
        registry.register(
            "records_out",
            "Records sent to clients",
            self.records_out.clone(),
        );
    }

    pub(crate) fn insert(
        self: &Arc<Self>,
        user: &str,
        address: IpAddr,
        id: &str,
    ) -> ConnectedClient {
        let description = Arc::new(Mutex::new(ClientDescription {
            id: truncated(id),
            user: truncated(user),
            address,
            details: String::new(),
            connected_ms: now_ms(),
            records_in: 0,
            records_out: 0,
        }));

        let key = self.next_key.fetch_add(1, Ordering::Relaxed);
        lock(&self.clients).insert(key, Arc::clone(&description));
        self.count.inc();
        ConnectedClient {
            table: Arc::clone(self),
            key,
            description,
        }
    }

    /// Lists the clients whose ID or user contains `search`, newest first.
    pub(crate) fn list(&self, service: &str, search: &str) -> ClientList {
        // Copy the entries, so that the table is not locked during the search.
        let all = Vec::from_iter(lock(&self.clients).values().rev().cloned());
        let mut found = all
            .iter()
            .map(|client| lock(client))
            .filter(|client| client.id.contains(search) || client.user.contains(search));
        let clients = Vec::from_iter(found.by_ref().take(LISTED_MAX).map(|client| client.clone()));
        ClientList {
            service: service.to_owned(),
            total: clients.len() + found.count(),
            clients,
        }
    }
}

/// A client's entry in its gateway's list, until it is dropped.
#[derive(Debug)]
pub struct ConnectedClient {
    table: Arc<ClientTable>,
    key: u64,
    description: Arc<Mutex<ClientDescription>>,
}

impl ConnectedClient {
    /// Replaces [`ClientDescription::id`].
    pub fn set_id(&self, id: &str) {
        lock(&self.description).id = truncated(id);
    }

    /// Replaces [`ClientDescription::details`].
    pub fn set_details(&self, details: impl AsRef<str>) {
        lock(&self.description).details = truncated(details.as_ref());
    }

    /// Counts records that the client has written.
    pub fn count_in(&self, records: u64) {
        lock(&self.description).records_in += records;
        self.table.records_in.inc_by(records);
    }

    /// Counts records that were sent to the client.
    pub fn count_out(&self, records: u64) {
        lock(&self.description).records_out += records;
        self.table.records_out.inc_by(records);
    }
}

impl Drop for ConnectedClient {
    fn drop(&mut self) {
        lock(&self.table.clients).remove(&self.key);
        self.table.count.dec();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn search_finds_clients_beyond_the_limit_until_they_leave() {
        let table = Arc::<ClientTable>::default();
        let insert = |id: &str| table.insert("user", [10, 0, 0, 1].into(), id);
        let oldest = insert("oldest");
        let _others = Vec::from_iter((0..LISTED_MAX).map(|_| insert(&"€".repeat(100))));
        let all = table.list("test", "");
        assert_eq!((all.total, all.clients.len()), (LISTED_MAX + 1, LISTED_MAX));
        assert!(all.clients[0].id.len() <= TEXT_BYTES_MAX);
        assert_eq!(table.list("test", "old").clients.len(), 1);
        drop(oldest);
        assert_eq!(table.list("test", "old").total, 0);
    }
}
