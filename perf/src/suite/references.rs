//! Baseline scenarios: raw disk, loopback and Redis.

use super::rows::{NOTHING, POWER};
use super::{CpuRole, Scenario, ScenarioKind, SuiteSize};
use crate::poller::WaitMode;

fn reference(id: &str, title: &str, survives: &'static str, work: ScenarioKind) -> Scenario {
    Scenario {
        id: format!("reference-{id}"),
        suite: "reference",
        title: title.to_owned(),
        survives,
        work,
    }
}

/// Returns the raw disk scenarios.
pub(super) fn disk(size: SuiteSize) -> Vec<Scenario> {
    let row = reference;
    let mut rows = vec![
        row(
            "raw-disk",
            "raw disk: 4 KiB O_DIRECT + fdatasync, a blocking thread on the broker's core, client's core busy-polling",
            POWER,
            ScenarioKind::RawDisk {
                on: CpuRole::Broker,
            },
        ),
        row(
            "engine-disk-park",
            "raw disk: durable 4 KiB write through the I/O engine alone, blocking",
            POWER,
            ScenarioKind::EngineDisk {
                wait: WaitMode::Park,
            },
        ),
        row(
            "engine-disk-spin",
            "raw disk: durable 4 KiB write through the I/O engine alone, busy-polling",
            POWER,
            ScenarioKind::EngineDisk {
                wait: WaitMode::Spin,
            },
        ),
        row(
            "raw-disk-5000",
            "raw disk: group commit of 5,000 records/s, O_DIRECT write + fdatasync, client's core busy-polling",
            POWER,
            ScenarioKind::RawDiskAt { rate: 5000 },
        ),
        row(
            "direct-reads",
            "raw disk: sequential 1 MiB O_DIRECT reads",
            NOTHING,
            ScenarioKind::DirectReads,
        ),
    ];
    if size == SuiteSize::Quick {
        rows.push(row(
            "raw-disk-client-core",
            "raw disk on the client's core",
            POWER,
            ScenarioKind::RawDisk {
                on: CpuRole::Client,
            },
        ));
    }
    rows
}

/// Returns the loopback and Redis scenarios.
pub(super) fn others() -> Vec<Scenario> {
    let row = reference;
    vec![
        row(
            "tcp-spin",
            "TCP round trip, 1 KiB, both sides busy-poll",
            NOTHING,
            ScenarioKind::RoundTrip {
                wait: WaitMode::Spin,
            },
        ),
        row(
            "tcp-park",
            "TCP round trip, 1 KiB, both sides block",
            NOTHING,
            ScenarioKind::RoundTrip {
                wait: WaitMode::Park,
            },
        ),
        row(
            "loopback",
            "loopback TCP stream, both sides busy-poll",
            NOTHING,
            ScenarioKind::Loopback,
        ),
        row(
            "redis",
            "Redis, appendfsync always, one client",
            POWER,
            ScenarioKind::Redis,
        ),
    ]
}
