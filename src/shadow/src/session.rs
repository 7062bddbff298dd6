//! A fetch session (KIP-227): a request names only the partitions whose position has changed, and its answer only
//! those with news. When partitions come or go or their leader's epoch changes, a new session replaces the old.

use std::time::Duration;

use tailwater_client::kafka_protocol::messages::FetchRequest;
use tailwater_client::kafka_protocol::messages::fetch_request::{FetchPartition, FetchTopic};
use tailwater_client::topic_name;
use tailwater_shards::planted::{self, Planted};
use tailwater_storage::TopicPartition;

use crate::follower::{Ask, Position};

/// How long the source holds a fetch that finds nothing.
pub(crate) const WAIT: Duration = Duration::from_millis(500);

/// From these versions on Fetch has sessions; checks the leader's epoch; tells where two histories part
/// (KIP-595); and names topics by their ids.
const SESSIONS_FROM: i16 = 7;
const EPOCHS_FROM: i16 = 9;
pub(crate) const DIVERGENCE_FROM: i16 = 12;
pub(crate) const IDS_FROM: i16 = 13;

#[derive(Default)]
pub(crate) struct Session {
    /// 0 while the source keeps none.
    id: i32,
    epoch: i32,
    /// What the source knows.
    told: Vec<(TopicPartition, Position)>,
    /// Counts full requests: each begins with another partition, as the first ones get the most.
    turn: usize,
}

impl Session {
    /// The next request; `asks` are not empty.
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

    /// Whether the last request was one whose answer leaves out partitions without news.
    pub(crate) fn is_incremental(&self) -> bool {
        self.epoch > 0
    }

    /// The source has answered with this id.
    pub(crate) fn answered(&mut self, id: i32) {
        self.id = id;
    }

    /// News may have been passed over, which the source would not tell again: the next request is a full one.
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
