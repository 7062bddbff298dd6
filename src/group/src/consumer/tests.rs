use std::collections::BTreeMap;
use std::sync::Arc;

use tailwater_codec::consumer_protocol::{
    Assignment, ElementBudget, NamedPartitions, Subscription,
};
use tailwater_coordinator::{CoordinatorShard, ReplyTo, TopicInfo, Topics};
use uuid::Uuid;

use crate::reply::JoinRejection;
use crate::testing::{Harness, join, leave, simple_commit, sync, to_commit};
use crate::{
    CommitOffsets, ConsumerDescription, ConsumerHeartbeat, ConsumerHeartbeatReply, FetchOffsets,
    GroupConfig, GroupError, Heartbeat, Identity, JoinGroup, MigrationPolicy, OffsetSelection,
    Reply, Request,
};

/// Mutable topic metadata for tests.
#[derive(Debug, Default)]
pub(super) struct TestTopics {
    pub(super) by_name: BTreeMap<String, TopicInfo>,
    version: u64,
    ids: u128,
}

impl TestTopics {
    pub(super) fn create(&mut self, name: &str, partitions: i32) {
        self.ids += 1;
        self.version += 1;
        let id = Uuid::from_u128(self.ids);
        self.by_name
            .insert(name.to_owned(), TopicInfo { id, partitions });
    }

    /// Adds partitions, or creates the topic.
    pub(super) fn grow(&mut self, name: &str, more: i32) {
        match self.by_name.get_mut(name) {
            Some(topic) => {
                topic.partitions += more;
                self.version += 1;
            }
            None => self.create(name, more),
        }
    }
}

impl Topics for TestTopics {
    fn by_name(&self, name: &str) -> Option<TopicInfo> {
        self.by_name.get(name).copied()
    }

    fn name_of(&self, id: Uuid) -> Option<&str> {
        let found = self.by_name.iter().find(|(_, topic)| topic.id == id);
        found.map(|(name, _)| name.as_str())
    }

    fn version(&self) -> u64 {
        self.version
    }
}

fn request(member: &str, epoch: i32) -> ConsumerHeartbeat {
    ConsumerHeartbeat {
        group: "g".into(),
        identity: Identity {
            client_id: "c".into(),
            client_host: "/127.0.0.1".into(),
        },
        member: member.into(),
        member_epoch: epoch,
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
    }
}

fn joining(member: &str, topics: &[&str]) -> ConsumerHeartbeat {
    ConsumerHeartbeat {
        rebalance_timeout_ms: 30_000,
        topic_names: Some(topics.iter().map(|name| Arc::from(*name)).collect()),
        owned: Some(Vec::new()),
        ..request(member, 0)
    }
}

fn with_instance_id(request: ConsumerHeartbeat, instance: &str) -> ConsumerHeartbeat {
    ConsumerHeartbeat {
        instance: Some(instance.into()),
        ..request
    }
}

type HeartbeatResult = Result<ConsumerHeartbeatReply, GroupError>;

impl Harness {
    fn heartbeat(&mut self, request: ConsumerHeartbeat) -> HeartbeatResult {
        match self.call(Request::ConsumerHeartbeat(request)) {
            Reply::ConsumerHeartbeat(result) => result,
            other => panic!("unexpected reply to a heartbeat: {other:?}"),
        }
    }

    /// Sends a heartbeat that reports `owned` at `epoch`.
    fn heartbeat_owning(
        &mut self,
        member: &str,
        epoch: i32,
        owned: &[(u128, &[i32])],
    ) -> HeartbeatResult {
        let owned = owned.iter();
        let owned = owned.map(|(topic, list)| (Uuid::from_u128(*topic), list.to_vec()));
        self.heartbeat(ConsumerHeartbeat {
            owned: Some(owned.collect()),
            ..request(member, epoch)
        })
    }

    fn description(&mut self) -> ConsumerDescription {
        match self.call(Request::ConsumerDescribe("g".into())) {
            Reply::ConsumerDescribed(Ok(description)) => description,
            other => panic!("expected a group description, got {other:?}"),
        }
    }

    fn join_classic(&mut self, member: &str, owned: &[i32]) -> crate::Joined {
        let to = self.send(Request::Join(classic_join(member, owned)));
        self.advance(0);
        self.joined(to)
    }

