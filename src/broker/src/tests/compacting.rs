//! Topics with `cleanup.policy=compact`.

use super::groups::{ask, fetch, with_coordinators};
use super::harness::*;
use bytes::Bytes;
use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;
use tailwater_group::{CommitOffsets, OffsetToCommit, Reply, Request, TopicRef};
use tailwater_metadata::config::{
    Alteration, ConfigChange, ConfigOperation, ConfigResource, ResourceKind,
};
use tailwater_metadata::{OFFSETS_TOPIC, Requester, error_code as code};
use tailwater_record::{BatchBuilder, NewRecord};
use tailwater_shards::sleep;

/// Builds a batch of one record; seventeen of them fill a minimum-size segment.
fn keyed(key: &str, value: u32) -> Bytes {
    keyed_at(1000, key, value)
}

fn keyed_at(timestamp: i64, key: &str, value: u32) -> Bytes {
    let value = format!("{value:0>60000}");
    let record = NewRecord {
        timestamp,
        key: Some(key.as_bytes()),
        value: Some(value.as_bytes()),
        headers: &[],
    };
    BatchBuilder::new().record(record).build()
}

/// Sets configurations of topic `t`.
pub(super) fn set(machine: &mut SimMachine, configs: &[(&str, &str)]) {
    configure_topic(machine, "t", configs);
}

pub(super) fn configure_topic(machine: &mut SimMachine, topic: &str, configs: &[(&str, &str)]) {
    let operation = |(name, value): &(&str, &str)| ConfigOperation::set(*name, *value);
    let change = ConfigChange {
        resource: ConfigResource {
            kind: ResourceKind::Topic,
            name: topic.to_owned(),
        },
        alteration: Alteration::Operations(configs.iter().map(operation).collect()),
    };
    let outcome = machine.on(0, move |broker| async move {
        broker
            .alter_configs(Requester::Administrator, vec![change], false)
            .await
    });
    outcome[0].1.as_ref().unwrap();
}

/// Returns the values that remain in `t-0`.
fn left(machine: &mut SimMachine) -> Vec<u32> {
    let mut found = Vec::new();
    let mut from = 0;
    let end = machine.list_offset("t", 0, -1).unwrap().offset;
    while from < end {
        let outcome = machine.fetch(0, fetch_request(&[("t", 0, from)]));
        let bytes = outcome.partitions[0].records.concat();
        assert!(!bytes.is_empty(), "no records at or after offset {from}");
        for batch in tailwater_record::batches(&bytes) {
            from = batch.unwrap().header.next_offset();
        }
        let values = values_of(&outcome.partitions[0].records);
        found.extend(values.iter().map(|value| value.parse::<u32>().unwrap()));
    }
    found
}

#[test]
fn compacted_topic_reports_each_record_without_key() {
    for validation in ["full", "header"] {
        let mut machine = SimMachine::new(31, 2);
        let configs = [
            ("cleanup.policy", "compact"),
            ("record.validation", validation),
        ];
        machine.create("t", 2, &configs);
        for partition in 0..2 {
            let rejection = machine
                .produce(0, "t", partition, -1, batch(&["a", "b"]))
                .unwrap_err();
            assert_eq!(rejection.error.code(), code::INVALID_RECORD);
            let message = format!(
                "Compacted topic cannot accept message without key in topic partition t-{partition}"
            );
            let named = [(0, Some(message.clone())), (1, Some(message))];
            assert_eq!(rejection.record_errors, named);
            machine
                .produce(0, "t", partition, -1, keyed("k", 1))
                .unwrap();
        }
    }
}

#[test]
fn enabling_compaction_compacts_existing_records() {
    let mut machine = SimMachine::new(32, 1);
    let configs = [("segment.bytes", "1048576"), ("retention.ms", "-1")];
    machine.create("t", 1, &configs);
    for value in 0..44 {
        let key = format!("key-{}", value % 3);
        machine.produce(0, "t", 0, -1, keyed(&key, value)).unwrap();
    }
    machine.sim.run_for(Duration::from_secs(60));
    let all: Vec<u32> = (0..44).collect();
    assert_eq!(left(&mut machine), all, "a log that is not compacted");
    set(&mut machine, &[("cleanup.policy", "compact")]);
    machine.sim.run_for(Duration::from_secs(60));
    let kept = left(&mut machine);
    // The newest record of each of the three keys in two closed segments remains, and the active
    // segment is untouched.
    assert_eq!(kept, (31..44).collect::<Vec<_>>());
    assert_eq!(machine.list_offset("t", 0, -2).unwrap().offset, 0);
    assert_eq!(machine.list_offset("t", 0, -1).unwrap().offset, 44);
}

