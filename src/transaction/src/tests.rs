//! Tests of the transaction state machine with a simulated clock and log. After every step the invariants must hold,
//! and replaying the log must produce the same snapshot.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tailwater_coordinator::{Machine, Moment, Record, ReplyTo, Room, TopicInfo, Topics};
use uuid::Uuid;

use crate::coordinator::Outcome;
use crate::metadata::Metadata;
use crate::records;
use crate::{
    AddPartitions, Added, EndRequest, EndTransaction, HELD_MAX, HOLD_MAX, Init, Partitions, Reply,
    Request, State, TransactionConfig, TransactionError, Transactions,
};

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

struct Rig {
    machine: Transactions,
    log: Vec<Record>,
    now: Duration,
    replies: BTreeMap<u64, Reply>,
    work: Vec<EndTransaction>,
    asked: u64,
    ids: i64,
    /// The amount by which the wall clock has been set back, in milliseconds.
    behind_ms: i64,
}

const MINUTE_MS: i32 = 60_000;

fn config() -> Arc<TransactionConfig> {
    Arc::new(TransactionConfig {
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

impl Rig {
    fn new() -> Self {
        let mut rig = Self {
            machine: Transactions::new(config()),
            log: Vec::new(),
            now: Duration::from_secs(1),
            replies: BTreeMap::new(),
            work: Vec::new(),
            asked: 0,
            ids: 100,
            behind_ms: 0,
        };
        let outcome = rig.machine.loaded(&rig.moment(), &NoTopics);
        rig.take(outcome);
        rig
    }

    fn moment(&self) -> Moment {
        Moment {
            log_end: i64::try_from(self.log.len()).unwrap(),
            now: self.now,
            wall_ms: 1_700_000_000_000 + i64::try_from(self.now.as_millis()).unwrap()
                - self.behind_ms,
            fresh: Uuid::nil(),
            room: Room::UNBOUNDED,
            is_full: false,
        }
    }

    fn take(&mut self, outcome: Outcome) {
        self.log.extend(outcome.records);
        self.work.extend(outcome.work);
        for (to, reply) in outcome.replies {
            assert!(self.replies.insert(to.0, reply).is_none(), "duplicate reply to one request");
        }
        self.machine.check_invariants();
        let rebuilt = self.rebuilt().snapshot_after(None, usize::MAX);
        assert_eq!(rebuilt, self.machine.snapshot_after(None, usize::MAX));
    }

    fn rebuilt(&self) -> Transactions {
        let mut machine = Transactions::new(config());
        for record in &self.log {
            machine.replay(record, None).unwrap();
        }
        machine
    }

    /// Simulates a broker restart.
    fn restart(&mut self) {
        self.now += Duration::from_millis(1);
        self.machine = self.rebuilt();
        self.work.clear();
        let outcome = self.machine.loaded(&self.moment(), &NoTopics);
        self.take(outcome);
    }

    fn ask(&mut self, request: Request) -> u64 {
        self.asked += 1;
        let to = ReplyTo(self.asked);
        let outcome = self.machine.handle(&self.moment(), &NoTopics, to, request);
        self.take(outcome);
        self.asked
    }

    fn answered(&mut self, request: Request) -> Reply {
        let asked = self.ask(request);
        self.replies.remove(&asked).expect("expected an immediate reply")
    }

    fn init_request(&mut self, expected: Option<(i64, i16)>) -> Request {
        self.ids += 1;
        Request::Init(Init {
            id: Arc::from("id"),
            timeout_ms: MINUTE_MS,
            expected,
            fresh: self.ids,
        })
    }

    fn init(&mut self, expected: Option<(i64, i16)>) -> Result<(i64, i16), TransactionError> {
        let request = self.init_request(expected);
        match self.answered(request) {
            Reply::Initialised(result) => result,
            other => panic!("{other:?}"),
        }
    }

    fn add(&mut self, producer: (i64, i16), numbers: &[i32]) -> Result<Added, TransactionError> {
        match self.answered(Request::Add(adding(producer, numbers))) {
            Reply::Added(result) => result,
            other => panic!("{other:?}"),
        }
    }

    fn end(
        &mut self,
        producer: (i64, i16),
        commits: bool,
        version: i16,
    ) -> Result<(i64, i16), TransactionError> {
        let request = self.ending(producer, commits, version);
        match self.answered(request) {
            Reply::Ended(result) => result,
            other => panic!("{other:?}"),
        }
    }

    fn ending(&mut self, producer: (i64, i16), commits: bool, version: i16) -> Request {
        self.ids += 1;
        Request::End(EndRequest {
            id: Arc::from("id"),
            producer_id: producer.0,
            epoch: producer.1,
            version,
            commits,
            fresh: self.ids,
        })
    }

    /// Simulates writing the markers of the latest decision.
    fn carry_out(&mut self) -> EndTransaction {
        let work = self.work.pop().expect("expected markers to write");
        let moment = self.moment();
        let outcome = self.machine.ended(&moment, &work.id, work.token);
        self.take(outcome);
        work
    }

    fn pass(&mut self, time: Duration) {
        self.now += time;
        let outcome = self.machine.tick(&self.moment(), &NoTopics);
        self.take(outcome);
    }

    fn state(&self) -> State {
        self.machine.ids["id"].metadata.state
    }
}

fn adding(producer: (i64, i16), numbers: &[i32]) -> AddPartitions {
    AddPartitions {
        id: Arc::from("id"),
        producer_id: producer.0,
        epoch: producer.1,
        version: 2,
        partitions: partitions(numbers),
    }
}

#[test]
fn the_epoch_rises_with_each_end_and_the_next_transaction_waits_for_it() {
    let mut rig = Rig::new();
    let producer = rig.init(None).unwrap();
    assert_eq!(producer, (101, 0));
    let first = rig.add(producer, &[0, 1]).unwrap().token;
    let records = rig.log.len();
    assert_eq!(rig.add(producer, &[1]).unwrap().token, first);
    assert_eq!(rig.log.len(), records, "adding a partition again must not write a record");
    assert_eq!(rig.end(producer, true, 2), Ok((101, 1)));
    let next = rig.ask(Request::Add(adding((101, 1), &[2])));
    assert!(
        !rig.replies.contains_key(&next),
        "request must wait for the previous transaction's markers"
    );
    let work = rig.carry_out();
    assert_eq!(
        (work.commits, work.epoch, work.partitions),
        (true, 1, partitions(&[0, 1]))
    );
    let Some(Reply::Added(Ok(added))) = rig.replies.remove(&next) else {
        panic!("deferred request did not resume");
    };
    assert!(added.token > first);
    assert_eq!(
        rig.end(producer, true, 2),
        Err(TransactionError::ProducerFenced)
    );
    assert_eq!(rig.end((101, 1), false, 2), Ok((101, 2)));
    assert!(!rig.carry_out().commits);
    assert_eq!(
        rig.end((101, 1), false, 2),
        Ok((101, 2)),
        "a retried EndTxn must succeed"
    );
    assert_eq!(
        rig.end((101, 2), true, 2),
        Err(TransactionError::InvalidTxnState)
    );
    assert_eq!(
        rig.end((101, 2), false, 2),
        Ok((101, 3)),
        "aborting without an open transaction must bump the epoch"
    );
    assert!(rig.work.is_empty());
}

#[test]
fn clients_of_old_keep_their_epoch() {
    let mut rig = Rig::new();
    let producer = rig.init(None).unwrap();
    assert_eq!(
        rig.end(producer, true, 0),
        Err(TransactionError::InvalidTxnState)
    );
    let first = rig.add(producer, &[0]).unwrap().token;
    let verify = Request::Verify(adding(producer, &[0, 5]));
    let expected = Added {
        token: first,
        missing: partitions(&[5]),
        recorded: 2,
    };
    assert_eq!(rig.answered(verify), Reply::Added(Ok(expected)));
    assert_eq!(rig.end(producer, true, 0), Ok((-1, -1)));
    assert_eq!(rig.carry_out().epoch, 0);
    assert_eq!(
        rig.end(producer, true, 0),
        Ok((-1, -1)),
        "a retried EndTxn must succeed"
    );
    assert_eq!(
        rig.end(producer, false, 0),
        Err(TransactionError::InvalidTxnState)
    );
    let Reply::Added(Ok(late)) = rig.answered(Request::Verify(adding(producer, &[0]))) else {
        panic!("verification failed for the current producer");
    };
    assert_eq!(late.missing, partitions(&[0]), "a completed transaction has no partitions");
    assert!(rig.add(producer, &[0]).unwrap().token > first);
}

#[test]
fn a_second_producer_aborts_what_the_first_has_open_and_fences_it() {
    let mut rig = Rig::new();
    let first = rig.init(None).unwrap();
    rig.add(first, &[0]).unwrap();
    let request = rig.init_request(None);
    let second = rig.ask(request);
    assert!(!rig.replies.contains_key(&second));
    let work = rig.carry_out();
    assert_eq!((work.commits, work.epoch), (false, 1));
    assert_eq!(
        rig.replies.remove(&second),
        Some(Reply::Initialised(Ok((101, 2))))
    );
    assert_eq!(rig.add(first, &[0]), Err(TransactionError::ProducerFenced));
    assert_eq!(
        rig.end(first, true, 2),
        Err(TransactionError::ProducerFenced)
    );
    assert_eq!(rig.init(Some(first)), Err(TransactionError::ProducerFenced));
    assert_eq!(rig.init(Some((101, 2))), Ok((101, 3)), "recovery must bump the epoch");
    assert_eq!(rig.init(Some((101, 2))), Ok((101, 3)), "a retry must return the same epoch");
    assert_eq!(
        rig.add((7, 0), &[0]),
        Err(TransactionError::InvalidProducerIdMapping)
    );
}

#[test]
fn a_transaction_that_is_open_for_too_long_is_aborted() {
    let mut rig = Rig::new();
    let producer = rig.init(None).unwrap();
    rig.add(producer, &[0]).unwrap();
    rig.pass(Duration::from_secs(59));
    assert!(rig.work.is_empty());
    rig.restart();
    rig.pass(Duration::from_secs(1));
    assert!(!rig.carry_out().commits);
    assert_eq!(
        rig.end(producer, true, 2),
        Err(TransactionError::InvalidTxnState)
    );
    assert_eq!(
        rig.end(producer, true, 0),
        Err(TransactionError::ProducerFenced)
    );
}

#[test]
fn a_clock_that_is_put_back_does_not_keep_a_transaction_open() {
    let mut rig = Rig::new();
    let producer = rig.init(None).unwrap();
    rig.add(producer, &[0]).unwrap();
    rig.behind_ms = 3_600_000;
    rig.restart();
    rig.pass(Duration::from_secs(60));
    assert!(!rig.carry_out().commits);
}

#[test]
fn a_timeout_while_it_commits_changes_nothing() {
    let mut rig = Rig::new();
    let producer = rig.init(None).unwrap();
    rig.add(producer, &[0]).unwrap();
    rig.end(producer, true, 2).unwrap();
    rig.pass(Duration::from_secs(61));
    assert_eq!((rig.state(), rig.work.len()), (State::PrepareCommit, 1));
    assert!(rig.carry_out().commits);
}

#[test]
fn a_decision_is_carried_out_after_a_restart() {
    let mut rig = Rig::new();
    let producer = rig.init(None).unwrap();
    rig.add(producer, &[0, 3]).unwrap();
    rig.end(producer, true, 2).unwrap();
    let before = rig.work[0].clone();
    rig.restart();
    let again = rig.carry_out();
    assert!(again.token != before.token);
    assert_eq!(
        EndTransaction { token: 0, ..again },
        EndTransaction {
            token: 0,
            ..before.clone()
        }
    );
    let outcome = rig.machine.ended(&rig.moment(), &before.id, before.token);
    assert!(
        outcome.records.is_empty(),
        "a completion from before the restart must be ignored"
    );
    assert_eq!(rig.state(), State::CompleteCommit);
}

#[test]
fn when_the_epochs_are_used_up_there_is_another_producer_id() {
    let mut rig = Rig::new();
    let producer = rig.init(None).unwrap();
    let last = i16::MAX - 1;
    rig.machine.ids.get_mut("id").unwrap().metadata.epoch = last;
    rig.add((producer.0, last), &[0]).unwrap();
    let next = rig.end((producer.0, last), true, 2).unwrap();
    assert!(next.0 > producer.0 && next.1 == 0);
    let early = rig.ask(Request::Add(adding(next, &[1])));
    assert_eq!(rig.carry_out().epoch, i16::MAX);
    assert!(matches!(rig.replies[&early], Reply::Added(Ok(_))));
    rig.end(next, false, 2).unwrap();
    rig.carry_out();
    // Exhaust the epochs with a timeout abort, which has no new producer ID available.
    rig.machine.ids.get_mut("id").unwrap().metadata.epoch = last;
    rig.add((next.0, last), &[0]).unwrap();
    rig.pass(Duration::from_secs(60));
    assert_eq!(rig.carry_out().epoch, i16::MAX);
    let recovered = rig.init(Some((next.0, last))).unwrap();
    assert!(recovered.0 > next.0 && recovered.1 == 0);
}

#[test]
fn no_more_are_held_than_may_be_and_none_for_longer() {
    let mut rig = Rig::new();
    let producer = rig.init(None).unwrap();
    rig.add(producer, &[0]).unwrap();
    let (_, epoch) = rig.end(producer, true, 2).unwrap();
    let add = || Request::Add(adding((producer.0, epoch), &[1]));
    let held: Vec<u64> = (0..HELD_MAX).map(|_| rig.ask(add())).collect();
    let refused = Reply::Added(Err(TransactionError::ConcurrentTransactions));
    assert_eq!(rig.answered(add()), refused);
    rig.machine.cancel(ReplyTo(held[0]));
    rig.pass(HOLD_MAX);
    assert_eq!(rig.replies.len(), HELD_MAX - 1);
    assert!(rig.replies.values().all(|reply| *reply == refused));
}

#[test]
fn what_nobody_uses_is_forgotten() {
    let mut rig = Rig::new();
    let producer = rig.init(None).unwrap();
    rig.pass(Duration::from_hours(7 * 24 - 1));
    assert!(!rig.machine.ids.is_empty());
    rig.pass(Duration::from_hours(1));
    assert!(rig.machine.ids.is_empty());
    assert_eq!(
        rig.add(producer, &[0]),
        Err(TransactionError::InvalidProducerIdMapping)
    );
}

#[test]
fn what_would_not_fit_the_log_is_refused_and_changes_nothing() {
    let mut rig = Rig::new();
    let producer = rig.init(None).unwrap();
    let many: Vec<i32> = (0..30_000).collect();
    assert_eq!(
        rig.add(producer, &many),
        Err(TransactionError::LimitReached)
    );
    assert_eq!(rig.state(), State::Empty);
    assert!(rig.add(producer, &[0]).is_ok());
}

#[test]
fn thousands_of_ids_are_read_and_forgotten_step_by_step() {
    let mut machine = Transactions::new(config());
    for id in 0..2_500 {
        let mut metadata = Metadata::new(id, MINUTE_MS);
        metadata.updated_ms = 0;
        let record = records::record(&format!("id {id}"), &metadata);
        machine.replay(&record, None).unwrap();
    }
    let mut rig = Rig::new();
    let moment = rig.moment();
    let steps = (1..).find(|_| !machine.prepare(&moment, &NoTopics));
    assert_eq!(steps, Some(3));
    rig.machine = machine;
    rig.machine.loaded(&moment, &NoTopics);
    rig.now += Duration::from_hours(1);
    for left in [1_500, 500, 0] {
        let moment = rig.moment();
        let outcome = rig.machine.tick(&moment, &NoTopics);
        rig.machine.check_invariants();
        assert!(outcome.records.len() <= 1_000);
        assert_eq!(rig.machine.ids.len(), left);
        rig.now += Duration::from_millis(1);
    }
}

#[test]
fn timeouts_and_ids_that_make_no_sense_are_refused() {
    let mut rig = Rig::new();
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
            fresh: 1,
        };
        assert_eq!(
            rig.answered(Request::Init(init)),
            Reply::Initialised(Err(error))
        );
    }
}

#[test]
fn a_record_reads_as_it_was_written() {
    let mut metadata = Metadata::new(7, 5);
    for state in [State::Empty, State::Ongoing, State::PrepareAbort] {
        metadata.state = state;
        if state != State::Empty {
            metadata.partitions = partitions(&[0, 9]);
            (metadata.previous_id, metadata.next_id, metadata.version) = (6, 8, 2);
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
