//! Tests of the transaction state machine with a simulated clock and log. After every step the
//! invariants must hold, and replaying the log must produce the same snapshot.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tailwater_coordinator::{
    Charges, CoordinatorShard, MemoryBudget, Owner, ProducerIdAndEpoch, Record, ReplyTo,
    StepContext, TopicInfo, Topics,
};
use tailwater_fair_share::Priority;
use uuid::Uuid;

use crate::coordinator::CoordinatorResult;
use crate::metadata::TransactionMetadata;
use crate::records;
use crate::{
    AddPartitions, Added, DEFER_TIMEOUT, DEFERRED_REQUESTS_MAX, EndRequest, Init, Partitions,
    Reply, Request, State, TransactionConfig, TransactionCoordinatorShard, TransactionError,
    TxnMarkerRequest,
};

mod eviction;
mod ownership;
mod timeouts;

struct NoTopics;

impl Topics for NoTopics {
    fn by_name(&self, _: &str) -> Option<TopicInfo> {
        None
    }
    fn name_of(&self, _: Uuid) -> Option<&str> {
        None
    }
    fn version(&self) -> u64 {
        0
    }
}

struct Harness {
    coordinator: TransactionCoordinatorShard,
    log: Vec<Record>,
    now: Duration,
    replies: BTreeMap<u64, Reply>,
    work: Vec<TxnMarkerRequest>,
    request_id: u64,
    ids: i64,
    /// The amount by which the wall clock has been set back, in milliseconds.
    behind_ms: i64,
    /// The sender of the following requests.
    requester: Option<Owner>,
    /// The coordinator's total memory budget.
    budget: u64,
    /// What each principal holds.
    charges: Charges,
}

const MINUTE_MS: i32 = 60_000;

fn config() -> Arc<TransactionConfig> {
    Arc::new(TransactionConfig {
        restarts_timeouts: false,
        timeout_max_ms: 15 * MINUTE_MS,
        expiration_ms: 7 * 24 * 3_600_000,
        expiration_check_ms: 3_600_000,
        batch_bytes_max: 1 << 20,
        snapshot_bytes_min: 1 << 20,
    })
}

fn partitions(numbers: &[i32]) -> Partitions {
    let numbers: BTreeSet<i32> = numbers.iter().copied().collect();
    Partitions::from([(Arc::from("t"), numbers)])
}

impl Harness {
    fn new() -> Self {
        let mut harness = Self {
            coordinator: TransactionCoordinatorShard::new(config()),
            log: Vec::new(),
            now: Duration::from_secs(1),
            replies: BTreeMap::new(),
            work: Vec::new(),
            request_id: 0,
            ids: 100,
            behind_ms: 0,
            requester: None,
            budget: u64::MAX,
            charges: Charges::default(),
        };
        let outcome = harness.coordinator.loaded(&harness.inputs(), &NoTopics);
        harness.take(outcome);
        harness
    }

    fn inputs(&self) -> StepContext {
        StepContext {
            log_end: i64::try_from(self.log.len()).unwrap(),
            leader_epoch: 0,
            now: self.now,
            wall_ms: 1_700_000_000_000 + i64::try_from(self.now.as_millis()).unwrap()
                - self.behind_ms,
            is_clock_trusted: true,
            new_id: Uuid::nil(),
            payer: None,
            memory_budget: MemoryBudget::remaining(self.coordinator.bytes(), self.budget),
            is_disk_full: false,
        }
    }

    fn inputs_paid_by(&self, payer: Option<Owner>) -> StepContext {
        let inputs = self.inputs();
        StepContext {
            memory_budget: inputs
                .memory_budget
                .for_owner(payer.as_ref(), &self.charges),
            payer,
            ..inputs
        }
    }

    fn take(&mut self, outcome: CoordinatorResult) {
        for (principal, bytes) in self.coordinator.take_charges().amounts() {
            self.charges.add(principal, bytes);
        }
        self.log.extend(outcome.records);
        self.work.extend(outcome.work);
        for (to, reply) in outcome.replies {
            assert!(
                self.replies.insert(to.0, reply).is_none(),
                "duplicate reply to one request"
            );
        }
        self.coordinator.check_invariants();
        let rebuilt = self.rebuilt().snapshot_after(None, usize::MAX);
        assert_eq!(rebuilt, self.coordinator.snapshot_after(None, usize::MAX));
    }

