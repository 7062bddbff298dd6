//! Tests of transactions across shards, one for each known failure mode.

use super::compacting::set;
use super::groups::{ask, commit, fetch};
use super::harness::*;
use crate::BrokerError;
use crate::offsets::{DeleteRecords, OffsetQuery};
use crate::produce::{ProduceRejection, Produced};
use crate::transaction::{
    EndRequest, ProducerIdAndEpoch, ProducerTransaction, State, TransactionError,
};
use bytes::Bytes;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tailwater_group::{CommitTransaction, GroupError, OffsetSelection, Reply, Request, TopicRef};
use tailwater_metadata::{MetadataError, error_code as code};
use tailwater_partition::Isolation;
use tailwater_record::{BatchBuilder, NewRecord, TxnMarker};
use tailwater_shards::sleep;

const SETTINGS: &[(&str, &str)] = &[
    ("transaction.state.log.num.partitions", "4"),
    ("offsets.topic.num.partitions", "4"),
];

/// A producer that uses `transaction.version` 2.
pub(super) struct Producer {
    id: Arc<str>,
    pub(super) given: ProducerIdAndEpoch,
    /// The next sequence of each partition of `t`.
    sequences: BTreeMap<i32, i32>,
}

/// Retries a request while the coordinator is loading or unavailable.
pub(super) async fn with_retries<T, F>(mut ask: impl FnMut() -> F) -> Result<T, TransactionError>
where
    F: Future<Output = Result<T, TransactionError>>,
{
    loop {
        match ask().await {
            Err(
                TransactionError::CoordinatorLoadInProgress
                | TransactionError::CoordinatorNotAvailable
                | TransactionError::NotCoordinator,
            ) => sleep(Duration::from_millis(1)).await,
            response => return response,
        }
    }
}

impl Producer {
    pub(super) fn new(machine: &mut SimMachine, id: &str) -> Producer {
        Self::with_timeout(machine, id, 60_000)
    }

    fn with_timeout(machine: &mut SimMachine, id: &str, timeout_ms: i32) -> Producer {
        let own: Arc<str> = id.into();
        let given = machine.on(0, move |broker| async move {
            broker.ensure_transaction_coordinators().await.unwrap();
            broker.ensure_group_coordinators().await.unwrap();
            with_retries(|| broker.init_transactional_id(own.clone(), timeout_ms, None)).await
        });
        Producer {
            id: id.into(),
            given: given.unwrap(),
            sequences: BTreeMap::new(),
        }
    }

    fn transaction(&self) -> ProducerTransaction {
        ProducerTransaction {
            id: self.id.clone(),
            adds: true,
            can_abort: true,
        }
    }

    pub(super) fn begin_produce(
        &mut self,
        machine: &mut SimMachine,
        partition: i32,
        value: &str,
    ) -> Call<Result<Produced, Box<ProduceRejection>>> {
        let sequence = self.sequences.entry(partition).or_default();
        let ProducerIdAndEpoch { id, epoch } = self.given;
        let batch = builder(&[value]).producer(id, epoch, *sequence);
        let batch = batch.transactional(true).build();
        *sequence += 1;
        let transaction = self.transaction();
        machine.begin(0, move |broker| async move {
            let topic = broker.image().resolve_name("t");
            let mut request = produce_request(topic, -1, vec![(partition, batch)]);
            request.params.transaction = Some(transaction);
            request.send(&broker).await.remove(0)
        })
    }

    pub(super) fn produce(&mut self, machine: &mut SimMachine, partition: i32, value: &str) -> i64 {
        let call = self.begin_produce(machine, partition, value);
        machine.finish(call).unwrap().base_offset
    }

    pub(super) fn begin_end(
        &self,
        machine: &mut SimMachine,
        commits: bool,
    ) -> Call<Result<ProducerIdAndEpoch, TransactionError>> {
        let end = EndRequest {
            id: self.id.clone(),
            producer_id: self.given.id,
            epoch: self.given.epoch,
            version: 2,
            commits,
            new_producer_id: -1,
        };
        machine.begin(1, move |broker| async move {
            with_retries(|| broker.end_transaction(end.clone())).await
        })
    }

    pub(super) fn end(&mut self, machine: &mut SimMachine, commits: bool) {
        let call = self.begin_end(machine, commits);
        self.given = machine.finish(call).unwrap();
        self.sequences.clear();
    }

