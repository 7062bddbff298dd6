//! Tests with more transactional IDs than fit in memory.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use tailwater_shards::mutant::Mutant;
use tailwater_shards::sim::{IoKind, Matching};
use tailwater_shards::{Counter, IoClass, counters, io_stats, random_u64, sleep};

use super::cluster_node::assert_safe_except_with;
use super::harness::*;
use super::transactions::with_retries;
use crate::Broker;
use crate::transaction::{
    AddPartitions, EndRequest, Filters, Partitions, ProducerIdAndEpoch, State, TransactionError,
};

/// The coordinators' memory limit. The cache then holds 20 to 30 IDs.
const LIMIT: u64 = 56_000;
const EIO: i32 = 5;
const NOT_FOUND: TransactionError = TransactionError::TransactionalIdNotFound;
const EXPIRATION: Duration = Duration::from_secs(80);
const SHORT_EXPIRATION: &[(&str, &str)] = &[
    ("transactional.id.expiration.ms", "80000"),
    (
        "transaction.remove.expired.transaction.cleanup.interval.ms",
        "1000",
    ),
];

/// Starts a broker with one shard and two transaction coordinators.
fn machine(seed: u64, snapshot_bytes_min: u64, more: &[(&str, &str)]) -> SimMachine {
    let pairs = [&[("transaction.state.log.num.partitions", "2")], more].concat();
    let mut settings = test_settings(&pairs);
    settings.groups.snapshot_bytes_min = snapshot_bytes_min;
    let mut machine = SimMachine::with_settings(seed, 1, settings);
    machine.create("t", 1, &[]);
    machine.on(0, async |broker| {
        broker.set_coordinator_memory_limit(LIMIT);
        broker.ensure_transaction_coordinators().await.unwrap();
    });
    machine
}

/// Cuts the power, restarts, and checks the memory after the load.
fn restart(machine: &mut SimMachine) {
    machine.restart_after_power_cut(1);
    machine.on(0, async |broker| {
        broker.set_coordinator_memory_limit(LIMIT);
        let runtimes = broker.inner.transactions.all();
        while runtimes.iter().any(|runtime| runtime.is_loading()) {
            sleep(Duration::from_millis(1)).await;
        }
        assert!(broker.coordinator_bytes() < LIMIT);
    });
}

async fn init(broker: &Broker, id: &str) -> ProducerIdAndEpoch {
    let initialized = with_retries(|| broker.init_transactional_id(id.into(), 900_000, None));
    initialized.await.unwrap()
}

async fn open(broker: &Broker, id: &str, producer: ProducerIdAndEpoch) {
    let add = AddPartitions {
        id: id.into(),
        producer_id: producer.id,
        epoch: producer.epoch,
        version: 2,
        partitions: Partitions::from([("t".into(), [0].into())]),
    };
    let added = with_retries(|| broker.add_to_transaction(add.clone()));
    added.await.unwrap();
}

async fn end(
    broker: &Broker,
    id: &str,
    producer: ProducerIdAndEpoch,
    commits: bool,
) -> Result<ProducerIdAndEpoch, TransactionError> {
    let end = EndRequest {
        id: id.into(),
        producer_id: producer.id,
        epoch: producer.epoch,
        version: 2,
        commits,
        new_producer_id: -1,
    };
    with_retries(|| broker.end_transaction(end.clone())).await
}

/// Runs a transaction with a new producer, and returns the producer as it was in the transaction.
async fn transact(broker: &Broker, id: &str, commits: bool) -> ProducerIdAndEpoch {
    let producer = init(broker, id).await;
    open(broker, id, producer).await;
    end(broker, id, producer, commits).await.unwrap();
    producer
}

async fn state(broker: &Broker, id: &str) -> Result<State, TransactionError> {
    let described = with_retries(|| broker.describe_transaction(id.into())).await;
    Ok(described?.state)
}

/// Initializes `count` new IDs, which pushes the other finished IDs out of memory.
async fn flood(broker: &Broker, prefix: &str, count: usize) {
    for first in (0..count).step_by(10) {
        let ids: Vec<_> = (first..first + 10)
            .map(|number| format!("{prefix}-{number}"))
            .collect();
        join_all(ids.iter().map(|id| init(broker, id))).await;
        assert!(broker.coordinator_bytes() < LIMIT);
    }
}

fn is_in_memory(broker: &Broker, id: &str) -> bool {
    let runtimes = broker.inner.transactions.all();
    let mut runtimes = runtimes.iter();
    runtimes.any(|runtime| runtime.inspect(|machine| machine.is_in_memory(id)) == Some(true))
}

fn lookup_reads() -> u64 {
    io_stats().class(IoClass::TailRead).reads
}

