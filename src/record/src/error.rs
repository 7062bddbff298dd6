//! Batch parsing and validation errors, and the Kafka error that each maps to.

use std::fmt;

use crate::codec::Codec;

/// The maximum number of invalid records described per batch. Further ones are only counted.
pub const RECORD_PROBLEMS_MAX: usize = 64;

/// The reason why a record cannot be parsed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RecordDefect {
    /// A varint inside the record cannot be read.
    #[error("overlong or truncated varint")]
    InvalidVarint,
    /// A field is longer than the rest of the record.
    #[error("a field extends past the end of the record")]
    FieldPastEnd,
    /// A length is negative, but is not the -1 of a null field.
    #[error("field length is less than -1")]
    NegativeFieldLength,
    /// The header count is negative.
    #[error("negative header count")]
    NegativeHeaderCount,
    /// The declared headers cannot fit in the record.
    #[error("header count is too large for the record size")]
    TooManyHeaders,
    /// A header has no key.
    #[error("null header key")]
    NullHeaderKey,
    /// The record is longer than its fields.
    #[error("bytes remain after the record's last field")]
    TrailingBytes,
    /// The record's length cannot be read.
    #[error("overlong or truncated length prefix")]
    InvalidLengthPrefix,
    /// The record's length is not a valid 32-bit varint.
    #[error("overlong length prefix")]
    OverlongLengthPrefix,
    /// The record's length is negative.
    #[error("negative length")]
    NegativeLength,
    /// The batch ends inside the record.
    #[error("truncated record")]
    Truncated,
    /// The base timestamp plus the record's delta does not fit in 64 bits.
    #[error("timestamp overflow")]
    TimestampOverflow,
}

/// The category of a batch error. The broker maps each to one Kafka error code.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ErrorKind {
    /// CORRUPT_MESSAGE: the data was corrupted in transit or is not a batch. Clients retry.
    CorruptMessage,
    /// INVALID_RECORD: the data arrived intact but fails validation. Clients do not retry.
    InvalidRecord,
    /// INVALID_TIMESTAMP: a timestamp is outside the range that the topic accepts.
    InvalidTimestamp,
    /// MESSAGE_TOO_LARGE: the batch is larger than `max.message.bytes`.
    MessageTooLarge,
    /// UNSUPPORTED_COMPRESSION_TYPE: the codec is unknown or not allowed in this Produce version.
    UnsupportedCompressionType,
}

