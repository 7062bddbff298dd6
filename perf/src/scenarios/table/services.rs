//! The benchmarks of mirroring, and of the services that run beside the broker: the schema
//! registry, the HTTP API, analytics, change data capture and the protocol gateways.
//!
//! Each `t.row` adds one benchmark to the table, starting from the template that `t.defaults()`
//! returns. A target such as `metric(P50).over(id).at_most(2.0)` limits the ratio of its result to
//! that of the row `id`. A target without a limit only reports the ratio. Latencies are in
//! microseconds.

use super::*;
use crate::deployment::System::{Mosquitto, RabbitMq};
use crate::workloads::{cdc, edge, gateways, idle_jobs, processing, services};

/// Adds the benchmarks of a *link*, Tailwater's built-in mirroring. The servers that a row deploys
/// are the source of the mirror.
pub(super) fn mirroring(t: &mut Table<'_>) {
    t.defaults().on(Kafka).placement(Shared);
    t.row("disk", links::disk).on(Host);
    t.row("from-kafka/consumer", links::consumer);
    t.row("from-kafka/mirror-maker", links::mirror_maker);
    t.row("from-kafka/link", links::link)
        .target(
            metric(links::MIRROR_CPU)
                .over("from-kafka/mirror-maker")
                .at_most(1.0 / 3.0),
        )
        .target(metric(READ_RATE).over("from-kafka/mirror-maker"))
        .target(metric(P99).over("from-kafka/mirror-maker"));
    t.defaults().fresh();
    for (name, nodes) in [("standalone", 1), ("cluster", 3)] {
        t.row(format!("switchover/{name}"), links::switchover)
            .nodes(nodes)
            .placement(Shared)
            .target(metric(links::UNAVAILABLE).at_most(2000.0));
    }
}

pub(super) fn registry_and_http(t: &mut Table<'_>) {
    t.defaults()
        .fresh()
        .placement(Shared)
        .flags(SMALL_MEMORY)
        .flags("--wal-size=32MiB");
    for (name, script) in [("lookup", None), ("register", Some("drivers/register.lua"))] {
        let bare = format!("registry/{name}-bare-axum");
        t.row(&bare, move |deployment| {
            services::bare_axum(deployment, script)
        })
        .on(Host);
        t.row(format!("registry/{name}"), move |deployment| {
            services::registry(deployment, script)
        })
        .target(metric(REQUEST_RATE).over(&bare));
    }
    t.row("startup", services::registry_startup)
        .target(metric(ELAPSED).at_most(2000.0));
    t.row("edge/idle", edge::idle_memory)
        .target(metric(RESIDENT).at_most(64.0));
    t.row("subscribers", services::subscribers);
    t.row("produce/without-services", services::native_produce);
    t.row("produce/idle", services::native_produce_with_services)
        .target(metric(P99).over("produce/without-services"));
    t.row("produce/http", services::http_produce)
        .target(metric(P50).over("produce/idle").at_most(2.0));
}

pub(super) fn sql_and_search(t: &mut Table<'_>) {
    t.defaults().shards(2).placement(Shared);
    t.row("scan/duckdb", analytics::duckdb_scan);
    t.row("scan/sql", analytics::scan)
        .target(metric(ELAPSED).over("scan/duckdb").at_most(0.5));
    t.row("recent", analytics::recent)
        .target(metric(analytics::READ_AMPLIFICATION).at_most(1.0))
        .target(metric(ELAPSED).over("scan/sql"));
    t.row("short/alone", analytics::short_queries)
        .target(metric(P50).at_most(10_000.0));
    t.row(
        "short/beside-hostile",
        analytics::short_queries_beside_hostile,
    )
    .target(metric(P50).over("short/alone").at_most(3.0))
    .target(metric(END_TO_END_P50).over("short/alone").at_most(3.0));
    t.row("sink", analytics::sink).target(
        metric(RECORD_RATE)
            .over_metric(analytics::PYTHON_RATE)
            .at_least(5.0),
    );
    t.row("produce/alone", services::native_produce);
    t.row("produce/during-scans", analytics::produce_during_scans)
        .target(metric(P99).over("produce/alone"));
    // This workload adds records to the topic.
    t.row("search", analytics::search)
        .fresh()
        .target(metric(P50).at_most(50_000.0))
        .target(metric(END_TO_END_P50).at_most(2_000_000.0));
}

