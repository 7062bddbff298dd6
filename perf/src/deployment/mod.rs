//! A *deployment*: the running servers of one system under test, such as Tailwater or Kafka, on one
//! node or on three.
//!
//! [`Deployment::start`] starts the servers that a [`Setup`] describes. A *workload*, which is the
//! function of one benchmark, then uses the deployment to create topics, to stop and restart nodes,
//! and to read the servers' resource usage.

mod cloud_volume;
mod delay;
mod disk;
mod jit;
mod node;
pub(crate) mod process;
pub(crate) mod s3_server;
mod setup;
mod testbed;

use std::fs;
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use rustix::process::Signal;
use tailwater_client::security::tls::{ClientTls, Keystore, Secret};
use tempfile::TempDir;

use self::disk::LoopDisk;
pub(crate) use self::jit::JitCompilers;
use self::node::{Listeners, Node, NodePlan};
use self::process::Process;
pub(crate) use self::setup::{Placement, Setup, System};
pub(crate) use self::testbed::Testbed;
use crate::client::{BrokerClient, ControlClient, NewTopic, Prober};
use crate::clock::{now_ns, retry, timed};
use crate::security::ClientSecurity;
use crate::{http, machine};

/// The interval between checks for disk space that deleted topics are still freeing, and the
/// maximum number of checks.
const SETTLE_INTERVAL: Duration = Duration::from_millis(300);
const SETTLE_CHECKS_MAX: usize = 100;
/// Slightly more than the time for which Tailwater reuses a page of metrics.
pub(crate) const METRICS_REUSE: Duration = Duration::from_millis(1100);

/// Topic configuration keys and values.
pub(crate) type TopicConfigs<'a> = &'a [(&'a str, &'a str)];

/// A topic whose partitions all have the same leader, because a load connects to a single broker.
#[derive(Clone)]
pub(crate) struct Topic {
    pub(crate) name: String,
    pub(crate) partitions: usize,
    pub(crate) leader: SocketAddr,
    pub(crate) security: ClientSecurity,
    pub(crate) client_cpus: Vec<usize>,
}

/// Resource usage, summed over all nodes. It is NaN for a broker that the run did not start.
#[derive(Clone, Copy)]
pub(crate) struct Usage {
    pub(crate) cpu_seconds: f64,
    pub(crate) read_bytes: f64,
    pub(crate) written_bytes: f64,
}

/// Running servers, which are killed on drop. In a cluster, every node is a broker and a voter.
pub(crate) struct Deployment {
    pub(crate) system: System,
    /// The standard duration of a measurement.
    pub(crate) duration: Duration,
    pub(crate) broker_cpu: usize,
    pub(crate) client_cpus: Vec<usize>,
    /// The plaintext address of each node, in the order of their IDs.
    pub(crate) addrs: Vec<SocketAddr>,
    security: ClientSecurity,
    /// The topics that [`Deployment::clean_up`] deletes.
    topics: Vec<String>,
    /// The keys of [`Deployment::prepare_once`].
    prepared: Vec<String>,
    // Dropped in this order: a node cannot exit while its disk is frozen, and its files are removed
    // last.
    disks: Vec<LoopDisk>,
    pub(crate) nodes: Vec<Node>,
    dir: TempDir,
    pub(crate) testbed: Arc<Testbed>,
}

impl Deployment {
    /// Starts empty servers and waits until they respond.
    pub(crate) fn start(testbed: &Arc<Testbed>, system: System, setup: &Setup) -> Result<Self> {
        let settings = &testbed.settings;
        let broker = settings.broker_cpus.clone();
        let client = settings.client_cpus.clone();
        let all = machine::usable_cpus()?;
        let (cpus, client_cpus) = match setup.placement {
            Placement::Separate => (broker, client),
            Placement::Swapped => (client, vec![broker[0]]),
            Placement::Shared => (all.clone(), all.into_iter().rev().collect()),
        };

        let mut deployment = Self {
            system,
            duration: settings.duration,
            broker_cpu: cpus[0],
            client_cpus,
            addrs: Vec::new(),
            security: ClientSecurity::default(),
            topics: Vec::new(),
            prepared: Vec::new(),
            disks: Vec::new(),
            nodes: Vec::new(),
            dir: testbed.temp_dir()?,
            testbed: Arc::clone(testbed),
        };

        // With `--against`, a broker that is already running takes Tailwater's place.
        match settings.against {
            Some(addr) if system == System::Tailwater => deployment.addrs.push(addr),
            _ => deployment.spawn_nodes(setup, &cpus)?,
        }
        deployment.start_nodes()?;
        Ok(deployment)
    }

