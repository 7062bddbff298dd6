//! Scenario definitions for the benchmark suites. Each scenario is one row of the report.

mod references;
mod rows;

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::frames::Shape;
use crate::load::Pace;
use crate::poller::Wait;

pub(crate) use rows::rows;

/// The size of a suite.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Extent {
    /// At most 8 minutes: every scenario twice, for a few seconds.
    Quick,
    /// At most an hour: every scenario on both cores, with busy-polling and blocking clients.
    Full,
}

/// The type of broker under test, which determines what an acknowledgement guarantees.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Kind {
    /// Tailwater: acks=all writes are durable.
    Tailwater,
    /// Apache Kafka with one replica and default settings: writes are not fsynced.
    Kafka,
    /// Another broker: durability depends on its configuration.
    Other,
}

/// One benchmark scenario.
#[derive(Clone, Debug)]
pub(crate) struct Row {
    /// Used as a file name: only letters, digits and dashes.
    pub(crate) id: String,
    pub(crate) suite: &'static str,
    pub(crate) title: String,
    pub(crate) survives: &'static str,
    pub(crate) work: Work,
}

/// The broker's core and the clients' wait mode. The `full` suite runs each scenario with every combination.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Seat {
    pub(crate) on: Core,
    pub(crate) wait: Wait,
}

impl Seat {
    /// The layout shown in charts.
    pub(crate) const USUAL: Seat = Seat {
        on: Core::Broker,
        wait: Wait::Spin,
    };

    /// Returns the layout of a round. A broker that the run did not start is never moved to the other core.
    pub(crate) fn of_round(extent: Extent, starts_broker: bool, round: usize) -> Self {
        if extent == Extent::Quick {
            return Self::USUAL;
        }
        Seat {
            on: match starts_broker && round % 4 >= 2 {
                true => Core::Client,
                false => Core::Broker,
            },
            wait: match round % 2 == 1 {
                true => Wait::Park,
                false => Wait::Spin,
            },
        }
    }
}

impl Row {
    /// Returns this scenario adapted to the given layout.
    pub(crate) fn at(mut self, seat: Seat) -> Self {
        if seat.on == Core::Client {
            self.id.push_str(Self::OTHER);
            self.title
                .push_str("; broker and client cores swapped");
        }
        if let Some(load) = self.work.load_mut().filter(|_| seat.wait == Wait::Park) {
            load.wait = Wait::Park;
            self.id.push_str(Self::PARKED);
            self.title.push_str("; blocking clients");
        }
        self
    }

    const OTHER: &str = "-other";
    const PARKED: &str = "-parked";

    /// Returns whether the scenario with this id uses the default layout.
    pub(crate) fn is_usual(id: &str) -> bool {
        !id.ends_with(Self::OTHER) && !id.ends_with(Self::PARKED)
    }

    /// Returns the scenario's duration, given the standard duration `slice`.
    pub(crate) fn lasts(&self, slice: Duration) -> Duration {
        let load = self.work.load();
        slice * load.map_or(1, |load| load.times_as_long)
    }
}

/// The action that a scenario performs.
#[derive(Clone, Debug)]
pub(crate) enum Work {
    /// A load on the broker under test.
    Load(Workload),
    /// A load on the `discard` sink, to measure the client's upper limit.
    Discard(Workload),
    /// A 4 KiB O_DIRECT write and fdatasync, either on the broker's core while the client's core busy-polls, or on the
    /// client's core.
    RawDisk { on: Core },
    /// A durable 4 KiB write through the broker's I/O engine alone, on the broker's core.
    EngineDisk { wait: Wait },
    /// Group commit of `rate` records per second with O_DIRECT writes and fdatasync, while the client's core
    /// busy-polls.
    RawDiskAt { rate: u64 },
    /// A loopback round trip with a 1 KiB request and a short response.
    RoundTrip { wait: Wait },
    /// Sequential 1 MiB O_DIRECT reads.
    DirectReads,
    /// A loopback TCP stream with both sides busy-polling.
    Loopback,
    /// A one-way cross-shard message (half of a call's round trip) with both shards busy-polling.
    Hop,
    /// A third-party producer with default settings, at maximum throughput.
    Client { client: Client, on: On },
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
    Own { start: Own, load: Workload },
    /// A third-party producer on a broker started for this scenario only.
    OwnClient { start: Own, client: Client },
}