    fn rebuilt(&self) -> TransactionCoordinatorShard {
        let mut coordinator = TransactionCoordinatorShard::new(config());
        for record in &self.log {
            coordinator.replay(record, None).unwrap();
        }
        coordinator
    }

    /// Simulates a broker restart.
    fn restart(&mut self) {
        self.now += Duration::from_millis(1);
        self.coordinator = self.rebuilt();
        self.work.clear();
        self.charges = Charges::default();
        let outcome = self.coordinator.loaded(&self.inputs(), &NoTopics);
        self.take(outcome);
    }

    fn send(&mut self, request: Request) -> u64 {
        self.request_id += 1;
        let to = ReplyTo(self.request_id);
        let payer = self.coordinator.payer(&request, self.requester.clone());
        let inputs = self.inputs_paid_by(payer);
        let outcome = self.coordinator.handle(&inputs, &NoTopics, to, request);
        self.take(outcome);
        self.request_id
    }

    fn call(&mut self, request: Request) -> Reply {
        let request_id = self.send(request);
        self.replies
            .remove(&request_id)
            .expect("expected an immediate reply")
    }

    fn init_request(&mut self, expected: Option<ProducerIdAndEpoch>) -> Request {
        self.ids += 1;
        Request::Init(Init {
            id: Arc::from("id"),
            timeout_ms: MINUTE_MS,
            expected,
            new_producer_id: self.ids,
        })
    }

    fn init(
        &mut self,
        expected: Option<ProducerIdAndEpoch>,
    ) -> Result<ProducerIdAndEpoch, TransactionError> {
        let request = self.init_request(expected);
        match self.call(request) {
            Reply::Initialized(result) => result,
            other => panic!("{other:?}"),
        }
    }

    fn add(
        &mut self,
        producer: ProducerIdAndEpoch,
        numbers: &[i32],
    ) -> Result<Added, TransactionError> {
        match self.call(Request::Add(add_request(producer, numbers))) {
            Reply::Added(result) => result,
            other => panic!("{other:?}"),
        }
    }

    fn end(
        &mut self,
        producer: ProducerIdAndEpoch,
        commits: bool,
        version: i16,
    ) -> Result<ProducerIdAndEpoch, TransactionError> {
        let request = self.end_request(producer, commits, version);
        match self.call(request) {
            Reply::Ended(result) => result,
            other => panic!("{other:?}"),
        }
    }

    fn end_request(
        &mut self,
        producer: ProducerIdAndEpoch,
        commits: bool,
        version: i16,
    ) -> Request {
        self.ids += 1;
        Request::End(EndRequest {
            id: Arc::from("id"),
            producer_id: producer.id,
            epoch: producer.epoch,
            version,
            commits,
            new_producer_id: self.ids,
        })
    }

    /// Simulates writing the markers of the latest decision.
    fn write_markers(&mut self) -> TxnMarkerRequest {
        let work = self.work.pop().expect("expected markers to write");
        let inputs = self.inputs_paid_by(self.coordinator.owner(&work.id));
        let outcome = self.coordinator.ended(&inputs, &work.id);
        self.take(outcome);
        work
    }

    fn advance(&mut self, time: Duration) {
        self.now += time;
        let outcome = self.coordinator.tick(&self.inputs(), &NoTopics);
        self.take(outcome);
    }

    fn state(&self) -> State {
        self.coordinator.ids["id"].metadata.state
    }
}

fn add_request(producer: ProducerIdAndEpoch, numbers: &[i32]) -> AddPartitions {
    AddPartitions {
        id: Arc::from("id"),
        producer_id: producer.id,
        epoch: producer.epoch,
        version: 2,
        partitions: partitions(numbers),
    }
}

