//! The table of all benchmarks, which are called *scenarios*. To add one, add a row to its group,
//! next to the others of its section (the first part of its ID).
//!
//! [`table`] calls the functions of the chosen group, and each adds rows:
//!
//! - `t.load(id, traffic)` runs the load generator, and `t.row(id, function)` calls a function.
//! - A row measures Tailwater. `.beside(Kafka)` adds a system, and `.on(Host)` replaces it.
//! - `.target(metric(P99).over(id).at_most(2.0))` limits the ratio to another row's result.
//! - `.fresh()` starts new servers for every measurement.
//! - `t.defaults()` resets the template of the following rows, and returns it for changes.
//! - `t.sized(quick, full)` chooses a value by `--suite`.
//!
//! `Traffic::closed(connections, depth)` keeps `depth` requests in flight on each connection, and
//! `Traffic::open(connections, rate)` sends `rate` requests per second. Latencies are in
//! microseconds.
//!
//! The table is Rust and not a data file, so that the compiler checks each row.

mod bucket;
mod common;
mod disks;
mod services;

use anyhow::Result;
use rustix::process::Signal;
use tailwater_shards::Engine;

use super::ChartKind::{Bars, Curve, Headline};
use super::builder::Table;
use super::target::metric;
use super::{Group, Scenario, Workload, with_dependencies};
use crate::deployment::Deployment;
use crate::deployment::Placement::{Separate, Shared, Swapped};
use crate::deployment::System::{
    Baseline, Discard, Host, Kafka, KafkaFsync, Redis, Repeat, Tailwater, Uring,
};
use crate::load::WaitMode::{Park, Spin};
use crate::sample::*;
use crate::settings::Settings;
use crate::store::MetricKey;
use crate::workloads::clients::Client;
use crate::workloads::disturbance::Disturbance;
use crate::workloads::faults::NodeFault;
use crate::workloads::groups::Protocol;
use crate::workloads::through::{JavaLoad, NODE_CPU};
use crate::workloads::traffic::Background::{Backfill, Backlog, ColdBackfill};
use crate::workloads::traffic::Traffic;
use crate::workloads::*;

const ONE: Traffic = Traffic::closed(1, 1);
const CACHED: Traffic = ONE.cached();
const UNBATCHED: Traffic = Traffic::closed(64, 1).partitions(16);
const BATCHED: Traffic = Traffic::closed(4, 5).partitions(16).records(64);
const NO_PRODUCER: Traffic = Traffic::closed(0, 1);
const STEADY: Traffic = Traffic::open(16, 2000);
/// 40 MB/s.
const STREAM: Traffic = STEADY.partitions(4).records(20);
/// Too little memory to cache the old data that a backfill reads.
const SMALL_MEMORY: &str = "--memory=64MiB";
const SPINNING: &str = "--poll=spin --staging-dir=/dev/shm";
const STOPS: [(&str, Signal); 2] = [("sigterm", Signal::TERM), ("sigkill", Signal::KILL)];

