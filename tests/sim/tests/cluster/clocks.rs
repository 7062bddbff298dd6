//! Wall clocks that are far off, and everything that expires by them.

use tailwater_client::kafka_protocol::messages::DescribeConfigsRequest;
use tailwater_client::kafka_protocol::messages::describe_configs_request::DescribeConfigsResource;
use tailwater_metadata::config::BrokerProblem;
use tailwater_record::{BatchBuilder, NewRecord};
use tailwater_shards::wall_clock_ms;
use tailwater_sim::cluster::{ClusterSpec, CoordinatorKey, Isolation, SimCluster, build_batch};

use crate::coordinators::move_coordinators_to_a;
use crate::scenario::*;

const DAY_MS: i64 = 86_400_000;
/// More than the default retention of records, offsets, transactional IDs and producers.
const SKEW_MS: i64 = 8 * DAY_MS;
const REPLICAS: [i32; 3] = [A, B, C];

/// Makes everything that can expire be checked ten times for each comparison of the clocks.
fn with_frequent_checks(spec: ClusterSpec) -> ClusterSpec {
    spec.with("log.retention.check.interval.ms", "100")
        .with("offsets.retention.check.interval.ms", "100")
        .with(
            "transaction.remove.expired.transaction.cleanup.interval.ms",
            "100",
        )
}

fn start_checking() -> SimCluster {
    start_with(with_frequent_checks(spec()), &[])
}

/// Starts nodes that all have a replica with one record. The first node is the only voter.
fn start_with_one_voter(nodes: &[i32]) -> SimCluster {
    let spec = ClusterSpec {
        voters: 1,
        ..ClusterSpec::new(nodes.len())
    };
    let mut cluster = SimCluster::started(seed(), with_frequent_checks(spec));
    cluster.create_topic(TOPIC, &[nodes], &[]);
    cluster.produce(TOPIC, 0, "first");
    cluster
}

fn require_records_kept(cluster: &mut SimCluster, duration_ms: u64) {
    cluster.require_for(ms(duration_ms), "the records are kept", |cluster| {
        let replicas = cluster
            .node_ids()
            .map(|node| cluster.replica(node, TOPIC, 0));
        replicas.flatten().all(|replica| replica.log_start == 0)
    });
}

/// Returns the problems that a node reports to `check cluster`.
fn problems(cluster: &mut SimCluster, node: i32) -> String {
    const BROKER_RESOURCE: i8 = 4;
    let resource = DescribeConfigsResource::default()
        .with_resource_type(BROKER_RESOURCE)
        .with_resource_name(node.to_string().into())
        .with_configuration_keys(Some(vec![BrokerProblem::CONFIG.into()]));
    let request = DescribeConfigsRequest::default().with_resources(vec![resource]);
    let response = cluster.run(async move |client| client.call(node, 4, &request).await);
    let value = response.unwrap().results[0].configs[0].value.clone();
    value.unwrap().to_string()
}

#[test]
pub(crate) fn skewed_node_expires_nothing_in_any_role() {
    let mut cluster = start_checking();
    for node in [B, A, CONTROLLER] {
        cluster.set_clock_offset_ms(node, SKEW_MS);
        require_records_kept(&mut cluster, 3_000);
        for other in cluster.node_ids() {
            let expected = if other == node { "clock_skewed" } else { "" };
            assert_eq!(problems(&mut cluster, other), expected);
        }

        cluster.set_clock_offset_ms(node, 0);
        require_records_kept(&mut cluster, 2_000);
        assert_eq!(problems(&mut cluster, node), "");
    }

    cluster.move_leader(TOPIC, 0, B);
    assert_eq!(
        cluster.consume(TOPIC, 0, Isolation::ReadUncommitted).len(),
        1
    );
}

