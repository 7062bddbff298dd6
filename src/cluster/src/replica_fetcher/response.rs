//! Validates what a leader's Fetch response has for one partition, and decides what the follower
//! does with it. Does no I/O.
//!
//! [`action_for`] compares the response with the follower's [`Position`], which is the fetch offset
//! and the epochs in the request. The result is an [`Action`]: append, truncate, or continue at
//! another offset. A batch's CRC does not cover its base offset and leader epoch, so these are
//! checked against the log and the request.

use bytes::Bytes;
use tailwater_client::kafka_protocol::messages::fetch_response::PartitionData;
use tailwater_metadata::error_code;
use tailwater_record::{BatchHeader, BatchRange, batches, crc_is_valid_in_steps};
use tailwater_shards::yield_now;

use super::error::FetchError;
use super::session::Position;

/// The leader's offsets, which a follower whose log does not diverge adopts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct LeaderOffsets {
    pub(super) log_start: i64,
    pub(super) high_watermark: i64,
}

/// What a follower does with the response for a partition.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Action {
    /// Appends these batches, if any. Their CRCs have yet to be [verified](verify_crc).
    Append {
        leader: LeaderOffsets,
        records: Bytes,
        batches: Vec<BatchRange>,
    },
    /// Truncates the log, because this epoch ends at this offset on the leader.
    Diverged { epoch: i32, end_offset: i64 },
    /// Empties the log, and continues at the leader's log start offset.
    Restart { offset: i64 },
    /// Continues at the end of the records in tiered storage, to which the leader has moved the
    /// requested offset. The leader's log starts at `log_start`.
    Attach { log_start: i64 },
}

/// Decides what to do with the response to a fetch at `position`.
///
/// # Errors
/// Fails if the response is an error or is invalid. None of it may then be applied.
pub(super) fn action_for(
    position: Position,
    may_have_gaps: bool,
    data: PartitionData,
) -> Result<Action, FetchError> {
    let log_start = data.log_start_offset;
    let high_watermark = data.high_watermark;
    let is_empty = position.log_start == position.offset;

    // Two error codes tell the follower to continue elsewhere. All others are failures.
    match data.error_code {
        error_code::NONE => {}
        // Either the leader has deleted the next record, or it cannot verify the position of an
        // empty log. A log that is longer than the leader's gets a diverging epoch instead.
        error_code::OFFSET_OUT_OF_RANGE
            if is_offset(log_start) && (log_start > position.offset || is_empty) =>
        {
            return Ok(Action::Restart { offset: log_start });
        }
        error_code::OFFSET_MOVED_TO_TIERED_STORAGE if is_offset(log_start) => {
            return Ok(Action::Attach { log_start });
        }
        code => return Err(FetchError::ErrorCode(code)),
    }

    // A diverging epoch means that this log has records that the leader lacks (KIP-595). Its end
    // offset is -1 otherwise. Check that the epoch really ends before this log does.
    let epoch = data.diverging_epoch.epoch;
    let end_offset = data.diverging_epoch.end_offset;
    if end_offset >= 0 {
        let diverges = epoch < position.last_epoch
            || (epoch == position.last_epoch && end_offset < position.offset);
        return if diverges && position.last_epoch >= 0 {
            Ok(Action::Diverged { epoch, end_offset })
        } else {
            Err(FetchError::InvalidResponse(format!(
                "epoch {epoch} ending at offset {end_offset} does not diverge from {position:?}"
            )))
        };
    }

    if !is_offset(log_start) || high_watermark < 0 {
        return Err(FetchError::InvalidResponse(format!(
            "log start offset {log_start}, high watermark {high_watermark}"
        )));
    }
    let leader = LeaderOffsets {
        log_start,
        high_watermark,
    };
    let records = data.records.unwrap_or_default();
    Ok(Action::Append {
        batches: valid_batches(&records, position, leader, may_have_gaps)?,
        leader,
        records,
    })
}

/// Like [`action_for`], for a *streaming* fetch, which was sent before the previous responses were
/// synced. `position` is the current end of the log, which the leader has not seen. Anything but
/// the exact continuation of the log is therefore [`FetchError::Stale`], and is left to an ordinary
/// fetch.
pub(super) fn streamed_action_for(
    position: Position,
    data: PartitionData,
) -> Result<Action, FetchError> {
    let action = action_for(position, false, data).map_err(|_| FetchError::Stale)?;
    let Action::Append { batches, .. } = &action else {
        return Err(FetchError::Stale);
    };
    match batches.first() {
        Some(first) if first.header.base_offset != position.offset => Err(FetchError::Stale),
        _ => Ok(action),
    }
}

/// Returns whether a log can start at `offset`. The upper bound keeps offset arithmetic far from
/// overflow.
fn is_offset(offset: i64) -> bool {
    (0..i64::MAX / 2).contains(&offset)
}

/// Splits `records` into batches, which must continue the log at `position`.
fn valid_batches(
    records: &[u8],
    position: Position,
    leader: LeaderOffsets,
    may_have_gaps: bool,
) -> Result<Vec<BatchRange>, FetchError> {
    let mut end = position.offset;
    let mut last_epoch = position.last_epoch;
    let mut valid = Vec::new();
    for batch in batches(records) {
        let batch = batch
            .map_err(|error| FetchError::InvalidResponse(format!("at offset {end}: {error}")))?;
        let header = &batch.header;
        let base = header.base_offset;
        let epoch = header.partition_leader_epoch;

        let continues = match base.cmp(&end) {
            std::cmp::Ordering::Equal => true,
            // Only compaction leaves gaps, and only among committed records. In a compacted topic,
            // accept a gap above the high watermark too, because a new leader's high watermark can
            // be stale.
            std::cmp::Ordering::Greater => {
                may_have_gaps || header.next_offset() <= leader.high_watermark
            }
            // Only the first batch of an empty log may start earlier, because DeleteRecords can put
            // the log start offset inside a batch.
            std::cmp::Ordering::Less => {
                position.log_start == end && valid.is_empty() && header.next_offset() > end
            }
        };

        // Leader epochs never decrease, and cannot exceed the current leader's.
        let is_in_order = continues && is_offset(base) && header.last_offset_delta >= 0;
        if !is_in_order || !(last_epoch..=position.leader_epoch).contains(&epoch) {
            return Err(FetchError::InvalidResponse(format!(
                "a batch at offset {base} in epoch {epoch} does not follow offset {end} in epoch \
                 {last_epoch}"
            )));
        }

        end = header.next_offset();
        last_epoch = epoch;
        valid.push(batch);
    }
    Ok(valid)
}

/// Rejects a batch with an invalid CRC. Yields while it checks a large batch.
pub(super) async fn verify_crc(header: &BatchHeader, batch: &[u8]) -> Result<(), FetchError> {
    if crc_is_valid_in_steps(batch, yield_now).await {
        Ok(())
    } else {
        Err(FetchError::InvalidResponse(format!(
            "the batch at offset {} has an invalid CRC",
            header.base_offset
        )))
    }
}

#[cfg(test)]
pub(super) mod tests;
