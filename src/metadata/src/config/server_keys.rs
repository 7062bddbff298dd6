//! General broker configuration keys that are implemented or that accept only their default. Group,
//! transaction and topic keys have their own tables.
//!
//! Names, types, defaults and valid values follow Apache Kafka 4.4.0 (Apache License 2.0).

use tailwater_shards_api::PollMode;

use super::broker_keys::{BrokerKey, dynamic, read_only};
use super::key::*;

/// The general broker keys, sorted by name.
pub(super) const SERVER_KEYS: &[BrokerKey] = &[
    read_only(Key::works_null(
        "advertised.listeners",
        LIST,
        ANY,
        "Host and port that Metadata and FindCoordinator responses give clients, per listener, as \
         NAME://HOST:PORT. Set it when clients cannot reach the bind address, as behind NAT or in \
         a container.",
    )),
    read_only(Key::only_default_null(
        "alter.config.policy.class.name",
        CLASS,
        ANY,
        "Java policy classes cannot run in Tailwater, and ignoring one would allow changes that \
         it forbids.",
    )),
    read_only(Key::works(
        "auto.create.topics.enable",
        BOOLEAN,
        "true",
        ANY,
        "Whether a Metadata request for an unknown topic creates it, if the client allows that.",
    )),
    read_only(Key::works(
        "broker.heartbeat.interval.ms",
        INT,
        "100",
        ANY,
        "In a cluster, the milliseconds between the heartbeats that this broker sends to the \
         active controller.",
    )),
    read_only(Key::works(
        "broker.id",
        INT,
        "-1",
        ANY,
        "Older name of node.id, used when node.id is not set.",
    )),
    read_only(Key::works_null(
        "broker.rack",
        STRING,
        ANY,
        "Rack name reported to clients in Metadata and DescribeCluster. In a cluster, the \
         replicas of each partition are spread over racks.",
    )),
    read_only(Key::works(
        "broker.session.timeout.ms",
        INT,
        "1000",
        ANY,
        "In a cluster, the milliseconds without a heartbeat after which this node, while it is \
         the active controller, fences a broker and moves its leaderships.",
    )),
    read_only(Key::only_default_null(
        "client.quota.callback.class",
        CLASS,
        ANY,
        "Java quota callbacks cannot run in Tailwater, and ignoring one would leave its clients \
         unthrottled.",
    )),
    read_only(Key::only_default(
        "config.providers",
        LIST,
        "",
        ANY,
        "Kafka's file, directory and environment providers are resolved while the configuration \
         is loaded, and are not listed here.",
    )),
    read_only(Key::works(
        "connections.max.idle.ms",
        LONG,
        "600000",
        ANY,
        "A connection is closed after this many milliseconds of inactivity. A negative value \
         disables the timeout.",
    )),
    read_only(Key::works_null(
        "controller.listener.names",
        LIST,
        ANY,
        "Entries of <code>listeners</code> that are meant for a KRaft controller. Tailwater does \
         not bind them, because the controller is built in.",
    )),
    read_only(Key::works(
        "controller.quorum.election.timeout.ms",
        INT,
        "150",
        at_least(0),
        "In a cluster, the shortest time in milliseconds that a voter waits for the active \
         controller before it starts an election.",
    )),
    read_only(Key::works(
        "controller.quorum.voters",
        LIST,
        "",
        ANY,
        "The voters of a new cluster, as ID@HOST:PORT. Several voters mean the same as --voters. \
         A single voter must be this node, which then runs standalone.",
    )),
    read_only(Key::only_default_null(
        "create.topic.policy.class.name",
        CLASS,
        ANY,
        "Java policy classes cannot run in Tailwater, and ignoring one would allow topics that it \
         forbids.",
    )),
    read_only(Key::works(
        "delete.topic.enable",
        BOOLEAN,
        "true",
        ANY,
        "If false, DeleteTopics fails with TOPIC_DELETION_DISABLED.",
    )),
    read_only(Key::works(
        "fetch.max.bytes",
        INT,
        "57671680",
        at_least(1024),
        "Caps the record bytes in one Fetch response, whatever the client requests. The first \
         batch is returned even if it is larger.",
    )),
    read_only(Key::works(
        "listener.security.protocol.map",
        STRING,
        "SASL_SSL:SASL_SSL,PLAINTEXT:PLAINTEXT,SSL:SSL,SASL_PLAINTEXT:SASL_PLAINTEXT",
        ANY,
        "Maps each name in <code>listeners</code> to PLAINTEXT, SSL, SASL_PLAINTEXT or SASL_SSL, \
         as NAME:PROTOCOL pairs.",
    )),
    read_only(Key::works(
        "listeners",
        LIST,
        "PLAINTEXT://:9092",
        ANY,
        "Addresses that Tailwater binds for Kafka clients, as NAME://HOST:PORT separated by \
         commas. The name selects TLS and SASL through \
         <code>listener.security.protocol.map</code>.",
    )),
    read_only(Key::only_default(
        "log.cleaner.enable",
        BOOLEAN,
        "true",
        ANY,
        "Topics with cleanup.policy=compact are always compacted.",
    )),
    read_only(Key::works(
        "log.dir",
        LIST,
        "/tmp/kafka-logs",
        ANY,
        "Older name of log.dirs, used when log.dirs is not set.",
    )),
    read_only(Key::works_null(
        "log.dirs",
        LIST,
        ANY,
        "Path of the data directory, which holds the WAL, segments and metadata. Tailwater uses a \
         single directory.",
    )),
    read_only(Key::works(
        "log.retention.check.interval.ms",
        LONG,
        "300000",
        at_least(1),
        "Milliseconds between each shard's scans for segments that exceed retention.ms or \
         retention.bytes.",
    )),
    read_only(Key::works(
        "log.retention.hours",
        INT,
        "168",
        ANY,
        "Default of retention.ms, in hours. Applies if neither log.retention.ms nor \
         log.retention.minutes is set.",
    )),
    read_only(Key::works_null(
        "log.retention.minutes",
        INT,
        ANY,
        "Default of retention.ms, in minutes. Applies if log.retention.ms is not set.",
    )),
    read_only(Key::works(
        "log.roll.hours",
        INT,
        "168",
        at_least(1),
        "Default of segment.ms, in hours. Applies if log.roll.ms is not set.",
    )),
    read_only(Key::works(
        "log.scrub.bytes.per.second",
        LONG,
        "1048576",
        at_least(0),
        "Tailwater only. The rate at which each shard reads its segments in the background to \
         find damage. 0 disables this.",
    )),
    read_only(Key::no_effect(
        "log.roll.jitter.hours",
        INT,
        "0",
        at_least(0),
        "Has no effect: segments roll without jitter.",
    )),
    read_only(Key::works(
        "max.connection.creation.rate",
        INT,
        "2147483647",
        at_least(0),
        "Connections accepted per second, over all listeners. Connections above the rate are \
         delayed, not rejected.",
    )),
    read_only(Key::works(
        "max.connections",
        INT,
        "2147483647",
        at_least(0),
        "Limit on open client connections, counted over all listeners and shards. It cannot be \
         set per listener.",
    )),
    read_only(Key::works(
        "max.connections.per.ip",
        INT,
        "2147483647",
        at_least(0),
        "Limit on open connections from one IP address. Further connections from that address are \
         closed at once.",
    )),
    read_only(Key::only_default(
        "max.connections.per.ip.overrides",
        STRING,
        "",
        ANY,
        "Limits for individual addresses are not supported; max.connections.per.ip applies to all \
         of them.",
    )),
    read_only(Key::works(
        "max.incremental.fetch.session.cache.slots",
        INT,
        "1000",
        at_least(0),
        "How many fetch sessions (KIP-227) are cached, split between the shards. A client that \
         gets no session sends full Fetch requests.",
    )),
    read_only(Key::works(
        "max.request.partition.size.limit",
        INT,
        "2000",
        at_least(1),
        "Page size limit of DescribeTopicPartitions, in partitions. The client continues with the \
         returned cursor.",
    )),
    read_only(Key::works_null(
        "node.id",
        INT,
        at_least(0),
        "Broker ID that this node reports to clients. It is recorded in the data directory.",
    )),
    read_only(Key::works(
        "num.partitions",
        INT,
        "1",
        at_least(1),
        "Partition count of auto-created topics, and of topics for which CreateTopics gives no \
         count.",
    )),
    read_only(Key::only_default(
        "principal.builder.class",
        CLASS,
        "org.apache.kafka.common.security.authenticator.DefaultKafkaPrincipalBuilder",
        ANY,
        "Java principal builders cannot run in Tailwater, and ignoring one would admit clients \
         that it rejects.",
    )),
    read_only(Key::works(
        "process.roles",
        LIST,
        "broker,controller",
        Check::ListOf(&["broker", "controller"]),
        "Accepted for compatibility with KRaft configurations. Tailwater is always both broker \
         and controller, and cannot run as a controller only.",
    )),
    dynamic(Key::works(
        "producer.id.expiration.ms",
        INT,
        "86400000",
        at_least(1),
        "A partition drops an idempotent producer's epoch and sequence numbers after this many \
         milliseconds without a write, unless it has an open transaction. Later retries are no \
         longer deduplicated.",
    )),
    dynamic(Key::works(
        "remote.deletion.grace.ms",
        LONG,
        "86400000",
        at_least(0),
        "Milliseconds for which the bucket keeps the records of a deleted topic, so that it can \
         be restored. A change applies to later deletions. Not a Kafka configuration.",
    )),
    dynamic(Key::works(
        "remote.list.offsets.request.timeout.ms",
        LONG,
        "30000",
        at_least(1),
        "A ListOffsets lookup that needs tiered storage fails with REQUEST_TIMED_OUT after this \
         many milliseconds, or after the request's timeout if that is shorter.",
    )),
    read_only(Key::works(
        "remote.log.manager.task.interval.ms",
        LONG,
        "30000",
        at_least(1),
        "Milliseconds between checks for segments to upload to or delete from remote storage. \
         Same as remote-task-interval.",
    )),
    read_only(Key::works(
        "remote.log.storage.system.enable",
        BOOLEAN,
        "false",
        ANY,
        "Whether topics can use tiered storage. --remote-storage sets it.",
    )),
    read_only(Key::works(
        "replica.lag.time.max.ms",
        LONG,
        "30000",
        at_least(1),
        "The leader removes a follower from the ISR when it has lacked a record for this many \
         milliseconds.",
    )),
    dynamic(Key::works(
        "replica.stall.time.max.ms",
        LONG,
        "100",
        at_least(0),
        "Tailwater only. The leader removes a follower from the ISR when it alone has held back \
         the high watermark for this many milliseconds, provided that min.insync.replicas and a \
         majority of the replicas remain. After a batch of 2 MiB or more, followers get 20 ms \
         more per MiB. A follower with occasional brief stalls gets up to 1 s. 0 disables this.",
    )),
    BrokerKey {
        listed: false,
        ..read_only(Key::works(
            crate::cluster::TEST_LEVEL_CONFIG,
            BOOLEAN,
            "false",
            ANY,
            "Tailwater only. For Tailwater's own tests of rolling upgrades. The node supports a \
             level of tailwater.metadata.version that no release has. A data directory that has \
             used that level cannot be opened without this key, and must never be opened by \
             another version.",
        ))
    },
    read_only(Key::no_effect(
        "security.inter.broker.protocol",
        STRING,
        "PLAINTEXT",
        Check::OneOf(&["PLAINTEXT", "SSL", "SASL_PLAINTEXT", "SASL_SSL"]),
        "Has no effect: nodes use the cluster listener, whose security follows the client \
         listeners'.",
    )),
    dynamic(Key::works(
        "shard.poll.mode",
        STRING,
        "park",
        Check::OneOf(&PollMode::NAMES),
        "Tailwater only. What an idle shard does, as with --poll: sleep (park), busy-poll for \
         shard.spin.us and then sleep (adaptive), or always busy-poll on a whole CPU (spin).",
    )),
    dynamic(Key::works(
        "shard.spin.us",
        INT,
        "50",
        between(1, 1_000_000),
        "Tailwater only. The microseconds for which an idle shard busy-polls in the adaptive poll \
         mode, as with --spin-us.",
    )),
    read_only(Key::works(
        "socket.request.max.bytes",
        INT,
        "104857600",
        at_least(1),
        "Size limit of one request frame, in bytes. A larger request closes the connection.",
    )),
];
