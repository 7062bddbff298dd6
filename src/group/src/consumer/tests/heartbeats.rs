//! Tests of the cost of a heartbeat that changes nothing.

use super::*;

/// Creates a stable group of `members` members with one partition each.
fn stable(members: u64) -> (Harness, crate::GroupCoordinatorShard, i32) {
    let mut harness = Harness::without_initial_delay();
    let wide = TopicInfo {
        id: Uuid::from_u128(9),
        partitions: members as i32,
    };
    harness.topics.0.insert("wide".into(), wide);
    let mut coordinator = crate::GroupCoordinatorShard::new(Arc::new(GroupConfig::default()));
    let mut heartbeat = |request| {
        let inputs = harness.inputs();
        let request = Request::ConsumerHeartbeat(request);
        let outcome = coordinator.handle(&inputs, &harness.topics, ReplyTo(0), request);
        match outcome.replies.into_iter().next() {
            Some((_, Reply::ConsumerHeartbeat(Ok(reply)))) => reply,
            other => panic!("unexpected reply to a heartbeat: {other:?}"),
        }
    };
    let mut replies: Vec<_> = (0..members)
        .map(|at| heartbeat(joining(&format!("m{at}"), &["wide"])))
        .collect();
    // Each member acknowledges its assignment until all have reached the group epoch.
    for _ in 0..3 {
        for reply in &mut replies {
            let full_request = ConsumerHeartbeat {
                owned: reply.assignment.clone(),
                ..request(&reply.member, reply.member_epoch)
            };
            let next = heartbeat(full_request);
            reply.member_epoch = next.member_epoch;
            reply.assignment = next.assignment.or_else(|| reply.assignment.take());
        }
    }
    let epoch = replies[0].member_epoch;
    assert!(replies.iter().all(|reply| reply.member_epoch == epoch));
    (harness, coordinator, epoch)
}

fn allocated(members: u64) -> allocation_counter::AllocationInfo {
    let (mut harness, mut coordinator, epoch) = stable(members);
    let heartbeat_request = Request::ConsumerHeartbeat(request("m1", epoch));
    let inputs = harness.inputs();
    allocation_counter::measure(|| {
        let outcome = coordinator.handle(&inputs, &harness.topics, ReplyTo(1), heartbeat_request);
        assert!(outcome.records.is_empty());
    })
}

#[test]
fn heartbeat_allocations_do_not_grow_with_group_size() {
    let small = allocated(10);
    let large = allocated(200);
    assert!(
        large.count_total <= small.count_total + 4,
        "{small:?} {large:?}"
    );
    assert!(large.count_total < 40, "{large:?}");
    assert!(large.bytes_total < 4_096, "{large:?}");
}
