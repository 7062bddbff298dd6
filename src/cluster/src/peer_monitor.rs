//! Keeps a connection to every other node, to measure the round trip, to compare clocks, and to
//! notice at once when a process exits.
//!
//! One task for each node pings it and records [`Observations`]. [`run`] summarizes those into a
//! [`PeerStatus`] for the quorum and the broker, whose timeouts for elections, sessions and
//! followers grow with the round trip. The monitor itself fences no broker.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::convert::Infallible;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::select;
use tailwater_broker::Broker;
use tailwater_client::{Address, Error as ClientError};
use tailwater_partition::PeerStatus;
use tailwater_raft::MemberStatus;
use tailwater_shards::sync::Notify;
use tailwater_shards::{
    ClockReading, Instant, ShardId, Task, host_clock_ms, now, sleep_until, spawn, timeout,
};

use crate::clock_comparison::ClockComparison;
use crate::quorum::Quorum;
use crate::{PeerConnection, PeerConnector, PeerError, rpc};

const PING_INTERVAL: Duration = Duration::from_secs(1);
/// The shortest time between two attempts to connect to a node.
const CONNECT_INTERVAL: Duration = Duration::from_millis(250);
/// The round trip is the shortest of this many, so that a node's pauses do not count.
const SAMPLES: usize = 3;
/// Shorter round trips count as zero, because the default timeouts allow for them.
const ROUND_TRIP_MIN: Duration = Duration::from_millis(25);
/// The time after a node's exit in which Raft does not allow for this node's delays.
const FAILOVER_PERIOD: Duration = Duration::from_secs(2);
/// The time without a response after which a node is unreachable.
const SILENCE_MAX: Duration = Duration::from_secs(10);

/// The thread of the other node that is asked to answer the pings. Every node has a shard 0.
const PINGED_SHARD: ShardId = ShardId(0);

/// The observations of one node.
struct Observations {
    /// The latest samples, newest first.
    round_trips: VecDeque<Duration>,
    responded_at: Instant,
    /// When the connection broke, unless the node has responded since.
    disconnected_at: Option<Instant>,
    /// Whether all the node's addresses refused the last connection, which means that its process
    /// is not running.
    is_refusing: bool,
    /// The node's clock in its latest response.
    clock: Option<ClockReading>,
}

impl Observations {
    /// Returns the round trip, or zero if it is short or has not been sampled often enough.
    fn round_trip(&self) -> Duration {
        let shortest = self.round_trips.iter().copied().min();
        shortest
            .filter(|shortest| *shortest >= ROUND_TRIP_MIN && self.round_trips.len() == SAMPLES)
            .unwrap_or_default()
    }

    fn has_just_exited(&self) -> bool {
        let is_recent = |at: Instant| at.elapsed() < FAILOVER_PERIOD;
        self.is_refusing && self.disconnected_at.is_some_and(is_recent)
    }

    fn record_response(&mut self, sent_at: Instant, unix_ms: i64) {
        // Assume that the node read its clock halfway through the round trip.
        let at = sent_at + sent_at.elapsed() / 2;
        self.clock = Some(ClockReading { unix_ms, at });

        self.round_trips.truncate(SAMPLES - 1);
        self.round_trips.push_front(sent_at.elapsed());
        self.responded_at = now();
        self.disconnected_at = None;
        self.is_refusing = false;
    }
}

/// Another node, and the task that watches it.
struct Peer {
    addresses: Vec<Address>,
    observations: Rc<RefCell<Observations>>,
    _task: Task<()>,
}

struct PeerMonitor {
    quorum: Rc<Quorum>,
    connector: PeerConnector,
    observed: Notify,
}

/// Watches the other nodes, and passes the results to the quorum and the broker. Never returns.
pub(crate) async fn run(quorum: Rc<Quorum>, connector: PeerConnector, broker: Broker) {
    let monitor = Rc::new(PeerMonitor {
        quorum,
        connector,
        observed: Notify::new(),
    });
    let quorum = &monitor.quorum;
    let mut peers = BTreeMap::<i32, Peer>::new();
    let mut clocks = ClockComparison::new(now());
    loop {
        // Start and stop the watchers to match the current members.
        let members = quorum.raft.status().members;
        let addresses = monitor.addresses(&members);
        peers.retain(|id, peer| addresses.get(id) == Some(&peer.addresses));
        for (id, addresses) in addresses {
            peers
                .entry(id)
                .or_insert_with(|| monitor.start(id, addresses));
        }

        // Adapt Raft's timeouts to the slowest voter, and to this node's own delays. A node that
        // has exited is not merely late, so its failover is as fast as ever.
        let voters = members
            .iter()
            .filter(|status| status.is_voter)
            .map(|status| status.member.id.node_id);
        let voters: Vec<i32> = voters.collect();
        let round_trips = voters
            .iter()
            .filter_map(|id| Some(peers.get(id)?.observations.borrow().round_trip()));
        let mut delay = 2 * round_trips.max().unwrap_or_default();
        let mut observations = peers.values().map(|peer| peer.observations.borrow());
        if !observations.any(|seen| seen.has_just_exited()) {
            delay = delay.max(quorum.delays.longest());
        }
        quorum.raft.tolerate_delay(delay);

        let status = summarize(&peers, &voters);
        if quorum.peer_status.replace(status.clone()) != status {
            broker.set_peer_status(status).await;
        }

        // Compare the clocks, once it is known how many nodes make a majority.
        if !members.is_empty() {
            let own = ClockReading {
                unix_ms: host_clock_ms(),
                at: now(),
            };
            let readings = peers.values().map(|peer| peer.observations.borrow().clock);
            let state = clocks.update(own, &Vec::from_iter(readings));
            if let Some(state) = state {
                broker.set_clock_state(state).await;
            }
        }

        let observed = pin!(monitor.observed.notified());
        let changed = pin!(quorum.raft.changed());
        _ = timeout(PING_INTERVAL, select(observed, changed)).await;
    }
}

