use std::sync::Arc;
use std::time::Duration;

use tailwater_coordinator::{CoordinatorShard, ReplyTo, TopicInfo};
use uuid::Uuid;

use crate::testing::{Harness, leave, old_join, simple_commit, subscription, to_commit};
use crate::{
    CommitOffsets, DeleteOffsets, FetchOffsets, FetchedOffsets, GroupError, JoinGroup,
    OffsetSelection, OffsetToCommit, Reply, Request, TopicRef,
};

const DAY_MS: i64 = 24 * 3_600_000;

fn fetch(harness: &mut Harness, wanted: OffsetSelection) -> FetchedOffsets {
    let fetch = FetchOffsets {
        group: "g".into(),
        member: None,
        member_epoch: -1,
        wanted,
        require_stable: false,
    };
    match harness.call(Request::Fetch(fetch)) {
        Reply::Fetched(Ok(fetched)) => fetched,
        other => panic!("expected a successful OffsetFetch reply, got {other:?}"),
    }
}

fn member_commit(member: &str, generation: i32, offset: i64) -> CommitOffsets {
    CommitOffsets {
        member: member.into(),
        generation_or_epoch: generation,
        ..simple_commit("g", vec![to_commit("alpha", 0, offset)])
    }
}

#[test]
fn fetches_committed_offsets_by_topic_id_or_all() {
    let mut harness = Harness::without_initial_delay();
    let by_id = OffsetToCommit {
        topic: TopicRef::Id(Uuid::from_u128(2)),
        leader_epoch: 3,
        metadata: Some("m".into()),
        ..to_commit("", 1, 8)
    };
    let commit = simple_commit("g", vec![to_commit("alpha", 0, 7), by_id]);
    assert_eq!(harness.commit(commit), [Ok(()), Ok(())]);
    let all = fetch(&mut harness, OffsetSelection::All);
    let names: Vec<_> = all.topics.iter().map(|(topic, _)| topic.clone()).collect();
    assert_eq!(
        names,
        ["alpha", "beta"].map(|name| TopicRef::Name(name.into()))
    );
    let wanted = vec![
        (TopicRef::Id(Uuid::from_u128(2)), vec![1, 0]),
        (TopicRef::Id(Uuid::from_u128(9)), vec![0]),
    ];
    let some = fetch(&mut harness, OffsetSelection::Of(wanted));
    let found = &some.topics[0].1;
    assert_eq!((found[0].offset, found[0].leader_epoch), (8, 3));
    assert_eq!(found[0].metadata.as_deref(), Some("m"));
    assert_eq!(
        (found[1].offset, found[1].leader_epoch, &found[1].error),
        (-1, -1, &None)
    );
    assert_eq!(some.topics[1].1[0].error, Some(GroupError::UnknownTopicId));
    harness.restart(harness.log.len());
    assert_eq!(fetch(&mut harness, OffsetSelection::All), all);
}

#[test]
fn commit_validates_each_offset_separately() {
    let mut harness = Harness::without_initial_delay();
    let with_metadata = |text: String| OffsetToCommit {
        metadata: Some(text.into()),
        ..to_commit("alpha", 1, 1)
    };
    let unknown = OffsetToCommit {
        topic: TopicRef::Id(Uuid::from_u128(9)),
        ..to_commit("", 0, 1)
    };
    let offsets = vec![
        to_commit("alpha", 0, 1),
        to_commit("alpha", 4, 1),
        to_commit("none", 0, 1),
        unknown,
        with_metadata("é".repeat(4_097)),
        with_metadata("é".repeat(4_096)),
    ];
    let results = harness.commit(simple_commit("g", offsets));
    let expected = [
        Ok(()),
        Err(GroupError::UnknownTopicOrPartition),
        Err(GroupError::UnknownTopicOrPartition),
        Err(GroupError::UnknownTopicId),
        Err(GroupError::OffsetMetadataTooLarge),
        Ok(()),
    ];
    assert_eq!(results, expected);
    assert_eq!(harness.log.len(), 2);
    let none = harness.commit(simple_commit("h", vec![to_commit("none", 0, 1)]));
    assert_eq!(none, [Err(GroupError::UnknownTopicOrPartition)]);
    assert_eq!(
        harness.state("h"),
        "Dead",
        "nothing was committed, so there is no group"
    );
}

