//! Placement, configuration, features, conversion, and the same requests on a standalone broker.

use super::*;
use crate::cluster::{TEST_LEVEL, TEST_LEVEL_CONFIG, TEST_LEVEL_TOPIC};
use crate::request::{AllocateProducerIdsRequest, CreatePartitionsRequest};

fn standalone() -> Controller {
    let mut controller = Controller::new(
        MetadataState::new(settings(&[("node.id", "1")])),
        2,
        Nodes::one(1),
    );
    let topics = vec![(topic("t", 1, 1), Uuid::from_u128(77))];
    controller.handle(
        CreateTopicsRequest {
            topics,
            validate_only: false,
            requester: Requester::Administrator,
        }
        .into(),
    );
    controller
}

fn call<R: ControllerCall>(controller: &mut Controller, request: R) -> R::Response {
    R::extract_response(controller.handle(request.into()).response).unwrap()
}

#[test]
fn placement_spreads_leaders_over_brokers_and_shards() {
    let mut cluster = Cluster::new(3);
    assert_eq!(
        cluster
            .create(topic("t", 7, -1))
            .unwrap()
            .replication_factor,
        3
    );
    let topics = vec![CreatePartitions {
        name: "t".to_owned(),
        count: 36,
        assignments: None,
    }];
    cluster
        .call(CreatePartitionsRequest {
            topics,
            validate_only: false,
            requester: Requester::Administrator,
        })
        .remove(0)
        .1
        .unwrap();
    let states = cluster.states("t");
    assert!(states.iter().all(|state| counts(&state.isr) == [1; 3]));
    let leaders = states.iter().enumerate();
    assert_eq!(
        counts(leaders.map(|(index, state)| (state.leader, index % 6))),
        [2; 18]
    );
    assert_eq!(
        counts(states.iter().map(|state| (state.leader, state.replicas[1]))).len(),
        6
    );
}

#[test]
fn placement_spreads_leaders_over_the_shards_of_a_fixed_width() {
    let mut cluster = Cluster::new(3);
    let narrow = CreateTopic {
        configs: vec![("shard.width".to_owned(), Some("3".to_owned()))],
        ..topic("t", 9, -1)
    };
    cluster.create(narrow).unwrap();

    // Each broker leads one partition on each of the topic's three shards.
    let states = cluster.states("t");
    let leaders = states.iter().enumerate();
    assert_eq!(
        counts(leaders.map(|(index, state)| (state.leader, index % 3))),
        [1; 9]
    );
}

#[test]
fn placement_uses_every_rack_and_balances_replicas() {
    let mut cluster = Cluster::new(0);
    for id in 0..6 {
        let rack = Some(format!("rack{}", id / 2));
        cluster.join(BrokerIdentity {
            rack,
            ..identity(id)
        });
    }
    cluster.create(topic("t", 60, 3)).unwrap();
    let states = cluster.states("t");
    assert!(
        states
            .iter()
            .all(|state| counts(state.replicas.iter().map(|id| id / 2)) == [1; 3])
    );
    assert_eq!(
        counts(states.iter().flat_map(|state| &state.replicas)),
        [30; 6]
    );
}

#[test]
fn placement_counts_fenced_brokers_and_skips_cordoned_ones() {
    let mut cluster = Cluster::new(4);
    cluster.fence(3);
    cluster
        .configure("4", "cordoned.log.dirs", Some("*"))
        .unwrap();
    assert_eq!(
        cluster.create(topic("t", 1, 4)).unwrap_err().code(),
        error_code::INVALID_REPLICATION_FACTOR
    );
    cluster.create(topic("t", 6, 3)).unwrap();
    for state in cluster.states("t") {
        assert!(state.replicas.contains(&3) && !state.replicas.contains(&4));
        assert_eq!((state.isr.len(), state.leader), (2, state.replicas[0]));
    }
    for brokers in [vec![3], vec![1, 4], vec![1, 1], vec![9]] {
        let assignments = vec![(0, brokers)];
        let error = cluster
            .create(CreateTopic {
                assignments,
                ..topic("u", -1, -1)
            })
            .unwrap_err();
        assert_eq!(error.code(), error_code::INVALID_REPLICA_ASSIGNMENT);
    }
}

#[test]
fn configured_replication_factors_replace_automatic_ones() {
    let statics = [
        ("default.replication.factor", "1"),
        ("offsets.topic.replication.factor", "2"),
        (MIN_ISR, "1"),
    ];
    let mut cluster = Cluster::from_state(MetadataState::new(settings(&statics)), 3);
    (1..=3).for_each(|id| cluster.join(identity(id)));
    for (name, factor, min_isr) in [
        ("t", 1, 1),
        (OFFSETS_TOPIC, 2, 1),
        (TRANSACTIONS_TOPIC, 3, 2),
    ] {
        assert_eq!(
            cluster
                .create(topic(name, 1, -1))
                .unwrap()
                .replication_factor,
            factor
        );
        assert_eq!(
            cluster
                .image()
                .topic(name)
                .unwrap()
                .config
                .min_insync_replicas,
            min_isr
        );
    }
}

