//! One node of a simulated cluster: its machine, its configuration and its current process.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::mpsc::Receiver;
use std::time::Duration;

use tailwater_broker::{Broker, WeakBroker};
use tailwater_server::{
    Address, ClusterConfig, ListenerConfig, PollMode, ServerConfig, ServerContext, StartError,
    StartInfo, Voter,
};
use tailwater_shards::sim::{
    Machine, MachineId, Process, ProcessExit, Simulation, current_machine,
};
use tailwater_shards::{Counters, ShardId, counters, shard};

/// The port of every node's client listener.
pub const CLIENT_PORT: u16 = 9092;
/// The port of every node's cluster listener.
pub const CLUSTER_PORT: u16 = 9093;

thread_local! {
    /// The latest broker of each simulated shard. A thread therefore runs one cluster at a time.
    static BROKERS: RefCell<BTreeMap<(MachineId, ShardId), WeakBroker>> = const { RefCell::new(BTreeMap::new()) };
}

fn register_broker(broker: &Broker) {
    let key = (
        current_machine().expect("a broker runs on a machine"),
        shard(),
    );
    BROKERS.with_borrow_mut(|brokers| brokers.insert(key, broker.downgrade()));
}

fn cluster_address(machine: &Machine) -> Address {
    Address {
        host: machine.ip().to_string(),
        port: CLUSTER_PORT,
    }
}

pub(super) fn voter(node_id: i32, machine: &Machine) -> Voter {
    Voter {
        node_id,
        address: cluster_address(machine),
    }
}

/// One run of a node's server.
struct Run {
    process: Process,
    shards: u16,
    context: Arc<ServerContext>,
    started: Receiver<Result<StartInfo, StartError>>,
    startup: RefCell<Option<Result<(), String>>>,
}

impl Run {
    /// Returns the result of the startup, once there is one.
    fn startup(&self) -> Option<Result<(), String>> {
        if let Ok(result) = self.started.try_recv() {
            let result = result.map(drop).map_err(|error| error.to_string());
            self.startup.replace(Some(result));
        }
        self.startup.borrow().clone()
    }
}

pub(super) struct Node {
    pub(super) machine: Machine,
    /// The configuration for the next startup.
    pub(super) config: ServerConfig,
    /// The interval at which client connections migrate to random shards, from the next startup.
    pub(super) migration_interval: Option<Duration>,
    /// Whether the process may exit by itself without failing the test.
    pub(super) may_exit: bool,
    /// Whether a graceful shutdown of the current process was requested.
    pub(super) is_stopping: bool,
    /// Whether a fault blocks or greatly delays the node's traffic with another node.
    pub(super) is_cut_off: bool,
    /// Whether the disk has been stalled or filled since its last repair.
    pub(super) has_disk_fault: bool,
    /// The counters of each process so far.
    pub(super) counters: Vec<Counters>,
    run: Option<Run>,
}

impl Node {
    /// Creates a stopped node, with sizes that keep a simulation cheap.
    pub(super) fn new(node_id: i32, machine: Machine, shards: u16, voters: Vec<Voter>) -> Self {
        let listen = SocketAddr::new(machine.ip(), CLUSTER_PORT);
        let config = ServerConfig {
            listeners: vec![ListenerConfig::plaintext(SocketAddr::new(
                machine.ip(),
                CLIENT_PORT,
            ))],
            security: Default::default(),
            data_dir: "/data".into(),
            wal_dir: None,
            staging_dir: None,
            wal_bytes: 16 << 20,
            wal_batch_bytes_max: 64 << 10,
            wal_in_flight_max: 2,
            wal_bypass_bytes_min: 5 << 10,
            disk_reserve_bytes: 1 << 20,
            in_memory_bytes: None,
            encryption: None,
            node_id,
            cpus: (0..usize::from(shards)).collect(),
            is_pinned: true,
            poll: PollMode::Park,
            napi_busy_poll_us: None,
            engine: None,
            latency_target: None,
            disk_limits: Default::default(),
            log_shards: tailwater_server::LogShards::All,
            memory_bytes: 256 << 20,
            limits: Default::default(),
            series_limits: Default::default(),
            process: Default::default(),
            broker: BTreeMap::new(),
            link_secrets: None,
            remote: None,
            cluster: (!voters.is_empty())
                .then(|| ClusterConfig::new(voters, listen, cluster_address(&machine))),
        };
        Self {
            machine,
            config,
            migration_interval: None,
            may_exit: false,
            is_stopping: false,
            is_cut_off: false,
            has_disk_fault: false,
            counters: Vec::new(),
            run: None,
        }
    }

    pub(super) fn start(&mut self, sim: &mut Simulation) -> Result<(), StartError> {
        let (context, started) = ServerContext::new(self.config.clone())?;
        context.on_broker_started(register_broker);
        if let Some(interval) = self.migration_interval {
            context.migrate_connections_every(interval);
        }
        BROKERS.with_borrow_mut(|brokers| {
            brokers.retain(|(machine, _), _| *machine != self.machine.id())
        });
        let shards = u16::try_from(self.config.cpus.len()).expect("the server checked the count");
        let program = Arc::clone(&context);
        let process = sim.boot_on(&self.machine, shards, move |me| {
            Arc::clone(&program).run(me)
        });
        self.counters
            .extend(sim.enter(process, ShardId(0), counters));
        self.is_stopping = false;
        self.run = Some(Run {
            process,
            shards,
            context,
            started,
            startup: RefCell::default(),
        });
        Ok(())
    }

    /// Returns the latest process, which may have exited.
    pub(super) fn process(&self) -> Option<Process> {
        self.run.as_ref().map(|run| run.process)
    }

    /// Returns whether the latest process has completed its startup.
    pub(super) fn has_started(&self) -> bool {
        self.run.as_ref().and_then(Run::startup) == Some(Ok(()))
    }

    pub(super) fn context(&self) -> Option<&ServerContext> {
        self.run.as_ref().map(|run| &*run.context)
    }

    pub(super) fn exit(&self, sim: &Simulation) -> Option<ProcessExit> {
        sim.exit_reason(self.process()?)
    }

    /// Returns the error with which the latest process failed to start, or shut itself down.
    pub(super) fn failure(&self, sim: &Simulation) -> Option<String> {
        let run = self.run.as_ref()?;
        if let Some(ProcessExit::Fatal(reason) | ProcessExit::Panicked(reason)) = self.exit(sim) {
            return Some(reason);
        }
        let at_startup = run.startup().and_then(Result::err);
        at_startup.or_else(|| run.context.node_status()?.failure().map(str::to_owned))
    }

    /// Calls `visit` for each broker of the running process, in the context of its shard.
    pub(super) fn for_each_broker(&self, sim: &Simulation, mut visit: impl FnMut(&Broker)) {
        let Some(run) = &self.run else { return };
        for shard in (0..run.shards).map(ShardId) {
            sim.enter(run.process, shard, || {
                let key = (self.machine.id(), shard);
                if let Some(broker) = BROKERS.with_borrow(|brokers| brokers.get(&key)?.upgrade()) {
                    visit(&broker);
                }
            });
        }
    }
}