    fn sync_classic(&mut self, member: &str, generation: i32) -> Vec<i32> {
        let request = sync("g", generation, member, &[]);
        match self.call(Request::Sync(request)) {
            Reply::Synced(Ok(synced)) => partitions(&synced.assignment),
            other => panic!("expected a successful SyncGroup reply, got {other:?}"),
        }
    }

    /// Creates a stable classic group whose only member owns all four partitions of `alpha`.
    fn classic_group(&mut self) -> (Arc<str>, i32) {
        let id = self.rejected_join(classic_join("", &[])).member;
        let joined = self.join_classic(&id, &[]);
        let all: NamedPartitions = vec![("alpha".into(), vec![0, 1, 2, 3])];
        let mut request = sync("g", joined.generation, &id, &[]);
        request.assignments = vec![(id.clone(), Assignment::encode(1, &all))];
        assert!(matches!(
            self.call(Request::Sync(request)),
            Reply::Synced(Ok(_))
        ));
        (id, joined.generation)
    }

    fn kind(&mut self) -> &'static str {
        match self.call(Request::List(crate::ListGroups::default())) {
            Reply::Listed(listed) => listed[0].kind,
            other => panic!("expected a ListGroups reply, got {other:?}"),
        }
    }
}

fn partitions(bytes: &[u8]) -> Vec<i32> {
    let assignment = Assignment::decode(bytes, &mut ElementBudget::for_member()).unwrap();
    let lists = assignment.partitions.into_iter();
    lists.flat_map(|(_, list)| list).collect()
}

fn classic_join(member: &str, owned: &[i32]) -> JoinGroup {
    let owned: NamedPartitions = vec![("alpha".into(), owned.to_vec())];
    let subscription = Subscription {
        topics: vec!["alpha".into()],
        owned,
        rack: None,
    };
    let metadata = subscription.encode(1);
    JoinGroup {
        protocols: vec![("range".into(), metadata)],
        ..join("g", member)
    }
}

fn alpha(partitions: &[i32]) -> Option<Vec<(Uuid, Vec<i32>)>> {
    Some(vec![(Uuid::from_u128(1), partitions.to_vec())])
}

#[test]
fn partition_is_revoked_before_reassignment() {
    let mut harness = Harness::without_initial_delay();
    let first = harness.heartbeat(joining("a", &["alpha"])).unwrap();
    assert_eq!(
        (first.member_epoch, first.assignment),
        (1, alpha(&[0, 1, 2, 3]))
    );
    harness
        .heartbeat_owning("a", 1, &[(1, &[0, 1, 2, 3])])
        .unwrap();
    assert_eq!(harness.description().state, "Stable");
    let second = harness.heartbeat(joining("b", &["alpha"])).unwrap();
    assert_eq!((second.member_epoch, second.assignment), (2, Some(vec![])));
    let reported = harness.heartbeat(request("a", 1)).unwrap();
    assert_eq!(
        (reported.member_epoch, reported.assignment),
        (1, alpha(&[0, 1]))
    );
    assert_eq!(harness.heartbeat(request("b", 2)).unwrap().assignment, None);
    assert_eq!(harness.description().state, "Reconciling");
    let done = harness.heartbeat_owning("a", 1, &[(1, &[0, 1])]).unwrap();
    assert_eq!((done.member_epoch, done.assignment), (2, None));
    assert_eq!(
        harness.heartbeat(request("b", 2)).unwrap().assignment,
        alpha(&[2, 3])
    );
    let description = harness.description();
    assert_eq!((description.state, description.group_epoch), ("Stable", 2));
    assert_eq!(description.members[1].assignment[0].partitions, [2, 3]);
    assert_eq!(
        harness.heartbeat(request("b", -1)).unwrap().member_epoch,
        -1
    );
    assert_eq!(
        harness.heartbeat(request("a", 2)).unwrap().assignment,
        alpha(&[0, 1, 2, 3])
    );
}

