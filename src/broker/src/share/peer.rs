//! Calls to a share group's coordinator or to a partition's leader, on this node or another.
//!
//! A shard has one request in flight for each node and lane. Calls that arrive meanwhile form the next request.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::rc::{Rc, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{LocalBoxFuture, join_all};
use tailwater_codec::kafka::Reader;
use tailwater_codec::kafka::flexible::{Field, RecordSlices, Text};
use tailwater_group::{
    GroupCoordinatorShard, GroupError, Reply, Request, ShareState, StateOperation, StateRequest,
};
use tailwater_metadata::TopicTarget;
use tailwater_shards::mutant::{self, Mutant};
use tailwater_shards::sync::Notify;
use tailwater_shards::{now, spawn, timeout};
use tailwater_storage::TopicPartition;
use uuid::Uuid;

use super::{ShareError, ShareKey, status};
use crate::broker::BrokerShard;
use crate::coordinator::leader_of;
use crate::cross_shard::CallKind;
use crate::produce::ProduceParams;
use crate::{Broker, BrokerError};

/// The kinds of call: three to the coordinator, and the rest to a leader.
pub(super) const READ_STATE: i8 = 0;
pub(super) const WRITE_STATE: i8 = 1;
pub(super) const LIST_TOPICS: i8 = 2;
pub(super) const APPEND: i8 = 3;
pub(super) const STATUS: i8 = 4;
/// Like `STATUS`, for a partition whose dead letters a former leader may have left unwritten.
pub(super) const RESUME: i8 = 5;
/// Like `STATUS`, for a partition whose offsets may have been reset.
pub(super) const REFRESH: i8 = 6;

/// The limits of one request, which only its first call may exceed.
const REQUEST_CALLS_MAX: usize = 64;
const REQUEST_BYTES_MAX: usize = 1 << 20;
/// The most calls that wait for one node and lane. Further ones fail, and are retried.
const QUEUED_MAX: usize = 16_384;
const DECODED_BYTES_MAX: usize = 48 << 20;
const CALL_TIMEOUT: Duration = Duration::from_secs(8);
/// How often a call checks that its node has not been replaced, as when it hangs.
const FAILOVER_CHECK_INTERVAL: Duration = Duration::from_millis(200);
const APPEND_TIMEOUT: Duration = Duration::from_secs(5);

tailwater_codec::flexible_structs! {
    pub(super) struct PeerCall {
        kind: i8,
        group: Text,
        topic: Uuid,
        partition: i32,
        state: ShareState,
        batch: RecordSlices,
    }

    /// The result of a call. Each kind sets only its own fields.
    pub(super) struct PeerResult {
        error_code: i16,
        error_message: Text,
        state: ShareState,
        topics: Vec<Uuid>,
        log_start: i64,
        high_watermark: i64,
        in_flight: i64,
        dead_letter_error: Option<Text>,
    }
}

impl PeerCall {
    pub(super) fn new(kind: i8, (group, tp): &ShareKey) -> Self {
        Self {
            kind,
            group: group.clone(),
            topic: tp.topic,
            partition: tp.partition,
            ..Self::default()
        }
    }
}

/// A class of calls with a connection of its own, so that it does not delay the others.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ShareLane {
    /// Reads and writes of state.
    State,
    /// Appends to dead-letter topics.
    DeadLetters,
    /// Requests for lag and status.
    Status,
}

/// A shard's connections to [`Broker::handle_share_calls`] on other nodes.
pub trait ShareChannel {
    /// Sends a request and returns its response. There is one call at a time for each node and lane.
    fn call(
        &self,
        node_id: i32,
        lane: ShareLane,
        request: Bytes,
    ) -> LocalBoxFuture<'_, Result<Bytes, String>>;
}

#[derive(Default)]
struct PendingCall {
    call: Cell<PeerCall>,
    result: Cell<Option<PeerResult>>,
    done: Notify,
}

type Destination = (i32, ShareLane);

#[derive(Default)]
pub(super) struct Peers {
    channel: OnceCell<Box<dyn ShareChannel>>,
    /// Each entry has a task that sends its calls.
    queues: RefCell<BTreeMap<Destination, VecDeque<Weak<PendingCall>>>>,
}

fn decode<T: Field>(bytes: &[u8]) -> Result<Vec<T>, String> {
    let all: Vec<T> = Field::read(&mut Reader::with_limit(bytes, DECODED_BYTES_MAX), 0)
        .map_err(|error| error.to_string())?;
    Some(all)
        .filter(|it| it.len() <= REQUEST_CALLS_MAX)
        .ok_or_else(|| "too many share group calls".to_owned())
}

impl Broker {
    /// Connects this shard's share partitions to the other nodes of a cluster.
    pub fn set_share_channel(&self, channel: Box<dyn ShareChannel>) {
        self.inner.shares.peers.channel.get_or_init(|| channel);
    }

    /// Handles a request from another node's [`ShareChannel`].
    ///
    /// # Errors
    /// The request is malformed.
    pub async fn handle_share_calls(&self, request: Bytes) -> Result<Bytes, String> {
        let failed = |error: ShareError| PeerResult {
            error_code: error.code,
            error_message: error.message,
            ..PeerResult::default()
        };
        let calls = decode(&request)?.into_iter().map(async |call| {
            Box::pin(handle(&self.inner, call))
                .await
                .unwrap_or_else(failed)
        });
        Ok(join_all(calls).await.encoded(0).into())
    }
}

