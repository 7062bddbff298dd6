//! Carries out a plan on one shard, and passes the requests of followers on to their leaders.
//!
//! Only a leader uploads. Its disk may have plenty of space while a follower's is nearly full, so
//! the follower sends an [`UploadRequest`]. The response says how far the uploads have come, and
//! the follower reads the manifest from the bucket only once there is something new in it.

use std::cell::{OnceCell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use futures_util::future::LocalBoxFuture;
use serde::{Deserialize, Serialize};
use tailwater_partition::Partition;
use tailwater_shards::{Counter, ShardId, YieldBudget, count, spawn};
use tailwater_storage::TopicPartition;
use uuid::Uuid;

use super::plan::Plan;
use crate::broker::BrokerShard;
use crate::cross_shard::CallKind;
use crate::remote::backup;
use crate::{Broker, BrokerError, PeerCallError};

/// The most partitions in one request or response. A follower sends several requests for more, and
/// a receiver ignores the excess.
const PARTITIONS_MAX: usize = 1_000;

/// An offset in a partition.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct PartitionOffset {
    topic: Uuid,
    partition: i32,
    offset: i64,
}

impl PartitionOffset {
    fn new(tp: TopicPartition, offset: i64) -> Self {
        Self {
            topic: tp.topic,
            partition: tp.partition,
            offset,
        }
    }

    fn tp(self) -> TopicPartition {
        TopicPartition::new(self.topic, self.partition)
    }
}

/// A follower's request that its leader upload the records below some offsets now.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct UploadRequest {
    wanted_ends: Vec<PartitionOffset>,
}

/// The ends of the uploaded records, for those partitions of a request that the node leads.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct UploadResponse {
    uploaded_ends: Vec<PartitionOffset>,
}

/// A shard's connections to [`Broker::handle_upload_request`] on other nodes.
pub trait UploadClient {
    /// Sends a request and returns its response. There is one call at a time for each node.
    fn request_uploads(
        &self,
        node_id: i32,
        request: UploadRequest,
    ) -> LocalBoxFuture<'_, Result<UploadResponse, PeerCallError>>;
}

/// A shard's calls to the leaders of its followers.
#[derive(Default)]
pub(super) struct LeaderCalls {
    client: OnceCell<Box<dyn UploadClient>>,
    /// The nodes with a call in flight.
    busy: RefCell<BTreeSet<i32>>,
}

impl Broker {
    /// Lets this shard ask other nodes for uploads. Later calls have no effect.
    pub fn set_upload_client(&self, client: Box<dyn UploadClient>) {
        if let Some(remote) = &self.inner.remote {
            remote.eviction.leader_calls.client.get_or_init(|| client);
        }
    }

    /// Starts the uploads that a follower has asked for, without waiting for them.
    ///
    /// # Errors
    /// `ShuttingDown` if a shard has stopped.
    pub async fn handle_upload_request(
        &self,
        request: UploadRequest,
    ) -> Result<UploadResponse, BrokerError> {
        let image = self.image();
        let mut by_shard = BTreeMap::<ShardId, Vec<PartitionOffset>>::new();
        for wanted in request.wanted_ends.into_iter().take(PARTITIONS_MAX) {
            let topic = image.topic_by_id(wanted.topic);
            if topic.is_some_and(|topic| (0..topic.partitions).contains(&wanted.partition)) {
                let owner = self.inner.owner(wanted.tp());
                by_shard.entry(owner).or_default().push(wanted);
            }
        }

        let mut uploaded_ends = Vec::new();
        for (shard, wanted_ends) in by_shard {
            let start = async move |broker: &Rc<BrokerShard>| start_uploads(broker, &wanted_ends);
            let ends = self.inner.invoke_on(shard, CallKind::Internal, start);
            uploaded_ends.extend(ends.await?);
        }
        Ok(UploadResponse { uploaded_ends })
    }
}

/// Requests the uploads of this shard's leaders, and returns how far they have come.
fn start_uploads(
    broker: &Rc<BrokerShard>,
    wanted_ends: &[PartitionOffset],
) -> Vec<PartitionOffset> {
    let mut uploaded_ends = Vec::new();
    let mut leaders = Vec::new();
    for wanted in wanted_ends {
        if let Ok(partition) = broker.partitions.borrow().find(wanted.tp())
            && partition.is_leader()
            && partition.uses_tiering()
        {
            partition.request_upload(wanted.offset);
            uploaded_ends.push(PartitionOffset::new(wanted.tp(), partition.uploaded_end()));
            leaders.push(partition);
        }
    }
    wake(broker, &leaders);
    uploaded_ends
}

