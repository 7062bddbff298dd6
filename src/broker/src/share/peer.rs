//! Calls to a share group's coordinator or to a partition's leader, on this node or another.
//!
//! A partition's leader keeps each share group's delivery state (a *share partition*), and stores
//! it through the group's coordinator. It also copies failed records (*dead letters*) to another
//! topic, and reports its status. All of these can involve a second node.
//!
//! [`call`] finds the node that must handle a call. On this node it runs [`handle`] directly. For
//! another node it queues the call, and [`send_queued`] sends the queue. Calls travel in three
//! *lanes*, each with its own connection. A shard has one request in flight for each node and lane,
//! and the calls that arrive meanwhile form the next request.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::rc::{Rc, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{LocalBoxFuture, join_all};
use tailwater_codec::DecodeError;
use tailwater_codec::kafka::Reader;
use tailwater_codec::kafka::flexible::{Field, RecordSlices, Text};
use tailwater_group::{
    GroupCoordinatorShard, GroupError, Reply, Request, ShareState, StateOperation, StateRequest,
    TopicIdPartition,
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
use crate::produce::{PartitionBatch, ProduceParams};
use crate::{Broker, BrokerError, PeerCallError};

// The kinds of call. Reads, writes and `LIST_TOPICS` go to the group's coordinator, and the others
// to a partition's leader.

/// Reads the stored state of a share partition.
pub(super) const READ_STATE: i8 = 0;
/// Writes the stored state of a share partition.
pub(super) const WRITE_STATE: i8 = 1;
/// Lists the topics that the group reads.
pub(super) const LIST_TOPICS: i8 = 2;
/// Appends a batch to a dead-letter topic.
pub(super) const APPEND: i8 = 3;
/// Returns a partition's offsets and the status of its share partition.
pub(super) const STATUS: i8 = 4;
/// Like `STATUS`, for a partition whose dead letters a former leader may have left unwritten.
pub(super) const RESUME: i8 = 5;
/// Like `STATUS`, for a partition whose offsets may have been reset.
pub(super) const REFRESH: i8 = 6;
/// Writes the changes to the stored state of a share partition.
pub(super) const WRITE_DELTA: i8 = 7;

/// The most calls in one request.
const REQUEST_CALLS_MAX: usize = 64;
/// The size at which a request is full, so that no further call is added.
const REQUEST_BYTES_MAX: usize = 1 << 20;
/// The most calls that wait for one node and lane. Further calls fail, and are retried.
const QUEUED_MAX: usize = 16_384;
/// The memory limit for decoding one request or response.
const DECODED_BYTES_MAX: usize = 48 << 20;
const CALL_TIMEOUT: Duration = Duration::from_secs(8);
/// How often a waiting call checks that its node is still the coordinator or leader. The cluster
/// replaces a node that hangs, and the call then gives up early.
const FAILOVER_CHECK_INTERVAL: Duration = Duration::from_millis(200);
const APPEND_TIMEOUT: Duration = Duration::from_secs(5);

/// The value of a produce's `acks` that stands for `all`.
const ACKS_ALL: i16 = -1;

tailwater_codec::flexible_structs! {
    /// One call. Each kind sets only the fields that it needs.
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
    pub(super) fn new(kind: i8, ShareKey { group, tp }: &ShareKey) -> Self {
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
    /// Sends a request and returns its response. There is one call at a time for each node and
    /// lane.
    fn call(
        &self,
        node_id: i32,
        lane: ShareLane,
        request: Bytes,
    ) -> LocalBoxFuture<'_, Result<Bytes, PeerCallError>>;
}

/// A call to another node that is queued or in flight.
#[derive(Default)]
struct PendingCall {
    call: Cell<PeerCall>,
    result: Cell<Option<PeerResult>>,
    done: Notify,
}

/// The connection on which a call is sent.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Destination {
    node: i32,
    lane: ShareLane,
}

/// A shard's calls to other nodes.
#[derive(Default)]
pub(super) struct Peers {
    channel: OnceCell<Box<dyn ShareChannel>>,
    /// The queued calls. Each queue has a task that sends its calls. The references are weak, so
    /// that a call whose caller has given up is not sent.
    queues: RefCell<BTreeMap<Destination, VecDeque<Weak<PendingCall>>>>,
}

impl Peers {
    /// Takes the calls of the next request from a queue. Returns them with their callers' handles,
    /// in the same order.
    fn take_request(&self, destination: Destination) -> (Vec<PeerCall>, Vec<Rc<PendingCall>>) {
        let mut calls = Vec::new();
        let mut waiting = Vec::new();
        let mut bytes = 0;

        let mut queues = self.queues.borrow_mut();
        while calls.len() < REQUEST_CALLS_MAX
            && bytes < REQUEST_BYTES_MAX
            && let Some(next) = queues.get_mut(&destination).and_then(VecDeque::pop_front)
        {
            let Some(pending) = next.upgrade() else {
                continue;
            };
            let call = pending.call.take();
            bytes += size_of_val(&call.state.batches[..]);
            bytes += call.batch.0.iter().map(Bytes::len).sum::<usize>();
            calls.push(call);
            waiting.push(pending);
        }
        (calls, waiting)
    }
}

/// The reason why another node's share group calls, or their results, cannot be decoded.
#[derive(Debug, thiserror::Error)]
pub enum ShareMessageError {
    /// The bytes are not a list of calls or results.
    #[error("{0}")]
    Malformed(DecodeError),
    /// The list is longer than one request may be.
    #[error("too many share group calls")]
    TooManyCalls,
}

/// Decodes the calls of a request, or the results of a response.
fn decode<T: Field>(bytes: &[u8]) -> Result<Vec<T>, ShareMessageError> {
    let all: Vec<T> = Field::read(&mut Reader::with_limit(bytes, DECODED_BYTES_MAX), 0)
        .map_err(ShareMessageError::Malformed)?;
    if all.len() > REQUEST_CALLS_MAX {
        return Err(ShareMessageError::TooManyCalls);
    }
    Ok(all)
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
    pub async fn handle_share_calls(&self, request: Bytes) -> Result<Bytes, ShareMessageError> {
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

/// Runs a call on the node that its kind addresses, and returns the result.
///
/// # Errors
/// The error of the call, or `RequestTimedOut` if the node's queue is full or the node does not
/// respond.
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

    // Handle the call here unless another node is known to be responsible. A negative ID means that
    // there is no leader, and the local handler then returns the right error.
    let find_node = || match lane {
        ShareLane::State => {
            leader_of::<GroupCoordinatorShard>(broker, &group).map(|leader| leader.broker_id)
        }
        _ => Some(broker.image().topic_by_id(topic)?.state(partition)?.leader),
    };
    let Some(node) = find_node().filter(|node| *node >= 0 && *node != broker.broker_id()) else {
        return Box::pin(handle(broker, call)).await;
    };

    let pending = Rc::new(PendingCall {
        call: Cell::new(call),
        ..PendingCall::default()
    });
    enqueue(broker, Destination { node, lane }, &pending)?;

    // Wait for the result. Give up at the deadline, or as soon as another node has taken over.
    let deadline = now() + CALL_TIMEOUT;
    loop {
        let is_done = timeout(FAILOVER_CHECK_INTERVAL, pending.done.notified())
            .await
            .is_ok();
        if is_done || now() >= deadline || find_node() != Some(node) {
            break;
        }
    }

    // Treat a result with a malformed state like no result, because it comes from the
    // network.
    match pending
        .result
        .take()
        .filter(|result| result.state.is_valid())
    {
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

/// Adds a call to the queue of `destination`, and starts the queue's task if the queue is new.
/// Fails if the queue is full.
fn enqueue(
    broker: &Rc<BrokerShard>,
    destination: Destination,
    pending: &Rc<PendingCall>,
) -> Result<(), BrokerError> {
    let mut queues = broker.shares.peers.queues.borrow_mut();
    let queue = queues.entry(destination).or_insert_with(|| {
        spawn(
            "share group calls",
            send_queued(broker.clone(), destination),
        )
        .detach();
        VecDeque::new()
    });
    if queue.len() >= QUEUED_MAX {
        return Err(BrokerError::RequestTimedOut);
    }

    queue.push_back(Rc::downgrade(pending));
    Ok(())
}

/// Sends the queued calls of one destination, a request at a time, and removes the queue once it is
/// empty.
async fn send_queued(broker: Rc<BrokerShard>, destination: Destination) {
    let peers = &broker.shares.peers;
    let Destination { node, lane } = destination;

    // Yield first, because some engines run a new task at once, while `enqueue` still borrows the
    // queues.
    tailwater_shards::yield_now().await;

    loop {
        let (calls, waiting) = peers.take_request(destination);
        if calls.is_empty() {
            break;
        }
        let Some(channel) = peers.channel.get() else {
            break;
        };

        let response = channel.call(node, lane, calls.encoded(0).into()).await;
        let results = response
            .and_then(|bytes| decode(&bytes).map_err(PeerCallError::new))
            .unwrap_or_else(|error| {
                let error = error.to_string();
                tracing::debug!(node, error, "share group call failed");
                Vec::new()
            });

        // Wake every caller. A caller without a result reports that the node did not respond.
        let mut results = results.into_iter();
        for pending in waiting {
            pending.result.set(results.next());
            pending.done.notify_one();
        }
    }

    peers.queues.borrow_mut().remove(&destination);
}

/// Handles a call on this node.
async fn handle(shard: &Rc<BrokerShard>, mut call: PeerCall) -> Result<PeerResult, ShareError> {
    let broker = Broker::of(shard);
    let tp = TopicPartition::new(call.topic, call.partition);
    let access = |operation| {
        Request::ShareState(StateRequest {
            group: call.group.clone(),
            partition: TopicIdPartition::new(tp.topic, tp.partition),
            operation,
        })
    };

    // Calls to a leader return from within the match. The other calls become a request to the
    // coordinator.
    let request = match call.kind {
        READ_STATE => access(StateOperation::Read(
            call.state.leader_epoch,
            call.state.sequence,
        )),
        WRITE_STATE => access(StateOperation::Write(call.state)),
        WRITE_DELTA => access(StateOperation::WriteDelta(call.state)),
        LIST_TOPICS => Request::ShareOffsets(call.group.clone()),
        // A deliberate bug that only tests enable, to prove that they detect it.
        APPEND if mutant::is_injected(Mutant::DeadLetterNotWritten) => {
            return Ok(PeerResult::default());
        }
        APPEND => {
            let batch = call.batch.0.pop().unwrap_or_default();
            append(&broker, tp, batch).await?;
            return Ok(PeerResult::default());
        }
        STATUS | RESUME | REFRESH => {
            let key = ShareKey {
                group: call.group,
                tp,
            };
            let kind = call.kind;
            let report = async move |shard: &Rc<BrokerShard>| status::of_leader(shard, &key, kind);
            let _route = shard.router.route(|| std::iter::once(tp)).await;
            return shard
                .invoke_on(shard.owner(tp), CallKind::Internal, report)
                .await?;
        }
        other => return Err(GroupError::InvalidRequest(format!("Unknown call {other}.")).into()),
    };

    let _permit = shard.shares.coordinator_calls.acquire(1).await;
    match broker.call_group_coordinator(call.group, request).await? {
        // Report a missing group with an error after which clients refresh their metadata and
        // retry.
        Reply::ShareState(Err(GroupError::GroupIdNotFound(_))) => {
            Err(GroupError::UnknownTopicOrPartition.into())
        }
        Reply::ShareState(state) => Ok(PeerResult {
            state: state?,
            ..PeerResult::default()
        }),
        Reply::ShareOffsets(offsets) => {
            let mut topics = Vec::new();
            for offset in offsets.iter().flatten() {
                topics.push(offset.partition.topic_id);
            }
            topics.dedup();
            Ok(PeerResult {
                topics,
                ..PeerResult::default()
            })
        }
        other => unreachable!("unexpected coordinator reply: {other:?}"),
    }
}

/// Appends a batch to a partition with `acks=all`, and waits for its commit.
async fn append(broker: &Broker, tp: TopicPartition, batch: Bytes) -> Result<(), BrokerError> {
    let params = ProduceParams::new(ACKS_ALL, APPEND_TIMEOUT);
    let batches = [PartitionBatch {
        topic: TopicTarget::Known(tp.topic),
        partition: tp.partition,
        batch,
    }];
    let produce = broker.submit_produce(params, batches).await;

    let result = produce.wait_for_results().await.remove(0);
    result.map_err(|failure| failure.error)?;
    Ok(())
}
