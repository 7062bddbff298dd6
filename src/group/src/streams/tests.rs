//! Tests of streams groups. The group `g` has four stateful tasks, one standby for each, and room for
//! three members.

use tailwater_codec::messages::{
    DescribedStreamsGroup, InternalTopic, StreamsGroupHeartbeatRequest as Heartbeat,
    StreamsGroupHeartbeatResponse as Response, Subtopology, TaskIds, TaskOffset, Topology,
};
use tailwater_coordinator::CoordinatorShard as _;

use crate::testing::{Harness, join, leave};
use crate::{GroupError, Reply, Request};

/// A stream thread that does at once what the coordinator tells it.
#[derive(Debug, Clone)]
struct Client {
    /// The next heartbeat.
    request: Heartbeat,
}

impl Client {
    /// Creates a static member that has not joined yet. Each instance is a process.
    fn new(member: &str, instance: &str) -> Self {
        let subtopology = Subtopology {
            subtopology_id: "0".into(),
            source_topics: vec!["alpha".into()],
            state_changelog_topics: vec![InternalTopic {
                name: "beta".into(),
                ..Default::default()
            }],
            ..Default::default()
        };
        let request = Heartbeat {
            group_id: "g".into(),
            member_id: member.into(),
            instance_id: Some(instance.into()),
            process_id: Some(instance.into()),
            rebalance_timeout_ms: 30_000,
            topology: Some(Topology {
                epoch: 0,
                subtopologies: vec![subtopology],
            }),
            active_tasks: Some(Vec::new()),
            standby_tasks: Some(Vec::new()),
            warmup_tasks: Some(Vec::new()),
            ..Default::default()
        };
        Self { request }
    }

    fn beat(&mut self, harness: &mut Harness) -> Result<Response, GroupError> {
        let identity = join("g", "").identity;
        let request = Request::StreamsHeartbeat(identity, Box::new(self.request.clone()));
        let response = match harness.call(request) {
            Reply::StreamsHeartbeat(result) => result?.response,
            other => panic!("unexpected reply to a heartbeat: {other:?}"),
        };

        self.request.topology = None;
        self.request.member_epoch = response.member_epoch;
        if response.active_tasks.is_some() {
            self.request.active_tasks.clone_from(&response.active_tasks);
            self.request
                .standby_tasks
                .clone_from(&response.standby_tasks);
        }
        Ok(response)
    }

    /// Leaves temporarily. `self` stays as it was, like a heartbeat that is still in flight.
    fn depart(&self, harness: &mut Harness) {
        let mut leaving = self.clone();
        leaving.request.member_epoch = -2;
        assert_eq!(leaving.beat(harness).unwrap().member_epoch, -2);
    }

    fn active(&self) -> Vec<i32> {
        partitions(self.request.active_tasks.as_deref())
    }

    fn standby(&self) -> Vec<i32> {
        partitions(self.request.standby_tasks.as_deref())
    }
}

fn partitions(tasks: Option<&[TaskIds]>) -> Vec<i32> {
    let lists = tasks.unwrap_or_default().iter();
    lists.flat_map(|ids| ids.partitions.clone()).collect()
}

fn describe(harness: &mut Harness) -> DescribedStreamsGroup {
    match harness.call(Request::StreamsDescribe("g".into())) {
        Reply::StreamsDescribed(Ok(group)) => group,
        other => panic!("expected a group description, got {other:?}"),
    }
}

fn settle(harness: &mut Harness, clients: &mut [Client]) {
    for _ in 0..5 {
        for client in &mut *clients {
            client.beat(harness).unwrap();
        }
        // This ends the initial rebalance delay.
        harness.advance(3000);
    }
    assert_eq!(&*describe(harness).group_state, "Stable");
}

/// Returns a stable and full group with the instances `x`, `y` and `z`.
fn full_group(harness: &mut Harness) -> [Client; 3] {
    let mut clients =
        ["x", "y", "z"].map(|instance| Client::new(&format!("{instance}1"), instance));
    settle(harness, &mut clients);
    clients
}

#[test]
fn static_member_of_a_full_group_restarts_without_a_rebalance() {
    let mut harness = Harness::without_initial_delay();
    let [mut old, mut other, _] = full_group(&mut harness);
    let epoch = describe(&mut harness).group_epoch;

    // The instance is taken until its member departs, also for a new coordinator.
    let mut new = Client::new("x2", "x");
    harness.restart(harness.log.len());
    let early = new.beat(&mut harness);
    assert!(matches!(early, Err(GroupError::UnreleasedInstanceId(_))));
    old.depart(&mut harness);
    let late = old.beat(&mut harness);
    assert!(matches!(late, Err(GroupError::FencedMemberEpoch(_))));

    // The successor fits although the group and the memory for new members are full.
    harness.restart(harness.log.len());
    harness.budget = harness.coordinator.bytes() * 8 / 7;
    let stranger = Client::new("w1", "w").beat(&mut harness);
    assert_eq!(stranger, Err(GroupError::GroupMaxSizeReached));
    assert_eq!(new.beat(&mut harness).unwrap().member_epoch, epoch);
    assert_eq!(new.active(), old.active());
    assert_eq!(new.standby(), old.standby());

    harness.restart(harness.log.len());
    assert_eq!(old.beat(&mut harness), Err(GroupError::FencedInstanceId));
    assert_eq!(other.beat(&mut harness).unwrap().active_tasks, None);
    let group = describe(&mut harness);
    assert_eq!((&*group.group_state, group.group_epoch), ("Stable", epoch));
    assert_eq!(group.members[0].instance_id.as_deref(), Some("x"));
}

