//! Topic configuration keys (those of Kafka 4.4, four of Confluent's and some of Tailwater's own),
//! each with the broker key that provides its default.
//!
//! Names, types, defaults and valid values follow Apache Kafka 4.4.0 (Apache License 2.0), except
//! `flush.ms`, which applies only to `write.caching`.

use super::key::*;

/// A topic configuration key.
pub(super) struct TopicKey {
    /// The key's definition.
    pub(super) key: Key,
    /// The dynamic broker key that provides the default, if any.
    pub(super) broker: Option<BrokerDefault>,
}

/// The broker key that provides a topic key's default. It has the same type and valid values.
pub(super) struct BrokerDefault {
    pub(super) name: &'static str,
    /// Whether the broker key defaults to null, in which case the topic key's own default applies.
    pub(super) null: bool,
    /// The broker key's description.
    pub(super) doc: &'static str,
}

impl Key {
    const fn without_broker_default(self) -> TopicKey {
        TopicKey {
            key: self,
            broker: None,
        }
    }

    /// Makes a topic key whose default comes from the broker key `name`.
    const fn default_from(self, name: &'static str) -> TopicKey {
        let null = false;
        let doc = self.doc;
        let broker = Some(BrokerDefault { name, null, doc });
        TopicKey { key: self, broker }
    }
}

impl TopicKey {
    /// Makes the broker key default to null.
    const fn null_until_set(mut self) -> Self {
        self.broker
            .as_mut()
            .expect("topic key has a broker default")
            .null = true;
        self
    }

    /// Gives the broker key a description that differs from the topic key's.
    const fn broker_doc(mut self, doc: &'static str) -> Self {
        self.broker
            .as_mut()
            .expect("topic key has a broker default")
            .doc = doc;
        self
    }
}

const TOPIC_NAME_STRATEGY: &str = "io.confluent.kafka.serializers.subject.TopicNameStrategy";

