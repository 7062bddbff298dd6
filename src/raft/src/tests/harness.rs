//! A quorum with an in-memory network.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::LocalBoxFuture;
use tailwater_codec::DecodeError;
use tailwater_codec::disk::{Reader, Writer};
use tailwater_shards::sim::{Faults, Process, Simulation};
use tailwater_shards::{dir, now, random_u64, sleep, timeout};

use crate::{
    BoxError, Link, Member, REQUEST_BYTES_MAX, RaftConfig, RaftError, RaftNode, StateMachine,
    Transport,
};

pub(super) const fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

/// Starts a process that runs `scenario`.
pub(super) fn boot(sim: &mut Simulation, scenario: impl AsyncFnOnce(Quorum) + 'static) -> Process {
    let scenario = Cell::new(Some((scenario, sim.faults())));
    sim.boot(1, move |_| {
        let (scenario, faults) = scenario.take().unwrap();
        Box::pin(async move { scenario(Quorum::new(faults)).await })
    })
}

/// Runs `scenario` on an empty disk.
pub(super) fn run(seed: u64, scenario: impl AsyncFnOnce(Quorum) + 'static) -> Simulation {
    let mut sim = Simulation::new(seed);
    let process = boot(&mut sim, scenario);
    sim.run_until_ended(process);
    sim
}

/// Waits until `condition` holds, for at most 20 s.
pub(super) async fn until(what: &str, mut condition: impl FnMut() -> bool) {
    let began = now();
    while !condition() {
        assert!(began.elapsed() < ms(20_000), "timed out waiting for {what}");
        sleep(ms(2)).await;
    }
}

/// A state that is the list of the applied entries.
#[derive(Default)]
pub(super) struct Entries {
    pub(super) list: RefCell<Vec<Bytes>>,
    pub(super) restores: Cell<u32>,
}

impl StateMachine for Entries {
    fn apply(&self, entry: Bytes) {
        self.list.borrow_mut().push(entry);
    }

    fn snapshot(&self) -> LocalBoxFuture<'static, Bytes> {
        let mut w = Writer::default();
        w.count(self.list.borrow().len());
        self.list.borrow().iter().for_each(|entry| w.bytes(entry));
        Box::pin(std::future::ready(w.into_vec().into()))
    }

    fn restore(&self, snapshot: Bytes) -> LocalBoxFuture<'_, Result<(), BoxError>> {
        let decode = move || -> Result<Vec<Bytes>, DecodeError> {
            let mut r = Reader::new(&snapshot);
            (0..r.count(4)?)
                .map(|_| Ok(snapshot.slice_ref(r.bytes()?)))
                .collect()
        };
        Box::pin(async move {
            self.list.replace(decode()?);
            self.restores.set(self.restores.get() + 1);
            Ok(())
        })
    }
}

struct Running {
    node: RaftNode,
    state: Rc<Entries>,
    address: String,
}

/// The members and the network between them.
pub(super) struct World {
    pub(super) faults: Faults,
    pub(super) entries_per_snapshot: Cell<u64>,
    /// The time that a link takes to connect.
    pub(super) connect_delay: Cell<Duration>,
    /// The senders and receivers between which messages are lost.
    pub(super) blocked: RefCell<BTreeSet<(i32, i32)>>,
    /// If set, collects the requests with their receivers.
    pub(super) captured: RefCell<Option<Vec<(i32, Bytes)>>>,
    /// If set, replaces every response of this node.
    pub(super) forged_response: RefCell<Option<(i32, Bytes)>>,
    running: RefCell<BTreeMap<i32, Running>>,
}

#[derive(Clone)]
pub(super) struct Quorum(Rc<World>);

impl std::ops::Deref for Quorum {
    type Target = World;

    fn deref(&self) -> &World {
        &self.0
    }
}

pub(super) fn dir_of(n: i32) -> PathBuf {
    format!("/node{n}/raft").into()
}

impl Quorum {
    fn new(faults: Faults) -> Self {
        Quorum(Rc::new(World {
            faults,
            entries_per_snapshot: Cell::new(1000),
            connect_delay: Cell::new(ms(1)),
            blocked: RefCell::default(),
            captured: RefCell::default(),
            forged_response: RefCell::default(),
            running: RefCell::default(),
        }))
    }

    pub(super) async fn try_start(&self, n: i32) -> Result<RaftNode, RaftError> {
        let config = RaftConfig {
            heartbeat_interval: ms(50),
            election_timeout: ms(150),
            entries_per_snapshot: self.entries_per_snapshot.get(),
        };
        let state = Rc::<Entries>::default();
        let transport = Rc::new((self.clone(), n));
        let node = RaftNode::open(&dir_of(n), n, config, state.clone(), transport).await?;
        let running = Running {
            node: node.clone(),
            state,
            address: format!("node{n}"),
        };
        self.running.borrow_mut().insert(n, running);
        Ok(node)
    }

    pub(super) async fn start(&self, n: i32) -> RaftNode {
        self.try_start(n).await.unwrap()
    }

    pub(super) async fn stop(&self, n: i32) {
        let running = self.running.borrow_mut().remove(&n).unwrap();
        running.node.shutdown().await;
    }