#[test]
fn fences_wrong_epoch_unless_response_was_lost() {
    let mut harness = Harness::without_initial_delay();
    let fenced = |result: HeartbeatResult| matches!(result, Err(GroupError::FencedMemberEpoch(_)));
    harness.heartbeat(joining("a", &["alpha"])).unwrap();
    harness
        .heartbeat_owning("a", 1, &[(1, &[0, 1, 2, 3])])
        .unwrap();
    harness.heartbeat(joining("b", &["alpha"])).unwrap();
    harness.heartbeat(request("a", 1)).unwrap();
    assert_eq!(
        harness
            .heartbeat_owning("a", 1, &[(1, &[0, 1])])
            .unwrap()
            .member_epoch,
        2
    );
    assert_eq!(
        harness
            .heartbeat_owning("a", 1, &[(1, &[0])])
            .unwrap()
            .member_epoch,
        2
    );
    assert!(fenced(harness.heartbeat_owning("a", 1, &[(1, &[2])])));
    assert!(fenced(harness.heartbeat(request("a", 1))));
    assert!(fenced(harness.heartbeat(request("a", 3))));
    assert_eq!(
        harness.heartbeat(request("c", 1)),
        Err(GroupError::UnknownMemberId)
    );
    let commit = |harness: &mut Harness, epoch: i32, partition: i32| {
        harness.commit(CommitOffsets {
            generation_or_epoch: epoch,
            member: "a".into(),
            ..simple_commit("g", vec![to_commit("alpha", partition, 7)])
        })
    };
    assert_eq!(commit(&mut harness, 2, 0), [Ok(())]);
    assert_eq!(commit(&mut harness, 1, 0), [Ok(())]);
    assert_eq!(
        commit(&mut harness, 1, 3),
        [Err(GroupError::StaleMemberEpoch)]
    );
    assert_eq!(
        commit(&mut harness, 3, 0),
        [Err(GroupError::StaleMemberEpoch)]
    );
    let non_member_commit = simple_commit("g", vec![to_commit("alpha", 0, 7)]);
    assert_eq!(
        harness.commit(non_member_commit),
        [Err(GroupError::UnknownMemberId)]
    );
    let fetch = |epoch| {
        Request::Fetch(FetchOffsets {
            group: "g".into(),
            member: Some("a".into()),
            member_epoch: epoch,
            wanted: OffsetSelection::All,
            require_stable: true,
        })
    };
    assert!(matches!(harness.call(fetch(2)), Reply::Fetched(Ok(_))));
    let stale = Reply::Fetched(Err(GroupError::StaleMemberEpoch));
    assert_eq!(harness.call(fetch(1)), stale);
}

#[test]
fn removes_member_on_revocation_or_session_timeout() {
    let mut harness = Harness::without_initial_delay();
    harness.heartbeat(joining("a", &["alpha"])).unwrap();
    harness
        .heartbeat_owning("a", 1, &[(1, &[0, 1, 2, 3])])
        .unwrap();
    harness.heartbeat(joining("b", &["alpha"])).unwrap();
    harness.heartbeat(request("a", 1)).unwrap();
    for _ in 0..3 {
        harness.advance(10_000);
        harness.heartbeat(request("b", 2)).unwrap();
        let _ = harness.heartbeat(request("a", 1));
    }
    assert_eq!(
        harness.heartbeat(request("a", 1)),
        Err(GroupError::UnknownMemberId)
    );
    assert_eq!(harness.heartbeat(request("b", 3)).unwrap().member_epoch, 3);
    harness.restart(harness.log.len());
    harness.advance(44_999);
    assert_eq!(harness.description().members.len(), 1);
    harness.advance(1);
    assert_eq!(harness.description().state, "Empty");
}

#[test]
fn static_member_keeps_assignment_after_rejoin() {
    let mut harness = Harness::without_initial_delay();
    let fenced = Err(GroupError::FencedInstanceId);
    harness
        .heartbeat(with_instance_id(joining("a", &["alpha"]), "i"))
        .unwrap();
    let other = harness.heartbeat(with_instance_id(joining("b", &["alpha"]), "i"));
    assert!(matches!(other, Err(GroupError::UnreleasedInstanceId(_))));
    assert_eq!(
        harness.heartbeat(with_instance_id(request("b", 1), "i")),
        fenced
    );
    let unknown = harness.heartbeat(with_instance_id(request("a", 1), "j"));
    assert_eq!(unknown, Err(GroupError::UnknownMemberId));
    assert_eq!(
        harness.heartbeat(with_instance_id(request("b", -2), "i")),
        fenced
    );
    let left = harness
        .heartbeat(with_instance_id(request("a", -2), "i"))
        .unwrap();
    assert_eq!(left.member_epoch, -2);
    harness.restart(harness.log.len());
    let rejoined = harness
        .heartbeat(with_instance_id(joining("b", &["alpha"]), "i"))
        .unwrap();
    assert_eq!(
        (rejoined.member_epoch, rejoined.assignment),
        (1, alpha(&[0, 1, 2, 3]))
    );
    assert_eq!(
        harness.heartbeat(with_instance_id(request("a", 1), "i")),
        fenced
    );
    let description = harness.description();
    assert_eq!((description.group_epoch, description.members.len()), (1, 1));
}

