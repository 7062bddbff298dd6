//! The parsed, effective configuration of a topic. [`TopicConfig::resolve`] runs whenever the
//! topic's overrides or the broker's defaults change, so that requests read typed fields and parse
//! no text.
//!
//! The *bucket* is the object store of tiered storage. A *diskless* topic commits its records there
//! instead of on followers.

use super::{BrokerSettings, ThrottledReplicas};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The largest segment of a diskless topic, which limits what a new leader replays.
const DISKLESS_SEGMENT_BYTES_MAX: i32 = 64 << 20;
/// The default local retention of a diskless topic, whose local log is only a cache.
const DISKLESS_LOCAL_RETENTION_MS: i64 = 600_000;
/// The value of `local.retention.*` that means the same as the total retention.
const SAME_AS_TOTAL_RETENTION: i64 = -2;
/// The value of `remote.copy.lag.*` that means the same as the local retention.
const SAME_AS_LOCAL_RETENTION: i64 = -1;
/// The default of `max.decompressed.message.bytes`, which no record can exceed.
const RECORD_BYTES_UNLIMITED: i32 = 2_147_483_639;

/// A topic's effective configuration: its overrides applied on top of the broker's defaults.
#[derive(Clone, Debug, PartialEq)]
pub struct TopicConfig {
    /// Whether the topic is read-only, because its producers are being switched over to another
    /// cluster.
    pub is_frozen: bool,
    /// `deletion.protection`: the broker rejects the topic's deletion, DeleteRecords, and
    /// configuration changes that delete records. It is true by default for the state topics.
    pub is_protected: bool,
    /// Whether `cleanup.policy` includes `delete`, which enables retention.
    pub delete: bool,
    /// Whether `cleanup.policy` includes `compact`, which requires every record to have a key.
    pub compact: bool,
    /// `errors.deadletterqueue.group.enable`: whether share groups may write dead letters here.
    pub accepts_dead_letters: bool,
    /// `min.cleanable.dirty.ratio`, from 0 to 1.
    pub dirty_ratio_min: f64,
    /// `delete.retention.ms`: the time that a tombstone is kept after the compaction pass that
    /// first saw it.
    pub delete_retention_ms: i64,
    /// `min.compaction.lag.ms`: a segment that contains a younger record is not compacted.
    pub compaction_lag_min_ms: i64,
    /// `max.compaction.lag.ms`: a record older than this is due for compaction regardless of the
    /// dirty ratio.
    pub compaction_lag_max_ms: i64,
    /// `retention.ms`: older batches may be deleted; -1 means unlimited.
    pub retention_ms: i64,
    /// `retention.bytes`: the oldest segments of a larger partition are deleted; -1 means
    /// unlimited.
    pub retention_bytes: i64,
    /// `remote.storage.enable`: closed segments are uploaded to the bucket (KIP-405).
    pub remote_storage_enable: bool,
    /// `storage.mode=diskless`: records are committed in the bucket, not on replicas. Implies
    /// `remote_storage_enable`.
    pub is_diskless: bool,
    /// `remote.log.copy.disable`: uploads are paused, and remote data stays readable (KIP-950).
    pub remote_copy_disable: bool,
    /// `remote.log.delete.on.disable`: tiering may be disabled, which deletes the remote data
    /// (KIP-950).
    pub remote_delete_on_disable: bool,
    /// `local.retention.ms`, or `retention_ms` if that key is -2. Negative means unlimited.
    pub local_retention_ms: i64,
    /// `local.retention.bytes`, or `retention_bytes` if that key is -2. Negative means unlimited.
    pub local_retention_bytes: i64,
    /// `remote.copy.lag.ms`, or `local_retention_ms` if that key is -1. Negative means unlimited.
    pub copy_lag_ms: i64,
    /// `remote.copy.lag.bytes`, or `local_retention_bytes` if that key is -1. Negative means
    /// unlimited.
    pub copy_lag_bytes: i64,
    /// `segment.bytes`: the size at which a segment is rolled.
    pub segment_bytes: i32,
    /// `segment.ms`: the age at which a segment is rolled.
    pub segment_ms: i64,
    /// `max.message.bytes`, clamped to the largest batch that this broker accepts.
    pub max_message_bytes: i32,
    /// `max.decompressed.message.bytes`: the largest record in a compressed batch, if there is a
    /// limit.
    pub compressed_record_bytes_max: Option<u32>,
    /// `max.partition.bytes`: the local size at which a partition rejects records, if there is a
    /// limit.
    pub partition_bytes_max: Option<u64>,
    /// Whether `message.timestamp.type` is `LogAppendTime`.
    pub log_append_time: bool,
    /// The most that a record's timestamp may be behind the broker's clock, in ms.
    pub timestamp_before_max_ms: i64,
    /// The most that a record's timestamp may be ahead of the broker's clock, in ms.
    pub timestamp_after_max_ms: i64,
    /// The codec in which batches are stored.
    pub compression: Compression,
    /// `write.caching`: acks=all responses and the high watermark do not wait for fsync.
    pub write_caching: bool,
    /// With `write.caching`, the longest time until an fsync, in ms.
    pub flush_ms: i64,
    /// With `write.caching`, the number of unsynced bytes that triggers an fsync.
    pub flush_bytes: i64,
    /// `record.validation=full`: every record is parsed, also in compressed batches.
    pub validate_records: bool,
    /// `confluent.key.schema.validation` and `confluent.value.schema.validation`; `None` if both
    /// are false.
    pub schema_validation: Option<SchemaValidation>,
    /// `leader.rack`, or `None` if it is empty.
    pub leader_rack: Option<Arc<str>>,
    /// `leader.replication.throttled.replicas`.
    pub leader_throttled: ThrottledReplicas,
    /// `follower.replication.throttled.replicas`.
    pub follower_throttled: ThrottledReplicas,
    /// `min.insync.replicas`; see
    /// [`PartitionState::effective_min_isr`](crate::PartitionState::effective_min_isr).
    pub min_insync_replicas: i32,
    /// `unclean.leader.election.enable`: a replica that may lack committed records can become the
    /// leader.
    pub unclean_leader_election: bool,
    /// `shard.width`, or `None` if it is 0 and the shard balancer chooses the width.
    pub shard_width: Option<u16>,
    /// Whether the configuration alone makes the topic [pinned](crate::Topic::is_pinned).
    pub(crate) is_pinned: bool,
}