#[test]
fn repeated_create_topics_gets_the_same_response_and_changes_nothing() {
    let mut cluster = Cluster::new(3);
    let request = CreateTopicsRequest {
        topics: vec![(topic("t", 4, 2), Uuid::from_u128(77))],
        validate_only: false,
        requester: Requester::Administrator,
    };
    let first = cluster.call(request.clone()).remove(0).1.unwrap();
    let version = cluster.image().version();

    let repeated = cluster.call(request).remove(0).1.unwrap();
    assert_eq!(repeated, first);
    assert_eq!(cluster.image().version(), version);
}

#[test]
fn nil_or_duplicate_topic_id_is_rejected() {
    let mut cluster = Cluster::with_topic();
    for id in [Uuid::nil(), cluster.image().topic("t").unwrap().id] {
        let request = CreateTopicsRequest {
            topics: vec![(topic("u", 1, 1), id)],
            validate_only: false,
            requester: Requester::Administrator,
        };
        assert_eq!(
            cluster.call(request).remove(0).1.unwrap_err().code(),
            error_code::INVALID_REQUEST
        );
    }
}

#[test]
fn min_isr_is_cluster_wide_and_rises_with_third_voter() {
    let min_isr = |cluster: &Cluster| {
        restore(&cluster.follower, &[(MIN_ISR, "5")])
            .image()
            .settings()
            .number::<i32>(MIN_ISR)
    };
    let mut cluster = Cluster::from_state(MetadataState::new(settings(&[])), 1);
    cluster.join(identity(1));
    assert_eq!(min_isr(&cluster), 1);
    cluster.run(|controller| controller.set_voter_count(3));
    assert_eq!(min_isr(&cluster), 2);
    cluster.configure("1", MIN_ISR, Some("1")).unwrap_err();
    cluster.configure("", MIN_ISR, None).unwrap_err();
    cluster.configure("", MIN_ISR, Some("1")).unwrap();
    cluster.run(|controller| controller.set_voter_count(5));
    assert_eq!(min_isr(&cluster), 1);
}

#[test]
fn default_replication_is_reported_and_never_falls() {
    let mut cluster = Cluster::new(2);
    cluster.run(|controller| controller.set_voter_count(2));
    cluster
        .configure("", crate::config::REPLICATED_MARKER, None)
        .unwrap();
    let key = "default.replication.factor";
    assert_eq!(cluster.image().settings().value(key), Some("3"));
    let error = cluster.create(topic("t", 1, -1)).unwrap_err();
    assert_eq!(error.code(), error_code::INVALID_REPLICATION_FACTOR);
    let configured = restore(&cluster.follower, &[(key, "2")]);
    assert_eq!(configured.image().settings().value(key), Some("2"));
}

#[test]
fn per_broker_config_applies_only_on_that_node() {
    let key = "message.max.bytes";
    let mut cluster = Cluster::new(2);
    cluster.configure("2", key, Some("2000")).unwrap();
    assert_eq!(
        cluster.configure("3", key, Some("3000")),
        Err(MetadataError::BrokerIdNotRegistered(3))
    );
    cluster
        .configure("", "broker.maintenance", Some("true"))
        .unwrap_err();
    let has_value = |state: &MetadataState| state.image().settings().value(key) == Some("2000");
    assert!(has_value(&cluster.follower) && !has_value(cluster.controller.state()));
    assert!(has_value(&restore(
        cluster.controller.state(),
        &[("node.id", "2")]
    )));
    assert!(!has_value(&restore(&cluster.follower, &[("node.id", "1")])));
}

#[test]
fn feature_update_is_checked_against_supported_levels() {
    let update = |name: &str, level| UpdateFeaturesRequest {
        updates: [(name.to_owned(), (level, true))].into(),
        validate_only: false,
    };
    for mut controller in [Cluster::new(1).controller, standalone()] {
        call(&mut controller, update("transaction.version", 2)).unwrap();
        for request in [
            update("transaction.version", 1),
            update(METADATA_FORMAT_FEATURE, TEST_LEVEL),
            update("unknown", 1),
        ] {
            assert_eq!(
                call(&mut controller, request).unwrap_err().code(),
                error_code::INVALID_UPDATE_VERSION
            );
        }
    }
}

