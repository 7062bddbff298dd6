//! Simulated group members. Like real consumers, they keep their membership state across broker
//! restarts.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use tailwater_broker::Broker;
use tailwater_group::{
    CommitOffsets, ConsumerHeartbeat, GroupError, Heartbeat, Identity, JoinGroup, Joined,
    LeaveGroup, LeavingMember, OffsetToCommit, Reply, Request, SyncGroup, TopicRef,
};
use tailwater_metadata::Topic;

use super::{Client, name};
use crate::event::Event;
use crate::groups::{GroupAction, GroupStep, Protocol, TOPIC, read_offsets};

/// The minimum session timeout that the broker allows.
const SESSION_MS: i32 = 6_000;
const REBALANCE_MS: i32 = 400;

/// A member's view of its group membership.
#[derive(Clone, Debug, Default)]
pub(super) struct Membership {
    /// The member ID; empty before the member joins.
    id: String,
    /// The generation or member epoch of the current assignment; 0 if the member must join.
    epoch: i32,
    owned: BTreeSet<i32>,
    /// The number of times the member has discarded its member ID and started over.
    lives: u32,
    commits: usize,
}

pub(super) type Memberships = BTreeMap<Protocol, Membership>;

/// The context for executing one member step.
struct StepRunner<'a> {
    broker: &'a Broker,
    client: &'a Rc<Client>,
    topic: Arc<Topic>,
    protocol: Protocol,
}

pub(super) async fn execute(broker: &Broker, client: &Rc<Client>, step: GroupStep) {
    let Some(topic) = client.topic(broker, TOPIC) else {
        return;
    };
    if broker.ensure_group_coordinators().await.is_err() {
        return;
    }
    let turn = StepRunner {
        broker,
        client,
        topic,
        protocol: step.protocol,
    };
    match step.act {
        GroupAction::Heartbeat if step.protocol == Protocol::Classic => {
            turn.heartbeat_classic().await
        }
        GroupAction::Heartbeat => turn.heartbeat_consumer().await,
        GroupAction::Commit => turn.commit(0).await,
        GroupAction::CommitLate if step.protocol == Protocol::Classic => turn.commit(1).await,
        // Stale commits are not tested with KIP-848, which accepts an older member epoch for
        // partitions that the member has owned since that epoch.
        GroupAction::CommitLate => {}
        GroupAction::Read => drop(read_offsets(broker, &client.world(), step.protocol).await),
        GroupAction::Leave => turn.leave().await,
        GroupAction::Vanish => turn.reset_membership(),
    }
}

fn identity() -> Identity {
    Identity {
        client_id: Arc::from("sim"),
        client_host: Arc::from("/127.0.0.1"),
    }
}

