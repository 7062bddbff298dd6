//! Tests of static members that rejoin with the other group protocol.

use super::*;

fn static_classic_join(member: &str, owned: &[i32]) -> JoinGroup {
    JoinGroup {
        instance: Some("i".into()),
        ..classic_join(member, owned)
    }
}

/// Creates a stable classic group whose only member is static and owns all four partitions of
/// `alpha`.
fn static_group(harness: &mut Harness) -> (Arc<str>, i32) {
    let to = harness.send(Request::Join(static_classic_join("", &[])));
    harness.advance(0);
    let joined = harness.joined(to);
    let all: NamedPartitions = vec![("alpha".into(), vec![0, 1, 2, 3])];
    let mut request = sync("g", joined.generation, &joined.member, &[]);
    request.instance = Some("i".into());
    request.assignments = vec![(joined.member.clone(), Assignment::encode(1, &all))];
    assert!(matches!(
        harness.call(Request::Sync(request)),
        Reply::Synced(Ok(_))
    ));
    (joined.member, joined.generation)
}

#[test]
fn static_member_upgrades_and_downgrades_its_group() {
    let mut harness = Harness::without_initial_delay();
    let (old, generation) = static_group(&mut harness);
    let commit = CommitOffsets {
        generation_or_epoch: generation,
        member: old.clone(),
        instance: Some("i".into()),
        ..simple_commit("g", vec![to_commit("alpha", 1, 9)])
    };
    assert_eq!(harness.commit(commit), [Ok(())]);
    // The instance rejoins with the consumer protocol and keeps its partitions.
    let new = with_instance_id(joining("n", &["alpha"]), "i");
    let reply = harness.heartbeat(new).unwrap();
    assert_eq!(reply.assignment, alpha(&[0, 1, 2, 3]));
    assert_eq!(harness.kind(), "consumer");
    let members = harness.description().members;
    assert_eq!((members.len(), members[0].classic), (1, false));
    // The previous member ID is fenced.
    let late = Heartbeat {
        instance: Some("i".into()),
        ..crate::testing::heartbeat("g", generation, &old)
    };
    let response = harness.call(Request::Heartbeat(late));
    assert_eq!(
        response,
        Reply::Heartbeat(Err(GroupError::FencedInstanceId))
    );
    harness.restart(harness.log.len());
    assert_eq!(harness.kind(), "consumer");
    // The instance rejoins with the classic protocol. Nothing else has changed, so it keeps its
    // assignment.
    let to = harness.send(Request::Join(static_classic_join("", &[0, 1, 2, 3])));
    harness.advance(0);
    let joined = harness.joined(to);
    assert_eq!((harness.kind(), harness.state("g")), ("classic", "Stable"));
    let mut request = sync("g", joined.generation, &joined.member, &[]);
    request.instance = Some("i".into());
    match harness.call(Request::Sync(request)) {
        Reply::Synced(Ok(synced)) => assert_eq!(partitions(&synced.assignment), [0, 1, 2, 3]),
        other => panic!("expected a successful SyncGroup reply, got {other:?}"),
    }
    assert_eq!(harness.offset("g", "alpha", 1), 9);
    let fenced = harness.heartbeat(with_instance_id(new_member_request(joined.generation), "i"));
    assert_eq!(
        fenced.unwrap_err().code(),
        69,
        "the group must no longer use the consumer protocol"
    );
}

fn new_member_request(epoch: i32) -> ConsumerHeartbeat {
    request("n", epoch)
}

#[test]
fn classic_static_rejoin_does_not_downgrade_mixed_group() {
    let mut harness = Harness::without_initial_delay();
    harness
        .heartbeat(with_instance_id(joining("n", &["alpha"]), "i"))
        .unwrap();
    harness.heartbeat(joining("m", &["alpha"])).unwrap();
    let epoch = harness.description().group_epoch;
    let to = harness.send(Request::Join(static_classic_join("", &[0, 1, 2, 3])));
    let joined = harness.joined(to);
    assert_eq!(harness.kind(), "consumer");
    let members = harness.description().members;
    let classic: Vec<bool> = members.iter().map(|member| member.classic).collect();
    assert_eq!(classic.iter().filter(|classic| **classic).count(), 1);
    assert!(members.iter().any(|member| member.member == joined.member));
    assert!(harness.description().group_epoch >= epoch);
}

#[test]
fn static_member_of_a_full_group_restarts_with_either_protocol() {
    let mut harness = Harness::new(GroupConfig {
        consumer_members_max: 2,
        ..GroupConfig::default()
    });
    let join_as = |member, instance| with_instance_id(joining(member, &["alpha"]), instance);
    harness.heartbeat(join_as("a", "i")).unwrap();
    harness.heartbeat(joining("m", &["alpha"])).unwrap();
    harness
        .heartbeat(with_instance_id(request("a", -2), "i"))
        .unwrap();

    let stranger = harness.heartbeat(join_as("c", "j"));
    assert_eq!(stranger, Err(GroupError::GroupMaxSizeReached));
    harness.heartbeat(join_as("b", "i")).unwrap();
    let to = harness.send(Request::Join(static_classic_join("", &[])));
    harness.joined(to);
    assert_eq!(harness.description().members.len(), 2);
}
