//! Target assignments that are computed outside the coordinator's steps.

use super::*;

/// Returns a coordinator that offloads every assignment but the first, with `a` as the only member
/// of `g`.
fn offloading() -> Harness {
    let mut harness = Harness::new(GroupConfig {
        inline_assignment_size_max: 0,
        ..GroupConfig::default()
    });
    harness
        .heartbeat(with_instance_id(joining("a", &["alpha"]), "i"))
        .unwrap();
    assert!(harness.jobs.is_empty());
    harness
}

impl Harness {
    /// Completes the only job in flight, and returns its group.
    fn complete_job(&mut self) -> String {
        assert_eq!(self.jobs.len(), 1);
        let computed = self.jobs.remove(0).run();
        let inputs = self.inputs();
        let group = computed.group.to_string();
        let outcome = self
            .coordinator
            .complete_assignment(&inputs, &self.topics, computed);
        self.take(outcome);
        group
    }

    fn target_sizes(&mut self) -> Vec<usize> {
        let members = self.description().members.into_iter();
        members
            .map(|member| {
                member
                    .target
                    .iter()
                    .map(|topic| topic.partitions.len())
                    .sum()
            })
            .collect()
    }
}

#[test]
fn joins_during_a_job_share_the_next_one() {
    let mut harness = offloading();
    for member in ["b", "c", "d"] {
        assert_eq!(
            harness
                .heartbeat(joining(member, &["alpha"]))
                .unwrap()
                .member_epoch,
            1
        );
    }
    assert_eq!(harness.target_sizes(), [4, 0, 0, 0]);
    harness.complete_job();
    assert_eq!(harness.target_sizes(), [2, 2, 0, 0]);
    harness.complete_job();
    assert_eq!(
        (harness.target_sizes(), harness.jobs.len()),
        (vec![1; 4], 0)
    );
}

#[test]
fn job_is_repeated_if_a_static_member_was_replaced() {
    let mut harness = offloading();
    harness.heartbeat(joining("b", &["alpha"])).unwrap();
    harness
        .heartbeat(with_instance_id(request("a", -2), "i"))
        .unwrap();
    harness
        .heartbeat(with_instance_id(joining("z", &["alpha"]), "i"))
        .unwrap();
    harness.complete_job();
    assert_eq!(harness.target_sizes(), [0, 4]);
    harness.complete_job();
    assert_eq!(harness.target_sizes(), [2, 2]);
}

#[test]
fn job_is_repeated_if_the_disk_was_full() {
    let mut harness = offloading();
    harness.heartbeat(joining("b", &["alpha"])).unwrap();
    let records = harness.log.len();
    harness.is_disk_full = true;
    harness.complete_job();
    assert_eq!((harness.log.len(), harness.jobs.len()), (records, 0));
    harness.is_disk_full = false;
    harness.heartbeat(request("b", 1)).unwrap();
    harness.complete_job();
    assert_eq!(harness.target_sizes(), [2, 2]);
}

#[test]
fn group_that_keeps_changing_does_not_starve_another() {
    let mut harness = offloading();
    for (group, member) in [("g", "b"), ("g", "c"), ("h", "a"), ("h", "b")] {
        harness
            .heartbeat(ConsumerHeartbeat {
                group: group.into(),
                ..joining(member, &["alpha"])
            })
            .unwrap();
    }
    assert_eq!([(); 3].map(|()| harness.complete_job()), ["g", "h", "g"]);
}

#[test]
fn expired_members_are_removed_in_several_steps() {
    let mut harness = offloading();
    for member in 0..40 {
        harness
            .heartbeat(joining(&format!("m{member}"), &["alpha"]))
            .unwrap();
    }
    harness.now += std::time::Duration::from_secs(60);
    let inputs = harness.inputs();
    let outcome = harness.coordinator.tick(&inputs, &harness.topics);
    harness.take(outcome);
    assert!((1..40).contains(&harness.description().members.len()));
    harness.advance(0);
    harness.complete_job();
    assert!(harness.description().members.is_empty());
}
