use super::harness::*;
use crate::link::UsableOverrides;
use crate::offsets::{PartitionSize, TopicSizes};
use futures_util::FutureExt;
use std::collections::BTreeSet;
use tailwater_metadata::config::{
    Alteration, ConfigChange, ConfigOperation, ConfigQuery, ConfigResource, ConfigSource,
    ResourceKind,
};
use tailwater_metadata::{CreatePartitions, CreateTopic, Requester, TopicKey, error_code as code};

fn on_topic(name: &str) -> ConfigResource {
    ConfigResource {
        kind: ResourceKind::Topic,
        name: name.to_owned(),
    }
}

#[test]
fn created_topic_is_known_to_all_shards_on_response() {
    let mut machine = SimMachine::new(1, 3);
    for name in ["a", "b", "c"] {
        machine.create(name, 3, &[]);
        for shard in 0..3 {
            let known = machine.on(shard, move |broker| async move {
                broker.image().topic(name).is_some()
            });
            assert!(known);
        }
    }
}

#[test]
fn deleted_topic_leaves_no_state_on_response() {
    let mut machine = SimMachine::new(1, 1);
    machine.create("t", 100, &[]);
    machine.produce(0, "t", 0, -1, batch(&["x"])).unwrap();
    machine.delete("t").unwrap();
    machine.on(0, async |broker| {
        assert_eq!(broker.partition_stats(), []);
        assert_eq!(broker.inner.storage.recovered_logs(), []);
        assert_eq!(broker.changed_replicas().now_or_never(), None);
    });
}

#[test]
fn recreated_topic_is_empty() {
    let mut machine = SimMachine::new(2, 2);
    for round in 0..3_u8 {
        machine.create("t", 2, &[]);
        assert_eq!(machine.list_offset("t", 0, -1).unwrap().offset, 0);
        machine
            .produce(0, "t", 0, -1, batch(&[&round.to_string()]))
            .unwrap();
        assert_eq!(machine.values("t", 0, 0), [round.to_string()]);
        if round == 1 {
            machine.restart_after_power_cut(2);
        }
        machine.delete("t").unwrap();
        assert_eq!(
            machine.list_offset("t", 0, -1).unwrap_err().code(),
            code::UNKNOWN_TOPIC_OR_PARTITION
        );
        assert_eq!(
            machine.delete("t").unwrap_err().code(),
            code::UNKNOWN_TOPIC_OR_PARTITION
        );
    }
    machine.restart_after_power_cut(2);
    assert_eq!(
        machine.list_offset("t", 0, -1).unwrap_err().code(),
        code::UNKNOWN_TOPIC_OR_PARTITION
    );
}

#[test]
fn concurrent_creations_create_each_topic_once() {
    let mut machine = SimMachine::new(3, 3);
    let calls: Vec<_> = (0..30_u16)
        .map(|count| {
            machine.begin(count % 3, move |broker| async move {
                let topic = CreateTopic {
                    name: format!("t{}", count / 2),
                    num_partitions: 2,
                    replication_factor: -1,
                    assignments: Vec::new(),
                    configs: Vec::new(),
                };
                broker
                    .create_topics(Requester::Administrator, vec![topic], false, 10 * SECOND)
                    .await
                    .remove(0)
                    .1
                    .map(|created| created.id)
            })
        })
        .collect();
    let outcomes: Vec<_> = calls.into_iter().map(|call| machine.finish(call)).collect();
    let ids: BTreeSet<_> = outcomes.iter().flatten().collect();
    assert_eq!(ids.len(), 15, "each name was created once");
    for rejected in outcomes.iter().filter_map(|outcome| outcome.as_ref().err()) {
        assert_eq!(rejected.code(), code::TOPIC_ALREADY_EXISTS);
    }
}

