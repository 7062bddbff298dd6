//! The scenarios that `compare` measures in each round.

use super::Side;
use crate::frames::RequestShape;
use crate::load::LoadMode;
use crate::poller::WaitMode;
use crate::suite::{
    BackgroundLoad, Client, ClientTarget, CpuRole, DedicatedBroker, ROLLING, ScenarioKind, Workload,
};

const POWER: &str = "power loss";
const KILL: &str = "kill -9, not power loss";
const NOTHING: &str = "n/a (nothing is stored)";
const CACHING: &[(&str, &str)] = &[("write.caching", "true")];
const FLUSHED: &[(&str, &str)] = &[("flush.messages", "1")];
const OLD_MIB: u64 = 256;
/// A backfill (a consumer rereading old data) whose topic fits entirely in the broker's memory.
const IN_MEMORY: BackgroundLoad = BackgroundLoad::Backfill {
    mib: OLD_MIB,
    from_disk: false,
};
const ON_DISK: BackgroundLoad = BackgroundLoad::Backfill {
    mib: OLD_MIB,
    from_disk: true,
};
/// A broker with too little memory to cache the old data that a backfill reads: an eighth of its memory is for disk
/// reads and three eighths for recently written records.
const SMALL: DedicatedBroker = DedicatedBroker {
    shards: 1,
    on: CpuRole::Broker,
    poll: "park",
    flags: &["--memory", "64MiB"],
};

/// Returns all compared scenarios, in the order they run in a round. `flushed_rate` is the highest rate that Kafka
/// sustains with `flush.messages=1`.
pub(crate) fn sides(flushed_rate: u64) -> Vec<Side> {
    [
        latencies(),
        at_flushed_rate(flushed_rate),
        throughputs(),
        clients(),
        reads(),
        interferences(),
    ]
    .into_iter()
    .flatten()
    .collect()
}

fn side(
    name: &'static str,
    title: &'static str,
    survives: &'static str,
    work: ScenarioKind,
) -> Side {
    Side {
        name,
        title,
        survives,
        work,
    }
}

fn plain() -> Workload {
    Workload::plain()
}

fn cached() -> Workload {
    Workload {
        configs: CACHING,
        tail_readers: 1,
        ..plain()
    }
}

fn unbatched() -> Workload {
    Workload {
        connections: 64,
        partitions: 16,
        ..plain()
    }
}

fn batched() -> Workload {
    Workload {
        connections: 4,
        mode: LoadMode::Closed { depth: 5 },
        partitions: 16,
        shape: RequestShape {
            records: 64,
            ..plain().shape
        },
        ..plain()
    }
}

fn steady() -> Workload {
    Workload {
        shape: RequestShape {
            records: 20,
            ..plain().shape
        },
        partitions: 4,
        ..Workload::at(2000)
    }
}

fn flushed(workload: Workload) -> Workload {
    Workload {
        configs: FLUSHED,
        ..workload
    }
}

/// Returns the latency scenarios, in a closed loop and at fixed rates.
fn latencies() -> Vec<Side> {
    vec![
        side(
            "raw",
            "4 KiB O_DIRECT write + fdatasync on the broker's core, client core busy-polling",
            POWER,
            ScenarioKind::RawDisk {
                on: CpuRole::Broker,
            },
        ),
        side(
            "durable",
            "acks=all, closed loop",
            POWER,
            ScenarioKind::Load(plain()),
        ),
        side(
            "durable-spin",
            "acks=all, closed loop, broker busy-polls",
            POWER,
            ScenarioKind::Spinning(plain()),
        ),
        side(
            "tcp-spin",
            "TCP round trip, busy-polling",
            NOTHING,
            ScenarioKind::RoundTrip {
                wait: WaitMode::Spin,
            },
        ),
        side(
            "cached-spin",
            "write.caching, --staging-dir /dev/shm, closed loop, spin, one consumer",
            KILL,
            ScenarioKind::Spinning(cached()),
        ),
        side(
            "kafka",
            "Kafka, closed loop, one consumer",
            KILL,
            ScenarioKind::Kafka(Workload {
                tail_readers: 1,
                ..plain()
            }),
        ),
        side(
            "at-5000",
            "acks=all, 5,000/s",
            POWER,
            ScenarioKind::Load(Workload::at(5000)),
        ),
        side(
            "raw-5000",
            "group commit with O_DIRECT write + fdatasync, 5,000/s",
            POWER,
            ScenarioKind::RawDiskAt { rate: 5000 },
        ),
        side(
            "kafka-5000",
            "Kafka, 5,000/s",
            KILL,
            ScenarioKind::Kafka(Workload::at(5000)),
        ),
    ]
}

/// Returns a workload at `rate` with `flush.messages=1`.
pub(crate) fn flushed_at(rate: u64) -> Workload {
    flushed(Workload::at(rate))
}