#[test]
fn commit_requires_current_generation_unless_group_is_empty() {
    let mut harness = Harness::without_initial_delay();
    let missing = harness.commit(member_commit("x", 3, 1));
    assert!(matches!(missing[0], Err(GroupError::GroupIdNotFound(_))));
    assert_eq!(harness.commit(member_commit("", -1, 1)), [Ok(())]);
    let (ids, generation) = harness.stable("g", 2);
    let rejected = |harness: &mut Harness, member: &str, generation, error| {
        assert_eq!(
            harness.commit(member_commit(member, generation, 9)),
            [Err(error)]
        );
    };
    rejected(&mut harness, "", -1, GroupError::UnknownMemberId);
    rejected(&mut harness, "x", generation, GroupError::UnknownMemberId);
    rejected(
        &mut harness,
        &ids[0],
        generation - 1,
        GroupError::IllegalGeneration,
    );
    let fenced = CommitOffsets {
        instance: Some("a".into()),
        ..member_commit(&ids[0], generation, 9)
    };
    assert_eq!(harness.commit(fenced), [Err(GroupError::UnknownMemberId)]);
    assert_eq!(harness.offset("g", "alpha", 0), 1);
    assert_eq!(
        harness.commit(member_commit(&ids[0], generation, 2)),
        [Ok(())]
    );
    // A member may commit during PreparingRebalance, but not between the end of the join phase and
    // the assignment.
    let new = harness.send(Request::Join(old_join("g")));
    assert_eq!(
        harness.commit(member_commit(&ids[0], generation, 3)),
        [Ok(())]
    );
    let rejoins = ids.iter().map(|id| crate::testing::join("g", id));
    let rejoins: Vec<_> = rejoins
        .map(|join| harness.send(Request::Join(join)))
        .collect();
    harness.joined(new);
    for to in rejoins {
        harness.joined(to);
    }
    rejected(
        &mut harness,
        &ids[0],
        generation,
        GroupError::IllegalGeneration,
    );
    rejected(
        &mut harness,
        &ids[0],
        generation + 1,
        GroupError::RebalanceInProgress,
    );
    assert_eq!(harness.offset("g", "alpha", 0), 3);
}

#[test]
fn commit_extends_session() {
    let mut harness = Harness::without_initial_delay();
    let (ids, generation) = harness.stable("g", 1);
    for offset in 0..4 {
        harness.advance(9_000);
        assert_eq!(
            harness.commit(member_commit(&ids[0], generation, offset)),
            [Ok(())]
        );
    }
    assert_eq!(harness.classic_heartbeat("g", generation, &ids[0]), Ok(()));
}

#[test]
fn simple_group_offsets_expire_from_commit_time() {
    let mut harness = Harness::without_initial_delay();
    harness.commit(simple_commit("g", vec![to_commit("alpha", 0, 1)]));
    harness.advance(4 * DAY_MS as u64);
    harness.commit(simple_commit("g", vec![to_commit("alpha", 1, 1)]));
    harness.advance(3 * DAY_MS as u64 - 1);
    assert_eq!(harness.offset("g", "alpha", 0), 1);
    harness.advance(600_001);
    assert_eq!(harness.offset("g", "alpha", 0), -1);
    assert_eq!(harness.offset("g", "alpha", 1), 1);
    harness.advance(7 * DAY_MS as u64);
    assert_eq!((harness.state("g"), harness.live()), ("Dead", 0));
}

