//! Simulated transactional producers. Like real clients, they keep their state across broker
//! restarts and continue an open transaction unless a response was lost.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use tailwater_broker::Broker;
use tailwater_broker::produce::{PartitionBatch, ProduceParams};
use tailwater_broker::transaction::{
    AddPartitions, EndRequest, Partitions, ProducerIdAndEpoch, ProducerTransaction,
    TransactionError,
};
use tailwater_group::{CommitOffsets, OffsetToCommit, TopicRef};
use tailwater_metadata::TopicTarget;
use tailwater_record::{BatchBuilder, NewRecord};
use tailwater_shards::{now, sleep, spawn, wall_clock_ms};

use super::{Client, name};
use crate::event::{Event, Tp};
use crate::transactions::{TIMEOUT_MS, TOPIC, Transact, TxnAction, group_of, id_of, read_all};

const PRODUCE_TIMEOUT: Duration = Duration::from_millis(500);
const BACKOFF: Duration = Duration::from_millis(2);
/// The time limit for retrying EndTxn. The coordinator stays unavailable forever if a partition of
/// the previous transaction is offline due to corruption.
const WAIT_MAX: Duration = Duration::from_secs(10);

/// A producer's state for one transactional ID.
#[derive(Debug)]
pub(super) struct Producer {
    given: ProducerIdAndEpoch,
    /// The number of the open transaction, if any.
    open: Option<u64>,
    /// The next sequence of each partition.
    sequences: BTreeMap<i32, i32>,
    /// Partitions added to the transaction. Not needed with `transaction.version` 2.
    added: BTreeSet<i32>,
    /// Whether a request failed, so that the transaction can only be aborted.
    must_abort: bool,
    /// The number of produce and offset commit requests awaiting a response.
    unanswered: u32,
    /// Whether EndTxn has been sent.
    is_ending: bool,
}

pub(super) type Producers = BTreeMap<u8, Producer>;

/// Handles a closed connection, whose pending requests never get a response.
pub(super) fn abandon_in_flight(producers: &mut Producers) {
    producers.retain(|_, producer| !producer.is_ending);
    for producer in producers.values_mut() {
        producer.must_abort |= producer.unanswered > 0;
        producer.unanswered = 0;
    }
}

/// The context for executing one transactional producer step.
struct StepRunner<'a> {
    broker: &'a Broker,
    client: &'a Rc<Client>,
    topic: uuid::Uuid,
    id: u8,
}

pub(super) async fn execute(broker: &Broker, client: &Rc<Client>, step: Transact) {
    let Some(topic) = client.topic(broker, TOPIC) else {
        return;
    };
    if step.act == TxnAction::Read {
        return read_all(broker, &client.world(), false).await;
    }
    let ready = broker.ensure_transaction_coordinators().await.is_ok()
        && broker.ensure_group_coordinators().await.is_ok();
    if !ready {
        return;
    }
    let turn = StepRunner {
        broker,
        client,
        topic: topic.id,
        id: step.id,
    };
    match step.act {
        TxnAction::InitProducerId => turn.take().await,
        TxnAction::Write(partition) => turn.write(partition.into(), true).await,
        TxnAction::WriteAsync(partition) => turn.write(partition.into(), false).await,
        TxnAction::Offset => turn.commit_offset().await,
        TxnAction::End { commits } => turn.end(commits).await,
        TxnAction::Read => unreachable!("readers have no transaction"),
    }
}

