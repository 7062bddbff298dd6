//! Starts one server for a benchmark.
//!
//! A [`NodePlan`] holds the node's addresses, CPUs and options. [`NodePlan::spawn`] turns them into
//! the command line of the system under test: Tailwater, Kafka, or another server that Tailwater is
//! compared with. The scripts in `perf/peers` start most of the other servers.

use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Result;

use super::process::{Process, command, cpu_list, free_addr, script};
use super::{Placement, Setup, System, Testbed};

/// Settings that shorten the delays of both Tailwater and Kafka, because a measurement is shorter
/// than the default delays.
const SETTINGS: [&str; 3] = [
    "log.cleaner.backoff.ms=1000",
    "log.retention.check.interval.ms=1000",
    "group.initial.rebalance.delay.ms=0",
];
const KAFKA_SETTINGS: [&str; 5] = [
    "process.roles=broker,controller",
    "controller.listener.names=CONTROLLER",
    "group.consumer.min.heartbeat.interval.ms=1000",
    // Prompt retention and removal of deleted files limit the disk space.
    "log.initial.task.delay.ms=1000",
    "log.segment.delete.delay.ms=100",
];
const STANDALONE_KAFKA_SETTINGS: [&str; 6] = [
    "share.coordinator.state.topic.replication.factor=1",
    "share.coordinator.state.topic.min.isr=1",
    "offsets.topic.replication.factor=1",
    "transaction.state.log.replication.factor=1",
    "transaction.state.log.min.isr=1",
    // The session must survive while the process is suspended.
    "broker.session.timeout.ms=1000000000",
];

/// The addresses reserved for a node.
#[derive(Clone, Copy)]
pub(crate) struct Listeners {
    pub(crate) clients: SocketAddr,
    pub(crate) tls: SocketAddr,
    /// Tailwater's cluster listener, or Kafka's controller listener.
    pub(crate) quorum: SocketAddr,
    pub(crate) admin: SocketAddr,
}

impl Listeners {
    pub(super) fn pick() -> Result<Self> {
        Ok(Self {
            clients: free_addr()?,
            tls: free_addr()?,
            quorum: free_addr()?,
            admin: free_addr()?,
        })
    }
}

/// One server.
pub(crate) struct Node {
    pub(crate) listeners: Listeners,
    pub(crate) data_dir: PathBuf,
    pub(crate) process: Process,
}

/// Everything that determines a node's command line.
pub(super) struct NodePlan<'a> {
    pub(super) testbed: &'a Testbed,
    pub(super) system: System,
    pub(super) setup: &'a Setup,
    /// The ID, from 1.
    pub(super) id: usize,
    pub(super) listeners: Listeners,
    pub(super) voters: &'a str,
    /// The CPUs of all nodes.
    pub(super) cpus: &'a [usize],
    /// The PEM file with the key and the certificate of the TLS listener.
    pub(super) keystore: Option<&'a Path>,
    pub(super) data_dir: PathBuf,
}

