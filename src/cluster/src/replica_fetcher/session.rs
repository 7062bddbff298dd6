//! A follower's side of a fetch session (KIP-227). It does no I/O.
//!
//! The first request of a session is *full*: it lists every partition. Later ones are
//! *incremental*: they list only the partitions whose position changed, and *forget* those that
//! were removed. The work per request is therefore proportional to the changes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use tailwater_broker::fetch::ReplicaId;
use tailwater_client::kafka_protocol::messages::fetch_request::{
    FetchPartition, FetchTopic, ForgottenTopic, ReplicaState,
};
use tailwater_client::kafka_protocol::messages::fetch_response::PartitionData;
use tailwater_client::kafka_protocol::messages::{BrokerId, FetchRequest, FetchResponse};
use tailwater_metadata::error_code;
use tailwater_record::batches;
use tailwater_storage::TopicPartition;
use tailwater_wire::fetch::FetchRequest as WireRequest;

use super::error::FetchError;

/// What a fetch request says about one replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Position {
    pub(super) leader_epoch: i32,
    /// The offset below which all records are stored.
    pub(super) offset: i64,
    /// The epoch of the last record, or -1 if there is none.
    pub(super) last_epoch: i32,
    pub(super) log_start: i64,
}

/// The fields of a request that do not depend on its partitions.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct RequestParams {
    pub(super) replica: ReplicaId,
    pub(super) wait_max: Duration,
    pub(super) partition_bytes_max: i32,
    pub(super) response_bytes_max: i32,
}

/// Returns whether `request` was built by [`FetchSession::streaming_request`].
pub(super) fn is_streaming(request: &FetchRequest) -> bool {
    request
        .unknown_tagged_fields
        .contains_key(&WireRequest::WINDOW_END_TAG.into())
}

/// The response for one partition.
#[derive(Debug)]
pub(super) struct Fetched<T> {
    /// The value that the session keeps for the partition.
    pub(super) replica: T,
    /// The position at which the partition was requested.
    pub(super) position: Position,
    /// The leader's records or error.
    pub(super) data: PartitionData,
}

/// A fetch session, with a value of type `T` for each partition.
pub(super) struct FetchSession<T> {
    /// The session ID for the next request, or 0 if that must be a full one. Building an ordinary
    /// request resets it to 0, and accepting the response restores it.
    id: i32,
    /// The epoch of the last request.
    epoch: i32,
    partitions: BTreeMap<TopicPartition, (Position, T)>,
    /// The partitions that the next incremental request lists or forgets.
    unsent: BTreeSet<TopicPartition>,
}

impl<T: Clone> FetchSession<T> {
    pub(super) fn new() -> Self {
        Self {
            id: 0,
            epoch: 0,
            partitions: BTreeMap::new(),
            unsent: BTreeSet::new(),
        }
    }

    pub(super) fn len(&self) -> usize {
        self.partitions.len()
    }

    pub(super) fn values(&self) -> impl Iterator<Item = &T> {
        self.partitions.values().map(|(_, value)| value)
    }

    /// Adds a partition or updates its position.
    pub(super) fn put(&mut self, tp: TopicPartition, position: Position, value: T) {
        let before = self.partitions.insert(tp, (position, value));
        if before.is_none_or(|(before, _)| before != position) {
            self.unsent.insert(tp);
        }
    }

    /// Lists a partition in the next request even if its position is unchanged.
    pub(super) fn repeat(&mut self, tp: TopicPartition) {
        if self.partitions.contains_key(&tp) {
            self.unsent.insert(tp);
        }
    }

    pub(super) fn remove(&mut self, tp: TopicPartition) {
        if self.partitions.remove(&tp).is_some() {
            self.unsent.insert(tp);
        }
    }

    /// Makes the next request a full one.
    pub(super) fn reset(&mut self) {
        self.id = 0;
    }

