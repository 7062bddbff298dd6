//! Keeps a copy of a running cluster from taking over the cluster's bucket.
//!
//! A copy that was started from disk snapshots, and is not behind the bucket, looks exactly like a
//! restart. Every process must therefore find out whether its original still runs, which it does in
//! [`acquire`].
//!
//! Before its first write, a process puts a random ID (its claim) in the object `claims/<node ID>`,
//! and from then on polls the object. If another ID appears there, the process puts its own ID back
//! and names the other ID as rejected. A claim that has stayed unchanged for [`UNCHANGED_POLLS`]
//! polls is established.
//!
//! ```text
//!   original, claim A      claims/1         copy, claim B
//!   polls                  A
//!                          B                puts its claim
//!   reads B, rejects it    A, rejected B
//!                                           reads the rejection and stops
//! ```
//!
//! Only a process that has read an ID can reject it, so a late put of a stopped process is
//! harmless. If neither claim is established, either process can be the restarted original, and
//! each rejects the other.
//!
//! A node that has joined a copy under a new ID has no rival. It waits as long as the copied nodes
//! do, whose rejection stops their whole cluster.
//!
//! A node that rejoins a running cluster does not wait. A voter that has recently seen its own
//! established claim *vouches* for the cluster in its heartbeats, and the controller passes that on
//! to the starting nodes. It is kept only in memory, so a copy of the disks lacks it. Other brokers
//! do not vouch, because a copy's controller can attract an original broker that does not vote.
//!
//! The *bucket* is the cluster's object store, and a *rival* is another process with the same node
//! ID. A claim is made once per *generation*, a number that jumps when an operator deliberately
//! gives the bucket to this cluster or restores from it. A process from before that jump may not
//! reject the new owner's claim. The task that backs up the metadata calls [`acquire`].
//!
//! A heartbeat in the bucket would cost a put per interval instead of a get, and a late put of a
//! dead process would look like a running process.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use tailwater_codec::disk::{Reader, Writer};
use tailwater_metadata::cluster_request::ReportLostReplicasRequest;
use tailwater_metadata::config::BucketConflict;
use tailwater_metadata::{MetadataError, PRODUCER_ID_GAP, PRODUCER_IDS_PER_GENERATION};
use tailwater_shards::object_store::PutMode;
use tailwater_shards::sync::Notify;
use tailwater_shards::{Counter, Instant, count, now, random_uuid, sleep, spawn, timeout};
use tailwater_tiered::{Bucket, RemoteError};
use uuid::Uuid;

use super::task_interval;
use crate::Broker;
use crate::broker::BrokerShard;

const POLL_INTERVAL_MAX: Duration = Duration::from_secs(5);
/// The number of polls in a row that must find a new claim unchanged.
const UNCHANGED_POLLS: u32 = 6;
/// The number of poll intervals for which a process vouches after it has seen its claim. No rival
/// can establish a claim in that time.
const VOUCHING_POLLS: u32 = UNCHANGED_POLLS / 2;
/// The minimum by which the generation rises when an operator makes a cluster take the bucket over.
const TAKEOVER_GENERATIONS: u64 = (PRODUCER_ID_GAP / PRODUCER_IDS_PER_GENERATION).unsigned_abs();
/// The minimum by which the generation rises in a restore, which is a standalone broker's only way
/// to take a bucket over. A standalone broker's generation also rises at each startup.
const RESTORE_GENERATIONS: u64 = crate::restore::GENERATION_MARGIN as u64;

/// The contents of a claim object. A corrupt object is read as the default claim.
#[derive(Default)]
struct Claim {
    id: Uuid,
    /// The lowest generation that may reject this claim.
    rival_generation_min: u64,
    poll_interval: Duration,
    /// The claim that this one has replaced, or the nil ID.
    rejected: Uuid,
    /// Whether the claim's process has finished waiting for a rejection without getting one.
    is_established: bool,
}

