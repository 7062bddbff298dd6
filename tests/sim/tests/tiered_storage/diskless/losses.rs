//! Objects that something else deletes, and the marks in the metadata that reveal it.

use bytes::Bytes;
use tailwater_client::kafka_protocol::messages::DescribeConfigsRequest;
use tailwater_client::kafka_protocol::messages::describe_configs_request::DescribeConfigsResource;
use tailwater_metadata::config::BrokerProblem;
use tailwater_shards::Counter;
use tailwater_sim::cluster::ResponseError;

use super::*;
use crate::fixture::B;
use crate::log_capture::assert_logged;

const UNCLEAN: &str = "unclean.leader.election.enable";

/// Removes the last `count` objects whose name contains `name_part`, and returns them.
fn remove(tiered: &Tiered, name_part: &str, count: usize) -> Vec<(String, Bytes)> {
    tiered.bucket.allow_missing_objects();
    let names = tiered.store().names().into_iter().rev();
    let chosen = names.filter(|name| name.contains(name_part)).take(count);
    Vec::from_iter(chosen.map(|name| (name.clone(), tiered.store().remove(&name).unwrap())))
}

/// Puts removed objects back, and checks that the partition recovers with all its records.
fn put_back(tiered: &mut Tiered, objects: Vec<(String, Bytes)>) {
    for (name, contents) in objects {
        tiered.store().insert(&name, contents);
    }
    tiered.write();
    tiered.check_log();
}

fn reports_pending_takeover(tiered: &mut Tiered, node: i32) -> bool {
    const BROKER_RESOURCE: i8 = 4;
    let resource = DescribeConfigsResource::default()
        .with_resource_type(BROKER_RESOURCE)
        .with_resource_name(node.to_string().into())
        .with_configuration_keys(Some(vec![BrokerProblem::CONFIG.into()]));
    let request = DescribeConfigsRequest::default().with_resources(vec![resource]);
    let response = tiered.run(async move |client| client.call(node, 4, &request).await);
    let problems = response.unwrap().results[0].configs[0].value.clone();
    problems.is_some_and(|problems| problems.contains(BrokerProblem::TakeoverPending.name()))
}

/// Checks that the takeover on `node` fails, and that the node reports it.
fn check_takeover_fails(tiered: &mut Tiered, node: i32) {
    let has_failed = |tiered: &Tiered| tiered.counter(node, Counter::DisklessTakeoverErrors) > 0;
    tiered.wait_for("the takeover", |tiered| {
        has_failed(tiered)
            || tiered.inspect(node, |partition| partition.is_recovering()) == Some(false)
    });
    tiered.require(has_failed(tiered), "the takeover fails");
    assert_logged("diskless takeover failed");
    tiered.send(node, -1, "rejected").unwrap_err();
    assert!(reports_pending_takeover(tiered, node));
}

#[test]
fn next_leader_waits_for_removed_objects() {
    for (name_part, count) in [
        ("/data/", 1),
        ("/journals/", usize::MAX),
        ("/manifests/", 1),
        ("/manifests/", usize::MAX),
    ] {
        let (mut tiered, _) = cluster();
        tiered.write();
        tiered.wipe(A);
        let removed = remove(&tiered, name_part, count);
        tiered.wait_for("the election", |it| {
            it.partition_state(TOPIC, 0).unwrap().leader != A
        });
        let leader = tiered.partition_state(TOPIC, 0).unwrap().leader;
        check_takeover_fails(&mut tiered, leader);
        put_back(&mut tiered, removed);
        assert!(!reports_pending_takeover(&mut tiered, leader));
    }
}

#[test]
fn loss_spares_other_partitions_and_is_accepted_once() {
    let (mut tiered, _) = standalone();
    tiered.create_topic("other", &[&[BROKER]], &[DISKLESS]);
    tiered.produce("other", 0, "intact");
    tiered.write();
    tiered.power_off(BROKER);
    remove(&tiered, "/data/", 1);
    tiered.restart(BROKER);
    check_takeover_fails(&mut tiered, BROKER);
    assert_eq!(tiered.produce("other", 0, "available"), 1);
    tiered.set_config(&[(UNCLEAN, "true")]);
    tiered.written.pop();
    tiered.check_log();
    tiered.set_config(&[(UNCLEAN, "false")]);
    tiered.restart(BROKER);
    assert_eq!(tiered.write(), 1);
    assert_eq!(tiered.counter(BROKER, Counter::CommittedTruncations), 1);
}

#[test]
fn records_of_lost_manifests_do_not_replace_later_ones() {
    let (mut tiered, _) = cluster();
    tiered.allow_data_loss(TOPIC);
    remove(&tiered, "/manifests/", usize::MAX);
    tiered.reassign(TOPIC, 0, &[B]);
    check_takeover_fails(&mut tiered, B);
    tiered.reassign(TOPIC, 0, &[A]);
    check_takeover_fails(&mut tiered, A);
    tiered.set_config(&[(UNCLEAN, "true")]);
    tiered.wait_for_counter(A, Counter::CommittedTruncations);
    tiered.written.clear();
    assert_eq!(tiered.write(), 0);
    tiered.wipe(A);
    tiered.check_log();
}

#[test]
pub(crate) fn replayed_record_is_marked_before_it_is_visible() {
    let (mut tiered, _) = cluster();
    tiered.isolate(A);
    begin_send(&mut tiered, A, PARTITION, "unacknowledged");
    tiered.wait_for("the put", |it| journal_objects(it).len() == 2);
    tiered.wipe(A);
    tiered.written.push((1, "unacknowledged".to_owned()));
    tiered.check_log();
    // This leaves the bucket as it was after the first record, but for a fence.
    tiered.allow_data_loss(TOPIC);
    remove(&tiered, "/data/", 1);
    remove(&tiered, "/manifests/", 2);
    tiered.reassign(TOPIC, 0, &[B]);
    check_takeover_fails(&mut tiered, B);
}

#[test]
pub(crate) fn leader_without_a_controller_serves_only_reads() {
    let (mut tiered, _) = cluster();
    tiered.kill(1);
    for value in ["appended", "rejected"] {
        let send = begin_send(&mut tiered, A, PARTITION, value);
        let result = tiered.join(&send);
        let expected = Err(RequestError::Code(ResponseError::NotLeaderOrFollower));
        tiered.require(result == expected, "clients look for another leader");
    }
    assert_logged("until the controller responds");
    tiered.check_log();
    tiered.restart(1);
    tiered.written.push((1, "appended".to_owned()));
    tiered.write();
    tiered.check_log();
}

#[test]
fn no_node_starts_over_in_an_empty_bucket() {
    // Without marks, only a node's own disk shows that the bucket was used.
    for has_marks in [true, false] {
        let (mut tiered, _) = if has_marks {
            cluster()
        } else {
            start_without_marks(cluster_spec(), A)
        };
        tiered.run_for(ms(1_000));
        tiered.power_off_all();
        if has_marks {
            tiered.wipe(A);
        }
        let removed = remove(&tiered, "", usize::MAX);
        tiered.start_all();
        for node in tiered.node_ids() {
            tiered.wait_for_counter(node, Counter::RemoteMetadataBackupErrors);
        }
        let leader = tiered.partition_state(TOPIC, 0).unwrap().leader;
        assert!(reports_pending_takeover(&mut tiered, leader));
        tiered.power_off_all();
        for (name, _) in remove(&tiered, "", usize::MAX) {
            assert!(
                !name.contains("/metadata/") && !name.contains("/topics/"),
                "{name}"
            );
        }
        tiered.start_all();
        put_back(&mut tiered, removed);
    }
}