#[test]
fn end_txn_bumps_epoch_and_defers_next_transaction() {
    let mut harness = Harness::new();
    let producer = harness.init(None).unwrap();
    assert_eq!(producer, ProducerIdAndEpoch::new(101, 0));
    let first = harness.add(producer, &[0, 1]).unwrap();
    let records = harness.log.len();
    assert_eq!(harness.add(producer, &[1]).unwrap(), first);
    assert_eq!(
        harness.log.len(),
        records,
        "adding a partition again must not write a record"
    );
    assert_eq!(
        harness.end(producer, true, 2),
        Ok(ProducerIdAndEpoch::new(101, 1))
    );
    let next = harness.send(Request::Add(add_request(
        ProducerIdAndEpoch::new(101, 1),
        &[2],
    )));
    assert!(
        !harness.replies.contains_key(&next),
        "request must wait for the previous transaction's markers"
    );
    let work = harness.write_markers();
    assert_eq!(
        (
            work.marker.commits,
            work.marker.producer_epoch,
            work.partitions
        ),
        (true, 1, partitions(&[0, 1]))
    );
    let Some(Reply::Added(Ok(added))) = harness.replies.remove(&next) else {
        panic!("deferred request did not resume");
    };
    assert!(added.recorded > first.recorded);
    assert_eq!(
        harness.end(producer, true, 2),
        Err(TransactionError::ProducerFenced)
    );
    assert_eq!(
        harness.end(ProducerIdAndEpoch::new(101, 1), false, 2),
        Ok(ProducerIdAndEpoch::new(101, 2))
    );
    assert!(!harness.write_markers().marker.commits);
    assert_eq!(
        harness.end(ProducerIdAndEpoch::new(101, 1), false, 2),
        Ok(ProducerIdAndEpoch::new(101, 2)),
        "a retried EndTxn must succeed"
    );
    assert_eq!(
        harness.end(ProducerIdAndEpoch::new(101, 2), true, 2),
        Err(TransactionError::InvalidTxnState)
    );
    assert_eq!(
        harness.end(ProducerIdAndEpoch::new(101, 2), false, 2),
        Ok(ProducerIdAndEpoch::new(101, 3)),
        "aborting without an open transaction must bump the epoch"
    );
    assert!(harness.work.is_empty());
}

#[test]
fn older_clients_keep_their_epoch() {
    let mut harness = Harness::new();
    let producer = harness.init(None).unwrap();
    assert_eq!(
        harness.end(producer, true, 0),
        Err(TransactionError::InvalidTxnState)
    );
    harness.add(producer, &[0]).unwrap();
    let verify = Request::Verify(add_request(producer, &[0, 5]));
    let expected = Added {
        missing: partitions(&[5]),
        recorded: 2,
    };
    assert_eq!(harness.call(verify), Reply::Added(Ok(expected)));
    assert_eq!(
        harness.end(producer, true, 0),
        Ok(ProducerIdAndEpoch::new(-1, -1))
    );
    assert_eq!(harness.write_markers().marker.producer_epoch, 0);
    assert_eq!(
        harness.end(producer, true, 0),
        Ok(ProducerIdAndEpoch::new(-1, -1)),
        "a retried EndTxn must succeed"
    );
    assert_eq!(
        harness.end(producer, false, 0),
        Err(TransactionError::InvalidTxnState)
    );
    let Reply::Added(Ok(late)) = harness.call(Request::Verify(add_request(producer, &[0]))) else {
        panic!("verification failed for the current producer");
    };
    assert_eq!(
        late.missing,
        partitions(&[0]),
        "a completed transaction has no partitions"
    );
    harness.add(producer, &[0]).unwrap();
}

#[test]
fn new_producer_aborts_open_transaction_and_fences_previous() {
    let mut harness = Harness::new();
    let first = harness.init(None).unwrap();
    harness.add(first, &[0]).unwrap();
    let request = harness.init_request(None);
    let second = harness.send(request);
    assert!(!harness.replies.contains_key(&second));
    let work = harness.write_markers();
    assert_eq!(
        (work.marker.commits, work.marker.producer_epoch),
        (false, 1)
    );
    assert_eq!(
        harness.replies.remove(&second),
        Some(Reply::Initialized(Ok(ProducerIdAndEpoch::new(101, 2))))
    );
    assert_eq!(
        harness.add(first, &[0]),
        Err(TransactionError::ProducerFenced)
    );
    assert_eq!(
        harness.end(first, true, 2),
        Err(TransactionError::ProducerFenced)
    );
    assert_eq!(
        harness.init(Some(first)),
        Err(TransactionError::ProducerFenced)
    );
    assert_eq!(
        harness.init(Some(ProducerIdAndEpoch::new(101, 2))),
        Ok(ProducerIdAndEpoch::new(101, 3)),
        "recovery must bump the epoch"
    );
    assert_eq!(
        harness.init(Some(ProducerIdAndEpoch::new(101, 2))),
        Ok(ProducerIdAndEpoch::new(101, 3)),
        "a retry must return the same epoch"
    );
    assert_eq!(
        harness.add(ProducerIdAndEpoch::new(7, 0), &[0]),
        Err(TransactionError::InvalidProducerIdMapping)
    );
}

