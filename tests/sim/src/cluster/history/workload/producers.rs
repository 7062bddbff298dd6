//! Plain, idempotent and transactional producers.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use tailwater_record::BatchBuilder;
use tailwater_shards::{now, sleep};

use super::{Context, Outcome, Workload};
use crate::cluster::history::ledger::{Decision, RecordId, Transaction};
use crate::cluster::history::topics::{PLAIN, TRANSACTIONAL, Tp, is_diskless};
use crate::cluster::{
    CoordinatorKey, LeaderAck, ProducerSession, RequestError, ResponseError, build_batch,
};

/// How long a transactional producer retries one request before it starts a new session.
const TRANSACTION_RETRY_MAX: Duration = Duration::from_secs(4);
/// The pause between two acks=1 requests of a burst.
const BURST_INTERVAL: Duration = Duration::from_millis(2);

/// A batch to send, and the IDs of its records.
struct Pending {
    ids: Vec<RecordId>,
    bytes: Bytes,
}

impl Pending {
    fn new(context: &mut Context, builder: BatchBuilder) -> Self {
        let mut ids = Vec::new();
        for _ in 0..context.rng.between(1, 3) {
            ids.push(context.next_record);
            context.next_record.number += 1;
        }
        // Two records of the largest size make a batch that bypasses the WAL.
        let padding = context.rng.pick(&[0, 0, 0, 100, 100, 3_000]);
        let bytes = build_batch(builder, ids.iter().map(|id| (id.key(), id.value(padding))));
        Self { ids, bytes }
    }

    fn count(&self) -> i32 {
        i32::try_from(self.ids.len()).expect("few records")
    }

    async fn send(
        &self,
        context: &mut Context,
        tp: Tp,
        acks: i16,
        producer: Option<&ProducerSession>,
    ) -> Outcome {
        let node = context.leader(tp).await?.node;
        let sent_at = now();
        let base_offset = context
            .client
            .produce(node, tp, acks, producer, self.bytes.clone())
            .await?;

        let mut ledger = context.ledger();
        for (offset, id) in (base_offset..).zip(&self.ids) {
            if acks == -1 || is_diskless(context.features, tp.0) {
                ledger.confirm(tp, offset, *id);
            } else {
                let ack = LeaderAck {
                    node,
                    offset,
                    sent_at,
                    received_at: now(),
                };
                ledger.leader_acks.entry(tp).or_default().insert(*id, ack);
            }
        }
        Ok(())
    }
}

/// A producer without a producer ID, which sends each batch once.
pub(super) struct PlainProducer {
    pub(super) tp: Tp,
    pub(super) acks: i16,
}

impl Workload for PlainProducer {
    async fn step(&mut self, context: &mut Context) -> Outcome {
        loop {
            let batch = Pending::new(context, BatchBuilder::new());
            batch.send(context, self.tp, self.acks, None).await?;

            let burst_end = context.ledger().burst_end;
            if self.acks != 1 || burst_end.is_none_or(|end| now() >= end) {
                return Ok(());
            }
            sleep(BURST_INTERVAL).await;
        }
    }
}

/// A producer that sends each batch until it is acknowledged, to whichever node leads.
pub(super) struct IdempotentProducer {
    tp: Tp,
    session: Option<ProducerSession>,
    sequence: i32,
    pending: Option<Pending>,
}

impl IdempotentProducer {
    pub(super) fn new(tp: Tp) -> Self {
        Self {
            tp,
            session: None,
            sequence: 0,
            pending: None,
        }
    }
}

impl Workload for IdempotentProducer {
    async fn step(&mut self, context: &mut Context) -> Outcome {
        context
            .ledger()
            .idempotent_writers
            .insert(context.next_record.writer);
        let session = match &self.session {
            Some(session) => session,
            None => {
                let node = context.client.any_node();
                self.session
                    .insert(context.client.init_producer(node, None, false).await?)
            }
        };
        let batch = self
            .pending
            .get_or_insert_with(|| Pending::new(context, session.batch(self.sequence)));
        let result = batch.send(context, self.tp, -1, Some(session)).await;
        if let Err(RequestError::Code(
            error @ (ResponseError::OutOfOrderSequenceNumber | ResponseError::UnknownProducerId),
        )) = result
        {
            let tp = self.tp;
            let sequence = self.sequence;
            context.ledger().violate(format!("idempotence: {tp:?} rejected the next sequence {sequence} of {session:?} with {error:?}"));
        }
        result?;
        self.sequence += batch.count();
        self.pending = None;
        Ok(())
    }
}

/// A producer whose transactions write to several partitions and commit an offset.
pub(super) struct TransactionalProducer {
    id: String,
    group: String,
    uses_v2: bool,
    /// `None` after an error, so that the next transaction begins by aborting the open one.
    session: Option<ProducerSession>,
    sequences: BTreeMap<Tp, i32>,
    /// Whether a request of this session got no response, and so may still arrive.
    has_delayed_request: bool,
    /// The index in the ledger of the last transaction whose commit was acknowledged, or -1.
    last_committed: i64,
}

