//! The workloads on which brokers are usually compared, beside Kafka.
//!
//! The sections `latency` and `throughput` compare at equal durability, through Kafka's Java
//! clients. Each workload has two rows:
//!
//! | Row | Tailwater | Kafka |
//! |---|---|---|
//! | `fsync` | its defaults | `flush.messages=1` |
//! | `no-fsync` | `write.caching=true` | its defaults |
//!
//! The sections `defaults` and `over-time` compare both brokers' defaults, with which only
//! Tailwater waits for an fsync.

use super::*;

const TRANSACTIONS: JavaLoad = JavaLoad::transactions(50);

pub(super) fn one_node(t: &mut Table<'_>) {
    t.defaults().nodes(1).beside(Uring).chart(Headline);
    let loads = [
        Described::new("steady-1000", "1,000 records/s", JavaLoad::steady(1000)),
        Described::new("steady-10000", "10,000 records/s", JavaLoad::steady(10_000)),
        Described::new(
            "large-batches",
            "50 MB/s in large batches",
            JavaLoad::large_batches(50_000),
        ),
        Described::new("transactions", "50 transactions/s", TRANSACTIONS),
    ];
    latency(t, "latency-1-node", &loads);

    // Tailwater makes transactions durable whatever the topic's configuration.
    let cached_transactions = t.rows.last_mut().expect("rows were added");
    cached_transactions.caption("50 transactions/s\n(Tailwater still fsyncs)");

    throughput(t);
    defaults(t, 1, "1-node");
}

pub(super) fn three_nodes(t: &mut Table<'_>) {
    // Three Kafka nodes need a whole CPU for 1,000 records/s. At a rate that they cannot carry, the
    // latency would only show the length of the measurement.
    t.defaults().nodes(3).beside(Uring).chart(Headline);
    let load = Described::new("steady-300", "300 records/s", JavaLoad::steady(300));
    latency(t, "latency-3-nodes", &[load]);

    defaults(t, 3, "3-nodes");
}

/// A load with the last part of its ID, and its caption in charts.
struct Described {
    name: &'static str,
    caption: &'static str,
    load: JavaLoad,
}

impl Described {
    fn new(name: &'static str, caption: &'static str, load: JavaLoad) -> Self {
        Self {
            name,
            caption,
            load,
        }
    }
}

/// Adds the rows of end-to-end latency at both levels of durability.
fn latency(t: &mut Table<'_>, section: &str, loads: &[Described]) {
    let p99 = || metric(END_TO_END_P99);
    let without_fsync = |name| format!("{section}/no-fsync/{name}");

    for described in loads {
        let load = described.load;
        let id = format!("{section}/fsync/{}", described.name);
        t.row(id, move |deployment| load.latency(deployment))
            .caption(described.caption)
            .target(p99().over_system(KafkaFsync).at_most(1.0))
            // This ratio compares both brokers' defaults.
            .target(
                p99()
                    .over(&without_fsync(described.name))
                    .over_system(Kafka),
            );
    }

    for described in loads {
        let load = described.load.cached();
        let id = without_fsync(described.name);
        t.row(id, move |deployment| load.latency(deployment))
            .caption(described.caption)
            .target(p99().over_system(Kafka).at_most(1.0));
    }
}

/// Adds the rows of throughput at both levels of durability.
fn throughput(t: &mut Table<'_>) {
    let id = |name| format!("throughput-1-node/{name}");
    let as_fast_as = |name, kafka| metric(name).over_system(kafka).at_least(1.0);
    let bulk = JavaLoad::unlimited(through::LARGE_BATCH_BYTES);
    let beside = JavaLoad::steady(1000);
    t.template
        .chart(Bars("Throughput of one Java client, at equal durability"));

    t.row(id("fsync/large-batches"), move |deployment| {
        bulk.throughput(deployment)
    })
    .caption("Writing large batches\nwith fsync")
    .target(as_fast_as(WRITE_RATE, KafkaFsync));
    t.row(id("no-fsync/large-batches"), move |deployment| {
        bulk.cached().throughput(deployment)
    })
    .caption("Writing large batches\nwithout fsync")
    .target(as_fast_as(WRITE_RATE, Kafka));

    t.row(id("fsync/backlog"), move |deployment| {
        beside.backlog(deployment)
    })
    .caption("Reading a backlog beside\na producer with fsync")
    .target(as_fast_as(READ_RATE, KafkaFsync));
    t.row(id("no-fsync/backlog"), move |deployment| {
        beside.cached().backlog(deployment)
    })
    .caption("Reading a backlog beside\na producer without fsync")
    .target(as_fast_as(READ_RATE, Kafka));
}

/// Adds the rows that compare both brokers' defaults.
fn defaults(t: &mut Table<'_>, nodes: usize, suffix: &str) {
    // The Java producer has five requests in flight by default.
    let producers = |count| {
        Traffic::closed(count, 5)
            .parked()
            .partitions(bulk::PARTITIONS)
    };
    let few = producers(4).records(125);
    let many = producers(50).records(10);
    let keyed = producers(4).partitions(48).keyed(16).records(2);
    let id = |name| format!("defaults-{suffix}/{name}");

    t.defaults()
        .nodes(nodes)
        .beside(Uring)
        .beside(Kafka)
        .chart(Bars(
            "Both brokers' defaults: only Tailwater waits for an fsync",
        ));
    t.row(id("producers-4"), move |deployment| {
        few.saturate(deployment)
    })
    .caption("4 producers, large batches");
    t.row(id("producers-50"), move |deployment| {
        many.saturate(deployment)
    })
    .caption("50 producers, small batches");
    t.row(id("keyed"), move |deployment| keyed.saturate(deployment))
        .caption("Records with keys");
    t.row(id("retention"), move |deployment| {
        bulk::at_retention(deployment, few)
    })
    .caption("Large batches, with retention");
    t.row(id("backlog"), bulk::backlog)
        .caption("A backlog beside producers")
        .target(metric(READ_RATE).over_system(Kafka).at_least(1.0));
    t.row(id("kafka-tools/producer"), kafka_tools::producer)
        .caption("Kafka's producer benchmark");
    t.row(id("kafka-tools/consumer"), kafka_tools::consumer)
        .caption("Kafka's consumer benchmark");

    if t.settings.long_seconds > 0 {
        t.defaults().nodes(nodes).beside(Kafka);
        t.row(format!("over-time-{suffix}/long"), bulk::long_run)
            .once();
    }
}
