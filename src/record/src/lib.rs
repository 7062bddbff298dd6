//! The Kafka v2 record batch format, used unchanged in produce requests, segments and fetch
//! responses.
//!
//! This crate covers the batch header, its CRC-32C, the five compression codecs, record iteration,
//! validation of produced batches, and the rewriting that a topic's configuration requires. It does
//! no I/O and has no knowledge of topics, requests or files.
//!
//! Invariants:
//! - Input is untrusted: every length is checked against the remaining bytes before use.
//! - Memory use is limited by [`Limits`] and a small multiple of the batch size, never by a
//!   declared length.
//! - The CRC covers everything from the attributes on, but not `base_offset` or
//!   `partition_leader_epoch`.
//!
//! The format is defined by KIP-98 (`DefaultRecordBatch` in Kafka).
#![deny(clippy::indexing_slicing)]
#![cfg_attr(test, allow(clippy::indexing_slicing))]

mod batches;
mod builder;
mod codec;
mod crc;
mod error;
#[cfg(test)]
mod goldens;
mod header;
mod headers;
mod lag;
mod marker;
#[cfg(test)]
mod owned_record;
#[cfg(test)]
mod properties;
mod record;
mod retain;
mod rewrite;
mod stream;
mod time;
mod validate;
mod varint;
mod workspace;

pub use batches::{BatchRange, Batches, batches};
pub use builder::{BatchBuilder, NewRecord};
pub use codec::{Codec, Compression, Decompressor, LevelOutOfRange, Limits, Origin, compress};
pub use crc::{computed_crc, crc_is_valid, crc_is_valid_in_steps, crc32c, crc32c_append};
pub use error::{
    ErrorKind, ProblemKind, RECORD_PROBLEMS_MAX, RecordDefect, RecordError, RecordProblem,
    RecordProblems,
};
pub use header::{
    Attributes, BatchHeader, HEADER_BYTES, LENGTH_PREFIX_BYTES, MAGIC, NO_LEADER_EPOCH,
    NO_PRODUCER_EPOCH, NO_PRODUCER_ID, NO_SEQUENCE, NO_TIMESTAMP, TimestampType, set_base_offset,
    set_leader_epoch, set_max_timestamp_and_attributes,
};
pub use headers::{Header, Headers};
pub use lag::Lag;
pub use marker::{EndTxnMarker, TxnMarker};
pub use record::{Record, RecordIter};
pub use retain::{BatchFilter, FilteredBatch, emptied};
pub use rewrite::{Rewritten, rewrite, rewrite_in_steps};
pub use stream::RecordStream;
pub use time::{TimestampedOffset, first_at_or_after, max_timestamp};
pub use validate::{
    Rewrite, STEP_RECORDS_MAX, Validated, ValidationMode, ValidationRules, validate,
    validate_in_steps,
};
pub use workspace::Workspace;