    pub(super) fn state(&self, machine: &mut SimMachine) -> State {
        let id = self.id.clone();
        let described = machine.on(0, move |broker| async move {
            let described = with_retries(async || broker.describe_transaction(id.clone()).await);
            described.await
        });
        described.unwrap().state
    }
}

/// Returns the values that a `read_committed` consumer reads from a partition, and its last stable
/// offset.
pub(super) fn committed(machine: &mut SimMachine, partition: i32) -> (Vec<String>, i64) {
    let mut values = Vec::new();
    let mut from = machine.list_offset("t", partition, -2).unwrap().offset;
    loop {
        let mut request = fetch_request(&[("t", partition, from)]);
        request.isolation = Isolation::ReadCommitted;
        let outcome = machine.fetch(1, request);
        let fetched = &outcome.partitions[0];
        assert_eq!(fetched.error, None);
        let bytes = Bytes::from(fetched.records.concat());
        if bytes.is_empty() {
            return (values, fetched.last_stable_offset);
        }
        let mut aborted = fetched.aborted.clone();
        aborted.sort_by_key(|one| one.first_offset);
        for batch in tailwater_record::batches(&bytes) {
            let batch = batch.unwrap();
            let header = batch.header;
            from = header.next_offset();
            let producer = header.producer_id;
            let is_aborted = aborted.iter().any(|one| {
                one.producer_id == producer
                    && (one.first_offset..=one.last_offset).contains(&header.base_offset)
            });
            if !header.attributes.is_control() && !is_aborted {
                values.extend(values_of(&[bytes.slice(batch.range)]));
            }
        }
    }
}

pub(super) fn machine(seed: u64) -> SimMachine {
    let mut machine = SimMachine::with(seed, 2, SETTINGS);
    machine.create("t", 4, &[]);
    machine
}

#[test]
fn read_committed_skips_aborted_records() {
    let mut machine = machine(1);
    let mut producer = Producer::new(&mut machine, "a");
    for round in 0..4 {
        let commits = round % 2 == 0;
        for partition in 0..4 {
            producer.produce(&mut machine, partition, &format!("{round}-{partition}"));
        }
        // The records are not visible before the transaction ends.
        assert_eq!(committed(&mut machine, 0).1, round * 2);
        producer.end(&mut machine, commits);
        machine.sim.run_for(Duration::from_millis(100));
        for partition in 0..4 {
            let (values, stable) = committed(&mut machine, partition);
            let expected: Vec<_> = (0..=round)
                .step_by(2)
                .map(|round| format!("{round}-{partition}"))
                .collect();
            assert_eq!((values, stable), (expected, (round + 1) * 2));
        }
    }
}

#[test]
fn produce_after_transaction_end_is_rejected() {
    let mut machine = machine(2);
    let mut producer = Producer::new(&mut machine, "a");
    producer.produce(&mut machine, 0, "x");
    let before = producer.given;
    producer.end(&mut machine, true);
    machine.sim.run_for(Duration::from_millis(100));
    let after = std::mem::replace(&mut producer.given, before);
    producer.sequences.insert(0, 1);
    let late = producer.begin_produce(&mut machine, 0, "late");
    let rejection = machine.finish(late).unwrap_err();
    assert_eq!(rejection.error.code(), code::INVALID_PRODUCER_EPOCH);
    assert_eq!(committed(&mut machine, 0), (vec!["x".into()], 2));
    producer.given = after;
    producer.sequences.clear();
    producer.produce(&mut machine, 0, "y");
    producer.end(&mut machine, true);
    machine.sim.run_for(Duration::from_millis(100));
    assert_eq!(committed(&mut machine, 0).0, ["x", "y"]);
}

