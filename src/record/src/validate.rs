//! Validation of produced batches, following Kafka's `LogValidator`.
//!
//! The broker calls [`validate`] for each partition of a Produce request. It checks the framing and
//! the checksum, then the header's fields, and then *walks* the records, checking each as it is
//! decompressed. It changes nothing; its result says which [`Rewrite`] the batch needs before it is
//! appended.
//!
//! Validation is stricter than Kafka's for input that no standard client sends and that could break
//! consumers. These are rejected with INVALID_RECORD: bytes after the batch, unknown attribute
//! bits, a delete horizon, offset deltas that do not count up from 0, varints that overflow,
//! lengths below -1, the LogAppendTime timestamp type, and compression variants that some client
//! cannot read ([`Origin::Producer`]).

use crate::codec::{Codec, Compression, Decompressor, Limits, Origin};
use crate::crc::computed_crc;
use crate::error::{ProblemKind, RecordDefect, RecordError, RecordProblem, RecordProblems};
use crate::header::{BatchHeader, NO_TIMESTAMP, TimestampType};
use crate::stream::{RecordSummary, expect_end, payload, scan_record, scan_record_in_steps};
use crate::workspace::Workspace;

/// The depth of validation, set by the topic's `record.validation`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum ValidationMode {
    /// Decompress and validate every record.
    #[default]
    Records,
    /// Validate only the header and the checksum (`record.validation=header`). Keys are not
    /// required, and only the header's timestamps are checked.
    HeaderOnly,
}

/// The requirements that the topic configuration and the request version place on a batch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ValidationRules {
    /// Whether to validate every record or only the header.
    pub walk: ValidationMode,
    /// `max.message.bytes`: the whole batch, header included.
    pub batch_bytes_max: usize,
    /// `max.decompressed.message.bytes`: one record of a compressed batch, without its length.
    pub compressed_record_bytes_max: Option<u32>,
    /// `message.timestamp.type`.
    pub timestamp_type: TimestampType,
    /// `message.timestamp.before.max.ms`, not negative.
    pub timestamp_before_max_ms: i64,
    /// `message.timestamp.after.max.ms`, not negative.
    pub timestamp_after_max_ms: i64,
    /// `compression.type`; `None` means `producer`.
    pub compression: Option<Compression>,
    /// Whether every record needs a key, as in compacted topics.
    pub key_required: bool,
    /// Whether zstd is allowed, which requires Produce v7 or later.
    pub zstd_allowed: bool,
    /// The resource limits for decompression.
    pub limits: Limits,
}

impl Default for ValidationRules {
    /// Returns Kafka's topic defaults.
    fn default() -> ValidationRules {
        ValidationRules {
            walk: ValidationMode::Records,
            batch_bytes_max: 1_048_588,
            compressed_record_bytes_max: None,
            timestamp_type: TimestampType::CreateTime,
            timestamp_before_max_ms: i64::MAX,
            timestamp_after_max_ms: 3_600_000,
            compression: None,
            key_required: false,
            zstd_allowed: true,
            limits: Limits::default(),
        }
    }
}

/// The change that [`crate::rewrite()`] must make before the batch is appended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Rewrite {
    /// No change: the batch is appended as received.
    None,
    /// Update the max timestamp or the timestamp type, and the checksum.
    Header,
    /// Recompress the records with the topic's codec.
    Recompress,
}

/// The result of successfully validating a batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Validated {
    /// The header as received. The broker still has to decide whether to accept a transactional
    /// batch.
    pub header: BatchHeader,
    /// The number of records; at least one.
    pub record_count: u32,
    /// The max timestamp that the batch will have when appended; the current time with
    /// LogAppendTime.
    pub max_timestamp: i64,
    /// The offset delta of the first record with the max timestamp. `None` if no record has a
    /// timestamp or only the header was validated.
    pub offset_delta_of_max_timestamp: Option<u32>,
    /// The change required before appending.
    pub rewrite: Rewrite,
}

