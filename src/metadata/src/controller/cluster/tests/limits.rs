//! Requests that would make the controller use memory or log space out of proportion to their size.

use super::*;
use crate::request::{CreatePartitionsRequest, DeleteTopicsRequest};

#[test]
fn change_to_every_partition_of_a_large_topic_is_split_into_records() {
    let mut cluster = Cluster::new(1);
    cluster.create(topic("t", 10_000, 1)).unwrap();
    let growth = CreatePartitions {
        name: "t".to_owned(),
        count: 10_001,
        assignments: None,
    };
    let request = CreatePartitionsRequest {
        topics: vec![growth],
        validate_only: false,
        requester: Requester::Administrator,
    };
    cluster.call(request).remove(0).1.unwrap();
    let records = cluster.controller.end_session(1);
    let sizes = records.iter().filter_map(|record| match record {
        MetadataRecord::SetPartitionStates { states, .. } => Some(states.len()),
        _ => None,
    });
    assert_eq!(Vec::from_iter(sizes), [10_000, 1]);
    cluster.run(|_| records);
    let states = cluster.states("t");
    assert!(states.iter().all(|state| state.leader == NO_LEADER));
}

#[test]
fn broker_is_altered_once_however_its_id_is_spelled() {
    let mut cluster = Cluster::new(1);
    let changes = [("1", "true"), ("01", "false"), ("+1", "true")]
        .into_iter()
        .flat_map(|(name, value)| config_request(name, "broker.maintenance", Some(value)).changes);
    let version = cluster.image().version();
    let results = cluster.call(AlterConfigsRequest {
        changes: changes.collect(),
        validate_only: false,
        requester: Requester::Administrator,
    });
    let accepted = results.iter().map(|(_, result)| result.is_ok());
    assert_eq!(Vec::from_iter(accepted), [true, false, false]);
    assert_eq!(cluster.image().version(), version + 1);
}

#[test]
fn deleted_topic_leaves_no_scheduled_elections() {
    let mut cluster = Cluster::new(2);
    cluster
        .configure("1", "broker.maintenance", Some("true"))
        .unwrap();
    // Broker 2 leads, and the preferred replica waits in the ISR. The first topic would fill ten
    // rounds of elections.
    for (name, partitions) in [("deleted", 1000), ("t", 1)] {
        let request = CreateTopic {
            assignments: (0..partitions).map(|index| (index, vec![1, 2])).collect(),
            ..topic(name, -1, -1)
        };
        cluster.create(request).unwrap();
    }
    let topics = vec![TopicKey::Name("deleted".into())];
    let deleted = cluster.call(DeleteTopicsRequest {
        topics,
        requester: Requester::Administrator,
    });
    assert_eq!(deleted[0].result, Ok(()));
    cluster.configure("1", "broker.maintenance", None).unwrap();
    assert_eq!(cluster.state().leader, 2);
    cluster.advance(30_100, &[1, 2]);
    assert_eq!(cluster.state().leader, 1);
}