#[test]
fn markers_repeated_after_a_restart_change_nothing() {
    let mut machine = machine(4);
    let mut producer = Producer::new(&mut machine, "a");
    producer.produce(&mut machine, 0, "x");
    let ProducerIdAndEpoch {
        id: producer_id,
        epoch,
    } = producer.given;
    producer.end(&mut machine, true);
    machine.sim.run_for(Duration::from_millis(100));
    machine.restart_after_kill(2);
    let producers = machine.on(0, |broker| async move {
        let topic = broker.image().resolve_name("t");
        let budget = crate::ResponseBudget::new(1 << 20);
        broker.producers(vec![(topic, 0)], &budget).await.remove(0)
    });
    let known = producers.unwrap().remove(0);
    assert_eq!((known.producer_id, known.epoch), (producer_id, epoch + 1));
    assert_eq!(known.open_from, -1);
    let end = |commits| TxnMarker {
        producer_id,
        producer_epoch: epoch + 1,
        commits,
        coordinator_epoch: known.coordinator_epoch,
        transaction_version: 2,
        decision_end: 0,
    };
    for commits in [true, false, true] {
        let end = end(commits);
        let written = machine.on(1, move |broker| async move {
            broker
                .write_txn_marker(
                    end,
                    &["t", "nowhere"].map(|topic| tailwater_codec::TopicPartition::new(topic, 0)),
                )
                .await
        });
        assert_eq!(
            written,
            [
                Ok(()),
                Err(BrokerError::Metadata(
                    MetadataError::UnknownTopicOrPartition
                ))
            ]
        );
        assert_eq!(committed(&mut machine, 0).0, ["x"]);
    }
    // The producer can continue, once its coordinator has loaded.
    assert_eq!(producer.state(&mut machine), State::CompleteCommit);
    producer.produce(&mut machine, 0, "y");
    producer.end(&mut machine, true);
    machine.sim.run_for(Duration::from_millis(100));
    assert_eq!(committed(&mut machine, 0).0, ["x", "y"]);
}

#[test]
fn timed_out_transaction_is_aborted() {
    let mut machine = machine(5);
    let mut dead = Producer::with_timeout(&mut machine, "a", 2_000);
    let mut other = Producer::new(&mut machine, "b");
    dead.produce(&mut machine, 0, "never");
    other.produce(&mut machine, 0, "x");
    other.end(&mut machine, true);
    assert_eq!(committed(&mut machine, 0), (vec![], 0));
    machine.sim.run_for(Duration::from_secs(3));
    assert_eq!(committed(&mut machine, 0), (vec!["x".into()], 4));
    assert_eq!(dead.state(&mut machine), State::CompleteAbort);
    let late = dead.begin_end(&mut machine, true);
    assert_eq!(machine.finish(late), Err(TransactionError::ProducerFenced));

    // Records and offsets are fenced too, whether or not the transaction had their partition.
    for partition in [0, 1] {
        let late = dead.begin_produce(&mut machine, partition, "late");
        let rejection = machine.finish(late).unwrap_err();
        assert_eq!(rejection.error.code(), code::INVALID_PRODUCER_EPOCH);
    }
    let late = commit_offset(&mut machine, &dead, 1);
    assert_eq!(late.unwrap_err().code(), code::INVALID_PRODUCER_EPOCH);
}

#[test]
fn new_producer_fences_previous_with_same_id() {
    let mut machine = machine(6);
    let mut first = Producer::new(&mut machine, "a");
    first.produce(&mut machine, 0, "first");
    let mut second = Producer::new(&mut machine, "a");
    second.produce(&mut machine, 0, "second");
    let late = first.begin_produce(&mut machine, 1, "late");
    let rejection = machine.finish(late).unwrap_err();
    assert_eq!(rejection.error.code(), code::INVALID_PRODUCER_EPOCH);
    let late = first.begin_end(&mut machine, true);
    assert_eq!(machine.finish(late), Err(TransactionError::ProducerFenced));
    second.end(&mut machine, true);
    machine.sim.run_for(Duration::from_millis(100));
    assert_eq!(committed(&mut machine, 0).0, ["second"]);
    assert_eq!(committed(&mut machine, 1), (vec![], 0));
}

/// Produces a large transactional record, so that minimum-size segments roll quickly.
fn push(machine: &mut SimMachine, producer: &mut Producer, key: &str, value: &str) {
    let sequence = producer.sequences.entry(0).or_default();
    let ProducerIdAndEpoch { id, epoch } = producer.given;
    let value = format!("{value:0>60000}");
    let mut batch = BatchBuilder::new();
    batch.push(NewRecord {
        timestamp: 1000,
        key: Some(key.as_bytes()),
        value: Some(value.as_bytes()),
        headers: &[],
    });
    let batch = batch
        .producer(id, epoch, *sequence)
        .transactional(true)
        .build();
    *sequence += 1;
    let transaction = producer.transaction();
    let outcome = machine.on(0, move |broker| async move {
        let topic = broker.image().resolve_name("t");
        let mut request = produce_request(topic, -1, vec![(0, batch)]);
        request.params.transaction = Some(transaction);
        request.send(&broker).await.remove(0)
    });
    outcome.unwrap();
}