/// The most records between two pauses of [`validate_in_steps`].
pub const STEP_RECORDS_MAX: u32 = 2_048;

/// Validates `bytes`, one partition's records from a produce request. `now_ms` is the current time
/// in Unix ms.
///
/// CPU time is limited by the input size and [`Limits::decompressed_bytes_max`], and memory by the
/// workspace.
///
/// # Errors
/// The first batch-level violation, or `Records` with all record-level violations.
pub fn validate(
    bytes: &[u8],
    rules: &ValidationRules,
    now_ms: i64,
    workspace: &mut Workspace,
) -> Result<Validated, RecordError> {
    let header = check_frame(bytes, rules)?;
    let record_count = check_header(&header)?;

    // Check the records, and find their largest timestamp.
    let timestamps = TimestampRange::new(rules, now_ms);
    let found = match rules.walk {
        ValidationMode::Records => {
            let mut walk = RecordWalk::new(bytes, &header, rules, &timestamps, workspace)?;
            for index in 0..record_count {
                let record = scan_record(&mut walk.bytes, index, walk.record_bytes_max)?;
                walk.check(index, record)?;
            }
            walk.finish(record_count)?
        }
        ValidationMode::HeaderOnly => check_header_timestamps(&header, &timestamps)?,
    };

    Ok(conclude(header, record_count, found, rules, now_ms))
}

/// Like [`validate`], but awaits `pause` between decompressed chunks and after many records, so
/// that a large batch does not block other tasks. It copies a record that spans chunks into memory,
/// so `rules.limits` should allow only a moderate decompressed size.
///
/// # Errors
/// As [`validate`].
pub async fn validate_in_steps<F: Future<Output = ()>>(
    bytes: &[u8],
    rules: &ValidationRules,
    now_ms: i64,
    workspace: &mut Workspace,
    pause: impl Fn() -> F,
) -> Result<Validated, RecordError> {
    if rules.walk == ValidationMode::HeaderOnly {
        return validate(bytes, rules, now_ms, workspace);
    }

    let header = check_frame(bytes, rules)?;
    let record_count = check_header(&header)?;
    let timestamps = TimestampRange::new(rules, now_ms);

    let mut walk = RecordWalk::new(bytes, &header, rules, &timestamps, workspace)?;
    for index in 0..record_count {
        let record =
            scan_record_in_steps(&mut walk.bytes, index, walk.record_bytes_max, &pause).await?;
        walk.check(index, record)?;
        if (index + 1).is_multiple_of(STEP_RECORDS_MAX) {
            pause().await;
        }
    }

    let found = walk.finish(record_count)?;
    Ok(conclude(header, record_count, found, rules, now_ms))
}

/// Decides how a valid batch must be rewritten.
#[inline]
fn conclude(
    header: BatchHeader,
    record_count: u32,
    found: MaxTimestamp,
    rules: &ValidationRules,
    now_ms: i64,
) -> Validated {
    // With LogAppendTime all records get the broker's time, so the first record has the maximum.
    let max = match rules.timestamp_type {
        TimestampType::CreateTime => found,
        TimestampType::LogAppendTime => MaxTimestamp {
            timestamp: now_ms,
            offset_delta: Some(0),
        },
    };

    let changes_codec = rules
        .compression
        .is_some_and(|compression| compression.codec() != header.codec());
    let changes_header = rules.timestamp_type == TimestampType::LogAppendTime
        || header.max_timestamp != max.timestamp;
    let rewrite = if changes_codec {
        Rewrite::Recompress
    } else if changes_header {
        Rewrite::Header
    } else {
        Rewrite::None
    };

    Validated {
        header,
        record_count,
        max_timestamp: max.timestamp,
        offset_delta_of_max_timestamp: max.offset_delta,
        rewrite,
    }
}

