//! Benchmarks with Kafka's own Java producer and consumer: latency from one to the other,
//! throughput, and the broker's CPU time, system calls and allocations.
//!
//! A [`JavaLoad`] describes the clients. They run in `perf/drivers/Through.java`, in one JVM that
//! serves all systems of a run, so every system meets the same warmed-up clients. Their settings
//! are the defaults, which include acks=all and idempotence, except where a load says otherwise.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::process::{ChildStdout, Command, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};

use super::bulk::{backlog_mib, evict_caches};
use super::clients::{ClientProcess, java};
use super::traffic::{
    DEFERRED_WORK, RAMP_UP, RECORD_BYTES, STORED_BYTES_MAX, WRITE_CACHING, disk_space_bytes, fill,
    until_compiled,
};
use crate::deployment::process::output;
use crate::deployment::{Deployment, TopicConfigs, Usage, balanced_replicas};
use crate::histogram::LatencyHistogram;
use crate::machine::pin_process;
use crate::sample::{
    DELIVERED_SHARE, END_TO_END, END_TO_END_P90, GIGABYTE_CPU, READ_FROM_DISK, READ_RATE,
    RECORD_CPU, Sample, WRITE_RATE,
};

/// The CPU time of the average node. Every node of a cluster stores every record.
pub(crate) const NODE_CPU: &str = "CPU of each node per GB, s";
/// The `batch.size` of common benchmarks.
pub(crate) const LARGE_BATCH_BYTES: usize = 131_072;
/// The Java producer's default `batch.size`.
pub(crate) const DEFAULT_BATCH_BYTES: usize = 16_384;
/// A heap whose pages have been used, with room for a measurement's garbage between collections.
/// All compiler threads start at once, so that the warm-up can watch them.
const JVM_OPTIONS: [&str; 6] = [
    "-Xms1g",
    "-Xmx1g",
    "-Xmn800m",
    "-XX:+AlwaysPreTouch",
    "-XX:+UseSerialGC",
    "-XX:-UseDynamicNumberOfCompilerThreads",
];
/// The interval at which a load without a rate limit checks its disk space.
const DISK_CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Four producers and a group of four consumers, with 1,000 records/s in total.
pub(crate) const SEVERAL_CLIENTS: JavaLoad = JavaLoad {
    partitions: 16,
    producers: 4,
    consumers: 4,
    ..JavaLoad::steady(1000)
};
/// The loads of one pass of the warm-up, which share its duration equally.
const WARM_UP: [JavaLoad; 4] = [
    JavaLoad::steady(10_000),
    // A JIT compiler waits for thousands of calls, so the transactions have no rate limit.
    JavaLoad {
        rate: None,
        ..JavaLoad::transactions(1)
    },
    JavaLoad::large_batches(50_000),
    JavaLoad::unlimited(LARGE_BATCH_BYTES),
];

/// Java producers of 1 KiB records, and a group that consumes them, on a new topic.
#[derive(Clone, Copy)]
pub(crate) struct JavaLoad {
    partitions: usize,
    producers: usize,
    consumers: usize,
    /// Records per second of all producers. `None` is as many as the broker accepts.
    rate: Option<u32>,
    /// The number of records that are due at the same time.
    burst: u32,
    /// Whether each burst is a transaction, which the consumers read once it is committed.
    is_transactional: bool,
    /// The producers' `batch.size`. With `None`, they have `linger.ms=0` and send to the partitions
    /// in turn.
    batch_bytes: Option<usize>,
    configs: TopicConfigs<'static>,
}

/// The records that were due during a measurement.
struct Delivered {
    records: f64,
    /// The time from the start of the measurement until the last of them had arrived.
    seconds: f64,
    /// The time from each record's due time to its consumer, or without one, its acknowledgement.
    latencies: LatencyHistogram,
}

/// The outcome of [`JavaLoad::run`].
struct LoadRun<T> {
    value: T,
    delivered: Delivered,
}

impl JavaLoad {
    /// Returns one producer that sends each of `rate` records per second at once, and one consumer.
    pub(crate) const fn steady(rate: u32) -> Self {
        Self {
            partitions: 12,
            producers: 1,
            consumers: 1,
            rate: Some(rate),
            burst: 1,
            is_transactional: false,
            batch_bytes: None,
            configs: &[],
        }
    }

