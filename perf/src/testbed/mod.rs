//! The testbed that runs scenarios. It manages the brokers under test, the baselines and CPU pinning.

mod loads;
mod measured;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, ensure};

use crate::bare::RuntimeBenchmark;
use crate::clients;
use crate::clock::SECOND_NS;
use crate::control::{self, ControlClient, NewTopic};
use crate::load::LoadMode;
use crate::peers::{Paused, Peer, TailwaterPlan};
use crate::poller::WaitMode;
use crate::references::{self, RawDisk, RoundTripSpec};
use crate::sink::{Sink, SinkPlan};
use crate::suite::{
    Client, ClientTarget, CpuRole, DedicatedBroker, STAGED, ScenarioKind, Workload,
};
use loads::ResourceUsage;

pub(crate) use measured::Measured;

/// Configuration of the testbed.
pub(crate) struct TestbedPlan {
    /// Address of a broker that is already running.
    pub(crate) against: Option<SocketAddr>,
    /// Broker binary for the testbed to start.
    pub(crate) broker: Option<PathBuf>,
    /// Broker flags in addition to those that the testbed sets.
    pub(crate) broker_flags: Vec<String>,
    pub(crate) scratch: PathBuf,
    /// The broker's CPUs. A single shard runs on the first; multiple shards are assigned round-robin to all of them.
    pub(crate) broker_cpus: Vec<usize>,
    pub(crate) client_cpus: Vec<usize>,
    /// Duration of each measurement.
    pub(crate) slice_ns: u64,
    pub(crate) with_kafka: bool,
}

/// The running brokers and the resources that scenarios share.
pub(crate) struct Testbed {
    plan: TestbedPlan,
    raw: RawDisk,
    /// The broker under test, if the testbed started it.
    broker: Option<Peer>,
    /// A second broker with `--poll spin`, started on first use.
    spinner: Option<Peer>,
    /// The Kafka broker, started on first use, or the reason why it is unavailable.
    kafka: Option<Result<Peer, String>>,
    redis: Option<Result<Peer, String>>,
    topics: usize,
}

/// Duration of the load that warms up Kafka's JIT compiler before measurements start.
const KAFKA_WARM_UP_NS: u64 = 15 * SECOND_NS;
/// Broker flags that check retention every second, because scenarios are shorter than the default interval of five
/// minutes.
const RETENTION_EACH_SECOND: &[&str] = &["--set", "log.retention.check.interval.ms=1000"];
const RESTART_MAX: Duration = Duration::from_secs(60);

/// Kafka's only non-default setting. It keeps the broker session alive while Kafka is paused during other scenarios.
const KAFKA_CONFIGS: &[&str] = &["broker.session.timeout.ms=1000000000"];

impl Testbed {
    /// Starts the broker, unless the plan names one that is already running.
    pub(crate) fn open(plan: TestbedPlan) -> anyhow::Result<Self> {
        ensure!(
            plan.against.is_some() || plan.broker.is_some(),
            "no broker to measure"
        );
        std::fs::create_dir_all(&plan.scratch)?;
        let raw = RawDisk::new(&plan.scratch)?;
        let mut testbed = Self {
            plan,
            raw,
            broker: None,
            spinner: None,
            kafka: None,
            redis: None,
            topics: 0,
        };
        if testbed.plan.against.is_none() {
            let start = DedicatedBroker {
                shards: 1,
                on: CpuRole::Broker,
                poll: "park",
                flags: &[],
            };
            testbed.broker = Some(Peer::tailwater(&testbed.tailwater("broker", &start)?)?);
        }
        Ok(testbed)
    }

    fn cpu(&self, core: CpuRole) -> usize {
        match core {
            CpuRole::Broker => self.plan.broker_cpus[0],
            CpuRole::Client => self.client_cpu(),
        }
    }

    fn client_cpu(&self) -> usize {
        self.plan.client_cpus[0]
    }

    fn tailwater(&self, name: &str, start: &DedicatedBroker) -> anyhow::Result<TailwaterPlan> {
        let data_dir = self.plan.scratch.join(name);
        if data_dir.exists() {
            std::fs::remove_dir_all(&data_dir)?;
        }
        let flags = RETENTION_EACH_SECOND.iter().chain(start.flags);
        let flags = flags.map(|flag| (*flag).to_owned());
        Ok(TailwaterPlan {
            binary: self
                .plan
                .broker
                .clone()
                .context("this scenario starts its own broker and requires --broker")?,
            data_dir,
            cpus: match start.on {
                CpuRole::Broker if start.shards > 1 => self.plan.broker_cpus.clone(),
                on => vec![self.cpu(on)],
            },
            shards: start.shards,
            poll: start.poll.to_owned(),
            flags: flags
                .chain(self.plan.broker_flags.iter().cloned())
                .collect(),
        })
    }

