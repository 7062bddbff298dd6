//! The tuning knobs, their values and the loads measured at each value.

use tailwater_shards::Engine;

use crate::frames::RequestShape;
use crate::load::LoadMode;
use crate::suite::{BackgroundLoad, Client, CpuRole, DedicatedBroker, ScenarioKind, Workload};

/// A broker or client setting to sweep.
pub(crate) struct Knob {
    /// Used in file names: only letters and dashes.
    pub(crate) name: &'static str,
    pub(crate) title: &'static str,
    pub(crate) positions: Vec<KnobValue>,
}

/// One value of a knob.
pub(crate) struct KnobValue {
    pub(crate) label: &'static str,
    /// The loads to measure, the same for every value of the knob. Each is a series in the chart.
    pub(crate) loads: Vec<Measured>,
}

/// A load and the metric to chart for it.
pub(crate) struct Measured {
    pub(crate) load: &'static str,
    pub(crate) work: ScenarioKind,
    pub(crate) draws: ChartMetric,
    pub(crate) survives: &'static str,
}

/// The metric that a chart shows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ChartMetric {
    /// p50 and p99 latency.
    Latency,
    /// The named scalar metric.
    Scalar(&'static str),
}

impl ChartMetric {
    /// Returns the unit for the chart's title.
    pub(crate) fn unit(self) -> &'static str {
        match self {
            ChartMetric::Latency => "us",
            ChartMetric::Scalar(name) => name,
        }
    }
}

const POWER: &str = "power loss";
const KILL: &str = "kill -9, not power loss";
const NOTHING: &str = "n/a (nothing is stored)";
const CACHING: &[(&str, &str)] = &[("write.caching", "true")];
const RECORDS: ChartMetric = ChartMetric::Scalar("records/s");

/// Returns all knobs for a broker that has `cpus` CPUs.
pub(crate) fn knobs(cpus: usize) -> Vec<Knob> {
    vec![
        shards(cpus),
        shard_direct(),
        core(),
        poll(),
        spin_us(),
        engine(),
        batch(),
        in_flight(),
        commit_size(),
        commits_in_flight(),
        staging(),
        memory(),
        wal_size(),
    ]
}

const DEFAULT: DedicatedBroker = DedicatedBroker {
    shards: 1,
    on: CpuRole::Broker,
    poll: "park",
    flags: &[],
};

fn own(flags: &'static [&'static str]) -> DedicatedBroker {
    DedicatedBroker { flags, ..DEFAULT }
}

fn on(start: DedicatedBroker, load: &'static str, workload: Workload) -> Measured {
    let survives = if workload.configs == CACHING {
        KILL
    } else {
        POWER
    };
    Measured {
        load,
        work: ScenarioKind::DedicatedBroker {
            start,
            load: workload,
        },
        draws: ChartMetric::Latency,
        survives,
    }
}

/// Builds a maximum-throughput load, charted in records per second.
fn at_full_speed(start: DedicatedBroker, load: &'static str, workload: Workload) -> Measured {
    Measured {
        draws: RECORDS,
        ..on(start, load, workload)
    }
}

fn durable() -> Workload {
    Workload::plain()
}

fn cached() -> Workload {
    Workload {
        configs: CACHING,
        ..Workload::plain()
    }
}

fn many() -> Workload {
    Workload {
        connections: 64,
        partitions: 16,
        ..Workload::plain()
    }
}

const BATCHED: &str = "4 connections, 5 in flight";

fn batched(records: usize) -> Workload {
    Workload {
        connections: 4,
        partitions: 16,
        mode: LoadMode::Closed { depth: 5 },
        shape: RequestShape {
            records,
            ..Workload::plain().shape
        },
        ..Workload::plain()
    }
}

/// Sweeps the powers of two up to the number of CPUs, and at least up to four.
fn shards(cpus: usize) -> Knob {
    const LABELS: [&str; 7] = ["1", "2", "4", "8", "16", "32", "64"];
    let counts = LABELS.into_iter().zip((0..).map(|power| 1_usize << power));
    // Every shard needs a partition.
    let workload = || Workload {
        partitions: many().partitions.max(cpus),
        ..many()
    };
    let position = |(label, shards)| KnobValue {
        label,
        loads: vec![at_full_speed(
            DedicatedBroker { shards, ..DEFAULT },
            "64 connections, unbatched",
            workload(),
        )],
    };
    Knob {
        name: "shards",
        title: "--shards, on the cores of --broker-cpus",
        positions: counts
            .filter(|(_, shards)| *shards <= cpus.max(4))
            .map(position)
            .collect(),
    }
}

