//! Fetch: returns records to consumers and to followers, waiting until enough data is available.
//!
//! [`handle`] converts the request to the broker's type (`translate`), removes the partitions that
//! the client may not read (`remove_denied`), and lets the broker read or wait. `encode_response`
//! then writes the outcome straight into the response frame. Records beyond 2 KiB are sent without
//! copying.
//!
//! Followers fetch on the listener for traffic between nodes (`shard.serves_peers`), and take the
//! shorter path of `handle_follower`. On both paths, `stages` collects timestamps for the latency
//! metrics, including the time spent waiting for other *shards* (the server's other threads).

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tailwater_broker::fetch::{
    FetchOutcome, FetchPartition, FetchRequest, FetchedPartition, ReplicaId, ReplicaResponse,
};
use tailwater_broker::{BrokerError, Parts};
use tailwater_metadata::TopicKey;
use tailwater_metadata::error_code::{
    FENCED_LEADER_EPOCH, NONE, NOT_LEADER_OR_FOLLOWER, TOPIC_AUTHORIZATION_FAILED,
    UNKNOWN_SERVER_ERROR, UNKNOWN_TOPIC_ID, UNKNOWN_TOPIC_OR_PARTITION,
};
use tailwater_partition::Isolation;
use tailwater_security::{Operation, QuotaKey};
use tailwater_shards::YieldBudget;
use tailwater_storage::AbortedTransaction as Aborted;
use tailwater_wire::fetch::{
    AbortedTransaction, DivergingEpoch, FetchPartitionResponse, FetchRequest as WireRequest,
    FetchResponse, FetchResponseWriter, FetchTopicResponse,
};
use tailwater_wire::produce::CurrentLeader;
use tailwater_wire::{ApiKey, BorrowedTopicRef, Encoded, RequestHeader, Response, WireError};

use super::common::{current_leader, endpoints, isolation, milliseconds, topic_key};
use crate::constants::FETCH_WAIT_MAX;
use crate::net::connection::Reply;
use crate::observability::request_stages::Stages;
use crate::request::router::{encode, encoded};
use crate::request::{FetchAuthorization, RequestContext};
use crate::shard::Shard;

/// The first version that identifies topics by ID.
const TOPIC_IDS_FROM: i16 = 13;
/// The first version in which a follower names its broker epoch (KIP-903).
const REPLICA_EPOCH_FROM: i16 = 15;

/// Handles a fetch. The reply holds the records' memory until they are sent.
///
/// `lags` returns whether the client has yet to read earlier responses. Such slow readers have a
/// memory pool of their own, so that they cannot delay other clients.
pub(crate) async fn handle(
    shard: &Shard,
    context: &RequestContext,
    request: WireRequest,
    lags: &dyn Fn() -> bool,
    stages: &mut Stages,
) -> Reply {
    let header = &context.header;
    let accepts_followers = shard.serves_peers && header.version >= REPLICA_EPOCH_FROM;
    if let Some(error_code) = rejection_code(&request, accepts_followers) {
        stages.stamp_done();
        let rejected = Response::Fetch(rejected_response(request, error_code));
        shard.errors.count_response(&rejected);
        return context.reply(encode(header, rejected), None);
    }

    // Followers identify themselves with their broker ID. Consumers send a negative ID.
    if request.replica_id >= 0 {
        return Box::pin(handle_follower(shard, context, request, stages)).await;
    }

    let mut request = translate(shard, header.version, request);

    // An edge site (a remote broker that forwards its records to this cluster) may fetch at most
    // one second of its quota. For other clients, the limit stays as it is.
    request.max_bytes = context.limit_site_fetch(shard, request.max_bytes);

    // Each step below takes time proportional to the number of partitions, so yield periodically.
    let mut work = YieldBudget::default();
    work.spend(request.partitions.len()).await;
    let denied = match remove_denied(shard, context, &mut request) {
        Ok(denied) => denied,
        Err(error) => {
            stages.stamp_done();
            let response = encode_response(shard, header, request.isolation, error.into(), 0);
            return context.reply(encoded(header, response), None);
        }
    };

    // A fetch that waits must move its request to the memory pool for waiting fetches. If that pool
    // is full, the fetch returns the available data at once.
    if !context.admission.borrow_mut().park(&shard.request_memory) {
        request.max_wait = Duration::ZERO;
    }
    let isolation = request.isolation;
    let acl_version = context.authorizer(shard).version();

    work.spend(request.partitions.len() + denied.len()).await;
    let broker = context.charging_broker(shard);
    let implicit = Some(&context.session.implicit_fetch);
    let (mut outcome, reservation) = broker.fetch_with_reservation(request, implicit, lags).await;
    if outcome.session_id != 0 {
        // Remember that every partition of the fetch session has been authorized at this ACL
        // version. Incremental fetches do not name the partitions again.
        context
            .session
            .fetch_authorization
            .set(Some(FetchAuthorization {
                acl_version,
                fetch_session_id: outcome.session_id,
            }));
    }
    if context.session.control.load.is_sampled() {
        record_partition_uses(shard, context, &outcome.partitions);
    }
    outcome.partitions.extend(denied);
    work.spend(outcome.partitions.len()).await;

    stages.record_cross_shard_time(outcome.cross_shard_time);
    stages.stamp_done();

    // Charge the bytes of the records to the client's fetch quota.
    let records = outcome
        .partitions
        .iter()
        .flat_map(|fetched| &fetched.records);
    let usage = (QuotaKey::Fetch, records.map(Bytes::len).sum());
    let throttle_ms = context.throttle(shard, Some(usage));

    let response = encode_response(shard, header, isolation, outcome, throttle_ms);
    context.reply(encoded(header, response), reservation)
}