/// Checks that `bytes` is exactly one v2 batch within the size limit and with a valid checksum. The
/// checks run in Kafka's order, so that a batch with several defects gets the same error.
fn check_frame(bytes: &[u8], rules: &ValidationRules) -> Result<BatchHeader, RecordError> {
    let header = BatchHeader::parse(bytes)?;
    let need = header.total_bytes();
    let Some(trailing) = bytes.len().checked_sub(need) else {
        return Err(RecordError::Truncated {
            have: bytes.len(),
            need,
        });
    };

    if header.codec() == Codec::Zstd && !rules.zstd_allowed {
        return Err(RecordError::CodecNotAllowed { codec: Codec::Zstd });
    }
    if trailing > 0 {
        return Err(RecordError::TrailingBytes { bytes: trailing });
    }
    if header.base_offset != 0 {
        return Err(RecordError::BaseOffsetNotZero {
            base_offset: header.base_offset,
        });
    }
    if need > rules.batch_bytes_max {
        return Err(RecordError::TooLarge {
            bytes: need,
            bytes_max: rules.batch_bytes_max,
        });
    }

    let computed = computed_crc(bytes).expect("a parsed batch is no shorter than its header");
    if computed != header.crc {
        return Err(RecordError::ChecksumMismatch {
            stored: header.crc,
            computed,
        });
    }
    Ok(header)
}

/// Checks that the header fields are consistent. Returns the record count.
fn check_header(header: &BatchHeader) -> Result<u32, RecordError> {
    let attributes = header.attributes;
    if attributes.has_unknown_bits() || attributes.has_delete_horizon() {
        return Err(RecordError::AttributesNotAllowed {
            attributes: attributes.bits(),
        });
    }

    // A produced batch has at least one record and no gaps between its offsets.
    let mismatch = RecordError::CountMismatch {
        record_count: header.record_count,
        last_offset_delta: header.last_offset_delta,
    };
    if header.record_count <= 0 || header.last_offset_delta != header.record_count - 1 {
        return Err(mismatch);
    }

    if attributes.is_control() {
        return Err(RecordError::ControlBatch);
    }

    // An idempotent producer needs an epoch and a sequence, or duplicates cannot be detected.
    if header.has_producer_id() && (header.base_sequence < 0 || header.producer_epoch < 0) {
        return Err(RecordError::ProducerFields {
            producer_id: header.producer_id,
            producer_epoch: header.producer_epoch,
            base_sequence: header.base_sequence,
        });
    }
    u32::try_from(header.record_count).map_err(|_| mismatch)
}

/// The timestamps that a topic accepts at a given time.
struct TimestampRange {
    topic_type: TimestampType,
    earliest: i64,
    latest: i64,
}

impl TimestampRange {
    fn new(rules: &ValidationRules, now_ms: i64) -> TimestampRange {
        TimestampRange {
            topic_type: rules.timestamp_type,
            earliest: now_ms.saturating_sub(rules.timestamp_before_max_ms),
            latest: now_ms.saturating_add(rules.timestamp_after_max_ms),
        }
    }

    /// Returns the timestamp's error, if any. Like Kafka, checks the range only for CreateTime
    /// topics and skips `NO_TIMESTAMP`.
    #[inline]
    fn problem(&self, batch_type: TimestampType, timestamp: i64) -> Option<ProblemKind> {
        if batch_type == TimestampType::LogAppendTime {
            return Some(ProblemKind::TimestampTypeNotAllowed);
        }

        let uses_record_timestamp =
            self.topic_type == TimestampType::CreateTime && timestamp != NO_TIMESTAMP;
        let accepted = (self.earliest..=self.latest).contains(&timestamp);
        if uses_record_timestamp && !accepted {
            return Some(ProblemKind::TimestampOutOfRange {
                timestamp,
                earliest: self.earliest,
                latest: self.latest,
            });
        }
        None
    }
}