#[test]
fn record_without_timestamp_respects_min_compaction_lag() {
    let mut machine = SimMachine::new(33, 1);
    let configs = [
        ("segment.bytes", "1048576"),
        ("cleanup.policy", "compact"),
        ("min.compaction.lag.ms", "90000"),
    ];
    machine.create("t", 1, &configs);
    for value in 0..44 {
        let key = format!("key-{}", value % 3);
        let record = keyed_at(-1, &key, value);
        machine.produce(0, "t", 0, -1, record).unwrap();
    }
    machine.sim.run_for(Duration::from_secs(60));
    assert_eq!(left(&mut machine).len(), 44);
    machine.sim.run_for(Duration::from_secs(60));
    assert_eq!(left(&mut machine), (31..44).collect::<Vec<_>>());
}

/// The partitions per offset commit; a few such commits fill a minimum-size segment.
pub(super) const COMMITTED_AT_ONCE: i32 = 40;

/// Builds a commit of `offset` for all partitions, with nearly the default maximum of metadata.
pub(super) fn commit_all(offset: i64) -> Request {
    let offsets = (0..COMMITTED_AT_ONCE).map(|partition| OffsetToCommit {
        topic: TopicRef::Name("u".into()),
        partition,
        offset,
        leader_epoch: -1,
        metadata: Some("m".repeat(4000).into()),
    });
    Request::Commit(CommitOffsets {
        group: "g".into(),
        generation_or_epoch: -1,
        member: "".into(),
        instance: None,
        retention_ms: None,
        supports_member_epochs: true,
        transaction: None,
        offsets: offsets.collect(),
    })
}

/// Counts the records in the only partition of `__consumer_offsets`.
fn kept_of_groups(machine: &mut SimMachine) -> usize {
    let mut kept = 0;
    let mut from = 0;
    let end = machine.list_offset(OFFSETS_TOPIC, 0, -1).unwrap().offset;
    while from < end {
        let outcome = machine.fetch(0, fetch_request(&[(OFFSETS_TOPIC, 0, from)]));
        for batch in tailwater_record::batches(&outcome.partitions[0].records.concat()) {
            let header = batch.unwrap().header;
            from = header.next_offset();
            kept += usize::try_from(header.record_count).unwrap();
        }
    }
    kept
}

/// Starts committing increasing offsets, recording the last one sent and the last one acknowledged.
fn begin_commits(machine: &mut SimMachine, sent: &Rc<Cell<i64>>, acked: &Rc<Cell<i64>>) {
    let sent = sent.clone();
    let acked = acked.clone();
    // The task may be killed with the process.
    let _commits = machine.begin(0, move |broker| async move {
        for _ in 0..30 {
            sent.set(sent.get() + 1);
            let offset = sent.get();
            if let Ok(Reply::Committed(_)) = ask(&broker, "g", commit_all(offset)).await {
                acked.set(offset);
            }
            sleep(Duration::from_millis(700)).await;
        }
    });
}

#[test]
fn committed_offsets_survive_restarts_during_compaction() {
    let settings = [
        ("offsets.topic.num.partitions", "1"),
        ("offsets.topic.segment.bytes", "1048576"),
        ("log.cleaner.min.cleanable.ratio", "0.0"),
        ("log.cleaner.delete.retention.ms", "0"),
    ];
    for seed in 0..8 {
        let mut machine = with_coordinators(seed, 2, &settings);
        machine.create("u", COMMITTED_AT_ONCE, &[]);
        let sent = Rc::new(Cell::new(0));
        let acked = Rc::new(Cell::new(0));
        for round in 0..3 {
            begin_commits(&mut machine, &sent, &acked);
            // Restart during the second cleaner check, or during the compaction that follows it.
            let after = 30_000 + (seed * 3 + round) * 13 % 80;
            machine.sim.run_for(Duration::from_millis(after));
            match (seed + round) % 3 {
                0 => machine.restart_after_power_cut(1 + u16::try_from(round % 2).unwrap()),
                1 => machine.restart_after_kill(2),
                _ => machine.restart_cleanly(1),
            }
            let response = machine.on(
                0,
                |broker| async move { ask(&broker, "g", fetch("g")).await },
            );
            let Ok(Reply::Fetched(Ok(fetched))) = response else {
                panic!("{response:?}")
            };
            let offsets: Vec<i64> = fetched
                .topics
                .iter()
                .flat_map(|(_, o)| o)
                .map(|o| o.offset)
                .collect();
            assert_eq!(offsets.len(), COMMITTED_AT_ONCE as usize);
            assert!(
                offsets
                    .iter()
                    .all(|offset| (acked.get()..=sent.get()).contains(offset)),
                "{offsets:?}"
            );
        }
        let all = acked.get() as usize * COMMITTED_AT_ONCE as usize;
        let kept = kept_of_groups(&mut machine);
        assert!(
            kept < all / 2,
            "not compacted: {kept} of {all} records remain"
        );
    }
}