pub(super) fn transforms_and_views(t: &mut Table<'_>) {
    t.defaults().shards(2).placement(Shared);
    for (name, sql, ratio_min) in [
        ("view/window", processing::WINDOW, 2.0),
        ("view/join", processing::JOIN, 2.0),
        ("view/nexmark-q5", processing::HOT_KEYS, 1.5),
    ] {
        t.row(name, move |deployment| processing::view(deployment, sql))
            .target(
                metric(processing::CPU_RATE)
                    .over_metric(processing::FLINK_CPU_RATE)
                    .at_least(ratio_min),
            );
    }
    t.row("view/nexmark-q5/emit", processing::final_hot_keys)
        .target(
            metric(processing::CPU_RATE)
                .over("view/nexmark-q5")
                .over_metric(processing::FLINK_CPU_RATE)
                .at_least(1.5),
        );
    t.row("view/many-keys", processing::many_keys)
        .target(metric(RESIDENT).at_most(f64::from(512 << 20) / 1e6));
    for (name, divisor) in [("view/writes/small", 5), ("view/writes/large", 1)] {
        t.row(name, move |deployment| {
            processing::state_writes(deployment, divisor)
        })
        .target(metric(processing::STATE_WRITES).at_most(400.0));
    }
    t.row("lookup/bare-axum", processing::bare_lookup);
    t.row("lookup/view", processing::lookup)
        .target(metric(P50).over("lookup/bare-axum").at_most(3.0));
    t.row("transform/python", processing::python_copy);
    t.row("transform/wasm", processing::wasm_copy).target(
        metric(processing::CPU_RATE)
            .over("transform/python")
            .at_least(1.0),
    );
    t.row("transform/jq", processing::jq_copy).target(
        metric(processing::CPU_RATE)
            .over("transform/python")
            .at_least(2.0),
    );
    t.row("transform/go", processing::go_mask).target(
        metric(processing::CPU_RATE)
            .over_metric(processing::BARE_CPU_RATE)
            .at_least(0.7),
    );
    t.row("transform/latency", processing::latency)
        .target(metric(P99).at_most(250_000.0));
    t.row("idle-jobs", idle_jobs::measure)
        .fresh()
        .target(metric(RESIDENT).at_most(f64::from(250 << 20) / 1e6))
        .target(metric(idle::CPU_SHARE).at_most(2.0));
}

pub(super) fn captures(t: &mut Table<'_>) {
    t.defaults().fresh().placement(Shared);
    for name in ["snapshot", "streaming"] {
        let theirs = format!("{name}/debezium");
        t.row(&theirs, move |deployment| {
            cdc::cpu_rate(deployment, name, "debezium")
        });
        t.row(format!("{name}/capture"), move |deployment| {
            cdc::cpu_rate(deployment, name, "capture")
        })
        .target(metric(cdc::CPU_RATE).over(&theirs).at_least(3.0));
    }
    t.row("latency/debezium", |deployment| {
        cdc::latency(deployment, "debezium")
    });
    t.row("latency/capture", |deployment| {
        cdc::latency(deployment, "capture")
    })
    .target(metric(P99).at_most(200_000.0));
    t.row("transaction/debezium", |deployment| {
        cdc::transaction(deployment, "debezium")
    });
    t.row("transaction/capture", |deployment| {
        cdc::transaction(deployment, "capture")
    })
    .target(metric(RESIDENT).at_most(f64::from(256 << 20) / 1e6));

    let small_table = "merge/updates/small";
    let resident_mb_max = f64::from(512 << 20) / 1e6;
    t.row(small_table, |deployment| {
        cdc::merge_updates(deployment, cdc::SMALL_TABLE_ROWS)
    });
    t.row("merge/updates/large", |deployment| {
        cdc::merge_updates(deployment, cdc::LARGE_TABLE_ROWS)
    })
    .target(metric(cdc::WRITTEN).over(small_table).at_most(2.0))
    .target(metric(cdc::UPDATE_CPU).over(small_table).at_most(2.0))
    .target(metric(RESIDENT).at_most(resident_mb_max));
    t.row("merge/load", cdc::merge_load)
        .target(metric(cdc::LOAD_SLOWDOWN).at_most(1.5))
        .target(metric(RESIDENT).at_most(resident_mb_max));
}

pub(super) fn protocol_gateways(t: &mut Table<'_>) {
    t.defaults().fresh().placement(Shared);
    t.row("latency/native", gateways::native_latency);
    for protocol in ["mqtt", "amqp", "redis", "grpc", "graphql"] {
        t.row(format!("latency/{protocol}"), move |deployment| {
            gateways::latency(deployment, protocol)
        })
        .target(metric(P50).over("latency/native").at_most(2.0));
    }

    let rate_over = |system| metric(RECORD_RATE).over_system(system);
    for workload in ["publish", "deliver"] {
        t.row(format!("mqtt/{workload}"), move |deployment| {
            gateways::throughput(deployment, "mqtt", workload, 1000, 1)
        })
        .target(rate_over(Mosquitto).at_least(0.7));
    }
    t.row("mqtt/idle", gateways::idle_connections)
        .target(metric(gateways::CONNECTION_MEMORY).at_most(20.0))
        .target(metric(gateways::RECONNECT).over_system(Mosquitto));

    for workload in ["publish", "deliver"] {
        t.row(format!("amqp/{workload}"), move |deployment| {
            gateways::throughput(deployment, "amqp", workload, 4, 500)
        })
        .target(rate_over(RabbitMq).at_least(1.0));
    }

    for (id, depth) in [("redis/xadd", 1), ("redis/pipelined", 32)] {
        t.row(id, move |deployment| {
            gateways::throughput(deployment, "redis", "publish", 50, depth)
        })
        .target(rate_over(Redis));
    }
}