/// Adds the partitions that have returned records to the connection balancer's sample.
#[cold]
fn record_partition_uses(shard: &Shard, context: &RequestContext, partitions: &[FetchedPartition]) {
    let image = shard.broker.image();
    for fetched in partitions {
        if fetched.records.is_empty() {
            continue;
        }

        let topic = match &fetched.topic {
            TopicKey::Name(name) => image.topic(name),
            TopicKey::Id(id) => image.topic_by_id(*id),
        };
        if let Some(topic) = topic {
            let session = &context.session;
            session.record_partition_use(shard, topic.id, fetched.partition);
        }
    }
}

/// Handles a follower's fetch, to which no ACLs or quotas apply. The fetch stops waiting when the
/// follower sends another request, so that a follower can change its partitions without a new
/// connection.
async fn handle_follower(
    shard: &Shard,
    context: &RequestContext,
    request: WireRequest,
    stages: &mut Stages,
) -> Reply {
    let header = &context.header;
    let session = &context.session;
    let replica = ReplicaId {
        broker_id: request.replica_id,
        broker_epoch: request.replica_epoch,
    };

    let window_end = request.window_end;
    let mut request = translate(shard, header.version, request);

    // As for a consumer, the fetch may wait only if it fits in the memory pool for waiting fetches.
    if !context.admission.borrow_mut().park(&shard.request_memory) {
        request.max_wait = Duration::ZERO;
    }
    let interrupt = session.control.next_request();
    let fetch = shard.broker.fetch_as_replica(
        &session.replica_fetch,
        replica,
        request,
        window_end,
        interrupt,
    );
    let response = fetch.await;
    reply_to_follower(shard, context, response, stages)
}

/// Waits for a further response to a follower's streaming fetch, after a reply with
/// [`Reply::then_continue`].
pub(crate) async fn continue_stream(
    shard: &Shard,
    context: &RequestContext,
    stages: &mut Stages,
) -> Reply {
    let session = &context.session;
    let interrupt = session.control.next_request();
    let fetch = shard
        .broker
        .continue_replica_fetch(&session.replica_fetch, interrupt);
    let response = fetch.await;
    reply_to_follower(shard, context, response, stages)
}

/// Builds the reply to a follower's fetch. Without a response, nothing is sent.
fn reply_to_follower(
    shard: &Shard,
    context: &RequestContext,
    response: Option<ReplicaResponse>,
    stages: &mut Stages,
) -> Reply {
    stages.stamp_done();
    let Some(response) = response else {
        return context.reply(Some(Encoded::default()), None);
    };

    let header = &context.header;
    let outcome = response.outcome;
    stages.record_cross_shard_time(outcome.cross_shard_time);
    let frame = encode_response(shard, header, Isolation::ReadUncommitted, outcome, 0);
    Reply {
        then_continue: response.continues,
        ..context.reply(encoded(header, frame), response.reservation)
    }
}

