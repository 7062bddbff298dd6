//! The benchmarks of tiered storage and of *diskless* topics, which write their records directly to
//! an object store.
//!
//! Each `t.row` adds one benchmark to the table. A target such as
//! `metric(P99).over(id).at_most(1.3)` limits the ratio of its result to that of the row `id`.
//! Latencies are in microseconds.

use super::*;
use crate::workloads::tiered::diskless::{self, Neighbor, PUT_RATE};

pub(super) fn tiered_storage(t: &mut Table<'_>) {
    t.defaults()
        .flags("--set=log.retention.check.interval.ms=100");
    t.default_rounds(10);
    t.row("tiered-read/download", tiered::download);
    t.row("tiered-read/consumer", tiered::consume)
        .target(metric(READ_RATE).over("tiered-read/download").at_least(0.7));

    t.template.fresh();
    t.row("tiered-read/requests", tiered::requests).once();
    t.row("tiered-first-record", tiered::first_record)
        .target(metric(tiered::ROUND_TRIPS).at_most(3.0));

    let near_local = || metric(P99).over("tiered-produce/local").at_most(1.3);
    t.row("tiered-produce/local", |deployment| {
        tiered::produce(deployment, tiered::Tier::Local, 0)
    });
    t.row("tiered-produce/uploading", |deployment| {
        tiered::produce(deployment, tiered::Tier::Remote, 0)
    })
    .target(near_local());
    t.row("tiered-produce/reading", |deployment| {
        tiered::produce(deployment, tiered::Tier::Remote, 160)
    })
    .target(near_local());

    let unchanged = |name| metric(name).over("tiered-startup/short").at_most(1.1);
    t.row("tiered-startup/short", |deployment| {
        tiered::startup(deployment, 1)
    });
    t.row("tiered-startup/long", |deployment| {
        tiered::startup(deployment, 100_000)
    })
    .target(unchanged(ELAPSED))
    .target(unchanged(RESIDENT));

    for (name, tier) in [
        ("disk", tiered::Tier::Local),
        ("bucket", tiered::Tier::Remote),
    ] {
        let id = |mode| format!("tiered-encryption/{name}/{mode}");
        t.row(id("off"), move |deployment| tiered::cpu(deployment, tier));
        t.row(id("on"), move |deployment| {
            tiered::encrypted_cpu(deployment, tier)
        })
        .target(metric(GIGABYTE_CPU).over(&id("off")).at_most(1.4));
    }
}

pub(super) fn diskless_topics(t: &mut Table<'_>) {
    t.defaults().fresh();
    t.default_rounds(5);
    let in_time = || metric(P99).at_most(500_000.0);
    t.row("diskless-produce/1", |deployment| {
        diskless::produce(deployment, 1)
    })
    .target(in_time());
    t.row("diskless-produce/1000", |deployment| {
        diskless::produce(deployment, 1000)
    })
    .target(in_time())
    .target(metric(PUT_RATE).over("diskless-produce/1").at_most(1.1));
    t.template.beside(Uring);
    t.default_rounds(10);
    t.row("diskless-neighbor/none", |deployment| {
        diskless::beside(deployment, Neighbor::None)
    });
    for (name, neighbor) in [
        ("writing", Neighbor::Writing),
        ("bucket-down", Neighbor::BucketDown),
    ] {
        t.row(format!("diskless-neighbor/{name}"), move |deployment| {
            diskless::beside(deployment, neighbor)
        })
        .target(metric(P99).over("diskless-neighbor/none").at_most(1.5));
    }
}