/// The parts of a produced record that must have a registered schema ID.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SchemaValidation {
    /// The key only.
    Keys,
    /// The value only.
    Values,
    /// The key and the value.
    Both,
}

/// `compression.type` with its level.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Compression {
    /// Keeps the producer's codec.
    Producer,
    /// Not compressed.
    Uncompressed,
    /// gzip; -1 is its default level.
    Gzip(i32),
    /// snappy.
    Snappy,
    /// lz4.
    Lz4(i32),
    /// zstd.
    Zstd(i32),
}

impl TopicConfig {
    /// Returns the configuration of the topic `name`.
    pub fn of_topic(
        name: &str,
        settings: &BrokerSettings,
        overrides: &BTreeMap<String, String>,
    ) -> Self {
        Self {
            is_protected: super::protection::is_protected(name, overrides),
            ..Self::resolve(settings, overrides)
        }
    }

    /// Applies `overrides` on top of the broker's settings, for a topic that is not a state topic.
    /// Both were validated when they were set.
    pub fn resolve(settings: &BrokerSettings, overrides: &BTreeMap<String, String>) -> Self {
        let resolver = Resolver {
            settings,
            overrides,
        };
        let policy = resolver.text("cleanup.policy");
        // Write caching applies only if `flush.messages` has its default, which is unlimited. Any
        // other limit is met by syncing every record.
        let may_wait = resolver.number("flush.messages") == i64::MAX;
        let throttled = |name| ThrottledReplicas::parse(&resolver.text(name));
        let has_policy = |wanted| policy.split(',').any(|word| word == wanted);
        let remote_storage_enable = super::tiering::is_tiered(overrides);
        let local_retention_ms = resolver.local_retention_ms();
        let local_retention_bytes =
            resolver.local_retention("local.retention.bytes", "retention.bytes");

        Self {
            delete: has_policy("delete"),
            // A restart can change the static default policy, which must not start compacting a
            // tiered topic.
            compact: has_policy("compact") && !remote_storage_enable,
            accepts_dead_letters: resolver.text(super::DEAD_LETTER_ENABLE_CONFIG) == "true",
            remote_storage_enable,
            is_diskless: resolver.is_diskless(),
            remote_copy_disable: resolver.text("remote.log.copy.disable") == "true",
            remote_delete_on_disable: resolver.text("remote.log.delete.on.disable") == "true",
            local_retention_ms,
            local_retention_bytes,
            copy_lag_ms: resolver.copy_lag("remote.copy.lag.ms", local_retention_ms),
            copy_lag_bytes: resolver.copy_lag("remote.copy.lag.bytes", local_retention_bytes),
            dirty_ratio_min: resolver
                .text("min.cleanable.dirty.ratio")
                .parse()
                .expect("value was validated when it was set"),
            delete_retention_ms: resolver.number("delete.retention.ms"),
            compaction_lag_min_ms: resolver.number("min.compaction.lag.ms"),
            compaction_lag_max_ms: resolver.number("max.compaction.lag.ms"),
            retention_ms: resolver.number("retention.ms"),
            retention_bytes: resolver.number("retention.bytes"),
            segment_bytes: resolver.segment_bytes(),
            segment_ms: resolver.number("segment.ms"),
            max_message_bytes: resolver
                .int("max.message.bytes")
                .min(settings.batch_bytes_max),
            compressed_record_bytes_max: resolver.compressed_record_bytes_max(),
            partition_bytes_max: resolver.limit(super::PARTITION_LIMIT_CONFIG),
            log_append_time: resolver.text("message.timestamp.type") == "LogAppendTime",
            timestamp_before_max_ms: resolver.number("message.timestamp.before.max.ms"),
            timestamp_after_max_ms: resolver.number("message.timestamp.after.max.ms"),
            compression: resolver.compression(),
            is_frozen: overrides.contains_key(crate::link::FROZEN_CONFIG),
            is_protected: resolver.text(super::PROTECTION_CONFIG) == "true",
            write_caching: may_wait && resolver.text("write.caching") == "true",
            flush_ms: resolver.number("flush.ms"),
            flush_bytes: resolver.number("flush.bytes"),
            validate_records: resolver.text("record.validation") == "full",
            schema_validation: resolver.schema_validation(),
            leader_rack: Some(resolver.text(super::LEADER_RACK_CONFIG))
                .filter(|rack| !rack.is_empty())
                .map(Arc::from),
            leader_throttled: throttled("leader.replication.throttled.replicas"),
            follower_throttled: throttled("follower.replication.throttled.replicas"),
            min_insync_replicas: resolver.int("min.insync.replicas"),
            unclean_leader_election: resolver.text("unclean.leader.election.enable") == "true",
            shard_width: resolver.shard_width(),
            is_pinned: settings.pins_topics || resolver.is_diskless(),
        }
    }
}

