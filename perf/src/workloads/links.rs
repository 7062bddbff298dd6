//! Benchmarks of mirroring from a Kafka broker, the *source*, to a *target* broker.
//!
//! The *copier* is either a *link*, which is Tailwater's built-in mirroring and runs in the target,
//! or Kafka's MirrorMaker, which is a separate process. A *switchover* ends the mirroring once all
//! records have arrived, and makes the target writable.
//!
//! The read rate is that of catching up on 2,000 MB of 1 KiB records in four partitions, from the
//! first to the last record at the target. The latency is measured on a second topic, `tail`, at
//! 500 records/s. It runs from the source's acknowledgement until a consumer of the target receives
//! the record. A link fsyncs records before they can be read; MirrorMaker's target does not.

use std::net::SocketAddr;
use std::process::Command;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use super::traffic::RECORD_BYTES;
use crate::client::{ControlClient, SyncConsumer, SyncProducer};
use crate::clock::{WAIT_MAX, now_ns, timed, wait_until};
use crate::deployment::process::{Process, command, free_addr, output, script};
use crate::deployment::{Deployment, Placement, Setup, System, Topic};
use crate::histogram::LatencyHistogram;
use crate::machine::{alongside, cpu_ns};
use crate::sample::{ELAPSED, GIGABYTE_CPU, LATENCY, READ_RATE, Sample, WRITE_RATE};

/// The CPU time of the copier and the target together, since a link is both.
pub(crate) const MIRROR_CPU: &str = "mirror CPU per GB, s";
pub(crate) const UNAVAILABLE: &str = "writes unavailable, ms";

const BULK: &str = "bulk";
const MEGABYTES: usize = 2000;
const PARTITIONS: usize = 4;
const TAIL_INTERVAL: Duration = Duration::from_millis(2);

fn records(source: &Deployment) -> usize {
    source.scaled(MEGABYTES) * 1_000_000 / RECORD_BYTES
}

/// Fills [`BULK`] unless that was done, and returns a new topic for measuring latency.
fn prepare(source: &mut Deployment) -> Result<Topic> {
    source.prepare_once(BULK, |source| {
        let addr = source.create_named(BULK, PARTITIONS, &[])?.leader;
        let value = "x".repeat(RECORD_BYTES);
        let count = records(source);
        output(&mut source.tailwater(&format!("produce {BULK} {value} -n {count} -b {addr}")))?;
        source.testbed.sync()
    })?;
    Ok(source.create_topics(1, &[])?.swap_remove(0))
}

/// Measures the disk's rate for as much data as is mirrored, with direct, synchronous writes.
pub(crate) fn disk(deployment: &mut Deployment) -> Result<Sample> {
    let blocks = deployment.scaled(MEGABYTES) / 4;
    let words = format!("if=/dev/zero of=zeros bs=4000K count={blocks} oflag=direct,dsync");
    let dir = deployment.testbed.temp_dir()?;
    let ms =
        timed(|| output(Command::new("dd").current_dir(&dir).args(words.split(' '))))?.elapsed_ms;
    Ok(Sample::of(WRITE_RATE, blocks as f64 * 4096.0 / ms))
}

/// Measures a consumer of the source that discards what it fetches.
pub(crate) fn consumer(source: &mut Deployment) -> Result<Sample> {
    let tail = prepare(source)?;
    let count = records(source);
    let mut kcat = command("kcat", &[]);
    kcat.args(format!("-C -b {} -t {BULK} -c {count}", tail.leader).split(' '));
    kcat.args(["-f", "", "-X", "queued.max.messages.kbytes=2000000"]);
    kcat.args(["-X", "queued.min.messages=2000000"]);
    let (ms, usage) = source.usage_during(|| Ok(timed(|| output(&mut kcat))?.elapsed_ms))?;
    let bytes = (count * RECORD_BYTES) as f64;
    Ok(
        Sample::of_latency(&lag(&tail, tail.leader, source.duration)?)
            .with(READ_RATE, bytes / 1e3 / ms)
            .with(GIGABYTE_CPU, usage.cpu_seconds * 1e9 / bytes),
    )
}

