//! The client side of a fetch session (KIP-227), with which a link fetches from one broker of the
//! cluster that it mirrors (the *source*).
//!
//! A partition's *position* is its source leader, fetch offset and last fetched epoch. An
//! incremental request lists only the partitions whose position has changed, and its response lists
//! only the partitions with news. A new session starts when the set of partitions or a leader epoch
//! changes.

use std::cell::Cell;
use std::time::Duration;

use tailwater_client::kafka_protocol::messages::FetchRequest;
use tailwater_client::kafka_protocol::messages::fetch_request::{FetchPartition, FetchTopic};
use tailwater_client::topic_name;
use tailwater_shards::mutant::{self, Mutant};
use tailwater_storage::TopicPartition;

use crate::fetch_state::{PartitionFetch, Position};

/// The `max_wait_ms` of fetch requests to the source.
pub(crate) const FETCH_MAX_WAIT: Duration = Duration::from_millis(500);

/// The `max_wait_ms` of a request for last batches. A source that has such a batch only in tiered
/// storage responds without it, unless it may wait for the download.
pub(crate) const LAST_BATCH_MAX_WAIT: Duration = Duration::from_secs(5);

/// The first Fetch version with sessions.
const SESSIONS_FROM: i16 = 7;
/// The first Fetch version that checks the leader epoch.
const EPOCHS_FROM: i16 = 9;
/// The first Fetch version that reports diverging epochs (KIP-595).
pub(crate) const DIVERGENCE_FROM: i16 = 12;
/// The first Fetch version with topic IDs.
pub(crate) const IDS_FROM: i16 = 13;

#[derive(Default)]
pub(crate) struct Session {
    /// The session ID, or 0 if the source has not created a session.
    id: i32,
    epoch: i32,
    /// The partitions and positions last sent to the source.
    sent_positions: Vec<(TopicPartition, Position)>,
    /// Whether the next request must be a full fetch.
    is_reset: Cell<bool>,
    /// The index of the first partition in a full request. It rotates because the source fills its
    /// response in request order.
    rotation: usize,
}

impl Session {
    /// Builds the next fetch request. `fetches` must not be empty.
    pub(crate) fn request(
        &mut self,
        fetches: &[PartitionFetch],
        version: i16,
        bytes_max: i32,
    ) -> FetchRequest {
        let requested = fetches
            .iter()
            .map(|fetch| (fetch.fetch_state.replica.tp(), fetch.position));
        let before = std::mem::replace(&mut self.sent_positions, requested.collect());

        // The session continues if it has the same partitions with the same leaders. The request
        // then lists only the positions that changed. Otherwise it lists all, starting at the next
        // partition.
        let member = |(tp, position): &(TopicPartition, Position)| (*tp, position.leader);
        let continues = !self.is_reset.take()
            && self.id != 0
            && before
                .iter()
                .map(member)
                .eq(self.sent_positions.iter().map(member));
        let named: Vec<&PartitionFetch> = if continues {
            self.epoch = self.epoch.checked_add(1).unwrap_or(1);
            fetches
                .iter()
                .zip(before)
                .filter(|(fetch, (_, sent))| fetch.position != *sent)
                .map(|(fetch, _)| fetch)
                .collect()
        } else {
            self.epoch = 0;
            self.rotation = (self.rotation + 1) % fetches.len();
            fetches
                .iter()
                .cycle()
                .skip(self.rotation)
                .take(fetches.len())
                .collect()
        };

        let topics = named.chunk_by(|a, b| a.fetch_state.topic == b.fetch_state.topic);
        let request = FetchRequest::default()
            .with_max_wait_ms(FETCH_MAX_WAIT.as_millis() as i32)
            .with_min_bytes(1)
            .with_max_bytes(bytes_max)
            .with_topics(
                topics
                    .map(|fetches| topic(fetches, version, bytes_max))
                    .collect(),
            );
        if version >= SESSIONS_FROM {
            request
                .with_session_id(self.id)
                .with_session_epoch(self.epoch)
        } else {
            request
        }
    }

    /// Returns whether the last request was incremental, so that its response omits unchanged
    /// partitions.
    pub(crate) fn is_incremental(&self) -> bool {
        self.epoch > 0
    }

    /// Stores the session ID from a fetch response.
    pub(crate) fn set_session_id(&mut self, id: i32) {
        self.id = id;
    }

    /// Makes the next request a full fetch. Needed when response data may have been discarded,
    /// because the source would not send it again in the same session.
    pub(crate) fn reset(&self) {
        self.is_reset.set(true);
    }
}

/// Builds a request for the batch before each position, so that the mirror's last batch can be
/// compared with the source's. The request has no session, and waits only until it has one batch.
pub(crate) fn last_batch_request(
    fetches: &[PartitionFetch],
    version: i16,
    bytes_max: i32,
) -> FetchRequest {
    const PARTITION_BYTES_MAX: i32 = 1 << 20;
    let fetches = Vec::from_iter(fetches);
    let topics = fetches.chunk_by(|a, b| a.fetch_state.topic == b.fetch_state.topic);
    let mut topics = Vec::from_iter(
        topics.map(|fetches| topic(fetches, version, bytes_max.min(PARTITION_BYTES_MAX))),
    );

    // Ask for the last offset that the mirror has, without a check for divergence.
    for partition in topics.iter_mut().flat_map(|topic| &mut topic.partitions) {
        partition.fetch_offset -= 1;
        partition.last_fetched_epoch = -1;
    }
    FetchRequest::default()
        .with_max_wait_ms(LAST_BATCH_MAX_WAIT.as_millis() as i32)
        .with_min_bytes(1)
        .with_max_bytes(bytes_max)
        .with_topics(topics)
}

/// Builds the request entry for `fetches`, which all belong to one topic.
fn topic(fetches: &[&PartitionFetch], version: i16, bytes_max: i32) -> FetchTopic {
    let reports_divergence = version >= DIVERGENCE_FROM;

    // The mutant is a deliberate bug, which only the simulator's self-test enables.
    let reports_divergence =
        mutant::mutate(Mutant::DivergenceIgnored, reports_divergence, |_| false);

    let partition = |fetch: &PartitionFetch| {
        let position = fetch.position;
        let leader_epoch = if version >= EPOCHS_FROM {
            position.leader.epoch
        } else {
            -1
        };
        let last_epoch = if reports_divergence {
            position.last_epoch
        } else {
            -1
        };
        FetchPartition::default()
            .with_partition(fetch.fetch_state.index())
            .with_fetch_offset(position.offset)
            .with_partition_max_bytes(bytes_max)
            .with_current_leader_epoch(leader_epoch)
            .with_last_fetched_epoch(last_epoch)
    };

    let topic =
        FetchTopic::default().with_partitions(fetches.iter().copied().map(partition).collect());
    if version >= IDS_FROM {
        topic.with_topic_id(fetches[0].fetch_state.source_id())
    } else {
        topic.with_topic(topic_name(&fetches[0].fetch_state.source_topic))
    }
}
