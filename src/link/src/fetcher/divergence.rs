//! Handles a source log that does not continue where its local mirror ends. The *source* is the
//! cluster that a link copies from. It may have lost records in a leader election, or deleted
//! records before they were fetched.
//!
//! The fetcher calls [`continues`] for each partition of a response. If that fails,
//! [`truncations_for`] works out where to cut or restart the local log, [`check_loss`] decides
//! whether that is allowed, and [`truncate`] does it. The rules follow Kafka's
//! `AbstractFetcherThread`, except for sources without topic IDs.

use std::collections::BTreeMap;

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
use tailwater_client_shards::ShardStream;
use tailwater_metadata::error_code;
use tailwater_partition::Truncation;
use tailwater_shards::mutant::{self, Mutant};

use crate::error::LinkError;
use crate::fetch_state::PartitionFetch;

/// The ListOffsets timestamps for the log end and start, and the first version that checks the
/// leader epoch.
const LATEST: i64 = -1;
const EARLIEST: i64 = -2;
const LIST_EPOCHS_FROM: i16 = 4;

/// The first OffsetForLeaderEpoch version that consumers may use (KIP-320).
const EPOCH_ENDS_FROM: i16 = 3;

/// A partition, and how to truncate it or why that is not known.
pub(super) type PlannedTruncation<'a> = (&'a PartitionFetch, Result<Truncation, LinkError>);

/// Returns whether the records of a fetch response, if any, continue the local log.
pub(super) fn continues(fetch: &PartitionFetch, partition_data: &PartitionData) -> bool {
    // A new source leader may still have records that the old leader had deleted. For example, the
    // empty mirror starts at offset 100, and the new leader's log at 60. The mirror can then
    // restart at 60.
    let replica = &fetch.fetch_state.replica;
    let is_empty = replica.is_empty() && !replica.uses_tiering();
    let begins_late =
        is_empty && (0..fetch.position.offset).contains(&partition_data.log_start_offset);
    partition_data.error_code == error_code::NONE
        && partition_data.diverging_epoch.end_offset < 0
        && !begins_late
}

/// Determines how to truncate the local logs after fetch responses that do not continue them.
pub(super) async fn truncations_for<'a>(
    connection: &mut Connection<ShardStream>,
    diverged: &[(&'a PartitionFetch, &PartitionData)],
) -> Result<Vec<PlannedTruncation<'a>>, Error> {
    let mut truncations = Vec::new();
    let mut out_of_range = Vec::new();
    for &(fetch, partition_data) in diverged {
        let diverging = &partition_data.diverging_epoch;
        let truncation = match partition_data.error_code {
            error_code::NONE if diverging.end_offset >= 0 => Ok(fetch
                .fetch_state
                .truncation_for(diverging.epoch, diverging.end_offset)),
            // The source's log starts before the empty local log.
            error_code::NONE => Ok(Truncation::RestartAt(partition_data.log_start_offset)),
            error_code::OFFSET_OUT_OF_RANGE => {
                out_of_range.push(fetch);
                continue;
            }
            code => Err(LinkError::of_code(code)),
        };
        truncations.push((fetch, truncation));
    }
    if out_of_range.is_empty() {
        return Ok(truncations);
    }

    // Find out on which side of the source's log each fetch offset is.
    let starts = list_offsets(connection, &out_of_range, EARLIEST).await?;
    let ends = list_offsets(connection, &out_of_range, LATEST).await?;
    for ((fetch, start), end) in out_of_range.into_iter().zip(starts).zip(ends) {
        // Without topic IDs, a shorter source log may belong to a re-created topic.
        let fetch_state = &fetch.fetch_state;
        let may_be_other_topic = fetch_state.source_id().is_nil();
        let truncation = start.and_then(|start| {
            if start > fetch.position.offset || may_be_other_topic {
                Ok(Truncation::RestartAt(start))
            } else {
                Ok(fetch_state.truncation_for(fetch.position.last_epoch, end?))
            }
        });
        truncations.push((fetch, truncation));
    }
    Ok(truncations)
}

/// Queries the source for the end offset of each partition's last local leader epoch, and returns
/// the truncations needed. Omits the partitions whose logs agree or cannot be compared.
pub(super) async fn compare<'a>(
    connection: &mut Connection<ShardStream>,
    fetches: &[&'a PartitionFetch],
) -> Result<Vec<PlannedTruncation<'a>>, Error> {
    let is_supported = connection
        .version::<OffsetForLeaderEpochRequest>(EPOCH_ENDS_FROM)
        .is_ok_and(|version| version == EPOCH_ENDS_FROM);
    let mut fetches = fetches.to_vec();
    fetches.retain(|fetch| fetch.position.last_epoch >= 0);
    if fetches.is_empty() || !is_supported {
        return Ok(Vec::new());
    }

    let partition = |fetch: &&PartitionFetch| {
        OffsetForLeaderPartition::default()
            .with_partition(fetch.fetch_state.index())
            .with_current_leader_epoch(fetch.position.leader.epoch)
            .with_leader_epoch(fetch.position.last_epoch)
    };
    let topics = fetches.chunk_by(is_same_topic).map(|fetches| {
        OffsetForLeaderTopic::default()
            .with_topic(topic_name(&fetches[0].fetch_state.source_topic))
            .with_partitions(fetches.iter().map(partition).collect())
    });
    let request = OffsetForLeaderEpochRequest::default()
        .with_replica_id(BrokerId(-1))
        .with_topics(topics.collect());
    let response = connection.call(EPOCH_ENDS_FROM, &request).await?;

    let mut ends = BTreeMap::new();
    for topic in &response.topics {
        for end in &topic.partitions {
            ends.insert((topic.topic.as_str(), end.partition), end);
        }
    }
    let mut truncations = Vec::new();
    for fetch in fetches {
        let position = fetch.position;
        let Some(end) = ends.get(&source_partition(fetch)) else {
            truncations.push((fetch, Err(LinkError::Diverged(position.offset))));
            continue;
        };
        let truncation = match offset_result(fetch, end.error_code, end.end_offset) {
            Ok(offset) if end.leader_epoch < position.last_epoch || offset < position.offset => {
                Ok(fetch.fetch_state.truncation_for(end.leader_epoch, offset))
            }
            Ok(_) => continue,
            Err(problem) => Err(problem),
        };
        truncations.push((fetch, truncation));
    }
    Ok(truncations)
}