    /// Returns `rate` transactions per second, each with a record for four partitions.
    pub(crate) const fn transactions(rate: u32) -> Self {
        Self {
            burst: 4,
            is_transactional: true,
            ..Self::steady(rate * 4)
        }
    }

    /// Returns `rate` records per second in batches of 128 KiB. They are due every millisecond, and
    /// their latency includes the wait until their batch is full.
    pub(crate) const fn large_batches(rate: u32) -> Self {
        Self {
            burst: rate.div_ceil(1000),
            batch_bytes: Some(LARGE_BATCH_BYTES),
            ..Self::steady(rate)
        }
    }

    /// Returns one producer without a rate limit, and no consumer.
    pub(crate) const fn unlimited(batch_bytes: usize) -> Self {
        Self {
            consumers: 0,
            rate: None,
            batch_bytes: Some(batch_bytes),
            ..Self::steady(0)
        }
    }

    /// Sets the topic's `write.caching`, so that Tailwater acknowledges a write before it is
    /// durable.
    pub(crate) const fn cached(mut self) -> Self {
        self.configs = WRITE_CACHING;
        self
    }

    /// Measures the latency from producer to consumer, and the broker's CPU time.
    pub(crate) fn latency(self, deployment: &mut Deployment) -> Result<Sample> {
        let LoadRun { value, delivered } = with_clients(deployment, |deployment, clients| {
            self.run(deployment, clients, |deployment, _| {
                self.wait(deployment, deployment.duration)
            })
        })?;

        let cpu_us = value.cpu_seconds * 1e6 / delivered.records;
        let reached_rate = delivered.records / delivered.seconds;
        let share = self.rate.map(|rate| reached_rate / f64::from(rate));
        Ok(Sample::of(RECORD_CPU, cpu_us)
            .with(DELIVERED_SHARE, share)
            .with(END_TO_END_P90, delivered.latencies.us(0.9))
            .with_percentiles(END_TO_END, &delivered.latencies))
    }

    /// Measures the rate of acknowledged bytes, and the brokers' CPU time for them.
    pub(crate) fn throughput(self, deployment: &mut Deployment) -> Result<Sample> {
        let (delivered, cpu_seconds) = with_clients(deployment, |deployment, clients| {
            let run = self.run(deployment, clients, |deployment, _| {
                let before = deployment.cpu_seconds();
                self.wait(deployment, deployment.duration)?;
                Ok(before)
            })?;
            sleep(DEFERRED_WORK);
            Ok((run.delivered, deployment.cpu_seconds() - run.value))
        })?;

        let bytes = delivered.records * RECORD_BYTES as f64;
        let cpu = cpu_seconds * 1e9 / bytes;
        Ok(Sample::of(WRITE_RATE, bytes / 1e6 / delivered.seconds)
            .with(GIGABYTE_CPU, cpu)
            .with(NODE_CPU, cpu / deployment.addrs.len() as f64))
    }

    /// Measures the rate at which another Java consumer drains a backlog from the disk, beside this
    /// load. Needs a standalone broker.
    pub(crate) fn backlog(self, deployment: &mut Deployment) -> Result<Sample> {
        with_clients(deployment, |deployment, clients| {
            let backlog = deployment.create_topics(self.partitions, &[])?;
            fill(&backlog, backlog_mib(deployment))?;
            evict_caches(deployment)?;

            let command = format!("drain {}", backlog[0].name);
            let run = self.run(deployment, clients, |deployment, clients| {
                deployment.usage_during(|| clients.request(&command))
            })?;

            let (response, usage) = run.value;
            let (bytes, elapsed_ns) = response.split_once(' ').context("no time was printed")?;
            let bytes: f64 = bytes.parse()?;
            let rate = bytes * 1e3 / elapsed_ns.parse::<f64>()?;
            Ok(Sample::of(READ_RATE, rate)
                .with(GIGABYTE_CPU, usage.cpu_seconds * 1e9 / bytes)
                .with(READ_FROM_DISK, usage.read_bytes / bytes))
        })
    }