/// The reason that a batch was rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RecordError {
    /// The input is empty.
    #[error("no record batch")]
    Empty,
    /// The input ends in the middle of the batch.
    #[error("truncated record batch: expected {need} bytes, found {have}")]
    Truncated {
        /// The number of bytes available.
        have: usize,
        /// The number of bytes required, as far as the available input shows.
        need: usize,
    },
    /// The batch length field is invalid.
    #[error("invalid record batch length {length}")]
    InvalidLength {
        /// The value of the length field.
        length: i32,
    },
    /// A legacy message set (magic 0 or 1).
    #[error("message format v{magic} is not supported; use record batches (magic 2)")]
    OldMagic {
        /// The magic byte.
        magic: i8,
    },
    /// A magic byte that no Kafka version uses.
    #[error("unknown record batch magic {magic}")]
    UnknownMagic {
        /// The magic byte.
        magic: i8,
    },
    /// The batch's CRC does not match its contents.
    #[error("record batch is corrupt: stored crc {stored:#010x}, computed crc {computed:#010x}")]
    ChecksumMismatch {
        /// The CRC in the header.
        stored: u32,
        /// The CRC computed from the batch.
        computed: u32,
    },
    /// Extra bytes follow the batch where exactly one batch is allowed.
    #[error("expected exactly one record batch, found {bytes} extra bytes after it")]
    TrailingBytes {
        /// The number of extra bytes.
        bytes: usize,
    },
    /// The batch is larger than the topic accepts.
    #[error("record batch of {bytes} bytes exceeds the limit of {bytes_max} bytes")]
    TooLarge {
        /// The batch size, including the header.
        bytes: usize,
        /// The topic's `max.message.bytes`.
        bytes_max: usize,
    },
    /// The attributes name a codec that does not exist.
    #[error("unknown compression codec {id}")]
    UnknownCodec {
        /// The codec's id, 5 to 7.
        id: u8,
    },
    /// The codec is not allowed in the request's protocol version.
    #[error("{codec} is not allowed in this version of Produce")]
    CodecNotAllowed {
        /// The codec.
        codec: Codec,
    },
    /// The attributes have bits that are undefined or that producers may not set.
    #[error("batch attributes {attributes:#06x} have bits that a producer may not set")]
    AttributesNotAllowed {
        /// The full attributes field.
        attributes: u16,
    },
    /// A producer sent a control batch.
    #[error("producers may not write control records")]
    ControlBatch,
    /// A produced batch has a nonzero base offset. Offsets are assigned by the broker.
    #[error("the base offset of a produced batch must be 0, but is {base_offset}")]
    BaseOffsetNotZero {
        /// The header's base offset.
        base_offset: i64,
    },
    /// The record count is not positive, or does not agree with the last offset delta.
    #[error("invalid record count {record_count} for last offset delta {last_offset_delta}")]
    CountMismatch {
        /// The header's record count.
        record_count: i32,
        /// The header's last offset delta.
        last_offset_delta: i32,
    },
    /// The batch has a producer ID but a negative epoch or base sequence.
    #[error(
        "producer id {producer_id} has a negative epoch ({producer_epoch}) or base sequence \
         ({base_sequence})"
    )]
    ProducerFields {
        /// The header's producer id.
        producer_id: i64,
        /// The header's producer epoch.
        producer_epoch: i16,
        /// The header's base sequence.
        base_sequence: i32,
    },
    /// A record cannot be parsed.
    #[error("record {index} is malformed: {reason}")]
    MalformedRecord {
        /// The zero-based index of the record in the batch.
        index: u32,
        /// The defect.
        reason: RecordDefect,
    },
    /// A record's offset delta differs from its index in the batch.
    #[error("record {index} has offset delta {offset_delta}, expected {index}")]
    OffsetDelta {
        /// The zero-based index of the record in the batch.
        index: u32,
        /// The record's offset delta.
        offset_delta: i32,
    },
    /// Bytes remain after the last record.
    #[error("bytes remain after the {record_count} records of the batch")]
    BytesAfterRecords {
        /// The header's record count.
        record_count: u32,
    },
    /// Decompression failed.
    #[error("{codec} decompression failed: {reason}")]
    Decompress {
        /// The batch's codec.
        codec: Codec,
        /// The codec's error message.
        reason: Box<str>,
    },
    /// The records decompress to more than the limit.
    #[error("the records decompress to more than {bytes_max} bytes")]
    DecompressedTooLarge {
        /// The limit, in bytes.
        bytes_max: u64,
    },
    /// A record of a compressed batch exceeds the topic's limit, or the limit for buffering it.
    #[error("record {index} of {bytes} bytes exceeds the limit of {bytes_max} bytes")]
    RecordTooLarge {
        /// The zero-based index of the record in the batch.
        index: u32,
        /// The record's size.
        bytes: u64,
        /// The limit, in bytes.
        bytes_max: u64,
    },
    /// Individual records violate the topic's key or timestamp rules.
    #[error("{0}")]
    Records(RecordProblems),
}

impl RecordError {
    /// Returns the category of Kafka error to report.
    pub fn kind(&self) -> ErrorKind {
        match self {
            RecordError::InvalidLength { .. }
            | RecordError::UnknownMagic { .. }
            | RecordError::ChecksumMismatch { .. } => ErrorKind::CorruptMessage,
            RecordError::TooLarge { .. } => ErrorKind::MessageTooLarge,
            RecordError::UnknownCodec { .. } | RecordError::CodecNotAllowed { .. } => {
                ErrorKind::UnsupportedCompressionType
            }
            // Kafka treats a truncated batch like a missing one.
            RecordError::Empty
            | RecordError::Truncated { .. }
            | RecordError::OldMagic { .. }
            | RecordError::TrailingBytes { .. }
            | RecordError::AttributesNotAllowed { .. }
            | RecordError::ControlBatch
            | RecordError::BaseOffsetNotZero { .. }
            | RecordError::CountMismatch { .. }
            | RecordError::ProducerFields { .. }
            | RecordError::MalformedRecord { .. }
            | RecordError::OffsetDelta { .. }
            | RecordError::BytesAfterRecords { .. }
            | RecordError::Decompress { .. }
            | RecordError::DecompressedTooLarge { .. }
            | RecordError::RecordTooLarge { .. } => ErrorKind::InvalidRecord,
            RecordError::Records(problems) => problems.kind(),
        }
    }