#[test]
fn subscribed_offsets_expire_only_after_group_is_empty() {
    let mut harness = Harness::without_initial_delay();
    harness.commit(simple_commit(
        "g",
        vec![to_commit("alpha", 0, 1), to_commit("beta", 0, 1)],
    ));
    let (ids, generation) = harness.stable("g", 1);
    for _ in 0..(8 * DAY_MS / 9_000) {
        harness.now += std::time::Duration::from_millis(9_000);
        let inputs = harness.inputs();
        let due = harness
            .coordinator
            .next_deadline()
            .is_some_and(|due| due <= harness.now);
        if due {
            let outcome = harness.coordinator.tick(&inputs, &harness.topics);
            harness.log.extend(outcome.records);
        }
        let heartbeat = crate::testing::heartbeat("g", generation, &ids[0]);
        let to = ReplyTo(u64::MAX);
        harness
            .coordinator
            .handle(&inputs, &harness.topics, to, Request::Heartbeat(heartbeat));
    }
    assert_eq!(
        harness.offset("g", "alpha", 0),
        1,
        "offsets of a subscribed topic must not expire"
    );
    assert_eq!(
        harness.offset("g", "beta", 0),
        -1,
        "offsets of an unsubscribed topic must expire"
    );
    harness.call(Request::Leave(leave("g", &ids[0], None)));
    harness.advance(7 * DAY_MS as u64 - 1);
    assert_eq!(harness.offset("g", "alpha", 0), 1);
    harness.advance(600_001);
    assert_eq!((harness.state("g"), harness.live()), ("Dead", 0));
}

#[test]
fn commit_retention_time_overrides_default() {
    let mut harness = Harness::without_initial_delay();
    let retained = |retention_ms, partition| CommitOffsets {
        retention_ms: Some(retention_ms),
        ..simple_commit("g", vec![to_commit("alpha", partition, 1)])
    };
    harness.commit(retained(1_000, 0));
    harness.commit(retained(-1, 1));
    harness.restart(harness.log.len());
    harness.advance(600_000);
    assert_eq!(harness.offset("g", "alpha", 0), -1);
    assert_eq!(harness.offset("g", "alpha", 1), 1);
}

#[test]
fn many_offsets_expire_in_several_steps() {
    let mut harness = Harness::without_initial_delay();
    let wide = TopicInfo {
        id: Uuid::from_u128(1),
        partitions: 2_500,
    };
    harness.topics.0.insert("alpha".into(), wide);
    let offsets = (0..2_500)
        .map(|partition| to_commit("alpha", partition, 1))
        .collect();
    harness.commit(simple_commit("g", offsets));
    harness.now += std::time::Duration::from_millis(8 * DAY_MS as u64);
    let mut steps = Vec::new();
    while harness
        .coordinator
        .next_deadline()
        .is_some_and(|due| due <= harness.now)
    {
        let inputs = harness.inputs();
        let outcome = harness.coordinator.tick(&inputs, &harness.topics);
        steps.push(outcome.records.len());
        harness.take(outcome);
    }
    assert_eq!(steps, [1_000, 1_000, 501]);
    assert_eq!(harness.live(), 0);
}

#[test]
fn offset_delete_rejects_subscribed_topics() {
    let mut harness = Harness::without_initial_delay();
    let delete = |harness: &mut Harness, group: &str| {
        let topics = vec![
            ("alpha".into(), vec![0, 1]),
            ("beta".into(), vec![0]),
            ("none".into(), vec![0]),
        ];
        let delete = DeleteOffsets {
            group: group.into(),
            topics,
        };
        match harness.call(Request::DeleteOffsets(delete)) {
            Reply::OffsetsDeleted(result) => result,
            other => panic!("expected an OffsetDelete reply, got {other:?}"),
        }
    };
    assert!(matches!(
        delete(&mut harness, "g"),
        Err(GroupError::GroupIdNotFound(_))
    ));
    let unknown = || Err(GroupError::UnknownTopicOrPartition);
    harness.commit(simple_commit(
        "g",
        vec![to_commit("alpha", 0, 1), to_commit("beta", 0, 1)],
    ));
    harness.stable("g", 1);
    let read = || Err(GroupError::GroupSubscribedToTopic);
    assert_eq!(
        delete(&mut harness, "g"),
        Ok(vec![read(), read(), Ok(()), unknown()])
    );
    assert_eq!(harness.offset("g", "beta", 0), -1);
    assert_eq!(harness.offset("g", "alpha", 0), 1);
    let connect = JoinGroup {
        protocol_type: "connect".into(),
        protocols: vec![("p".into(), subscription(&[]))],
        ..old_join("c")
    };
    harness.send(Request::Join(connect));
    assert_eq!(delete(&mut harness, "c"), Err(GroupError::NonEmptyGroup));
    harness.commit(simple_commit("s", vec![to_commit("alpha", 0, 1)]));
    assert_eq!(
        delete(&mut harness, "s"),
        Ok(vec![Ok(()), Ok(()), Ok(()), unknown()])
    );
    assert_eq!(
        harness.state("s"),
        "Dead",
        "a simple group must be removed with its last offset"
    );
}

