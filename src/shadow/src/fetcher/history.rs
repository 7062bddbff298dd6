//! Handles a source log that does not continue where the local log ends, because the source lost records in a leader
//! election or deleted records before they were fetched. Follows Kafka's `AbstractFetcherThread`, except for sources
//! without topic IDs.

use tailwater_broker::{Back, error_code};
use tailwater_client::kafka_protocol::messages::fetch_response::PartitionData;
use tailwater_client::kafka_protocol::messages::list_offsets_request::{
    ListOffsetsPartition, ListOffsetsTopic,
};
use tailwater_client::kafka_protocol::messages::offset_for_leader_epoch_request::{
    OffsetForLeaderPartition, OffsetForLeaderTopic,
};
use tailwater_client::kafka_protocol::messages::{
    BrokerId, ListOffsetsRequest, OffsetForLeaderEpochRequest,
};
use tailwater_client::{Connection, Error, topic_name};
use tailwater_shards::Stream;

use crate::follower::Ask;
use crate::problem::Problem;

/// The ListOffsets timestamps for the log end and start, and the first version that checks the leader epoch.
const LATEST: i64 = -1;
const EARLIEST: i64 = -2;
const LIST_EPOCHS_FROM: i16 = 4;

/// The first OffsetForLeaderEpoch version that consumers may use (KIP-320).
const EPOCH_ENDS_FROM: i16 = 3;

/// A result whose outer error applies to the connection and whose inner error applies to one partition.
type Asked<T> = Result<Result<T, Problem>, Error>;

/// Returns whether the records of a fetch response, if any, continue the local log.
pub(super) fn goes_on(ask: &Ask, answer: &PartitionData) -> bool {
    // A new leader may still have records that the old leader had deleted. An empty local log can restart there.
    let is_empty = ask.follower.replica.is_empty();
    let begins_late = is_empty && (0..ask.position.offset).contains(&answer.log_start_offset);
    answer.error_code == error_code::NONE && answer.diverging_epoch.end_offset < 0 && !begins_late
}

/// Determines how to truncate the local log after a fetch response that does not continue it.
pub(super) async fn way_back(
    connection: &mut Connection<Stream>,
    ask: &Ask,
    answer: &PartitionData,
) -> Asked<Back> {
    let (follower, parting) = (&ask.follower, &answer.diverging_epoch);
    match answer.error_code {
        error_code::NONE if parting.end_offset >= 0 => {
            Ok(Ok(follower.way_back(parting.epoch, parting.end_offset)))
        }
        error_code::NONE => Ok(Ok(Back::RestartAt(answer.log_start_offset))),
        error_code::OFFSET_OUT_OF_RANGE => {
            let start = list_offset(connection, ask, EARLIEST).await?;
            let end = list_offset(connection, ask, LATEST).await?;
            // Without topic IDs, a shorter source log may belong to a re-created topic.
            let may_be_other_topic = follower.source_id.is_nil();
            Ok(start.and_then(
                |start| match start > ask.position.offset || may_be_other_topic {
                    true => Ok(Back::RestartAt(start)),
                    false => Ok(follower.way_back(ask.position.last_epoch, end?)),
                },
            ))
        }
        code => Ok(Err(Problem::of_code(code))),
    }
}

/// Queries the source for the end offset of the last local leader epoch, and returns the truncation needed. Returns
/// `None` if the logs agree or the source cannot be queried.
pub(super) async fn compare(connection: &mut Connection<Stream>, ask: &Ask) -> Asked<Option<Back>> {
    let Ask { follower, position } = ask;
    let can_tell = connection
        .version::<OffsetForLeaderEpochRequest>(EPOCH_ENDS_FROM)
        .is_ok_and(|version| version == EPOCH_ENDS_FROM);
    if position.last_epoch < 0 || !can_tell {
        return Ok(Ok(None));
    }
    let partition = OffsetForLeaderPartition::default()
        .with_partition(follower.index())
        .with_current_leader_epoch(position.leader.epoch)
        .with_leader_epoch(position.last_epoch);
    let topic = OffsetForLeaderTopic::default()
        .with_topic(topic_name(&follower.topic))
        .with_partitions(vec![partition]);
    let request = OffsetForLeaderEpochRequest::default()
        .with_replica_id(BrokerId(-1))
        .with_topics(vec![topic]);
    let response = connection.call(EPOCH_ENDS_FROM, &request).await?;
    let mut ends = response.topics.iter().flat_map(|topic| &topic.partitions);
    let Some(end) = ends.next() else {
        return Ok(Err(Problem::OtherHistory(position.offset)));
    };
    Ok(told(ask, end.error_code, end.end_offset).map(|offset| {
        let parts = end.leader_epoch < position.last_epoch || offset < position.offset;
        parts.then(|| follower.way_back(end.leader_epoch, offset))
    }))
}

/// Truncates the local log, and logs a warning if it had any records.
pub(super) async fn go_back(ask: &Ask, back: Back) -> Result<(), Problem> {
    let Ask { follower, position } = ask;
    let replica = &follower.replica;
    let had_records = !replica.is_empty();
    replica.go_back(back, position.leader.epoch).await?;
    let (before, after) = (position.offset, replica.end());
    if (after, replica.last_epoch()) == (before, position.last_epoch) {
        return Err(Problem::OtherHistory(before));
    }
    if had_records {
        let why = if after > before {
            "source deleted records before they were mirrored"
        } else {
            "source log was truncated"
        };
        tracing::warn!(topic = %follower.topic, partition = follower.index(), reason = why, old_end_offset = before, new_end_offset = after, "shadow: reset the local log to match the source");
    }
    Ok(())
}

async fn list_offset(connection: &mut Connection<Stream>, ask: &Ask, timestamp: i64) -> Asked<i64> {
    let version = connection.version::<ListOffsetsRequest>(7)?;
    let epoch = if version >= LIST_EPOCHS_FROM {
        ask.position.leader.epoch
    } else {
        -1
    };
    let partition = ListOffsetsPartition::default()
        .with_partition_index(ask.follower.index())
        .with_current_leader_epoch(epoch)
        .with_timestamp(timestamp);
    let topic = ListOffsetsTopic::default()
        .with_name(topic_name(&ask.follower.topic))
        .with_partitions(vec![partition]);
    let request = ListOffsetsRequest::default()
        .with_replica_id(BrokerId(-1))
        .with_topics(vec![topic]);
    let response = connection.call(version, &request).await?;
    let mut all = response.topics.iter().flat_map(|topic| &topic.partitions);
    Ok(match all.next() {
        Some(found) => told(ask, found.error_code, found.offset),
        None => Err(Problem::OtherHistory(ask.position.offset)),
    })
}

/// Converts the error code and offset of a source response into a result.
fn told(ask: &Ask, code: i16, offset: i64) -> Result<i64, Problem> {
    match code {
        error_code::NONE if offset >= 0 => Ok(offset),
        error_code::NONE => Err(Problem::OtherHistory(ask.position.offset)),
        code => Err(Problem::of_code(code)),
    }
}
