//! The list of scenarios.

use super::references;
use super::{
    BackgroundLoad, BrokerKind, CpuLayout, CpuRole, DedicatedBroker, ROLLING, STAGED, Scenario,
    ScenarioKind, SuiteSize, Workload,
};
use crate::frames::RequestShape;
use crate::load::LoadMode;
use crate::poller::WaitMode;

/// Durability label for writes that are fsynced before they are acknowledged.
pub(super) const POWER: &str = "power loss";
pub(super) const NOTHING: &str = "n/a (nothing is stored)";

/// Returns all scenarios in the order they run in a round. Those that start their own broker are included only if
/// `starts_broker` is set.
pub(crate) fn rows(size: SuiteSize, kind: BrokerKind, starts_broker: bool) -> Vec<Scenario> {
    let mut rows = references::disk(size);
    rows.extend(references::others());
    let mut load = |suite: &'static str, id: &str, title: &str, work: Workload| {
        let survives = work.survives(kind);
        rows.push(Scenario {
            id: format!("{suite}-{id}"),
            suite,
            title: title.to_owned(),
            survives,
            work: ScenarioKind::Load(work),
        });
    };
    latency(size, kind, &mut load);
    shapes(&mut load);
    readers(size, &mut load);
    rolls(size, &mut load);
    for rate in rates(size) {
        load(
            "rate",
            &format!("{rate:06}"),
            &format!("{rate}/s over 16 connections"),
            Workload::at(*rate),
        );
    }
    let discarded = |id: &str, title: &str, work: Workload| Scenario {
        id: format!("reference-{id}"),
        suite: "reference",
        title: title.to_owned(),
        survives: NOTHING,
        work: ScenarioKind::Discard(work),
    };
    rows.push(discarded(
        "discard",
        "discard: one client, closed loop",
        Workload::plain(),
    ));
    rows.push(discarded(
        "discard-batched",
        "discard: 4 connections, 5 in flight, 64 records per batch",
        batched(),
    ));
    rows.extend(kafka());
    if starts_broker && kind == BrokerKind::Tailwater {
        rows.extend(own(size));
    }
    rows
}

fn rates(size: SuiteSize) -> &'static [u64] {
    match size {
        SuiteSize::Quick => &[1000, 5000, 10_000, 20_000, 40_000],
        SuiteSize::Full => &[
            1000, 2000, 5000, 10_000, 20_000, 40_000, 60_000, 80_000, 120_000,
        ],
    }
}

fn batched() -> Workload {
    let shape = RequestShape {
        records: 64,
        ..Workload::plain().shape
    };
    Workload {
        connections: 4,
        mode: LoadMode::Closed { depth: 5 },
        partitions: 16,
        shape,
        ..Workload::plain()
    }
}

/// Returns the Kafka scenarios, with default settings and with `flush.messages=1` for equal durability.
fn kafka() -> Vec<Scenario> {
    let flushed: &[(&str, &str)] = &[("flush.messages", "1")];
    let with = |id: &str, title: &str, work: Workload| Scenario {
        id: format!("kafka-{id}"),
        suite: "kafka",
        title: format!("Apache Kafka, {title}"),
        survives: work.survives(BrokerKind::Kafka),
        work: ScenarioKind::Kafka(work),
    };
    vec![
        with("closed", "closed loop", Workload::plain()),
        with(
            "closed-flush",
            "closed loop, flush.messages=1",
            Workload {
                configs: flushed,
                ..Workload::plain()
            },
        ),
        with(
            "rate-1000",
            "1,000/s, one consumer",
            Workload {
                tail_readers: 1,
                ..Workload::at(1000)
            },
        ),
        with(
            "rate-1000-flush",
            "1,000/s, flush.messages=1",
            Workload {
                configs: flushed,
                ..Workload::at(1000)
            },
        ),
        with("rate-5000", "5,000/s", Workload::at(5000)),
    ]
}

