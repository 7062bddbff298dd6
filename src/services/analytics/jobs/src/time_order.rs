//! Reading several partitions in the order of their timestamps.
//!
//! A key moves when partitions are added. A table keeps nothing of a deleted row, so a sink that committed the delete before it
//! read the key's older records must search the topic for that delete.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use tailwater_source::{Offsets, Record, RecordChunk, SourceError, TopicReader};

use crate::Outputs;

/// The size of the waiting records, besides one of each partition. Those beyond a partition's share are fetched again later.
const BUFFER_BYTES_MAX: usize = 64 << 20;
/// The records of one round, unless a partition's share would be below the minimum.
const ROUND_RECORDS_MAX: usize = 8192;
const SHARE_RECORDS_MIN: usize = 32;

/// The records of a partition from its position up to `next_offset`.
#[derive(Default)]
struct Buffer {
    records: VecDeque<Record>,
    next_offset: i64,
}

/// A reader of rounds: chunks that have no later record than any that is left, if timestamps ascend within each partition.
#[derive(Default)]
pub(crate) struct TimeOrder {
    /// The last stable offsets at one time. Nothing beyond them is read, so a partition that has reached its own holds up no other.
    ends: Offsets,
    buffers: BTreeMap<i32, Buffer>,
}

impl TimeOrder {
    /// Returns the next round, which may be empty. `positions` must be the ends of the earlier rounds.
    pub(crate) async fn poll(
        &mut self,
        reader: &mut TopicReader,
        positions: &Offsets,
        wait: Duration,
    ) -> Result<Vec<RecordChunk>, SourceError> {
        if self.ends.len() != positions.len() || self.ends == *positions {
            self.ends = reader.refresh().await?.end_offsets();
            // The caller has yet to find a new partition, or there are no records.
            if self.ends.len() != positions.len() || self.ends == *positions {
                tokio::time::sleep(wait).await;
                return Ok(Vec::new());
            }
        }
        if positions.iter().any(|it| self.needs_fetch(it)) {
            for (partition, position) in positions {
                let end = match self.ends.get(partition) {
                    _ if !self.needs_fetch((partition, position)) => 0,
                    Some(end) if position < end => *end,
                    // The fetch finds out whether the log was truncated.
                    _ => i64::MAX,
                };
                reader.assign(*partition, *position..end);
            }
            let chunks = reader.poll_all(wait).await?;
            if chunks.is_empty() {
                self.ends.clear();
            }
            self.keep(chunks, BUFFER_BYTES_MAX / positions.len());
        }
        Ok(if positions.iter().any(|it| self.needs_fetch(it)) {
            Vec::new()
        } else {
            self.take_round()
        })
    }

    fn needs_fetch(&self, (partition, position): (&i32, &i64)) -> bool {
        self.ends.get(partition) != Some(position) && !self.buffers.contains_key(partition)
    }

    fn keep(&mut self, chunks: Vec<RecordChunk>, share_bytes: usize) {
        let mut sizes = BTreeMap::<i32, usize>::new();
        for chunk in chunks {
            let buffer = self.buffers.entry(chunk.partition).or_default();
            let bytes = sizes.entry(chunk.partition).or_default();
            if *bytes > share_bytes {
                continue;
            }
            let mut records = chunk.records.into_iter();
            while *bytes <= share_bytes
                && let Some(record) = records.next()
            {
                *bytes += Outputs::size_bytes(&record);
                buffer.records.push_back(tailwater_source::detach(record));
            }
            buffer.next_offset = records.next().map_or(chunk.next_offset, |it| it.offset);
        }
    }

    fn take_round(&mut self) -> Vec<RecordChunk> {
        let share = SHARE_RECORDS_MIN.max(ROUND_RECORDS_MAX / self.buffers.len().max(1));
        let unfinished = self.buffers.iter().filter(|(partition, it)| {
            it.records.len() > share || self.ends.get(partition) != Some(&it.next_offset)
        });
        // The partition that sets it contributes its whole share, so each round makes progress.
        let horizon = unfinished
            .map(|(_, it)| {
                it.records
                    .iter()
                    .take(share)
                    .map(|it| it.timestamp)
                    .fold(i64::MIN, i64::max)
            })
            .fold(i64::MAX, i64::min);
        let mut round = Vec::new();
        self.buffers.retain(|&partition, buffer| {
            let count = buffer
                .records
                .iter()
                .take(share)
                .take_while(|it| it.timestamp <= horizon)
                .count();
            let records = buffer.records.drain(..count).collect();
            round.push(RecordChunk {
                partition,
                records,
                next_offset: buffer
                    .records
                    .front()
                    .map_or(buffer.next_offset, |it| it.offset),
            });
            !buffer.records.is_empty()
        });
        round
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_beyond_the_share_are_left_for_a_later_fetch() {
        let chunk = |start| RecordChunk {
            partition: 0,
            records: (start..start + 5)
                .map(|offset| Record {
                    offset,
                    ..Record::new(vec![0; 1000])
                })
                .collect(),
            next_offset: start + 5,
        };
        let mut order = TimeOrder::default();
        order.keep(vec![chunk(0), chunk(5)], 2000);
        let round = order.take_round();
        assert_eq!((round[0].records.len(), round[0].next_offset), (2, 2));
    }
}
