//! The server as its owner sees it: start, information, shutdown, end.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

use tailwater_shadow::Shadow;
use tailwater_shards::{BootError, Counters, Engine, Figures, Poll, RunConfig, Running, Shutdown};

use crate::census::Censuses;
use crate::config::ServerConfig;
use crate::error::{ServeError, StartError};
use crate::identity::{Identity, Node};
use crate::memory::MemoryPlan;
use crate::program::Program;
use crate::security::Protocol;
use crate::staging;

/// Starts servers.
#[derive(Debug)]
pub struct Server;

impl Server {
    /// Recovers the data directory, starts the shards and opens the listener. When it returns
    /// clients can connect.
    ///
    /// # Errors
    /// One sentence on what was refused; nothing was served.
    pub fn start(mut config: ServerConfig) -> Result<RunningServer, StartError> {
        staging::settle(&mut config);
        let mut run = RunConfig::new(config.cpus.clone());
        run.engine = config.engine;
        run.poll = config.poll;
        let directories = Directories::make(&config)?;
        run.probe_dirs = directories.all.clone();
        let (program, started) = Program::new(config)?;
        let shutdown = program.shutdown();
        let censuses = program.censuses.clone();
        let shadow = program.shadow.clone();
        let main = move |me| Arc::clone(&program).run(me);
        let running = tailwater_shards::run(run, main)
            .map_err(|error| StartError::Engine(error.to_string()))?;
        match started.recv() {
            Ok(Ok(info)) => {
                directories.keep();
                Ok(RunningServer {
                    info,
                    shutdown,
                    censuses,
                    shadow,
                    running,
                })
            }
            Ok(Err(error)) => {
                shutdown.trigger();
                // The start's own error says more than how the shards ended.
                let _ended = running.join();
                Err(error)
            }
            Err(_) => {
                shutdown.trigger();
                let ended = running.join().err().map(|error| error.to_string());
                Err(StartError::Engine(
                    ended.unwrap_or_else(|| "shard 0 ended".to_owned()),
                ))
            }
        }
    }
}

/// The directories that files will be in. Those that were made for this start are taken away
/// again when it is refused, as far as they are empty.
struct Directories {
    all: Vec<PathBuf>,
    made: Vec<PathBuf>,
}

#[expect(
    clippy::disallowed_methods,
    reason = "no shard runs yet that could make them"
)]
impl Directories {
    fn make(config: &ServerConfig) -> Result<Self, StartError> {
        let mut directories = Self {
            all: Vec::new(),
            made: Vec::new(),
        };
        for dir in [Some(&config.data_dir), config.wal_dir.as_ref()]
            .into_iter()
            .flatten()
        {
            if !dir.exists() {
                std::fs::create_dir_all(dir).map_err(|error| {
                    StartError::Storage(format!("cannot make {}: {error}", dir.display()))
                })?;
                directories.made.push(dir.clone());
            }
            directories.all.push(dir.clone());
        }
        Ok(directories)
    }

    fn keep(mut self) {
        self.made.clear();
    }
}

#[expect(
    clippy::disallowed_methods,
    reason = "no shard runs any more that could take them away"
)]
impl Drop for Directories {
    fn drop(&mut self) {
        for dir in &self.made {
            // One that is not empty any more stays.
            let _removed = std::fs::remove_dir(dir);
        }
    }
}

/// A shard that is a broker of its own.
#[derive(Debug, Clone)]
pub struct ShardInfo {
    /// The broker's id.
    pub id: i32,
    /// The address listened on, with its real port.
    pub addr: SocketAddr,
    /// `host:port` that clients are told.
    pub advertised: String,
}

/// A listener that stands.
#[derive(Debug, Clone)]
pub struct ListenerInfo {
    /// Its name.
    pub name: String,
    /// What it speaks.
    pub protocol: Protocol,
    /// The address listened on, with its real port.
    pub addr: SocketAddr,
    /// `host:port` that clients are told; `None` when they are told the shards' instead.
    pub advertised: Option<String>,
    /// Each shard with a port of its own, in order.
    pub shards: Vec<ShardInfo>,
}