fn at_flushed_rate(rate: u64) -> Vec<Side> {
    vec![
        side(
            "at-flushed-rate",
            "acks=all, at the max rate of Kafka with flush.messages=1",
            POWER,
            ScenarioKind::Load(Workload::at(rate)),
        ),
        side(
            "kafka-flush",
            "Kafka, flush.messages=1, at its max rate",
            POWER,
            ScenarioKind::Kafka(flushed_at(rate)),
        ),
    ]
}

/// Returns the maximum-throughput scenarios.
fn throughputs() -> Vec<Side> {
    vec![
        side(
            "clients-64",
            "64 clients, unbatched",
            POWER,
            ScenarioKind::Load(unbatched()),
        ),
        side(
            "kafka-64",
            "Kafka, 64 clients, unbatched",
            KILL,
            ScenarioKind::Kafka(unbatched()),
        ),
        side(
            "kafka-flush-64",
            "Kafka, flush.messages=1, 64 clients",
            POWER,
            ScenarioKind::Kafka(flushed(unbatched())),
        ),
        side(
            "batched",
            "64 records per batch",
            POWER,
            ScenarioKind::Load(batched()),
        ),
        side(
            "discard-batched",
            "discard, 64 records per batch",
            NOTHING,
            ScenarioKind::Discard(batched()),
        ),
        side(
            "kafka-batched",
            "Kafka, 64 records per batch",
            KILL,
            ScenarioKind::Kafka(batched()),
        ),
    ]
}

/// Returns the scenarios with third-party producers.
fn clients() -> Vec<Side> {
    let row = |name, title, survives, client, on| {
        side(name, title, survives, ScenarioKind::Client { client, on })
    };
    let (rdkafka, java) = (Client::Librdkafka, Client::Java);
    vec![
        row(
            "librdkafka",
            "librdkafka",
            POWER,
            rdkafka,
            ClientTarget::Broker,
        ),
        row(
            "librdkafka-discard",
            "librdkafka on discard",
            NOTHING,
            rdkafka,
            ClientTarget::Discard,
        ),
        row(
            "librdkafka-kafka",
            "librdkafka on Kafka",
            KILL,
            rdkafka,
            ClientTarget::Kafka,
        ),
        row("java", "the Java client", POWER, java, ClientTarget::Broker),
        row(
            "java-discard",
            "the Java client on discard",
            NOTHING,
            java,
            ClientTarget::Discard,
        ),
        row(
            "java-kafka",
            "the Java client on Kafka",
            KILL,
            java,
            ClientTarget::Kafka,
        ),
    ]
}

/// Returns the consumer scenarios, from memory and from disk.
fn reads() -> Vec<Side> {
    let alone = |background| Workload {
        connections: 0,
        background,
        ..plain()
    };
    vec![
        side(
            "reader",
            "one consumer reading 256 MiB from memory",
            NOTHING,
            ScenarioKind::Load(alone(IN_MEMORY)),
        ),
        side(
            "loopback",
            "loopback TCP stream, both sides busy-poll",
            NOTHING,
            ScenarioKind::Loopback,
        ),
        side(
            "cold-reader",
            "one consumer reading 256 MiB from the disk, --memory 64MiB",
            NOTHING,
            ScenarioKind::DedicatedBroker {
                start: SMALL,
                load: alone(ON_DISK),
            },
        ),
        side(
            "direct-reads",
            "O_DIRECT reads of 1 MiB",
            NOTHING,
            ScenarioKind::DirectReads,
        ),
    ]
}

/// Returns the scenarios for interference between workloads, cross-shard latency and startup.
fn interferences() -> Vec<Side> {
    vec![
        side(
            "partitions-1",
            "1 partition, 2,000/s",
            POWER,
            ScenarioKind::Load(Workload::at(2000)),
        ),
        side(
            "partitions-1000",
            "1000 partitions, 2,000/s",
            POWER,
            ScenarioKind::Load(Workload {
                partitions: 1000,
                ..Workload::at(2000)
            }),
        ),
        side(
            "no-backfill",
            "2,000/s, --memory 64MiB",
            POWER,
            ScenarioKind::DedicatedBroker {
                start: SMALL,
                load: Workload::at(2000),
            },
        ),
        side(
            "backfill",
            "2,000/s with a consumer reading 256 MiB from the disk, --memory 64MiB",
            POWER,
            ScenarioKind::DedicatedBroker {
                start: SMALL,
                load: Workload {
                    background: ON_DISK,
                    ..Workload::at(2000)
                },
            },
        ),
        side(
            "hop",
            "cross-shard call, one way, busy-polling",
            NOTHING,
            ScenarioKind::Hop,
        ),
        side(
            "quiet",
            "40 MB/s, large segments",
            POWER,
            ScenarioKind::Load(steady()),
        ),
        side(
            "rolling",
            "40 MB/s, segments of 16 MiB, retention of 16 MiB per partition",
            POWER,
            ScenarioKind::Load(Workload {
                configs: ROLLING,
                duration_factor: 3,
                ..steady()
            }),
        ),
        side(
            "start",
            "exec to first response",
            NOTHING,
            ScenarioKind::Start,
        ),
    ]
}