type Add<'a> = &'a mut dyn FnMut(&'static str, &str, &str, Workload);

fn latency(size: SuiteSize, kind: BrokerKind, load: Add<'_>) {
    let plain = Workload::plain;
    let title = "acks=all, one client, closed loop";
    load("wait", "spin", title, plain());
    if size == SuiteSize::Quick {
        let sleeping = Workload {
            wait: WaitMode::Park,
            ..plain()
        };
        load(
            "wait",
            "park",
            &format!("{title}, blocking client"),
            sleeping,
        );
    }
    if kind == BrokerKind::Tailwater {
        let caching = &[("write.caching", "true")];
        load(
            "wait",
            "caching",
            "acks=all, write.caching, one client, closed loop",
            Workload {
                configs: caching,
                ..plain()
            },
        );
        load(
            "tail",
            "caching",
            "write.caching, 2,000/s, one consumer",
            Workload {
                configs: caching,
                tail_readers: 1,
                ..Workload::at(2000)
            },
        );
    }
    for (id, acks) in [("0", 0), ("1", 1), ("all", -1)] {
        load(
            "acks",
            id,
            &format!("acks={id}, 2,000/s, one consumer"),
            Workload {
                acks,
                tail_readers: 1,
                ..Workload::at(2000)
            },
        );
    }
}

fn shapes(load: Add<'_>) {
    let shape = Workload::plain().shape;
    for (id, value_bytes) in [("100B", 100), ("1KiB", 1024), ("16KiB", 16 << 10)] {
        let shape = RequestShape {
            value_bytes,
            ..shape
        };
        load(
            "size",
            id,
            &format!("records of {id}, 2,000/s"),
            Workload {
                shape,
                ..Workload::at(2000)
            },
        );
    }
    for partitions in [1, 100, 1000] {
        let title = format!("{partitions} partitions, 2,000/s");
        load(
            "partitions",
            &format!("{partitions:04}"),
            &title,
            Workload {
                partitions,
                ..Workload::at(2000)
            },
        );
    }
    for connections in [1, 16, 64, 256] {
        let title = format!("{connections} connections, closed loop, unbatched");
        let work = Workload {
            connections,
            partitions: 16,
            ..Workload::plain()
        };
        load("connections", &format!("{connections:03}"), &title, work);
    }
    load(
        "batched",
        "64",
        "4 connections, 5 in flight, 64 records per batch",
        batched(),
    );
    keys(load);
}

/// Adds scenarios that compare 32 keyed records in one batch with the small per-partition batches that key hashing
/// produces.
fn keys(load: Add<'_>) {
    let keyed = |records, batches| RequestShape {
        key_bytes: 16,
        records,
        batches,
        ..Workload::plain().shape
    };
    load(
        "keys",
        "one-batch",
        "32 keyed records in one batch, 500/s",
        Workload {
            partitions: 16,
            shape: keyed(32, 1),
            ..Workload::at(500)
        },
    );
    load(
        "keys",
        "small-batches",
        "32 keyed records in 16 batches, 500/s",
        Workload {
            partitions: 16,
            shape: keyed(2, 16),
            ..Workload::at(500)
        },
    );
}

fn readers(size: SuiteSize, load: Add<'_>) {
    let mib = if size == SuiteSize::Quick { 128 } else { 2048 };
    for tail_readers in [1, 8] {
        let title = format!("2,000/s, {tail_readers} long-polling consumers");
        load(
            "tail",
            &format!("{tail_readers}"),
            &title,
            Workload {
                tail_readers,
                ..Workload::at(2000)
            },
        );
    }
    load(
        "backfill",
        "without",
        "5,000/s, no consumer",
        Workload::at(5000),
    );
    let background = BackgroundLoad::Backfill {
        mib,
        from_disk: false,
    };
    let alone = Workload {
        connections: 0,
        background,
        ..Workload::plain()
    };
    let title = format!(
        "one consumer reading {mib} MiB repeatedly; from disk if that exceeds the broker's cache"
    );
    load("consume", "alone", &title, alone);
    load(
        "backfill",
        "beside",
        &format!("5,000/s with a consumer reading {mib} MiB of old data"),
        Workload {
            background,
            ..Workload::at(5000)
        },
    );
    let background = BackgroundLoad::Backlog { mib };
    load(
        "backlog",
        "drain",
        &format!("2,000/s while a backlog of {mib} MiB is drained"),
        Workload {
            background,
            ..Workload::at(2000)
        },
    );
}

/// Adds 40 MB/s scenarios in which segments roll, the WAL is recycled and retention deletes continuously.
fn rolls(size: SuiteSize, load: Add<'_>) {
    let shape = RequestShape {
        records: 20,
        ..Workload::plain().shape
    };
    let duration_factor = if size == SuiteSize::Quick { 4 } else { 10 };
    let quiet = Workload {
        shape,
        partitions: 4,
        ..Workload::at(2000)
    };
    load(
        "rolls",
        "large-segments",
        "2,000 batches of 20 KiB per second, default segment size",
        quiet.clone(),
    );
    let title = "the same load for longer, with 16 MiB segments and 16 MiB retention per partition";
    load(
        "rolls",
        "rolling",
        title,
        Workload {
            configs: ROLLING,
            duration_factor,
            ..quiet
        },
    );
}

/// Returns the scenarios that start their own broker.
fn own(size: SuiteSize) -> Vec<Scenario> {
    let row = |id: String, suite, title: String, work| Scenario {
        id: format!("{suite}-{id}"),
        suite,
        title,
        survives: POWER,
        work,
    };
    let mut rows = Vec::new();
    if size == SuiteSize::Quick {
        rows.extend(placement());
    }
    for shards in [1, 16] {
        let start = DedicatedBroker {
            shards,
            on: CpuRole::Broker,
            poll: "park",
            flags: &["--wal-size", "64MiB"],
        };
        let load = Workload {
            partitions: 64,
            tail_readers: 0,
            ..Workload::at(2000)
        };
        let title = format!("2,000/s to 64 partitions, {shards} shards on one device and one core");
        rows.push(row(
            format!("{shards:02}"),
            "shards",
            title,
            ScenarioKind::DedicatedBroker { start, load },
        ));
    }
    rows.push(row(
        "kill".to_owned(),
        "restart",
        "kill -9 under load to first response, ms".to_owned(),
        ScenarioKind::Restart,
    ));
    rows.extend(from_disk(size));
    if size == SuiteSize::Full {
        let start = DedicatedBroker {
            shards: 1,
            on: CpuRole::Broker,
            poll: "spin",
            flags: STAGED,
        };
        let load = Workload {
            configs: &[("write.caching", "true")],
            ..Workload::plain()
        };
        let mut spin = row(
            "caching-spin".to_owned(),
            "wait",
            "write.caching, --staging-dir /dev/shm, closed loop, broker busy-polls".to_owned(),
            ScenarioKind::DedicatedBroker { start, load },
        );
        spin.survives = "kill -9, not power loss";
        rows.push(spin);
    }
    rows
}

/// Returns scenarios with the broker on each core, with a busy-polling and a blocking client.
fn placement() -> Vec<Scenario> {
    let layouts = (0..4).map(|round| CpuLayout::of_round(SuiteSize::Full, true, round));
    let row = |layout: CpuLayout| {
        let start = DedicatedBroker {
            shards: 1,
            on: layout.on,
            poll: "park",
            flags: &[],
        };
        let row = Scenario {
            id: "placement-durable".to_owned(),
            suite: "placement",
            title: "acks=all, closed loop".to_owned(),
            survives: POWER,
            work: ScenarioKind::DedicatedBroker {
                start,
                load: Workload::plain(),
            },
        };
        row.at(layout)
    };
    layouts.map(row).collect()
}

/// Returns scenarios that read old data from disk, using a broker with little memory.
fn from_disk(size: SuiteSize) -> Vec<Scenario> {
    let mib = if size == SuiteSize::Quick { 256 } else { 1024 };
    let background = BackgroundLoad::Backfill {
        mib,
        from_disk: true,
    };
    let row = |suite, id: &str, title: String, survives, load| Scenario {
        id: format!("{suite}-{id}"),
        suite,
        title: format!("{title}, --memory 64MiB"),
        survives,
        work: ScenarioKind::DedicatedBroker {
            start: DedicatedBroker {
                shards: 1,
                on: CpuRole::Broker,
                poll: "park",
                flags: &["--memory", "64MiB"],
            },
            load,
        },
    };
    let alone = Workload {
        connections: 0,
        background,
        ..Workload::plain()
    };
    let producing = Workload {
        background,
        ..Workload::at(5000)
    };
    let title = format!("one consumer reading {mib} MiB from the disk");
    vec![
        row("consume", "cold", title, NOTHING, alone),
        row(
            "backfill",
            "without-small",
            "5,000/s, no consumer".to_owned(),
            POWER,
            Workload::at(5000),
        ),
        row(
            "backfill",
            "cold",
            format!("5,000/s with a consumer reading {mib} MiB from the disk"),
            POWER,
            producing,
        ),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scenarios_have_unique_ids_and_state_their_durability() {
        for (size, kind) in [
            (SuiteSize::Quick, BrokerKind::Tailwater),
            (SuiteSize::Full, BrokerKind::Kafka),
            (SuiteSize::Full, BrokerKind::Tailwater),
        ] {
            let rows = rows(size, kind, true);
            let mut ids: Vec<&str> = rows.iter().map(|row| row.id.as_str()).collect();
            assert!(
                ids.iter()
                    .all(|id| id.chars().all(|c| c.is_ascii_alphanumeric() || c == '-'))
            );
            assert!(rows.iter().all(|row| !row.survives.is_empty()));
            ids.sort_unstable();
            ids.dedup();
            assert_eq!(ids.len(), rows.len());
        }
    }

    #[test]
    fn durability_depends_on_broker_acks_and_topic_config() {
        let caching = Workload {
            configs: &[("write.caching", "true")],
            ..Workload::plain()
        };
        let unacknowledged = Workload {
            acks: 0,
            ..Workload::plain()
        };
        assert_eq!(
            Workload::plain().survives(BrokerKind::Tailwater),
            "power loss"
        );
        assert_eq!(
            caching.survives(BrokerKind::Tailwater),
            "kill -9, not power loss"
        );
        assert_eq!(
            Workload::plain().survives(BrokerKind::Kafka),
            "kill -9, not power loss"
        );
        assert_eq!(
            unacknowledged.survives(BrokerKind::Tailwater),
            "nothing is acknowledged"
        );
    }
}