fn shard_direct() -> Knob {
    let position = |label, flags| KnobValue {
        label,
        loads: vec![Measured {
            load: "librdkafka, two shards",
            work: ScenarioKind::DedicatedBrokerClient {
                start: DedicatedBroker {
                    shards: 2,
                    ..own(flags)
                },
                client: Client::Librdkafka,
            },
            draws: RECORDS,
            survives: POWER,
        }],
    };
    let direct: &[&str] = &["--shard-direct", "--shard-port-base", "0"];
    Knob {
        name: "shard-direct",
        title: "--shard-direct",
        positions: vec![position("off", &[]), position("on", direct)],
    }
}

fn core() -> Knob {
    let position = |label, on_core| KnobValue {
        label,
        loads: vec![on(
            DedicatedBroker {
                on: on_core,
                ..DEFAULT
            },
            "durable, closed loop",
            durable(),
        )],
    };
    Knob {
        name: "core",
        title: "the broker's core (the page header shows which core handles disk interrupts)",
        positions: vec![
            position("--broker-cpus", CpuRole::Broker),
            position("the client's core", CpuRole::Client),
        ],
    }
}

fn polling(label: &'static str, poll: &'static str) -> KnobValue {
    let start = DedicatedBroker { poll, ..DEFAULT };
    KnobValue {
        label,
        loads: vec![
            on(start.clone(), "durable, closed loop", durable()),
            on(start, "write.caching, closed loop", cached()),
        ],
    }
}

fn poll() -> Knob {
    Knob {
        name: "poll",
        title: "--poll",
        positions: vec![
            polling("park", "park"),
            polling("adaptive", "adaptive"),
            polling("spin", "spin"),
        ],
    }
}

fn spin_us() -> Knob {
    let position = |label, flags| {
        let start = DedicatedBroker {
            poll: "adaptive",
            ..own(flags)
        };
        let slow = Workload {
            configs: CACHING,
            ..Workload::at(2000)
        };
        let fast = Workload {
            configs: CACHING,
            ..Workload::at(10_000)
        };
        KnobValue {
            label,
            loads: vec![
                on(start.clone(), "write.caching, 2,000/s", slow),
                on(start, "write.caching, 10,000/s", fast),
            ],
        }
    };
    Knob {
        name: "spin-us",
        title: "--spin-us, with --poll adaptive",
        positions: vec![
            position("5", &["--spin-us", "5"]),
            position("20", &["--spin-us", "20"]),
            position("50", &["--spin-us", "50"]),
            position("150", &["--spin-us", "150"]),
            position("500", &["--spin-us", "500"]),
        ],
    }
}

fn engine() -> Knob {
    const GLOMMIO: &str = Engine::Glommio.name();
    const URING: &str = Engine::Uring.name();
    const EPOLL: &str = Engine::Epoll.name();
    let position = |label, flags| KnobValue {
        label,
        loads: vec![
            on(own(flags), "durable, closed loop", durable()),
            on(own(flags), "write.caching, closed loop", cached()),
        ],
    };
    Knob {
        name: "engine",
        title: "--engine",
        positions: vec![
            position(GLOMMIO, &["--engine", GLOMMIO]),
            position(URING, &["--engine", URING]),
            position(EPOLL, &["--engine", EPOLL]),
        ],
    }
}

/// Sweeps the client's batch size. The broker writes whatever has arrived, up to 512 KiB, so the client's batches
/// determine the size of a WAL batch.
fn batch() -> Knob {
    let position = |label, records| KnobValue {
        label,
        loads: vec![at_full_speed(DEFAULT, BATCHED, batched(records))],
    };
    Knob {
        name: "batch",
        title: "records of 1 KiB per client batch, which sets the WAL batch size",
        positions: vec![
            position("1", 1),
            position("4", 4),
            position("16", 16),
            position("64", 64),
            position("256", 256),
        ],
    }
}