#[test]
pub(crate) fn jump_between_two_comparisons_expires_nothing() {
    let mut cluster = start_checking();
    for node in REPLICAS.into_iter().cycle().take(12) {
        cluster.set_clock_offset_ms(node, SKEW_MS);
        require_records_kept(&mut cluster, 120);
        cluster.set_clock_offset_ms(node, 0);
        require_records_kept(&mut cluster, 1_100);
    }
}

#[test]
pub(crate) fn clock_that_is_wrong_from_startup_expires_nothing() {
    let mut cluster = start_checking();
    cluster.kill(B);
    cluster.set_clock_offset_ms(B, SKEW_MS);

    // The node reaches only the controller at first, so it finds no majority.
    cluster.cut_off(B);
    cluster.start(B);
    require_records_kept(&mut cluster, 5_000);
    let problems_while_cut_off = problems(&mut cluster, B);

    cluster.heal();
    require_records_kept(&mut cluster, 5_000);
    assert_eq!(problems_while_cut_off, "clock_unconfirmed");
    assert_eq!(problems(&mut cluster, B), "clock_skewed");
}

#[test]
fn sole_voter_is_outvoted_even_if_it_starts_first() {
    let mut cluster = start_with_one_voter(&[1, 2, 3]);
    for node in cluster.node_ids() {
        cluster.kill(node);
    }
    cluster.set_clock_offset_ms(1, SKEW_MS);
    cluster.start(1);
    require_records_kept(&mut cluster, 15_000);

    cluster.start(2);
    cluster.start(3);
    require_records_kept(&mut cluster, 5_000);
    assert_eq!(problems(&mut cluster, 1), "clock_skewed");
}

#[test]
fn two_nodes_know_whose_clock_has_jumped() {
    let mut cluster = start_with_one_voter(&[1, 2]);
    cluster.run_for(ms(2_000));
    cluster.set_clock_offset_ms(1, SKEW_MS);
    require_records_kept(&mut cluster, 3_000);
    assert_eq!(problems(&mut cluster, 1), "clock_skewed");
    assert_eq!(problems(&mut cluster, 2), "");

    // A restarted node has forgotten the time that both had agreed on.
    cluster.kill(1);
    cluster.start(1);
    require_records_kept(&mut cluster, 5_000);
    assert_eq!(problems(&mut cluster, 1), "clock_unconfirmed");
}

#[test]
fn records_expire_by_the_majoritys_time() {
    let mut cluster = start_checking();
    for node in [CONTROLLER, A, B] {
        cluster.set_clock_offset_ms(node, SKEW_MS);
    }
    for node in REPLICAS {
        cluster.wait_for_view(node, "the expiry", |replica| replica.log_start == 1);
    }
}

#[test]
fn size_limit_still_applies_on_a_skewed_node() {
    let configs = [("retention.bytes", "1"), ("segment.ms", "100")];
    let mut cluster = start_with(with_frequent_checks(spec()), &configs);
    cluster.set_clock_offset_ms(A, SKEW_MS);
    cluster.run_for(ms(2_000));
    cluster.produce(TOPIC, 0, "second");
    cluster.wait_for_view(A, "the deletion", |replica| replica.log_start == 1);
}

/// The leader's own time would make the record expire on every other node.
#[test]
fn leader_that_is_far_behind_uses_the_majoritys_time() {
    for timestamp_type in ["LogAppendTime", "CreateTime"] {
        let configs = [
            ("message.timestamp.type", timestamp_type),
            ("segment.ms", "100"),
        ];
        let mut cluster = start_with(with_frequent_checks(spec()), &configs);
        cluster.run_for(ms(200));
        cluster.set_clock_offset_ms(A, -SKEW_MS);
        assert_eq!(cluster.produce(TOPIC, 0, "second"), 1);

        let batches = cluster.read_replica(A, TOPIC, 0).unwrap();
        let age_ms = cluster.sim.wall_clock_ms() - batches[1].header.max_timestamp;
        assert!((0..1_000).contains(&age_ms), "{age_ms}");
    }
}