#[test]
fn aborts_transaction_on_timeout() {
    let mut harness = Harness::new();
    let producer = harness.init(None).unwrap();
    harness.add(producer, &[0]).unwrap();
    harness.advance(Duration::from_secs(59));
    assert!(harness.work.is_empty());
    harness.restart();
    harness.advance(Duration::from_secs(1));
    assert!(!harness.write_markers().marker.commits);
    assert_eq!(harness.state(), State::CompleteAbort);
}

#[test]
fn clock_rollback_does_not_extend_transaction_timeout() {
    let mut harness = Harness::new();
    let producer = harness.init(None).unwrap();
    harness.add(producer, &[0]).unwrap();
    harness.behind_ms = 3_600_000;
    harness.restart();
    harness.advance(Duration::from_secs(60));
    assert!(!harness.write_markers().marker.commits);
}

#[test]
fn timeout_during_prepare_commit_is_ignored() {
    let mut harness = Harness::new();
    let producer = harness.init(None).unwrap();
    harness.add(producer, &[0]).unwrap();
    harness.end(producer, true, 2).unwrap();
    harness.advance(Duration::from_secs(61));
    assert_eq!(
        (harness.state(), harness.work.len()),
        (State::PrepareCommit, 1)
    );
    assert!(harness.write_markers().marker.commits);
}

#[test]
fn rewrites_markers_after_restart() {
    let mut harness = Harness::new();
    let producer = harness.init(None).unwrap();
    harness.add(producer, &[0, 3]).unwrap();
    harness.end(producer, true, 2).unwrap();
    let before = harness.work[0].clone();
    harness.restart();
    let rewritten = harness.write_markers();
    assert_eq!(rewritten, before);
    assert_eq!(harness.state(), State::CompleteCommit);
}

#[test]
fn epoch_exhaustion_assigns_new_producer_id() {
    let mut harness = Harness::new();
    let producer = harness.init(None).unwrap();
    let last = i16::MAX - 1;
    harness
        .coordinator
        .ids
        .get_mut("id")
        .unwrap()
        .metadata
        .epoch = last;
    harness
        .add(ProducerIdAndEpoch::new(producer.id, last), &[0])
        .unwrap();
    let next = harness
        .end(ProducerIdAndEpoch::new(producer.id, last), true, 2)
        .unwrap();
    assert!(next.id > producer.id && next.epoch == 0);
    let early = harness.send(Request::Add(add_request(next, &[1])));
    assert_eq!(harness.write_markers().marker.producer_epoch, i16::MAX);
    assert!(matches!(harness.replies[&early], Reply::Added(Ok(_))));
    harness.end(next, false, 2).unwrap();
    harness.write_markers();
    // Exhaust the producer epochs with an abort on timeout, for which the coordinator has no new
    // producer ID available.
    harness
        .coordinator
        .ids
        .get_mut("id")
        .unwrap()
        .metadata
        .epoch = last;
    harness
        .add(ProducerIdAndEpoch::new(next.id, last), &[0])
        .unwrap();
    harness.advance(Duration::from_secs(60));
    assert_eq!(harness.write_markers().marker.producer_epoch, i16::MAX);
    let recovered = harness
        .init(Some(ProducerIdAndEpoch::new(next.id, last)))
        .unwrap();
    assert!(recovered.id > next.id && recovered.epoch == 0);
}

#[test]
fn deferred_requests_are_limited_in_count_and_time() {
    let mut harness = Harness::new();
    let producer = harness.init(None).unwrap();
    harness.add(producer, &[0]).unwrap();
    let epoch = harness.end(producer, true, 2).unwrap().epoch;
    let add = || {
        Request::Add(add_request(
            ProducerIdAndEpoch::new(producer.id, epoch),
            &[1],
        ))
    };
    let deferred: Vec<u64> = (0..DEFERRED_REQUESTS_MAX)
        .map(|_| harness.send(add()))
        .collect();
    let rejected = Reply::Added(Err(TransactionError::ConcurrentTransactions));
    assert_eq!(harness.call(add()), rejected);
    harness.coordinator.cancel(ReplyTo(deferred[0]));
    harness.advance(DEFER_TIMEOUT);
    assert_eq!(harness.replies.len(), DEFERRED_REQUESTS_MAX - 1);
    assert!(harness.replies.values().all(|reply| *reply == rejected));
}

