//! The 61-byte record batch header, and functions that patch its fields in place.
//!
//! [`BatchHeader::parse`] reads these big-endian fields, shown with their byte positions:
//!
//! ```text
//!    0 base offset     21 attributes          43 producer ID
//!    8 batch length    23 last offset delta   51 producer epoch
//!   12 leader epoch    27 base timestamp      53 base sequence
//!   16 magic           35 max timestamp       57 record count
//!   17 CRC
//! ```
//!
//! The CRC covers only the bytes from the attributes on, so the broker can set the base offset and
//! the leader epoch without computing it again.

use crate::codec::Codec;
use crate::crc;
use crate::error::RecordError;

/// The size of a v2 batch header.
pub const HEADER_BYTES: usize = 61;
/// The size of the base offset and length fields, which the batch length does not include.
pub const LENGTH_PREFIX_BYTES: usize = 12;
/// The magic byte of the only supported message format.
pub const MAGIC: i8 = 2;
/// The timestamp of a record that has none.
pub const NO_TIMESTAMP: i64 = -1;
/// The producer ID of a non-idempotent producer.
pub const NO_PRODUCER_ID: i64 = -1;
/// The producer epoch of a non-idempotent producer.
pub const NO_PRODUCER_EPOCH: i16 = -1;
/// The base sequence of a batch without sequence numbers.
pub const NO_SEQUENCE: i32 = -1;
/// The partition leader epoch in batches sent by producers.
pub const NO_LEADER_EPOCH: i32 = -1;

/// The batch length of a batch without records.
const LENGTH_MIN: i32 = (HEADER_BYTES - LENGTH_PREFIX_BYTES) as i32;
/// The length of the shortest legacy message. Kafka treats shorter lengths as corrupt regardless of
/// the magic byte.
const LEGACY_LENGTH_MIN: i32 = 14;
const AT_LEADER_EPOCH: usize = 12;
const AT_MAGIC: usize = 16;
const AT_CRC: usize = 17;
/// The position of the attributes. The checksum covers everything from here to the end of the
/// batch.
pub(crate) const AT_ATTRIBUTES: usize = 21;
const AT_MAX_TIMESTAMP: usize = 35;

/// The source of a batch's timestamps.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum TimestampType {
    /// The producer sets each record's timestamp.
    #[default]
    CreateTime,
    /// The broker sets the batch's `max_timestamp`, which applies to all of its records.
    LogAppendTime,
}

/// The 16-bit attributes field of a batch. Always contains a valid codec ID.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Attributes(u16);

impl Attributes {
    const CODEC: u16 = 0x07;
    const TIMESTAMP_TYPE: u16 = 0x08;
    const TRANSACTIONAL: u16 = 0x10;
    const CONTROL: u16 = 0x20;
    const DELETE_HORIZON: u16 = 0x40;
    const KNOWN: u16 = 0x7f;

    /// Parses the attributes field. Unknown bits are preserved.
    ///
    /// # Errors
    /// `UnknownCodec` for codec IDs 5 to 7.
    pub fn from_bits(bits: u16) -> Result<Attributes, RecordError> {
        let id = (bits & Self::CODEC) as u8;
        Codec::from_id(id)
            .map(|_| Attributes(bits))
            .ok_or(RecordError::UnknownCodec { id })
    }

    /// Returns the raw attributes field.
    pub fn bits(self) -> u16 {
        self.0
    }

    /// Returns the compression codec.
    pub fn codec(self) -> Codec {
        Codec::from_id((self.0 & Self::CODEC) as u8)
            .expect("the codec ID was validated on construction")
    }

    /// Returns the timestamp type.
    pub fn timestamp_type(self) -> TimestampType {
        if self.0 & Self::TIMESTAMP_TYPE == 0 {
            TimestampType::CreateTime
        } else {
            TimestampType::LogAppendTime
        }
    }

    /// Returns whether the batch is part of a transaction.
    pub fn is_transactional(self) -> bool {
        self.0 & Self::TRANSACTIONAL != 0
    }

    /// Returns whether the batch contains control records (transaction markers), which applications
    /// never see.
    pub fn is_control(self) -> bool {
        self.0 & Self::CONTROL != 0
    }

    /// Returns whether `base_timestamp` is the delete horizon, after which tombstones may be
    /// removed (KIP-534). Only the log cleaner sets this bit.
    pub fn has_delete_horizon(self) -> bool {
        self.0 & Self::DELETE_HORIZON != 0
    }