#[test]
fn regex_subscription_picks_up_new_topics() {
    let mut harness = Harness::without_initial_delay();
    let by_regex = |regex: &str| ConsumerHeartbeat {
        topic_names: None,
        topic_regex: Some(regex.into()),
        ..joining("a", &[])
    };
    let rejected = harness.heartbeat(by_regex("(")).unwrap_err();
    assert_eq!(rejected.code(), 128);
    assert!(
        harness.log.is_empty(),
        "a rejected request must write no records"
    );
    assert_eq!(harness.state("g"), "Dead");
    let joined = harness.heartbeat(by_regex("al.*|gamma")).unwrap();
    assert_eq!(joined.assignment, alpha(&[0, 1, 2, 3]));
    let rejected = harness.heartbeat(ConsumerHeartbeat {
        topic_regex: Some("[".into()),
        ..request("a", 1)
    });
    assert_eq!(rejected.unwrap_err().code(), 128);
    let id = Uuid::from_u128(9);
    let gamma = TopicInfo { id, partitions: 1 };
    harness.topics.0.insert("gamma".into(), gamma);
    let grown = harness.heartbeat(request("a", 1)).unwrap();
    assert_eq!(grown.member_epoch, 2);
    assert_eq!(grown.assignment.unwrap().len(), 2);
    harness.restart(harness.log.len());
    assert_eq!(harness.heartbeat(request("a", 2)).unwrap().member_epoch, 2);
    harness.heartbeat(request("a", -1)).unwrap();
    assert_eq!(
        harness.call(Request::Delete("g".into())),
        Reply::Deleted(Ok(()))
    );
    assert_eq!(harness.live(), 0);
}

#[test]
fn rejects_invalid_heartbeats() {
    let mut harness = Harness::new(GroupConfig {
        consumer_members_max: 1,
        ..GroupConfig::default()
    });
    let bad = [
        joining("", &["alpha"]),
        request("", 1),
        ConsumerHeartbeat {
            group: "".into(),
            ..joining("a", &[])
        },
        ConsumerHeartbeat {
            rack: Some("".into()),
            ..joining("a", &[])
        },
        ConsumerHeartbeat {
            rebalance_timeout_ms: -1,
            ..joining("a", &[])
        },
        ConsumerHeartbeat {
            owned: None,
            ..joining("a", &[])
        },
        ConsumerHeartbeat {
            topic_names: None,
            ..joining("a", &[])
        },
        with_instance_id(joining("a", &[]), ""),
        request("a", -2),
        request("a", -3),
        joining(&"a".repeat(40_000), &[]),
    ];
    for request in bad {
        assert_eq!(harness.heartbeat(request).unwrap_err().code(), 42);
    }
    let with = |assignor: &str| ConsumerHeartbeat {
        assignor: Some(assignor.into()),
        ..joining("a", &["alpha"])
    };
    assert_eq!(harness.heartbeat(with("sticky")).unwrap_err().code(), 112);
    assert_eq!(harness.heartbeat(request("a", 1)).unwrap_err().code(), 69);
    harness.heartbeat(with("range")).unwrap();
    assert_eq!(&*harness.description().assignor, "range");
    let full = harness.heartbeat(joining("b", &["alpha"]));
    assert_eq!(full, Err(GroupError::GroupMaxSizeReached));
    assert_eq!(
        harness.call(Request::Delete("g".into())),
        Reply::Deleted(Err(GroupError::NonEmptyGroup))
    );
    let incomplete = ConsumerHeartbeat {
        group: "other".into(),
        allows_empty_member_id: true,
        ..joining("", &["alpha"])
    };
    assert!(!harness.heartbeat(incomplete).unwrap().member.is_empty());
}