impl StepRunner<'_> {
    /// Returns whether this producer uses `transaction.version` 2.
    fn uses_txn_v2(&self) -> bool {
        self.id == 0
    }

    /// Runs `change` on the producer's state. Returns `None` if this client has not initialized the
    /// transactional ID.
    fn with<T>(&self, change: impl FnOnce(&mut Producer) -> T) -> Option<T> {
        let mut producers = self.client.transactional.borrow_mut();
        producers.get_mut(&self.id).map(change)
    }

    fn lose(&self) {
        self.client.transactional.borrow_mut().remove(&self.id);
    }

    fn require_abort(&self) {
        self.with(|producer| producer.must_abort = true);
    }

    async fn take(&self) {
        self.lose();
        let taken = self
            .broker
            .init_transactional_id(id_of(self.id), TIMEOUT_MS, None);
        let Ok(given) = taken.await else { return };
        let producer = Producer {
            given,
            open: None,
            sequences: BTreeMap::new(),
            added: BTreeSet::new(),
            must_abort: false,
            unanswered: 0,
            is_ending: false,
        };
        self.client
            .transactional
            .borrow_mut()
            .insert(self.id, producer);
        self.client
            .world()
            .report(Event::TransactionalIdInitialized { id: self.id, given });
    }

    /// Returns the number of the open transaction, beginning one if needed.
    async fn begin(&self) -> Option<u64> {
        if self.with(|_| ()).is_none() {
            self.take().await;
        }
        let (given, open) = self.with(|producer| (producer.given, producer.open))?;
        if open.is_some() {
            return open;
        }
        let world = self.client.world();
        let transaction = world.transactions.replace(world.transactions.get() + 1);
        self.with(|producer| producer.open = Some(transaction));
        world.report(Event::TransactionBegan {
            id: self.id,
            transaction,
            given,
        });
        Some(transaction)
    }

    /// Sends AddPartitionsToTxn, which older clients do before writing to a partition.
    async fn add(&self, partitions: Partitions) -> bool {
        let Some(ProducerIdAndEpoch {
            id: producer_id,
            epoch,
        }) = self.with(|producer| producer.given)
        else {
            return false;
        };
        let add = AddPartitions {
            id: id_of(self.id),
            producer_id,
            epoch,
            version: 0,
            partitions,
        };
        self.broker.add_to_transaction(add).await.is_ok()
    }

    fn transaction(&self) -> ProducerTransaction {
        ProducerTransaction {
            id: id_of(self.id),
            adds: self.uses_txn_v2(),
            can_abort: self.uses_txn_v2(),
        }
    }

    async fn write(&self, partition: i32, waits: bool) {
        let Some(transaction) = self.begin().await else {
            return;
        };
        let is_added = self.with(|producer| producer.added.contains(&partition));
        if !self.uses_txn_v2() && is_added == Some(false) {
            let own = Partitions::from([(name(TOPIC).into(), BTreeSet::from([partition]))]);
            if !self.add(own).await {
                return self.require_abort();
            }
            self.with(|producer| producer.added.insert(partition));
        }
        let world = self.client.world();
        let record = world
            .transaction_records
            .replace(world.transaction_records.get() + 1);
        let sent = self.with(|producer| {
            producer.unanswered += 1;
            let next = producer.sequences.entry(partition).or_default();
            let sequence = *next;
            *next += 1;
            (producer.given, sequence)
        });
        let Some((ProducerIdAndEpoch { id, epoch }, sequence)) = sent else {
            return;
        };
        let value = format!("{transaction}:{record}");
        let batch = BatchBuilder::new().record(NewRecord {
            timestamp: wall_clock_ms(),
            value: Some(value.as_bytes()),
            ..NewRecord::default()
        });
        let batch = batch.producer(id, epoch, sequence).transactional(true);
        self.send((self.topic, partition), batch, transaction, record)
            .await;
        if waits {
            self.responded(transaction).await;
        }
    }

    async fn send(&self, tp: Tp, batch: BatchBuilder, transaction: u64, record: u64) {
        let mut terms = ProduceParams::new(-1, PRODUCE_TIMEOUT);
        terms.transaction = Some(self.transaction());
        let batch = PartitionBatch {
            topic: TopicTarget::Known(tp.0),
            partition: tp.1,
            batch: batch.build(),
        };
        let reply = self.broker.submit_produce(terms, [batch]).await;
        let client = self.client.clone();
        let id = self.id;
        spawn("transactional reply", async move {
            let outcome = reply.wait_for_results().await;
            let is_written = outcome.iter().all(Result::is_ok);
            let mut producers = client.transactional.borrow_mut();
            let producer = producers.get_mut(&id);
            let own = producer.filter(|producer| producer.open == Some(transaction));
            let Some(producer) = own else { return };
            producer.unanswered = producer.unanswered.saturating_sub(1);
            producer.must_abort |= !is_written;
            if is_written {
                client.world().report(Event::TransactionWrote {
                    transaction,
                    partition: tp.1,
                    record,
                });
            }
        })
        .detach();
    }

    /// Waits until all produce requests of the transaction have a response.
    async fn responded(&self, transaction: u64) {
        let waits =
            |producer: &mut Producer| producer.open == Some(transaction) && producer.unanswered > 0;
        while self.with(waits) == Some(true) {
            sleep(BACKOFF).await;
        }
    }

    async fn commit_offset(&self) {
        let Some(transaction) = self.begin().await else {
            return;
        };
        let group = group_of(self.id);
        if !self.uses_txn_v2() {
            let own = self.broker.partition_of_group(&group);
            let is_added = match own {
                Some(own) => self.add(own).await,
                None => false,
            };
            if !is_added {
                return self.require_abort();
            }
        }
        let Some(given) = self.with(|producer| producer.given) else {
            return;
        };
        let offset = i64::try_from(transaction).expect("value fits");
        let commit = CommitOffsets {
            group,
            generation_or_epoch: -1,
            member: "".into(),
            instance: None,
            retention_ms: None,
            supports_member_epochs: false,
            transaction: None,
            offsets: vec![OffsetToCommit {
                topic: TopicRef::Name(name(TOPIC).into()),
                partition: 0,
                offset,
                leader_epoch: -1,
                metadata: None,
            }],
        };
        let by = self.transaction();
        let committed = self
            .broker
            .commit_offsets_in_transaction(&by, given, commit);
        self.with(|producer| producer.unanswered += 1);
        let committed = committed.await;
        self.with(|producer| producer.unanswered = producer.unanswered.saturating_sub(1));
        match committed {
            Ok(results) if results.iter().all(Result::is_ok) => {
                let world = self.client.world();
                world.report(Event::TransactionOffset { transaction });
            }
            _ => self.require_abort(),
        }
    }

    async fn end(&self, commits: bool) {
        let Some(Some(transaction)) = self.with(|producer| producer.open) else {
            return;
        };
        if commits {
            self.responded(transaction).await;
        }
        let state = self.with(|producer| {
            producer.is_ending = true;
            (producer.given, producer.must_abort)
        });
        let Some((
            ProducerIdAndEpoch {
                id: producer_id,
                epoch,
            },
            must_abort,
        )) = state
        else {
            return;
        };
        let commits = commits && !must_abort;
        let world = self.client.world();
        if commits {
            world.report(Event::CommitRequested { transaction });
        }
        let ending = EndRequest {
            id: id_of(self.id),
            producer_id,
            epoch,
            version: if self.uses_txn_v2() { 2 } else { 0 },
            commits,
            new_producer_id: -1,
        };
        match self.end_with_retries(ending).await {
            Some(given) => {
                if commits {
                    world.report(Event::TransactionCommitted { transaction });
                }
                self.ended(given);
            }
            None => self.lose(),
        }
    }

    /// Sends EndTxn, retrying on retriable errors. Returns the producer ID and epoch, or `None` if
    /// the producer cannot continue.
    async fn end_with_retries(&self, ending: EndRequest) -> Option<ProducerIdAndEpoch> {
        let until = now() + WAIT_MAX;
        while now() < until {
            match self.broker.end_transaction(ending.clone()).await {
                Ok(given) => return Some(given),
                Err(
                    TransactionError::CoordinatorLoadInProgress
                    | TransactionError::CoordinatorNotAvailable
                    | TransactionError::NotCoordinator
                    | TransactionError::ConcurrentTransactions,
                ) => sleep(BACKOFF).await,
                Err(_) => return None,
            }
        }
        None
    }

    fn ended(&self, given: ProducerIdAndEpoch) {
        let is_lost = self.with(|producer| {
            // Without a producer epoch bump, the producer can only continue if it knows each
            // partition's next sequence.
            let is_lost = !self.uses_txn_v2() && (producer.must_abort || producer.unanswered > 0);
            if self.uses_txn_v2() {
                producer.given = given;
                producer.sequences.clear();
            }
            producer.open = None;
            producer.added.clear();
            producer.must_abort = false;
            producer.unanswered = 0;
            producer.is_ending = false;
            is_lost
        });
        if is_lost == Some(true) {
            self.lose();
        }
    }
}
