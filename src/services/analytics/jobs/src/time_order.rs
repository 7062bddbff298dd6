//! Reads a topic's partitions in the order of their timestamps, for a sink that keeps the latest
//! row of each key.
//!
//! A key moves to another partition when partitions are added, so its insert can be in partition 0
//! and its delete in partition 3. If the sink commits the delete first, the table keeps no trace of
//! it. When the insert arrives, the sink must search the topic to learn that the row was deleted.
//! Reading in time order avoids that search.
//!
//! [`TimeOrder`] buffers records of every partition, and releases them in *rounds*. A round ends at
//! the *horizon*: the earliest time up to which some partition is buffered while it has more
//! records. With these timestamps, the horizon is 4:
//!
//! ```text
//!   partition 0:  1 3 4 | (more in the log)
//!   partition 1:  2     | 6 7 (more in the log)
//!   partition 2:  1     |     (at its end, so it holds up no other)
//! ```

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use tailwater_source::{Offsets, Record, RecordChunk, SourceError, TopicReader};

use crate::Outputs;

/// The most bytes of buffered records, besides one record of each partition. The partitions get
/// equal shares, and the records beyond a share are fetched again later.
const BUFFER_BYTES_MAX: usize = 64 << 20;
/// The most records in a round. The partitions get equal shares, but at least `SHARE_RECORDS_MIN`
/// records each.
const ROUND_RECORDS_MAX: usize = 8192;
const SHARE_RECORDS_MIN: usize = 32;

/// The records of a partition from its position up to `next_offset`.
#[derive(Default)]
struct Buffer {
    records: VecDeque<Record>,
    next_offset: i64,
}

/// A reader of rounds. If timestamps ascend within each partition, no record of a round is later
/// than a record that is left.
#[derive(Default)]
pub(crate) struct TimeOrder {
    /// The partitions' last stable offsets at the latest refresh. Nothing beyond them is read, so a
    /// partition that has reached its end holds up no other.
    ends: Offsets,
    buffers: BTreeMap<i32, Buffer>,
}

impl TimeOrder {
    /// Returns the next round, which may be empty. `positions` must be the ends of the earlier
    /// rounds.
    pub(crate) async fn poll(
        &mut self,
        reader: &mut TopicReader,
        positions: &Offsets,
        wait: Duration,
    ) -> Result<Vec<RecordChunk>, SourceError> {
        // Get new end offsets when the old ones are reached, or are for other partitions.
        if !self.has_work(positions) {
            self.ends = reader.refresh().await?.end_offsets();
            // Either the caller has yet to find a new partition, or there are no records.
            if !self.has_work(positions) {
                tokio::time::sleep(wait).await;
                return Ok(Vec::new());
            }
        }

        if self.has_empty_buffer(positions) {
            self.fetch(reader, positions, wait).await?;
        }
        // Without records of every unfinished partition, the horizon is unknown.
        if self.has_empty_buffer(positions) {
            return Ok(Vec::new());
        }
        Ok(self.take_round())
    }

    /// Returns whether the end offsets are for the same partitions as `positions`, and have not
    /// been reached.
    fn has_work(&self, positions: &Offsets) -> bool {
        self.ends.len() == positions.len() && self.ends != *positions
    }

    fn has_empty_buffer(&self, positions: &Offsets) -> bool {
        positions
            .iter()
            .any(|(partition, position)| self.needs_fetch(*partition, *position))
    }

    /// Fetches once from the unfinished partitions that have nothing buffered.
    async fn fetch(
        &mut self,
        reader: &mut TopicReader,
        positions: &Offsets,
        wait: Duration,
    ) -> Result<(), SourceError> {
        for (&partition, &position) in positions {
            let end = match self.ends.get(&partition) {
                // An empty range unassigns the partition.
                _ if !self.needs_fetch(partition, position) => 0,
                Some(&end) if position < end => end,
                // The position is past the end. The fetch finds out whether the log was truncated.
                _ => i64::MAX,
            };
            reader.assign(partition, position..end);
        }

        let chunks = reader.poll_all(wait).await?;
        if chunks.is_empty() {
            // Make the next poll request new end offsets.
            self.ends.clear();
        }
        self.keep(chunks, BUFFER_BYTES_MAX / positions.len());
        Ok(())
    }

    /// Returns whether a partition has not reached its end, and has nothing buffered.
    fn needs_fetch(&self, partition: i32, position: i64) -> bool {
        self.ends.get(&partition) != Some(&position) && !self.buffers.contains_key(&partition)
    }

    /// Buffers fetched records, until a partition exceeds `share_bytes`.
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
            buffer.next_offset = records
                .next()
                .map_or(chunk.next_offset, |record| record.offset);
        }
    }

    /// Removes and returns the buffered records up to the horizon, but at most a share of each
    /// partition.
    fn take_round(&mut self) -> Vec<RecordChunk> {
        let share = SHARE_RECORDS_MIN.max(ROUND_RECORDS_MAX / self.buffers.len().max(1));

        // The partition that sets the horizon contributes its whole share, so each round makes
        // progress.
        let mut horizon_ms = i64::MAX;
        for (partition, buffer) in &self.buffers {
            let has_more = buffer.records.len() > share
                || self.ends.get(partition) != Some(&buffer.next_offset);
            if has_more {
                let timestamps = buffer
                    .records
                    .iter()
                    .take(share)
                    .map(|record| record.timestamp);
                horizon_ms = horizon_ms.min(timestamps.max().unwrap_or(i64::MIN));
            }
        }

        let mut round = Vec::new();
        for (&partition, buffer) in &mut self.buffers {
            let candidates = buffer.records.iter().take(share);
            let count = candidates
                .take_while(|record| record.timestamp <= horizon_ms)
                .count();
            let records = buffer.records.drain(..count).collect();
            let next_offset = buffer
                .records
                .front()
                .map_or(buffer.next_offset, |record| record.offset);
            round.push(RecordChunk {
                partition,
                records,
                next_offset,
            });
        }
        self.buffers.retain(|_, buffer| !buffer.records.is_empty());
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