/// Looks up the effective values of one topic's keys.
struct Resolver<'a> {
    settings: &'a BrokerSettings,
    overrides: &'a BTreeMap<String, String>,
}

impl Resolver<'_> {
    fn text(&self, name: &str) -> String {
        self.overrides
            .get(name)
            .cloned()
            .or_else(|| self.settings.topic_value(name))
            .expect("every topic configuration has a default")
    }

    fn int(&self, name: &str) -> i32 {
        i32::try_from(self.number(name)).expect("key's valid range fits in i32")
    }

    /// Returns the value of a key for which a negative number means that there is no limit.
    fn limit(&self, name: &str) -> Option<u64> {
        self.number(name).try_into().ok()
    }

    fn compression(&self) -> Compression {
        match self.text("compression.type").as_str() {
            "uncompressed" => Compression::Uncompressed,
            "gzip" => Compression::Gzip(self.int("compression.gzip.level")),
            "snappy" => Compression::Snappy,
            "lz4" => Compression::Lz4(self.int("compression.lz4.level")),
            "zstd" => Compression::Zstd(self.int("compression.zstd.level")),
            _ => Compression::Producer,
        }
    }

    fn schema_validation(&self) -> Option<SchemaValidation> {
        let keys = self.text("confluent.key.schema.validation") == "true";
        let values = self.text("confluent.value.schema.validation") == "true";
        if keys && values {
            Some(SchemaValidation::Both)
        } else if keys {
            Some(SchemaValidation::Keys)
        } else if values {
            Some(SchemaValidation::Values)
        } else {
            None
        }
    }

    fn is_diskless(&self) -> bool {
        super::tiering::is_diskless(self.overrides)
    }

    fn shard_width(&self) -> Option<u16> {
        let width = self.number(super::SHARD_WIDTH_CONFIG);
        u16::try_from(width).ok().filter(|width| *width > 0)
    }

    fn segment_bytes(&self) -> i32 {
        let bytes = self.int("segment.bytes");
        if self.is_diskless() {
            bytes.min(DISKLESS_SEGMENT_BYTES_MAX)
        } else {
            bytes
        }
    }

    /// Returns the local retention time. A diskless topic without its own value keeps records
    /// locally for at most [`DISKLESS_LOCAL_RETENTION_MS`].
    fn local_retention_ms(&self) -> i64 {
        let ms = self.local_retention("local.retention.ms", "retention.ms");
        let is_limited =
            self.is_diskless() && self.number("local.retention.ms") == SAME_AS_TOTAL_RETENTION;
        if is_limited && !(0..DISKLESS_LOCAL_RETENTION_MS).contains(&ms) {
            DISKLESS_LOCAL_RETENTION_MS
        } else {
            ms
        }
    }

    fn local_retention(&self, local: &str, total: &str) -> i64 {
        match self.number(local) {
            SAME_AS_TOTAL_RETENTION => self.number(total),
            value => value,
        }
    }

    /// Returns the value of a `remote.copy.lag.*` key. A diskless topic has no lag, because a new
    /// leader must replay all records that are not in an uploaded segment.
    fn copy_lag(&self, name: &str, local_retention: i64) -> i64 {
        match self.number(name) {
            _ if self.is_diskless() => 0,
            SAME_AS_LOCAL_RETENTION => local_retention,
            lag => lag,
        }
    }

    fn compressed_record_bytes_max(&self) -> Option<u32> {
        let bytes = self.int("max.decompressed.message.bytes");
        (bytes < RECORD_BYTES_UNLIMITED).then_some(bytes.unsigned_abs())
    }

    fn number(&self, name: &str) -> i64 {
        self.text(name)
            .parse()
            .expect("value was validated when it was set")
    }
}
