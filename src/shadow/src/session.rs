//! The client side of a fetch session (KIP-227). An incremental request lists only the partitions whose position
//! changed, and its response only those with changes. A new session starts when the set of partitions or a leader epoch
//! changes.

use std::time::Duration;

use tailwater_client::kafka_protocol::messages::FetchRequest;
use tailwater_client::kafka_protocol::messages::fetch_request::{FetchPartition, FetchTopic};
use tailwater_client::topic_name;
use tailwater_shards::planted::{self, Planted};
use tailwater_storage::TopicPartition;

use crate::follower::{Ask, Position};

/// The `max_wait_ms` of fetch requests to the source.
pub(crate) const WAIT: Duration = Duration::from_millis(500);

/// The first Fetch versions with, in order: sessions, leader epoch checks, diverging epochs (KIP-595), and topic IDs.
const SESSIONS_FROM: i16 = 7;
const EPOCHS_FROM: i16 = 9;
pub(crate) const DIVERGENCE_FROM: i16 = 12;
pub(crate) const IDS_FROM: i16 = 13;

#[derive(Default)]
pub(crate) struct Session {
    /// The session ID, or 0 if the source has not created a session.
    id: i32,
    epoch: i32,
    /// The partitions and positions last sent to the source.
    told: Vec<(TopicPartition, Position)>,
    /// The index of the first partition in a full request. It rotates because the source fills its response in request
    /// order.
    turn: usize,
}

impl Session {
    /// Builds the next fetch request. `asks` must not be empty.
    pub(crate) fn request(&mut self, asks: &[Ask], version: i16, bytes_max: i32) -> FetchRequest {
        let wanted = asks
            .iter()
            .map(|ask| (ask.follower.replica.topic_partition(), ask.position));
        let before = std::mem::replace(&mut self.told, wanted.collect());
        let member = |(tp, position): &(TopicPartition, Position)| (*tp, position.leader);
        let goes_on = self.id != 0 && before.iter().map(member).eq(self.told.iter().map(member));
        let named: Vec<&Ask> = if goes_on {
            self.epoch = self.epoch.checked_add(1).unwrap_or(1);
            asks.iter()
                .zip(before)
                .filter(|(ask, (_, told))| ask.position != *told)
                .map(|(ask, _)| ask)
                .collect()
        } else {
            self.epoch = 0;
            self.turn = (self.turn + 1) % asks.len();
            asks.iter()
                .cycle()
                .skip(self.turn)
                .take(asks.len())
                .collect()
        };
        let topics = named.chunk_by(|a, b| a.follower.topic == b.follower.topic);
        let request = FetchRequest::default()
            .with_max_wait_ms(WAIT.as_millis() as i32)
            .with_min_bytes(1)
            .with_max_bytes(bytes_max)
            .with_topics(topics.map(|asks| topic(asks, version, bytes_max)).collect());
        match version >= SESSIONS_FROM {
            true => request
                .with_session_id(self.id)
                .with_session_epoch(self.epoch),
            false => request,
        }
    }

    /// Returns whether the last request was incremental, so that its response omits unchanged partitions.
    pub(crate) fn is_incremental(&self) -> bool {
        self.epoch > 0
    }

    /// Stores the session ID from a fetch response.
    pub(crate) fn answered(&mut self, id: i32) {
        self.id = id;
    }

    /// Makes the next request a full fetch. Needed when response data may have been discarded, because the source would
    /// not send it again in the same session.
    pub(crate) fn begin_anew(&mut self) {
        self.told.clear();
    }
}

fn topic(asks: &[&Ask], version: i16, bytes_max: i32) -> FetchTopic {
    let tells_history = version >= DIVERGENCE_FROM;
    let tells_history = planted::twist(Planted::DivergenceIgnored, tells_history, |_| false);
    let partition = |Ask { follower, position }: &Ask| {
        FetchPartition::default()
            .with_partition(follower.index())
            .with_fetch_offset(position.offset)
            .with_partition_max_bytes(bytes_max)
            .with_current_leader_epoch(if version >= EPOCHS_FROM {
                position.leader.epoch
            } else {
                -1
            })
            .with_last_fetched_epoch(if tells_history {
                position.last_epoch
            } else {
                -1
            })
    };
    let topic =
        FetchTopic::default().with_partitions(asks.iter().copied().map(partition).collect());
    match version >= IDS_FROM {
        true => topic.with_topic_id(asks[0].follower.source_id),
        false => topic.with_topic(topic_name(&asks[0].follower.topic)),
    }
}
