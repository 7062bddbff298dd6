//! Validation of a produced batch that needs no partition state. It runs on the connection's shard,
//! or on a worker thread for a very large batch.
//!
//! [`BatchCheck::run`] translates the topic's configuration into rules for the `record` crate's
//! validator. It then rewrites the batch if the topic demands another codec or timestamp type.
//! [`rejection`] turns a failure into exactly the response that Kafka would give. A [`Workspace`]
//! is reusable scratch memory for decompression.

use super::ProduceRejection;
use crate::BrokerError;
use bytes::Bytes;
use tailwater_metadata::Topic;
use tailwater_metadata::config::{Compression, TopicConfig};
use tailwater_record::{
    BatchHeader, Codec, Compression as RecordCompression, ErrorKind, Limits, RecordError, Rewrite,
    Rewritten, TimestampType, ValidationMode, ValidationRules, Workspace, rewrite,
    rewrite_in_steps, validate, validate_in_steps,
};
use tailwater_shards::{yield_if_due, yield_now};

/// A validated batch, ready to append.
#[derive(Debug)]
pub(crate) struct ValidatedBatch {
    /// One whole batch.
    pub(crate) batch: Bytes,
    pub(crate) header: BatchHeader,
    /// The broker's time if the topic says `LogAppendTime`, else -1.
    pub(crate) log_append_time_ms: i64,
}

/// A validation failure.
#[derive(Debug)]
pub(crate) struct CheckFailure {
    pub(crate) rejection: Box<ProduceRejection>,
    /// Whether the response includes the log start offset, as Kafka's does for errors found after
    /// partition lookup.
    pub(crate) includes_log_start: bool,
    /// Whether Kafka detects this error before it validates `acks`.
    pub(crate) before_acks: bool,
    /// Whether the records decompress to more than the limit that the check was given.
    pub(crate) exceeds_limit: bool,
}

/// The inputs of one batch's validation, apart from its bytes.
#[derive(Clone, Copy)]
pub(super) struct BatchCheck<'a> {
    pub(super) topic: &'a Topic,
    pub(super) partition: i32,
    /// Whether the request's version allows zstd.
    pub(super) zstd_allowed: bool,
    /// When the request arrived, in Unix ms.
    pub(super) now_ms: i64,
}

impl BatchCheck<'_> {
    /// Validates the batch, and rewrites it if the topic's configuration requires that.
    pub(super) fn run(
        self,
        batch: &Bytes,
        limits: Limits,
        workspace: &mut Workspace,
    ) -> Result<ValidatedBatch, CheckFailure> {
        let rules = self.rules(limits);
        let reject = |error| rejection(&error, self.topic, self.partition, &rules);

        let validated = validate(batch, &rules, self.now_ms, workspace).map_err(reject)?;
        let rewritten = match validated.rewrite {
            Rewrite::None => Rewritten {
                header: validated.header,
                batch: batch.clone(),
            },
            _ => rewrite(batch, &validated, &rules, workspace).map_err(reject)?,
        };
        Ok(self.finish(rewritten))
    }

    /// Like [`Self::run`], but yields while it decompresses, validates and recompresses.
    pub(super) async fn run_in_steps(
        self,
        batch: &Bytes,
        limits: Limits,
        workspace: &mut Workspace,
    ) -> Result<ValidatedBatch, CheckFailure> {
        let rules = self.rules(limits);
        let reject = |error| rejection(&error, self.topic, self.partition, &rules);

        let validating = validate_in_steps(batch, &rules, self.now_ms, workspace, yield_now);
        let validated = validating.await.map_err(reject)?;
        let rewriting = rewrite_in_steps(batch, &validated, &rules, workspace, yield_if_due);
        let rewritten = Box::pin(rewriting).await.map_err(reject)?;
        Ok(self.finish(rewritten))
    }

    /// Returns the batch error that Kafka would report ahead of an invalid `acks`, if any.
    pub(super) fn rejection_before_acks(
        self,
        batch: &[u8],
        workspace: &mut Workspace,
    ) -> Option<Box<ProduceRejection>> {
        let rules = ValidationRules {
            walk: ValidationMode::HeaderOnly,
            ..self.rules(Limits::default())
        };

        // The 0 stands for the current time, which no error ahead of `acks` depends on.
        let error = validate(batch, &rules, 0, workspace).err()?;
        let failure = rejection(&error, self.topic, self.partition, &rules);
        failure.before_acks.then_some(failure.rejection)
    }

    #[inline]
    fn rules(self, limits: Limits) -> ValidationRules {
        topic_rules(&self.topic.config, self.zstd_allowed, limits)
    }

    #[inline]
    fn finish(self, Rewritten { header, batch }: Rewritten) -> ValidatedBatch {
        let uses_append_time = self.topic.config.log_append_time;
        ValidatedBatch {
            batch,
            header,
            log_append_time_ms: if uses_append_time { self.now_ms } else { -1 },
        }
    }
}