/// Removes the partitions that the client may not read from the request, and returns their errors.
/// If there are any, the fetch does not wait.
///
/// # Errors
/// The fetch session was created before an ACL change, or by another connection or principal. The
/// client then starts a new session, in which every partition is authorized again.
fn remove_denied(
    shard: &Shard,
    context: &RequestContext,
    request: &mut FetchRequest,
) -> Result<Vec<FetchedPartition>, BrokerError> {
    let authorizer = context.authorizer(shard);
    if !authorizer.is_on() {
        return Ok(Vec::new());
    }

    // An incremental fetch also reads the session's other partitions, so their earlier
    // authorization must still hold.
    let is_incremental = request.session_id != 0 && request.session_epoch > 0;
    let required = FetchAuthorization {
        acl_version: authorizer.version(),
        fetch_session_id: request.session_id,
    };
    if is_incremental && context.session.fetch_authorization.get() != Some(required) {
        return Err(BrokerError::FetchSessionIdNotFound {
            id: request.session_id,
        });
    }

    let image = shard.broker.image();
    let is_readable = |requested: &FetchPartition| match &requested.topic {
        TopicKey::Name(name) => authorizer.authorize_topic(Operation::Read, name),
        TopicKey::Id(id) => {
            let topic = image.topic_by_id(*id);
            // Let an unknown topic ID pass, because the broker reports it.
            topic.is_none_or(|topic| authorizer.authorize_topic(Operation::Read, &topic.name))
        }
    };
    let all = std::mem::take(&mut request.partitions);
    let (allowed, denied): (Parts<_>, Parts<_>) = all.into_iter().partition(is_readable);
    request.partitions = allowed;

    if !denied.is_empty() {
        request.max_wait = Duration::ZERO;
    }
    let denied = denied.into_iter();
    let rejected = |requested: FetchPartition| {
        FetchedPartition::failed(
            requested.topic,
            requested.partition,
            BrokerError::TopicDenied,
        )
    };
    Ok(denied.map(rejected).collect())
}

/// Returns the error code for a request that is rejected entirely: an invalid isolation level, or a
/// follower's fetch unless `accepts_followers`.
fn rejection_code(request: &WireRequest, accepts_followers: bool) -> Option<i16> {
    if !matches!(request.isolation_level, 0 | 1) {
        return Some(UNKNOWN_SERVER_ERROR);
    }
    if request.replica_id >= 0 && !accepts_followers {
        return Some(NOT_LEADER_OR_FOLLOWER);
    }
    None
}

/// Builds the response to a rejected request, with `error_code` on every requested partition.
fn rejected_response(request: WireRequest, error_code: i16) -> FetchResponse {
    let topics = request.topics.into_iter().map(|topic| FetchTopicResponse {
        partitions: topic
            .partitions
            .iter()
            .map(|requested| FetchPartitionResponse::with_error(requested.partition, error_code))
            .collect(),
        topic: topic.topic,
    });

    // NOT_LEADER_OR_FOLLOWER is an error of partitions, so it is not repeated for the whole
    // request.
    let error_code = if error_code == UNKNOWN_SERVER_ERROR {
        error_code
    } else {
        NONE
    };
    FetchResponse {
        error_code,
        topics: topics.collect(),
        ..FetchResponse::default()
    }
}

/// Converts the request to the broker's type, which has one flat list of partitions.
fn translate(shard: &Shard, version: i16, request: WireRequest) -> FetchRequest {
    let count = request
        .topics
        .iter()
        .map(|topic| topic.partitions.len())
        .sum();
    let mut partitions = Parts::with_capacity(count);
    for topic in &request.topics {
        let key = topic_key(&topic.topic);
        partitions.extend(topic.partitions.iter().map(|requested| FetchPartition {
            topic: key.clone(),
            partition: requested.partition,
            current_leader_epoch: requested.current_leader_epoch,
            fetch_offset: requested.fetch_offset,
            last_fetched_epoch: requested.last_fetched_epoch,
            log_start_offset: requested.log_start_offset,
            max_bytes: requested.partition_max_bytes,
        }));
    }

    let mut forgotten = Vec::new();
    for topic in &request.forgotten {
        let key = topic_key(&topic.topic);
        forgotten.extend(topic.partitions.iter().map(|index| (key.clone(), *index)));
    }

    // The client's rack matters only in a cluster, where it can select a replica to read from
    // (KIP-392).
    let has_rack = !request.rack_id.is_empty() && shard.broker.is_cluster_node();
    FetchRequest {
        rack: has_rack.then(|| Arc::from(&*request.rack_id)),
        max_wait: milliseconds(request.max_wait_ms).min(FETCH_WAIT_MAX),
        min_bytes: request.min_bytes,
        max_bytes: request.max_bytes,
        isolation: isolation(request.isolation_level),
        session_id: request.session_id,
        session_epoch: request.session_epoch,
        uses_topic_ids: version >= TOPIC_IDS_FROM,
        partitions,
        forgotten,
    }
}