    /// Returns a copy with the delete horizon bit set.
    #[must_use]
    pub fn with_delete_horizon(self) -> Attributes {
        Attributes(self.0 | Self::DELETE_HORIZON)
    }

    /// Returns the attributes for an empty batch: a copy without codec and delete horizon.
    #[must_use]
    pub(crate) fn emptied(self) -> Attributes {
        Attributes(self.0 & !(Self::CODEC | Self::DELETE_HORIZON))
    }

    /// Returns whether any undefined bits are set.
    pub fn has_unknown_bits(self) -> bool {
        self.0 & !Self::KNOWN != 0
    }

    /// Returns a copy with the given codec.
    #[must_use]
    pub fn with_codec(self, codec: Codec) -> Attributes {
        Attributes(self.0 & !Self::CODEC | u16::from(codec.id()))
    }

    /// Returns a copy with the given timestamp type.
    #[must_use]
    pub fn with_timestamp_type(self, timestamp_type: TimestampType) -> Attributes {
        match timestamp_type {
            TimestampType::CreateTime => Attributes(self.0 & !Self::TIMESTAMP_TYPE),
            TimestampType::LogAppendTime => Attributes(self.0 | Self::TIMESTAMP_TYPE),
        }
    }

    /// Returns a copy with the transactional bit set or cleared.
    #[must_use]
    pub fn with_transactional(self, transactional: bool) -> Attributes {
        Attributes(if transactional {
            self.0 | Self::TRANSACTIONAL
        } else {
            self.0 & !Self::TRANSACTIONAL
        })
    }

    /// Returns a copy with the control bit set or cleared.
    #[must_use]
    pub fn with_control(self, control: bool) -> Attributes {
        Attributes(if control {
            self.0 | Self::CONTROL
        } else {
            self.0 & !Self::CONTROL
        })
    }
}

/// The header of a v2 record batch, with all fields as encoded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BatchHeader {
    /// The first record's offset.
    pub base_offset: i64,
    /// The number of bytes after the length field; at least the size of the rest of the header.
    pub batch_length: u32,
    /// The epoch of the leader that appended the batch.
    pub partition_leader_epoch: i32,
    /// CRC-32C from the attributes to the end.
    pub crc: u32,
    /// The codec, timestamp type, and transactional and control flags.
    pub attributes: Attributes,
    /// The last record's offset minus the base offset.
    pub last_offset_delta: i32,
    /// The timestamp that the records' timestamp deltas are relative to.
    pub base_timestamp: i64,
    /// The largest record timestamp.
    pub max_timestamp: i64,
    /// The producer ID, or [`NO_PRODUCER_ID`].
    pub producer_id: i64,
    /// The producer's epoch, or [`NO_PRODUCER_EPOCH`].
    pub producer_epoch: i16,
    /// The first record's sequence, or [`NO_SEQUENCE`].
    pub base_sequence: i32,
    /// The number of records declared by the header.
    pub record_count: i32,
}

impl BatchHeader {
    /// Parses the header at the start of `bytes`. The records do not need to be present.
    ///
    /// # Errors
    /// `Empty`, `Truncated`, `InvalidLength`, `OldMagic`, `UnknownMagic`, `UnknownCodec`.
    pub fn parse(bytes: &[u8]) -> Result<BatchHeader, RecordError> {
        if bytes.is_empty() {
            return Err(RecordError::Empty);
        }

        // Check the length and the magic byte first. Legacy messages have both at the same
        // positions, and may be shorter than a v2 header.
        let truncated = RecordError::Truncated {
            have: bytes.len(),
            need: HEADER_BYTES,
        };
        let Some(head) = bytes.first_chunk::<{ AT_MAGIC + 1 }>() else {
            return Err(truncated);
        };
        let length = i32::from_be_bytes([head[8], head[9], head[10], head[11]]);
        let magic = head[AT_MAGIC] as i8;
        if length < LEGACY_LENGTH_MIN {
            return Err(RecordError::InvalidLength { length });
        }
        match magic {
            MAGIC => {}
            0 | 1 => return Err(RecordError::OldMagic { magic }),
            _ => return Err(RecordError::UnknownMagic { magic }),
        }
        if length < LENGTH_MIN {
            return Err(RecordError::InvalidLength { length });
        }

        bytes
            .first_chunk()
            .ok_or(truncated)
            .and_then(BatchHeader::from_bytes)
    }