/// Returns the numeric values that a `read_committed` consumer reads.
fn numbers(machine: &mut SimMachine) -> Vec<u32> {
    let values = committed(machine, 0).0.into_iter();
    values.map(|value| value.parse().unwrap()).collect()
}

#[test]
fn aborted_records_stay_hidden_across_roll_restart_trim_and_compaction() {
    let mut machine = SimMachine::with(7, 2, SETTINGS);
    machine.create("t", 1, &[("segment.bytes", "1048576")]);
    let mut good = Producer::new(&mut machine, "good");
    let mut bad = Producer::new(&mut machine, "bad");
    // Each aborted transaction spans two or three segments.
    for round in 0_u32..4 {
        for number in 0..20 {
            push(&mut machine, &mut bad, &format!("bad{number}"), "666");
            let value = (round * 20 + number).to_string();
            push(&mut machine, &mut good, &format!("good{number}"), &value);
        }
        good.end(&mut machine, true);
        bad.end(&mut machine, false);
        machine.sim.run_for(Duration::from_secs(1));
    }
    let all: Vec<u32> = (0..80).collect();
    assert_eq!(numbers(&mut machine), all);
    machine.restart_after_power_cut(3);
    assert_eq!(numbers(&mut machine), all);
    machine.restart_cleanly(2);
    assert_eq!(numbers(&mut machine), all);

    // Move the log start offset into the middle of an aborted transaction.
    let deleted = machine.on(0, |broker| async move {
        let topic = broker.image().resolve_name("t");
        let part = DeleteRecords {
            topic,
            partition: 0,
            offset: 21,
        };
        broker.delete_records(vec![part], SECOND).await
    });
    deleted[0].as_ref().unwrap();
    assert_eq!(numbers(&mut machine), all[10..]);

    set(
        &mut machine,
        &[
            ("cleanup.policy", "compact"),
            ("min.cleanable.dirty.ratio", "0.01"),
        ],
    );
    machine.sim.run_for(Duration::from_secs(120));
    let left = numbers(&mut machine);
    assert!(left.len() < 70, "something was compacted: {left:?}");
    assert_eq!(left[left.len() - 20..], all[60..], "the last of each key");
    machine.restart_after_power_cut(2);
    assert_eq!(numbers(&mut machine), left);
}

/// Aborted transactions are indexed per segment, so a fetch reads only the indexes that it needs.
#[test]
fn fetch_reads_only_overlapping_aborted_transactions() {
    let mut machine = SimMachine::with(12, 2, SETTINGS);
    machine.create("t", 1, &[("segment.ms", "1")]);
    let mut producer = Producer::new(&mut machine, "a");
    for _ in 0..60 {
        producer.produce(&mut machine, 0, "x");
        producer.end(&mut machine, false);
        machine.sim.run_for(Duration::from_millis(10));
    }
    machine.restart_cleanly(2);
    machine.sim.run_for(Duration::from_secs(1));
    let mut request = fetch_request(&[("t", 0, 0)]);
    request.isolation = Isolation::ReadCommitted;
    request.partitions[0].max_bytes = 1;
    let before = machine.sim.io_counts().reads;
    let outcome = machine.fetch(0, request);
    let reads = machine.sim.io_counts().reads - before;
    assert_eq!(outcome.partitions[0].aborted.len(), 1);
    assert!((1..10).contains(&reads), "{reads} reads for one batch");
}

#[test]
fn committed_transaction_is_durable_with_write_caching() {
    for seed in 0..20 {
        let mut machine = SimMachine::with(200 + seed, 2, SETTINGS);
        machine.create("t", 4, &[("write.caching", "true"), ("flush.ms", "60000")]);
        let mut producer = Producer::new(&mut machine, "a");
        for partition in 0..4 {
            producer.produce(&mut machine, partition, "x");
        }
        producer.end(&mut machine, true);
        // Once the coordinator has recorded CompleteCommit, it never resends the markers.
        while seed % 2 == 1 && producer.state(&mut machine) != State::CompleteCommit {
            machine.sim.run_for(Duration::from_millis(1));
        }
        machine.restart_after_power_cut(2);
        machine.sim.run_for(Duration::from_secs(1));
        for partition in 0..4 {
            assert_eq!(
                committed(&mut machine, partition).0,
                ["x"],
                "partition {partition}"
            );
        }
    }
}

