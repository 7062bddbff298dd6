//! The hostile load: one thread per behavior, which services all connections of that behavior
//! round-robin without blocking.

use std::io;
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use rustix::net::{AddressFamily, SocketFlags, SocketType, ipproto, sockopt};
use rustix::process::setpriority_process;
use rustix::thread::gettid;

use crate::kinds::{BEHAVIORS, HostileBehavior, HostileConnection};

/// Interval between rounds over a behavior's connections.
const ROUND: Duration = Duration::from_millis(20);
/// Connections that each behavior opens per round. The limit leaves CPU time for the well-behaved
/// client.
const OPENED_PER_ROUND: usize = 40;
/// Source addresses per behavior, to stay below the per-address connection limit.
const ADDRESSES: usize = 50;

/// Connection statistics of one behavior.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct ConnectionStats {
    /// Connections opened.
    pub(crate) opened: u64,
    /// Connections closed by the broker.
    pub(crate) closed: u64,
    pub(crate) sent_bytes: u64,
    pub(crate) received_bytes: u64,
    /// Peak number of concurrent connections.
    pub(crate) most: usize,
}

/// The broker's plaintext and TLS listener addresses.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Listeners {
    pub(crate) plain: SocketAddr,
    pub(crate) encrypted: SocketAddr,
}

/// The running hostile load.
pub(crate) struct HostileLoad {
    stop: Arc<AtomicBool>,
    kinds: Vec<(&'static str, JoinHandle<ConnectionStats>)>,
}

impl HostileLoad {
    /// Starts `connections` concurrent connections, divided among the behaviors whose name contains
    /// `only`.
    pub(crate) fn start(listeners: Listeners, connections: usize, only: &str, nice: i32) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let chosen = || BEHAVIORS.iter().filter(|kind| kind.name.contains(only));
        let each = connections.div_ceil(chosen().count().max(1));
        let start = |(index, kind): (usize, &'static HostileBehavior)| {
            let stop = Arc::clone(&stop);
            let run = move || {
                // On Linux this affects only the calling thread. If it fails, the test continues at
                // normal priority.
                let _ = setpriority_process(Some(gettid()), nice);
                let listener = if kind.encrypted {
                    listeners.encrypted
                } else {
                    listeners.plain
                };
                ConnectionPool::new(kind, index, listener).run(each, &stop)
            };
            (kind.name, thread::spawn(run))
        };
        let kinds = chosen().enumerate().map(start).collect();
        Self { stop, kinds }
    }

    /// Closes all connections and returns the statistics of each behavior.
    pub(crate) fn stop(self) -> Vec<(&'static str, ConnectionStats)> {
        self.stop.store(true, Ordering::Relaxed);
        let join = |(name, thread): (&'static str, JoinHandle<ConnectionStats>)| {
            (name, thread.join().unwrap_or_default())
        };
        self.kinds.into_iter().map(join).collect()
    }
}

/// The connections of one behavior.
struct ConnectionPool {
    kind: &'static HostileBehavior,
    index: usize,
    broker: SocketAddr,
    members: Vec<HostileConnection>,
    counted: ConnectionStats,
}

impl ConnectionPool {
    fn new(kind: &'static HostileBehavior, index: usize, broker: SocketAddr) -> Self {
        Self {
            kind,
            index,
            broker,
            members: Vec::new(),
            counted: ConnectionStats::default(),
        }
    }

    fn run(mut self, connections: usize, stop: &AtomicBool) -> ConnectionStats {
        while !stop.load(Ordering::Relaxed) {
            let began = Instant::now();
            for _ in 0..OPENED_PER_ROUND {
                if self.members.len() >= connections || self.open().is_err() {
                    break;
                }
            }
            self.counted.most = self.counted.most.max(self.members.len());
            let kind = self.kind;
            let counted = &mut self.counted;
            self.members.retain_mut(|member| match (kind.step)(member) {
                Ok(step_result) => {
                    counted.sent_bytes += step_result.sent as u64;
                    counted.received_bytes += step_result.received as u64;
                    !step_result.disconnects
                }
                Err(_) => {
                    counted.closed += 1;
                    false
                }
            });
            thread::sleep(ROUND.saturating_sub(began.elapsed()).max(ROUND / 4));
        }
        self.counted
    }

    fn open(&mut self) -> io::Result<()> {
        let number = self.counted.opened;
        let stream = connect(self.broker, self.index, number)?;
        self.counted.opened += 1;
        self.members.push(HostileConnection::new(
            stream,
            number,
            (self.kind.script)(number),
        ));
        Ok(())
    }
}

/// Starts a non-blocking connect from one of the behavior's source addresses. Closing the socket
/// sends a reset, so that floods leave no ports in TIME_WAIT.
fn connect(broker: SocketAddr, kind: usize, number: u64) -> io::Result<TcpStream> {
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let tcp = Some(ipproto::TCP);
    let socket = rustix::net::socket_with(AddressFamily::INET, SocketType::STREAM, flags, tcp)?;
    sockopt::set_socket_linger(&socket, Some(Duration::ZERO))?;
    let third = kind + 1;
    let last = number % ADDRESSES as u64 + 1;
    let octet = |number: usize| u8::try_from(number % 256).unwrap_or(0);
    let from = Ipv4Addr::new(127, 0, octet(third), octet(last as usize));
    rustix::net::bind(&socket, &SocketAddrV4::new(from, 0))?;
    match rustix::net::connect(&socket, &broker) {
        Ok(()) | Err(rustix::io::Errno::INPROGRESS) => Ok(TcpStream::from(socket)),
        Err(errno) => Err(errno.into()),
    }
}
