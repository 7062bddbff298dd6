//! A broker under test and its data directory.

use std::path::PathBuf;

use rustix::process::Pid;
use tailwater_kit::Broker;
use tempfile::TempDir;

use super::{PartsPlan, options};
use crate::control::{ControlClient, NewTopic};
use crate::machine;

pub struct Target {
    pub broker: Broker,
    pub control: ControlClient,
    /// Declared last, so that the directory is removed after the broker is killed.
    pub scratch: TempDir,
}

impl Target {
    pub fn start(plan: &PartsPlan, flags: &[(&str, &str)]) -> Self {
        let scratch = plan.scratch();
        let broker = options(&scratch.path().join("data"), flags).start();
        Self {
            control: ControlClient::open(broker.addr).expect("the broker responds"),
            broker,
            scratch,
        }
    }

    /// Starts a broker with one shard on the plan's broker CPU and `--poll park`.
    pub fn one_shard(plan: &PartsPlan) -> Self {
        let cpu = plan.broker_cpu.to_string();
        Self::start(plan, &[("--cpus", &cpu), ("--poll", "park")])
    }

    pub fn pid(&self) -> Pid {
        self.broker.pid()
    }

    /// Returns the process id as used in /proc.
    pub fn id(&self) -> u32 {
        self.pid().as_raw_nonzero().get().unsigned_abs()
    }

    pub fn data(&self) -> PathBuf {
        self.scratch.path().join("data")
    }

    /// Returns the broker's CPU time so far.
    pub fn cpu_ns(&self) -> u64 {
        machine::cpu_ns(self.id())
    }

    /// Creates a topic and waits until it is available.
    pub fn topic(&mut self, name: &str, partitions: i32, configs: &[(&str, &str)]) {
        let topic = NewTopic {
            name,
            partitions: usize::try_from(partitions).expect("a count"),
            configs,
        };
        self.control.create(&topic).expect("the topic is created");
    }
}
