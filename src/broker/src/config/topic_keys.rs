//! The topics' configurations, Kafka 4.3's and three of our own, each with the broker's that gives its default.
//!
//! Names, types, defaults, bounds and most texts are those of Apache Kafka 4.3.0 (Apache License 2.0),
//! except `flush.ms`, which here is about `write.caching` only.

use super::key::*;

/// A topic's configuration.
pub(super) struct TopicKey {
    /// What it is.
    pub(super) key: Key,
    /// The broker's that gives its default. It can be changed while the broker runs.
    pub(super) broker: Option<BrokerDefault>,
}

/// The broker's configuration for topics that have none of their own: of the same type and bounds.
pub(super) struct BrokerDefault {
    /// Its name.
    pub(super) name: &'static str,
    /// It is null until somebody sets it, and the topic's own default holds.
    pub(super) null: bool,
    /// Kafka's text.
    pub(super) doc: &'static str,
}

impl Key {
    const fn of_topics_alone(self) -> TopicKey {
        TopicKey {
            key: self,
            broker: None,
        }
    }

    const fn default_from(self, name: &'static str) -> TopicKey {
        let (null, doc) = (false, self.doc);
        let broker = Some(BrokerDefault { name, null, doc });
        TopicKey { key: self, broker }
    }
}

impl TopicKey {
    const fn null_until_set(mut self) -> Self {
        self.broker.as_mut().expect("the broker has one").null = true;
        self
    }

    /// Where Kafka has another text for the broker's.
    const fn broker_doc(mut self, doc: &'static str) -> Self {
        self.broker.as_mut().expect("the broker has one").doc = doc;
        self
    }
}