#[test]
fn evicted_id_keeps_its_result_and_fences_its_producer() {
    assert_safe_except_with(Mutant::EvictedTransactionalIdForgotten, || {
        machine(1, u64::MAX, &[]).on(0, async |broker| {
            let committed = transact(&broker, "committed", true).await;
            let aborted = transact(&broker, "aborted", false).await;
            let idle = init(&broker, "idle").await;
            let ongoing = init(&broker, "ongoing").await;
            open(&broker, "ongoing", ongoing).await;
            flood(&broker, "new", 200).await;

            assert!(is_in_memory(&broker, "ongoing"));
            end(&broker, "ongoing", ongoing, true).await.unwrap();
            let unknown = end(&broker, "unknown", committed, true).await;
            assert_eq!(unknown, Err(TransactionError::InvalidProducerIdMapping));
            for id in ["committed", "aborted", "idle"] {
                assert!(!is_in_memory(&broker, id));
            }

            let fenced = Err(TransactionError::ProducerFenced);
            end(&broker, "committed", committed, true).await.is_ok()
                && end(&broker, "aborted", aborted, true).await == fenced
                && state(&broker, "committed").await == Ok(State::CompleteCommit)
                && !is_in_memory(&broker, "committed")
                && init(&broker, "idle").await == ProducerIdAndEpoch::new(idle.id, 1)
                && end(&broker, "idle", idle, false).await == fenced
        })
    });
}

#[test]
fn new_ids_rarely_read_the_disk() {
    machine(2, u64::MAX, &[]).on(0, async |broker| {
        flood(&broker, "new", 1_500).await;
        assert!(counters().total(Counter::TransactionalIdsEvicted) > 1_450);
        assert!(lookup_reads() < 75, "{}", lookup_reads());
    });
}

#[test]
fn ids_stay_correct_without_memory_for_filters() {
    machine(3, u64::MAX, &[]).on(0, async |broker| {
        broker.set_coordinator_memory_limit(0);
        for round in 0..2 {
            for number in 0..30 {
                let id = format!("{number:032000}");
                assert_eq!(init(&broker, &id).await.epoch, round);
            }
        }
    });
}

/// The last transaction of each ID, and whether it was committed.
type History = BTreeMap<String, (ProducerIdAndEpoch, bool)>;

/// Runs transactions on random ones of `ids`, and repeats the commit of their previous ones.
async fn use_at_random(broker: &Broker, ids: Vec<String>, mut history: History) -> History {
    for _ in 0..40 {
        let id = &ids[random_u64() as usize % ids.len()];
        let previous = history.get(id).copied();
        if let Some((producer, is_committed)) = previous {
            assert_eq!(end(broker, id, producer, true).await.is_ok(), is_committed);
        }

        let commits = random_u64().is_multiple_of(2);
        let producer = transact(broker, id, commits).await;
        if let Some((previous, _)) = previous {
            let expected = ProducerIdAndEpoch::new(previous.id, previous.epoch + 2);
            assert_eq!(producer, expected, "{id}");
        }
        history.insert(id.clone(), (producer, commits));
    }
    history
}

#[test]
fn reused_ids_survive_evictions_snapshots_and_power_cuts() {
    for (seed, snapshot_bytes_min) in [(4, u64::MAX), (5, 1), (6, 20_000)] {
        let mut machine = machine(seed, snapshot_bytes_min, &[]);
        let mut histories = vec![History::new(); 6];
        for round in 0..4 {
            // Slow writes make evictions overlap with requests and snapshots.
            let writes = Matching::kind(IoKind::Write).on("scratch");
            machine.sim.faults().slow(writes, 10, round * SECOND / 100);
            histories = machine.on(0, async move |broker| {
                let clients = histories.into_iter().enumerate().map(|(client, history)| {
                    let ids = (0..30).map(|number| format!("{client}-{number}"));
                    use_at_random(&broker, ids.collect(), history)
                });
                join_all(clients).await
            });
            restart(&mut machine);
        }

        machine.on(0, async move |broker| {
            let runtime = broker.inner.transactions.find(0).unwrap();
            assert_eq!(runtime.loaded().snapshot > 0, snapshot_bytes_min < u64::MAX);
            for (id, (producer, is_committed)) in histories.into_iter().flatten() {
                let repeated = end(&broker, &id, producer, true).await;
                assert_eq!(repeated.is_ok(), is_committed, "{id}");
            }
        });
    }
}