/// The decoding of claim objects. `Claimant::store` encodes them.
impl Claim {
    /// Decodes a claim. Ignores trailing bytes, so that a later version can add fields.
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

/// What this node and the rest of its cluster know about not being a copy. Only shard 0 uses it.
#[derive(Default)]
pub(super) struct Vouching {
    /// The generation of this process's established claim, and until when it may vouch.
    own: Cell<Option<(u64, Instant)>>,
    /// The generation for which a voter vouches, according to the last heartbeat response.
    received: Cell<Option<u64>>,
    changed: Notify,
}

impl Broker {
    /// Returns the generation in which this process knows that its cluster is not a copy of a
    /// running cluster, if it does. Call it on shard 0.
    pub fn generation_to_vouch_for(&self) -> Option<u64> {
        let broker = &self.inner;
        let (generation, expiry) = broker.remote.as_ref()?.vouching.own.get()?;
        (now() < expiry && !broker.is_remote_halted()).then_some(generation)
    }

    /// Sets the generation for which a voter of this cluster currently vouches. Call it on shard 0
    /// after every heartbeat.
    pub fn set_vouched_generation(&self, generation: Option<u64>) {
        if let Some(remote) = &self.inner.remote
            && remote.vouching.received.replace(generation) != generation
        {
            remote.vouching.changed.notify_all();
        }
    }
}

/// Returns whether a voter vouches for this cluster in its current generation.
fn is_vouched_for(broker: &BrokerShard) -> bool {
    let remote = broker.remote.as_ref();
    remote.is_some_and(|remote| remote.vouching.received.get() == Some(broker.bucket_generation()))
}

/// Sleeps for `duration`, or until a voter vouches for this cluster. Returns whether one does.
pub(super) async fn wait_for_voucher(broker: &BrokerShard, duration: Duration) -> bool {
    let Some(remote) = &broker.remote else {
        return false;
    };
    let vouched = async {
        while !is_vouched_for(broker) {
            remote.vouching.changed.notified().await;
        }
    };
    timeout(duration, vouched).await.is_ok()
}

/// The result of one poll.
enum ClaimState {
    /// The object has this process's claim, or a claim that this process may not reject.
    Held,
    /// The object was missing or had another claim.
    Replaced,
    /// Another process has rejected this process's claim.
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

/// Claims the bucket for this node, and keeps the claim until the generation ends. Returns `false`
/// if the node may not write, for example because a running process has rejected the claim.
///
/// `last_writer` is the node that wrote the newest metadata backup, unless that process is known to
/// be in this cluster.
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

    // Find out how long to wait: long enough for the process of the previous claim to notice the
    // new claim. Without any previous claim, there is no rival to wait for.
    let mut previous = claimant.load(broker.broker_id()).await?;
    if previous.is_none()
        && let Some(node_id) = last_writer
    {
        previous = claimant.load(node_id).await?;
    }
    let wait = previous.map_or(Duration::ZERO, |previous| {
        previous.poll_interval.max(claimant.interval()) * UNCHANGED_POLLS
    });