    /// Restarts a node with an empty disk.
    pub(super) async fn replace_disk(&self, n: i32) {
        self.stop(n).await;
        dir::remove_dir_all(&dir_of(n)).await.unwrap();
        self.start(n).await;
    }

    /// Forms a quorum of the nodes 1 to `voters`, and returns its leader.
    pub(super) async fn form(&self, voters: i32) -> i32 {
        for n in 1..=voters {
            assert!(self.start(n).await.is_empty());
        }
        let members = (1..=voters).map(|n| self.member(n)).collect();
        self.node(1).initialize(members).await.unwrap();
        self.leader().await
    }

    pub(super) async fn add_learner(&self, n: i32) {
        self.start(n).await;
        let leader = self.node(self.leader().await);
        leader.set_member(self.member(n)).await.unwrap();
    }

    pub(super) fn node(&self, n: i32) -> RaftNode {
        self.running.borrow()[&n].node.clone()
    }

    pub(super) fn state(&self, n: i32) -> Rc<Entries> {
        self.running.borrow()[&n].state.clone()
    }

    pub(super) fn entries(&self, n: i32) -> Vec<Bytes> {
        self.state(n).list.borrow().clone()
    }

    pub(super) fn member(&self, n: i32) -> Member {
        let running = &self.running.borrow()[&n];
        Member {
            id: running.node.id(),
            address: running.address.clone(),
        }
    }

    pub(super) fn set_address(&self, n: i32, address: &str) {
        self.running.borrow_mut().get_mut(&n).unwrap().address = address.to_owned();
    }

    /// Returns the ready leader with the highest term.
    pub(super) fn ready_leader(&self) -> Option<i32> {
        let running = self.running.borrow();
        let terms = running
            .iter()
            .map(|(n, it)| (it.node.ready_leader_term(), *n));
        terms.max().and_then(|(term, n)| term.map(|_| n))
    }

    pub(super) async fn leader(&self) -> i32 {
        until("a leader", || self.ready_leader().is_some()).await;
        self.ready_leader().unwrap()
    }

    pub(super) async fn propose(&self, entry: impl Into<Bytes>) {
        let leader = self.node(self.leader().await);
        leader.propose(entry.into()).await.unwrap();
    }

    /// Waits until node `n` has the leader's state.
    pub(super) async fn caught_up(&self, n: i32) {
        let leader = self.leader().await;
        let applied = |n| self.node(n).status().applied;
        until("a member to catch up", || applied(n) == applied(leader)).await;
        assert!(self.entries(n) == self.entries(leader));
    }

    /// Blocks all messages to and from node `n`.
    pub(super) fn isolate(&self, n: i32) {
        let pairs = (0..10).flat_map(|other| [(n, other), (other, n)]);
        self.blocked.borrow_mut().extend(pairs);
    }

    pub(super) fn heal(&self) {
        self.blocked.borrow_mut().clear();
    }

    /// Delays a message, for as long as its direction is blocked.
    async fn deliver(&self, from: i32, to: i32) {
        sleep(Duration::from_micros(100 + random_u64() % 400)).await;
        while self.blocked.borrow().contains(&(from, to)) {
            sleep(ms(100)).await;
        }
    }
}

impl Transport for (Quorum, i32) {
    fn link(&self, to: &Member) -> Box<dyn Link> {
        Box::new(MemoryLink {
            quorum: self.0.clone(),
            from: self.1,
            to: to.clone(),
            is_connected: false,
        })
    }
}

struct MemoryLink {
    quorum: Quorum,
    from: i32,
    to: Member,
    is_connected: bool,
}

impl MemoryLink {
    async fn exchange(&mut self, request: Bytes) -> Result<Bytes, BoxError> {
        assert!(request.len() <= REQUEST_BYTES_MAX);
        let quorum = &self.quorum;
        let to = self.to.id.node_id;
        if !std::mem::take(&mut self.is_connected) {
            sleep(quorum.connect_delay.get()).await;
        }
        quorum.deliver(self.from, to).await;
        let node = match quorum.running.borrow().get(&to) {
            Some(running) if running.address == self.to.address => running.node.clone(),
            _ => return Err("connection refused".into()),
        };
        if let Some(captured) = &mut *quorum.captured.borrow_mut() {
            captured.push((to, request.clone()));
        }
        let response = node.handle(request).await?;
        quorum.deliver(to, self.from).await;
        self.is_connected = true;
        let forged = quorum.forged_response.borrow().clone();
        Ok(forged.filter(|it| it.0 == to).map_or(response, |it| it.1))
    }
}

impl Link for MemoryLink {
    fn call(
        &mut self,
        request: Bytes,
        limit: Duration,
    ) -> LocalBoxFuture<'_, Result<Bytes, BoxError>> {
        Box::pin(async move {
            let response = timeout(limit, self.exchange(request)).await;
            response?
        })
    }
}

/// Returns the two nodes of 1 to 3 that are not `n`.
pub(super) fn others(n: i32) -> [i32; 2] {
    [n % 3 + 1, (n + 1) % 3 + 1]
}
