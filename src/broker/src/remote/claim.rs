//! Keeps a copy of a running cluster from taking over its bucket. If the copy is not behind the bucket, nothing that is
//! stored tells it from a restart, so it must find out whether the original still runs.
//!
//! Before its first write, a process puts a random ID in the object `claims/<node ID>`, and from then on polls it. If
//! another ID appears there, it puts its own back and names the other as rejected. Only a process that has read an ID can
//! reject it, so a late put of a stopped process is harmless. If neither claim has lasted long enough, either process
//! can be the restarted original, and each rejects the other.
//!
//! A node that has joined a copy under a new ID has no rival. It waits as long as the copied nodes do, whose rejection
//! stops their whole cluster.

use std::rc::Rc;
use std::time::Duration;

use tailwater_codec::disk::{Reader, Writer};
use tailwater_metadata::cluster_request::ReportLostReplicasRequest;
use tailwater_metadata::config::BucketConflict;
use tailwater_metadata::{MetadataError, PRODUCER_ID_GAP, PRODUCER_IDS_PER_GENERATION};
use tailwater_shards::object_store::PutMode;
use tailwater_shards::{Counter, count, random_uuid, sleep, spawn, timeout};
use tailwater_tiered::{Bucket, RemoteError};
use uuid::Uuid;

use super::task_interval;
use crate::broker::BrokerShard;

const POLL_INTERVAL_MAX: Duration = Duration::from_secs(5);
/// The number of polls in a row that must find a new claim unchanged.
const UNCHANGED_POLLS: u32 = 6;
/// The least rise of the generation when an operator has a cluster take the bucket over.
const TAKEOVER_GENERATIONS: u64 = (PRODUCER_ID_GAP / PRODUCER_IDS_PER_GENERATION).unsigned_abs();
/// The same for a restore, which is a standalone broker's only way to do that. Its generation also rises at each startup.
const RESTORE_GENERATIONS: u64 = crate::restore::GENERATION_MARGIN as u64;

/// The contents of a claim object. A damaged one is read as the default.
#[derive(Default)]
struct Claim {
    id: Uuid,
    /// The lowest generation that may reject this claim.
    rival_generation_min: u64,
    poll_interval: Duration,
    /// The claim that this one has replaced, or the nil ID.
    rejected: Uuid,
    /// Whether its process had waited for a rejection without getting one.
    is_established: bool,
}

impl Claim {
    /// Ignores further bytes, so that a later version can add fields.
    fn decode(bytes: &[u8]) -> Option<Self> {
        let mut from = Reader::new(bytes);
        Some(Self {
            id: from.uuid().ok()?,
            rival_generation_min: from.u64().ok()?,
            poll_interval: Duration::from_millis(from.u64().ok()?).min(POLL_INTERVAL_MAX),
            rejected: from.uuid().ok()?,
            is_established: from.u8().ok()? != 0,
        })
    }
}

enum ClaimState {
    Held,
    /// The object was missing or had another claim.
    Replaced,
    Rejected,
}

/// This process's claim in one [generation](BrokerShard::bucket_generation).
struct Claimant {
    broker: Rc<BrokerShard>,
    bucket: Bucket,
    id: Uuid,
    generation: u64,
    is_established: bool,
}

/// Claims the bucket for this node, and keeps the claim until the generation ends. Returns `false` if the node may not
/// write, for example because a running process has rejected the claim.
///
/// `last_writer` is the node that wrote the newest metadata backup, unless that process is known to be in this cluster.
pub(super) async fn acquire(
    broker: &Rc<BrokerShard>,
    bucket: &Bucket,
    last_writer: Option<i32>,
) -> Result<bool, RemoteError> {
    let claimant = Claimant {
        broker: Rc::clone(broker),
        bucket: bucket.clone(),
        id: Uuid::from_bytes(random_uuid()),
        generation: broker.bucket_generation(),
        is_established: false,
    };
    let previous = match (claimant.load(broker.broker_id()).await?, last_writer) {
        (None, Some(node_id)) => claimant.load(node_id).await?,
        (own, _) => own,
    };
    let wait = previous.map_or(Duration::ZERO, |previous| {
        previous.poll_interval.max(claimant.interval()) * UNCHANGED_POLLS
    });
    claimant.store(Uuid::nil()).await?;
    let mut held_for = Duration::ZERO;
    let mut replacements = 0u32;
    while held_for < wait && claimant.may_write() {
        match claimant.poll().await? {
            ClaimState::Held => held_for += claimant.interval(),
            ClaimState::Replaced => {
                held_for = Duration::ZERO;
                replacements = replacements.saturating_add(1);
                if replacements == UNCHANGED_POLLS {
                    tracing::warn!(
                        "another process with this node ID uses the bucket; uploads and deletions wait until it is stopped"
                    );
                }
            }
            ClaimState::Rejected => claimant.report_rejection().await,
        }
    }
    let is_held = claimant.may_write();
    spawn("bucket claim", Box::pin(claimant.keep())).detach();
    Ok(is_held)
}