/// Returns the scenarios of the group in `settings`.
pub(crate) fn table(settings: &Settings) -> Vec<Scenario> {
    let parts: &[fn(&mut Table<'_>)] = match settings.group {
        Group::Run => &[baselines, latency, shapes, reads, lifecycle, placements],
        Group::Compare => &[baselines, latency, shapes, reads, lifecycle, only_targets],
        Group::Workloads => &[common::one_node, common::three_nodes],
        Group::Targets => &[large_batches],
        Group::Queues => &[share_groups],
        Group::Disks => &[disks::local_disk, disks::cloud_volumes],
        Group::Summary => &[
            latency_knobs,
            throughput_knobs,
            only_overview,
            common::one_node,
            disks::local_disk,
            disks::cloud_volumes,
        ],
        Group::Cluster => &[three_nodes],
        Group::Parts => &[
            components,
            coordinators,
            bucket::tiered_storage,
            bucket::diskless_topics,
        ],
        Group::Tune => &[latency_knobs, throughput_knobs],
        Group::Tls => &[tls],
        Group::Through => &[java_clients],
        Group::Links => &[services::mirroring],
        Group::Services => &[services::registry_and_http],
        Group::Cdc => &[services::captures],
        Group::Gateways => &[services::protocol_gateways],
        Group::Analytics => &[services::sql_and_search, services::transforms_and_views],
    };

    let mut table = Table::new(settings);
    for part in parts {
        table.defaults();
        part(&mut table);
    }

    for row in &mut table.rows {
        if settings.baseline.is_some() && row.systems[0] == Tailwater {
            row.beside(Baseline);
        }
    }
    table.rows
}

fn baselines(t: &mut Table<'_>) {
    t.defaults().on(Host);
    t.row("disk/raw", |deployment| {
        host::raw_disk(deployment, deployment.broker_cpu)
    });
    t.row("disk/raw-client-cpu", |deployment| {
        host::raw_disk(deployment, deployment.client_cpus[0])
    });
    t.row("disk/raw-5000", |deployment| {
        host::group_commit(deployment, 5000)
    });
    t.row("disk/engine-park", |deployment| {
        host::engine_disk(deployment, Park)
    });
    t.row("disk/engine-spin", |deployment| {
        host::engine_disk(deployment, Spin)
    });
    t.row("disk/reads", host::direct_reads);
    t.row("disk/redis", host::redis_sets).on(Redis);
    t.row("tcp/spin", |deployment| host::round_trips(deployment, Spin));
    t.row("tcp/park", |deployment| host::round_trips(deployment, Park));
    t.row("tcp/stream", host::stream);
    t.row("cross-shard", host::cross_shard)
        .target(metric(P50).at_most(1.0));
}

fn latency(t: &mut Table<'_>) {
    let near_disk = |name| metric(name).over("disk/raw").at_most(1.3);
    t.load("one-client/durable", ONE)
        .beside(Kafka)
        .beside(KafkaFsync)
        .beside(Discard)
        .target(near_disk(P50))
        .target(near_disk(P99));
    t.load("one-client/durable-spin", ONE)
        .flags(SPINNING)
        .target(near_disk(P50))
        .target(near_disk(P99));
    t.load("one-client/cached", CACHED);
    t.load("one-client/cached-spin", CACHED).flags(SPINNING);
    t.load("one-client/consumer", ONE.consumers(1)).on(Kafka);
    let over_tcp = |name| metric(name).over("tcp/spin");
    let half_of_kafka = |name| metric(name).over("one-client/consumer").at_most(0.5);
    t.load("one-client/cached-spin-consumer", CACHED.consumers(1))
        .flags(SPINNING)
        .target(over_tcp(P50).at_most(1.5))
        .target(over_tcp(P99).at_most(2.0))
        .target(over_tcp(END_TO_END_P50).over_metric(P50).at_most(2.5))
        .target(over_tcp(END_TO_END_P99).over_metric(P99).at_most(4.0))
        .target(half_of_kafka(P50))
        .target(half_of_kafka(P99))
        .target(half_of_kafka(END_TO_END_P99));

    t.load("open-loop/1000", Traffic::open(16, 1000))
        .beside(KafkaFsync);
    t.load(
        "open-loop/1000-consumer",
        Traffic::open(16, 1000).consumers(1),
    )
    .beside(Kafka);
    t.load("open-loop/5000", Traffic::open(16, 5000))
        .target(metric(P999).over("disk/raw-5000").at_most(2.0))
        .target(metric(P999).over("disk/raw").at_most(2.0))
        .target(metric(P99).over_system(Kafka).at_most(1.0))
        .target(metric(P999).over_system(Kafka).at_most(1.0));
    t.row("open-loop/kafka-limit", traffic::sustained_rate)
        .on(KafkaFsync)
        .once();
    let limit = MetricKey::new("open-loop/kafka-limit", KafkaFsync, RECORD_RATE);
    t.add(
        "open-loop/at-kafka-limit",
        Workload::Derived(limit, traffic::at_rate),
    )
    .target(metric(P99).over_system(KafkaFsync).at_most(0.05))
    .target(metric(P999).over_system(KafkaFsync).at_most(0.05));

    let thousands: &[u64] = t.sized(&[1, 5, 10, 20, 40][..], &[1, 2, 5, 10, 20, 40, 60, 80, 120]);
    for rate in thousands.iter().map(|count| count * 1000) {
        t.load(format!("rate/{rate}"), Traffic::open(16, rate))
            .chart(Curve(&[P50, P99, P999]));
    }
    for (name, acks) in [("0", 0), ("1", 1), ("all", -1)] {
        t.load(format!("acks/{name}"), STEADY.acks(acks).consumers(1));
    }
}

fn shapes(t: &mut Table<'_>) {
    for bytes in [100, 1024, 16_384] {
        t.load(format!("size/{bytes}"), STEADY.bytes(bytes));
    }
    t.load("partitions/1", STEADY);
    t.load("partitions/100", STEADY.partitions(100));
    t.load("partitions/1000", STEADY.partitions(1000))
        .target(metric(P99).over("partitions/1").at_most(1.5));
    t.load("connections/1", ONE.partitions(16));
    t.load("connections/16", Traffic::closed(16, 1).partitions(16));
    t.load("connections/64", UNBATCHED)
        .target(metric(RECORD_RATE).at_least(100_000.0))
        .target(metric(RECORD_RATE).over_system(Kafka).at_least(2.0))
        .target(metric(RECORD_RATE).over_system(KafkaFsync).at_least(30.0));
    t.load("connections/256", Traffic::closed(256, 1).partitions(16));
    let keyed = Traffic::open(16, 500).partitions(16);
    t.load("keys/one-batch", keyed.keyed(1).records(32));
    t.load("keys/small-batches", keyed.keyed(16).records(2));

    t.defaults()
        .target(metric(RECORD_RATE).over_system(Discard).at_least(0.9))
        .target(metric(RECORD_CPU).over_system(Kafka).at_most(0.25));
    t.load("batched/generator", BATCHED);
    t.row("batched/librdkafka", |deployment| {
        Client::Librdkafka.measure(deployment)
    });
    t.row("batched/java", |deployment| {
        Client::Java.measure(deployment)
    });
}

fn reads(t: &mut Table<'_>) {
    let mib = t.sized(256, 2048);
    let cold = ColdBackfill(t.sized(256, 1024));
    t.load("tail/1", STEADY.consumers(1));
    t.load("tail/8", STEADY.consumers(8));
    t.load("tail/cached", STEADY.cached().consumers(1));
    t.load("consume/memory", NO_PRODUCER.during(Backfill(mib)))
        .target(metric(READ_RATE).over("tcp/stream").at_least(0.8));
    t.load("consume/cold", NO_PRODUCER.during(cold))
        .fresh()
        .flags(SMALL_MEMORY)
        .target(metric(READ_RATE).over("disk/reads").at_least(0.8));
    t.load("backlog", STEADY.during(Backlog(t.sized(128, 2048))));
    let fast = Traffic::open(16, 5000);
    t.load("backfill/without", fast);
    t.load("backfill/memory", fast.during(Backfill(mib)));

    t.defaults().fresh().flags(SMALL_MEMORY);
    t.load("backfill/small-5000", fast);
    t.load("backfill/cold-5000", fast.during(cold));
    t.load("backfill/small-2000", STEADY);
    t.load("backfill/cold-2000", STEADY.during(cold))
        .target(metric(P99).over("backfill/small-2000").at_most(1.2));
}

fn lifecycle(t: &mut Table<'_>) {
    let rolling = STREAM.configs(&[
        ("segment.bytes", "16777216"),
        ("retention.bytes", "16777216"),
    ]);
    t.load("rolls/without", STREAM);
    t.load("rolls/rolling", rolling.longer(t.sized(4, 10)))
        .target(metric(P99).over("rolls/without").at_most(1.2));

    // One shard can carry this load, so more shards must not make it more expensive. The brokers
    // are not fresh, because preparing 32 WALs after startup would count as CPU time of the load.
    let keyed = Traffic::open(4, 500).parked().partitions(32).keyed(32);
    t.load("shards/keyed-1", keyed).placement(Shared);
    t.load("shards/keyed-32", keyed)
        .placement(Shared)
        .shards(32)
        .target(metric(RECORD_CPU).over("shards/keyed-1").at_most(1.5));

    t.defaults().fresh();
    for shards in [1, 16] {
        t.load(format!("shards/{shards}"), STEADY.partitions(64))
            .shards(shards)
            .flags("--wal-size=64MiB");
    }
    t.row("start", startup::empty)
        .target(metric(ELAPSED).at_most(20.0))
        .target(metric(RESIDENT).at_most(20.0));
    t.row("restart", startup::after_kill_under_load);
}

/// Repeats one scenario, or in the full suite all of them, with swapped CPUs and with clients that
/// sleep.
fn placements(t: &mut Table<'_>) {
    t.load("placement/durable", ONE).fresh();

    // The quick suite repeats only the row that was just added, and the full suite all rows.
    let first_repeated = t.sized(t.rows.len() - 1, 0);
    let originals = t.rows[first_repeated..].to_vec();
    for (name, placement, wait) in [
        ("parked", Separate, Park),
        ("swapped", Swapped, Spin),
        ("swapped-parked", Swapped, Park),
    ] {
        for mut row in originals.iter().cloned() {
            // Only the load generator can be told to sleep, so other rows have no parked variant.
            match &mut row.workload {
                Workload::Traffic(traffic) => traffic.wait = wait,
                _ if wait == Park => continue,
                _ => {}
            }
            row.id = t.sized(format!("{}-{name}", row.id), format!("{name}-{}", row.id));
            row.placement(placement).targets.clear();
            t.rows.push(row);
        }
    }
}

/// Keeps only what the targets need, and measures Tailwater twice to show the noise.
fn only_targets(t: &mut Table<'_>) {
    let chosen: Vec<_> = t
        .rows
        .iter()
        .filter(|row| !row.targets.is_empty())
        .collect();
    t.rows = with_dependencies(&t.rows, &chosen);
    for row in &mut t.rows {
        // Keep only the first system. Adding the targets again restores the systems that they
        // compare with.
        row.systems.truncate(1);
        for target in std::mem::take(&mut row.targets) {
            row.target(target);
        }
        if row.systems[0] == Tailwater && !row.targets.is_empty() {
            row.beside(Repeat);
        }
    }
}

fn only_overview(t: &mut Table<'_>) {
    let sections = ["poll", "batch"];
    t.rows.retain(|row| sections.contains(&row.section()));
}

fn large_batches(t: &mut Table<'_>) {
    t.defaults().nodes(1);
    t.row("disk/reads", host::direct_reads).on(Host);
    t.row("disk/writes", host::bulk_writes).on(Host);
    t.row("produce", |deployment| {
        bulk::LARGE_BATCHES.saturate(deployment)
    })
    .beside(Uring)
    .target(metric(WRITE_AMPLIFICATION).at_most(1.15))
    .target(metric(WRITE_RATE).over("disk/writes").at_least(0.8))
    .target(metric(GIGABYTE_CPU).over_system(Kafka).at_most(0.2));
    t.row("cold-read", bulk::cold_read)
        .target(metric(READ_RATE).over("disk/reads").at_least(0.7));
    // With four consumers, the broker encrypts one response while the client decrypts another.
    t.row("tls", |deployment| bulk::cached_read(deployment, 4))
        .tls()
        .target(metric(READ_RATE).over_system(Baseline).at_least(1.5));
    t.row("latency/alone", bulk::small_requests);

    t.defaults()
        .nodes(1)
        .target(metric(P99).over("latency/alone").at_most(2.0));
    let reads = MetricKey::new("disk/reads", Host, READ_RATE);
    t.add(
        "latency/beside-cold-reader",
        Workload::Derived(reads, bulk::beside_cold_reader),
    );
    let writes = MetricKey::new("disk/writes", Host, WRITE_RATE);
    t.add(
        "latency/beside-bulk-producer",
        Workload::Derived(writes, bulk::beside_bulk_producer),
    );
}

fn three_nodes(t: &mut Table<'_>) {
    let slow = Traffic::open(4, 300).parked();
    t.load("latency/standalone", slow);
    t.load("latency/replicated", slow)
        .nodes(3)
        .target(metric(P50).over_system(KafkaFsync).at_most(0.5))
        .target(metric(P99).over_system(KafkaFsync).at_most(0.5));

    // The producer has a CPU of its own in both rows, so that it sends the same requests.
    let producer = JavaLoad::unlimited(through::DEFAULT_BATCH_BYTES);
    t.defaults().beside(Uring);
    t.row("replication-cost/standalone", move |deployment| {
        producer.throughput(deployment)
    })
    .nodes(1);
    t.row("replication-cost/replicated", move |deployment| {
        producer.throughput(deployment)
    })
    .nodes(3)
    .placement(Separate)
    .target(
        metric(NODE_CPU)
            .over("replication-cost/standalone")
            .at_most(1.5),
    );

    t.defaults().nodes(3).beside(Kafka);
    t.row("memory", cluster::memory)
        .fresh()
        .once()
        .target(metric(RESIDENT).at_most(50.0));
    t.row("cpu", |deployment| cluster::BATCHED.saturate(deployment))
        .target(metric(GIGABYTE_CPU).over_system(Kafka).at_most(0.333));
    t.row("saturation", cluster::saturation)
        .once()
        .target(metric(cluster::FENCINGS).at_most(0.0));
    t.default_rounds(2);
    let within_ms = |limit| metric(ELAPSED).at_most(limit);
    t.row("failover/silent", |deployment| {
        NodeFault::Pause.measure(deployment)
    })
    .target(within_ms(2000.0));
    t.row("failover/kill", |deployment| {
        NodeFault::KillBroker.measure(deployment)
    })
    .target(within_ms(250.0));
    t.row("failover/kill-controller", |deployment| {
        NodeFault::KillController.measure(deployment)
    })
    .target(within_ms(1000.0));
    t.row("failover/shutdown", |deployment| {
        NodeFault::ControlledShutdown.measure(deployment)
    });
    t.row("failover/disk-hang", faults::disk_hang)
        .fresh()
        .freezable_disk()
        .target(within_ms(200.0));
}

fn components(t: &mut Table<'_>) {
    t.defaults().fresh();
    t.default_rounds(1);
    for count in [1, 10, 100, 1000] {
        t.row(format!("flushes/{count}"), move |deployment| {
            storage::flushes(deployment, count)
        });
    }
    t.row("compaction", storage::compaction);
    t.row("scrape", offsets::scrape);

    t.defaults().fresh().shards(2).placement(Shared);
    t.default_rounds(1);
    t.row("idle/no-connections", |deployment| {
        idle::connections(deployment, 0)
    });
    t.row("idle/connections", |deployment| {
        idle::connections(deployment, 1000)
    });
    t.row("idle/fetches", |deployment| idle::fetches(deployment, 1000))
        .target(metric(idle::CPU_SHARE).at_most(1.0));
    let [empty, filled, restarted] = idle::PARTITION_MEMORY.map(|name| metric(name).at_most(4.0));
    // The limit of 31.46 MB is 30 MiB.
    t.row("memory", idle::memory)
        .target(metric(RESIDENT).at_most(31.46))
        .target(empty)
        .target(filled)
        .target(restarted);
    t.default_rounds(21);
    t.row("start", startup::empty)
        .target(metric(ELAPSED).at_most(50.0))
        .target(metric(startup::SHUTDOWN).at_most(1000.0));
    t.default_rounds(5);
    for (name, signal) in STOPS {
        t.row(format!("restart/{name}"), move |deployment| {
            startup::with_partitions(deployment, signal)
        })
        .target(metric(ELAPSED).at_most(1000.0));
    }
    for (name, signal) in STOPS {
        for count in [50, 1] {
            t.row(
                format!("loads/{count}-coordinators/{name}"),
                move |deployment| offsets::load_time(deployment, count, signal),
            )
            .flags(&format!("--set=offsets.topic.num.partitions={count}"));
        }
    }
}

fn coordinators(t: &mut Table<'_>) {
    t.defaults().beside(Kafka).beside(KafkaFsync);
    for producers in [1, 50] {
        for records in [1, 10, 100] {
            let id = format!("transactions/{producers}-producers/{records}-records");
            t.row(id, move |deployment| {
                transactions::rate(deployment, producers, records)
            });
        }
    }
    t.row("transactions/read-committed", transactions::read_committed);

    t.defaults()
        .fresh()
        .beside(Kafka)
        .flags("--set=group.consumer.heartbeat.interval.ms=1000");
    t.default_rounds(1);
    for (name, protocol) in [
        ("classic", Protocol::Classic),
        ("consumer", Protocol::Consumer),
    ] {
        t.row(format!("groups/{name}/many"), move |deployment| {
            groups::many_groups(deployment, protocol)
        });
        t.row(format!("groups/{name}/large"), move |deployment| {
            groups::large_group(deployment, protocol)
        });
    }
}

fn latency_knobs(t: &mut Table<'_>) {
    t.defaults().fresh().chart(Curve(&[P50, P99]));
    let closed = [("durable", ONE), ("cached", CACHED)];
    t.load("core/durable/broker", ONE);
    t.load("core/durable/client", ONE).placement(Swapped);
    t.sweep("poll", &["park", "adaptive", "spin"], &closed);
    let engines = [Engine::Glommio, Engine::Uring, Engine::Epoll];
    t.sweep("engine", &engines.map(|engine| engine.name()), &closed);
    t.sweep("staging-dir", &["none", "/dev/shm"], &[("cached", CACHED)]);
    t.sweep(
        "wal-size",
        &["32MiB", "64MiB", "256MiB", "1GiB"],
        &[("stream", STREAM.longer(3))],
    );
    t.template.flags("--poll=adaptive");
    let open = [
        ("cached-2000", STEADY.cached()),
        ("cached-10000", Traffic::open(16, 10_000).cached()),
    ];
    t.sweep("spin-us", &["5", "20", "50", "150", "500"], &open);
}

fn throughput_knobs(t: &mut Table<'_>) {
    t.defaults().fresh().chart(Curve(&[RECORD_RATE]));
    let cpus = t.settings.broker_cpus.len();
    for shards in (0..=cpus.clamp(4, 64).ilog2()).map(|power| 1 << power) {
        // Every shard needs a partition.
        t.load(
            format!("shards/unbatched/{shards}"),
            UNBATCHED.partitions(cpus.max(16)),
        )
        .shards(shards);
    }

    t.row("shard-direct/off", |deployment| {
        Client::Librdkafka.measure(deployment)
    })
    .shards(2);
    t.row("shard-direct/on", |deployment| {
        Client::Librdkafka.measure(deployment)
    })
    .shards(2)
    .flags("--shard-direct --shard-port-base=0");

    for records in [1, 4, 16, 64, 256] {
        t.load(format!("batch/{records}"), BATCHED.records(records));
    }
    for depth in [1, 2, 5, 20] {
        t.load(
            format!("in-flight/{depth}"),
            Traffic::closed(16, depth).partitions(16),
        );
    }

    t.sweep(
        "wal-batch-size",
        &["64KiB", "256KiB", "512KiB"],
        &[("batched", BATCHED)],
    );
    let loads = [("unbatched", UNBATCHED), ("batched", BATCHED.records(16))];
    t.sweep("wal-max-in-flight", &["1", "2", "4"], &loads);

    t.template.chart(Curve(&[READ_RATE]));
    let reader = [("rereading", NO_PRODUCER.during(Backfill(256)))];
    t.sweep("memory", &["64MiB", "256MiB", "512MiB", "1GiB"], &reader);
}

fn tls(t: &mut Table<'_>) {
    t.defaults().beside(Kafka);

    // Adds a plaintext and a TLS row, and reports the ratios of `metrics` between them.
    let mut pair =
        |name, measure: fn(&mut Deployment) -> Result<Sample>, metrics: &[&'static str]| {
            let plaintext = format!("{name}/plaintext");
            t.row(&plaintext, measure);
            let ratios = metrics
                .iter()
                .map(|metric_name| metric(metric_name).over(&plaintext));
            t.row(format!("{name}/tls"), measure)
                .tls()
                .targets
                .extend(ratios);
        };

    pair(
        "small",
        |deployment| Traffic::closed(8, 1).parked().measure(deployment),
        &[RECORD_CPU, P50, P99],
    );
    pair(
        "large",
        |deployment| ONE.parked().bytes(1_046_576).saturate(deployment),
        &[WRITE_RATE],
    );
    pair(
        "fetch",
        |deployment| bulk::cached_read(deployment, 1),
        &[GIGABYTE_CPU, READ_RATE],
    );
    pair(
        "connect",
        idle::handshakes,
        &[idle::CONNECTION_CPU, idle::CONNECTION_RATE],
    );
}

fn java_clients(t: &mut Table<'_>) {
    t.defaults().shards(2).placement(Shared).beside(Kafka);
    t.row("cost", |deployment| {
        through::SEVERAL_CLIENTS.latency(deployment)
    })
    .target(metric(RECORD_CPU).at_most(150.0));
    t.row("counts", through::counts).once();
}

fn share_groups(table: &mut Table<'_>) {
    for members in [1, 50] {
        table
            .row(format!("members/{members}"), move |deployment| {
                queues::throughput(deployment, members)
            })
            .nodes(1)
            .target(metric(RECORD_RATE).over_system(Kafka).at_least(2.0));
    }
    table
        .row("delivery", queues::latency)
        .nodes(1)
        .target(metric(END_TO_END_P99).over_system(Kafka).at_most(0.5));
    table
        .row("memory", queues::memory)
        .nodes(1)
        .fresh()
        .once()
        .target(metric(queues::PARTITION_MEMORY).at_most(2.0));
}