#[test]
fn queued_metadata_changes_do_not_block_produce() {
    let mut machine = SimMachine::new(9, 2);
    machine.create("t", 4, &[]);
    let changes: Vec<_> = (0..600)
        .map(|number| {
            machine.begin(1, move |broker| async move {
                let topic = CreateTopic {
                    name: format!("new-{number}"),
                    num_partitions: 1,
                    replication_factor: 1,
                    assignments: Vec::new(),
                    configs: Vec::new(),
                };
                broker
                    .create_topics(Requester::Administrator, vec![topic], false, 60 * SECOND)
                    .await
            })
        })
        .collect();
    for partition in 0..4 {
        let produced = machine.produce(1, "t", partition, -1, batch(&["x"]));
        assert_eq!(produced.unwrap().base_offset, 0);
    }
    let done = changes.iter().filter(|change| change.is_done()).count();
    assert!(done < 100, "produces waited for {done} metadata changes");
    for change in changes {
        machine.finish(change)[0].1.as_ref().unwrap();
    }
}

#[test]
fn timed_out_metadata_changes_count_against_the_limit() {
    for shard in 0..2 {
        let mut machine = SimMachine::new(9, 2);
        machine.on(shard, async |broker| {
            for number in 0..200 {
                let topic = CreateTopic {
                    name: format!("new-{number}"),
                    num_partitions: 1,
                    replication_factor: 1,
                    assignments: Vec::new(),
                    configs: Vec::new(),
                };
                broker
                    .create_topics(
                        Requester::Administrator,
                        vec![topic],
                        false,
                        std::time::Duration::ZERO,
                    )
                    .await;
            }
        });
        machine.sim.run_for(10 * SECOND);
        let created = machine.on(0, async |broker| broker.image().topics().count() as u64);
        assert_eq!(created, crate::broker::CHANGES_MAX);
    }
}

#[test]
fn cancelled_caller_does_not_abort_metadata_change() {
    let mut machine = SimMachine::new(4, 2);
    machine.on(1, |broker| async move {
        let names = vec!["t".into()];
        let creation = broker.auto_create_topics(Requester::Administrator, names);
        // Cancel the call right after it is sent.
        assert!(
            tailwater_shards::timeout(std::time::Duration::from_nanos(1), creation)
                .await
                .is_err()
        );
    });
    machine.sim.run_for(SECOND);
    for shard in 0..2 {
        assert!(machine.on(shard, |broker| async move {
            broker.image().topic("t").is_some()
        }));
    }
    machine.produce(0, "t", 0, -1, batch(&["x"])).unwrap();
}

#[test]
fn auto_creates_topics_only_if_enabled() {
    let mut machine = SimMachine::with(5, 2, &[("num.partitions", "3")]);
    let create = |machine: &mut SimMachine| {
        let names = || vec!["new".into(), "a b".into(), "new".into()];
        let outcomes = machine.on(1, move |broker| async move {
            broker
                .auto_create_topics(Requester::Administrator, names())
                .await
        });
        outcomes
            .into_iter()
            .map(|(_, outcome)| outcome.map_or_else(|error| error.code(), |()| 0))
            .collect::<Vec<_>>()
    };
    assert_eq!(create(&mut machine), [0, code::INVALID_TOPIC_EXCEPTION, 0]);
    assert_eq!(
        create(&mut machine),
        [0, code::INVALID_TOPIC_EXCEPTION, 0],
        "auto-creating an existing topic succeeds"
    );
    assert_eq!(
        machine.on(0, |broker| async move {
            broker.image().topic("new").unwrap().partitions
        }),
        3
    );
    let mut machine = SimMachine::with(5, 2, &[("auto.create.topics.enable", "false")]);
    let unknown = code::UNKNOWN_TOPIC_OR_PARTITION;
    assert_eq!(
        create(&mut machine),
        [unknown, code::INVALID_TOPIC_EXCEPTION, unknown]
    );
}