fn ends_session(error: RequestError) -> bool {
    use ResponseError::{
        InvalidProducerEpoch, InvalidProducerIdMapping, InvalidTxnState, ProducerFenced,
        TransactionAbortable,
    };
    matches!(
        error,
        RequestError::Code(
            InvalidProducerEpoch
                | InvalidProducerIdMapping
                | InvalidTxnState
                | ProducerFenced
                | TransactionAbortable
        )
    )
}

impl TransactionalProducer {
    pub(super) fn new(version: u8) -> Self {
        Self {
            id: format!("transactions-v{version}"),
            group: format!("copier-v{version}"),
            uses_v2: version == 2,
            session: None,
            sequences: BTreeMap::new(),
            has_delayed_request: false,
            last_committed: -1,
        }
    }

    async fn retry<T>(
        &mut self,
        context: &mut Context,
        attempt: impl AsyncFn(&mut Context) -> Outcome<T>,
    ) -> Outcome<T> {
        let end = now() + TRANSACTION_RETRY_MAX;
        loop {
            match Box::pin(attempt(context)).await {
                Err(error) if !ends_session(error) && now() < end => {
                    self.has_delayed_request |= matches!(error, RequestError::Network(_));
                    context.back_off().await;
                }
                result => return result,
            }
        }
    }

    async fn write(
        &mut self,
        context: &mut Context,
        session: &ProducerSession,
        index: usize,
        tp: Tp,
    ) -> Outcome {
        let id = self.id.clone();
        if !self.uses_v2 {
            self.retry(context, async |context| {
                let node = context
                    .coordinator(CoordinatorKey::Transaction(&id))
                    .await?;
                context.client.add_partition_to_txn(node, session, tp).await
            })
            .await?;
        }
        let sequence = self.sequences.entry(tp).or_default();
        let batch = Pending::new(context, session.batch(*sequence));
        *sequence += batch.count();
        context.ledger().transactions[index]
            .records
            .extend(&batch.ids);
        context
            .ledger()
            .transaction_of
            .extend(batch.ids.iter().map(|id| (*id, index)));
        self.retry(context, async |context| {
            batch.send(context, tp, -1, Some(session)).await
        })
        .await
    }

    async fn commit_offset(
        &mut self,
        context: &mut Context,
        session: &ProducerSession,
        offset: i64,
    ) -> Outcome {
        let id = self.id.clone();
        let group = self.group.clone();
        self.retry(context, async |context| {
            if !session.uses_v2 {
                let node = context
                    .coordinator(CoordinatorKey::Transaction(&id))
                    .await?;
                context
                    .client
                    .add_offsets_to_txn(node, session, &group)
                    .await?;
            }
            let node = context.coordinator(CoordinatorKey::Group(&group)).await?;
            context
                .client
                .commit_offset_in_txn(node, session, &group, PLAIN, offset)
                .await
        })
        .await
    }

    /// Checks that the group's offset is that of a transaction that may have committed, and is not
    /// stale.
    async fn check_offset(&self, context: &mut Context) {
        let Ok(Some(offset)) = context.read_current_offset(&self.group).await else {
            return;
        };
        let mut ledger = context.ledger();
        let is_aborted = usize::try_from(offset)
            .is_ok_and(|at| ledger.transactions[at].decision == Decision::None);
        if is_aborted || offset < self.last_committed {
            let group = &self.group;
            let last = self.last_committed;
            ledger.violate(format!("committed offsets: {group} has the offset of transaction {offset}, but {last} committed last"));
        }
    }
}

impl Workload for TransactionalProducer {
    async fn step(&mut self, context: &mut Context) -> Outcome {
        context
            .ledger()
            .idempotent_writers
            .insert(context.next_record.writer);
        let id = self.id.clone();
        let session = match self.session.take() {
            Some(session) => session,
            None => {
                let node = context
                    .coordinator(CoordinatorKey::Transaction(&id))
                    .await?;
                self.sequences.clear();
                self.has_delayed_request = false;
                context
                    .client
                    .init_producer(node, Some(&id), self.uses_v2)
                    .await?
            }
        };
        self.check_offset(context).await;
        let index = context.ledger().transactions.len();
        let offset = i64::try_from(index).expect("few transactions");
        context.ledger().transactions.push(Transaction {
            group: self.group.clone(),
            records: Vec::new(),
            decision: Decision::None,
        });
        for _ in 0..context.rng.between(1, 3) {
            let tp = context.rng.pick(&TRANSACTIONAL);
            self.write(context, &session, index, tp).await?;
        }
        self.commit_offset(context, &session, offset).await?;
        let commits = !context.rng.one_in(4);
        if commits {
            context.ledger().transactions[index].decision = Decision::Unknown;
        }
        let end = async |context: &mut Context| {
            let node = context
                .coordinator(CoordinatorKey::Transaction(&id))
                .await?;
            context.client.end_txn(node, &session, commits).await
        };
        let next = self.retry(context, end).await?;
        if commits {
            context.ledger().transactions[index].decision = Decision::Committed;
            self.last_committed = offset;
        }
        if self.uses_v2 {
            self.sequences.clear();
        }
        // Version 1 lets a delayed request join or end the next transaction of the same epoch
        // (KIP-890).
        self.session = (self.uses_v2 || !self.has_delayed_request).then_some(next);
        Ok(())
    }
}
