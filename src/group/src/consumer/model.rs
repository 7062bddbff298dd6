//! A randomized model test that checks a consumer-protocol (KIP-848) group against its clients'
//! view.
//!
//! Each seed runs 250 random actions (`Model::step`): joins, leaves, lost and duplicated
//! heartbeats, crashed members, added partitions, and restarts from the durable log. A response is
//! delivered only after its records have become durable. After every event, `Model::check` asserts
//! that no two clients consume the same partition. Finally the faults stop, and every client must
//! converge to its target assignment. A parameter `at` is a client's index.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use tailwater_codec::consumer_protocol::{Assignment, ElementBudget, Subscription};
use tailwater_coordinator::{Record, Topics};
use uuid::Uuid;

use super::AssignmentJob;
use super::group::ConsumerGroup;
use super::heartbeat::{Context, ProtocolChange, check_heartbeat};
use super::tests::TestTopics;
use crate::config::{GroupConfig, MigrationPolicy};
use crate::error::GroupError;
use crate::records::Key;
use crate::request::{ConsumerHeartbeat, Heartbeat, Identity, JoinGroup, SyncGroup};

/// A deterministic random number generator (SplitMix64).
struct Rng(u64);

impl Rng {
    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut x = self.0;
        x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        x ^ (x >> 31)
    }

    fn below(&mut self, bound: u64) -> u64 {
        self.next() % bound
    }

    fn one_in(&mut self, n: u64) -> bool {
        self.below(n) == 0
    }
}

type PartitionSet = BTreeSet<(Uuid, i32)>;

/// A simulated consumer's own view of its state.
#[derive(Debug, Clone, Default)]
struct Client {
    member: String,
    instance: Option<String>,
    classic: bool,
    running: bool,
    epoch: i32,
    topics: Vec<Arc<str>>,
    regex: Option<Arc<str>>,
    /// The partitions being consumed.
    owned_partitions: PartitionSet,
    /// The last assignment received.
    assigned: PartitionSet,
    /// The owned partitions last reported to the coordinator.
    last_reported: Option<PartitionSet>,
    /// Whether the next heartbeat must include all fields.
    full: bool,
    /// The number of the request in flight.
    in_flight: Option<u64>,
    /// Whether a classic member must send JoinGroup next.
    must_join: bool,
    /// Whether a classic member must send SyncGroup next.
    must_sync: bool,
}

impl Client {
    /// Resets the client after it has been fenced.
    fn reset(&mut self) {
        self.owned_partitions.clear();
        self.assigned.clear();
        self.epoch = 0;
        self.last_reported = None;
        self.full = true;
        self.must_join = true;
        self.must_sync = false;
        if self.classic && self.instance.is_some() {
            self.member.clear();
        }
    }
}

#[derive(Debug)]
enum ModelReply {
    Heartbeat(Result<crate::reply::ConsumerHeartbeatReply, GroupError>),
    Join(Result<(i32, Arc<str>), GroupError>),
    Sync(Result<PartitionSet, GroupError>),
    Classic(Result<(), GroupError>),
    /// An event without a response for any client: a leave, a timer or a completed assignment job.
    Left,
}

/// The client index and request number that a response belongs to, or `None` if no client waits for
/// it.
type Requester = Option<(usize, u64)>;

struct Model {
    rng: Rng,
    topics: TestTopics,
    config: GroupConfig,
    group: ConsumerGroup,
    job: Option<AssignmentJob>,
    durable: Vec<Record>,
    /// The steps whose records are not durable yet, each with the response that waits for them.
    pending: VecDeque<(Vec<Record>, Requester, ModelReply)>,
    clients: Vec<Client>,
    now: Duration,
    /// A counter for unique member IDs.
    names: u64,
    requests: u64,
    max_epoch: i32,
    /// The last epoch that each member was seen at.
    epochs: BTreeMap<Arc<str>, i32>,
}

fn decode_assignment(topics: &dyn Topics, bytes: &[u8]) -> PartitionSet {
    let assignment = Assignment::decode(bytes, &mut ElementBudget::for_member()).unwrap();
    let lists = assignment.partitions.into_iter();
    lists
        .flat_map(|(name, list)| {
            let id = topics.by_name(&name).unwrap().id;
            list.into_iter().map(move |partition| (id, partition))
        })
        .collect()
}

