//! One process of a cluster.

use std::fs::{self, OpenOptions};
use std::net::{SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use anyhow::{Context, bail};
use rustix::process::{Pid, Signal, kill_process};

use super::{ClusterPlan, System};
use crate::{machine, metrics_page, peers};

/// The addresses of a node's listeners.
#[derive(Clone, Copy)]
pub(super) struct Listeners {
    pub(super) clients: SocketAddr,
    /// Tailwater's cluster listener, or Kafka's controller listener.
    pub(super) quorum: SocketAddr,
    admin: SocketAddr,
}

impl Listeners {
    /// Picks free ports from `ports`.
    pub(super) fn pick(ports: &mut impl Iterator<Item = u16>) -> anyhow::Result<Self> {
        let addrs = ports.map(|port| SocketAddr::from(([127, 0, 0, 1], port)));
        let mut free = addrs.filter(|addr| TcpListener::bind(addr).is_ok());
        let mut next = || free.next().context("no port is free");
        Ok(Self {
            clients: next()?,
            quorum: next()?,
            admin: next()?,
        })
    }
}

/// A Tailwater or Kafka node that can be stopped and started again. It is killed on drop.
pub(super) struct Node {
    pub(super) id: i32,
    pub(super) listeners: Listeners,
    command: Command,
    log: PathBuf,
    child: Option<Child>,
}

impl Node {
    /// Prepares a node whose data is below `dir`, without starting it.
    pub(super) fn new(
        plan: &ClusterPlan,
        system: System,
        (id, listeners): (i32, Listeners),
        voters: &str,
        dir: &Path,
    ) -> anyhow::Result<Self> {
        fs::create_dir_all(dir)?;
        let data = dir.join("data");
        // The kernel then kills the node when the main thread exits, even on SIGKILL.
        let mut command = Command::new("setpriv");
        command.args(["--pdeathsig", "KILL"]).stdin(Stdio::null());
        let Listeners {
            clients,
            quorum,
            admin,
        } = listeners;
        if system == System::Kafka {
            let config = dir.join("server.properties");
            let lines = [
                "process.roles=broker,controller".to_owned(),
                format!("node.id={id}"),
                format!("controller.quorum.voters={voters}"),
                format!("listeners=PLAINTEXT://{clients},CONTROLLER://{quorum}"),
                "controller.listener.names=CONTROLLER".to_owned(),
                format!("log.dirs={}", data.display()),
            ];
            fs::write(
                &config,
                [&lines[..], &plan.kafka_configs].concat().join("\n"),
            )?;
            command.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/peers/kafka-node"));
            command.arg(config).arg(data);
        } else {
            let cpus = machine::usable_cpus()?;
            let defaults = [
                ("--node-id", id.to_string()),
                ("--voters", voters.to_owned()),
                ("--listen", clients.to_string()),
                ("--admin", admin.to_string()),
                ("--data-dir", data.display().to_string()),
                ("--shards", "1".to_owned()),
                (
                    "--cpus",
                    cpus[usize::try_from(id - 1)? % cpus.len()].to_string(),
                ),
                // The size of Kafka's heap.
                ("--memory", "1GiB".to_owned()),
            ];
            command
                .arg(&plan.broker)
                .arg("serve")
                .args(&plan.broker_flags);
            for (name, value) in defaults {
                if !plan
                    .broker_flags
                    .iter()
                    .any(|flag| flag.split('=').next() == Some(name))
                {
                    command.arg(name).arg(value);
                }
            }
        }
        Ok(Self {
            id,
            listeners,
            command,
            log: plan
                .log_dir
                .join(format!("{system:?}-{id}.log").to_lowercase()),
            child: None,
        })
    }

    /// Starts the process, unless it was started and has not been reaped by [`Node::has_exited`].
    pub(super) fn start(&mut self) -> anyhow::Result<()> {
        if self.child.is_none() {
            let log = OpenOptions::new()
                .create(true)
                .append(true)
                .open(&self.log)?;
            let command = self.command.stdout(log.try_clone()?).stderr(log);
            let child = command.spawn().context("cannot run setpriv")?;
            peers::set_running(child.id(), true);
            self.child = Some(child);
        }
        Ok(())
    }

    pub(super) fn pid(&self) -> anyhow::Result<u32> {
        Ok(self.child.as_ref().context("the node is stopped")?.id())
    }

    pub(super) fn signal(&self, signal: Signal) -> anyhow::Result<()> {
        let pid = Pid::from_raw(i32::try_from(self.pid()?)?).context("invalid process id")?;
        Ok(kill_process(pid, signal)?)
    }

    /// Returns whether the process has exited, in which case it can be started again.
    pub(super) fn has_exited(&mut self) -> anyhow::Result<bool> {
        if let Some(child) = &mut self.child
            && child.try_wait()?.is_some()
        {
            peers::set_running(child.id(), false);
            self.child = None;
        }
        Ok(self.child.is_none())
    }

    /// Fails if the process has exited.
    pub(super) fn ensure_running(&mut self) -> anyhow::Result<()> {
        if self.has_exited()? {
            bail!("node {} exited; see {}", self.id, self.log.display());
        }
        Ok(())
    }

    /// Returns the output of all processes that had this node's ID in this run.
    pub(super) fn log(&self) -> anyhow::Result<String> {
        Ok(fs::read_to_string(&self.log)?)
    }

    /// Returns the text of a Tailwater node's `/metrics` page.
    pub(super) fn metrics(&self) -> anyhow::Result<String> {
        metrics_page::get(self.listeners.admin)
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        if let Some(child) = &mut self.child {
            // The process may already have exited.
            let _ = child.kill();
            peers::set_running(child.id(), false);
            let _ = child.wait();
        }
    }
}
