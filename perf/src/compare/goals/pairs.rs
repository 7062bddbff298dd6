//! The table of performance goals.

use super::{Comparison, Goal, Metric};

const LATENCY: &str = "latency";
const CONSUME: &str = "produce to consume";

/// Returns all goals.
pub(crate) fn pairs() -> Vec<Comparison> {
    [
        durable(),
        durable_at_rates(),
        in_memory(),
        rates(),
        clients(),
        reads(),
        background(),
    ]
    .into_iter()
    .flatten()
    .collect()
}

/// Builds a goal on the ratio of a latency percentile between two scenarios.
fn part(
    what: &'static str,
    side: &'static str,
    over: &'static str,
    part: f64,
    most: f64,
) -> Comparison {
    let metric = Metric::Percentile(LATENCY, part);
    Comparison {
        what,
        side,
        metric,
        over: Some((over, metric)),
        goal: Goal::AtMost(most),
    }
}

/// Builds a goal on the ratio of a scalar metric between two scenarios.
fn facts(
    what: &'static str,
    side: &'static str,
    over: &'static str,
    name: &'static str,
    goal: Goal,
) -> Comparison {
    let metric = Metric::Scalar(name);
    Comparison {
        what,
        side,
        metric,
        over: Some((over, metric)),
        goal,
    }
}

/// Builds a goal on the absolute value of a scalar metric.
fn alone(what: &'static str, side: &'static str, name: &'static str, goal: Goal) -> Comparison {
    Comparison {
        what,
        side,
        metric: Metric::Scalar(name),
        over: None,
        goal,
    }
}

/// Builds a goal on produce-to-consume latency, relative to the histogram named by `of` in the baseline scenario
/// `over`.
fn consume(
    what: &'static str,
    over: &'static str,
    of: &'static str,
    at: f64,
    most: f64,
) -> Comparison {
    let metric = Metric::Percentile(CONSUME, at);
    Comparison {
        what,
        side: "cached-spin",
        metric,
        over: Some((over, Metric::Percentile(of, at))),
        goal: Goal::AtMost(most),
    }
}

/// Returns the goals for durable produce latency in a closed loop.
fn durable() -> Vec<Comparison> {
    vec![
        part(
            "acks=all, one client, p50 vs raw disk",
            "durable",
            "raw",
            0.5,
            1.3,
        ),
        part(
            "acks=all, one client, p99 vs raw disk",
            "durable",
            "raw",
            0.99,
            1.3,
        ),
        part(
            "acks=all, one client, --poll spin, p50 vs raw disk",
            "durable-spin",
            "raw",
            0.5,
            1.3,
        ),
        part(
            "acks=all, one client, --poll spin, p99 vs raw disk",
            "durable-spin",
            "raw",
            0.99,
            1.3,
        ),
    ]
}

/// Returns the goals for durable produce latency at fixed rates, relative to the raw disk and Kafka.
fn durable_at_rates() -> Vec<Comparison> {
    vec![
        part(
            "5,000/s, p99.9 vs raw disk at that rate",
            "at-5000",
            "raw-5000",
            0.999,
            2.0,
        ),
        part(
            "5,000/s, p99.9 vs raw disk in a closed loop",
            "at-5000",
            "raw",
            0.999,
            2.0,
        ),
        part(
            "5,000/s, p99 vs Kafka without fsync",
            "at-5000",
            "kafka-5000",
            0.99,
            1.0,
        ),
        part(
            "5,000/s, p99.9 vs Kafka without fsync",
            "at-5000",
            "kafka-5000",
            0.999,
            1.0,
        ),
        part(
            "at the max rate of Kafka with fsync, p99 vs Kafka",
            "at-flushed-rate",
            "kafka-flush",
            0.99,
            0.05,
        ),
        part(
            "at the max rate of Kafka with fsync, p99.9 vs Kafka",
            "at-flushed-rate",
            "kafka-flush",
            0.999,
            0.05,
        ),
    ]
}