impl NodePlan<'_> {
    /// Starts the node without waiting for it. Returns `None` if the system needs no process.
    pub(super) fn spawn(self) -> Result<Option<Node>> {
        fs::create_dir_all(&self.data_dir)?;
        let command = match self.system {
            System::Host => return Ok(None),
            System::Tailwater | System::Uring | System::Repeat | System::Baseline => {
                self.tailwater()
            }
            System::Kafka | System::KafkaFsync => self.kafka()?,
            System::Discard => self.discard()?,
            System::Redis => self.redis(),
            System::Mosquitto => self.peer("peers/mosquitto"),
            System::RabbitMq => self.peer("peers/rabbitmq"),
        };
        let name = format!("{:?}-{}", self.system, self.id);
        Ok(Some(Node {
            process: self.testbed.spawn(&name, command)?,
            listeners: self.listeners,
            data_dir: self.data_dir,
        }))
    }

    fn client_listeners(&self) -> String {
        let Listeners { clients, tls, .. } = self.listeners;
        match self.keystore {
            Some(_) => format!("PLAINTEXT://{clients},SSL://{tls}"),
            None => format!("PLAINTEXT://{clients}"),
        }
    }

    fn tailwater(&self) -> Command {
        // A node with one shard gets one CPU, chosen by its ID.
        let cpus = match self.setup.shards {
            1 => &[self.cpus[(self.id - 1) % self.cpus.len()]],
            _ => self.cpus,
        };

        let mut defaults = vec![
            format!("--listen={}", self.client_listeners()),
            format!("--data-dir={}", self.data_dir.display()),
            format!("--shards={}", self.setup.shards),
            format!("--cpus={}", cpu_list(cpus)),
        ];
        defaults.extend(SETTINGS.map(|setting| format!("--set={setting}")));
        if let Some(path) = self.keystore {
            defaults.push(format!("--tls-cert={}", path.display()));
        }
        if self.setup.matches_kafka_heap {
            defaults.push("--memory=1GiB".to_owned());
        }
        if self.setup.nodes > 1 {
            defaults.push(format!("--node-id={}", self.id));
            defaults.push(format!("--voters={}", self.voters));
            defaults.push(format!("--cluster-listen={}", self.listeners.quorum));
            defaults.push(format!("--admin={}", self.listeners.admin));
        }

        // The scenario's and the user's flags replace the defaults of the same name.
        let mut flags = [&self.setup.flags[..], &self.testbed.settings.broker_flags].concat();
        if self.system == System::Uring {
            flags.retain(|flag| key(flag) != "--engine");
            flags.push("--engine=uring".to_owned());
        }
        defaults.retain(|default| flags.iter().all(|flag| key(flag) != key(default)));

        let mut command = command(self.testbed.binary(self.system), &[]);
        command.arg("serve").args(defaults).args(flags);
        command
    }

    /// Writes Kafka's properties file, and returns the command that starts Kafka with it.
    fn kafka(&self) -> Result<Command> {
        let clients = self.client_listeners();
        let quorum = self.listeners.quorum;
        let mut node_settings = vec![
            format!("node.id={}", self.id),
            format!("controller.quorum.voters={}", self.voters),
            format!("listeners={clients},CONTROLLER://{quorum}"),
            format!("log.dirs={}", self.data_dir.display()),
        ];
        let mut lines = [&SETTINGS[..], &KAFKA_SETTINGS].concat();

        if let Some(path) = self.keystore {
            node_settings.push(format!("ssl.keystore.location={}", path.display()));
            lines.push("ssl.keystore.type=PEM");
            lines.push(
                "listener.security.protocol.map=PLAINTEXT:PLAINTEXT,CONTROLLER:PLAINTEXT,SSL:SSL",
            );
        }
        if self.setup.nodes == 1 {
            lines.extend(STANDALONE_KAFKA_SETTINGS);
        }

        lines.extend(node_settings.iter().map(String::as_str));

        // Kafka also gets the settings that the scenario gives to Tailwater as `--set=KEY=VALUE`.
        let flags = self.setup.flags.iter();
        lines.extend(flags.filter_map(|flag| flag.strip_prefix("--set=")));
        let config = self.data_dir.with_extension("properties");
        fs::write(&config, lines.join("\n"))?;

        let mut command = self.pinned(&script("peers/kafka"));
        command.arg("node").arg(config).arg(&self.data_dir);
        Ok(command)
    }

    fn discard(&self) -> Result<Command> {
        let mut command = self.pinned(&std::env::current_exe()?);
        let listen = format!("--listen={}", self.listeners.clients);
        command.args(["discard", "--wait=spin", &listen]);
        Ok(command)
    }

    fn redis(&self) -> Command {
        let mut command = self.pinned(Path::new("redis-server"));
        let port = self.listeners.clients.port().to_string();
        command.args(["--bind", "127.0.0.1", "--port", &port, "--save", ""]);
        command.args(["--appendonly", "yes", "--appendfsync", "always"]);
        command.arg("--dir").arg(&self.data_dir);
        command
    }

    /// Returns the command for a script that takes a port and keeps its files in the current
    /// directory.
    fn peer(&self, name: &str) -> Command {
        let mut command = self.pinned(&script(name));
        command
            .arg(self.listeners.clients.port().to_string())
            .current_dir(&self.data_dir);
        command
    }

    /// Returns the command for a server that does not pin itself.
    fn pinned(&self, program: &Path) -> Command {
        match self.setup.placement {
            Placement::Shared => command(program, &[]),
            Placement::Separate | Placement::Swapped => command(program, &self.cpus[..1]),
        }
    }
}

/// Returns a flag without its value.
fn key(flag: &str) -> &str {
    flag.rsplit_once('=').map_or(flag, |(key, _)| key)
}