/// The largest timestamp in a batch.
#[derive(Clone, Copy)]
struct MaxTimestamp {
    timestamp: i64,
    /// The offset delta of the first record with that timestamp, if it is known.
    offset_delta: Option<u32>,
}

/// The validation of a batch's records, one at a time.
struct RecordWalk<'a> {
    bytes: Decompressor<'a>,
    header: &'a BatchHeader,
    rules: &'a ValidationRules,
    timestamps: &'a TimestampRange,
    record_bytes_max: usize,
    problems: RecordProblems,
    max: MaxTimestamp,
}

impl<'a> RecordWalk<'a> {
    #[inline]
    fn new(
        batch: &'a [u8],
        header: &'a BatchHeader,
        rules: &'a ValidationRules,
        timestamps: &'a TimestampRange,
        workspace: &'a mut Workspace,
    ) -> Result<Self, RecordError> {
        let payload = payload(batch, header)?;
        Ok(Self {
            bytes: Decompressor::new(
                header.codec(),
                payload,
                Origin::Producer,
                &rules.limits,
                workspace,
            )?,
            header,
            rules,
            timestamps,
            record_bytes_max: match rules.compressed_record_bytes_max {
                Some(bytes_max) if header.codec() != Codec::None => bytes_max as usize,
                _ => usize::MAX,
            },
            problems: RecordProblems::default(),
            max: MaxTimestamp {
                timestamp: NO_TIMESTAMP,
                offset_delta: None,
            },
        })
    }

    /// Validates the next record, which must have this index.
    #[inline]
    fn check(&mut self, index: u32, record: RecordSummary) -> Result<(), RecordError> {
        let Self {
            header,
            rules,
            timestamps,
            problems,
            max,
            ..
        } = self;

        // A structural defect rejects the batch at once.
        if i64::from(record.offset_delta) != i64::from(index) {
            return Err(RecordError::OffsetDelta {
                index,
                offset_delta: record.offset_delta,
            });
        }
        let timestamp = header
            .base_timestamp
            .checked_add(record.timestamp_delta)
            .ok_or(RecordError::MalformedRecord {
                index,
                reason: RecordDefect::TimestampOverflow,
            })?;

        // Violations of the topic's rules are collected, because the response lists them by record.
        let problem = if rules.key_required && !record.has_key {
            Some(ProblemKind::KeyMissing)
        } else {
            timestamps.problem(header.attributes.timestamp_type(), timestamp)
        };
        if let Some(kind) = problem {
            problems.push(RecordProblem {
                batch_index: index,
                kind,
            });
        }

        if timestamp > max.timestamp {
            *max = MaxTimestamp {
                timestamp,
                offset_delta: Some(index),
            };
        }
        Ok(())
    }

    /// Returns the max timestamp, once all records have been checked.
    #[inline]
    fn finish(mut self, record_count: u32) -> Result<MaxTimestamp, RecordError> {
        expect_end(&mut self.bytes, record_count)?;
        if self.problems.is_empty() {
            Ok(self.max)
        } else {
            Err(RecordError::Records(self.problems))
        }
    }
}

/// Validates the header's base and max timestamps, trusting them instead of reading the records.
fn check_header_timestamps(
    header: &BatchHeader,
    timestamps: &TimestampRange,
) -> Result<MaxTimestamp, RecordError> {
    let batch_type = header.attributes.timestamp_type();
    let base_problem = timestamps.problem(batch_type, header.base_timestamp);
    let max_problem = timestamps.problem(batch_type, header.max_timestamp);

    // The offending record is unknown, so report the problem for the first record.
    if let Some(kind) = base_problem.or(max_problem) {
        let mut problems = RecordProblems::default();
        problems.push(RecordProblem {
            batch_index: 0,
            kind,
        });
        return Err(RecordError::Records(problems));
    }
    Ok(MaxTimestamp {
        timestamp: header.max_timestamp,
        offset_delta: None,
    })
}

#[cfg(test)]
mod tests;