/// Sweeps the client's requests in flight, which determine how many requests share a WAL batch.
fn in_flight() -> Knob {
    let position = |label, depth| KnobValue {
        label,
        loads: vec![at_full_speed(
            DEFAULT,
            "16 connections, unbatched",
            Workload {
                connections: 16,
                partitions: 16,
                mode: LoadMode::Closed { depth },
                ..Workload::plain()
            },
        )],
    };
    Knob {
        name: "in-flight",
        title: "requests in flight on each of 16 connections, which share WAL batches",
        positions: vec![
            position("1", 1),
            position("2", 2),
            position("5", 5),
            position("20", 20),
        ],
    }
}

fn commit_size() -> Knob {
    let position = |label, flags| KnobValue {
        label,
        loads: vec![at_full_speed(own(flags), BATCHED, batched(64))],
    };
    Knob {
        name: "wal-batch-size",
        title: "--wal-batch-size, with 64 records of 1 KiB in a batch",
        positions: vec![
            position("64KiB", &["--wal-batch-size", "64KiB"]),
            position("256KiB", &["--wal-batch-size", "256KiB"]),
            position("512KiB", &["--wal-batch-size", "512KiB"]),
        ],
    }
}

fn commits_in_flight() -> Knob {
    let position = |label, flags| KnobValue {
        label,
        loads: vec![
            at_full_speed(own(flags), "64 connections, unbatched", many()),
            at_full_speed(own(flags), BATCHED, batched(16)),
        ],
    };
    Knob {
        name: "wal-max-in-flight",
        title: "--wal-max-in-flight",
        positions: vec![
            position("1", &["--wal-max-in-flight", "1"]),
            position("2", &["--wal-max-in-flight", "2"]),
            position("4", &["--wal-max-in-flight", "4"]),
        ],
    }
}

fn staging() -> Knob {
    let position = |label, flags| KnobValue {
        label,
        loads: vec![on(own(flags), "write.caching, closed loop", cached())],
    };
    Knob {
        name: "staging-dir",
        title: "--staging-dir",
        positions: vec![
            position("none", &["--staging-dir", "none"]),
            position("/dev/shm", &["--staging-dir", "/dev/shm"]),
        ],
    }
}

fn memory() -> Knob {
    let position = |label, flags| KnobValue {
        label,
        loads: vec![Measured {
            load: "one consumer reading 256 MiB, repeatedly",
            work: ScenarioKind::DedicatedBroker {
                start: own(flags),
                load: Workload {
                    connections: 0,
                    background: BackgroundLoad::Backfill {
                        mib: 256,
                        from_disk: false,
                    },
                    ..Workload::plain()
                },
            },
            draws: ChartMetric::Scalar("read MB/s"),
            survives: NOTHING,
        }],
    };
    Knob {
        name: "memory",
        title: "--memory: 9/32 of it is the tail cache",
        positions: vec![
            position("64MiB", &["--memory", "64MiB"]),
            position("256MiB", &["--memory", "256MiB"]),
            position("512MiB", &["--memory", "512MiB"]),
            position("1GiB", &["--memory", "1GiB"]),
        ],
    }
}

fn wal_size() -> Knob {
    let position = |label, flags| {
        let workload = Workload {
            partitions: 4,
            duration_factor: 3,
            shape: RequestShape {
                records: 20,
                ..Workload::plain().shape
            },
            ..Workload::at(2000)
        };
        KnobValue {
            label,
            loads: vec![on(own(flags), "40 MB/s", workload)],
        }
    };
    Knob {
        name: "wal-size",
        title: "--wal-size",
        positions: vec![
            position("32MiB", &["--wal-size", "32MiB"]),
            position("64MiB", &["--wal-size", "64MiB"]),
            position("256MiB", &["--wal-size", "256MiB"]),
            position("1GiB", &["--wal-size", "1GiB"]),
        ],
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_knob_runs_the_same_loads_at_each_value() {
        for knob in knobs(8) {
            let is_plain = |c: char| c.is_ascii_lowercase() || c == '-';
            assert!(knob.name.chars().all(is_plain), "{}", knob.name);
            assert!(knob.positions.len() >= 2, "{}", knob.name);
            let first = &knob.positions[0].loads;
            for position in &knob.positions {
                let pairs = position.loads.iter().zip(first);
                assert_eq!(position.loads.len(), first.len(), "{}", knob.name);
                for (load, as_first) in pairs {
                    assert_eq!(load.load, as_first.load);
                    assert_eq!(
                        load.draws, first[0].draws,
                        "all loads of a knob must chart the same metric"
                    );
                }
            }
        }
    }
}