    /// Prepares the disks, the keystore and the addresses, and starts each node without waiting for
    /// it.
    fn spawn_nodes(&mut self, setup: &Setup, cpus: &[usize]) -> Result<()> {
        let node_dir = |id: usize| self.dir.path().join(format!("node-{id}"));
        if setup.is_in_cloud {
            for id in 1..=setup.nodes {
                self.disks
                    .push(LoopDisk::mount_cloud_volume(&node_dir(id))?);
            }
        } else if setup.has_freezable_disk {
            self.disks
                .push(LoopDisk::mount(&node_dir(setup.nodes), "ext4")?);
        }

        let keystore = setup.has_tls.then(|| self.dir.path().join("broker.pem"));
        if let Some(path) = &keystore {
            self.security = create_keystore(path)?;
        }

        // Every node needs the quorum addresses of all nodes. In the emulated cloud, those
        // addresses belong to proxies that add latency.
        let members = (1..=setup.nodes).map(|id| Ok((id, Listeners::pick()?)));
        let members = members.collect::<Result<Vec<_>>>()?;
        let voters = members.iter().map(|(id, listeners)| {
            if setup.is_in_cloud && setup.nodes > 1 {
                Ok(format!("{id}@{}", delay::distant(listeners.quorum)?))
            } else {
                Ok(format!("{id}@{}", listeners.quorum))
            }
        });
        let voters = voters.collect::<Result<Vec<_>>>()?.join(",");

        for (id, listeners) in members {
            let plan = NodePlan {
                testbed: &self.testbed,
                system: self.system,
                setup,
                id,
                listeners,
                voters: &voters,
                cpus,
                keystore: keystore.as_deref(),
                data_dir: node_dir(id).join("data"),
            };
            self.nodes.extend(plan.spawn()?);
            self.addrs.push(listeners.clients);
        }
        Ok(())
    }

    /// Starts the nodes that were stopped, and waits until every node knows all of them.
    pub(crate) fn start_nodes(&mut self) -> Result<()> {
        for node in &mut self.nodes {
            node.process.start()?;
        }

        for (node, addr) in self.nodes.iter_mut().zip(&self.addrs) {
            node.process.retry(|| {
                // These systems do not speak Kafka's protocol, so an open port has to suffice.
                if matches!(
                    self.system,
                    System::Redis | System::Mosquitto | System::RabbitMq
                ) {
                    return Ok(TcpStream::connect(addr).map(drop)?);
                }
                let live = BrokerClient::new(*addr).live_brokers()?;
                ensure!(live >= self.addrs.len(), "{addr} knows {live} brokers");
                Ok(())
            })?;
        }
        Ok(())
    }

    /// Makes these servers act as `system`, which must have the same [`System::deployed`]. Kafka
    /// switches fsync on and off while it runs, so that one warmed-up JVM serves both of its
    /// systems. The default also applies to the topics of its coordinators.
    pub(crate) fn act_as(&mut self, system: System) -> Result<()> {
        if system.is_kafka() && system != self.system {
            let messages = (system == System::KafkaFsync).then_some("1");
            self.control()?
                .set_default("log.flush.interval.messages", messages)?;
            self.system = system;
        }
        Ok(())
    }

    /// Returns the process of the node with this ID, from 1.
    pub(crate) fn process(&mut self, id: i32) -> &mut Process {
        &mut self.nodes[id as usize - 1].process
    }

    /// Stops a standalone broker with `signal` and starts it. Returns the milliseconds from exec to
    /// its first response.
    pub(crate) fn restart(&mut self, signal: Signal) -> Result<f64> {
        self.process(1).stop(signal)?;
        Ok(timed(|| self.start_nodes())?.elapsed_ms)
    }

    /// Kills a standalone broker and removes its data. Returns the broker's command, so that the
    /// caller can add flags before [`Deployment::start_nodes`] starts it again.
    pub(crate) fn wipe(&mut self) -> Result<&mut Command> {
        self.process(1).stop(Signal::KILL)?;
        fs::remove_dir_all(&self.nodes[0].data_dir)?;
        Ok(&mut self.process(1).command)
    }

    /// Replaces a standalone Tailwater with an empty one that has an admin API, which is otherwise
    /// off.
    pub(crate) fn enable_admin(&mut self) -> Result<()> {
        let flag = format!("--admin={}", self.nodes[0].listeners.admin);
        self.wipe()?.arg(flag);
        self.start_nodes()
    }

    /// Returns the `/metrics` pages of all nodes.
    pub(crate) fn metrics(&self) -> Result<String> {
        let page = |node: &Node| http::get(&format!("http://{}/metrics", node.listeners.admin));
        self.nodes.iter().map(page).collect()
    }