    /// Runs the load on a new topic. After a ramp-up, measures it for as long as `work` takes.
    fn run<T>(
        self,
        deployment: &mut Deployment,
        clients: &mut JavaClients,
        work: impl FnOnce(&Deployment, &mut JavaClients) -> Result<T>,
    ) -> Result<LoadRun<T>> {
        let replicas = balanced_replicas(self.partitions);
        let topic = deployment.create_assigned(&replicas, self.configs)?;
        clients.request(&format!(
            "start servers={} topic={topic} partitions={} producers={} consumers={} rate={} \
             burst={} transactional={} batch={}",
            deployment.addrs[0],
            self.partitions,
            self.producers,
            self.consumers,
            self.rate.unwrap_or(0),
            self.burst,
            self.is_transactional,
            self.batch_bytes.unwrap_or(0),
        ))?;
        sleep(RAMP_UP);

        clients.request("measure")?;
        let value = work(deployment, clients)?;
        let delivered = Delivered::parse(&clients.request("stop")?)?;
        Ok(LoadRun { value, delivered })
    }

    /// Waits for `duration`, or until a load without a rate limit has reached
    /// [`STORED_BYTES_MAX`]. Returns what the brokers used meanwhile.
    fn wait(self, deployment: &Deployment, duration: Duration) -> Result<Usage> {
        let began = Instant::now();
        let ((), usage) = deployment.usage_during(|| {
            while let Some(left) = duration.checked_sub(began.elapsed()) {
                sleep(left.min(DISK_CHECK_INTERVAL));
                if self.rate.is_none() && disk_space_bytes(deployment) >= STORED_BYTES_MAX {
                    break;
                }
            }
            Ok(())
        })?;
        Ok(usage)
    }
}

impl Delivered {
    /// Parses the response to `stop`. Fails if no record was counted.
    fn parse(response: &str) -> Result<Self> {
        let words: Vec<_> = response.split(' ').collect();
        let [records, elapsed_ns, histogram] = words[..] else {
            bail!("the Java clients printed {response:?} instead of their result");
        };
        ensure!(records != "0", "no record was delivered");
        Ok(Self {
            records: records.parse()?,
            seconds: elapsed_ns.parse::<f64>()? / 1e9,
            latencies: LatencyHistogram::decode(histogram)?,
        })
    }
}

/// The JVM of `perf/drivers/Through.java`, which is killed on drop.
pub(crate) struct JavaClients {
    process: ClientProcess,
    responses: BufReader<ChildStdout>,
}

impl JavaClients {
    fn start() -> Result<Self> {
        let mut command = java("Through", &JVM_OPTIONS, &[]);
        let mut process = ClientProcess::spawn(command.stdin(Stdio::piped()))?;
        let responses = BufReader::new(process.0.stdout.take().context("stdout is piped")?);

        // Only a JVM that responds has the threads that are later pinned and watched.
        let mut clients = Self { process, responses };
        clients.request("ping")?;
        Ok(clients)
    }

    fn pid(&self) -> u32 {
        self.process.0.id()
    }

    /// Sends a command, and returns its response.
    fn request(&mut self, command: &str) -> Result<String> {
        let commands = self.process.0.stdin.as_mut().context("stdin is piped")?;
        let mut response = String::new();
        if writeln!(commands, "{command}").is_err() || self.responses.read_line(&mut response)? == 0
        {
            bail!("the Java clients exited{}", self.process.error_output());
        }
        Ok(response.trim_end().to_owned())
    }
}

/// Runs `work` with the run's Java clients, on the deployment's client CPUs. First warms up the
/// clients and the brokers, if they have not met before.
fn with_clients<T>(
    deployment: &mut Deployment,
    work: impl FnOnce(&mut Deployment, &mut JavaClients) -> Result<T>,
) -> Result<T> {
    // The clients are put back only after a success, because a failure may leave a load running.
    let mut clients = match deployment.testbed.take_java_clients() {
        Some(clients) => clients,
        None => JavaClients::start()?,
    };
    let pid = clients.pid();
    pin_process(pid, &deployment.client_cpus)?;

    // Kafka runs other code with fsync, so each of its two systems has a warm-up.
    let key = format!("Java clients {pid} on {:?}", deployment.system);
    deployment.prepare_once(&key, |deployment| warm_up(deployment, &mut clients))?;

    let result = work(deployment, &mut clients)?;
    deployment.testbed.keep_java_clients(clients);
    Ok(result)
}