/// Translates a topic's configuration into the rules of the record validator.
fn topic_rules(config: &TopicConfig, zstd_allowed: bool, limits: Limits) -> ValidationRules {
    // A compacted topic always has its records validated, even if it asks for header checks only.
    // Compaction must be able to read every key, or it would keep the batch forever. A limit on the
    // size of records needs the records too.
    let needs_records = config.compact || config.compressed_record_bytes_max.is_some();
    ValidationRules {
        walk: if config.validate_records || needs_records {
            ValidationMode::Records
        } else {
            ValidationMode::HeaderOnly
        },
        batch_bytes_max: usize::try_from(config.max_message_bytes).expect("config minimum is 0"),
        compressed_record_bytes_max: config.compressed_record_bytes_max,
        timestamp_type: if config.log_append_time {
            TimestampType::LogAppendTime
        } else {
            TimestampType::CreateTime
        },
        timestamp_before_max_ms: config.timestamp_before_max_ms,
        timestamp_after_max_ms: config.timestamp_after_max_ms,
        compression: compression(config.compression),
        key_required: config.compact,
        zstd_allowed,
        limits,
    }
}

/// Converts the topic's compression setting. `None` keeps the producer's codec.
fn compression(wanted: Compression) -> Option<RecordCompression> {
    let (codec, level) = match wanted {
        Compression::Producer => return None,
        Compression::Uncompressed => (Codec::None, 0),
        Compression::Gzip(level) => (Codec::Gzip, level),
        Compression::Snappy => (Codec::Snappy, 0),
        Compression::Lz4(level) => (Codec::Lz4, level),
        Compression::Zstd(level) => (Codec::Zstd, level),
    };
    // Fall back to the codec's default for a level that the configuration allows but the codec does
    // not.
    Some(
        RecordCompression::with_level(codec, level)
            .unwrap_or_else(|_| RecordCompression::of(codec)),
    )
}

/// Converts a validation error into the response that Kafka gives for it.
fn rejection(
    error: &RecordError,
    topic: &Topic,
    partition: i32,
    rules: &ValidationRules,
) -> CheckFailure {
    let error_message = match error {
        RecordError::RecordTooLarge { .. } if rules.compressed_record_bytes_max.is_some() => {
            format!("{error}; send smaller records, or raise max.decompressed.message.bytes")
        }
        _ => error.to_string(),
    };
    let problem = match error.kind() {
        ErrorKind::CorruptMessage => BrokerError::CorruptMessage(error_message),
        ErrorKind::UnsupportedCompressionType => {
            BrokerError::UnsupportedCompressionType(error_message)
        }
        ErrorKind::MessageTooLarge => BrokerError::MessageTooLarge {
            topic: topic.name.to_string(),
            partition,
            bytes: too_large_bytes(error),
            limit: rules.batch_bytes_max,
        },
        ErrorKind::InvalidTimestamp => BrokerError::InvalidTimestamp(error_message),
        ErrorKind::InvalidRecord => BrokerError::InvalidRecord(error_message),
    };

    // List the invalid records, if the error concerns individual ones (KIP-467).
    let mut message = None;
    let mut record_errors = Vec::new();
    if let Some(problems) = error.problems() {
        let name = format!("{}-{partition}", topic.name);
        message = Some(problems.message(&name));
        let described = problems.described().iter();
        record_errors = described
            .map(|problem| {
                let index = i32::try_from(problem.batch_index).unwrap_or(i32::MAX);
                (index, Some(problem.message(&name)))
            })
            .collect();
    }

    // Kafka finds these errors while it parses the request, before it looks at the partition.
    let before_acks = matches!(
        error,
        RecordError::Empty
            | RecordError::Truncated { .. }
            | RecordError::OldMagic { .. }
            | RecordError::TrailingBytes { .. }
            | RecordError::CodecNotAllowed { .. }
    );
    let includes_log_start = !before_acks
        && matches!(
            problem,
            BrokerError::InvalidTimestamp(_) | BrokerError::InvalidRecord(_)
        );
    CheckFailure {
        rejection: Box::new(ProduceRejection {
            error: problem,
            message,
            record_errors,
            log_start_offset: -1,
        }),
        includes_log_start,
        before_acks,
        exceeds_limit: matches!(error, RecordError::DecompressedTooLarge { .. }),
    }
}

fn too_large_bytes(error: &RecordError) -> usize {
    match error {
        RecordError::TooLarge { bytes, .. } => *bytes,
        _ => 0,
    }
}
