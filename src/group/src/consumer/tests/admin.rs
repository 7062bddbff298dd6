//! Tests of what an administrator sees of a group and does to it.

use super::*;

impl Harness {
    fn remove(&mut self, member: &str, instance: Option<&str>) -> Result<(), GroupError> {
        match self.call(Request::Leave(leave("g", member, instance))) {
            Reply::Left(Ok(mut results)) => results.remove(0).result,
            other => panic!("expected a result for each member, got {other:?}"),
        }
    }
}

#[test]
fn leave_group_removes_consumer_protocol_members() {
    let mut harness = Harness::without_initial_delay();
    harness
        .heartbeat(with_instance_id(joining("a", &["alpha"]), "i"))
        .unwrap();
    let waiting = harness.heartbeat(joining("b", &["alpha"])).unwrap();

    assert_eq!(
        harness.remove("b", Some("i")),
        Err(GroupError::FencedInstanceId)
    );
    assert_eq!(harness.remove("", Some("i")), Ok(()));
    let reply = harness.heartbeat_owning("b", waiting.member_epoch, &[]);
    assert_eq!(reply.unwrap().assignment, alpha(&[0, 1, 2, 3]));

    assert_eq!(harness.remove("b", None), Ok(()));
    assert_eq!(harness.remove("b", None), Err(GroupError::UnknownMemberId));
    let empty = harness.description();
    assert_eq!(empty.state, "Empty");
    assert_eq!(empty.assignment_epoch, empty.group_epoch);
}

#[test]
fn removing_the_last_consumer_protocol_member_downgrades_the_group() {
    let mut harness = Harness::without_initial_delay();
    harness.classic_group();
    harness.heartbeat(joining("n", &["alpha"])).unwrap();

    assert_eq!(harness.remove("n", None), Ok(()));
    assert_eq!(harness.kind(), "classic");
}

#[test]
fn description_includes_partitions_that_are_being_revoked() {
    let mut harness = Harness::without_initial_delay();
    let first = harness.heartbeat(joining("a", &["alpha"])).unwrap();
    harness.heartbeat(joining("b", &["alpha"])).unwrap();
    let told = harness.heartbeat(request("a", first.member_epoch)).unwrap();
    assert_eq!(told.assignment.unwrap()[0].1.len(), 2);

    let member = harness.description().members.remove(0);
    assert_eq!(member.assignment[0].partitions, [0, 1, 2, 3]);
    assert_eq!(member.target[0].partitions.len(), 2);
}

#[test]
fn new_preferred_assignor_starts_a_rebalance() {
    let mut harness = Harness::without_initial_delay();
    let joined = harness.heartbeat(joining("a", &["alpha"])).unwrap();
    let prefer = |assignor: &str| ConsumerHeartbeat {
        assignor: Some(assignor.into()),
        ..request("a", joined.member_epoch)
    };

    let unchanged = harness.heartbeat(prefer("uniform")).unwrap();
    assert_eq!(unchanged.member_epoch, joined.member_epoch);
    let changed = harness.heartbeat(prefer("range")).unwrap();
    assert_eq!(changed.member_epoch, joined.member_epoch + 1);
}
