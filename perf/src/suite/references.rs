//! Baseline scenarios: raw disk, loopback and Redis.

use super::rows::{NOTHING, POWER};
use super::{Core, Extent, Row, Work};
use crate::poller::Wait;

fn reference(id: &str, title: &str, survives: &'static str, work: Work) -> Row {
    Row {
        id: format!("reference-{id}"),
        suite: "reference",
        title: title.to_owned(),
        survives,
        work,
    }
}

/// Returns the raw disk scenarios.
pub(super) fn disk(extent: Extent) -> Vec<Row> {
    let row = reference;
    let mut rows = vec![
        row(
            "raw-disk",
            "raw disk: 4 KiB O_DIRECT + fdatasync, a blocking thread on the broker's core, client's core busy-polling",
            POWER,
            Work::RawDisk { on: Core::Broker },
        ),
        row(
            "engine-disk-park",
            "raw disk: durable 4 KiB write through the I/O engine alone, blocking",
            POWER,
            Work::EngineDisk { wait: Wait::Park },
        ),
        row(
            "engine-disk-spin",
            "raw disk: durable 4 KiB write through the I/O engine alone, busy-polling",
            POWER,
            Work::EngineDisk { wait: Wait::Spin },
        ),
        row(
            "raw-disk-5000",
            "raw disk: group commit of 5,000 records/s, O_DIRECT write + fdatasync, client's core busy-polling",
            POWER,
            Work::RawDiskAt { rate: 5000 },
        ),
        row(
            "direct-reads",
            "raw disk: sequential 1 MiB O_DIRECT reads",
            NOTHING,
            Work::DirectReads,
        ),
    ];
    if extent == Extent::Quick {
        rows.push(row(
            "raw-disk-client-core",
            "raw disk on the client's core",
            POWER,
            Work::RawDisk { on: Core::Client },
        ));
    }
    rows
}

/// Returns the loopback and Redis scenarios.
pub(super) fn others() -> Vec<Row> {
    let row = reference;
    vec![
        row(
            "tcp-spin",
            "TCP round trip, 1 KiB, both sides busy-poll",
            NOTHING,
            Work::RoundTrip { wait: Wait::Spin },
        ),
        row(
            "tcp-park",
            "TCP round trip, 1 KiB, both sides block",
            NOTHING,
            Work::RoundTrip { wait: Wait::Park },
        ),
        row(
            "loopback",
            "loopback TCP stream, both sides busy-poll",
            NOTHING,
            Work::Loopback,
        ),
        row(
            "redis",
            "Redis, appendfsync always, one client",
            POWER,
            Work::Redis,
        ),
    ]
}
