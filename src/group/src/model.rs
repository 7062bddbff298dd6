//! A randomized model test of classic groups, with membership changes, timeouts and crashes.
//!
//! Clients join, sync, heartbeat, commit, disappear and return. Records become durable after a
//! delay, and replies are delivered only then. At any time the coordinator may be rebuilt from the
//! durable records plus a prefix of the rest.
//!
//! Invariants: each partition has at most one owner per generation, assigned generations never
//! decrease, no acknowledged offset is lost, and replay reproduces the state (checked by
//! [`Harness`]). Once faults stop, all clients must converge on an assignment that covers all
//! partitions.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use tailwater_coordinator::{CoordinatorShard, ReplyTo};

use crate::reply::JoinRejection;
use crate::testing::{Harness, heartbeat, join, leave, simple_commit, sync, to_commit};
use crate::{CommitOffsets, GroupConfig, GroupError, JoinGroup, Reply, Request, SyncGroup};

const PARTITIONS: u8 = 4;

/// A deterministic random number generator (SplitMix64).
struct Rng(u64);

impl Rng {
    fn below(&mut self, bound: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (z ^ (z >> 31)) % bound
    }
}

/// The kind of request that a client has in flight.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RequestKind {
    Join,
    Sync,
    Heartbeat,
    Commit { partition: u8, offset: i64 },
}

#[derive(Debug)]
struct Client {
    instance: Option<Arc<str>>,
    id: Arc<str>,
    /// Whether the client predates KIP-394 and KIP-814.
    old: bool,
    in_flight: Option<(ReplyTo, RequestKind)>,
    /// The joined generation and, for the leader, the members to assign partitions to.
    joined: Option<(i32, Vec<Arc<str>>)>,
    owned: Option<Vec<u8>>,
}

struct Model {
    harness: Harness,
    rng: Rng,
    clients: Vec<Client>,
    /// The number of durable records. `batches` holds the end position of each batch.
    durable: usize,
    batches: Vec<usize>,
    /// Deferred replies, each with the number of records that must be durable before it is
    /// delivered.
    pending_replies: VecDeque<(usize, ReplyTo, Reply)>,
    /// The owner of each partition in each generation.
    owners: BTreeMap<(i32, u8), Arc<str>>,
    /// The latest generation in which a client has received an assignment.
    assigned: i32,
    committed: BTreeMap<u8, i64>,
    next_offset: i64,
    instances: u64,
}

impl Model {
    fn new(seed: u64) -> Model {
        let mut rng = Rng(seed);
        let harness = Harness::new(GroupConfig {
            initial_rebalance_delay_ms: (rng.below(3) * 1_000) as i32,
            ..GroupConfig::default()
        });
        Model {
            harness,
            rng,
            clients: Vec::new(),
            durable: 0,
            batches: Vec::new(),
            pending_replies: VecDeque::new(),
            owners: BTreeMap::new(),
            assigned: 0,
            committed: BTreeMap::new(),
            next_offset: 0,
            instances: 0,
        }
    }

    fn start_client(&mut self) {
        let is_static = self.rng.below(3) == 0;
        self.instances += u64::from(is_static);
        let instance = is_static.then(|| format!("i{}", self.instances).into());
        self.clients.push(Client {
            instance,
            id: "".into(),
            old: self.rng.below(3) == 0,
            in_flight: None,
            joined: None,
            owned: None,
        });
    }

    /// Queues the coordinator's replies until their records are durable.
    fn collect(&mut self) {
        let len = self.harness.log.len();
        if self.batches.last() != Some(&len) {
            self.batches.push(len);
        }
        for (to, reply) in std::mem::take(&mut self.harness.replies) {
            self.pending_replies.push_back((len, to, reply));
        }
    }

    /// Makes all records durable, and delivers the replies that were waiting for them.
    fn flush(&mut self) {
        self.durable = self.harness.log.len();
        while let Some((_, to, reply)) = self.pending_replies.pop_front() {
            self.deliver(to, reply);
        }
    }

    /// Restarts the coordinator from the durable records and a random number of the later batches.
    fn crash(&mut self) {
        let ends = self
            .batches
            .iter()
            .filter(|end| **end >= self.durable)
            .copied();
        let ends: Vec<usize> = ends.chain([self.durable]).collect();
        let end = ends[self.rng.below(ends.len() as u64) as usize];

        self.pending_replies.clear();
        self.harness.replies.clear();
        self.batches.retain(|batch| *batch <= end);
        self.harness.restart(end);
        self.durable = end;
        for client in &mut self.clients {
            client.in_flight = None;
        }
        self.collect();
    }