    /// Builds the next request. Unless its response is [accepted](Self::accept), the one after it
    /// is a full request.
    pub(super) fn request(&mut self, params: RequestParams) -> FetchRequest {
        // Without a session, list all partitions and start at epoch 0.
        let id = std::mem::take(&mut self.id);
        let mut listed = std::mem::take(&mut self.unsent);
        if id == 0 {
            self.epoch = 0;
            listed = self.partitions.keys().copied().collect();
        } else {
            self.epoch = self.epoch.checked_add(1).unwrap_or(1);
        }

        // The partitions are sorted by topic, so each one extends the last topic entry or starts a
        // new one. A listed partition that has no position was removed.
        let mut topics: Vec<FetchTopic> = Vec::new();
        let mut forgotten: Vec<ForgottenTopic> = Vec::new();
        for tp in listed {
            let Some((position, _)) = self.partitions.get(&tp) else {
                let topic = forgotten.pop_if(|last| last.topic_id == tp.topic);
                let mut topic = topic.unwrap_or_default().with_topic_id(tp.topic);
                topic.partitions.push(tp.partition);
                forgotten.push(topic);
                continue;
            };

            let partition = FetchPartition::default()
                .with_partition(tp.partition)
                .with_current_leader_epoch(position.leader_epoch)
                .with_fetch_offset(position.offset)
                .with_last_fetched_epoch(position.last_epoch)
                .with_log_start_offset(position.log_start)
                .with_partition_max_bytes(params.partition_bytes_max);
            let topic = topics.pop_if(|last| last.topic_id == tp.topic);
            let mut topic = topic.unwrap_or_default().with_topic_id(tp.topic);
            topic.partitions.push(partition);
            topics.push(topic);
        }

        let replica = ReplicaState::default()
            .with_replica_id(BrokerId(params.replica.broker_id))
            .with_replica_epoch(params.replica.broker_epoch);
        FetchRequest::default()
            .with_replica_state(replica)
            .with_max_wait_ms(i32::try_from(params.wait_max.as_millis()).unwrap_or(i32::MAX))
            .with_min_bytes(1)
            .with_max_bytes(params.response_bytes_max)
            .with_session_id(id)
            .with_session_epoch(self.epoch)
            .with_topics(topics)
            .with_forgotten_topics_data(forgotten)
    }

    /// Builds a *streaming* request, which asks for the records after those that all earlier
    /// requests return, up to `window_end`. Its fetch offsets still acknowledge only stored
    /// records. Returns `None` if the session has ended.
    pub(super) fn streaming_request(
        &mut self,
        params: RequestParams,
        window_end: i64,
    ) -> Option<FetchRequest> {
        if self.id == 0 {
            return None;
        }

        // The request may get no response, so the session continues without one.
        let request = self.request(params);
        self.id = request.session_id;

        let value = Bytes::copy_from_slice(&window_end.to_be_bytes());
        Some(request.with_unknown_tagged_field(WireRequest::WINDOW_END_TAG.into(), value))
    }

    /// Matches the response to `request` with the session's partitions. Returns no partitions if
    /// the leader has lost the session.
    ///
    /// The session's partitions must not have changed since the request, with one exception: a
    /// partition that was removed during a streaming request is left out of the result.
    ///
    /// # Errors
    /// Fails if the whole request failed, or if the response has partitions or bytes that were not
    /// requested.
    pub(super) fn accept(
        &mut self,
        request: &FetchRequest,
        response: FetchResponse,
    ) -> Result<Vec<Fetched<T>>, FetchError> {
        let invalid = |what: &str| FetchError::InvalidResponse(what.to_owned());
        let is_incremental = request.session_epoch > 0;

        // Every early return below ends the session, so that the next request is a full one.
        self.id = 0;
        match response.error_code {
            error_code::NONE => {}
            error_code::FETCH_SESSION_ID_NOT_FOUND | error_code::INVALID_FETCH_SESSION_EPOCH
                if is_incremental =>
            {
                return Ok(Vec::new());
            }
            code => return Err(FetchError::ErrorCode(code)),
        }

        // A session ID of 0 is valid: the leader has closed the session.
        if is_incremental && ![0, request.session_id].contains(&response.session_id) {
            return Err(invalid("it belongs to another fetch session"));
        }

        // Pair each partition of the response with the position at which it was requested.
        let mut seen = BTreeSet::new();
        let mut matched = Vec::new();
        for topic in response.responses {
            for data in topic.partitions {
                let tp = TopicPartition::new(topic.topic_id, data.partition_index);
                let was_removed = self.unsent.contains(&tp) && !self.partitions.contains_key(&tp);
                if is_streaming(request) && was_removed {
                    continue;
                }
                let is_first_mention = seen.insert(tp);
                let (position, value) = match self.partitions.get(&tp) {
                    Some(requested) if is_first_mention => requested,
                    _ => return Err(invalid("a partition is repeated or was not requested")),
                };
                matched.push(Fetched {
                    replica: value.clone(),
                    position: *position,
                    data,
                });
            }
        }
        if !is_incremental && matched.len() < self.partitions.len() {
            return Err(invalid("a partition is missing"));
        }

        let records = || {
            matched
                .iter()
                .filter_map(|fetched| fetched.data.records.as_deref())
        };
        let bytes: usize = records().map(<[u8]>::len).sum();
        // Only a single batch may exceed the limit (KIP-74).
        if bytes > usize::try_from(request.max_bytes).unwrap_or(0)
            && records().flat_map(batches).nth(1).is_some()
        {
            return Err(invalid("it has more bytes than requested"));
        }

        self.id = response.session_id;
        Ok(matched)
    }
}

#[cfg(test)]
mod tests;