/// Measures a link, in a new Tailwater broker that mirrors the source.
pub(crate) fn link(source: &mut Deployment) -> Result<Sample> {
    let tail = prepare(source)?;
    let dir = source.testbed.temp_dir()?;
    let addr = free_addr()?;
    let mut serve = source.tailwater(&format!("serve --listen {addr} --poll park"));
    serve.arg("--data-dir").arg(dir.path());
    let mut copier = source.testbed.spawn("mirror", serve)?;
    copier.retry(|| ControlClient::open(addr))?;

    let from = tail.leader;
    let name = &tail.name;
    output(&mut source.tailwater(&format!(
        "links create perf --from {from} --topics {BULK},{name} -b {addr}"
    )))?;
    mirror(source, &tail, copier, addr, None)
}

/// Switches 1,000 partitions to a second deployment of the same size. Producers write to all of
/// them every 50 ms. Writes count as unavailable from their last acknowledgement until the command
/// exits. That includes reversing the direction of the mirroring.
pub(crate) fn switchover(source: &mut Deployment) -> Result<Sample> {
    let partitions = source.scaled(1000);
    let topics = source.create_topics(partitions, &[])?;

    let setup = Setup {
        nodes: source.addrs.len(),
        placement: Placement::Shared,
        ..Setup::default()
    };
    let target = Deployment::start(&source.testbed, source.system, &setup)?;
    let from = source.addrs[0];
    let to = target.addrs[0];

    let mut producers = topics
        .iter()
        .map(|topic| SyncProducer::new(topic, 100))
        .collect::<Result<Vec<_>>>()?;
    let mut produce = || producers.iter_mut().try_for_each(SyncProducer::produce);
    produce()?;
    output(&mut source.tailwater(&format!(
        "links create perf --from {from} --topics perf.* -b {to}"
    )))?;

    // Run the switchover while the producers write until the source rejects them.
    let mut command = source.tailwater(&format!("links switchover perf -b {to}"));
    let produce_until_rejected = || {
        let began = Instant::now();
        let mut acknowledged = Instant::now();
        while began.elapsed() < WAIT_MAX && produce().is_ok() {
            acknowledged = Instant::now();
            sleep(Duration::from_millis(50));
        }
        Ok(acknowledged)
    };
    let switch = || Ok((timed(|| output(&mut command))?.elapsed_ms, Instant::now()));
    let (acknowledged, (ms, finished)) = alongside(produce_until_rejected, switch)?;

    Ok(Sample::of(
        UNAVAILABLE,
        finished.duration_since(acknowledged).as_secs_f64() * 1e3,
    )
    .with(ELAPSED, ms))
}

/// Runs MirrorMaker with large batches, which it needs to catch up, and no linger, which would add
/// to its latency.
pub(crate) fn mirror_maker(source: &mut Deployment) -> Result<Sample> {
    const CONVERTER: &str = "org.apache.kafka.connect.converters.ByteArrayConverter";
    let tail = prepare(source)?;
    let setup = Setup {
        placement: Placement::Shared,
        flags: vec!["--set=auto.create.topics.enable=false".to_owned()],
        ..Setup::default()
    };
    let mut target = Deployment::start(&source.testbed, System::Kafka, &setup)?;

    let from = tail.leader;
    let to = target.addrs[0];
    let rest = free_addr()?;
    let name = &tail.name;
    let worker = format!(
        "bootstrap.servers={to} key.converter={CONVERTER} value.converter={CONVERTER} listeners=http://{rest} \
         offset.storage.file.filename=offsets plugin.discovery=service_load producer.batch.size=500000 \
         producer.linger.ms=0"
    );
    let connector = format!(
        "name=mirror connector.class=org.apache.kafka.connect.mirror.MirrorSourceConnector \
         topics={BULK},{name} tasks.max=2 source.cluster.alias=a \
         source.cluster.bootstrap.servers={from} target.cluster.bootstrap.servers={to} \
         replication.policy.class=org.apache.kafka.connect.mirror.IdentityReplicationPolicy \
         replication.factor=1 offset-syncs.topic.replication.factor=1 \
         offset-syncs.topic.location=target sync.topic.acls.enabled=false"
    );

    let mut connect = command(script("peers/kafka"), &[]);
    connect.args(["connect", "org.apache.kafka.connect.cli.ConnectStandalone"]);
    for (file, text) in [
        ("worker.properties", worker),
        ("connector.properties", connector),
    ] {
        std::fs::write(target.dir().join(file), text.replace(' ', "\n"))?;
        connect.current_dir(target.dir()).arg(file);
    }
    let copier = source.testbed.spawn("mirror-maker", connect)?;
    mirror(source, &tail, copier, to, Some(target.process(1).pid()?))
}