    /// Returns the codec of the batch at the start of `bytes` without checking anything else, or
    /// `None` if the attributes are missing or invalid.
    #[inline]
    pub fn peek_codec(bytes: &[u8]) -> Option<Codec> {
        let bits = bytes.get(AT_ATTRIBUTES..)?.first_chunk()?;
        Some(
            Attributes::from_bits(u16::from_be_bytes(*bits))
                .ok()?
                .codec(),
        )
    }

    fn from_bytes(bytes: &[u8; HEADER_BYTES]) -> Result<BatchHeader, RecordError> {
        let mut fields = Fields(bytes);
        let base_offset = i64::from_be_bytes(fields.take());
        let batch_length = u32::from_be_bytes(fields.take());
        let partition_leader_epoch = i32::from_be_bytes(fields.take());
        let _magic: [u8; 1] = fields.take();
        Ok(BatchHeader {
            base_offset,
            batch_length,
            partition_leader_epoch,
            crc: u32::from_be_bytes(fields.take()),
            attributes: Attributes::from_bits(u16::from_be_bytes(fields.take()))?,
            last_offset_delta: i32::from_be_bytes(fields.take()),
            base_timestamp: i64::from_be_bytes(fields.take()),
            max_timestamp: i64::from_be_bytes(fields.take()),
            producer_id: i64::from_be_bytes(fields.take()),
            producer_epoch: i16::from_be_bytes(fields.take()),
            base_sequence: i32::from_be_bytes(fields.take()),
            record_count: i32::from_be_bytes(fields.take()),
        })
    }

    /// Encodes the header.
    pub fn encode(&self) -> [u8; HEADER_BYTES] {
        let mut bytes = [0; HEADER_BYTES];
        let mut rest = bytes.as_mut_slice();
        put(&mut rest, self.base_offset.to_be_bytes());
        put(&mut rest, self.batch_length.to_be_bytes());
        put(&mut rest, self.partition_leader_epoch.to_be_bytes());
        put(&mut rest, MAGIC.to_be_bytes());
        put(&mut rest, self.crc.to_be_bytes());
        put(&mut rest, self.attributes.bits().to_be_bytes());
        put(&mut rest, self.last_offset_delta.to_be_bytes());
        put(&mut rest, self.base_timestamp.to_be_bytes());
        put(&mut rest, self.max_timestamp.to_be_bytes());
        put(&mut rest, self.producer_id.to_be_bytes());
        put(&mut rest, self.producer_epoch.to_be_bytes());
        put(&mut rest, self.base_sequence.to_be_bytes());
        put(&mut rest, self.record_count.to_be_bytes());
        debug_assert!(rest.is_empty());
        bytes
    }

    /// Returns the size of the whole batch, including the header. At least [`HEADER_BYTES`].
    pub fn total_bytes(&self) -> usize {
        self.batch_length as usize + LENGTH_PREFIX_BYTES
    }

    /// Returns the last record's offset. Only meaningful once the batch has been validated or
    /// appended.
    pub fn last_offset(&self) -> i64 {
        self.base_offset
            .saturating_add(i64::from(self.last_offset_delta))
    }

    /// Returns the offset after the last record.
    pub fn next_offset(&self) -> i64 {
        self.last_offset().saturating_add(1)
    }

    /// Returns the last record's sequence number, wrapping to 0 after `i32::MAX`, or
    /// [`NO_SEQUENCE`] if the batch has none.
    pub fn last_sequence(&self) -> i32 {
        if self.base_sequence < 0 {
            return NO_SEQUENCE;
        }
        self.base_sequence.wrapping_add(self.last_offset_delta) & i32::MAX
    }

    /// Returns whether the batch comes from an idempotent producer.
    pub fn has_producer_id(&self) -> bool {
        self.producer_id > NO_PRODUCER_ID
    }

    /// Returns the compression codec.
    pub fn codec(&self) -> Codec {
        self.attributes.codec()
    }
}

/// Sets a batch's base offset in place. The checksum does not cover this field.
///
/// # Panics
/// If `batch` is shorter than a header.
pub fn set_base_offset(batch: &mut [u8], base_offset: i64) {
    patch(batch, 0, base_offset.to_be_bytes());
}

/// Sets a batch's partition leader epoch in place. The checksum does not cover this field.
///
/// # Panics
/// If `batch` is shorter than a header.
pub fn set_leader_epoch(batch: &mut [u8], partition_leader_epoch: i32) {
    patch(batch, AT_LEADER_EPOCH, partition_leader_epoch.to_be_bytes());
}