/// What was started, for the block that is printed at the start.
#[derive(Debug, Clone)]
pub struct StartInfo {
    /// Where clients come in.
    pub listeners: Vec<ListenerInfo>,
    /// The core of each shard, in the order of the shards.
    pub cpus: Vec<usize>,
    /// How they wait.
    pub poll: Poll,
    /// Directory of the log.
    pub data_dir: PathBuf,
    /// The cluster's id as Kafka writes it: 22 characters.
    pub cluster_id: String,
    /// Where records that wait for no disk are kept, or why nowhere.
    pub staging: String,
    /// What the memory is for.
    pub memory: MemoryPlan,
    /// What was recovered, in one or a few lines.
    pub recovery: String,
}

impl StartInfo {
    pub(crate) fn new(
        config: &ServerConfig,
        addrs: &[SocketAddr],
        shard_addrs: &[Vec<SocketAddr>],
        identities: &[Identity],
        staged: u16,
        recovery: String,
    ) -> Self {
        let of = |(index, (addr, identity)): (usize, (&SocketAddr, &Identity))| {
            let listener = config.listeners.get(index).expect("each has an address");
            let own = shard_addrs.iter().filter_map(|shard| shard.get(index));
            let shards = identity.nodes().iter().zip(own);
            let shard = |(node, addr): (&Node, &SocketAddr)| ShardInfo {
                id: node.id,
                addr: *addr,
                advertised: node.address(),
            };
            ListenerInfo {
                name: listener.name.clone(),
                protocol: listener.protocol(),
                addr: *addr,
                advertised: listener
                    .shard_direct
                    .is_none()
                    .then(|| identity.controller().address()),
                shards: shards.map(shard).collect(),
            }
        };
        let identity = identities.first().expect("there is a listener");
        Self {
            listeners: addrs.iter().zip(identities).enumerate().map(of).collect(),
            cpus: config.cpus.clone(),
            poll: config.poll,
            data_dir: config.data_dir.clone(),
            cluster_id: identity.cluster_id.to_string(),
            staging: staging::told(config, staged),
            memory: MemoryPlan::of(config),
            recovery,
        }
    }
}

/// A server that serves.
#[derive(Debug)]
pub struct RunningServer {
    info: StartInfo,
    shutdown: Shutdown,
    censuses: Censuses,
    shadow: Option<Arc<Shadow>>,
    running: Running,
}

impl RunningServer {
    /// The first address listened on, with its real port.
    pub fn addr(&self) -> SocketAddr {
        let first = self.info.listeners.first();
        first.expect("there is a listener").addr
    }

    /// What was started.
    pub fn info(&self) -> &StartInfo {
        &self.info
    }

    /// What its shards run on.
    pub fn engine(&self) -> Engine {
        self.running.engine()
    }

    /// Why no better engine was taken, where nobody chose one.
    pub fn passed_over(&self) -> Option<&BootError> {
        self.running.passed_over()
    }

    /// A switch for any thread. Once it is triggered the server stops accepting, answers what is in flight,
    /// checkpoints and ends; within a second.
    pub fn shutdown_handle(&self) -> Shutdown {
        self.shutdown.clone()
    }

    /// What tells of its connections and partitions.
    pub fn censuses(&self) -> Censuses {
        self.censuses.clone()
    }

    /// What copies topics of another cluster, if anything does.
    pub fn shadow(&self) -> Option<Arc<Shadow>> {
        self.shadow.clone()
    }

    /// What its shards count by name; readable while they run and after.
    pub fn counters(&self) -> Counters {
        self.running.counters()
    }

    /// All that its shards write down of themselves, the counters too.
    pub fn figures(&self) -> Figures {
        self.running.figures()
    }

    /// Waits until it has stopped.
    ///
    /// # Errors
    /// If a shard ended by itself.
    pub fn join(self) -> Result<(), ServeError> {
        self.running
            .join()
            .map_err(|error| ServeError::Shard(error.to_string()))
    }
}