fn lists(partitions: &PartitionSet) -> Vec<(Uuid, Vec<i32>)> {
    let mut lists: BTreeMap<Uuid, Vec<i32>> = BTreeMap::new();
    for (topic, partition) in partitions {
        lists.entry(*topic).or_default().push(*partition);
    }
    lists.into_iter().collect()
}

impl Model {
    fn new(seed: u64, classic: bool) -> Model {
        let mut rng = Rng(seed);
        let mut topics = TestTopics::default();
        for name in ["a", "b", "c"] {
            topics.create(name, rng.below(7) as i32);
        }

        // Every third client is a static member, and every second one may be classic.
        let clients = (0..2 + rng.below(5))
            .map(|at| Client {
                instance: (at % 3 == 2).then(|| format!("i{at}")),
                classic: classic && at % 2 == 1,
                ..Client::default()
            })
            .collect();

        Model {
            rng,
            topics,
            config: GroupConfig {
                // Classic members may join, but the group never becomes a classic one.
                consumer_migration: MigrationPolicy::Upgrade,
                // Compute assignments in a job whenever possible, for larger groups only, or never.
                inline_assignment_size_max: [0, 15, usize::MAX][seed as usize % 3],
                ..GroupConfig::default()
            },
            group: ConsumerGroup::new(Arc::from("g")),
            job: None,
            durable: Vec::new(),
            pending: VecDeque::new(),
            clients,
            now: Duration::ZERO,
            names: 0,
            requests: 0,
            max_epoch: 0,
            epochs: BTreeMap::new(),
        }
    }