/// Starts a cluster in which A leads the topic and is both coordinators.
fn start_with_coordinators() -> SimCluster {
    let mut cluster = start_checking();
    move_coordinators_to_a(&mut cluster);
    cluster
}

/// Sets A's clock far ahead for several checks.
fn skew_a_briefly(cluster: &mut SimCluster) {
    cluster.set_clock_offset_ms(A, SKEW_MS);
    cluster.run_for(ms(3_000));
    cluster.set_clock_offset_ms(A, 0);
    cluster.run_for(ms(3_000));
}

#[test]
pub(crate) fn skewed_coordinator_keeps_offsets() {
    // The offset is committed by a clock that is far behind, and checked by one that is far ahead.
    let mut cluster = start_with_coordinators();
    cluster.set_clock_offset_ms(A, -SKEW_MS);
    cluster.retry("commit", async |client| {
        client
            .commit_offset(A, "group", ("", -1), PARTITION, 1)
            .await
    });
    skew_a_briefly(&mut cluster);

    let offset = cluster.retry("fetch the offset", async |client| {
        client.fetch_offset(A, "group", PARTITION).await
    });
    cluster.require(offset == 1, "the offset is kept");
}

#[test]
pub(crate) fn skewed_coordinator_keeps_transactional_ids() {
    let init = |cluster: &mut SimCluster| {
        cluster.retry("init the producer", async |client| {
            let node = client
                .find_coordinator(CoordinatorKey::Transaction("id"))
                .await?;
            client.init_producer(node, Some("id"), false).await
        })
    };
    let mut cluster = start_with_coordinators();
    let before = init(&mut cluster);
    skew_a_briefly(&mut cluster);
    let after = init(&mut cluster);
    cluster.require(after.id == before.id, "the transactional ID is kept");
}

#[test]
pub(crate) fn skewed_leader_remembers_producers() {
    let mut cluster = start_with(spec(), &[("retention.ms", "-1")]);
    let session = cluster.retry("init the producer", async |client| {
        client.init_producer(A, None, false).await
    });
    let send = |cluster: &mut SimCluster| {
        let session = session.clone();
        cluster.retry("produce", async move |client| {
            let batch = build_batch(session.batch(0), [("key", "once")]);
            client
                .produce(A, PARTITION, -1, Some(&session), batch)
                .await
        })
    };

    let offset = send(&mut cluster);
    cluster.set_clock_offset_ms(A, SKEW_MS);
    for _ in 0..2 {
        let retried = send(&mut cluster);
        cluster.require(retried == offset, "the retry is a duplicate");
        cluster.run_for(ms(2_000));
    }
}

#[test]
pub(crate) fn skewed_node_keeps_tombstones() {
    let configs = [
        ("cleanup.policy", "compact"),
        ("segment.ms", "100"),
        ("min.cleanable.dirty.ratio", "0.01"),
        ("message.timestamp.type", "LogAppendTime"),
    ];
    let mut cluster = start_with(with_frequent_checks(spec()), &configs);
    cluster.retry("write a tombstone", async |client| {
        let mut batch = BatchBuilder::new();
        batch.push(NewRecord {
            timestamp: wall_clock_ms(),
            key: Some(b"deleted"),
            value: None,
            headers: &[],
        });
        client.produce(A, PARTITION, -1, None, batch.build()).await
    });

    // Let the cleaner, which runs every 15 s, see each clock. The first passes could give the
    // tombstone an early delete horizon, and the last could remove it before its horizon.
    cluster.check_interval = ms(50);
    for offset_ms in [-SKEW_MS, 0, SKEW_MS] {
        cluster.set_clock_offset_ms(A, offset_ms);
        for _ in 0..4 {
            cluster.run_for(ms(5_000));
            cluster.produce(TOPIC, 0, "more");
        }
    }

    // Offset 0 has been superseded, so the tombstone is the first record.
    let records = cluster.consume(TOPIC, 0, Isolation::ReadUncommitted);
    cluster.require(records[0].offset == 1, "the tombstone is kept");
}