/// Measures a copier that has just started. `target_pid` is `None` if the copier is itself the
/// target.
fn mirror(
    source: &Deployment,
    tail: &Topic,
    mut copier: Process,
    target: SocketAddr,
    target_pid: Option<u32>,
) -> Result<Sample> {
    // The measurement begins with the first mirrored record.
    let mut control = copier.retry(|| ControlClient::open(target))?;
    let mut copied = copier.retry(|| {
        let copied = control.log_ends(BULK, PARTITIONS)?;
        ensure!(copied > 0, "no record has arrived");
        Ok(copied)
    })?;

    let total = records(source) as i64;
    let bytes = (total - copied) as f64 * RECORD_BYTES as f64;
    ensure!(bytes > 0.0, "too little data to measure the catch-up");
    let processes = [
        (GIGABYTE_CPU, Some(source.nodes[0].process.pid()?)),
        ("copier CPU per GB, s", Some(copier.pid()?)),
        ("target CPU per GB, s", target_pid),
    ];
    let before = processes.map(|(_, pid)| pid.map_or(0, cpu_ns));

    // Wait for the catch-up, failing if it stops making progress.
    let began = Instant::now();
    while copied < total {
        wait_until("more records are mirrored", || {
            sleep(Duration::from_millis(20));
            let now = control.log_ends(BULK, PARTITIONS)?;
            let has_progressed = now > copied;
            copied = now;
            Ok(has_progressed)
        })?;
    }

    let mut sample = Sample::of(READ_RATE, bytes / 1e6 / began.elapsed().as_secs_f64());
    // Wait for background flushes, so that the CPU time includes them.
    sleep(Duration::from_secs(3));
    let mut mirror_ns = 0;
    for ((metric, pid), before_ns) in processes.into_iter().zip(before) {
        let spent_ns = pid.map(|pid| cpu_ns(pid).saturating_sub(before_ns));
        sample = sample.with(metric, spent_ns.map(|ns| ns as f64 / bytes));
        // `GIGABYTE_CPU` is the source's time, which is not part of the mirror's.
        if metric != GIGABYTE_CPU {
            mirror_ns += spent_ns.unwrap_or(0);
        }
    }
    sample = sample.with(MIRROR_CPU, mirror_ns as f64 / bytes);

    // Measure the latency of new records, once their topic exists at the target.
    source.testbed.sync()?;
    copier.retry(|| control.log_ends(&tail.name, 1))?;
    Ok(sample.with_percentiles(LATENCY, &lag(tail, target, source.duration)?))
}

/// Measures the mirroring latency for `duration`, after a warm-up of the same length.
fn lag(tail: &Topic, target: SocketAddr, duration: Duration) -> Result<LatencyHistogram> {
    let count = 2 * duration.div_duration_f64(TAIL_INTERVAL) as usize;
    let mut producer = SyncProducer::new(tail, RECORD_BYTES)?;

    let began = Instant::now();
    let produce = |sent| {
        sleep((TAIL_INTERVAL * sent).saturating_sub(began.elapsed()));
        producer.produce().map(|()| now_ns())
    };
    let consume = || {
        let mut consumer = SyncConsumer::new(target, &tail.name, 0, 500);
        let mut arrived = Vec::new();
        while arrived.len() < count {
            ensure!(
                began.elapsed() < 2 * duration + WAIT_MAX,
                "records are missing"
            );
            consumer.send()?;
            consumer.receive()?;

            // Every record that this response added arrived now.
            arrived.resize(count.min(usize::try_from(consumer.offset)?), now_ns());
        }
        Ok(arrived)
    };

    let (acknowledged, arrived): (Vec<u64>, _) =
        alongside(|| (0..count as u32).map(produce).collect(), consume)?;

    let mut times = LatencyHistogram::default();
    for (acknowledged_ns, arrived_ns) in acknowledged.into_iter().zip(arrived).skip(count / 2) {
        times.record(arrived_ns.saturating_sub(acknowledged_ns));
    }
    Ok(times)
}
