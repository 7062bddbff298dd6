//! Broker configuration keys for transactions.
//!
//! Names, types, defaults and valid values follow Apache Kafka 4.4.0 (Apache License 2.0).

use super::broker_keys::{BrokerKey, read_only};
use super::key::*;

/// The transaction keys, sorted by name.
pub(super) const TRANSACTION_KEYS: &[BrokerKey] = &[
    read_only(Key::works(
        "transaction.max.timeout.ms",
        INT,
        "900000",
        at_least(1),
        "InitProducerId fails with INVALID_TRANSACTION_TIMEOUT if the producer's \
         transaction.timeout.ms is above this. It limits how long an abandoned transaction can \
         block read_committed consumers.",
    )),
    read_only(Key::works(
        "transaction.remove.expired.transaction.cleanup.interval.ms",
        INT,
        "3600000",
        at_least(1),
        "Milliseconds between a transaction coordinator's scans for expired transactional IDs.",
    )),
    read_only(Key::works(
        "transaction.state.log.num.partitions",
        INT,
        "50",
        // The upper bound is the most partitions that one CreateTopics request may create.
        between(1, 10_000),
        "Partition count with which __transaction_state is created. Each partition has one \
         transaction coordinator. An existing topic is not changed.",
    )),
    read_only(Key::works(
        "transaction.state.log.segment.bytes",
        INT,
        "104857600",
        // The lower bound is the minimum value of `segment.bytes`.
        at_least(1_048_576),
        "The segment.bytes with which __transaction_state is created.",
    )),
    read_only(Key::only_default(
        "transaction.two.phase.commit.enable",
        BOOLEAN,
        "false",
        ANY,
        "Two-phase commit with an external coordinator (KIP-939) is not supported.",
    )),
    read_only(Key::works(
        "transactional.id.expiration.ms",
        INT,
        "604800000",
        at_least(1),
        "The coordinator deletes a transactional ID that has no open transaction and has been \
         unused for this many milliseconds.",
    )),
];
