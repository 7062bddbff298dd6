//! Runs links: mirrors topics from other Kafka clusters, preserving batches, offsets and leader
//! epochs. docs/internals/bucket.md has the safety rules of mirrors and switchovers.
//!
//! A link connects to its *source* cluster as an ordinary consumer. The work is divided as follows:
//!
//! - On shard 0 of every node, `metadata_sync` finds the source's leaders, and `offsets` syncs the
//!   groups that the node coordinates.
//! - On one node of the cluster, `metadata_sync` also syncs topics, and `security_sync` ACLs and
//!   quotas.
//! - On every shard, `shard` runs one `fetcher` for each source broker, for the partitions that the
//!   shard leads.
//!
//! This crate must not depend on how records are stored or served.
//!
//! # Invariants
//!
//! - No request modifies the source.
//! - A fetch only starts from an offset that is durable locally.
//! - A batch is appended only after `validate` has accepted it.
//! - A group's offset is committed only after the mirrors have what the source had at that commit.
//! - Data that the source has lost is removed only with `on.source.loss=follow`. Even then, records
//!   are removed only in response to a leader whose epoch is at least the highest seen so far, and
//!   a topic only if every source broker confirms its deletion.
//!
//! # Retention and topic IDs
//!
//! A mirror follows the source's log start offset instead of applying retention, because two clocks
//! would delete different records. A mirror has its own topic ID, because it may be deleted and
//! recreated, and storage requires that an ID is never reused.

mod acl_scope;
mod concurrency;
mod error;
mod failure;
mod fetch_state;
mod fetcher;
mod loops;
mod metadata_sync;
mod offsets;
mod rate_limiter;
mod requested_syncs;
mod rounds;
mod security_sync;
mod service;
mod session;
mod shard;
mod shared_state;
mod source;
mod tombstones;
mod validate;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError, Weak};

use futures_util::future::LocalBoxFuture;
use tailwater_broker::Broker;
use tailwater_metadata::link::LinkStatus;

use shared_state::SharedState;
pub use source::{LinkSecrets, SecretError};

/// The process-wide state of all links.
#[derive(Debug)]
pub struct Links {
    secrets: Option<Arc<dyn LinkSecrets>>,
    shards: u16,
    shard_bytes_max: u64,
    /// The links that some shard runs, by name.
    running: Mutex<BTreeMap<String, Weak<SharedState>>>,
}

impl Links {
    /// Creates the state for `shards` shards. The fetches of one shard request at most
    /// `shard_bytes_max` bytes in total.
    pub fn new(
        secrets: Option<Arc<dyn LinkSecrets>>,
        shards: u16,
        shard_bytes_max: u64,
    ) -> Arc<Self> {
        Arc::new(Self {
            secrets,
            shards,
            shard_bytes_max,
            running: Mutex::default(),
        })
    }

    /// Runs the current shard's part of the links in the metadata. `cluster_id` is the local one,
    /// as clients see it. Call it once every shard has its broker, and drop the future only at
    /// shutdown.
    pub fn run(self: Arc<Self>, broker: Broker, cluster_id: String) -> LocalBoxFuture<'static, ()> {
        Box::pin(service::run(self, broker, cluster_id))
    }

    /// Returns the status of each link, with only the partitions that this node leads. The status
    /// is up to a second old. Can be called from any thread.
    pub fn local_statuses(&self) -> Vec<LinkStatus> {
        let running = self
            .running
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .clone();
        running
            .iter()
            .filter_map(|(name, state)| state.upgrade()?.local_status(name))
            .collect()
    }

    /// Returns the state that all shards share for link `name`, and creates it for the first of
    /// them.
    fn shared_state(&self, name: &str) -> Arc<SharedState> {
        let mut running = self.running.lock().unwrap_or_else(PoisonError::into_inner);
        running.retain(|_, state| state.strong_count() > 0);
        let state = running.get(name).and_then(Weak::upgrade);
        let state = state.unwrap_or_else(|| Arc::new(SharedState::new(self.shards)));
        running.insert(name.to_owned(), Arc::downgrade(&state));
        state
    }
}