/// The topic keys, sorted by name.
pub(super) const TOPIC_KEYS: &[TopicKey] = &[
    Key::works(
        "cleanup.policy",
        LIST,
        "delete",
        Check::ListOf(&["compact", "delete"]),
        "How old data is removed: delete drops whole segments by retention.ms and \
         retention.bytes; compact removes records superseded by a newer one with the same key. \
         List both to apply both, or neither to keep everything.",
    )
    .default_from("log.cleanup.policy"),
    Key::works(
        "compression.gzip.level",
        INT,
        "-1",
        Check::RangeOr {
            min: 1,
            max: 9,
            or: -1,
        },
        "Level at which the broker recompresses batches for compression.type=gzip: 1 to 9, or -1 \
         for the codec's default.",
    )
    .default_from("compression.gzip.level"),
    Key::no_effect(
        "compression.lz4.level",
        INT,
        "9",
        between(1, 17),
        "Has no effect: Tailwater writes lz4 at a fixed level.",
    )
    .default_from("compression.lz4.level"),
    Key::works(
        "compression.type",
        STRING,
        "producer",
        Check::OneOf(&["uncompressed", "zstd", "lz4", "snappy", "gzip", "producer"]),
        "Codec in which batches are stored. With producer, batches are stored as received; any \
         other value makes the broker recompress batches that arrive in a different codec, which \
         costs CPU time.",
    )
    .default_from("compression.type"),
    Key::works(
        "compression.zstd.level",
        INT,
        "3",
        between(-131_072, 22),
        "Level at which the broker recompresses batches for compression.type=zstd. Higher levels \
         trade CPU time for size.",
    )
    .default_from("compression.zstd.level"),
    Key::works(
        "confluent.key.schema.validation",
        BOOLEAN,
        "false",
        ANY,
        "If true, produce fails with INVALID_RECORD for a key without a schema ID that is \
         registered for the subject TOPIC-key. Null keys pass. The name comes from Confluent.",
    )
    .without_broker_default(),
    Key::only_default(
        "confluent.key.subject.name.strategy",
        STRING,
        TOPIC_NAME_STRATEGY,
        ANY,
        "Schema IDs of keys are always validated against the subject TOPIC-key.",
    )
    .without_broker_default(),
    Key::works(
        "confluent.value.schema.validation",
        BOOLEAN,
        "false",
        ANY,
        "If true, produce fails with INVALID_RECORD for a value without a schema ID that is \
         registered for the subject TOPIC-value. Null values pass. The name comes from Confluent.",
    )
    .without_broker_default(),
    Key::only_default(
        "confluent.value.subject.name.strategy",
        STRING,
        TOPIC_NAME_STRATEGY,
        ANY,
        "Schema IDs of values are always validated against the subject TOPIC-value.",
    )
    .without_broker_default(),
    Key::works(
        "delete.retention.ms",
        LONG,
        "86400000",
        at_least(0),
        "Milliseconds for which a tombstone survives after the compaction pass that first saw it. \
         A consumer that lags by more may miss the deletion.",
    )
    .default_from("log.cleaner.delete.retention.ms"),
    Key::works(
        super::PROTECTION_CONFIG,
        BOOLEAN,
        "false",
        ANY,
        "If true, DeleteTopics, DeleteRecords and configuration changes that delete records fail \
         with POLICY_VIOLATION. The default is true for the state topics of the broker and its \
         services. Not a Kafka configuration.",
    )
    .without_broker_default(),
    Key::works(
        super::DEAD_LETTER_ENABLE_CONFIG,
        BOOLEAN,
        "false",
        ANY,
        "Whether share groups may write their dead letters to this topic.",
    )
    .without_broker_default(),
    Key::no_effect(
        "file.delete.delay.ms",
        LONG,
        "60000",
        at_least(0),
        "Has no effect: a deleted segment's file is removed as soon as no read uses it.",
    )
    .default_from("log.segment.delete.delay.ms"),
    Key::works(
        "flush.bytes",
        LONG,
        "262144",
        at_least(1),
        "With <code>write.caching=true</code>, the WAL is fsynced once this many bytes are \
         unsynced. Not a Kafka configuration.",
    )
    .default_from("log.flush.bytes"),
    Key::works(
        "flush.messages",
        LONG,
        "9223372036854775807",
        at_least(1),
        "Any value but the default disables <code>write.caching</code> for the topic, so that \
         every record is fsynced before an acks=all response. Without write caching that is \
         always the case.",
    )
    .default_from("log.flush.interval.messages"),
    Key::works(
        "flush.ms",
        LONG,
        "100",
        at_least(0),
        "With <code>write.caching=true</code>, records are fsynced within this many milliseconds. \
         Other topics are fsynced with every WAL write and ignore it.",
    )
    .default_from("log.flush.interval.ms")
    .null_until_set()
    .broker_doc("Default of flush.ms for topics that do not set it, in milliseconds."),
    Key::works(
        "follower.replication.throttled.replicas",
        LIST,
        "",
        Check::Replicas,
        "Replicas, as PARTITION:BROKER or *, whose fetches count against \
         follower.replication.throttled.rate while they are outside the ISR.",
    )
    .without_broker_default(),
    Key::no_effect(
        "index.interval.bytes",
        INT,
        "4096",
        at_least(0),
        "Has no effect: Tailwater chooses the density of segment indexes itself.",
    )
    .default_from("log.index.interval.bytes"),
    Key::works(
        super::LEADER_RACK_CONFIG,
        STRING,
        "",
        ANY,
        "In a cluster, the rack whose replicas are preferred as leaders. Others lead while it has \
         none in sync.",
    )
    .without_broker_default(),
    Key::works(
        "leader.replication.throttled.replicas",
        LIST,
        "",
        Check::Replicas,
        "Replicas, as PARTITION:BROKER or *, that send to followers outside the ISR within \
         leader.replication.throttled.rate while they lead.",
    )
    .without_broker_default(),
    Key::works(
        "local.retention.bytes",
        LONG,
        "-2",
        at_least(-2),
        "Size target of the local part of a tiered partition, in bytes. Only uploaded segments \
         are deleted. -2 means the total retention, and -1 unlimited.",
    )
    .default_from("log.local.retention.bytes"),
    Key::works(
        "local.retention.ms",
        LONG,
        "-2",
        at_least(-2),
        "Age in milliseconds at which an uploaded segment of a tiered topic is deleted from the \
         local disk. -2 means the total retention, and -1 unlimited.",
    )
    .default_from("log.local.retention.ms"),
    Key::works(
        "max.compaction.lag.ms",
        LONG,
        "9223372036854775807",
        at_least(1),
        "A partition is compacted regardless of min.cleanable.dirty.ratio once an uncompacted \
         record is this many milliseconds old.",
    )
    .default_from("log.cleaner.max.compaction.lag.ms"),
    Key::works(
        "max.decompressed.message.bytes",
        INT,
        "2147483639",
        between(1, 2_147_483_639),
        "Produce fails with INVALID_RECORD for a compressed batch with a record of more bytes than \
         this. Records that are already stored are not affected.",
    )
    .default_from("max.decompressed.message.bytes"),
    Key::works(
        "max.message.bytes",
        INT,
        "1048588",
        at_least(0),
        "Produce fails with MESSAGE_TOO_LARGE for a batch of more bytes than this. The effective \
         value is capped at the largest batch that the WAL can hold.",
    )
    .default_from("message.max.bytes"),
    Key::works(
        super::PARTITION_LIMIT_CONFIG,
        LONG,
        "-1",
        at_least(-1),
        "Produce fails with POLICY_VIOLATION while a partition has this many bytes on its \
         leader's disk. Nothing is deleted. -1 means unlimited. Not a Kafka configuration.",
    )
    .without_broker_default(),
    Key::works(
        "message.timestamp.after.max.ms",
        LONG,
        "3600000",
        at_least(0),
        "Produce fails with INVALID_TIMESTAMP for a record dated more than this many milliseconds \
         in the future by the broker's clock. Checked for CreateTime topics only.",
    )
    .default_from("log.message.timestamp.after.max.ms"),
    Key::works(
        "message.timestamp.before.max.ms",
        LONG,
        "9223372036854775807",
        at_least(0),
        "Produce fails with INVALID_TIMESTAMP for a record dated more than this many milliseconds \
         in the past by the broker's clock. Checked for CreateTime topics only.",
    )
    .default_from("log.message.timestamp.before.max.ms"),
    Key::works(
        "message.timestamp.type",
        STRING,
        "CreateTime",
        Check::OneOf(&["CreateTime", "LogAppendTime"]),
        "CreateTime keeps the producer's timestamps. LogAppendTime stamps each batch with the \
         broker's clock when it is appended.",
    )
    .default_from("log.message.timestamp.type"),
    Key::works(
        "min.cleanable.dirty.ratio",
        DOUBLE,
        "0.5",
        Check::Ratio,
        "Compaction of a partition starts when this fraction of its bytes has not been compacted \
         yet. Lower values save disk space and cost more I/O.",
    )
    .default_from("log.cleaner.min.cleanable.ratio"),
    Key::works(
        "min.compaction.lag.ms",
        LONG,
        "0",
        at_least(0),
        "Compaction skips segments that contain a record younger than this many milliseconds.",
    )
    .default_from("log.cleaner.min.compaction.lag.ms"),
    Key::works(
        "min.insync.replicas",
        INT,
        "1",
        at_least(1),
        "With fewer in-sync replicas, acks=all requests fail and the high watermark does not \
         advance. The value is capped at the replication factor.",
    )
    .default_from("min.insync.replicas"),
    Key::no_effect(
        "preallocate",
        BOOLEAN,
        "false",
        ANY,
        "Has no effect: segment files grow as data is written.",
    )
    .default_from("log.preallocate"),
    Key::works(
        "record.validation",
        STRING,
        "full",
        Check::OneOf(&["full", "header"]),
        "How produced batches are validated: <code>full</code> parses every record, decompressing \
         if necessary; <code>header</code> checks only the batch header and its checksum. Not a \
         Kafka configuration.",
    )
    .default_from("log.record.validation"),
    Key::works(
        "remote.copy.lag.bytes",
        LONG,
        "-1",
        at_least(-1),
        "A closed segment of a tiered topic is uploaded once this many bytes follow it, or \
         earlier by remote.copy.lag.ms. -1 means the local retention size.",
    )
    .default_from("log.remote.copy.lag.bytes"),
    Key::works(
        "remote.copy.lag.ms",
        LONG,
        "0",
        at_least(-1),
        "A closed segment of a tiered topic is uploaded once its newest record is this many \
         milliseconds old, or earlier by remote.copy.lag.bytes. -1 means the local retention time.",
    )
    .default_from("log.remote.copy.lag.ms"),
    Key::works(
        "remote.log.copy.disable",
        BOOLEAN,
        "false",
        ANY,
        "Pauses the uploads of a tiered topic. Its remote data stays readable. Local retention \
         must then equal total retention.",
    )
    .without_broker_default(),
    Key::works(
        "remote.log.delete.on.disable",
        BOOLEAN,
        "false",
        ANY,
        "Allows setting remote.storage.enable back to false, which deletes the remote data of the \
         topic.",
    )
    .without_broker_default(),
    Key::works(
        "remote.storage.enable",
        BOOLEAN,
        "false",
        ANY,
        "Uploads closed segments to the bucket given by --remote-storage. Not available for \
         compacted topics.",
    )
    .without_broker_default(),
    Key::works(
        "retention.bytes",
        LONG,
        "-1",
        ANY,
        "Size target per partition, in bytes, for cleanup.policy=delete: the oldest segments \
         beyond it are deleted. -1 means unlimited.",
    )
    .default_from("log.retention.bytes"),
    Key::works(
        "retention.ms",
        LONG,
        "604800000",
        at_least(-1),
        "With cleanup.policy=delete, a segment is deleted once its newest record is older than \
         this many milliseconds. -1 means unlimited.",
    )
    .default_from("log.retention.ms")
    .null_until_set()
    .broker_doc(
        "Default of retention.ms for topics that do not set it. Takes precedence over \
         log.retention.minutes and log.retention.hours.",
    ),
    Key::works(
        "segment.bytes",
        INT,
        "1073741824",
        at_least(1_048_576),
        "A partition starts a new segment when the active one reaches this many bytes. Retention \
         frees space in whole segments.",
    )
    .default_from("log.segment.bytes"),
    Key::no_effect(
        "segment.index.bytes",
        INT,
        "10485760",
        at_least(4),
        "Has no effect: segment indexes have no size limit.",
    )
    .default_from("log.index.size.max.bytes"),
    Key::no_effect(
        "segment.jitter.ms",
        LONG,
        "0",
        at_least(0),
        "Has no effect: segments roll without jitter.",
    )
    .default_from("log.roll.jitter.ms")
    .null_until_set(),
    Key::works(
        "segment.ms",
        LONG,
        "604800000",
        at_least(1),
        "A partition starts a new segment when the active one is this many milliseconds old, \
         whatever its size.",
    )
    .default_from("log.roll.ms")
    .null_until_set()
    .broker_doc(
        "Default of segment.ms for topics that do not set it. Takes precedence over \
         log.roll.hours.",
    ),
    Key::works(
        super::SHARD_WIDTH_CONFIG,
        INT,
        "0",
        between(0, 1024),
        "The number of shards over which each broker spreads the topic's partitions. With 0, the \
         topic starts on one shard and gets more when it saturates them. A value above the number \
         of shards that have a WAL means all of those. Not a Kafka configuration.",
    )
    .default_from("log.shard.width"),
    Key::works(
        "storage.mode",
        STRING,
        "local",
        Check::OneOf(&["local", "hybrid", "diskless"]),
        "Where records are stored. <code>local</code>: on the replicas' disks. \
         <code>hybrid</code>: the same as remote.storage.enable=true. <code>diskless</code>: in \
         the bucket before they are acknowledged, without replication; it can be chosen only at \
         creation, and cannot be changed. Not a Kafka configuration.",
    )
    .without_broker_default(),
    Key::works(
        "unclean.leader.election.enable",
        BOOLEAN,
        "false",
        ANY,
        "In a cluster, whether a replica that may lack committed records is elected when no other \
         is available. This can lose acknowledged records.",
    )
    .default_from("unclean.leader.election.enable"),
    Key::works(
        "write.caching",
        BOOLEAN,
        "false",
        ANY,
        "If true, records are acknowledged (acks=all) and visible to consumers once written, \
         before fsync. A power loss can lose up to <code>flush.ms</code> or \
         <code>flush.bytes</code> of them; a process crash loses none. The name comes from \
         Redpanda.",
    )
    .default_from("log.write.caching"),
];

/// Looks up a topic key by name.
pub(super) fn topic_key(name: &str) -> Option<&'static TopicKey> {
    TOPIC_KEYS.iter().find(|key| key.key.name == name)
}