#[test]
fn new_level_is_usable_only_after_every_broker_supports_it_and_it_is_finalized() {
    let new_release = [(TEST_LEVEL_CONFIG, "true")];
    let upgraded = |id| BrokerIdentity {
        incarnation: Uuid::from_u128(2),
        generation: 2,
        features: supported_features(&settings(&new_release)),
        ..identity(id)
    };
    let raise = UpdateFeaturesRequest {
        updates: [(METADATA_FORMAT_FEATURE.to_owned(), (TEST_LEVEL, false))].into(),
        validate_only: false,
    };

    // The controller and broker 2 run the new release, and broker 1 still runs the old one.
    let mut cluster = Cluster::new(1);
    let state = restore(cluster.controller.state(), &new_release);
    cluster.controller = Controller::activate(state, CONFIG, cluster.now);
    cluster.join(upgraded(2));
    let error = cluster.call(raise.clone()).unwrap_err().to_string();
    assert!(error.contains("Broker 1 does not support"), "{error}");

    // Upgrading the last broker does not raise the level.
    cluster.fence(1);
    cluster.join(upgraded(1));
    let error = cluster.create(topic(TEST_LEVEL_TOPIC, 1, 1)).unwrap_err();
    assert!(
        error.to_string().contains("tailwater.metadata.version=3"),
        "{error}"
    );

    // Once the level is finalized, it can be used, and the old release cannot register.
    cluster.call(raise).unwrap();
    cluster.create(topic(TEST_LEVEL_TOPIC, 1, 1)).unwrap();
    let error = cluster.register(identity(3), true).unwrap_err().to_string();
    assert!(error.contains("does not support level 3"), "{error}");
}

#[test]
fn conversion_continues_leader_epochs_and_producer_ids() {
    let mut controller = standalone();
    controller.handle(config_request("1", "message.max.bytes", Some("2000")).into());
    // The topic was created in generation 2, and the conversion runs in generation 5.
    let mut cluster = Cluster::from_state(controller.state().clone(), 1);
    cluster.assert_partition(NO_LEADER, &[], &[1]);
    cluster.register(identity(1), true).unwrap();
    cluster.heartbeat(1);
    cluster.assert_partition(1, &[1], &[]);
    assert_eq!(cluster.state().leader_epoch, 4);
    // The cluster ID is 9.
    assert_eq!(
        cluster.call(AllocateProducerIdsRequest),
        Ok(6 * PRODUCER_IDS_PER_GENERATION + 9)
    );
    assert_eq!(
        cluster
            .image()
            .cluster()
            .unwrap()
            .broker_configs(1)
            .unwrap()
            .len(),
        1
    );

    // Adding replicas does not raise the minimum ISR size until they are in sync.
    cluster.run(|controller| controller.set_voter_count(3));
    (2..=3).for_each(|id| cluster.join(identity(id)));
    cluster.reassign(Some(&[1, 2, 3])).unwrap();
    assert_eq!(cluster.state().effective_min_isr(2), 1);
    assert_eq!(
        cluster.alter_isr(&[1, 2, 3]).unwrap().effective_min_isr(2),
        2
    );
}

#[test]
fn truncated_cluster_snapshot_is_rejected() {
    let snapshot = Cluster::with_topic().follower.snapshot();
    let settings = settings(&[]);
    for end in (0..snapshot.len()).step_by(7) {
        MetadataState::replay(settings.clone(), Some(&snapshot[..end]), [[0_u8; 0]; 0])
            .unwrap_err();
    }
}

#[test]
fn standalone_controller_responds_like_single_broker() {
    let controller = &mut standalone();
    let version = controller.state().version();
    let partitions = Some(vec![("t".to_owned(), 0), ("t".to_owned(), 1)]);
    let results = call(
        controller,
        ElectLeadersRequest {
            is_unclean: false,
            partitions,
        },
    );
    assert_eq!(results[0].1, Err(MetadataError::ElectionNotNeeded));
    assert_eq!(results[1].1, Err(MetadataError::UnknownTopicOrPartition));
    assert_eq!(call(controller, reassignment(Some(&[1]))), Ok(vec![Ok(())]));
    assert!(call(controller, reassignment(Some(&[1, 2]))).unwrap()[0].is_err());
    assert_eq!(
        call(controller, reassignment(None)),
        Ok(vec![Err(MetadataError::NoReassignmentInProgress)])
    );
    assert_eq!(call(controller, DescribeQuorumRequest).leader_id, 1);
    let error = call(
        controller,
        AddVoterRequest {
            node_id: 2,
            directory: Uuid::nil(),
        },
    )
    .unwrap_err();
    assert!(error.to_string().contains("--convert-to-cluster"));
    call(controller, UnregisterBrokerRequest { broker_id: 1 }).unwrap_err();
    call(
        controller,
        RegisterBrokerRequest {
            identity: identity(2),
            may_have_lost_records: false,
            cached_topics: Default::default(),
            static_min_isr: None,
        },
    )
    .unwrap_err();
    assert!(
        call(
            controller,
            config_request("1", "cordoned.log.dirs", Some("*"))
        )[0]
        .1
        .is_err()
    );
    assert_eq!(controller.state().version(), version);
    settings(&[("default.replication.factor", "3")])
        .check_standalone()
        .unwrap_err();
}