fn object_name(node_id: i32) -> String {
    format!("claims/{node_id}")
}

impl Claimant {
    fn is_current(&self) -> bool {
        !self.broker.is_stopping() && self.broker.bucket_generation() == self.generation
    }

    fn may_write(&self) -> bool {
        self.is_current() && !self.broker.is_remote_halted()
    }

    async fn keep(mut self) {
        self.is_established = true;
        while self.may_write() {
            // The bucket counts and logs failed requests.
            if matches!(self.poll().await, Ok(ClaimState::Rejected)) {
                self.report_rejection().await;
            }
        }
    }

    fn interval(&self) -> Duration {
        task_interval(self.bucket.config()).min(POLL_INTERVAL_MAX)
    }

    /// Waits for one interval, reads the object, and rejects another process's claim.
    async fn poll(&self) -> Result<ClaimState, RemoteError> {
        sleep(self.interval()).await;
        let found = self
            .load(self.broker.broker_id())
            .await?
            .unwrap_or_default();
        // After a takeover, the metadata backups stop this process.
        if found.id == self.id || self.generation < found.rival_generation_min {
            return Ok(ClaimState::Held);
        }
        match self.is_registered().await {
            Some(true) if found.rejected == self.id && found.is_established => {
                return Ok(ClaimState::Rejected);
            }
            Some(true) => {
                self.store(found.id).await?;
                if found.rejected == self.id && !self.is_established {
                    return Ok(ClaimState::Rejected);
                }
            }
            // This keeps the other process waiting until it is known which of the two belongs to the cluster.
            None if !found.is_established => self.store(Uuid::nil()).await?,
            None | Some(false) => {}
        }
        Ok(ClaimState::Replaced)
    }

    /// Returns whether the controller confirms this process's broker epoch, or `None` if it does not respond. A node
    /// that was replaced while it was paused or cut off must not take its successor for a copy.
    async fn is_registered(&self) -> Option<bool> {
        let broker = &self.broker;
        if !broker.is_cluster_node {
            return Some(true);
        }
        // An empty report only checks the epoch.
        let request = ReportLostReplicasRequest {
            broker_id: broker.broker_id(),
            broker_epoch: broker.broker_epoch(),
            partitions: Vec::new(),
        };
        match timeout(
            2 * self.interval(),
            Box::pin(broker.send_to_controller(request)),
        )
        .await
        .ok()?
        .ok()?
        {
            Ok(()) => Some(true),
            Err(MetadataError::StaleBrokerEpoch) => Some(false),
            Err(_) => None,
        }
    }

    async fn load(&self, node_id: i32) -> Result<Option<Claim>, RemoteError> {
        match self.bucket.get_cluster_object(&object_name(node_id)).await {
            Err(RemoteError::Corrupt { .. }) => Ok(Some(Claim::default())),
            result => Ok(result?.map(|bytes| Claim::decode(&bytes).unwrap_or_default())),
        }
    }

    async fn store(&self, rejected: Uuid) -> Result<(), RemoteError> {
        if !self.may_write() {
            return Ok(());
        }
        let mut out = Writer::default();
        out.uuid(self.id);
        let gap = if self.broker.is_cluster_node {
            TAKEOVER_GENERATIONS
        } else {
            RESTORE_GENERATIONS
        };
        out.u64((self.generation + 1).saturating_sub(gap));
        out.u64(self.interval().as_millis() as u64);
        out.uuid(rejected);
        out.u8(self.is_established.into());
        self.bucket
            .put_cluster_object(
                &object_name(self.broker.broker_id()),
                out.into_vec().into(),
                PutMode::Overwrite,
            )
            .await
    }

    /// Stops this node's uploads and deletions, and waits until the controller has recorded the conflict.
    async fn report_rejection(&self) {
        let broker = &self.broker;
        if !self.is_current() {
            return;
        }
        count(Counter::RemoteMetadataBackupConflicts);
        tracing::error!(
            help = "tailwater cluster bucket --help",
            "another copy of this cluster is running and uses the bucket; uploads and deletions are stopped"
        );
        broker
            .broadcast(async |broker: &Rc<BrokerShard>| broker.halt_remote())
            .await;
        while self.is_current() && broker.settings().bucket_conflict == BucketConflict::None {
            broker.record_node_conflict().await;
            sleep(self.interval()).await;
        }
    }
}