/// Runs every kind of load until the JIT compilers of the clients and of Kafka are mostly idle.
/// This also makes the first use of the memory that the brokers' caches will need.
fn warm_up(deployment: &mut Deployment, clients: &mut JavaClients) -> Result<()> {
    let duration = deployment.testbed.settings.warm_up / WARM_UP.len() as u32;
    if duration.is_zero() {
        return Ok(());
    }

    until_compiled(deployment, Some(clients.pid()), |deployment| {
        for load in WARM_UP {
            load.run(deployment, clients, |deployment, _| {
                load.wait(deployment, duration)
            })?;
        }
        Ok(())
    })?;
    deployment.clean_up()
}

/// Counts system calls and allocations, which needs `perf` and permission to add probes. Inlined
/// calls of Rust's allocator are not counted.
pub(crate) fn counts(deployment: &mut Deployment) -> Result<Sample> {
    let pid = deployment.process(1).pid()?;
    let seconds = deployment.duration.as_secs_f64();
    let group = format!("through_{pid}");
    let stat = |events: &str| {
        let words = format!("stat -x, --log-fd 1 -p {pid} -e {events} sleep {seconds}");
        output(Command::new("perf").args(words.split(' ')))
    };

    let count = |_: &Deployment, _: &mut JavaClients| {
        // System calls are counted first, because probes slow the broker down.
        let calls = stat("raw_syscalls:sys_enter")?;
        let probes = format!("{group}:*");
        let allocations = add_probes(pid, &group).and_then(|()| stat(&probes));
        let removed = output(Command::new("perf").args(["probe", "-d", &probes]));
        let printed = format!("{calls}\n{}", allocations?);
        removed.map(|_| printed)
    };
    let LoadRun { value, delivered } = with_clients(deployment, |deployment, clients| {
        SEVERAL_CLIENTS.run(deployment, clients, count)
    })?;
    let rate = delivered.records / delivered.seconds;

    // A line has a count, a unit, and the event as GROUP:NAME.
    let mut sample = Sample::default();
    for line in value.lines() {
        if let [count, _, _, event, ..] = line.split([',', ':']).collect::<Vec<_>>()[..] {
            let count: f64 = count.parse().with_context(|| line.to_owned())?;
            let each = count / seconds / rate;
            sample = sample.with(&format!("{event} per record"), each);
        }
    }
    Ok(sample)
}

/// Adds `perf` probes, in the event group `group`, to the allocation functions of libc and of Rust.
fn add_probes(pid: u32, group: &str) -> Result<()> {
    let maps = fs::read_to_string(format!("/proc/{pid}/maps"))?;
    let libc = maps
        .split_whitespace()
        .find(|path| path.contains("/libc.so"));
    let libc = libc.context("the broker does not use libc.so")?;
    let program = fs::read_link(format!("/proc/{pid}/exe"))?
        .display()
        .to_string();
    let symbols = output(Command::new("nm").arg(&program))?;
    let mut probes = Vec::from(["malloc", "posix_memalign"].map(|name| (libc, name, name)));
    for symbol in symbols.split_whitespace() {
        if let Some((_, name @ ("alloc" | "alloc_zeroed" | "realloc"))) =
            symbol.rsplit_once("__rust_")
        {
            probes.push((&program, name, symbol));
        }
    }

    for (file, name, symbol) in probes {
        let probe = format!("{group}:calls_of_{name}={symbol}");
        output(Command::new("perf").args(["probe", "-x", file, "--no-demangle", &probe]))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_result_of_clients_and_rejects_empty_one() {
        let mut latencies = LatencyHistogram::default();
        latencies.record_many(1000, 3);
        let encoded = latencies.encode().unwrap();

        let delivered = Delivered::parse(&format!("3 1500000000 {encoded}")).unwrap();
        assert_eq!((delivered.records, delivered.seconds), (3.0, 1.5));
        assert_eq!(delivered.latencies, latencies);
        assert!(Delivered::parse(&format!("0 1500000000 {encoded}")).is_err());
        assert!(Delivered::parse("ok").is_err());
    }
}
