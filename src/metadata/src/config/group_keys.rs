//! Broker configuration keys for groups and committed offsets.
//!
//! Names, types, defaults and valid values follow Apache Kafka 4.4.0 (Apache License 2.0), except
//! where noted.

use super::broker_keys::{BrokerKey, read_only};
use super::key::*;

/// The group keys, sorted by name.
pub(super) const GROUP_KEYS: &[BrokerKey] = &[
    read_only(Key::works(
        "group.consumer.assignors",
        LIST,
        "uniform,range",
        Check::ListOf(&["uniform", "range"]),
        "Assignors that the coordinator offers to consumer groups (KIP-848): uniform, range or \
         both. A group whose members request none gets the first one listed.",
    )),
    read_only(Key::works(
        "group.consumer.heartbeat.interval.ms",
        INT,
        "5000",
        at_least(1),
        "How often the coordinator tells members of a consumer group (KIP-848) to send \
         heartbeats, in milliseconds.",
    )),
    read_only(Key::works(
        "group.consumer.max.size",
        INT,
        "2147483647",
        at_least(1),
        "Member limit of a consumer group (KIP-848). Further members are rejected with \
         GROUP_MAX_SIZE_REACHED.",
    )),
    read_only(Key::works(
        "group.consumer.migration.policy",
        STRING,
        "bidirectional",
        Check::OneOfAnyCase(&["bidirectional", "upgrade", "downgrade", "disabled"]),
        "Directions in which a group with members may change protocol: upgrade (classic to \
         KIP-848), downgrade (KIP-848 to classic), bidirectional or disabled. Empty groups can \
         always change.",
    )),
    read_only(Key::works(
        "group.consumer.session.timeout.ms",
        INT,
        "45000",
        at_least(1),
        "A member of a consumer group (KIP-848) is removed after this many milliseconds without a \
         heartbeat.",
    )),
    read_only(Key::works(
        "group.initial.rebalance.delay.ms",
        INT,
        // Kafka's default of 3000 would delay every start of a single-member group by 3 s.
        "100",
        at_least(0),
        "Milliseconds for which the first rebalance of an empty classic group is postponed, so \
         that members that start together are assigned together. Kafka's default is 3000.",
    )),
    read_only(Key::works(
        "group.max.session.timeout.ms",
        INT,
        "1800000",
        at_least(0),
        "JoinGroup fails with INVALID_SESSION_TIMEOUT if the member requests a session timeout \
         above this many milliseconds.",
    )),
    read_only(Key::works(
        "group.max.size",
        INT,
        "2147483647",
        at_least(1),
        "Member limit of a classic group. Further members are rejected with \
         GROUP_MAX_SIZE_REACHED.",
    )),
    read_only(Key::works(
        "group.min.session.timeout.ms",
        INT,
        "6000",
        at_least(0),
        "JoinGroup fails with INVALID_SESSION_TIMEOUT if the member requests a session timeout \
         below this many milliseconds.",
    )),
    read_only(Key::works(
        "offset.metadata.max.bytes",
        INT,
        "4096",
        at_least(0),
        "An offset commit fails with OFFSET_METADATA_TOO_LARGE if its metadata string is longer \
         than this.",
    )),
    read_only(Key::works(
        "offsets.retention.check.interval.ms",
        LONG,
        "600000",
        at_least(1),
        "Milliseconds between a group coordinator's scans for expired offsets.",
    )),
    read_only(Key::works(
        "offsets.retention.minutes",
        INT,
        "10080",
        at_least(1),
        "Minutes after which committed offsets that are no longer in use expire. Offsets of \
         topics that an active group subscribes to are kept.",
    )),
    read_only(Key::works(
        "offsets.topic.num.partitions",
        INT,
        "50",
        // The upper bound is the most partitions that one CreateTopics request may create.
        between(1, 10_000),
        "Partition count with which __consumer_offsets is created. Each partition has one group \
         coordinator. An existing topic is not changed.",
    )),
    read_only(Key::works(
        "offsets.topic.segment.bytes",
        INT,
        "104857600",
        // The lower bound is the minimum value of `segment.bytes`.
        at_least(1_048_576),
        "The segment.bytes with which __consumer_offsets is created.",
    )),
];
