//! The checks that a log still has the records that were read from it, and has lost none in between.
//!
//! Leader epochs (KIP-320) are not enough for the first, because a restored disk uses the same ones again.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crc_fast::CrcAlgorithm;
use serde::{Deserialize, Serialize};
use tailwater_client::{Client, ErrorCode, Fetched, Record, Tokio, Topic};

use crate::SourceError;

/// The time without a fetch response in which a broker may have been restored and restarted.
const STALL: Duration = Duration::from_millis(500);
/// Maximum fetches of one record. A broker returns nothing while it waits for tiered storage.
const LOOKUPS_MAX: usize = 10;

/// The last record that was read from each partition.
pub type Fingerprints = BTreeMap<i32, Fingerprint>;

/// A record's offset, and a checksum of its timestamp, key and value.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fingerprint(pub i64, pub u32);

impl Fingerprint {
    /// The size of the checksum, which tables store in one number with the offset.
    pub const CHECKSUM_BITS: u32 = 21;

    /// Returns the fingerprint of a fetched record.
    #[must_use]
    pub fn of(record: &Record) -> Self {
        let mut digest = crc_fast::Digest::new(CrcAlgorithm::Crc32IsoHdlc);
        digest.update(&record.timestamp.to_be_bytes());
        for bytes in [&record.key, &record.value].into_iter().flatten() {
            digest.update(bytes);
        }
        let checksum = digest.finalize() % (1 << Self::CHECKSUM_BITS);
        Self(record.offset, checksum as u32)
    }

    /// Returns [`SourceError::Diverged`] if the offset now has another record or a transaction marker. One that has
    /// nothing proves nothing, because of retention and compaction.
    ///
    /// # Errors
    /// Fails if the partition cannot be read.
    pub async fn divergence(
        self,
        client: &mut Client<Tokio>,
        topic: &Arc<str>,
        partition: i32,
    ) -> Result<Option<SourceError>, SourceError> {
        let (offset, offsets) = (self.0, [self.0]);
        for _ in 0..LOOKUPS_MAX {
            let (found, rest) = Box::pin(client.records_at(topic, partition, &offsets, 1)).await?;
            let differs = match found.first() {
                Some(record) => Self::of(record) != self,
                None if rest.is_empty() => {
                    is_full(client, topic, partition, offset..offset + 1, true).await?
                }
                None => continue,
            };
            return Ok(differs.then(|| SourceError::Diverged {
                topic: Arc::clone(topic),
                partition,
                offset,
            }));
        }
        Err(SourceError::Unreadable {
            topic: Arc::clone(topic),
            partition,
            offset,
        })
    }
}

/// Returns whether each of the `offsets` is known to have a record, an aborted record or a transaction marker, so that
/// compaction has removed nothing. Downloads their batches.
///
/// # Errors
/// Fails if the partition cannot be read.
pub async fn is_uncompacted(
    client: &mut Client<Tokio>,
    topic: &str,
    partition: i32,
    offsets: Range<i64>,
) -> Result<bool, SourceError> {
    is_full(client, topic, partition, offsets, false).await
}

/// Returns whether batches without gaps cover the `offsets`.
async fn is_full(
    client: &mut Client<Tokio>,
    topic: &str,
    partition: i32,
    mut offsets: Range<i64>,
    only_markers: bool,
) -> Result<bool, SourceError> {
    while !offsets.is_empty() {
        let start = offsets.start;
        let bytes = match Box::pin(client.batches(topic, partition, start)).await {
            Err(error) if error.error_code() == Some(ErrorCode::OffsetOutOfRange) => {
                return Ok(false);
            }
            bytes => bytes?,
        };
        for batch in tailwater_record::batches(&bytes).map_while(Result::ok) {
            let header = batch.header;
            if (header.base_offset..header.next_offset()).contains(&offsets.start)
                && (header.attributes.is_control()
                    || !only_markers
                        && header.last_offset_delta.checked_add(1) == Some(header.record_count))
            {
                offsets.start = header.next_offset();
            }
        }
        if offsets.start == start {
            return Ok(false);
        }
    }
    Ok(true)
}

/// A reader's fingerprints, which it compares with the log after each new leader epoch and each [`STALL`].
pub(crate) struct DivergenceWatch {
    last: Fingerprints,
    /// The partitions that have been compared since the last stall, with their leader epochs.
    compared: BTreeSet<(i32, Option<i32>)>,
    responded: Instant,
}

impl DivergenceWatch {
    pub(crate) fn new(last: Fingerprints) -> Self {
        Self {
            last,
            compared: BTreeSet::new(),
            responded: Instant::now(),
        }
    }

    pub(crate) fn note_response(&mut self) {
        if self.responded.elapsed() > STALL {
            self.compared.clear();
        }
        self.responded = Instant::now();
    }

    /// Fails if the fetched records do not continue the earlier ones. `topic` must be from after the fetch.
    pub(crate) async fn check(
        &mut self,
        client: &mut Client<Tokio>,
        topic: &Topic,
        all: &[Fetched],
    ) -> Result<(), SourceError> {
        for fetched in all {
            let partition = fetched.partition;
            let epoch = topic.partition(partition).map(|it| it.leader_epoch);
            if self.compared.insert((partition, epoch))
                && let Some(last) = self.last.get(&partition).copied()
                && let Some(error) = last.divergence(client, &topic.name, partition).await?
            {
                return Err(error);
            }
            if let Some(record) = fetched.records.last() {
                self.last.insert(partition, Fingerprint::of(record));
            }
            // Otherwise the comparisons of many partitions would count as a stall, and repeat with every fetch.
            self.note_response();
        }
        Ok(())
    }
}