#[test]
fn malformed_subscription_counts_as_all_topics() {
    let mut harness = Harness::without_initial_delay();
    harness.commit(simple_commit("g", vec![to_commit("beta", 0, 1)]));
    let garbled = JoinGroup {
        protocols: vec![(
            "range".into(),
            bytes::Bytes::from_static(&[0, 0, 0, 0, 0, 9]),
        )],
        ..old_join("g")
    };
    harness.send(Request::Join(garbled));
    harness.advance(0);
    let delete = DeleteOffsets {
        group: "g".into(),
        topics: vec![("beta".into(), vec![0])],
    };
    let reply = harness.call(Request::DeleteOffsets(delete));
    let rejected = Reply::OffsetsDeleted(Ok(vec![Err(GroupError::GroupSubscribedToTopic)]));
    assert_eq!(reply, rejected);
}

#[test]
fn removes_offsets_of_deleted_and_recreated_topics() {
    let mut harness = Harness::without_initial_delay();
    let offsets = || vec![to_commit("alpha", 0, 1), to_commit("beta", 0, 1)];
    harness.commit(simple_commit("g", offsets()));
    harness.topics_changed();
    assert_eq!(harness.offset("g", "alpha", 0), 1);
    harness.topics.0.remove("alpha");
    let another = TopicInfo {
        id: Uuid::from_u128(77),
        partitions: 4,
    };
    harness.topics.0.insert("beta".into(), another);
    harness.topics_changed();
    assert_eq!((harness.live(), harness.state("g")), (0, "Dead"));
}

#[test]
fn load_removes_offsets_of_deleted_topics() {
    let mut harness = Harness::without_initial_delay();
    let offsets = vec![to_commit("alpha", 0, 1), to_commit("beta", 0, 1)];
    harness.commit(simple_commit("g", offsets));
    harness.topics.0.remove("alpha");
    harness.restart(harness.log.len());
    assert_eq!(
        (
            harness.offset("g", "alpha", 0),
            harness.offset("g", "beta", 0)
        ),
        (-1, 1)
    );
}

#[test]
fn removes_offsets_of_deleted_topic_in_batches() {
    let mut harness = Harness::without_initial_delay();
    let wide = TopicInfo {
        id: Uuid::from_u128(78),
        partitions: 2_500,
    };
    harness.topics.0.insert("wide".into(), wide);
    let offsets = (0..2_500).map(|at| to_commit("wide", at, 1)).collect();
    harness.commit(simple_commit("g", offsets));
    harness.topics.0.remove("wide");
    let committed = harness.log.len();
    harness.topics_changed();
    assert_eq!(harness.log.len() - committed, 1_000);
    harness.topics_changed();
    assert_eq!(harness.log.len() - committed, 2_000);
    harness.advance(0);
    assert_eq!((harness.live(), harness.state("g")), (0, "Dead"));
}