    /// Suspends or resumes a standalone server. A cluster keeps running, or its nodes would be
    /// fenced.
    pub(crate) fn set_suspended(&self, is_suspended: bool) -> Result<()> {
        match self.nodes.as_slice() {
            [node] if is_suspended => node.process.signal(Signal::STOP),
            [node] => node.process.signal(Signal::CONT),
            _ => Ok(()),
        }
    }

    /// Blocks all writes of the last node, or lets them continue.
    pub(crate) fn set_frozen(&mut self, is_frozen: bool) -> Result<()> {
        let disk = self
            .disks
            .last_mut()
            .context("there is no freezable disk")?;
        disk.set_frozen(is_frozen)
    }

    /// Returns the directory that holds the data of all nodes.
    pub(crate) fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Applies `--size-percent` to a count.
    pub(crate) fn scaled(&self, count: usize) -> usize {
        self.testbed.settings.scaled(count)
    }

    /// Returns the command `tailwater WORDS`, where spaces separate the words.
    pub(crate) fn tailwater(&self, words: &str) -> Command {
        let mut command = process::command(self.testbed.binary(self.system), &[]);
        command.args(words.split(' '));
        command
    }

    /// Runs `work` on the clients' first CPU.
    pub(crate) fn as_client<T: Send>(&self, work: impl FnOnce() -> Result<T> + Send) -> Result<T> {
        machine::on_cpu(self.client_cpus[0], work)
    }

    pub(crate) fn client(&self) -> BrokerClient {
        BrokerClient::new(self.addrs[0])
    }

    pub(crate) fn control(&self) -> Result<ControlClient> {
        ControlClient::open(self.addrs[0])
    }

    /// Runs `prepare` unless it has run under this key, for data that several measurements read.
    pub(crate) fn prepare_once(
        &mut self,
        key: &str,
        prepare: impl FnOnce(&mut Self) -> Result<()>,
    ) -> Result<()> {
        if !self.prepared.iter().any(|done| done == key) {
            prepare(self)?;
            self.prepared.push(key.to_owned());
        }
        Ok(())
    }

    /// Describes an existing topic that is led by the node at `index`.
    pub(crate) fn topic(&self, name: &str, partitions: usize, index: usize) -> Topic {
        Topic {
            name: name.to_owned(),
            partitions,
            leader: match self.security.tls {
                Some(_) => self.nodes[index].listeners.tls,
                None => self.addrs[index],
            },
            security: self.security.clone(),
            client_cpus: match self.addrs.len() {
                1 => self.client_cpus.clone(),
                _ => vec![self.client_cpus[index % self.client_cpus.len()]],
            },
        }
    }

    /// Creates a topic that lasts as long as this standalone broker.
    pub(crate) fn create_named(
        &self,
        name: &str,
        partitions: usize,
        configs: TopicConfigs<'_>,
    ) -> Result<Topic> {
        self.control()?.create(&NewTopic {
            name,
            partitions,
            configs,
        })?;
        Ok(self.topic(name, partitions, 0))
    }

    /// Creates topics for the current measurement: one for each node, with `partitions` partitions
    /// in total.
    pub(crate) fn create_topics(
        &mut self,
        partitions: usize,
        configs: TopicConfigs<'_>,
    ) -> Result<Vec<Topic>> {
        let leaders = self.addrs.len().min(partitions);
        let mut topics = Vec::new();
        for (index, replicas) in balanced_replicas(leaders).into_iter().enumerate() {
            let name = self.create_assigned(&vec![replicas; partitions / leaders], configs)?;
            topics.push(self.topic(&name, partitions / leaders, index));
        }
        Ok(topics)
    }

    /// Creates a topic for the current measurement with a partition for each item of `replicas`,
    /// and returns its name. A standalone broker ignores the node IDs. In a cluster, waits until
    /// each partition has a full ISR and its first replica as leader.
    pub(crate) fn create_assigned(
        &mut self,
        replicas: &[[i32; 3]],
        configs: TopicConfigs<'_>,
    ) -> Result<String> {
        let name = format!("perf-{}", now_ns());
        self.topics.push(name.clone());

        // Kafka rejects this key, and caches writes by default.
        let mut configs = configs.to_vec();
        if self.system == System::Kafka {
            configs.retain(|(key, _)| *key != "write.caching");
        }
        if self.addrs.len() == 1 {
            return Ok(self.create_named(&name, replicas.len(), &configs)?.name);
        }

        configs.push(("min.insync.replicas", "2"));
        retry(|| self.client().create_topic(&name, replicas, &configs))?;
        for addr in &self.addrs {
            retry(|| restore_leaders(*addr, &name))?;
        }
        // Kafka advertises leaders before they are ready to serve.
        Prober::start(&self.addrs, &name, replicas.len())?;
        // A follower that was still creating its replicas may have left the ISR during those
        // writes.
        retry(|| restore_leaders(self.addrs[0], &name))?;
        Ok(name)
    }