#[test]
fn successor_in_another_process_gets_no_task_that_the_process_has() {
    let mut harness = Harness::without_initial_delay();
    let mut clients = [Client::new("x1", "x"), Client::new("y1", "y")];
    settle(&mut harness, &mut clients);
    clients[0].depart(&mut harness);

    // The harness checks after each step that no process has a task twice.
    clients[0] = Client::new("x2", "x");
    clients[0].request.process_id = Some("y".into());
    settle(&mut harness, &mut clients);
    assert_eq!(clients[0].active().len(), 2);
}

#[test]
fn departed_member_loses_its_tasks_when_its_session_expires() {
    let mut harness = Harness::without_initial_delay();
    let mut clients = [Client::new("x1", "x"), Client::new("y1", "y")];
    settle(&mut harness, &mut clients);
    clients[0].depart(&mut harness);
    clients[1].beat(&mut harness).unwrap();

    harness.advance(44_000);
    clients[1].beat(&mut harness).unwrap();
    assert_eq!(clients[1].active().len(), 2);
    harness.advance(1000);
    clients[1].beat(&mut harness).unwrap();
    assert_eq!(clients[1].active(), [0, 1, 2, 3]);
}

#[test]
fn application_restarts_after_its_static_members_have_shut_down() {
    let mut harness = Harness::without_initial_delay();
    let mut clients = full_group(&mut harness);
    clients[0].request.shutdown_application = true;
    clients[0].depart(&mut harness);
    for client in &mut clients[1..] {
        assert_eq!(client.beat(&mut harness).unwrap().status.unwrap().len(), 1);
        client.depart(&mut harness);
    }

    let restarted = Client::new("x2", "x").beat(&mut harness).unwrap();
    assert_eq!(restarted.status, Some(Vec::new()));
}

#[test]
fn leave_group_removes_members() {
    let mut harness = Harness::without_initial_delay();
    let [mut first, ..] = full_group(&mut harness);
    for (member, instance, expected) in [
        ("y1", Some("x"), Err(GroupError::FencedInstanceId)),
        ("", Some("x"), Ok(())),
        ("", Some("x"), Err(GroupError::UnknownMemberId)),
        ("y1", Some("y"), Ok(())),
        ("z1", None, Ok(())),
    ] {
        let reply = harness.call(Request::Leave(leave("g", member, instance)));
        assert!(
            matches!(&reply, Reply::Left(Ok(results)) if results[0].result == expected),
            "{member} {instance:?}: {reply:?}"
        );
    }

    assert_eq!(first.beat(&mut harness), Err(GroupError::UnknownMemberId));
    let empty = describe(&mut harness);
    assert_eq!(&*empty.group_state, "Empty");
    assert_eq!(empty.assignment_epoch, empty.group_epoch);
}

#[test]
fn task_that_changes_its_role_is_never_dropped() {
    let mut harness = Harness::without_initial_delay();
    let mut clients = [Client::new("x1", "x"), Client::new("y1", "y")];

    // The first member's tasks stay with it, although two of them become standbys.
    settle(&mut harness, &mut clients[..1]);
    clients[1].beat(&mut harness).unwrap();
    clients[0].beat(&mut harness).unwrap();
    assert_eq!(
        (clients[0].active().len(), clients[0].standby().len()),
        (2, 2)
    );

    // The second member's standbys become active in one step.
    settle(&mut harness, &mut clients);
    harness.call(Request::Leave(leave("g", "x1", None)));
    clients[1].beat(&mut harness).unwrap();
    assert_eq!(clients[1].active(), [0, 1, 2, 3]);
}

fn offsets(partitions: impl IntoIterator<Item = i32>) -> Vec<TaskOffset> {
    let offsets = partitions.into_iter().map(|partition| TaskOffset {
        subtopology_id: "0".into(),
        partition,
        offset: 7,
    });
    offsets.collect()
}

#[test]
fn task_returns_to_the_member_that_reports_its_state() {
    for (reported, rest) in [([0, 1], [2, 3]), ([1, 3], [0, 2])] {
        let mut harness = Harness::without_initial_delay();
        let mut clients = [Client::new("x1", "x"), Client::new("y1", "y")];
        clients[1].request.task_offsets = Some(offsets(reported));
        settle(&mut harness, &mut clients);
        assert_eq!(clients[0].active(), rest);
        assert_eq!(
            describe(&mut harness).members[1].task_offsets,
            offsets(reported)
        );
    }
}

#[test]
fn oversized_report_is_forgotten_without_failing_the_heartbeat() {
    let mut harness = Harness::without_initial_delay();
    let mut client = Client::new("x1", "x");
    settle(&mut harness, std::slice::from_mut(&mut client));
    let bytes = harness.coordinator.bytes();

    client.request.task_offsets = Some(offsets(0..100));
    client.beat(&mut harness).unwrap();
    assert!(harness.coordinator.bytes() > bytes);
    client.request.task_offsets = Some(offsets(0..70_000));
    client.beat(&mut harness).unwrap();
    assert_eq!(harness.coordinator.bytes(), bytes);
}