#[test]
fn acknowledged_transactional_record_is_durable_with_write_caching() {
    for seed in 0..10 {
        let mut machine = SimMachine::with(300 + seed, 2, SETTINGS);
        machine.create("t", 4, &[("write.caching", "true"), ("flush.ms", "60000")]);
        let mut producer = Producer::new(&mut machine, "a");
        producer.produce(&mut machine, 0, "x");
        machine.restart_after_power_cut(2);
        set(&mut machine, &[("write.caching", "false")]);
        producer.end(&mut machine, true);
        machine.sim.run_for(Duration::from_millis(100));
        assert_eq!(committed(&mut machine, 0).0, ["x"]);
    }
}

/// Fetches the offset of group `g` with `require_stable`.
pub(super) fn group_offset(machine: &mut SimMachine) -> Result<i64, GroupError> {
    machine.on(1, |broker| async move {
        let Request::Fetch(mut wanted) = fetch("g") else {
            unreachable!()
        };
        wanted.wanted = OffsetSelection::Of(vec![(TopicRef::Name("t".into()), vec![0])]);
        let response = ask(&broker, "g", Request::Fetch(wanted)).await?;
        let Reply::Fetched(fetched) = response else {
            panic!("{response:?}")
        };
        let offset = fetched?.topics.remove(0).1.remove(0);
        offset.error.map_or(Ok(offset.offset), Err)
    })
}

pub(super) fn commit_offset(
    machine: &mut SimMachine,
    producer: &Producer,
    offset: i64,
) -> Result<Vec<Result<(), GroupError>>, BrokerError> {
    let transaction = producer.transaction();
    let given = producer.given;
    machine.on(0, move |broker| async move {
        let Request::Commit(commit) = commit("g", -1, "", offset) else {
            unreachable!()
        };
        loop {
            let committed = broker
                .commit_offsets_in_transaction(&transaction, given, commit.clone())
                .await;
            match &committed {
                Ok(results) if results[0] == Err(GroupError::CoordinatorLoadInProgress) => {
                    sleep(Duration::from_millis(1)).await;
                }
                Err(BrokerError::NotVerified(TransactionError::CoordinatorLoadInProgress)) => {
                    sleep(Duration::from_millis(1)).await;
                }
                _ => return committed,
            }
        }
    })
}

#[test]
fn transactional_offsets_apply_only_on_commit() {
    let mut machine = machine(8);
    let mut producer = Producer::new(&mut machine, "a");
    for (offset, commits, expected) in [(5, true, 5), (9, false, 5), (7, true, 7)] {
        assert_eq!(
            commit_offset(&mut machine, &producer, offset),
            Ok(vec![Ok(())])
        );
        assert_eq!(
            group_offset(&mut machine),
            Err(GroupError::UnstableOffsetCommit)
        );
        producer.end(&mut machine, commits);
        machine.sim.run_for(Duration::from_millis(100));
        assert_eq!(group_offset(&mut machine), Ok(expected));
        machine.restart_after_power_cut(2);
        assert_eq!(group_offset(&mut machine), Ok(expected));
    }
}

#[test]
fn offsets_after_transaction_end_are_rejected() {
    let mut machine = machine(9);
    let mut producer = Producer::new(&mut machine, "a");
    let first = Producer {
        id: producer.id.clone(),
        given: producer.given,
        sequences: BTreeMap::new(),
    };
    commit_offset(&mut machine, &producer, 5).unwrap();
    producer.end(&mut machine, true);
    machine.sim.run_for(Duration::from_millis(100));
    let late = commit_offset(&mut machine, &first, 6);
    assert_eq!(late, Err(BrokerError::FencedByCoordinator));
    assert_eq!(group_offset(&mut machine), Ok(5));
}