    /// Deletes the topics of the last measurement.
    pub(crate) fn clean_up(&mut self) -> Result<()> {
        if !self.topics.is_empty() {
            let mut control = self.control()?;
            for name in self.topics.drain(..) {
                control.delete(&name)?;
            }
            self.wait_for_deletions()?;
        }
        Ok(())
    }

    /// Waits until no more disk space is being freed, which would disturb the next measurement.
    fn wait_for_deletions(&self) -> Result<()> {
        let free_blocks = || rustix::fs::statvfs(self.dir()).map(|stats| stats.f_bfree);
        for _ in 0..SETTLE_CHECKS_MAX {
            let before = free_blocks()?;
            std::thread::sleep(SETTLE_INTERVAL);
            self.testbed.sync()?;
            if free_blocks()? <= before {
                break;
            }
        }
        Ok(())
    }

    pub(crate) fn pids(&self) -> impl Iterator<Item = u32> {
        self.nodes.iter().filter_map(|node| node.process.pid().ok())
    }

    /// Sums a statistic of a process over all running nodes. Returns NaN if there are none.
    pub(crate) fn total(&self, statistic: impl Fn(u32) -> u64) -> f64 {
        let values = self.pids().map(|pid| statistic(pid) as f64);
        values.reduce(|sum, value| sum + value).unwrap_or(f64::NAN)
    }

    /// Returns the CPU time that all nodes have used since their startup.
    pub(crate) fn cpu_seconds(&self) -> f64 {
        self.total(machine::cpu_ns) / 1e9
    }

    /// Returns a field of /proc/PID/status, such as `VmRSS`, summed over all nodes, in MB.
    pub(crate) fn memory_mb(&self, field: &str) -> f64 {
        self.total(|pid| machine::status_bytes(pid, field)) / 1e6
    }

    /// Runs `work`, and returns its result with the resources that the servers used meanwhile.
    pub(crate) fn usage_during<T>(&self, work: impl FnOnce() -> Result<T>) -> Result<(T, Usage)> {
        let counters = [
            machine::cpu_ns,
            machine::disk_read_bytes,
            machine::disk_write_bytes,
        ];
        let before = counters.map(|counter| self.total(counter));
        let result = work()?;
        let used = |index: usize| self.total(counters[index]) - before[index];

        let usage = Usage {
            cpu_seconds: used(0) / 1e9,
            read_bytes: used(1),
            written_bytes: used(2),
        };
        Ok((result, usage))
    }
}

/// Returns an assignment that spreads leaders, and the successors of each leader, evenly over three
/// nodes.
pub(crate) fn balanced_replicas(partitions: usize) -> Vec<[i32; 3]> {
    let orders = [
        [1, 2, 3],
        [2, 3, 1],
        [3, 1, 2],
        [1, 3, 2],
        [2, 1, 3],
        [3, 2, 1],
    ];
    orders.into_iter().cycle().take(partitions).collect()
}

/// Succeeds if all ISRs are full and all partitions have their preferred leader. If only the
/// leaders are wrong, requests elections and fails, so that the caller retries.
fn restore_leaders(addr: SocketAddr, topic: &str) -> Result<()> {
    let mut client = BrokerClient::new(addr);
    let mut partitions = client.partitions(topic)?;
    let is_replicated = partitions
        .iter()
        .all(|partition| partition.isr_nodes.len() == 3);
    ensure!(is_replicated, "{topic} is under-replicated");

    partitions.retain(|partition| partition.replica_nodes.first() != Some(&partition.leader_id));
    if partitions.is_empty() {
        return Ok(());
    }

    let moved = partitions.iter().map(|partition| partition.partition_index);
    client.elect_preferred(topic, moved.collect())?;
    anyhow::bail!("partitions of {topic} lack their preferred leader")
}

/// Writes a new key and certificate to `path`, and returns a client configuration that trusts it.
fn create_keystore(path: &Path) -> Result<ClientSecurity> {
    let identity = rcgen::generate_simple_self_signed(vec!["127.0.0.1".to_owned()])?;
    let certificate = identity.cert.pem();
    fs::write(path, identity.signing_key.serialize_pem() + &certificate)?;
    let client = ClientTls {
        trust: Some(Keystore::Text(Secret(certificate))),
        ..ClientTls::default()
    };
    let tls = Some(client.load().map_err(anyhow::Error::msg)?);
    Ok(ClientSecurity { tls, sasl: None })
}