#[test]
fn upgrade_and_downgrade_preserve_members_and_offsets() {
    let mut harness = Harness::without_initial_delay();
    let (old, generation) = harness.classic_group();
    let committed = CommitOffsets {
        generation_or_epoch: generation,
        member: old.clone(),
        ..simple_commit("g", vec![to_commit("alpha", 3, 7)])
    };
    assert_eq!(harness.commit(committed), [Ok(())]);
    // The first consumer-protocol member joins, and receives the partitions that the classic member
    // revokes.
    let new = harness.heartbeat(joining("n", &["alpha"])).unwrap();
    assert_eq!(
        (new.member_epoch, new.assignment),
        (generation + 1, Some(vec![]))
    );
    assert_eq!(harness.kind(), "consumer");
    harness.restart(harness.log.len());
    let rejoin = Err(GroupError::RebalanceInProgress);
    assert_eq!(harness.classic_heartbeat("g", generation, &old), rejoin);
    let joined = harness.join_classic(&old, &[0, 1, 2, 3]);
    assert_eq!(
        joined.generation, generation,
        "the member must revoke partitions before its epoch advances"
    );
    assert_eq!(harness.sync_classic(&old, generation), [0, 1]);
    assert_eq!(
        harness
            .heartbeat(request("n", generation + 1))
            .unwrap()
            .assignment,
        None
    );
    assert_eq!(harness.classic_heartbeat("g", generation, &old), rejoin);
    let joined = harness.join_classic(&old, &[0, 1]);
    assert_eq!(joined.generation, generation + 1);
    assert_eq!(harness.sync_classic(&old, joined.generation), [0, 1]);
    assert_eq!(
        harness.classic_heartbeat("g", joined.generation, &old),
        Ok(())
    );
    let reply = harness.heartbeat(request("n", generation + 1)).unwrap();
    assert_eq!(reply.assignment, alpha(&[2, 3]));
    assert!(
        harness
            .description()
            .members
            .iter()
            .any(|member| member.classic)
    );
    assert_eq!(harness.offset("g", "alpha", 3), 7);
    // When that member leaves, the group is downgraded and rebalances.
    harness.heartbeat(request("n", -1)).unwrap();
    assert_eq!(
        (harness.kind(), harness.state("g")),
        ("classic", "PreparingRebalance")
    );
    assert_eq!(harness.classic_heartbeat("g", generation + 1, &old), rejoin);
    let joined = harness.join_classic(&old, &[0, 1]);
    assert_eq!(
        (joined.generation, joined.members.len()),
        (generation + 2, 1)
    );
    assert_eq!(harness.offset("g", "alpha", 3), 7);
    harness.restart(harness.log.len());
    assert_eq!(
        (harness.kind(), harness.offset("g", "alpha", 3)),
        ("classic", 7)
    );
}

#[test]
fn upgrade_during_rebalance_makes_waiting_members_rejoin() {
    let mut harness = Harness::without_initial_delay();
    let (old, generation) = harness.classic_group();
    let second = harness.rejected_join(classic_join("", &[])).member;
    let waiting_join = harness.send(Request::Join(classic_join(&second, &[])));
    assert_eq!(harness.state("g"), "PreparingRebalance");
    harness.heartbeat(joining("n", &["alpha"])).unwrap();
    let rejected = Reply::Joined(Err(JoinRejection {
        error: GroupError::RebalanceInProgress,
        member: second.clone(),
    }));
    assert_eq!(harness.replies.remove(&waiting_join), Some(rejected));
    harness.join_classic(&old, &[0, 1, 2, 3]);
    assert_eq!(harness.sync_classic(&old, generation).len(), 2);
    let joined = harness.join_classic(&second, &[]);
    assert_eq!(harness.sync_classic(&second, joined.generation), [0; 0]);
    // A fenced classic member must give up its partitions before it can rejoin.
    let error = harness.rejected_join(classic_join("gone", &[0])).error;
    assert_eq!(error, GroupError::UnknownMemberId);
    let left = harness.call(Request::Leave(leave("g", &second, None)));
    assert!(matches!(left, Reply::Left(Ok(results)) if results[0].result == Ok(())));
    assert_eq!(harness.description().members.len(), 2);
}