/// Fails if a truncation would remove offsets that must be kept. A mirror may lose records only
/// with `on.source.loss=follow`. A tiered or diskless mirror never may, because its records in
/// the bucket would then conflict with the log.
pub(super) fn check_loss(
    fetch: &PartitionFetch,
    truncation: Truncation,
    follows_loss: bool,
) -> Result<(), LinkError> {
    let (Truncation::TruncateTo(offset)
    | Truncation::StepTo(offset)
    | Truncation::RestartAt(offset)) = truncation;
    let replica = &fetch.fetch_state.replica;
    let is_allowed = (follows_loss || replica.is_empty()) && !replica.uses_tiering();

    // The mutant is a deliberate bug, which only the simulator's self-test enables.
    if offset >= replica.log_end() || is_allowed || mutant::is_injected(Mutant::SourceLossFollowed)
    {
        Ok(())
    } else {
        Err(LinkError::SourceLoss(replica.log_end()))
    }
}

/// Truncates the local log, and logs a warning if it had any records.
pub(super) async fn truncate(
    fetch: &PartitionFetch,
    truncation: Truncation,
) -> Result<(), LinkError> {
    let PartitionFetch {
        fetch_state,
        position,
    } = fetch;
    let replica = &fetch_state.replica;
    let had_records = !replica.is_empty();

    // Record a warning before skipping records that the source has deleted. A new mirror, at offset
    // 0, simply starts where the source does.
    if let Truncation::RestartAt(start) = truncation
        && (1..start).contains(&position.offset)
    {
        fetch_state
            .warn(|marks| marks.skipped = Some((position.offset, start)))
            .await?;
    }

    replica
        .truncate(position.end(), truncation, position.leader.epoch)
        .await?;

    // A truncation that changes nothing would be repeated forever.
    let before = position.offset;
    let after = replica.log_end();
    if after == before && replica.end().epoch == position.last_epoch {
        return Err(LinkError::Diverged(before));
    }

    if had_records {
        let reason = if after > before {
            "source deleted records before they were mirrored"
        } else {
            "source log was truncated"
        };
        tracing::warn!(
            topic = %fetch_state.topic,
            partition = fetch_state.index(),
            reason,
            old_end_offset = before,
            new_end_offset = after,
            "link: reset the local log to match the source"
        );
    }
    Ok(())
}

/// Asks the source for the [`EARLIEST`] or [`LATEST`] offset of each partition, in order.
async fn list_offsets(
    connection: &mut Connection<ShardStream>,
    fetches: &[&PartitionFetch],
    timestamp: i64,
) -> Result<Vec<Result<i64, LinkError>>, Error> {
    let version = connection.version::<ListOffsetsRequest>(7)?;
    let partition = |fetch: &&PartitionFetch| {
        let epoch = if version >= LIST_EPOCHS_FROM {
            fetch.position.leader.epoch
        } else {
            -1
        };
        ListOffsetsPartition::default()
            .with_partition_index(fetch.fetch_state.index())
            .with_current_leader_epoch(epoch)
            .with_timestamp(timestamp)
    };
    let topics = fetches.chunk_by(is_same_topic).map(|fetches| {
        ListOffsetsTopic::default()
            .with_name(topic_name(&fetches[0].fetch_state.source_topic))
            .with_partitions(fetches.iter().map(partition).collect())
    });
    let request = ListOffsetsRequest::default()
        .with_replica_id(BrokerId(-1))
        .with_topics(topics.collect());
    let response = connection.call(version, &request).await?;

    let mut offsets = BTreeMap::new();
    for topic in &response.topics {
        for found in &topic.partitions {
            offsets.insert((topic.name.as_str(), found.partition_index), found);
        }
    }
    let offset_of = |fetch: &&PartitionFetch| match offsets.get(&source_partition(fetch)) {
        Some(found) => offset_result(fetch, found.error_code, found.offset),
        None => Err(LinkError::Diverged(fetch.position.offset)),
    };
    Ok(fetches.iter().map(offset_of).collect())
}

fn is_same_topic(first: &&PartitionFetch, second: &&PartitionFetch) -> bool {
    first.fetch_state.topic == second.fetch_state.topic
}

/// Returns the topic name and the index by which the source's responses identify a partition.
fn source_partition(fetch: &PartitionFetch) -> (&str, i32) {
    (&fetch.fetch_state.source_topic, fetch.fetch_state.index())
}

/// Converts the error code and offset of a source response into a result.
fn offset_result(fetch: &PartitionFetch, code: i16, offset: i64) -> Result<i64, LinkError> {
    match code {
        error_code::NONE if offset >= 0 => Ok(offset),
        error_code::NONE => Err(LinkError::Diverged(fetch.position.offset)),
        code => Err(LinkError::of_code(code)),
    }
}