impl Work {
    /// Returns the workload, if the scenario uses the built-in load generator.
    pub(crate) fn load(&self) -> Option<&Workload> {
        match self {
            Work::Load(load)
            | Work::Discard(load)
            | Work::Kafka(load)
            | Work::Spinning(load)
            | Work::Own { load, .. } => Some(load),
            _ => None,
        }
    }

    fn load_mut(&mut self) -> Option<&mut Workload> {
        match self {
            Work::Load(load)
            | Work::Discard(load)
            | Work::Kafka(load)
            | Work::Spinning(load)
            | Work::Own { load, .. } => Some(load),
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
pub(crate) enum On {
    Broker,
    Discard,
    Kafka,
}

/// The broker's core or the client's core.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Core {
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
pub(crate) struct Own {
    pub(crate) shards: usize,
    pub(crate) on: Core,
    pub(crate) poll: &'static str,
    pub(crate) flags: &'static [&'static str],
}

/// The load parameters that a scenario defines.
#[derive(Clone, Debug)]
pub(crate) struct Workload {
    pub(crate) partitions: usize,
    pub(crate) acks: i16,
    pub(crate) shape: Shape,
    pub(crate) connections: usize,
    pub(crate) pace: Pace,
    pub(crate) wait: Wait,
    pub(crate) tail_readers: usize,
    pub(crate) configs: &'static [(&'static str, &'static str)],
    pub(crate) beside: Beside,
    /// Duration as a multiple of the standard scenario duration.
    pub(crate) times_as_long: u32,
}

/// Consumer load that runs concurrently with the producers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Beside {
    Nothing,
    /// A consumer repeatedly reads a separate topic of `mib` MiB from the start, as fast as possible.
    Backfill {
        mib: u64,
        /// The data exceeds the broker's cache and must be read from disk. The scenario fails if it is not.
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
            shape: Shape {
                value_bytes: 1024,
                key_bytes: 0,
                records: 1,
                batches: 1,
            },
            connections: 1,
            pace: Pace::Closed { depth: 1 },
            wait: Wait::Spin,
            tail_readers: 0,
            configs: &[],
            beside: Beside::Nothing,
            times_as_long: 1,
        }
    }

    /// Returns an open-loop workload of `rate` requests per second over 16 connections.
    pub(crate) fn at(rate: u64) -> Self {
        Self {
            connections: 16,
            pace: Pace::Open { rate },
            ..Self::plain()
        }
    }

    /// Returns whether the workload has a consumer.
    pub(crate) fn reads(&self) -> bool {
        self.tail_readers > 0 || self.beside != Beside::Nothing
    }

    /// Returns whether retention should delete segments during the workload.
    pub(crate) fn is_deleted_from(&self) -> bool {
        self.configs
            .iter()
            .any(|(key, _)| *key == "retention.bytes")
    }

    /// Returns the failures that an acknowledged write survives, as text for the report.
    pub(crate) fn survives(&self, kind: Kind) -> &'static str {
        let has = |key: &str| self.configs.iter().any(|(name, _)| *name == key);
        match (kind, self.acks) {
            (_, 0) => "nothing is acknowledged",
            (Kind::Other, _) => "depends on the broker's configuration",
            (Kind::Kafka, _) if has("flush.messages") => "power loss",
            (Kind::Kafka, _) => "kill -9, not power loss",
            (Kind::Tailwater, -1) if !has("write.caching") => "power loss",
            (Kind::Tailwater, _) => "kill -9, not power loss",
        }
    }
}