pub(super) async fn call(
    broker: &Rc<BrokerShard>,
    call: PeerCall,
) -> Result<PeerResult, ShareError> {
    let group = call.group.clone();
    let topic = call.topic;
    let partition = call.partition;
    let lane = match call.kind {
        APPEND => ShareLane::DeadLetters,
        STATUS | RESUME | REFRESH => ShareLane::Status,
        _ => ShareLane::State,
    };
    let find_node = || match lane {
        ShareLane::State => leader_of::<GroupCoordinatorShard>(broker, &group).map(|it| it.0),
        _ => Some(broker.image().topic_by_id(topic)?.state(partition)?.leader),
    };
    let Some(node) = find_node().filter(|it| *it >= 0 && *it != broker.broker_id()) else {
        return Box::pin(handle(broker, call)).await;
    };
    let pending = Rc::new(PendingCall {
        call: Cell::new(call),
        ..PendingCall::default()
    });
    {
        let mut queues = broker.shares.peers.queues.borrow_mut();
        let queue = queues.entry((node, lane)).or_insert_with(|| {
            spawn(
                "share group calls",
                send_queued(broker.clone(), (node, lane)),
            )
            .detach();
            VecDeque::new()
        });
        if queue.len() >= QUEUED_MAX {
            return Err(BrokerError::RequestTimedOut.into());
        }
        queue.push_back(Rc::downgrade(&pending));
    }
    let deadline = now() + CALL_TIMEOUT;
    while timeout(FAILOVER_CHECK_INTERVAL, pending.done.notified())
        .await
        .is_err()
    {
        if now() >= deadline || find_node() != Some(node) {
            break;
        }
    }
    match pending.result.take().filter(|it| it.state.is_valid()) {
        Some(result) if result.error_code == 0 => Ok(result),
        Some(result) => Err(ShareError {
            code: result.error_code,
            message: result.error_message,
        }),
        None => Err(ShareError {
            message: format!("Node {node} did not respond.").into(),
            ..BrokerError::RequestTimedOut.into()
        }),
    }
}

async fn send_queued(broker: Rc<BrokerShard>, destination: Destination) {
    let peers = &broker.shares.peers;
    // Some engines run a new task at once, while its creator has the queues.
    tailwater_shards::yield_now().await;
    loop {
        let mut waiting = Vec::new();
        let mut calls = Vec::new();
        let mut bytes = 0;
        while calls.len() < REQUEST_CALLS_MAX
            && bytes < REQUEST_BYTES_MAX
            && let Some(next) = peers
                .queues
                .borrow_mut()
                .get_mut(&destination)
                .and_then(VecDeque::pop_front)
        {
            let Some(pending) = next.upgrade() else {
                continue;
            };
            let call = pending.call.take();
            bytes += size_of_val(&call.state.batches[..])
                + call.batch.0.iter().map(Bytes::len).sum::<usize>();
            calls.push(call);
            waiting.push(pending);
        }
        let Some(channel) = peers.channel.get().filter(|_| !calls.is_empty()) else {
            break;
        };
        let response = channel
            .call(destination.0, destination.1, calls.encoded(0).into())
            .await;
        let results = response.and_then(|it| decode(&it)).inspect_err(|error| {
            tracing::debug!(node = destination.0, error, "share group call failed")
        });
        let mut results = results.into_iter().flatten();
        for pending in waiting {
            pending.result.set(results.next());
            pending.done.notify_one();
        }
    }
    peers.queues.borrow_mut().remove(&destination);
}

async fn handle(shard: &Rc<BrokerShard>, mut call: PeerCall) -> Result<PeerResult, ShareError> {
    let broker = Broker::of(shard);
    let tp = TopicPartition::new(call.topic, call.partition);
    let access = |operation| {
        Request::ShareState(StateRequest {
            group: call.group.clone(),
            partition: (tp.topic, tp.partition),
            operation,
        })
    };
    let request = match call.kind {
        READ_STATE => access(StateOperation::Read(
            call.state.leader_epoch,
            call.state.sequence,
        )),
        WRITE_STATE => access(StateOperation::Write(call.state)),
        LIST_TOPICS => Request::ShareOffsets(call.group.clone()),
        APPEND if mutant::is(Mutant::DeadLetterNotWritten) => return Ok(PeerResult::default()),
        APPEND => {
            let batch = (
                TopicTarget::Known(tp.topic),
                tp.partition,
                call.batch.0.pop().unwrap_or_default(),
            );
            let produce = broker
                .submit_produce(ProduceParams::new(-1, APPEND_TIMEOUT), [batch])
                .await;
            produce
                .wait_for_results()
                .await
                .remove(0)
                .map_err(|it| it.error)?;
            return Ok(PeerResult::default());
        }
        STATUS | RESUME | REFRESH => {
            let key = (call.group, tp);
            let kind = call.kind;
            return shard
                .invoke_on(
                    shard.owner(tp),
                    CallKind::Internal,
                    async move |shard: &Rc<BrokerShard>| status::of_leader(shard, &key, kind),
                )
                .await?;
        }
        other => return Err(GroupError::InvalidRequest(format!("Unknown call {other}.")).into()),
    };
    let _permit = shard.shares.coordinator_calls.acquire(1).await;
    match broker.call_group_coordinator(call.group, request).await? {
        // Clients refresh their metadata and retry after this error.
        Reply::ShareState(Err(GroupError::GroupIdNotFound(_))) => {
            Err(GroupError::UnknownTopicOrPartition.into())
        }
        Reply::ShareState(state) => Ok(PeerResult {
            state: state?,
            ..PeerResult::default()
        }),
        Reply::ShareOffsets(offsets) => {
            let mut topics = Vec::from_iter(offsets.iter().flatten().map(|it| it.partition.0));
            topics.dedup();
            Ok(PeerResult {
                topics,
                ..PeerResult::default()
            })
        }
        other => unreachable!("unexpected coordinator reply: {other:?}"),
    }
}