    /// Returns the per-record errors, if any, for the `record_errors` field of the Produce
    /// response.
    pub fn problems(&self) -> Option<&RecordProblems> {
        match self {
            RecordError::Records(problems) => Some(problems),
            _ => None,
        }
    }
}

/// A validation error for one record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RecordProblem {
    /// The zero-based index of the record in the batch: `batch_index` in the Produce response.
    pub batch_index: u32,
    /// The rule that the record violates.
    pub kind: ProblemKind,
}

/// The reason that a record failed validation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProblemKind {
    /// A compacted topic's record has no key.
    KeyMissing,
    /// The timestamp lies outside `[earliest, latest]`.
    TimestampOutOfRange {
        /// The record's timestamp.
        timestamp: i64,
        /// The earliest accepted timestamp: now minus `message.timestamp.before.max.ms`.
        earliest: i64,
        /// The latest accepted timestamp: now plus `message.timestamp.after.max.ms`.
        latest: i64,
    },
    /// The producer set the timestamp type to LogAppendTime.
    TimestampTypeNotAllowed,
}

impl RecordProblem {
    /// Returns Kafka's text for `batch_index_error_message`. `partition` is in Kafka's format, such
    /// as `orders-3`.
    pub fn message(&self, partition: &str) -> String {
        match self.kind {
            ProblemKind::KeyMissing => {
                format!(
                    "Compacted topic cannot accept message without key in topic partition \
                     {partition}"
                )
            }
            ProblemKind::TimestampOutOfRange {
                timestamp,
                earliest,
                latest,
            } => format!(
                "Timestamp {timestamp} of message with offset {} is out of range. The timestamp \
                 should be within [{earliest}, {latest}]",
                self.batch_index
            ),
            ProblemKind::TimestampTypeNotAllowed => format!(
                "Invalid timestamp type in message with offset {}. Producer should not set \
                 timestamp type to LogAppendTime.",
                self.batch_index
            ),
        }
    }
}

/// The per-record errors of a batch. All are counted, and the first [`RECORD_PROBLEMS_MAX`] are
/// kept.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct RecordProblems {
    described: Vec<RecordProblem>,
    count: u32,
    /// Whether any record has a timestamp error, including records that were only counted.
    has_timestamp_problem: bool,
}

impl RecordProblems {
    pub(crate) fn push(&mut self, problem: RecordProblem) {
        self.count = self.count.saturating_add(1);
        self.has_timestamp_problem |= match problem.kind {
            ProblemKind::KeyMissing => false,
            ProblemKind::TimestampOutOfRange { .. } | ProblemKind::TimestampTypeNotAllowed => true,
        };
        if self.described.len() < RECORD_PROBLEMS_MAX {
            self.described.push(problem);
        }
    }

    /// Returns the errors that were kept, in record order.
    pub fn described(&self) -> &[RecordProblem] {
        &self.described
    }

    /// Returns the total number of invalid records.
    pub fn count(&self) -> u32 {
        self.count
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Returns the error category for the batch. As in Kafka, any invalid timestamp makes it
    /// INVALID_TIMESTAMP.
    pub fn kind(&self) -> ErrorKind {
        if self.has_timestamp_problem {
            ErrorKind::InvalidTimestamp
        } else {
            ErrorKind::InvalidRecord
        }
    }

    /// Returns Kafka's text for the partition's `error_message`.
    pub fn message(&self, partition: &str) -> String {
        if self.has_timestamp_problem {
            return "One or more records have been rejected due to invalid timestamp".into();
        }

        let first: Vec<String> = self
            .described
            .iter()
            .take(3)
            .map(|problem| {
                format!(
                    "RecordError(batchIndex={}, message='{}')",
                    problem.batch_index,
                    problem.message(partition)
                )
            })
            .collect();
        format!(
            "One or more records have been rejected due to {} record errors in total, and only \
             showing the first three errors at most: [{}]",
            self.count,
            first.join(", ")
        )
    }
}

impl fmt::Display for RecordProblems {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} records have a missing key or an invalid timestamp",
            self.count
        )
    }
}