    /// Applies a reply to the client that waits for it, and checks the assignment invariants.
    fn deliver(&mut self, to: ReplyTo, reply: Reply) {
        let in_flight = |client: &&mut Client| {
            client
                .in_flight
                .is_some_and(|(requested, _)| requested == to)
        };
        let Some(client) = self.clients.iter_mut().find(in_flight) else {
            return;
        };
        let Some((_, requested)) = client.in_flight.take() else {
            return;
        };

        let error = match (requested, reply) {
            (RequestKind::Join, Reply::Joined(Ok(joined))) => {
                client.id = joined.member.clone();
                let is_leader = joined.leader == joined.member && !joined.skip_assignment;
                let members = joined.members.into_iter().map(|m| m.member);
                let members = if is_leader {
                    members.collect()
                } else {
                    Vec::new()
                };
                client.joined = Some((joined.generation, members));
                client.owned = None;
                return;
            }
            (RequestKind::Join, Reply::Joined(Err(JoinRejection { error, member: id }))) => {
                if error == GroupError::MemberIdRequired {
                    client.id = id;
                    return;
                }
                error
            }
            (RequestKind::Sync, Reply::Synced(Ok(synced))) => {
                let (generation, _) = client.joined.clone().unwrap();
                assert!(
                    generation >= self.assigned,
                    "generation decreased to {generation}"
                );
                self.assigned = generation;
                for partition in &synced.assignment {
                    let owner = self.owners.entry((generation, *partition));
                    let owner = owner.or_insert_with(|| client.id.clone());

                    // A restarted static member keeps its partitions under a new member ID. All its
                    // IDs start with its instance ID.
                    let instance = client.instance.as_deref();
                    let same = instance.is_some_and(|i| owner.starts_with(&format!("{i}-")));
                    assert!(same || *owner == client.id, "{partition} has two owners");
                }
                client.owned = Some(synced.assignment.to_vec());
                return;
            }
            (RequestKind::Heartbeat, Reply::Heartbeat(Ok(()))) => return,
            (RequestKind::Commit { partition, offset }, Reply::Committed(results))
                if results == [Ok(())] =>
            {
                self.committed.insert(partition, offset);
                return;
            }
            (_, Reply::Synced(Err(error)) | Reply::Heartbeat(Err(error))) => error,
            (_, Reply::Committed(results)) => results[0].clone().unwrap_err(),
            (requested, reply) => panic!("unexpected reply to {requested:?}: {reply:?}"),
        };

        // React to an error as a consumer would: rejoin, with a new member ID if necessary.
        match error {
            GroupError::RebalanceInProgress | GroupError::IllegalGeneration => client.joined = None,
            GroupError::UnknownMemberId | GroupError::GroupIdNotFound(_) => {
                client.id = "".into();
                client.joined = None;
            }
            error => panic!("{requested:?} was rejected: {error:?}"),
        }
        client.owned = None;
    }

    /// Sends a client's next request.
    fn step_client(&mut self, at: usize) {
        let client = &self.clients[at];
        if client.in_flight.is_some() {
            return;
        }
        let (request, requested) = match (&client.joined, &client.owned) {
            (None, _) => (self.join(client), RequestKind::Join),
            (Some((generation, members)), None) => {
                (self.sync(client, *generation, members), RequestKind::Sync)
            }
            (Some((generation, _)), Some(owned)) => {
                let generation = *generation;
                let owned = owned.clone();
                self.work(at, generation, &owned)
            }
        };

        let to = self.harness.send(request);
        self.clients[at].in_flight = Some((to, requested));
        self.collect();
    }

    fn join(&self, client: &Client) -> Request {
        Request::Join(JoinGroup {
            instance: client.instance.clone(),
            requires_known_member_id: !client.old,
            can_skip_assignment: !client.old,
            ..join("g", &client.id)
        })
    }

    /// Builds a SyncGroup request that assigns the partitions round-robin to `members`, which is
    /// empty unless the client is the leader. An assignment has one byte for each partition.
    fn sync(&self, client: &Client, generation: i32, members: &[Arc<str>]) -> Request {
        let mut assignments = vec![Vec::new(); members.len()];
        for partition in 0..PARTITIONS {
            if let Some(assignment) =
                assignments.get_mut(usize::from(partition) % members.len().max(1))
            {
                assignment.push(partition);
            }
        }
        let members = members.iter().cloned();
        Request::Sync(SyncGroup {
            instance: client.instance.clone(),
            assignments: members
                .zip(assignments.into_iter().map(Bytes::from))
                .collect(),
            ..sync("g", generation, &client.id, &[])
        })
    }