#[test]
fn offsets_that_are_overtaken_by_the_timeout_are_fenced() {
    let mut machine = machine(9);
    let producer = Producer::with_timeout(&mut machine, "a", 2_000);
    commit_offset(&mut machine, &producer, 5).unwrap();
    let verified = CommitTransaction {
        producer_id: producer.given.id,
        epoch: producer.given.epoch,
        verified_ns: machine.sim.now().as_nanos(),
        coordinator_epoch: i32::MAX,
    };
    machine.sim.run_for(Duration::from_secs(3));

    let mut late = commit("g", -1, "", 6);
    if let Request::Commit(commit) = &mut late {
        commit.transaction = Some(verified);
    }
    let reply = machine.on(0, async |broker| ask(&broker, "g", late).await);
    let Ok(Reply::Committed(results)) = reply else {
        panic!("{reply:?}");
    };
    let error = results[0].as_ref().unwrap_err();
    assert_eq!(error.code(), code::INVALID_PRODUCER_EPOCH);
}

#[test]
fn transaction_completes_after_topic_deletion() {
    let mut machine = machine(10);
    machine.create("gone", 1, &[]);
    let mut producer = Producer::new(&mut machine, "a");
    producer.produce(&mut machine, 0, "x");
    let transaction = producer.transaction();
    let ProducerIdAndEpoch { id, epoch } = producer.given;
    let joined = machine.on(0, move |broker| async move {
        let topic = broker.image().resolve_name("gone");
        let batch = builder(&["x"]).producer(id, epoch, 0).transactional(true);
        let mut request = produce_request(topic, -1, vec![(0, batch.build())]);
        request.params.transaction = Some(transaction);
        request.send(&broker).await.remove(0)
    });
    joined.unwrap();
    machine.delete("gone").unwrap();
    producer.end(&mut machine, true);
    machine.sim.run_for(Duration::from_millis(100));
    assert_eq!(producer.state(&mut machine), State::CompleteCommit);
    assert_eq!(committed(&mut machine, 0), (vec!["x".into()], 2));
}

#[test]
fn max_timestamp_is_hidden_from_read_committed_until_stable() {
    let mut machine = machine(11);
    machine.produce(0, "t", 0, -1, batch(&["x"])).unwrap();
    let mut open = Producer::new(&mut machine, "a");
    open.produce(&mut machine, 0, "open");
    let mut other = Producer::new(&mut machine, "b");
    other.produce(&mut machine, 0, "y");
    other.end(&mut machine, true);
    machine.sim.run_for(Duration::from_millis(100));
    let largest = |machine: &mut SimMachine, isolation| {
        let found = machine.on(0, move |broker| async move {
            let query = OffsetQuery {
                topic: broker.image().resolve_name("t"),
                partition: 0,
                current_leader_epoch: -1,
                timestamp: -3,
            };
            broker.list_offsets(isolation, vec![query]).await.remove(0)
        });
        found.unwrap().offset
    };
    // The marker at offset 3 has the current time as its timestamp; all records are older.
    assert_eq!(largest(&mut machine, Isolation::ReadUncommitted), 3);
    assert_eq!(largest(&mut machine, Isolation::ReadCommitted), -1);
    open.end(&mut machine, true);
    machine.sim.run_for(Duration::from_millis(100));
    assert_eq!(largest(&mut machine, Isolation::ReadCommitted), 4);
}

#[test]
fn full_partition_takes_only_retries_and_the_markers_of_its_records() {
    let mut machine = machine(40);
    let mut open = Producer::new(&mut machine, "open");
    let mut late = Producer::new(&mut machine, "late");
    let large = "x".repeat(900_000);
    for _ in 0..5 {
        open.produce(&mut machine, 0, &large);
    }
    set(&mut machine, &[("max.partition.bytes", "1000")]);
    open.sequences.insert(0, 4);
    assert_eq!(open.produce(&mut machine, 0, &large), 4);
    let call = late.begin_produce(&mut machine, 0, "rejected");
    let rejection = machine.finish(call).unwrap_err();
    assert_eq!(rejection.error.code(), code::POLICY_VIOLATION);
    late.end(&mut machine, false);
    open.end(&mut machine, true);
    machine.sim.run_for(Duration::from_millis(100));
    let (values, end) = committed(&mut machine, 0);
    assert_eq!((values.len(), end), (5, 6));
    set(&mut machine, &[("max.partition.bytes", "-1")]);
    assert_eq!(late.produce(&mut machine, 0, "accepted"), 6);
}
