//! The background task of an MQTT gateway, which cleans up after dead gateways and disconnected
//! clients. Every gateway runs this task, and locks stored in Kafka keep the work from being done
//! twice.
//!
//! - An *instance* is a running gateway.
//! - The *state topic* is the Kafka topic that all instances follow.
//! - A *share* is a stored shared subscription.
//! - A *claim* is a lock, stored as a record in the state topic. An instance may change a session
//!   or a share only while it holds the claim.
//!
//! [`run`] sends heartbeats, fences the instances that have stopped sending theirs, publishes
//! delayed wills, and deletes expired sessions, shares and retained messages.
//!
//! An instance measures another's silence by counting its own heartbeats, so a broker's outage
//! fences nobody.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::try_join_all;
use futures_util::stream::FuturesUnordered;
use tailwater_service::now_ms;
use tokio::time::sleep;

use crate::delivery::delete_share;
use crate::error::Result;
use crate::instance::Instance;
use crate::store::{InstanceId, StateKey};
use crate::write::RetainedCleaner;

const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
const CHECK_INTERVAL: Duration = Duration::from_millis(200);
const RETRY_PAUSE: Duration = Duration::from_secs(2);
/// The most sessions and shares that are processed at once.
const CONCURRENT_MAX: usize = 512;

/// Runs until the instance stops.
pub(crate) async fn run(instance: Arc<Instance>, cleaner: RetainedCleaner) {
    tokio::select! {
        () = instance.store.until_stopped() => {}
        () = send_heartbeats(&instance) => {}
        () = fence_silent_instances(&instance) => {}
        () = process_due(&instance) => {}
        () = cleaner.run() => {}
    }
}

/// Writes heartbeats while any instance has a claim.
async fn send_heartbeats(instance: &Instance) {
    let store = &instance.store;
    loop {
        let has_claims = store.table().has_claims();
        if has_claims
            && store
                .append(StateKey::Heartbeat.with(&store.id))
                .await
                .is_ok()
        {
            // The topic is writable, so retry the claim releases that have failed.
            store.repeat_releases();
        }
        sleep(HEARTBEAT_INTERVAL).await;
    }
}

async fn fence_silent_instances(instance: &Instance) {
    loop {
        sleep(CHECK_INTERVAL).await;
        let silent = instance.store.table().silent_instance();
        let Some(id) = silent else { continue };
        match Box::pin(fence(instance, id)).await {
            Ok(claims) => tracing::info!(instance = %id, claims, "fenced a silent MQTT gateway"),
            Err(error) => {
                tracing::warn!(instance = %id, %error, "cannot fence a silent MQTT gateway");
                sleep(RETRY_PAUSE).await;
            }
        }
    }
}

/// Ends another instance's transactions for good, and then releases its claims. Returns their
/// number.
async fn fence(instance: &Instance, id: InstanceId) -> Result<usize> {
    let store = &instance.store;
    // Write the fence, and wait until this instance has read it back. This instance has then read
    // everything that the fenced instance will ever commit: see `write::producer`.
    store
        .append_and_read_back(StateKey::Fence.with(&id))
        .await?;

    let claims = store.table().claims_of(id, |_| true);
    let releases = Vec::from_iter(claims.iter().map(|key| store.append(key.tombstone())));
    try_join_all(releases).await?;
    store.catch_up().await?;
    Ok(claims.len())
}

/// Processes the unclaimed sessions and shares as they become due.
async fn process_due(instance: &Instance) {
    let mut running = FuturesUnordered::new();
    let mut running_names = HashSet::new();
    loop {
        // Start the work that is due and not running yet.
        for name in instance.store.table().due(now_ms()) {
            if running_names.len() == CONCURRENT_MAX {
                break;
            }
            if running_names.insert(Arc::clone(name)) {
                running.push(attempt(instance, Arc::clone(name)));
            }
        }

        tokio::select! {
            Some(name) = running.next() => {
                running_names.remove(&name);
            }
            () = sleep(CHECK_INTERVAL) => {}
        }
    }
}

/// Processes an entry, pauses after a failure, and returns the entry's name.
async fn attempt(instance: &Instance, name: Arc<str>) -> Arc<str> {
    if let Err(error) = Box::pin(process(instance, &name)).await {
        tracing::debug!(name = &*name, %error, "cannot clean up MQTT state");
        sleep(RETRY_PAUSE).await;
    }
    name
}

/// Processes the session or the share that is stored under `name`. A session is *settled*: its will
/// is published if that is due, and the session is deleted if it has expired. A share is deleted.
async fn process(instance: &Instance, name: &Arc<str>) -> Result<()> {
    // Postpone a will whose partition is unavailable. Such wills could otherwise fill all
    // `CONCURRENT_MAX` places.
    let will = instance
        .store
        .table()
        .session(name)?
        .and_then(|session| session.will);
    if let Some(will) = will
        && instance.transactions.would_wait(&will.message).await
    {
        let due_ms = now_ms() + RETRY_PAUSE.as_millis() as u64;
        instance.store.table().postpone(name, due_ms);
        return Ok(());
    }

    let claim = instance.store.claim_unless_connected(name).await?;

    // Read the entry again under the claim, because another instance may have processed it.
    let session = instance.store.table().session(name)?;
    match session {
        Some(session) if session.is_due(now_ms()) => {
            instance.settle(&claim, session).await.map(drop)
        }
        Some(_) => Ok(()),
        None => Box::pin(delete_share(instance, &claim)).await,
    }
}