/// Combines the observations of all other nodes. `voters` includes this node if it votes.
fn summarize(peers: &BTreeMap<i32, Peer>, voters: &[i32]) -> PeerStatus {
    let mut status = PeerStatus::default();
    let mut exited = Vec::new();
    for (id, peer) in peers {
        let seen = peer.observations.borrow();
        status.round_trip = status.round_trip.max(seen.round_trip());

        // A node has exited if its connection broke and its port now refuses connections. A node
        // that is merely silent is unreachable, but may still be running.
        if let Some(disconnected_at) = seen.disconnected_at {
            status.disconnected.extend([(*id, disconnected_at)]);
            if seen.is_refusing {
                exited.push(*id);
            }
        }
        if seen.is_refusing || seen.responded_at.elapsed() > SILENCE_MAX {
            status.unreachable.push(*id);
        }
    }

    // The quorum is *lost* if no majority of the voters is reachable. It is *down* if that is
    // certain, because the missing voters have exited.
    let lacks_majority = |absent: &[i32]| {
        !voters.is_empty()
            && voters.iter().filter(|id| !absent.contains(id)).count() <= voters.len() / 2
    };
    status.is_quorum_lost = lacks_majority(&status.unreachable);
    status.is_quorum_down = lacks_majority(&exited);
    status
}

impl PeerMonitor {
    /// Returns the addresses of each other member: those in the metadata log, and the one in
    /// `--voters`. A node that knows no members yet watches the configured voters.
    fn addresses(&self, members: &[MemberStatus]) -> BTreeMap<i32, Vec<Address>> {
        let mut all = BTreeMap::<i32, Vec<Address>>::new();
        for MemberStatus { member, .. } in members {
            all.entry(member.id.node_id)
                .or_default()
                .extend(member.address.parse().ok());
        }
        for voter in self.quorum.configured_voters.iter() {
            if members.is_empty() || all.contains_key(&voter.node_id) {
                all.entry(voter.node_id)
                    .or_default()
                    .push(voter.address.clone());
            }
        }

        all.remove(&self.quorum.raft.id().node_id);
        for addresses in all.values_mut() {
            addresses.dedup();
        }
        all
    }

    fn start(self: &Rc<Self>, id: i32, addresses: Vec<Address>) -> Peer {
        let observations = Rc::new(RefCell::new(Observations {
            round_trips: VecDeque::new(),
            responded_at: now(),
            disconnected_at: None,
            is_refusing: false,
            clock: None,
        }));
        let watch = Rc::clone(self).watch(id, addresses.clone(), Rc::clone(&observations));
        Peer {
            addresses,
            observations,
            _task: spawn("peer monitor", Box::pin(watch)),
        }
    }

    /// Pings node `id` forever. After a failure it tries the node's next address.
    async fn watch(
        self: Rc<Self>,
        id: i32,
        addresses: Vec<Address>,
        seen: Rc<RefCell<Observations>>,
    ) {
        loop {
            let began = now();
            let mut is_refusing = true;
            for address in &addresses {
                // `ping` returns only with an error.
                let Err(error) = match self.connector.connect(address, PINGED_SHARD).await {
                    Ok(connection) => self.ping(id, connection, &seen).await,
                    Err(error) => Err(error),
                };
                is_refusing &= error.is_refused();
                if matches!(error, PeerError::Connection(ClientError::Broken { .. })) {
                    seen.borrow_mut().disconnected_at.get_or_insert(now());
                    self.observed.notify_one();
                }
            }

            if std::mem::replace(&mut seen.borrow_mut().is_refusing, is_refusing) != is_refusing {
                self.observed.notify_one();
            }
            sleep_until(began + CONNECT_INTERVAL).await;
        }
    }

    /// Asks node `id` for its identity until the connection fails.
    async fn ping(
        &self,
        id: i32,
        mut connection: PeerConnection,
        seen: &RefCell<Observations>,
    ) -> Result<Infallible, PeerError> {
        let mut samples = 0;
        loop {
            let sent_at = now();
            let identity = rpc::identify(&mut connection).await?;
            self.quorum.check_peer(id, &identity)?;
            seen.borrow_mut()
                .record_response(sent_at, identity.clock_ms);

            // Take the first samples without a pause, so that the round trip is known early.
            if samples < SAMPLES {
                samples += 1;
                self.observed.notify_one();
                continue;
            }

            // Wait for the next ping by reading. No response is due, so the read ends early only if
            // the peer closes the connection.
            match connection.wait_for_response(PING_INTERVAL).await {
                Err(ClientError::TimedOut { .. }) => {}
                Err(error) => return Err(error.into()),
                Ok(()) => return Err(PeerError::UnexpectedResponse),
            }
        }
    }
}