#[test]
fn added_partitions_accept_records_immediately() {
    let mut machine = SimMachine::new(6, 2);
    machine.create("t", 1, &[]);
    let more = CreatePartitions {
        name: "t".to_owned(),
        count: 4,
        assignments: None,
    };
    let outcome = machine.on(1, move |broker| async move {
        broker
            .create_partitions(Requester::Administrator, vec![more], false, SECOND)
            .await
    });
    outcome[0].1.as_ref().unwrap();
    for partition in 0..4 {
        machine
            .produce(0, "t", partition, -1, batch(&["x"]))
            .unwrap();
    }
    machine.restart_after_power_cut(2);
    for partition in 0..4 {
        assert_eq!(machine.values("t", partition, 0), ["x"]);
    }
}

#[test]
fn config_change_applies_immediately_and_survives_restart() {
    let mut machine = SimMachine::new(7, 2);
    machine.create("t", 2, &[]);
    let large = "x".repeat(1000);
    machine.produce(0, "t", 0, -1, batch(&[&large])).unwrap();
    let change = ConfigChange {
        resource: on_topic("t"),
        alteration: Alteration::Operations(vec![ConfigOperation::set("max.message.bytes", "500")]),
    };
    let outcome = machine.on(1, move |broker| async move {
        broker
            .alter_configs(Requester::Administrator, vec![change], false)
            .await
    });
    outcome[0].1.as_ref().unwrap();
    for round in 0..2 {
        for shard in 0..2 {
            let rejection = machine
                .produce(shard, "t", 0, -1, batch(&[&large]))
                .unwrap_err();
            assert_eq!(rejection.error.code(), code::MESSAGE_TOO_LARGE);
            let query = ConfigQuery {
                resource: on_topic("t"),
                names: Some(["max.message.bytes".to_owned()].into()),
            };
            let described = machine.on(shard, move |broker| async move {
                broker.describe_configs(vec![query], false, false)
            });
            let entry = described[0].1.as_ref().unwrap()[0].clone();
            assert_eq!(
                (entry.value.as_deref(), entry.source),
                (Some("500"), ConfigSource::DynamicTopic)
            );
        }
        if round == 0 {
            machine.restart_after_power_cut(2);
        }
    }
}

#[test]
fn configs_without_effect_survive_restart() {
    let mut machine = SimMachine::new(12, 2);
    let kept = [
        ("min.insync.replicas", "2"),
        ("preallocate", "true"),
        ("segment.index.bytes", "52428800"),
    ];
    machine.create("t", 1, &kept);
    for _ in 0..2 {
        machine.produce(1, "t", 0, -1, batch(&["x"])).unwrap();
        let query = ConfigQuery {
            resource: on_topic("t"),
            names: Some(kept.map(|(name, _)| name.to_owned()).into()),
        };
        let described = machine.on(1, move |broker| async move {
            broker.describe_configs(vec![query], false, false)
        });
        let entries = described[0].1.as_ref().unwrap().iter();
        let entries: Vec<_> = entries
            .inspect(|entry| assert_eq!(entry.source, ConfigSource::DynamicTopic))
            .map(|entry| (&*entry.name, entry.value.as_deref().unwrap()))
            .collect();
        assert_eq!(entries, kept);
        machine.restart_after_power_cut(2);
    }
}

#[test]
fn describe_configs_rejects_unknown_resources() {
    let mut machine = SimMachine::new(8, 2);
    let query = |kind, name: &str| ConfigQuery {
        resource: ConfigResource {
            kind,
            name: name.to_owned(),
        },
        names: None,
    };
    let queries = vec![
        query(ResourceKind::Topic, "nope"),
        query(ResourceKind::Topic, "a b"),
        query(ResourceKind::Broker, "9"),
        query(ResourceKind::Broker, "x"),
        query(ResourceKind::Other(63), "g"),
        query(ResourceKind::LINK, "nope"),
    ];
    let described = machine.on(1, move |broker| async move {
        broker.describe_configs(queries, true, true)
    });
    let codes: Vec<i16> = described
        .into_iter()
        .map(|(_, outcome)| outcome.unwrap_err().code())
        .collect();
    let expected = [
        code::UNKNOWN_TOPIC_OR_PARTITION,
        code::INVALID_TOPIC_EXCEPTION,
        code::INVALID_REQUEST,
        code::INVALID_REQUEST,
        code::INVALID_REQUEST,
        code::RESOURCE_NOT_FOUND,
    ];
    assert_eq!(codes, expected);
}