/// Makes the requests of `plan` that concern this shard, and follows up on all that are pending.
pub(super) async fn apply(broker: &Rc<BrokerShard>, plan: &Plan) {
    if plan.closes_bucket_replicas {
        broker.evict_bucket_replicas();
    }

    let mut work = YieldBudget::default();
    let find = |tp: &TopicPartition| broker.partitions.borrow().find(*tp).ok();
    for (tp, offset) in &plan.evictions {
        work.spend(1).await;
        if let Some(partition) = find(tp) {
            partition.request_eviction(*offset);
        }
    }
    for tp in &plan.uploads {
        work.spend(1).await;
        if let Some(partition) = find(tp) {
            count(Counter::RemoteEarlyUploads);
            partition.request_upload(partition.log_end());
        }
    }

    // A follower needs its leader even for an eviction, because it relies only on a manifest of the
    // current leader epoch.
    let mut ready = Vec::new();
    let mut by_leader = BTreeMap::<i32, Vec<PartitionOffset>>::new();
    let partitions = broker.partitions.borrow().all();
    for partition in partitions {
        work.spend(1).await;
        let Some(offset) = partition.pending_space_request() else {
            continue;
        };
        if let Some(leader) = partition.followed_leader() {
            let wanted = PartitionOffset::new(partition.tp(), offset);
            by_leader.entry(leader.broker_id).or_default().push(wanted);
        }
        if partition.is_leader() || partition.is_eviction_pending() {
            ready.push(partition);
        }
    }

    wake(broker, &ready);
    for (leader_id, wanted_ends) in by_leader {
        let call = ask_leader(Rc::clone(broker), leader_id, wanted_ends);
        spawn("request uploads", Box::pin(call)).detach();
    }
}

/// Makes the tiering tasks of `partitions` run now, with everything that they may be waiting for.
fn wake(broker: &Rc<BrokerShard>, partitions: &[Rc<Partition>]) {
    let Some(remote) = broker.remote.as_ref().filter(|_| !partitions.is_empty()) else {
        return;
    };

    let mut needs_backup = false;
    for partition in partitions {
        partition.wake_tiering();
        needs_backup |= partition.is_leader()
            && !backup::is_backed_up(broker, partition.tp(), partition.leader_epoch());
    }

    // A new partition has no task yet, and may not upload before a metadata backup names it.
    remote.tiering_scan_due.notify_one();
    if needs_backup {
        let broker = Rc::clone(broker);
        let call = async move {
            let request = async |broker: &Rc<BrokerShard>| backup::request(broker);
            // This fails only if the shard has stopped.
            _ = broker
                .invoke_on(ShardId(0), CallKind::Internal, request)
                .await;
        };
        spawn("request backup", Box::pin(call)).detach();
    }
}

/// Asks a leader for uploads, and wakes the followers for which it has news. Does nothing while an
/// earlier call to that node is in flight. The next round repeats a call that fails.
async fn ask_leader(broker: Rc<BrokerShard>, leader_id: i32, wanted_ends: Vec<PartitionOffset>) {
    let Some(remote) = &broker.remote else { return };
    let calls = &remote.eviction.leader_calls;
    let Some(client) = calls.client.get() else {
        return;
    };
    if !calls.busy.borrow_mut().insert(leader_id) {
        return;
    }

    for chunk in wanted_ends.chunks(PARTITIONS_MAX) {
        let request = UploadRequest {
            wanted_ends: chunk.to_vec(),
        };
        let Ok(response) = client.request_uploads(leader_id, request).await else {
            break;
        };

        let mut behind = Vec::new();
        for uploaded in response.uploaded_ends.iter().take(PARTITIONS_MAX) {
            if let Ok(partition) = broker.partitions.borrow().find(uploaded.tp())
                && uploaded.offset > partition.uploaded_end()
            {
                behind.push(partition);
            }
        }
        wake(&broker, &behind);
    }
    calls.busy.borrow_mut().remove(&leader_id);
}