    // Put the claim, and poll until it has stayed unchanged for that long, or a voter vouches.
    claimant.store(Uuid::nil()).await?;
    let mut held_for = Duration::ZERO;
    let mut replacements = 0u32;
    while held_for < wait && claimant.may_write() {
        if wait_for_voucher(broker, claimant.interval()).await {
            break;
        }
        match claimant.poll().await? {
            ClaimState::Held => held_for += claimant.interval(),
            ClaimState::Replaced => {
                held_for = Duration::ZERO;
                replacements = replacements.saturating_add(1);
                if replacements == UNCHANGED_POLLS {
                    tracing::warn!(
                        "another process with this node ID uses the bucket; uploads and deletions \
                         wait until it is stopped"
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
    /// Returns whether the broker is still running in the generation of this claim.
    fn is_current(&self) -> bool {
        !self.broker.is_stopping() && self.broker.bucket_generation() == self.generation
    }

    fn may_write(&self) -> bool {
        self.is_current() && !self.broker.is_remote_halted()
    }

    /// Marks the claim as established, and keeps polling for as long as this process may write.
    async fn keep(mut self) {
        self.is_established = true;
        self.vouch_from(now());
        while self.may_write() {
            sleep(self.interval()).await;
            // The bucket counts and logs failed requests.
            if matches!(self.poll().await, Ok(ClaimState::Rejected)) {
                self.report_rejection().await;
            }
        }
    }

    fn interval(&self) -> Duration {
        task_interval(self.bucket.config()).min(POLL_INTERVAL_MAX)
    }

    /// Lets this process vouch for its cluster for a while after `seen_at`, when the object had
    /// this claim. Does nothing until the claim is established.
    fn vouch_from(&self, seen_at: Instant) {
        if let Some(remote) = &self.broker.remote
            && self.is_established
            && self.may_write()
        {
            let expiry = seen_at + self.interval() * VOUCHING_POLLS;
            remote.vouching.own.set(Some((self.generation, expiry)));
        }
    }

    /// Reads the claim object. If the object has another process's claim, rejects that claim.
    async fn poll(&self) -> Result<ClaimState, RemoteError> {
        let began = now();
        let found = self
            .load(self.broker.broker_id())
            .await?
            .unwrap_or_default();

        if found.id == self.id {
            self.vouch_from(began);
            return Ok(ClaimState::Held);
        }

        // Leave the claim of a cluster that has taken the bucket over. Its metadata backups will
        // stop this process.
        if self.generation < found.rival_generation_min {
            return Ok(ClaimState::Held);
        }

        // The object has a rival's claim. Only a process that still belongs to its cluster may
        // contest it.
        let rival_rejects_us = found.rejected == self.id;
        match self.is_registered().await {
            Some(true) => {
                if rival_rejects_us && found.is_established {
                    return Ok(ClaimState::Rejected);
                }
                self.store(found.id).await?;
                // Neither claim is established, so each process rejects the other.
                if rival_rejects_us && !self.is_established {
                    return Ok(ClaimState::Rejected);
                }
            }
            // Put the claim back without a rejection. That keeps the rival waiting until it is
            // known which of the two processes belongs to the cluster.
            None if !found.is_established => self.store(Uuid::nil()).await?,
            None | Some(false) => {}
        }
        Ok(ClaimState::Replaced)
    }

    /// Returns whether the controller confirms this process's broker epoch, or `None` if it does
    /// not respond.
    ///
    /// A process that was paused or cut off may have been replaced by a new process with the same
    /// node ID. The old process must not mistake its successor for a copy and reject it.
    async fn is_registered(&self) -> Option<bool> {
        let broker = &self.broker;
        if !broker.is_cluster_node {
            return Some(true);
        }

        // Use a report of lost replicas that lists none. It changes nothing, but the controller
        // still checks the broker epoch.
        let request = ReportLostReplicasRequest {
            broker_id: broker.broker_id(),
            broker_epoch: broker.broker_epoch(),
            partitions: Vec::new(),
        };
        let response = timeout(
            2 * self.interval(),
            Box::pin(broker.send_to_controller(request)),
        )
        .await;
        let Ok(Ok(result)) = response else {
            return None;
        };
        match result {
            Ok(()) => Some(true),
            Err(MetadataError::StaleBrokerEpoch) => Some(false),
            Err(_) => None,
        }
    }

    /// Reads the claim of node `node_id`. Returns `None` if the node has no claim object.
    async fn load(&self, node_id: i32) -> Result<Option<Claim>, RemoteError> {
        match self.bucket.get_cluster_object(&object_name(node_id)).await {
            Err(RemoteError::Corrupt { .. }) => Ok(Some(Claim::default())),
            result => Ok(result?.map(|bytes| Claim::decode(&bytes).unwrap_or_default())),
        }
    }

    /// Puts this process's claim, naming `rejected` as the claim that it rejects. Does nothing if
    /// this process may not write.
    async fn store(&self, rejected: Uuid) -> Result<(), RemoteError> {
        if !self.may_write() {
            return Ok(());
        }

        let takeover_generations = if self.broker.is_cluster_node {
            TAKEOVER_GENERATIONS
        } else {
            RESTORE_GENERATIONS
        };
        // Only a process that is less than one takeover behind this generation may reject
        // the claim. An older process belongs to the cluster that lost the bucket.
        let rival_generation_min = (self.generation + 1).saturating_sub(takeover_generations);

        // The fields are in the order of `Claim::decode`.
        let mut out = Writer::default();
        out.uuid(self.id);
        out.u64(rival_generation_min);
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

    /// Stops this node's uploads and deletions, and waits until the controller has recorded the
    /// conflict.
    async fn report_rejection(&self) {
        let broker = &self.broker;
        if !self.is_current() {
            return;
        }

        count(Counter::RemoteMetadataBackupConflicts);
        tracing::error!(
            help = "tailwater cluster bucket --help",
            "another copy of this cluster is running and uses the bucket; uploads and deletions \
             are stopped"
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