#[test]
fn producer_ids_are_unique_across_shards_and_restarts() {
    let mut machine = SimMachine::new(9, 3);
    let mut given = BTreeSet::new();
    for round in 0..3 {
        for shard in 0..3 {
            let ids = machine.on(shard, |broker| async move {
                let requested = (0..1100).map(|_| broker.allocate_producer_id());
                futures_util::future::join_all(requested).await
            });
            for outcome in ids {
                let id = outcome.unwrap();
                assert!(given.insert(id), "{id} was allocated twice");
            }
        }
        match round {
            0 => machine.restart_after_power_cut(3),
            _ => machine.restart_after_kill(3),
        }
    }
}

#[test]
fn describe_log_dirs_reports_partition_sizes() {
    let mut machine = SimMachine::new(10, 2);
    machine.create("t", 2, &[]);
    machine.create("u", 1, &[]);
    let bytes = i64::try_from(batch(&["x"]).len()).unwrap();
    machine.produce(0, "t", 1, -1, batch(&["x"])).unwrap();
    let all = machine.on(0, |broker| async move {
        broker.describe_log_dirs(None).await.unwrap()
    });
    let topic = |name: &str, partitions| TopicSizes {
        name: name.into(),
        partitions,
    };
    let size = |index, bytes| PartitionSize { index, bytes };
    assert_eq!(
        all.topics,
        [
            topic("t", vec![size(0, 0), size(1, bytes)]),
            topic("u", vec![size(0, 0)])
        ]
    );
    assert_eq!(all.path, "/data");
    assert!(all.total_bytes >= all.usable_bytes && all.usable_bytes > 0);
    let query = Some(vec![("t".into(), vec![1, 7]), ("nope".into(), vec![0])]);
    let some = machine.on(1, move |broker| async move {
        broker.describe_log_dirs(query).await.unwrap()
    });
    assert_eq!(some.topics, [topic("t", vec![size(1, bytes)])]);
}

#[test]
fn deletes_topic_by_id() {
    let mut machine = SimMachine::new(11, 2);
    machine.create("t", 1, &[]);
    let id = machine.on(
        0,
        |broker| async move { broker.image().topic("t").unwrap().id },
    );
    let outcome = machine.on(1, move |broker| async move {
        broker
            .delete_topics(Requester::Administrator, vec![TopicKey::Id(id)], SECOND)
            .await
    });
    assert_eq!(
        (outcome[0].name.as_deref(), outcome[0].result.clone()),
        (Some("t"), Ok(()))
    );
    let outcome = machine.on(1, move |broker| async move {
        broker
            .delete_topics(Requester::Administrator, vec![TopicKey::Id(id)], SECOND)
            .await
    });
    assert_eq!(
        outcome[0].result.as_ref().unwrap_err().code(),
        code::UNKNOWN_TOPIC_ID
    );
}

#[test]
fn mirror_does_not_inherit_tiered_storage() {
    let configs = [("remote.storage.enable".to_owned(), "true".to_owned())];
    let UsableOverrides { overrides, notes } = SimMachine::bounded(8, 1).on(
        0,
        move |broker| async move { broker.usable_overrides(&configs) },
    );
    assert!(overrides.is_empty());
    assert!(notes.is_empty());
}

#[test]
fn a_mirror_keeps_a_batch_size_limit_above_the_maximum_and_notes_the_clamp() {
    let configs = [("max.message.bytes".to_owned(), i32::MAX.to_string())];
    let UsableOverrides { overrides, notes } = SimMachine::bounded(8, 1).on(
        0,
        move |broker| async move { broker.usable_overrides(&configs) },
    );
    assert_eq!(overrides["max.message.bytes"], i32::MAX.to_string());
    assert!(notes.concat().contains("clamped to"), "{notes:?}");
}