/// In the order of their names.
pub(super) const TOPIC_KEYS: &[TopicKey] = &[
    Key::works(
        "cleanup.policy",
        LIST,
        "delete",
        Check::ListOf(&["compact", "delete"]),
        "This config designates the retention policy to use on log segments. The \"delete\" policy (which is the default) will discard old segments when their retention time or size limit has been reached. The \"compact\" policy will enable <a href=\"#compaction\">log compaction</a>, which retains the latest value for each key. It is also possible to specify both policies in a comma-separated list (e.g. \"delete,compact\"). In this case, old segments will be discarded per the retention time and size configuration, while retained segments will be compacted. An empty list means infinite retention - no cleanup policies will be applied and log segments will be retained indefinitely. Note that with remote storage enabled, local retention limits (log.local.retention.ms and log.local.retention.bytes) are still applied to local segments.",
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
        "The compression level to use if compression.type is set to <code>gzip</code>.",
    )
    .default_from("compression.gzip.level")
    .broker_doc("The compression level to use if compression.type is set to 'gzip'."),
    Key::no_effect(
        "compression.lz4.level",
        INT,
        "9",
        between(1, 17),
        "Has no effect here: lz4 batches are written with one level.",
    )
    .default_from("compression.lz4.level"),
    Key::works(
        "compression.type",
        STRING,
        "producer",
        Check::OneOf(&["uncompressed", "zstd", "lz4", "snappy", "gzip", "producer"]),
        "Specify the final compression type for a given topic. This configuration accepts the standard compression codecs ('gzip', 'snappy', 'lz4', 'zstd'). It additionally accepts 'uncompressed' which is equivalent to no compression; and 'producer' which means retain the original compression codec set by the producer.",
    )
    .default_from("compression.type"),
    Key::works(
        "compression.zstd.level",
        INT,
        "3",
        between(-131_072, 22),
        "The compression level to use if compression.type is set to <code>zstd</code>.",
    )
    .default_from("compression.zstd.level")
    .broker_doc("The compression level to use if compression.type is set to 'zstd'."),
    Key::works(
        "delete.retention.ms",
        LONG,
        "86400000",
        at_least(0),
        "The amount of time to retain delete tombstone markers for <a href=\"#compaction\">log compacted</a> topics. This setting also gives a bound on the time in which a consumer must complete a read if they begin from offset 0 to ensure that they get a valid snapshot of the final stage (otherwise delete tombstones may be collected before they complete their scan).",
    )
    .default_from("log.cleaner.delete.retention.ms")
    .broker_doc("The amount of time to retain tombstone message markers for log compacted topics. This setting also gives a bound on the time in which a consumer must complete a read if they begin from offset 0 to ensure that they get a valid snapshot of the final stage (otherwise  tombstones messages may be collected before a consumer completes their scan)."),
    Key::no_effect(
        "file.delete.delay.ms",
        LONG,
        "60000",
        at_least(0),
        "Has no effect here: a file goes as soon as nobody reads it.",
    )
    .default_from("log.segment.delete.delay.ms"),
    Key::works(
        "flush.bytes",
        LONG,
        "262144",
        at_least(1),
        "How many bytes of a topic with <code>write.caching=true</code> may wait for the next sync of the log. Not a configuration of Kafka's.",
    )
    .default_from("log.flush.bytes"),
    Key::works(
        "flush.messages",
        LONG,
        "9223372036854775807",
        at_least(1),
        "How many records may wait for the next sync of the log. Every record of a topic is synced before acks=all is answered, unless <code>write.caching=true</code> allows otherwise: with a number here it does not.",
    )
    .default_from("log.flush.interval.messages"),
    Key::works(
        "flush.ms",
        LONG,
        "100",
        at_least(0),
        "How many milliseconds the records of a topic with <code>write.caching=true</code> may wait for the next sync of the log. Topics without it are synced with every commit, so this has no effect on them.",
    )
    .default_from("log.flush.interval.ms").null_until_set()
    .broker_doc("The default of flush.ms, in milliseconds."),
    Key::no_effect(
        "follower.replication.throttled.replicas",
        LIST,
        "",
        Check::Replicas,
        "Has no effect here: each partition has one replica.",
    ).of_topics_alone(),
    Key::no_effect(
        "index.interval.bytes",
        INT,
        "4096",
        at_least(0),
        "Has no effect here: the indexes of segments have a density of their own.",
    )
    .default_from("log.index.interval.bytes"),
    Key::no_effect(
        "leader.replication.throttled.replicas",
        LIST,
        "",
        Check::Replicas,
        "Has no effect here: each partition has one replica.",
    ).of_topics_alone(),
    Key::no_effect(
        "local.retention.bytes",
        LONG,
        "-2",
        at_least(-2),
        "Has no effect here: there is no tiered storage, and retention.bytes counts.",
    )
    .default_from("log.local.retention.bytes"),
    Key::no_effect(
        "local.retention.ms",
        LONG,
        "-2",
        at_least(-2),
        "Has no effect here: there is no tiered storage, and retention.ms counts.",
    )
    .default_from("log.local.retention.ms"),
    Key::works(
        "max.compaction.lag.ms",
        LONG,
        "9223372036854775807",
        at_least(1),
        "The maximum time a message will remain ineligible for compaction in the log. Only applicable for logs that are being compacted.",
    )
    .default_from("log.cleaner.max.compaction.lag.ms"),
    Key::works(
        "max.message.bytes",
        INT,
        "1048588",
        at_least(0),
        "The largest record batch size allowed by Kafka (after compression if compression is enabled).",
    )
    .default_from("message.max.bytes")
    .broker_doc("The largest record batch size allowed by Kafka (after compression if compression is enabled).This can be set per topic with the topic level <code>max.message.bytes</code> config."),
    Key::works(
        "message.timestamp.after.max.ms",
        LONG,
        "3600000",
        at_least(0),
        "This configuration sets the allowable timestamp difference between the message timestamp and the broker's timestamp. The message timestamp can be later than or equal to the broker's timestamp, with the maximum allowable difference determined by the value set in this configuration. If message.timestamp.type=CreateTime, the message will be rejected if the difference in timestamps exceeds this specified threshold. This configuration is ignored if message.timestamp.type=LogAppendTime.",
    )
    .default_from("log.message.timestamp.after.max.ms")
    .broker_doc("This configuration sets the allowable timestamp difference between the message timestamp and the broker's timestamp. The message timestamp can be later than or equal to the broker's timestamp, with the maximum allowable difference determined by the value set in this configuration. If log.message.timestamp.type=CreateTime, the message will be rejected if the difference in timestamps exceeds this specified threshold. This configuration is ignored if log.message.timestamp.type=LogAppendTime."),
    Key::works(
        "message.timestamp.before.max.ms",
        LONG,
        "9223372036854775807",
        at_least(0),
        "This configuration sets the allowable timestamp difference between the broker's timestamp and the message timestamp. The message timestamp can be earlier than or equal to the broker's timestamp, with the maximum allowable difference determined by the value set in this configuration. If message.timestamp.type=CreateTime, the message will be rejected if the difference in timestamps exceeds this specified threshold. This configuration is ignored if message.timestamp.type=LogAppendTime.",
    )
    .default_from("log.message.timestamp.before.max.ms")
    .broker_doc("This configuration sets the allowable timestamp difference between the broker's timestamp and the message timestamp. The message timestamp can be earlier than or equal to the broker's timestamp, with the maximum allowable difference determined by the value set in this configuration. If log.message.timestamp.type=CreateTime, the message will be rejected if the difference in timestamps exceeds this specified threshold. This configuration is ignored if log.message.timestamp.type=LogAppendTime."),
    Key::works(
        "message.timestamp.type",
        STRING,
        "CreateTime",
        Check::OneOf(&["CreateTime", "LogAppendTime"]),
        "Define whether the timestamp in the message is message create time or log append time.",
    )
    .default_from("log.message.timestamp.type")
    .broker_doc("Define whether the timestamp in the message is message create time or log append time. The value should be either <code>CreateTime</code> or <code>LogAppendTime</code>."),
    Key::works(
        "min.cleanable.dirty.ratio",
        DOUBLE,
        "0.5",
        Check::Ratio,
        "This configuration controls how frequently the log compactor will attempt to clean the log (assuming <a href=\"#compaction\">log compaction</a> is enabled). By default we will avoid cleaning a log where more than 50% of the log has been compacted. This ratio bounds the maximum space wasted in the log by duplicates (at 50% at most 50% of the log could be duplicates). A higher ratio will mean fewer, more efficient cleanings but will mean more wasted space in the log. If the max.compaction.lag.ms or the min.compaction.lag.ms configurations are also specified, then the log compactor considers the log to be eligible for compaction as soon as either: (i) the dirty ratio threshold has been met and the log has had dirty (uncompacted) records for at least the min.compaction.lag.ms duration, or (ii) if the log has had dirty (uncompacted) records for at most the max.compaction.lag.ms period.",
    )
    .default_from("log.cleaner.min.cleanable.ratio")
    .broker_doc("The minimum ratio of dirty log to total log for a log to eligible for cleaning. If the log.cleaner.max.compaction.lag.ms or the log.cleaner.min.compaction.lag.ms configurations are also specified, then the log compactor considers the log eligible for compaction as soon as either: (i) the dirty ratio threshold has been met and the log has had dirty (uncompacted) records for at least the log.cleaner.min.compaction.lag.ms duration, or (ii) if the log has had dirty (uncompacted) records for at most the log.cleaner.max.compaction.lag.ms period."),
    Key::works(
        "min.compaction.lag.ms",
        LONG,
        "0",
        at_least(0),
        "The minimum time a message will remain uncompacted in the log. Only applicable for logs that are being compacted.",
    )
    .default_from("log.cleaner.min.compaction.lag.ms"),
    Key::no_effect(
        "min.insync.replicas",
        INT,
        "1",
        at_least(1),
        "How many replicas must have a record before acks=all is answered, but no more than there are: as each partition has one replica here, one is enough.",
    )
    .default_from("min.insync.replicas"),
    Key::no_effect(
        "preallocate",
        BOOLEAN,
        "false",
        ANY,
        "Has no effect here: files are made as they are needed.",
    )
    .default_from("log.preallocate"),
    Key::works(
        "record.validation",
        STRING,
        "full",
        Check::OneOf(&["full", "header"]),
        "How much of a produced batch is checked: <code>full</code> walks every record, also of compressed batches; <code>header</code> stops at the batch header and its checksum. Not a configuration of Kafka's.",
    )
    .default_from("log.record.validation"),
    Key::no_effect(
        "remote.log.copy.disable",
        BOOLEAN,
        "false",
        ANY,
        "Has no effect here: there is no tiered storage.",
    ).of_topics_alone(),
    Key::no_effect(
        "remote.log.delete.on.disable",
        BOOLEAN,
        "false",
        ANY,
        "Has no effect here: there is no tiered storage.",
    ).of_topics_alone(),
    Key::only_default(
        "remote.storage.enable",
        BOOLEAN,
        "false",
        ANY,
        "There is no tiered storage.",
    ).of_topics_alone(),
    Key::works(
        "retention.bytes",
        LONG,
        "-1",
        ANY,
        "This configuration controls the maximum size a partition (which consists of log segments) can grow to before we will discard old log segments to free up space if we are using the \"delete\" retention policy. By default there is no size limit only a time limit. Since this limit is enforced at the partition level, multiply it by the number of partitions to compute the topic retention in bytes. Additionally, retention.bytes configuration operates independently of \"segment.ms\" and \"segment.bytes\" configurations. Moreover, it triggers the rolling of new segment if the retention.bytes is configured to zero.",
    )
    .default_from("log.retention.bytes")
    .broker_doc("The maximum size of the log before deleting it"),
    Key::works(
        "retention.ms",
        LONG,
        "604800000",
        at_least(-1),
        "This configuration controls the maximum time we will retain a log before we will discard old log segments to free up space if we are using the \"delete\" retention policy. This represents an SLA on how soon consumers must read their data. If set to -1, no time limit is applied. Additionally, retention.ms configuration operates independently of \"segment.ms\" and \"segment.bytes\" configurations. Moreover, it triggers the rolling of new segment if the retention.ms condition is satisfied.",
    )
    .default_from("log.retention.ms").null_until_set()
    .broker_doc("The number of milliseconds to keep a log file before deleting it (in milliseconds), If not set, the value in log.retention.minutes is used. If set to -1, no time limit is applied."),
    Key::works(
        "segment.bytes",
        INT,
        "1073741824",
        at_least(1_048_576),
        "This configuration controls the segment file size for the log. Retention and cleaning is always done a file at a time so a larger segment size means fewer files but less granular control over retention.",
    )
    .default_from("log.segment.bytes")
    .broker_doc("The maximum size of a single log file"),
    Key::no_effect(
        "segment.index.bytes",
        INT,
        "10485760",
        at_least(4),
        "Has no effect here: the indexes of segments are as large as they need be.",
    )
    .default_from("log.index.size.max.bytes"),
    Key::no_effect(
        "segment.jitter.ms",
        LONG,
        "0",
        at_least(0),
        "Has no effect here: segments roll when their time has come.",
    )
    .default_from("log.roll.jitter.ms").null_until_set(),
    Key::works(
        "segment.ms",
        LONG,
        "604800000",
        at_least(1),
        "This configuration controls the period of time after which Kafka will force the log to roll even if the segment file isn't full to ensure that retention can delete or compact old data.",
    )
    .default_from("log.roll.ms").null_until_set()
    .broker_doc("The maximum time before a new log segment is rolled out (in milliseconds). If not set, the value in log.roll.hours is used"),
    Key::no_effect(
        "unclean.leader.election.enable",
        BOOLEAN,
        "false",
        ANY,
        "Has no effect here: each partition has one replica, which leads.",
    )
    .default_from("unclean.leader.election.enable"),
    Key::works(
        "write.caching",
        BOOLEAN,
        "false",
        ANY,
        "Acknowledge acks=all, and show to consumers, what has been written but is not yet durable. A power cut may take back up to <code>flush.ms</code> or <code>flush.bytes</code> of such records; a killed process loses none. The name is Redpanda's.",
    )
    .default_from("log.write.caching"),
];

/// The key of that name.
pub(super) fn topic_key(name: &str) -> Option<&'static TopicKey> {
    TOPIC_KEYS.iter().find(|key| key.key.name == name)
}