impl StepRunner<'_> {
    fn has(&self) -> Membership {
        let memberships = self.client.memberships.borrow();
        memberships.get(&self.protocol).cloned().unwrap_or_default()
    }

    fn set(&self, change: impl FnOnce(&mut Membership)) {
        let mut memberships = self.client.memberships.borrow_mut();
        change(memberships.entry(self.protocol).or_default());
    }

    /// Releases all partitions and discards the member ID.
    fn reset_membership(&self) {
        self.release();
        self.set(|member| {
            member.id = String::new();
            member.lives += 1;
        });
    }

    fn release(&self) {
        self.set(|member| {
            member.epoch = 0;
            member.owned.clear();
        });
        self.client.world().report(Event::GroupReleased {
            protocol: self.protocol,
            client: self.client.index,
        });
    }

    /// Records a new assignment and reports it to the model.
    fn take(&self, floor: i32, epoch: i32, owned: BTreeSet<i32>) {
        let world = self.client.world();
        world.group_model.borrow_mut().reach(self.protocol, epoch);
        world.report(Event::GroupAssigned {
            protocol: self.protocol,
            client: self.client.index,
            floor,
            epoch,
            partitions: owned.iter().copied().collect(),
        });
        self.set(|member| {
            member.epoch = epoch;
            member.owned = owned;
        });
    }

    async fn ask(&self, request: Request) -> Option<Reply> {
        self.broker
            .call_group_coordinator(self.protocol.group(), request)
            .await
            .ok()
    }

    async fn heartbeat_classic(&self) {
        let member = self.has();
        if member.epoch > 0 {
            let heartbeat = Request::Heartbeat(Heartbeat {
                group: self.protocol.group(),
                generation: member.epoch,
                member: Arc::from(&*member.id),
                instance: None,
            });
            match self.ask(heartbeat).await {
                Some(Reply::Heartbeat(Err(GroupError::RebalanceInProgress))) => {}
                Some(Reply::Heartbeat(Err(_))) => self.reset_membership(),
                _ => return,
            }
        }
        // Eager rebalancing: revoke all partitions before rejoining.
        self.release();
        let floor = self
            .client
            .world()
            .group_model
            .borrow()
            .epoch(self.protocol);
        if let Some(joined) = self.join_classic().await {
            self.sync_classic(floor, &joined).await;
        }
    }

    async fn join_classic(&self) -> Option<Joined> {
        let group = self.protocol.group();
        let join = Request::Join(JoinGroup {
            group: group.clone(),
            identity: identity(),
            member: Arc::from(&*self.has().id),
            instance: None,
            protocol_type: Arc::from("consumer"),
            protocols: vec![(Arc::from("sim"), Bytes::from_static(b"m"))],
            session_timeout_ms: SESSION_MS,
            rebalance_timeout_ms: REBALANCE_MS,
            requires_known_member_id: false,
            can_skip_assignment: false,
            reason: None,
            has_denied_topics: false,
        });
        match self
            .broker
            .call_group_coordinator_parked(&group, join, || {})
            .await
        {
            Ok(Reply::Joined(Ok(joined))) => {
                self.set(|member| member.id = joined.member.to_string());
                Some(joined)
            }
            Ok(_) => {
                self.reset_membership();
                None
            }
            Err(_) => None,
        }
    }

    async fn sync_classic(&self, floor: i32, joined: &Joined) {
        let group = self.protocol.group();
        let mut assignments = Vec::new();
        let members = joined.members.len();
        for (at, member) in joined.members.iter().enumerate() {
            let all = 0..u8::try_from(self.topic.partitions).expect("value fits");
            let share: Vec<u8> = all
                .filter(|partition| usize::from(*partition) % members == at)
                .collect();
            assignments.push((member.member.clone(), Bytes::from(share)));
        }
        let sync = Request::Sync(SyncGroup {
            group: group.clone(),
            generation: joined.generation,
            member: joined.member.clone(),
            instance: None,
            protocol_type: None,
            protocol_name: None,
            assignments,
        });
        match self
            .broker
            .call_group_coordinator_parked(&group, sync, || {})
            .await
        {
            Ok(Reply::Synced(Ok(synced))) => {
                let owned = synced
                    .assignment
                    .iter()
                    .map(|partition| i32::from(*partition))
                    .collect();
                self.take(floor, joined.generation, owned);
            }
            Ok(Reply::Synced(Err(GroupError::RebalanceInProgress))) | Err(_) => {}
            Ok(_) => self.reset_membership(),
        }
    }

    async fn heartbeat_consumer(&self) {
        let member = self.has();
        let joins = member.epoch == 0;
        let id = format!("member-{}-{}", self.client.index, member.lives);
        let owned: Vec<i32> = member.owned.iter().copied().collect();
        let owned = if owned.is_empty() {
            Vec::new()
        } else {
            vec![(self.topic.id, owned)]
        };
        let floor = if joins {
            self.client
                .world()
                .group_model
                .borrow()
                .epoch(self.protocol)
        } else {
            member.epoch
        };
        let beat = Request::ConsumerHeartbeat(ConsumerHeartbeat {
            group: self.protocol.group(),
            identity: identity(),
            member: Arc::from(&*id),
            member_epoch: member.epoch,
            instance: None,
            rack: None,
            rebalance_timeout_ms: 60_000,
            topic_names: Some(vec![Arc::from(name(TOPIC))]),
            topic_regex: None,
            assignor: None,
            owned: Some(owned),
            allows_empty_member_id: false,
            access_scope: None,
            regex_matches: None,
        });
        match self.ask(beat).await {
            Some(Reply::ConsumerHeartbeat(Ok(reply))) => {
                self.set(|member| member.id = id);
                let owned = match reply.assignment {
                    None => member.owned,
                    Some(topics) => topics.into_iter().flat_map(|(_, list)| list).collect(),
                };
                self.take(floor, reply.member_epoch, owned);
            }
            Some(Reply::ConsumerHeartbeat(Err(_))) => self.reset_membership(),
            _ => {}
        }
    }

    /// Commits the next offset for one owned partition, using the current group generation minus
    /// `late`.
    async fn commit(&self, late: i32) {
        let member = self.has();
        let epoch = member.epoch - late;
        let at = member.commits.checked_rem(member.owned.len());
        let Some(partition) = at.and_then(|at| member.owned.iter().nth(at).copied()) else {
            return;
        };
        if epoch <= 0 {
            return;
        }
        self.set(|member| member.commits += 1);
        let world = self.client.world();
        let offset = world
            .group_model
            .borrow_mut()
            .begin(self.protocol, partition);
        let commit = Request::Commit(CommitOffsets {
            group: self.protocol.group(),
            generation_or_epoch: epoch,
            member: Arc::from(&*member.id),
            instance: None,
            retention_ms: None,
            supports_member_epochs: true,
            transaction: None,
            offsets: vec![OffsetToCommit {
                topic: TopicRef::Name(Arc::from(name(TOPIC))),
                partition,
                offset,
                leader_epoch: -1,
                metadata: None,
            }],
        });
        let Some(Reply::Committed(results)) = self.ask(commit).await else {
            return;
        };
        if results != [Ok(())] {
            return;
        }
        world
            .group_model
            .borrow_mut()
            .commit(self.protocol, partition, offset);
        world.report(Event::GroupCommitted {
            protocol: self.protocol,
            epoch,
            late: late > 0,
        });
    }

    async fn leave(&self) {
        let member = self.has();
        self.reset_membership();
        let leave = match self.protocol {
            _ if member.id.is_empty() => return,
            Protocol::Classic => Request::Leave(LeaveGroup {
                group: self.protocol.group(),
                members: vec![LeavingMember {
                    member: Arc::from(&*member.id),
                    instance: None,
                    reason: None,
                }],
            }),
            Protocol::Consumer => Request::ConsumerHeartbeat(ConsumerHeartbeat {
                group: self.protocol.group(),
                identity: identity(),
                member: Arc::from(&*member.id),
                member_epoch: -1,
                instance: None,
                rack: None,
                rebalance_timeout_ms: -1,
                topic_names: None,
                topic_regex: None,
                assignor: None,
                owned: None,
                allows_empty_member_id: false,
                access_scope: None,
                regex_matches: None,
            }),
        };
        self.ask(leave).await;
    }
}
