//! Keeps a copy of a running cluster from taking over its bucket. If the copy is not behind the bucket, nothing that is
//! stored tells it from a restart, so it must find out whether the original still runs.
//!
//! Before its first write, a process puts a random ID in the object `claims/<node ID>`, and from then on polls it. If
//! another ID appears there, it puts its own back and names the other as rejected. Only a process that has read an ID can
//! reject it, so a late put of a stopped process is harmless. If neither claim has lasted long enough, either process
//! can be the restarted original, and each rejects the other.

use std::rc::Rc;
use std::time::Duration;

use tailwater_codec::disk::{Reader, Writer};
use tailwater_metadata::cluster_request::ReportLostReplicasRequest;
use tailwater_metadata::config::BucketConflict;
use tailwater_metadata::{PRODUCER_ID_GAP, PRODUCER_IDS_PER_GENERATION};
use tailwater_shards::object_store::PutMode;
use tailwater_shards::{Counter, count, random_uuid, sleep, spawn};
use tailwater_storage::TopicPartition;
use tailwater_tiered::{Bucket, RemoteError};
use uuid::Uuid;

use super::task_interval;
use crate::broker::BrokerShard;

const POLL_INTERVAL_MAX: Duration = Duration::from_secs(5);
/// The number of polls in a row that must find a new claim unchanged.
const UNCHANGED_POLLS: u32 = 6;
/// The least rise of the generation when an operator has the bucket taken over. Such a claim is not rejected.
const TAKEOVER_GENERATIONS: u64 = (PRODUCER_ID_GAP / PRODUCER_IDS_PER_GENERATION).unsigned_abs();

/// The contents of a claim object. A damaged one is read as the default.
#[derive(Default)]
struct Claim {
    id: Uuid,
    generation: u64,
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
            generation: from.u64().ok()?,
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
pub(super) async fn acquire(
    broker: &Rc<BrokerShard>,
    bucket: &Bucket,
) -> Result<bool, RemoteError> {
    let claimant = Claimant {
        broker: Rc::clone(broker),
        bucket: bucket.clone(),
        id: Uuid::from_bytes(random_uuid()),
        generation: broker.bucket_generation(),
        is_established: false,
    };
    let mut polls_left = claimant.load().await?.map_or(0, |_| UNCHANGED_POLLS);
    claimant.store(Uuid::nil()).await?;
    while polls_left > 0 && claimant.may_write() {
        match claimant.poll().await? {
            ClaimState::Held => polls_left -= 1,
            ClaimState::Replaced => polls_left = UNCHANGED_POLLS,
            ClaimState::Rejected => claimant.report_rejection().await,
        }
    }
    let is_held = claimant.may_write();
    spawn("bucket claim", Box::pin(claimant.keep())).detach();
    Ok(is_held)
}

impl Claimant {
    fn is_current(&self) -> bool {
        !self.broker.is_stopping() && self.broker.bucket_generation() == self.generation
    }

    fn may_write(&self) -> bool {
        self.is_current() && !self.broker.is_remote_halted()
    }

    fn object_name(&self) -> String {
        format!("claims/{}", self.broker.broker_id())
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

    async fn pause(&self) {
        sleep(task_interval(self.bucket.config()).min(POLL_INTERVAL_MAX)).await;
    }

    /// Waits for one interval, reads the object, and rejects another process's claim.
    async fn poll(&self) -> Result<ClaimState, RemoteError> {
        self.pause().await;
        let found = self.load().await?.unwrap_or_default();
        if found.id == self.id {
            return Ok(ClaimState::Held);
        }
        if found.rejected == self.id && self.is_registered().await {
            if !found.is_established {
                self.store(found.id).await?;
            }
            return Ok(ClaimState::Rejected);
        }
        if found.generation >= self.generation + TAKEOVER_GENERATIONS {
            // The metadata backups decide between the two.
            return Ok(ClaimState::Held);
        }
        if found.rejected != self.id && self.is_registered().await {
            self.store(found.id).await?;
        }
        Ok(ClaimState::Replaced)
    }

    /// Returns whether the controller confirms this process's broker epoch. A node that was replaced while it was paused
    /// or cut off must not take its successor for a copy.
    async fn is_registered(&self) -> bool {
        let broker = &self.broker;
        if !broker.is_cluster_node {
            return true;
        }
        // An empty report only checks the epoch.
        let request = ReportLostReplicasRequest {
            broker_id: broker.broker_id(),
            broker_epoch: broker.broker_epoch(),
            partitions: Vec::new(),
        };
        matches!(
            Box::pin(broker.send_to_controller(request)).await,
            Ok(Ok(()))
        )
    }

    async fn load(&self) -> Result<Option<Claim>, RemoteError> {
        match self.bucket.get_cluster_object(&self.object_name()).await {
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
        out.u64(self.generation);
        out.uuid(rejected);
        out.u8(self.is_established.into());
        self.bucket
            .put_cluster_object(
                &self.object_name(),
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
            // A current leader epoch proves that the report is newer than the last resolution, which raised all of them.
            let any = broker
                .image()
                .topics()
                .find_map(|topic| Some((topic.id, topic.state(0)?.leader_epoch)));
            let (topic, leader_epoch) = any.unwrap_or_default();
            broker
                .record_bucket_conflict(TopicPartition::new(topic, 0), leader_epoch)
                .await;
            self.pause().await;
        }
    }
}