    /// Returns a stable member's next request: an offset commit or a heartbeat.
    fn work(&mut self, at: usize, generation: i32, owned: &[u8]) -> (Request, RequestKind) {
        let commits = self.rng.below(2) == 0;
        let client = &self.clients[at];
        match owned.first() {
            Some(partition) if commits => {
                self.next_offset += 1;
                let partition = *partition;
                let offset = self.next_offset;
                let offsets = vec![to_commit("alpha", i32::from(partition), offset)];
                let commit = CommitOffsets {
                    generation_or_epoch: generation,
                    member: client.id.clone(),
                    instance: client.instance.clone(),
                    ..simple_commit("g", offsets)
                };
                (
                    Request::Commit(commit),
                    RequestKind::Commit { partition, offset },
                )
            }
            _ => {
                let heartbeat = crate::Heartbeat {
                    instance: client.instance.clone(),
                    ..heartbeat("g", generation, &client.id)
                };
                (Request::Heartbeat(heartbeat), RequestKind::Heartbeat)
            }
        }
    }

    /// Stops a client, with or without LeaveGroup. A static member may restart immediately.
    fn stop_client(&mut self, at: usize) {
        let client = self.clients.remove(at);
        if let Some((to, _)) = client.in_flight {
            self.harness.coordinator.cancel(to);
            self.pending_replies
                .retain(|(_, reply_to, _)| *reply_to != to);
        }
        match client.instance {
            Some(instance) if self.rng.below(2) == 0 => self.clients.push(Client {
                instance: Some(instance),
                id: "".into(),
                in_flight: None,
                joined: None,
                owned: None,
                ..client
            }),
            None if !client.id.is_empty() && self.rng.below(2) == 0 => {
                self.harness
                    .send(Request::Leave(leave("g", &client.id, None)));
                self.collect();
            }
            _ => {}
        }
    }

    fn advance(&mut self, ms: u64) {
        self.harness.advance(ms);
        self.collect();
    }

    /// Asserts that no acknowledged offset has been lost.
    fn check(&mut self) {
        for (partition, offset) in self.committed.clone() {
            let committed = self.harness.offset("g", "alpha", i32::from(partition));
            assert!(
                committed >= offset,
                "offset {offset} of partition {partition} was lost; found {committed}"
            );
        }
    }

    fn random_client(&mut self) -> Option<usize> {
        let count = self.clients.len() as u64;
        (count > 0).then(|| self.rng.below(count) as usize)
    }

    /// Takes one random action: a fault, a clock advance, a flush or a client's next request.
    fn inject_fault(&mut self) {
        match self.rng.below(20) {
            0 if self.clients.len() < 6 => self.start_client(),
            1 => {
                if let Some(at) = self.random_client() {
                    self.stop_client(at);
                }
            }
            2 => self.crash(),
            3..=5 => {
                let ms = self.rng.below(4_000);
                self.advance(ms);
            }
            // This is longer than the clients' session timeout of 10 seconds.
            6 => self.advance(11_000),
            7..=10 => self.flush(),
            _ => {
                if let Some(at) = self.random_client() {
                    self.step_client(at);
                }
            }
        }
    }

    /// Runs without faults and asserts that the group converges.
    fn run_until_converged(&mut self) {
        if self.clients.is_empty() {
            self.start_client();
        }
        // Run long enough for every stale session, join and sync to time out.
        for _ in 0..200 {
            for at in 0..self.clients.len() {
                self.step_client(at);
                self.flush();
            }
            self.advance(1_000);
            self.flush();
        }

        let mut shared: Vec<u8> = Vec::new();
        let mut generations = Vec::new();
        for client in &self.clients {
            shared.extend(
                client
                    .owned
                    .as_ref()
                    .expect("every client must have an assignment"),
            );
            generations.push(client.joined.as_ref().map(|(generation, _)| *generation));
        }
        shared.sort_unstable();
        assert_eq!(shared, (0..PARTITIONS).collect::<Vec<u8>>());
        generations.dedup();
        assert_eq!(
            generations.len(),
            1,
            "all clients must be in the same generation"
        );
        assert_eq!(self.harness.state("g"), "Stable");
    }
}

/// Runs the model with one seed. Returns the last assigned generation and the number of partitions
/// with a committed offset, with which the test checks its own coverage.
fn run(seed: u64) -> (i32, usize) {
    let mut model = Model::new(seed);
    for _ in 0..400 {
        model.inject_fault();
        model.check();
    }
    model.run_until_converged();
    model.check();
    (model.assigned, model.committed.len())
}

#[test]
#[ignore = "long without optimization; .ci/full runs it"]
fn invariants_hold_under_member_churn_and_crashes() {
    let mut generations = 0;
    let mut committed = 0;
    for seed in 0..30 {
        let (last, partitions) = run(seed);
        generations += last;
        committed += partitions;
    }
    assert!(
        generations > 150,
        "insufficient coverage: only {generations} generations"
    );
    assert!(
        committed > 50,
        "insufficient coverage: only {committed} partitions with commits"
    );
}
