//! Transaction markers (KIP-98): batches with one control record that commits or aborts a
//! transaction in a partition.
//!
//! [`TxnMarker`] is what a transaction coordinator asks a partition's leader to write.
//! [`EndTxnMarker`] is the part that the control record stores, and converts to and from the batch.

use bytes::Bytes;

use crate::builder::{BatchBuilder, NewRecord};
use crate::codec::Limits;
use crate::header::BatchHeader;
use crate::stream::RecordStream;
use crate::workspace::Workspace;

/// The control record types, stored in the record key after its version.
const ABORT: i16 = 0;
const COMMIT: i16 = 1;

/// A marker that commits or aborts a producer's transaction, as the coordinator sends it to a
/// partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TxnMarker {
    /// The producer ID.
    pub producer_id: i64,
    /// The producer epoch.
    pub producer_epoch: i16,
    /// Whether the transaction commits; otherwise it aborts.
    pub commits: bool,
    /// The transaction coordinator's epoch, used to fence zombie coordinators.
    pub coordinator_epoch: i32,
    /// The client's `transaction.version` (KIP-1228), or 0 if unknown. It is not stored in the log.
    pub transaction_version: i8,
    /// The offset in the coordinator's log that follows the record of the decision to commit or
    /// abort. A later decision has a higher offset, so a leader can recognize a delayed marker
    /// within one coordinator epoch. It is 0 for a marker from an administrator or another cluster,
    /// and is not stored in the log.
    pub decision_end: i64,
}

impl TxnMarker {
    /// Creates a marker with only the fields that are stored in the log.
    pub fn new(producer_id: i64, producer_epoch: i16, record: EndTxnMarker) -> Self {
        Self {
            producer_id,
            producer_epoch,
            commits: record.commits,
            coordinator_epoch: record.coordinator_epoch,
            transaction_version: 0,
            decision_end: 0,
        }
    }

    /// Builds the marker's control batch. `timestamp` is in Unix ms.
    pub fn to_batch(&self, timestamp: i64) -> Bytes {
        let record = EndTxnMarker {
            commits: self.commits,
            coordinator_epoch: self.coordinator_epoch,
        };
        record.batch(self.producer_id, self.producer_epoch, timestamp)
    }
}

/// The control record in a marker's batch. The producer is in the batch header.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EndTxnMarker {
    /// Whether the transaction commits; otherwise it aborts.
    pub commits: bool,
    /// The transaction coordinator's epoch, used to fence zombie coordinators.
    pub coordinator_epoch: i32,
}

impl EndTxnMarker {
    /// Builds the control batch that ends the given producer's transaction. `timestamp` is in Unix
    /// ms.
    pub fn batch(self, producer_id: i64, producer_epoch: i16, timestamp: i64) -> Bytes {
        // The key and the value each start with a 16-bit version, which is 0.
        let kind = if self.commits { COMMIT } else { ABORT };
        let key = [[0; 2], kind.to_be_bytes()].concat();
        let value = [&[0; 2][..], &self.coordinator_epoch.to_be_bytes()].concat();
        let record = NewRecord {
            timestamp,
            key: Some(&key),
            value: Some(&value),
            headers: &[],
        };

        let batch = BatchBuilder::new()
            .producer(producer_id, producer_epoch, crate::header::NO_SEQUENCE)
            .transactional(true)
            .control(true);
        batch.record(record).build()
    }

    /// Parses the marker in `batch`, whose header is `header`. Returns `None` for a data batch,
    /// another type of control batch, or a marker that compaction has emptied.
    pub fn of_batch(header: &BatchHeader, batch: &[u8]) -> Option<Self> {
        if !header.attributes.is_control() || header.record_count != 1 {
            return None;
        }

        let mut workspace = Workspace::new();
        let limits = Limits::default();
        let mut records = RecordStream::new(batch, header, &limits, &mut workspace).ok()?;
        let record = records.next().ok()??;

        // The key holds the control record's type, and the value holds the coordinator epoch.
        let (_version, kind) = record.key?.split_first_chunk::<2>()?;
        let (_version, rest) = record.value?.split_first_chunk::<2>()?;
        let commits = match i16::from_be_bytes(*kind.first_chunk()?) {
            ABORT => false,
            COMMIT => true,
            _ => return None,
        };
        Some(Self {
            commits,
            coordinator_epoch: i32::from_be_bytes(*rest.first_chunk()?),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn txn_marker_round_trips() {
        for commits in [false, true] {
            let marker = EndTxnMarker {
                commits,
                coordinator_epoch: 7,
            };
            let batch = marker.batch(5, 3, 1_000);
            let header = BatchHeader::parse(&batch).unwrap();
            assert!(header.attributes.is_transactional() && header.attributes.is_control());
            assert_eq!((header.producer_id, header.producer_epoch), (5, 3));
            assert_eq!(EndTxnMarker::of_batch(&header, &batch), Some(marker));
            // The expected bytes are the ones that Kafka writes.
            let record = &batch[crate::header::HEADER_BYTES..];
            let expected = [
                0x20,
                0,
                0,
                0,
                8,
                0,
                0,
                0,
                u8::from(commits),
                12,
                0,
                0,
                0,
                0,
                0,
                7,
                0,
            ];
            assert_eq!(record, expected);
        }
    }

    #[test]
    fn data_batch_is_not_parsed_as_txn_marker() {
        let plain = BatchBuilder::new().record(NewRecord::default()).build();
        let header = BatchHeader::parse(&plain).unwrap();
        assert_eq!(EndTxnMarker::of_batch(&header, &plain), None);
    }
}
