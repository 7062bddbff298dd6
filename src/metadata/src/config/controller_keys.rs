//! Broker configuration keys for replica placement and leader election.
//!
//! Names, types and valid values follow Apache Kafka 4.4.0 (Apache License 2.0), except for
//! `broker.maintenance`.

use super::broker_keys::{BrokerKey, dynamic, read_only};
use super::key::*;
use super::{BUCKET_CONFLICT_CONFIG, CORDON_CONFIG, MAINTENANCE_CONFIG};

/// The controller's keys, sorted by name.
pub(super) const CONTROLLER_KEYS: &[BrokerKey] = &[
    read_only(Key::works(
        "auto.leader.rebalance.enable",
        BOOLEAN,
        "true",
        ANY,
        "In a cluster, whether leadership returns to a partition's preferred replica once that \
         has been in the ISR for 30 seconds.",
    )),
    BrokerKey {
        listed: false,
        ..dynamic(Key::works(
            MAINTENANCE_CONFIG,
            BOOLEAN,
            "false",
            ANY,
            "If true, the broker hands its leaderships to other in-sync replicas, and is elected \
             only if there is no other choice. Set it at run time for one broker of a cluster.",
        ))
    },
    dynamic(Key::works(
        CORDON_CONFIG,
        LIST,
        "",
        Check::ListOf(&["*"]),
        "If *, no new replicas are placed on the broker. Set it at run time for one broker of a \
         cluster.",
    )),
    read_only(Key::works(
        "default.replication.factor",
        INT,
        "1",
        between(1, i16::MAX as i64),
        "Replication factor of topics that are created without one. If it is not set, a cluster \
         that has ever had three voters uses 3. A standalone broker supports only 1.",
    )),
    read_only(Key::works(
        "offsets.topic.replication.factor",
        SHORT,
        "1",
        at_least(1),
        "In a cluster, the replication factor with which __consumer_offsets is created. If it is \
         not set, a cluster that has ever had three voters uses 3.",
    )),
    BrokerKey {
        listed: false,
        ..dynamic(Key::works(
            BUCKET_CONFLICT_CONFIG,
            STRING,
            "none",
            Check::OneOf(&["none", "detected", "detach", "adopt", "overwrite"]),
            "A cluster sets this to detected when another copy of it has written to the bucket; \
             resolve that with `tailwater cluster bucket`. Start a copy with detach, so that it \
             never writes to the bucket.",
        ))
    },
    read_only(Key::works(
        "transaction.state.log.min.isr",
        INT,
        "1",
        at_least(1),
        "In a cluster, the min.insync.replicas with which __transaction_state is created. If it \
         is not set, a cluster that has ever had three voters uses 2.",
    )),
    read_only(Key::works(
        "transaction.state.log.replication.factor",
        SHORT,
        "1",
        at_least(1),
        "In a cluster, the replication factor with which __transaction_state is created. If it is \
         not set, a cluster that has ever had three voters uses 3.",
    )),
];