/// Returns the latency goals for `write.caching`.
fn in_memory() -> Vec<Comparison> {
    vec![
        part(
            "write.caching, spin, p50 vs TCP",
            "cached-spin",
            "tcp-spin",
            0.5,
            1.5,
        ),
        part(
            "write.caching, spin, p99 vs TCP",
            "cached-spin",
            "tcp-spin",
            0.99,
            2.0,
        ),
        part(
            "write.caching, spin, p50 vs Kafka",
            "cached-spin",
            "kafka",
            0.5,
            0.5,
        ),
        part(
            "write.caching, spin, p99 vs Kafka",
            "cached-spin",
            "kafka",
            0.99,
            0.5,
        ),
        consume(
            "produce to consume, p50 vs TCP",
            "tcp-spin",
            LATENCY,
            0.5,
            2.5,
        ),
        consume(
            "produce to consume, p99 vs TCP",
            "tcp-spin",
            LATENCY,
            0.99,
            4.0,
        ),
        consume(
            "produce to consume, p99 vs Kafka",
            "kafka",
            CONSUME,
            0.99,
            0.5,
        ),
    ]
}

/// Returns the goals for maximum throughput.
fn rates() -> Vec<Comparison> {
    vec![
        alone(
            "64 clients, unbatched, records/s",
            "clients-64",
            "records/s",
            Goal::AtLeast(100_000.0),
        ),
        facts(
            "64 clients vs Kafka without fsync",
            "clients-64",
            "kafka-64",
            "records/s",
            Goal::AtLeast(2.0),
        ),
        facts(
            "64 clients vs Kafka with fsync",
            "clients-64",
            "kafka-flush-64",
            "records/s",
            Goal::AtLeast(30.0),
        ),
        facts(
            "batched vs discard (this generator)",
            "batched",
            "discard-batched",
            "records/s",
            Goal::AtLeast(0.9),
        ),
        facts(
            "batched, CPU per record vs Kafka",
            "batched",
            "kafka-batched",
            "broker CPU us/record",
            Goal::AtMost(0.25),
        ),
    ]
}

/// Returns the goals for producing with librdkafka and with the Java client: at least 90% of the throughput that the
/// same client reaches against the discarding broker, and at most a quarter of Kafka's CPU time per record.
fn clients() -> Vec<Comparison> {
    let reaches = |what, side, over| facts(what, side, over, "records/s", Goal::AtLeast(0.9));
    let costs =
        |what, side, over| facts(what, side, over, "broker CPU us/record", Goal::AtMost(0.25));
    vec![
        reaches(
            "batched by librdkafka vs discard",
            "librdkafka",
            "librdkafka-discard",
        ),
        costs(
            "librdkafka, CPU per record vs Kafka",
            "librdkafka",
            "librdkafka-kafka",
        ),
        reaches(
            "batched by the Java client vs discard",
            "java",
            "java-discard",
        ),
        costs("Java client, CPU per record vs Kafka", "java", "java-kafka"),
    ]
}

/// Returns the goals for consumer throughput, relative to loopback and disk bandwidth.
fn reads() -> Vec<Comparison> {
    let at_least = Goal::AtLeast(0.8);
    vec![
        facts(
            "consume from memory vs loopback, MB/s",
            "reader",
            "loopback",
            "read MB/s",
            at_least,
        ),
        facts(
            "consume from disk vs direct reads, MB/s",
            "cold-reader",
            "direct-reads",
            "read MB/s",
            at_least,
        ),
    ]
}

/// Returns the goals for interference between workloads, cross-shard latency and startup.
fn background() -> Vec<Comparison> {
    vec![
        part(
            "1000 partitions vs 1, p99",
            "partitions-1000",
            "partitions-1",
            0.99,
            1.5,
        ),
        part(
            "with backfill vs without, p99",
            "backfill",
            "no-backfill",
            0.99,
            1.2,
        ),
        Comparison {
            what: "cross-shard hop, spinning, p50, us",
            side: "hop",
            metric: Metric::Percentile(LATENCY, 0.5),
            over: None,
            goal: Goal::AtMost(1.0),
        },
        alone(
            "exec to the first ApiVersions, ms",
            "start",
            "time to first response, ms",
            Goal::AtMost(20.0),
        ),
        alone(
            "idle RSS, one shard, MB",
            "start",
            "resident MB",
            Goal::AtMost(20.0),
        ),
        part(
            "with segment rolls and retention vs without, p99",
            "rolling",
            "quiet",
            0.99,
            1.2,
        ),
    ]
}