    /// Pauses every server that the testbed started except the one given by `but`, and flushes the dirty pages of Kafka
    /// and Redis, so that none of them disturbs the measurement.
    fn quiet(&self, but: ActivePeer) -> anyhow::Result<Vec<Paused>> {
        let started = |peer: &'_ Option<Result<Peer, String>>| matches!(peer, Some(Ok(_)));
        let peers = [
            (ActivePeer::Broker, self.broker.as_ref()),
            (ActivePeer::Spinner, self.spinner.as_ref()),
            (
                ActivePeer::Kafka,
                self.kafka.as_ref().and_then(|it| it.as_ref().ok()),
            ),
            (
                ActivePeer::Redis,
                self.redis.as_ref().and_then(|it| it.as_ref().ok()),
            ),
        ];
        let others = peers.into_iter().filter(|(which, _)| *which != but);
        let paused: Vec<_> = others
            .filter_map(|(_, peer)| Some(peer?.paused()))
            .collect::<anyhow::Result<_>>()?;
        if started(&self.kafka) || started(&self.redis) {
            let dir = std::fs::File::open(&self.plan.scratch)?;
            rustix::fs::syncfs(dir).context("cannot flush the data of Kafka and Redis")?;
        }
        Ok(paused)
    }

    fn start_spinner(&self) -> anyhow::Result<Peer> {
        let start = DedicatedBroker {
            shards: 1,
            on: CpuRole::Broker,
            poll: "spin",
            flags: STAGED,
        };
        Peer::tailwater(&self.tailwater("spinner", &start)?)
    }

    /// Runs one scenario while the other managed brokers are paused.
    pub(crate) fn measure(&mut self, work: &ScenarioKind) -> anyhow::Result<Measured> {
        let runs = ActivePeer::of(work);
        if runs == ActivePeer::Spinner && self.spinner.is_none() {
            self.spinner = Some(self.start_spinner()?);
        }
        let _quiet = self.quiet(runs)?;
        let (slice_ns, broker_cpu, client_cpu) = (
            self.plan.slice_ns,
            self.plan.broker_cpus[0],
            self.client_cpu(),
        );
        match work {
            ScenarioKind::Load(workload) => {
                let (addr, pid) = self.broker_under_measurement()?;
                self.load(addr, pid, workload)
            }
            ScenarioKind::Spinning(workload) => {
                let spinner = self
                    .spinner
                    .as_ref()
                    .context("the busy-polling broker was not started")?;
                let (addr, pid) = (spinner.addr, spinner.pid);
                self.load(addr, Some(pid), workload)
            }
            ScenarioKind::Kafka(workload) => {
                let (addr, pid) = self.kafka()?;
                self.load(addr, Some(pid), workload)
            }
            ScenarioKind::Discard(workload) => self.discard(workload),
            ScenarioKind::RawDisk { on } => {
                let times = self.raw.run(self.cpu(*on), client_cpu, slice_ns);
                times.map(Measured::of_latency)
            }
            ScenarioKind::RawDiskAt { rate } => {
                let times = self.raw.run_at(*rate, broker_cpu, client_cpu, slice_ns);
                times.map(Measured::of_latency)
            }
            ScenarioKind::RoundTrip { wait } => {
                let trip = RoundTripSpec::of_a_produce(*wait);
                let times = references::round_trips(trip, broker_cpu, client_cpu, slice_ns);
                times.map(Measured::of_latency)
            }
            ScenarioKind::DirectReads => {
                Ok(Measured::of_reads(self.raw.reads(broker_cpu, slice_ns)?))
            }
            ScenarioKind::Loopback => Ok(Measured::of_reads(references::stream(
                broker_cpu, client_cpu, slice_ns,
            )?)),
            ScenarioKind::Hop => {
                let hop = RuntimeBenchmark::Hop {
                    from_cpu: broker_cpu,
                    to_cpu: client_cpu,
                };
                hop.run_in_subprocess(slice_ns).map(Measured::of_latency)
            }
            ScenarioKind::EngineDisk { wait } => self.engine_disk(*wait),
            ScenarioKind::Client { client, on } => self.client(*client, *on),
            ScenarioKind::DedicatedBrokerClient { start, client } => {
                let peer = Peer::tailwater(&self.tailwater("own", start)?)?;
                self.client_on(*client, peer.addr, Some(peer.pid))
            }
            ScenarioKind::Redis => {
                let addr = self.redis()?;
                let times = references::redis_sets(addr, 1024, client_cpu, slice_ns);
                times.map(Measured::of_latency)
            }
            ScenarioKind::Start => self.start(),
            ScenarioKind::Restart => self.restart(),
            ScenarioKind::DedicatedBroker { start, load } => self.own(start, load),
        }
    }