#[test]
fn memory_limit_rejects_new_offsets_and_allows_updates() {
    let mut harness = Harness::without_initial_delay();
    harness.budget = 5_000;
    let commit = |group: &str, topic: &str, metadata: &str| {
        let offset = OffsetToCommit {
            metadata: Some(metadata.into()),
            ..to_commit(topic, 0, 1)
        };
        simple_commit(group, vec![offset])
    };
    let all = (0..4).map(|partition| to_commit("alpha", partition, 1));
    let results = harness.commit(simple_commit("g", all.collect()));
    assert_eq!(results, vec![Ok(()); 4]);
    for (group, topic) in [("g", "beta"), ("h", "alpha")] {
        harness.budget = harness.coordinator.bytes() * 8 / 7 + 500;
        let rejected = harness.commit(commit(group, topic, ""));
        let error = rejected[0].clone().unwrap_err();
        assert!(matches!(error, GroupError::CommitLimitReached(_)));
        assert_eq!(error.code(), 28);
    }
    let used_bytes = harness.coordinator.bytes();
    harness.budget = 0;
    for metadata in ["", &"m".repeat(64), "m"] {
        assert_eq!(harness.commit(commit("g", "alpha", metadata)), [Ok(())]);
    }
    let longer = harness.commit(commit("g", "alpha", &"m".repeat(65)));
    assert!(matches!(longer[0], Err(GroupError::CommitLimitReached(_))));
    assert_eq!(
        harness.coordinator.bytes(),
        used_bytes,
        "replacing offsets must not use more memory"
    );
}

#[test]
fn group_and_topic_names_count_towards_memory() {
    let mut harness = Harness::without_initial_delay();
    let before = harness.coordinator.bytes();
    let topic = "t".repeat(249);
    let id = Uuid::from_u128(9);
    let info = TopicInfo { id, partitions: 1 };
    harness.topics.0.insert(topic.clone(), info);
    for number in 0..10 {
        let group = format!("{number}").repeat(10_000);
        let results = harness.commit(simple_commit(&group, vec![to_commit(&topic, 0, 1)]));
        assert_eq!(results, [Ok(())]);
    }
    assert!(harness.coordinator.bytes() - before > 10 * (2 * 10_000 + 249));
    harness.topics.0.remove(&topic);
    harness.topics_changed();
    assert_eq!(
        harness.coordinator.bytes(),
        before,
        "all memory must be released"
    );
}

#[test]
fn deleting_a_group_deletes_its_offsets() {
    let mut harness = Harness::without_initial_delay();
    harness.commit(simple_commit("g", vec![to_commit("alpha", 0, 1)]));
    let group: Arc<str> = "g".into();
    assert_eq!(harness.call(Request::Delete(group)), Reply::Deleted(Ok(())));
    assert_eq!((harness.live(), harness.offset("g", "alpha", 0)), (0, -1));
}

#[test]
fn offsets_of_a_deleted_topic_are_hidden_before_they_are_removed() {
    let mut harness = Harness::without_initial_delay();
    let wide = TopicInfo {
        id: Uuid::from_u128(9),
        partitions: 2_500,
    };
    harness.topics.0.insert("wide".into(), wide);
    let offsets = (0..2_500).map(|at| to_commit("wide", at, 1)).collect();
    harness.commit(simple_commit("g", offsets));
    harness.topics.0.get_mut("wide").unwrap().id = Uuid::from_u128(10);
    harness.topics_changed();
    assert!(harness.live() > 1_000, "the rest is removed later");
    assert_eq!(harness.offset("g", "wide", 2_499), -1);
    harness.advance(0);
    assert_eq!(harness.live(), 0);
}

#[test]
fn offset_cleanup_is_deferred_while_disk_is_full() {
    let mut harness = Harness::without_initial_delay();
    let both = ["alpha", "beta"].map(|topic| to_commit(topic, 0, 1));
    harness.commit(simple_commit("g", both.to_vec()));
    harness.topics.0.remove("alpha");
    harness.is_disk_full = true;
    harness.restart(harness.log.len());
    let written = harness.log.len();
    harness.now += Duration::from_millis(20 * DAY_MS as u64);
    harness.advance(3_000);
    assert_eq!(
        harness.log.len(),
        written,
        "no records may be written while the disk is full"
    );
    let visible = ["alpha", "beta"].map(|topic| harness.offset("g", topic, 0));
    assert_eq!(
        visible,
        [-1, 1],
        "offsets of a deleted topic must be hidden"
    );
    harness.is_disk_full = false;
    harness.advance(1_000);
    assert_eq!(harness.live(), 0);
}

mod deleted_topics;