/// Sets a batch's max timestamp and attributes in place, updates its checksum and returns the new
/// checksum. `batch` must be exactly one batch.
///
/// # Panics
/// If `batch` is shorter than a header.
pub fn set_max_timestamp_and_attributes(
    batch: &mut [u8],
    max_timestamp: i64,
    attributes: Attributes,
) -> u32 {
    patch(batch, AT_MAX_TIMESTAMP, max_timestamp.to_be_bytes());
    patch(batch, AT_ATTRIBUTES, attributes.bits().to_be_bytes());
    let crc = crc::computed_crc(batch).expect("a batch is no shorter than its header");
    patch(batch, AT_CRC, crc.to_be_bytes());
    crc
}

/// Overwrites the header field that starts at byte `at`.
fn patch<const N: usize>(batch: &mut [u8], at: usize, value: [u8; N]) {
    assert!(
        batch.len() >= HEADER_BYTES,
        "batch is shorter than a header"
    );
    batch
        .get_mut(at..at + N)
        .expect("every field lies in the header")
        .copy_from_slice(&value);
}

/// A cursor that reads header fields in order.
struct Fields<'a>(&'a [u8]);

impl Fields<'_> {
    fn take<const N: usize>(&mut self) -> [u8; N] {
        let (field, rest) = self
            .0
            .split_first_chunk()
            .expect("the fields' lengths add up to the header's");
        self.0 = rest;
        *field
    }
}

/// Writes one header field and advances `rest` past it.
fn put<const N: usize>(rest: &mut &mut [u8], value: [u8; N]) {
    let (field, after) = std::mem::take(rest)
        .split_first_chunk_mut()
        .expect("the fields' lengths add up to the header's");
    *field = value;
    *rest = after;
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::builder::{BatchBuilder, NewRecord};
    use crate::crc::crc_is_valid;

    fn batch() -> Vec<u8> {
        BatchBuilder::new()
            .producer(5, 6, i32::MAX)
            .record(NewRecord::default())
            .record(NewRecord::default())
            .build()
            .to_vec()
    }

    #[test]
    fn header_round_trips() {
        let bytes = batch();
        let header = BatchHeader::parse(&bytes).unwrap();
        assert_eq!(header.encode(), bytes[..HEADER_BYTES]);
        assert_eq!(header.total_bytes(), bytes.len());
        assert_eq!(
            header.last_sequence(),
            0,
            "sequences should wrap to 0 after i32::MAX"
        );
        assert_eq!((header.last_offset(), header.next_offset()), (1, 2));
    }

    #[test]
    fn offset_and_leader_epoch_lie_outside_the_checksum() {
        let mut bytes = batch();
        set_base_offset(&mut bytes, i64::MAX);
        set_leader_epoch(&mut bytes, 9);
        assert!(crc_is_valid(&bytes));
        let header = BatchHeader::parse(&bytes).unwrap();
        assert_eq!(
            (header.base_offset, header.partition_leader_epoch),
            (i64::MAX, 9)
        );
        assert_eq!(
            header.next_offset(),
            i64::MAX,
            "the next offset should saturate"
        );
    }

    #[test]
    fn patching_timestamp_and_attributes_updates_crc() {
        let mut bytes = batch();
        let attributes = Attributes::default().with_timestamp_type(TimestampType::LogAppendTime);
        let crc = set_max_timestamp_and_attributes(&mut bytes, 77, attributes);
        assert!(crc_is_valid(&bytes));
        let header = BatchHeader::parse(&bytes).unwrap();
        assert_eq!(
            (header.crc, header.max_timestamp, header.attributes),
            (crc, 77, attributes)
        );
    }

    #[test]
    #[should_panic(expected = "batch is shorter than a header")]
    fn patching_short_buffer_panics() {
        set_base_offset(&mut [0; HEADER_BYTES - 1], 0);
    }

    #[test]
    fn attributes_keep_their_other_bits() {
        let all = Attributes::from_bits(0xfff8).unwrap();
        assert!(
            all.is_transactional()
                && all.is_control()
                && all.has_delete_horizon()
                && all.has_unknown_bits()
        );
        let compressed = all
            .with_codec(Codec::Zstd)
            .with_timestamp_type(TimestampType::CreateTime);
        assert_eq!(compressed.bits(), 0xfff4);
        assert_eq!(compressed.codec(), Codec::Zstd);
        assert_eq!(
            compressed
                .with_transactional(false)
                .with_control(false)
                .bits(),
            0xffc4
        );
    }
}
