//! The description of the servers that a benchmark needs: which [`System`] runs, and with which
//! [`Setup`].

use serde::{Deserialize, Serialize};

/// A system under test.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum System {
    /// The binary of `--broker`, or the running broker of `--against`.
    Tailwater,
    /// The same binary with `--engine=uring`.
    Uring,
    /// A second measurement of the same brokers in each round (an A/A test), which shows the noise.
    Repeat,
    /// The binary of `--baseline`.
    Baseline,
    Kafka,
    /// The same Kafka brokers, with `flush.messages=1` as the default of all topics.
    KafkaFsync,
    /// The fake broker that drops all records, which shows a client's limit.
    Discard,
    /// Redis with `appendfsync always`.
    Redis,
    /// Mosquitto without persistence.
    Mosquitto,
    /// RabbitMQ with the quorum queue `messages`.
    RabbitMq,
    /// No server: the workload measures the machine itself.
    Host,
}

impl System {
    pub(crate) fn is_tailwater(self) -> bool {
        matches!(
            self,
            Self::Tailwater | Self::Uring | Self::Repeat | Self::Baseline
        )
    }

    pub(crate) fn is_kafka(self) -> bool {
        matches!(self, Self::Kafka | Self::KafkaFsync)
    }

    /// Returns the system whose servers this system uses.
    pub(crate) fn deployed(self) -> Self {
        match self {
            Self::Repeat => Self::Tailwater,
            Self::KafkaFsync => Self::Kafka,
            _ => self,
        }
    }

    /// Returns the name in reports.
    pub(crate) fn label(self) -> &'static str {
        match self {
            Self::Tailwater => "Tailwater",
            Self::Uring => "Tailwater on uring",
            Self::Repeat => "same broker again",
            Self::Baseline => "baseline",
            Self::Kafka => "Kafka without fsync",
            Self::KafkaFsync => "Kafka with fsync",
            Self::Discard => "discard",
            Self::Redis => "Redis with fsync",
            Self::Mosquitto => "Mosquitto in memory",
            Self::RabbitMq => "RabbitMQ quorum queue",
            Self::Host => "no broker",
        }
    }
}

/// The division of CPUs between servers and clients.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Placement {
    /// As `--broker-cpus` and `--client-cpus` say.
    #[default]
    Separate,
    /// The other way round.
    Swapped,
    /// Both use all CPUs.
    Shared,
}

/// The way a scenario's servers are started. Scenarios with equal setups share their servers,
/// unless `is_fresh` is set.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Setup {
    /// 1 or 3.
    pub(crate) nodes: usize,
    pub(crate) shards: usize,
    pub(crate) placement: Placement,
    /// Flags of `tailwater serve`, each as `--name=value`. Kafka also gets the settings in
    /// `--set=KEY=VALUE`.
    pub(crate) flags: Vec<String>,
    /// Whether Tailwater's `--memory` defaults to the size of Kafka's heap.
    pub(crate) matches_kafka_heap: bool,
    /// Whether producers and consumers connect over TLS.
    pub(crate) has_tls: bool,
    /// Whether the last node's disk can be frozen.
    pub(crate) has_freezable_disk: bool,
    /// Whether each node has an emulated gp3 volume, and is a round trip of 1 ms from the others.
    /// Not for Kafka clusters.
    pub(crate) is_in_cloud: bool,
    /// Whether every measurement gets new servers, without a warm-up.
    pub(crate) is_fresh: bool,
}

impl Default for Setup {
    fn default() -> Self {
        Self {
            nodes: 1,
            shards: 1,
            placement: Placement::Separate,
            flags: Vec::new(),
            matches_kafka_heap: false,
            has_tls: false,
            has_freezable_disk: false,
            is_in_cloud: false,
            is_fresh: false,
        }
    }
}