#[test]
fn listing_has_each_id_once_and_every_open_transaction() {
    machine(7, u64::MAX, &[]).on(0, async |broker| {
        let list = async |filters| {
            let listed = broker.list_transactions(filters).await.unwrap();
            let mut ids: Vec<_> = listed.iter().map(|listed| listed.id.to_string()).collect();
            ids.sort();
            ids
        };
        let in_state = |state| Filters {
            states: vec![state],
            ..Filters::default()
        };

        // The disk has an outdated copy of `reopened`.
        let committed = transact(&broker, "committed", true).await;
        transact(&broker, "reopened", true).await;
        flood(&broker, "new", 60).await;
        assert!(!is_in_memory(&broker, "reopened"));
        let producer = init(&broker, "reopened").await;
        open(&broker, "reopened", producer).await;
        assert_eq!(list(Filters::default()).await.len(), 62);
        assert_eq!(list(in_state(State::CompleteCommit)).await, ["committed"]);
        assert_eq!(list(in_state(State::Ongoing)).await, ["reopened"]);

        // Beyond the limit of a response, only a filter finds a finished ID for certain.
        flood(&broker, "more", 300).await;
        let listed = list(Filters::default()).await;
        assert!((100..150).contains(&listed.len()), "{}", listed.len());
        assert!(listed.iter().any(|id| id == "reopened"));
        let of_producer = Filters {
            producer_ids: Arc::new([committed.id].into()),
            ..Filters::default()
        };
        assert_eq!(list(of_producer).await, ["committed"]);
    });
}

#[test]
fn evicted_ids_expire_unless_they_are_used_again() {
    let mut machine = machine(8, u64::MAX, SHORT_EXPIRATION);
    let committed = machine.on(0, async |broker| {
        let committed = transact(&broker, "committed", true).await;
        flood(&broker, "old", 200).await;
        sleep(EXPIRATION * 3 / 4).await;

        // One ID that is used again is evicted again, and the other stays in memory.
        init(&broker, "old-1").await;
        flood(&broker, "young", 100).await;
        let producer = init(&broker, "old-2").await;
        open(&broker, "old-2", producer).await;
        assert_eq!(state(&broker, "old-3").await, Ok(State::Empty));
        sleep(EXPIRATION / 2).await;
        committed
    });

    // The next process has a long expiration time, so only tombstones can hide the old IDs there.
    for _ in 0..2 {
        machine.on(0, async move |broker| {
            for number in 3..200 {
                let id = format!("old-{number}");
                assert_eq!(state(&broker, &id).await, Err(NOT_FOUND));
            }
            let repeated = end(&broker, "committed", committed, true).await;
            assert_eq!(repeated, Err(TransactionError::InvalidProducerIdMapping));
            assert_eq!(state(&broker, "old-1").await, Ok(State::Empty));
            assert_eq!(state(&broker, "old-2").await, Ok(State::Ongoing));
            assert_eq!(state(&broker, "young-0").await, Ok(State::Empty));
        });
        machine.set_settings(test_settings(&[]));
        restart(&mut machine);
    }
}

#[test]
fn id_that_is_used_and_evicted_during_an_expiry_pass_survives() {
    let mut machine = machine(11, u64::MAX, SHORT_EXPIRATION);
    machine.on(0, async |broker| flood(&broker, "old", 100).await);
    machine.sim.run_for(EXPIRATION / 2);

    // All IDs expire at once, and each coordinator's pass stalls in its first read.
    let reads = Matching::kind(IoKind::Read).on("scratch");
    machine.sim.faults().slow(reads, 2, 8 * SECOND);
    machine.sim.jump_wall_clock(80_000);
    machine.on(0, async |broker| {
        sleep(2 * SECOND).await;
        assert_eq!(init(&broker, "old-1").await.epoch, 1);
        flood(&broker, "young", 60).await;
        assert!(!is_in_memory(&broker, "old-1"));
        assert_eq!(state(&broker, "old-2").await, Ok(State::Empty));
        sleep(8 * SECOND).await;
    });

    machine.set_settings(test_settings(&[]));
    restart(&mut machine);
    machine.on(0, async |broker| {
        assert_eq!(state(&broker, "old-1").await, Ok(State::Empty));
        assert_eq!(state(&broker, "old-2").await, Err(NOT_FOUND));
    });
}

#[test]
fn failed_read_reloads_the_ids_from_the_log() {
    let mut machine = machine(9, u64::MAX, &[]);
    let committed = machine.on(0, async |broker| {
        let committed = transact(&broker, "committed", true).await;
        flood(&broker, "new", 100).await;
        sleep(SECOND).await;
        committed
    });

    let reads = Matching::kind(IoKind::Read).on("scratch");
    machine.sim.faults().fail(reads, 0, EIO);
    machine.on(0, async move |broker| {
        end(&broker, "committed", committed, true).await.unwrap();
        assert_eq!(broker.inner.transactions.load_count(), 3);
    });
}

#[test]
fn new_ids_wait_while_eviction_fails() {
    let mut machine = machine(10, u64::MAX, &[]);
    let known = machine.on(0, async |broker| init(&broker, "known").await);
    let writes = Matching::kind(IoKind::Write).on("scratch");
    machine.sim.faults().fail_all(writes, EIO);

    let flooding = machine.begin(0, async |broker| flood(&broker, "new", 100).await);
    machine.sim.run_for(30 * SECOND);
    assert!(!flooding.is_done());
    machine.on(0, async move |broker| {
        open(&broker, "known", known).await;
        end(&broker, "known", known, true).await.unwrap();
    });

    machine.sim.faults().clear();
    machine.finish(flooding);
}