    /// Applies an event to the group and queues the response until its records are durable.
    fn call(
        &mut self,
        requester: Requester,
        event: impl FnOnce(&mut ConsumerGroup, &Context<'_>, &mut Vec<Record>) -> ModelReply,
    ) {
        self.names += 1;
        let inputs = crate::testing::inputs_at(self.now, self.names);
        let context = Context {
            inputs: &inputs,
            config: &self.config,
            topics: &self.topics,
        };
        let mut records = Vec::new();
        let model_reply = event(&mut self.group, &context, &mut records);
        if self.job.is_none() {
            self.job = self.group.start_job(&context);
        }
        self.pending.push_back((records, requester, model_reply));
        self.check();
    }

    fn complete_job(&mut self) {
        if let Some(job) = self.job.take() {
            self.call(None, |group, context, out| {
                group.complete_job(context, job.run(), out);
                ModelReply::Left
            });
        }
    }

    /// Gives a client a random new subscription.
    fn subscribe(&mut self, at: usize) {
        let client = &mut self.clients[at];
        let all = ["a", "b", "c", "d"];
        let mut topics: Vec<Arc<str>> = Vec::new();
        for name in all {
            if self.rng.one_in(2) {
                topics.push(Arc::from(name));
            }
        }
        if !client.classic && self.rng.one_in(3) {
            let regexes = ["[ab]", "d.*|a", ".*"];
            let regex = regexes[self.rng.below(3) as usize];
            client.regex = Some(Arc::from(regex));
        } else {
            client.regex = Some(Arc::from(""));
        }
        client.topics = topics;
        client.full = true;
        client.must_join = true;
    }

    fn start(&mut self, at: usize) {
        self.names += 1;
        let name = format!("m{:04}", self.names);
        let client = &mut self.clients[at];
        client.reset();
        client.running = true;
        client.in_flight = None;
        // A static classic-protocol member starts without a member ID.
        if !client.classic || client.instance.is_none() {
            client.member = name;
        }
        self.subscribe(at);
    }

    /// Sends a client's next heartbeat, unless it has a request in flight.
    fn heartbeat(&mut self, at: usize) {
        let client = &mut self.clients[at];
        if client.in_flight.is_some() || !client.running {
            return;
        }
        self.requests += 1;
        client.in_flight = Some(self.requests);
        if client.classic {
            return self.step_classic_client(at);
        }

        let is_full_request = client.full || client.epoch == 0;
        let reports_owned =
            is_full_request || client.last_reported.as_ref() != Some(&client.owned_partitions);
        let request = ConsumerHeartbeat {
            group: Arc::from("g"),
            identity: Identity {
                client_id: Arc::from("c"),
                client_host: Arc::from("/127.0.0.1"),
            },
            member: Arc::from(&*client.member),
            member_epoch: client.epoch,
            instance: client.instance.as_deref().map(Arc::from),
            rack: None,
            rebalance_timeout_ms: if is_full_request { 60_000 } else { -1 },
            topic_names: is_full_request.then(|| client.topics.clone()),
            topic_regex: client.regex.clone().filter(|_| is_full_request),
            assignor: None,
            owned: reports_owned.then(|| lists(&client.owned_partitions)),
            allows_empty_member_id: false,
            access_scope: None,
            regex_matches: None,
        };
        client.last_reported = Some(client.owned_partitions.clone());
        check_heartbeat(&request, &self.config).unwrap();

        // One request in ten is delivered twice.
        for _ in 0..1 + u64::from(self.rng.one_in(10)) {
            let mut request = request.clone();
            let topics = self.topics.by_name.clone();
            self.call(Some((at, self.requests)), move |group, context, out| {
                let mut reply = group.heartbeat(context, &request, out);
                if let Err(GroupError::UnresolvedRegex(regex)) = reply {
                    let version = context.topics.version();
                    request.regex_matches = crate::testing::resolve(regex, &topics, version).ok();
                    reply = group.heartbeat(context, &request, out);
                }
                ModelReply::Heartbeat(reply.map(|(reply, protocol_change)| {
                    assert_eq!(protocol_change, ProtocolChange::Unchanged);
                    reply
                }))
            });
        }
    }

    /// Sends a classic-protocol client's next request: SyncGroup, Heartbeat or JoinGroup.
    fn step_classic_client(&mut self, at: usize) {
        let client = &mut self.clients[at];
        let group: Arc<str> = Arc::from("g");
        let member: Arc<str> = Arc::from(&*client.member);
        let instance: Option<Arc<str>> = client.instance.as_deref().map(Arc::from);
        let generation = client.epoch;
        if client.must_sync {
            let request = SyncGroup {
                group,
                generation,
                member,
                instance,
                protocol_type: None,
                protocol_name: None,
                assignments: Vec::new(),
            };
            return self.call(Some((at, self.requests)), move |group, context, _| {
                let synced = group.sync(context, &request);
                ModelReply::Sync(
                    synced.map(|synced| decode_assignment(context.topics, &synced.assignment)),
                )
            });
        }

        if !client.must_join {
            let request = Heartbeat {
                group,
                generation,
                member,
                instance,
            };
            return self.call(Some((at, self.requests)), move |group, context, out| {
                ModelReply::Classic(group.classic_heartbeat(context, &request, out))
            });
        }

        let owned = lists(&client.owned_partitions).into_iter();
        let owned = owned
            .map(|(topic, list)| (Arc::from(self.topics.name_of(topic).unwrap()), list))
            .collect();
        let subscription = Subscription {
            topics: client.topics.clone(),
            owned,
            rack: None,
        };
        let metadata = subscription.encode(1);

        let request = JoinGroup {
            group,
            identity: Identity {
                client_id: Arc::from("c"),
                client_host: Arc::from("/127.0.0.1"),
            },
            member,
            instance,
            protocol_type: Arc::from("consumer"),
            protocols: vec![(Arc::from("cooperative-sticky"), metadata)],
            session_timeout_ms: 45_000,
            rebalance_timeout_ms: 60_000,
            requires_known_member_id: true,
            can_skip_assignment: true,
            reason: None,
            has_denied_topics: false,
        };

        self.call(Some((at, self.requests)), move |group, context, out| {
            let joined = group.join(context, &request, out);
            ModelReply::Join(match joined {
                Ok((joined, protocol_change)) => {
                    assert_eq!(protocol_change, ProtocolChange::Unchanged);
                    Ok((joined.generation, joined.member))
                }
                Err(rejection) => Err(rejection.error),
            })
        });
    }

    fn leave(&mut self, at: usize) {
        let client = &mut self.clients[at];
        if client.in_flight.is_some() || !client.running || client.classic || client.epoch <= 0 {
            return;
        }

        let is_static_leave = client.instance.is_some() && self.rng.one_in(2);
        let request = ConsumerHeartbeat {
            group: Arc::from("g"),
            identity: Identity {
                client_id: Arc::from("c"),
                client_host: Arc::from("/127.0.0.1"),
            },
            member: Arc::from(&*client.member),
            member_epoch: if is_static_leave { -2 } else { -1 },
            instance: client.instance.as_deref().map(Arc::from),
            rack: None,
            rebalance_timeout_ms: -1,
            topic_names: None,
            topic_regex: None,
            assignor: None,
            owned: None,
            allows_empty_member_id: false,
            access_scope: None,
            regex_matches: None,
        };

        client.reset();
        client.running = false;
        self.call(None, move |group, context, out| {
            let _ = group.heartbeat(context, &request, out);
            ModelReply::Left
        });
    }

    /// Makes the oldest step durable and delivers its response. With `losses`, the response may be
    /// dropped.
    fn commit(&mut self, losses: bool) {
        let Some((records, requester, model_reply)) = self.pending.pop_front() else {
            return;
        };
        self.durable.extend(records);
        let lost = losses && self.rng.one_in(8);

        let Some((at, number)) = requester else {
            return;
        };
        let client = &mut self.clients[at];
        if client.in_flight != Some(number) {
            return;
        }
        client.in_flight = None;
        if lost {
            client.full = true;
            client.last_reported = None;
            // A classic member rejoins if its JoinGroup or SyncGroup response is lost.
            client.must_join |= client.must_sync;
            client.must_sync = false;
            return;
        }

        match model_reply {
            ModelReply::Left => {}
            ModelReply::Heartbeat(Ok(reply)) => {
                client.epoch = reply.member_epoch;
                client.full = false;
                if let Some(lists) = reply.assignment {
                    let lists = lists.into_iter();
                    client.assigned = lists
                        .flat_map(|(topic, list)| {
                            list.into_iter().map(move |partition| (topic, partition))
                        })
                        .collect();
                }
            }
            ModelReply::Heartbeat(Err(GroupError::UnreleasedInstanceId(_))) => {}
            ModelReply::Heartbeat(Err(_)) => client.reset(),

            // The responses of the classic protocol.
            ModelReply::Join(Ok((generation, member))) => {
                client.epoch = generation;
                client.member = member.to_string();
                client.must_join = false;
                client.must_sync = true;
            }
            ModelReply::Sync(Ok(assignment)) => {
                client.owned_partitions.clone_from(&assignment);
                client.assigned = assignment;
                client.must_sync = false;
            }
            ModelReply::Classic(Ok(())) => {}
            ModelReply::Sync(Err(GroupError::RebalanceInProgress))
            | ModelReply::Classic(Err(GroupError::RebalanceInProgress)) => {
                client.must_join = true;
                client.must_sync = false;
            }
            ModelReply::Join(Err(_)) | ModelReply::Sync(Err(_)) | ModelReply::Classic(Err(_)) => {
                client.reset();
            }
        }
    }

    /// Applies a client's assignment, revoking partitions before acquiring new ones. The client
    /// acquires nothing while the outcome of a heartbeat is unknown, because that heartbeat may
    /// have told the coordinator that the client does not own those partitions.
    fn apply(&mut self, at: usize) {
        let client = &mut self.clients[at];
        if !client.classic && client.running {
            if client.owned_partitions.is_subset(&client.assigned) {
                if client.in_flight.is_none() && !client.full {
                    client.owned_partitions.clone_from(&client.assigned);
                }
            } else {
                let kept = client.owned_partitions.intersection(&client.assigned);
                client.owned_partitions = kept.copied().collect();
            }
        }
    }

    fn rebuilt(&self, records: &mut dyn Iterator<Item = &Record>) -> ConsumerGroup {
        let mut group = ConsumerGroup::new(Arc::from("g"));
        for record in records {
            let key = Key::decode(&record.key).unwrap().unwrap();
            group.replay(&key, record.value.as_deref()).unwrap();
        }
        group
    }

    /// Simulates a broker crash, which loses the records that are not durable and their responses.
    fn crash(&mut self) {
        for (_, requester, _) in std::mem::take(&mut self.pending) {
            let Some((at, number)) = requester else {
                continue;
            };
            let client = &mut self.clients[at];
            if client.in_flight != Some(number) {
                continue;
            }
            client.in_flight = None;
            client.full = true;
            client.last_reported = None;
            client.must_join |= client.must_sync;
            client.must_sync = false;
        }

        self.group = self.rebuilt(&mut self.durable.iter());
        self.job = None;
        let inputs = crate::testing::inputs_at(self.now, 0_u64);
        self.group.loaded(&inputs, &self.config, &self.topics);
        self.max_epoch = self.group.epoch;
        self.epochs.clear();
        self.check();
    }

    fn advance_clock(&mut self, ms: u64) {
        self.now += Duration::from_millis(ms);
        self.call(None, |group, context, out| {
            assert_eq!(group.on_deadline(context, out), ProtocolChange::Unchanged);
            assert!(
                group
                    .next_deadline()
                    .is_none_or(|at| at > context.inputs.now)
            );
            ModelReply::Left
        });
    }

    /// Asserts that epochs never decrease and that no two live clients consume a partition.
    /// Sometimes also checks replay.
    fn check(&mut self) {
        self.group.check_invariants();
        assert!(self.group.epoch >= self.max_epoch, "group epoch decreased");
        self.max_epoch = self.group.epoch;
        for member in self.group.members.values() {
            let before = self.epochs.insert(member.id.clone(), member.epoch);
            let before = before.unwrap_or(0);
            let is_monotonic = member.epoch >= before;
            let is_static_leave = member.epoch == -2;
            assert!(
                is_monotonic || is_static_leave,
                "epoch of member {} decreased from {before}",
                member.id
            );
        }
        let members = &self.group.members;
        self.epochs.retain(|id, _| members.contains_key(id));

        let mut readers: BTreeMap<(Uuid, i32), &str> = BTreeMap::new();
        for client in &self.clients {
            if !client.running || !members.contains_key(&*client.member) {
                continue;
            }
            for at in &client.owned_partitions {
                let other = readers.insert(*at, &client.member);
                assert_eq!(other, None, "{at:?} is also consumed by {}", client.member);
            }
        }

        if !self.rng.one_in(8) {
            return;
        }
        let records = self.pending.iter().flat_map(|(records, _, _)| records);
        let replayed = self.rebuilt(&mut self.durable.iter().chain(records));
        let mut expected = Vec::new();
        let mut actual = Vec::new();
        self.group.snapshot(&mut expected);
        replayed.snapshot(&mut actual);
        assert_eq!(expected, actual, "replay produced a different group");
    }

    fn step(&mut self) {
        let at = self.rng.below(self.clients.len() as u64) as usize;
        match self.rng.below(42) {
            0..=13 => self.heartbeat(at),
            14..=25 => self.commit(true),
            26..=32 => self.apply(at),
            33 if !self.clients[at].running => self.start(at),
            34 => self.leave(at),
            35 if self.clients[at].running && self.clients[at].in_flight.is_none() => {
                self.subscribe(at)
            }
            36 if self.rng.one_in(2) => {
                let name = ["a", "b", "c", "d"][self.rng.below(4) as usize];
                self.topics.grow(name, 1 + self.rng.below(3) as i32);
            }
            37 if self.rng.one_in(3) => self.crash(),
            38 => {
                let ms = self.rng.below(30_000);
                self.advance_clock(ms);
            }
            39 if self.rng.one_in(3) => self.clients[at].running = false,
            40.. => self.complete_job(),
            _ if !self.clients[at].running => self.start(at),
            _ => {}
        }
    }

    /// Runs heartbeats without faults and asserts that every member converges to its target
    /// assignment.
    fn run_until_converged(&mut self) {
        self.advance_clock(100_000);
        for at in 0..self.clients.len() {
            if !self.clients[at].running {
                self.start(at);
            }
        }
        for _ in 0..60 {
            self.complete_job();
            for at in 0..self.clients.len() {
                self.heartbeat(at);
                while !self.pending.is_empty() {
                    self.commit(false);
                }

                // The first call may only revoke partitions. The second acquires the new ones.
                self.apply(at);
                self.apply(at);
            }
            self.advance_clock(1_000);
        }

        self.commit(false);
        assert_eq!(self.group.state(), "Stable");
        for client in &self.clients {
            assert!(self.group.members.contains_key(&*client.member));
            // A member that has never subscribed to anything has no target assignment.
            let target = self.group.targets.get(&*client.member);
            let target: PartitionSet = target
                .into_iter()
                .flat_map(|target| &target.partitions)
                .flat_map(|(topic, list)| list.iter().map(|partition| (*topic, *partition)))
                .collect();
            assert_eq!(client.owned_partitions, target, "{}", client.member);
        }
    }
}

fn run(seeds: std::ops::Range<u64>, classic: bool) {
    for seed in seeds {
        let mut model = Model::new(seed, classic);
        for _ in 0..250 {
            model.step();
        }
        model.run_until_converged();
    }
}

#[test]
fn ownership_stays_exclusive_despite_loss_duplication_and_restarts() {
    run(0..120, false);
}

#[test]
fn ownership_stays_exclusive_with_mixed_protocols() {
    run(1_000..1_120, true);
}