#[test]
fn migration_respects_policy() {
    let harness = |consumer_migration| {
        Harness::new(GroupConfig {
            consumer_migration,
            initial_rebalance_delay_ms: 0,
            ..GroupConfig::default()
        })
    };
    let mut downgrade_only = harness(MigrationPolicy::Downgrade);
    downgrade_only.classic_group();
    let before = downgrade_only.log.len();
    let rejected = downgrade_only.heartbeat(joining("n", &["alpha"]));
    assert_eq!(rejected.unwrap_err().code(), 69);
    assert_eq!(
        (downgrade_only.log.len(), downgrade_only.kind()),
        (before, "classic")
    );
    let mut upgrade_only = harness(MigrationPolicy::Upgrade);
    upgrade_only.classic_group();
    upgrade_only.heartbeat(joining("n", &["alpha"])).unwrap();
    upgrade_only.heartbeat(request("n", -1)).unwrap();
    assert_eq!(upgrade_only.kind(), "consumer");
    let mut disabled = harness(MigrationPolicy::Disabled);
    disabled.heartbeat(joining("n", &["alpha"])).unwrap();
    let rejected = disabled.rejected_join(classic_join("", &[]));
    assert_eq!(rejected.error, GroupError::InconsistentGroupProtocol);
    let mut others = harness(MigrationPolicy::Bidirectional);
    let connect = JoinGroup {
        protocol_type: "connect".into(),
        ..join("g", "")
    };
    let id = others.rejected_join(connect.clone()).member;
    others.send(Request::Join(JoinGroup {
        member: id,
        ..connect
    }));
    let rejected = others.heartbeat(joining("n", &["alpha"]));
    assert_eq!(rejected.unwrap_err().code(), 69);
}

#[test]
fn empty_group_adopts_protocol_of_next_member() {
    let mut harness = Harness::without_initial_delay();
    let offsets = vec![to_commit("alpha", 0, 5)];
    assert_eq!(harness.commit(simple_commit("g", offsets)), [Ok(())]);
    harness.heartbeat(joining("n", &["alpha"])).unwrap();
    assert_eq!(
        (harness.kind(), harness.offset("g", "alpha", 0)),
        ("consumer", 5)
    );
    harness.heartbeat(request("n", -1)).unwrap();
    let (old, _) = harness.classic_group();
    assert_eq!(
        (harness.kind(), harness.offset("g", "alpha", 0)),
        ("classic", 5)
    );
    harness.call(Request::Leave(leave("g", &old, None)));
    harness.advance(0);
    harness.heartbeat(joining("n", &["alpha"])).unwrap();
    assert_eq!(
        (harness.kind(), harness.offset("g", "alpha", 0)),
        ("consumer", 5)
    );
}

#[test]
fn rejected_classic_join_keeps_the_offsets_of_an_empty_group() {
    let mut harness = Harness::without_initial_delay();
    let offsets = vec![to_commit("alpha", 0, 5)];
    assert_eq!(harness.commit(simple_commit("g", offsets)), [Ok(())]);
    harness.heartbeat(joining("n", &["alpha"])).unwrap();
    harness.heartbeat(request("n", -1)).unwrap();

    let without_protocols = JoinGroup {
        protocols: Vec::new(),
        ..classic_join("", &[])
    };
    let error = harness.rejected_join(without_protocols).error;
    assert_eq!(error, GroupError::InconsistentGroupProtocol);

    // Snapshots and expiry find offsets through their group, so the group must still exist.
    assert_eq!(harness.state("g"), "Empty");
    assert_eq!(harness.offset("g", "alpha", 0), 5);
}

mod admin;
mod heartbeats;
mod memory;
mod offload;
mod regex;
mod static_members;

#[test]
fn target_assignment_is_balanced_after_1000_joins() {
    let mut harness = Harness::without_initial_delay();
    let id = Uuid::from_u128(9);
    let wide = TopicInfo {
        id,
        partitions: 1_000,
    };
    harness.topics.0.insert("wide".into(), wide);
    let mut coordinator =
        crate::GroupCoordinatorShard::new(std::sync::Arc::new(GroupConfig::default()));
    let mut jobs = Vec::new();
    for at in 0..1_000 {
        let inputs = harness.inputs();
        let heartbeat = Request::ConsumerHeartbeat(joining(&format!("m{at:04}"), &["wide"]));
        jobs.extend(
            coordinator
                .handle(&inputs, &harness.topics, ReplyTo(at), heartbeat)
                .work,
        );
    }
    assert_eq!(jobs.len(), 1);
    while let Some(job) = jobs.pop() {
        jobs = coordinator
            .complete_assignment(&harness.inputs(), &harness.topics, job.run())
            .work;
    }
    coordinator.check_invariants();
    let inputs = harness.inputs();
    let requested = Request::ConsumerDescribe("g".into());
    let outcome = coordinator.handle(&inputs, &harness.topics, ReplyTo(1_000), requested);
    let Reply::ConsumerDescribed(Ok(description)) = &outcome.replies[0].1 else {
        panic!("expected a group description");
    };
    let targets = description.members.iter();
    assert!(
        targets
            .into_iter()
            .all(|member| member.target[0].partitions.len() == 1)
    );
}
