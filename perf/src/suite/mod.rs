//! Scenario definitions for the benchmark suites. Each scenario is one row of the report.

mod references;
mod rows;

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::frames::RequestShape;
use crate::load::LoadMode;
use crate::poller::WaitMode;

pub(crate) use rows::rows;

/// The size of a suite.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "lowercase")]
pub(crate) enum SuiteSize {
    /// At most 8 minutes: every scenario twice, for a few seconds.
    Quick,
    /// At most an hour: every scenario with the broker on each of the two cores, and with busy-polling and blocking
    /// clients.
    Full,
}

/// The type of broker under test, which determines what an acknowledgement guarantees.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "lowercase")]
pub(crate) enum BrokerKind {
    /// Tailwater: acks=all writes are durable.
    Tailwater,
    /// Apache Kafka with one replica and default settings: writes are not fsynced.
    Kafka,
    /// Another broker: durability depends on its configuration.
    Other,
}

/// One benchmark scenario.
#[derive(Clone, Debug)]
pub(crate) struct Scenario {
    /// Used as a file name: only letters, digits and dashes.
    pub(crate) id: String,
    pub(crate) suite: &'static str,
    pub(crate) title: String,
    pub(crate) survives: &'static str,
    pub(crate) work: ScenarioKind,
}

/// The broker's core and the clients' wait mode. The `full` suite runs each scenario with every combination.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct CpuLayout {
    pub(crate) on: CpuRole,
    pub(crate) wait: WaitMode,
}

impl CpuLayout {
    /// The CPU layout whose results the charts show.
    pub(crate) const DEFAULT: CpuLayout = CpuLayout {
        on: CpuRole::Broker,
        wait: WaitMode::Spin,
    };

    /// Returns the CPU layout of a round. A broker that the run did not start stays on the same core in every round.
    pub(crate) fn of_round(size: SuiteSize, starts_broker: bool, round: usize) -> Self {
        if size == SuiteSize::Quick {
            return Self::DEFAULT;
        }
        CpuLayout {
            on: match starts_broker && round % 4 >= 2 {
                true => CpuRole::Client,
                false => CpuRole::Broker,
            },
            wait: match round % 2 == 1 {
                true => WaitMode::Park,
                false => WaitMode::Spin,
            },
        }
    }
}

impl Scenario {
    /// Returns this scenario adapted to the given layout.
    pub(crate) fn at(mut self, layout: CpuLayout) -> Self {
        if layout.on == CpuRole::Client {
            self.id.push_str(Self::OTHER);
            self.title.push_str("; broker and client cores swapped");
        }
        if let Some(load) = self
            .work
            .load_mut()
            .filter(|_| layout.wait == WaitMode::Park)
        {
            load.wait = WaitMode::Park;
            self.id.push_str(Self::PARKED);
            self.title.push_str("; blocking clients");
        }
        self
    }

    const OTHER: &str = "-other";
    const PARKED: &str = "-parked";

    /// Returns whether the scenario with this id uses the default layout.
    pub(crate) fn has_default_layout(id: &str) -> bool {
        !id.ends_with(Self::OTHER) && !id.ends_with(Self::PARKED)
    }

    /// Returns the scenario's duration, given the standard duration `slice`.
    pub(crate) fn lasts(&self, slice: Duration) -> Duration {
        let load = self.work.load();
        slice * load.map_or(1, |load| load.duration_factor)
    }
}

/// The action that a scenario performs.
#[derive(Clone, Debug)]
pub(crate) enum ScenarioKind {
    /// A load on the broker under test.
    Load(Workload),
    /// A load on the `discard` sink, to measure the client's upper limit.
    Discard(Workload),
    /// A 4 KiB O_DIRECT write and fdatasync, either on the broker's core while the client's core busy-polls, or on the
    /// client's core.
    RawDisk { on: CpuRole },
    /// A durable 4 KiB write through the broker's I/O engine alone, on the broker's core.
    EngineDisk { wait: WaitMode },
    /// Group commit of `rate` records per second with O_DIRECT writes and fdatasync, while the client's core
    /// busy-polls.
    RawDiskAt { rate: u64 },
    /// A loopback round trip with a 1 KiB request and a short response.
    RoundTrip { wait: WaitMode },
    /// Sequential 1 MiB O_DIRECT reads.
    DirectReads,
    /// A loopback TCP stream with both sides busy-polling.
    Loopback,
    /// A one-way cross-shard message (half of a call's round trip) with both shards busy-polling.
    Hop,
    /// A third-party producer with default settings, at maximum throughput.
    Client { client: Client, on: ClientTarget },
    /// A load on a warmed-up single-node Kafka on the broker's core.
    Kafka(Workload),
    /// SET commands on Redis with `appendfsync always`.
    Redis,
    /// A load on a second broker, started with `--poll spin`.
    Spinning(Workload),
    /// Broker startup on an empty directory.
    Start,
    /// A broker restart after a kill under load. Requires `--broker`.
    Restart,
    /// A load on a broker started for this scenario only.
    DedicatedBroker {
        start: DedicatedBroker,
        load: Workload,
    },
    /// A third-party producer on a broker started for this scenario only.
    DedicatedBrokerClient {
        start: DedicatedBroker,
        client: Client,
    },
}