/// Encodes the outcome of a fetch, and counts its error codes for the metrics.
fn encode_response(
    shard: &Shard,
    header: &RequestHeader,
    isolation: Isolation,
    outcome: FetchOutcome,
    throttle_ms: i32,
) -> Result<Encoded, WireError> {
    if let Some(error) = outcome.error {
        shard.errors.count(ApiKey::Fetch, error.code());

        // An error of the whole request has session ID 0, no topics and no leader addresses.
        return FetchResponseWriter::new(header, throttle_ms, error.code(), 0, 0).end(&[]);
    }

    // The response groups partitions by topic. Each run of consecutive partitions of one topic
    // becomes an entry.
    let mut fetched = outcome.partitions;
    let topic_count = fetched.chunk_by(|a, b| a.topic == b.topic).count();
    let mut response =
        FetchResponseWriter::new(header, throttle_ms, NONE, outcome.session_id, topic_count);
    let mut leaders = Vec::new();
    for of_topic in fetched.chunk_by_mut(|a, b| a.topic == b.topic) {
        let Some(first) = of_topic.first() else {
            continue;
        };
        let topic = first.topic.clone();
        let named = match &topic {
            TopicKey::Name(name) => BorrowedTopicRef::Name(name),
            TopicKey::Id(id) => BorrowedTopicRef::Id(*id),
        };
        let partitions = of_topic.iter_mut().map(|fetched| {
            let response = partition_response(shard, isolation, fetched);
            leaders.extend(response.current_leader);
            response
        });
        response.topic(named, partitions);
    }

    // Add the addresses of the leaders that the partitions' hints name (KIP-951).
    let endpoints = if leaders.is_empty() {
        Vec::new()
    } else {
        endpoints(shard, leaders.iter())
    };
    response.end(&endpoints)
}

/// Builds a partition's entry, moving the records out of `fetched`.
fn partition_response(
    shard: &Shard,
    isolation: Isolation,
    fetched: &mut FetchedPartition,
) -> FetchPartitionResponse {
    let error_code = fetched.error.as_ref().map_or(NONE, BrokerError::code);
    shard.errors.count(ApiKey::Fetch, error_code);

    let has_stale_leader = matches!(error_code, NOT_LEADER_OR_FOLLOWER | FENCED_LEADER_EPOCH);
    let leader = if has_stale_leader {
        leader_hint(shard, fetched)
    } else {
        None
    };

    FetchPartitionResponse {
        high_watermark: fetched.high_watermark,
        last_stable_offset: fetched.last_stable_offset,
        log_start_offset: fetched.log_start_offset,
        aborted: aborted(isolation, error_code, &fetched.aborted),
        records: std::mem::take(&mut fetched.records),
        diverging_epoch: fetched.diverging_epoch.map(|end| DivergingEpoch {
            epoch: end.leader_epoch,
            end_offset: end.end_offset,
        }),
        current_leader: leader,
        preferred_read_replica: fetched.preferred_read_replica.unwrap_or(-1),
        ..FetchPartitionResponse::with_error(fetched.partition, error_code)
    }
}

/// Returns the leader that a client should use after it has used the wrong broker or leader epoch
/// (KIP-951).
fn leader_hint(shard: &Shard, fetched: &FetchedPartition) -> Option<CurrentLeader> {
    let image = shard.broker.image();
    let topic = image.topic_by_key(&fetched.topic)?;
    if let Some(state) = topic.state(fetched.partition) {
        if state.leader < 0 {
            return None;
        }
        return Some(current_leader(shard, topic, fetched.partition));
    }

    // The metadata has no state for the partition, so use the leader epoch that the fetch found.
    Some(CurrentLeader {
        leader_epoch: fetched.leader_epoch?,
        ..current_leader(shard, topic, fetched.partition)
    })
}

/// Returns the aborted transactions that may overlap the records, for a successful read-committed
/// fetch.
///
/// The other cases match Kafka: an unknown or denied topic gets an empty list, and everything else
/// gets null.
fn aborted(
    isolation: Isolation,
    error_code: i16,
    aborted: &[Aborted],
) -> Option<Vec<AbortedTransaction>> {
    let is_listed = match error_code {
        NONE => isolation == Isolation::ReadCommitted,
        UNKNOWN_TOPIC_OR_PARTITION | UNKNOWN_TOPIC_ID | TOPIC_AUTHORIZATION_FAILED => true,
        _ => false,
    };
    let to_wire = |transaction: &Aborted| AbortedTransaction {
        producer_id: transaction.producer_id,
        first_offset: transaction.first_offset,
    };
    is_listed.then(|| aborted.iter().map(to_wire).collect())
}