    /// Measures durable writes through the broker's I/O engine alone.
    fn engine_disk(&self, wait: WaitMode) -> anyhow::Result<Measured> {
        let (cpu, client_cpu) = (self.plan.broker_cpus[0], self.client_cpu());
        let path = self.raw.path().to_owned();
        let write = RuntimeBenchmark::Write { path, cpu, wait };
        let measure = || write.run_in_subprocess(self.plan.slice_ns);
        let times = references::with_spinning_client(cpu, client_cpu, measure);
        times.map(Measured::of_latency)
    }

    /// Runs a load against the `discard` sink.
    fn discard(&mut self, workload: &Workload) -> anyhow::Result<Measured> {
        let sink = self.sink()?;
        self.load(sink.addr, None, workload)
    }

    /// Starts a sink that busy-polls on the broker's core.
    fn sink(&self) -> anyhow::Result<Sink> {
        Sink::start(SinkPlan {
            listen: SocketAddr::from(([127, 0, 0, 1], 0)),
            cpu: Some(self.plan.broker_cpus[0]),
            wait: WaitMode::Spin,
            stall: None,
        })
    }

    /// Runs a third-party producer on the client's core.
    fn client(&mut self, client: Client, on: ClientTarget) -> anyhow::Result<Measured> {
        let sink;
        let (addr, pid) = match on {
            ClientTarget::Broker => self.broker_under_measurement()?,
            ClientTarget::Kafka => {
                let (addr, pid) = self.kafka()?;
                (addr, Some(pid))
            }
            ClientTarget::Discard => {
                sink = self.sink()?;
                (sink.addr, None)
            }
        };
        self.client_on(client, addr, pid)
    }

    fn client_on(
        &mut self,
        client: Client,
        addr: SocketAddr,
        pid: Option<u32>,
    ) -> anyhow::Result<Measured> {
        let topic = self.new_topic();
        let mut control = ControlClient::open(addr)?;
        let new = NewTopic {
            name: &topic,
            partitions: clients::PARTITIONS,
            configs: &[],
        };
        control.create(&new)?;
        let duration = Duration::from_nanos(self.plan.slice_ns);
        let mut used = Vec::new();
        let ran = clients::run(client, addr, &topic, duration, self.client_cpu(), || {
            used.extend(pid.map(ResourceUsage::now));
        });
        control.delete(&topic)?;
        let ran = ran?;
        let mut measured = Measured::from_scalars([("records/s", ran.per_second())]);
        if let [before, after] = used.as_slice() {
            let us = after.since(before).cpu_ns as f64 / 1e3 / ran.records.max(1) as f64;
            measured.facts.insert("broker CPU us/record", us);
        }
        Ok(measured)
    }

    /// Returns the broker's address, and its process id if the testbed started it.
    fn broker_under_measurement(&self) -> anyhow::Result<(SocketAddr, Option<u32>)> {
        let started = self.broker.as_ref().map(|it| (it.addr, Some(it.pid)));
        started
            .or(self.plan.against.map(|addr| (addr, None)))
            .context("no broker to measure")
    }

    /// Runs a load against a broker started for this scenario only.
    fn own(&mut self, start: &DedicatedBroker, load: &Workload) -> anyhow::Result<Measured> {
        let peer = Peer::tailwater(&self.tailwater("own", start)?)?;
        let usual = self.plan.client_cpus.clone();
        // Swap cores, so that the broker and the client never share one.
        if start.on == CpuRole::Client {
            self.plan.client_cpus = vec![self.plan.broker_cpus[0]];
        }
        let measured = self.load(peer.addr, Some(peer.pid), load);
        self.plan.client_cpus = usual;
        measured
    }