#[test]
fn unused_transactional_id_expires() {
    let mut harness = Harness::new();
    let producer = harness.init(None).unwrap();
    harness.advance(Duration::from_hours(7 * 24 - 1));
    assert!(!harness.coordinator.ids.is_empty());
    harness.advance(Duration::from_hours(1));
    assert!(harness.coordinator.ids.is_empty());
    assert_eq!(
        harness.add(producer, &[0]),
        Err(TransactionError::InvalidProducerIdMapping)
    );
}

#[test]
fn rejects_oversized_transaction_without_side_effects() {
    let mut harness = Harness::new();
    let producer = harness.init(None).unwrap();
    let many: Vec<i32> = (0..30_000).collect();
    assert_eq!(
        harness.add(producer, &many),
        Err(TransactionError::LimitReached)
    );
    assert_eq!(harness.state(), State::Empty);
    assert!(harness.add(producer, &[0]).is_ok());
}

#[test]
fn loads_and_expires_ids_incrementally() {
    let mut coordinator = TransactionCoordinatorShard::new(config());
    for id in 0..2_500 {
        let mut metadata = TransactionMetadata::new(id, MINUTE_MS);
        metadata.updated_ms = 0;
        let record = records::record(&format!("id {id}"), &metadata);
        coordinator.replay(&record, None).unwrap();
    }
    let mut harness = Harness::new();
    let inputs = harness.inputs();
    let steps = (1..).find(|_| !coordinator.prepare(&inputs, &NoTopics));
    assert_eq!(steps, Some(3));
    harness.coordinator = coordinator;
    harness.coordinator.loaded(&inputs, &NoTopics);
    harness.now += Duration::from_hours(1);
    for left in [1_500, 500, 0] {
        let inputs = harness.inputs();
        let outcome = harness.coordinator.tick(&inputs, &NoTopics);
        harness.coordinator.check_invariants();
        assert!(outcome.records.len() <= 1_000);
        assert_eq!(harness.coordinator.ids.len(), left);
        harness.now += Duration::from_millis(1);
    }
}

#[test]
fn rejects_invalid_timeout_and_empty_id() {
    let mut harness = Harness::new();
    for (id, timeout_ms, error) in [
        ("", 1, TransactionError::InvalidRequest),
        ("id", 0, TransactionError::InvalidTransactionTimeout),
        (
            "id",
            15 * MINUTE_MS + 1,
            TransactionError::InvalidTransactionTimeout,
        ),
    ] {
        let init = Init {
            id: Arc::from(id),
            timeout_ms,
            expected: None,
            new_producer_id: 1,
        };
        assert_eq!(
            harness.call(Request::Init(init)),
            Reply::Initialized(Err(error))
        );
    }
}

#[test]
fn transaction_record_round_trips() {
    let mut metadata = TransactionMetadata::new(7, 5);
    for state in [State::Empty, State::Ongoing, State::PrepareAbort] {
        metadata.state = state;
        if state != State::Empty {
            metadata.partitions = partitions(&[0, 9]);
            metadata.previous_id = 6;
            metadata.next_id = 8;
            metadata.version = 2;
        }
        let record = records::record("id", &metadata);
        assert_eq!(records::id_of(&record.key).unwrap().as_deref(), Some("id"));
        let value = record.value.unwrap();
        assert_eq!(records::decode(&value).as_ref(), Ok(&metadata));
        for len in 0..value.len() {
            assert!(records::decode(&value[..len]).is_err(), "{len} bytes");
        }
    }
}

#[test]
fn transaction_record_format_is_stable() {
    let hex = |bytes: &[u8]| {
        bytes
            .iter()
            .map(|byte| format!("{byte:02x}"))
            .collect::<String>()
    };
    let mut metadata = TransactionMetadata::new(7, 5);
    let record = records::record("id", &metadata);
    let empty = hex(&record.value.unwrap());
    metadata.state = State::Ongoing;
    metadata.partitions = partitions(&[0, 9]);
    metadata.epoch = 1;
    metadata.updated_ms = 3;
    metadata.started_ms = 4;
    metadata.previous_id = 6;
    metadata.next_id = 8;
    metadata.version = 2;
    let ongoing = hex(&records::record("id", &metadata).value.unwrap());
    assert_eq!(
        [hex(&record.key), empty, ongoing],
        [
            "000000026964",
            "00010000000000000007ffff000000050000ffffffffffffffffffffffffffffffff00",
            "0001000000000000000700010000000501020274030000000000000009000000000000000003000000000000000403000800000000000000060108000000000000000802020002"
        ]
    );
}