impl ScenarioKind {
    /// Returns the workload, if the scenario uses the built-in load generator.
    pub(crate) fn load(&self) -> Option<&Workload> {
        match self {
            ScenarioKind::Load(load)
            | ScenarioKind::Discard(load)
            | ScenarioKind::Kafka(load)
            | ScenarioKind::Spinning(load)
            | ScenarioKind::DedicatedBroker { load, .. } => Some(load),
            _ => None,
        }
    }

    fn load_mut(&mut self) -> Option<&mut Workload> {
        match self {
            ScenarioKind::Load(load)
            | ScenarioKind::Discard(load)
            | ScenarioKind::Kafka(load)
            | ScenarioKind::Spinning(load)
            | ScenarioKind::DedicatedBroker { load, .. } => Some(load),
            _ => None,
        }
    }
}

/// A third-party producer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Client {
    Librdkafka,
    Java,
}

/// The server that a third-party producer sends to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ClientTarget {
    Broker,
    Discard,
    Kafka,
}

/// The broker's core or the client's core.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CpuRole {
    Broker,
    Client,
}

/// Flags for a broker that runs only `write.caching` scenarios: writes are acknowledged from memory that outlives the
/// process.
pub(crate) const STAGED: &[&str] = &["--staging-dir", "/dev/shm"];

/// Topic configuration with 16 MiB segments and 16 MiB retention. The scenario fails if retention deletes nothing.
pub(crate) const ROLLING: &[(&str, &str)] = &[
    ("segment.bytes", "16777216"),
    ("retention.bytes", "16777216"),
];

/// Options for a broker that is started for a single scenario.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct DedicatedBroker {
    pub(crate) shards: usize,
    pub(crate) on: CpuRole,
    pub(crate) poll: &'static str,
    pub(crate) flags: &'static [&'static str],
}

/// The load parameters that a scenario defines.
#[derive(Clone, Debug)]
pub(crate) struct Workload {
    pub(crate) partitions: usize,
    pub(crate) acks: i16,
    pub(crate) shape: RequestShape,
    pub(crate) connections: usize,
    pub(crate) mode: LoadMode,
    pub(crate) wait: WaitMode,
    pub(crate) tail_readers: usize,
    pub(crate) configs: &'static [(&'static str, &'static str)],
    pub(crate) background: BackgroundLoad,
    /// Duration as a multiple of the standard scenario duration.
    pub(crate) duration_factor: u32,
}

/// Consumer load that runs concurrently with the producers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum BackgroundLoad {
    Nothing,
    /// A consumer repeatedly reads a separate topic of `mib` MiB from the start, as fast as possible.
    Backfill {
        mib: u64,
        /// Whether the data exceeds the broker's cache. If so, the scenario fails unless the broker reads it from disk.
        from_disk: bool,
    },
    /// The main topic starts with a backlog of `mib` MiB, which a consumer drains.
    Backlog {
        mib: u64,
    },
}

impl Workload {
    /// Returns the base workload: one busy-polling connection in a closed loop, 1 KiB records, acks=all, one partition.
    pub(crate) fn plain() -> Self {
        Self {
            partitions: 1,
            acks: -1,
            shape: RequestShape {
                value_bytes: 1024,
                key_bytes: 0,
                records: 1,
                batches: 1,
            },
            connections: 1,
            mode: LoadMode::Closed { depth: 1 },
            wait: WaitMode::Spin,
            tail_readers: 0,
            configs: &[],
            background: BackgroundLoad::Nothing,
            duration_factor: 1,
        }
    }

    /// Returns an open-loop workload of `rate` requests per second over 16 connections.
    pub(crate) fn at(rate: u64) -> Self {
        Self {
            connections: 16,
            mode: LoadMode::Open { rate },
            ..Self::plain()
        }
    }

    /// Returns whether the workload has a consumer.
    pub(crate) fn reads(&self) -> bool {
        self.tail_readers > 0 || self.background != BackgroundLoad::Nothing
    }

    /// Returns whether retention should delete segments during the workload.
    pub(crate) fn expects_retention(&self) -> bool {
        self.configs
            .iter()
            .any(|(key, _)| *key == "retention.bytes")
    }

    /// Returns the failures that an acknowledged write survives, as text for the report.
    pub(crate) fn survives(&self, kind: BrokerKind) -> &'static str {
        let has = |key: &str| self.configs.iter().any(|(name, _)| *name == key);
        match (kind, self.acks) {
            (_, 0) => "nothing is acknowledged",
            (BrokerKind::Other, _) => "depends on the broker's configuration",
            (BrokerKind::Kafka, _) if has("flush.messages") => "power loss",
            (BrokerKind::Kafka, _) => "kill -9, not power loss",
            (BrokerKind::Tailwater, -1) if !has("write.caching") => "power loss",
            (BrokerKind::Tailwater, _) => "kill -9, not power loss",
        }
    }
}