    fn redis(&mut self) -> anyhow::Result<SocketAddr> {
        let (dir, cpu) = (self.plan.scratch.join("redis"), self.plan.broker_cpus[0]);
        // Remove old data: Redis would load it first and reject writes in the meantime.
        if self.redis.is_none() && dir.exists() {
            std::fs::remove_dir_all(&dir)?;
        }
        let started = self
            .redis
            .get_or_insert_with(|| Peer::redis(&dir, cpu).map_err(|error| format!("{error:#}")));
        started
            .as_ref()
            .map(|peer| peer.addr)
            .map_err(|reason| anyhow::anyhow!("{reason}"))
    }

    fn kafka(&mut self) -> anyhow::Result<(SocketAddr, u32)> {
        ensure!(self.plan.with_kafka, "disabled by --no-kafka");
        if self.kafka.is_none() {
            let dir = self.plan.scratch.join("kafka");
            if dir.exists() {
                std::fs::remove_dir_all(&dir)?;
            }
            std::fs::create_dir_all(&dir)?;
            println!("  starting and warming up Kafka");
            let started = Peer::kafka(&dir, self.plan.broker_cpus[0], KAFKA_CONFIGS);
            if let Ok(peer) = &started {
                let warm_up = Workload {
                    mode: LoadMode::Closed { depth: 4 },
                    connections: 4,
                    tail_readers: 1,
                    ..Workload::plain()
                };
                self.run_load(peer.addr, None, &warm_up, KAFKA_WARM_UP_NS)?;
            }
            self.kafka = Some(started.map_err(|error| format!("{error:#}")));
        }
        match self.kafka.as_ref().context("Kafka was not started")? {
            Ok(peer) => Ok((peer.addr, peer.pid)),
            Err(reason) => Err(anyhow::anyhow!("{reason}")),
        }
    }

    /// Starts a broker on an empty directory. Measures the time to its first response, and its memory after one idle
    /// second.
    fn start(&mut self) -> anyhow::Result<Measured> {
        let start = DedicatedBroker {
            shards: 1,
            on: CpuRole::Broker,
            poll: "park",
            flags: &[],
        };
        let broker = Peer::tailwater(&self.tailwater("start", &start)?)?;
        let took = control::wait_for_first_response(broker.addr, broker.began, RESTART_MAX)?;
        std::thread::sleep(Duration::from_secs(1));
        Ok(Measured::of_start(took, &broker))
    }

    /// Kills a broker after 1.5 seconds of load and measures the time from restart to the first response.
    fn restart(&mut self) -> anyhow::Result<Measured> {
        let start = DedicatedBroker {
            shards: 1,
            on: CpuRole::Broker,
            poll: "park",
            flags: &[],
        };
        let plan = self.tailwater("restart", &start)?;
        let broker = Peer::tailwater(&plan)?;
        let addr = broker.addr;
        let workload = Workload {
            connections: 16,
            partitions: 100,
            ..Workload::plain()
        };
        let loaded = std::thread::scope(|scope| {
            let load = scope.spawn(|| self.run_load(addr, None, &workload, 60 * SECOND_NS));
            std::thread::sleep(Duration::from_millis(1500));
            broker.kill()?;
            load.join()
                .map_err(|_| anyhow::anyhow!("the load panicked"))
        })?;
        ensure!(
            loaded.is_err(),
            "the load succeeded although its broker was killed"
        );
        let again = Peer::tailwater(&plan)?;
        let took = control::wait_for_first_response(again.addr, again.began, RESTART_MAX)?;
        Ok(Measured::of_start(took, &again))
    }
}

/// The managed broker that a scenario uses, which must not be paused.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ActivePeer {
    Neither,
    Broker,
    Spinner,
    Kafka,
    Redis,
}

impl ActivePeer {
    fn of(work: &ScenarioKind) -> Self {
        match work {
            ScenarioKind::Load(_) => Self::Broker,
            ScenarioKind::Spinning(_) => Self::Spinner,
            ScenarioKind::Kafka(_) => Self::Kafka,
            ScenarioKind::Redis => Self::Redis,
            ScenarioKind::Client { on, .. } => match on {
                ClientTarget::Broker => Self::Broker,
                ClientTarget::Kafka => Self::Kafka,
                ClientTarget::Discard => Self::Neither,
            },
            _ => Self::Neither,
        }
    }
}
