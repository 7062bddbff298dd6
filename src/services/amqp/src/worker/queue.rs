//! The worker of a receiver that consumes a queue, as a member of a share group.
//!
//! Every acquisition counts towards a record's delivery limit. So the worker acquires only what the link has credit for,
//! and keeps the locks until the client settles or detaches.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use fe2o3_amqp_types::definitions::AmqpError;
use tailwater_client::{
    AcknowledgeType, Client, Committed, ConfigResource, Error, ErrorCode, OffsetQuery, Record,
    ShareConsumer, ShareRecord, Tokio, Topic,
};
use tailwater_security::Operation;
use tailwater_service::MemoryReservation;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep};

use super::{Demand, OUTAGE_MAX, Worker, WorkerEvent};
use crate::error::{Failure, Result};
use crate::message::{Origin, from_record};
use crate::terminus::Address;

/// The most unsettled messages of a link, and the approximate memory for each. At the limit, delivery waits.
const UNSETTLED_MAX: usize = 10_000;
const UNSETTLED_BYTES: usize = 320;
/// The size at which a fetch aims, judged by the previous one, and the size beyond which its records are released.
const FETCH_BYTES: usize = 1 << 20;
const FETCH_BYTES_MAX: usize = 16 << 20;
/// The range of a fetch's wait. Settlements cannot be sent meanwhile, so it is short while the link is active.
const WAIT_MIN: Duration = Duration::from_millis(1);
const WAIT_MAX: Duration = Duration::from_millis(500);
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// The time after a start or an error in which a leader may deliver nothing, because it is loading the group's state.
const WARM_UP: Duration = Duration::from_secs(2);

/// A client's outcome for a message.
pub(crate) struct Settlement {
    /// The number of messages that the worker had sent before this one.
    pub(crate) sequence: u64,
    pub(crate) outcome: AcknowledgeType,
    /// The delivery ID, if the client waits until the outcome is stored.
    pub(crate) confirm: Option<u32>,
}

struct QueueReader {
    worker: Worker,
    topic: Arc<str>,
    group: Arc<str>,
    consumer: ShareConsumer<Tokio>,
    demand: watch::Receiver<Demand>,
    /// The unsettled records, without their content, by [`Settlement::sequence`].
    unsettled: BTreeMap<u64, (ShareRecord, Arc<MemoryReservation>)>,
    sent: u64,
    fetch_records_max: usize,
    /// The time of the first delivery, for as long as all records have been redeliveries.
    slow_start: Option<Instant>,
    drained: Option<u64>,
    renewed: Instant,
    active: Instant,
    warm_at: Option<Instant>,
    failing_since: Option<Instant>,
}

/// Sends the queue's messages to the link, and stores `settlements`, of which each message has at most one.
pub(crate) async fn run(
    worker: Worker,
    address: Address,
    group: Arc<str>,
    demand: watch::Receiver<Demand>,
    settlements: mpsc::UnboundedReceiver<Settlement>,
) -> Result<()> {
    let peer = &worker.peer;
    let permit = peer
        .gateway
        .queue_receivers
        .try_acquire(peer.principal.clone());
    let _permit = permit.ok_or_else(|| Failure::limit("receivers on queues"))?;
    let topic = Box::pin(worker.open(&address, Operation::Read, true)).await?;
    let mut client = peer.caller.connect().await?;
    let initialized = Box::pin(initialize_group(&mut client, &group, &topic)).await;
    initialized.map_err(|it| worker.audited(it, "Read", "Group", &group))?;
    let mut consumer = ShareConsumer::new(client, &group, &[&topic.name]);
    consumer.read_whole_topic(topic.id);
    consumer.poll_bytes_max = FETCH_BYTES_MAX;
    let mut reader = QueueReader {
        worker: worker.clone(),
        topic: address.topic,
        group,
        consumer,
        demand,
        unsettled: BTreeMap::new(),
        sent: 0,
        fetch_records_max: 1,
        slow_start: None,
        drained: None,
        renewed: Instant::now(),
        active: Instant::now(),
        warm_at: None,
        failing_since: None,
    };
    let result = tokio::select! {
        result = Box::pin(reader.consume(settlements)) => result,
        failure = worker.until_unreadable(&topic) => Err(failure),
    };
    // If this fails, the end of the share session releases the records.
    reader.acknowledge_unsettled(AcknowledgeType::Release);
    _ = Box::pin(reader.consumer.close()).await;
    result
}

/// Makes a group that is new to a topic start at its beginning. By default it would skip the existing messages.
async fn initialize_group(client: &mut Client<Tokio>, group: &str, topic: &Topic) -> Result<()> {
    if has_started(client, group, &topic.name).await? {
        return Ok(());
    }
    let query = Vec::from_iter(
        topic
            .partitions
            .iter()
            .map(|it| (Arc::clone(&topic.name), it.index, OffsetQuery::Earliest)),
    );
    let starts = Box::pin(client.offsets_or_end(&query)).await?;
    let starts: Committed = query
        .into_iter()
        .map(|it| (it.0, it.1))
        .zip(starts)
        .collect();
    match Box::pin(client.reset_share_offsets(group, &starts)).await {
        Err(error) if error.error_code() == Some(ErrorCode::NonEmptyGroup) => {}
        result => return Ok(result?),
    }
    // Another receiver may have been faster.
    if has_started(client, group, &topic.name).await? {
        return Ok(());
    }
    let resource = ConfigResource::Group(group.to_owned());
    let configs = Box::pin(client.resource_configs(&resource))
        .await
        .unwrap_or_default();
    match configs
        .get("share.auto.offset.reset")
        .and_then(|it| it.value.as_deref())
    {
        Some("earliest") => Ok(()),
        _ => Err(Failure::new(
            AmqpError::ResourceLocked,
            format!(
                "share group {group} has members and would skip the topic's records; set its share.auto.offset.reset to earliest"
            ),
        )),
    }
}

async fn has_started(client: &mut Client<Tokio>, group: &str, topic: &str) -> Result<bool> {
    let offsets = Box::pin(client.share_offsets(group)).await?;
    Ok(offsets
        .iter()
        .any(|(at, it)| &*at.0 == topic && it.start_offset >= 0))
}

impl QueueReader {
    async fn consume(
        &mut self,
        mut settlements: mpsc::UnboundedReceiver<Settlement>,
    ) -> Result<()> {
        // Joins the group.
        self.fetch(0, Duration::ZERO).await?;
        self.worker.emit(WorkerEvent::Ready);
        let mut received = Vec::new();
        loop {
            let is_detached = settlements.is_closed();
            received.extend(std::iter::from_fn(|| settlements.try_recv().ok()));
            self.commit(std::mem::take(&mut received)).await?;
            if is_detached {
                return Ok(());
            }
            let demand = *self.demand.borrow_and_update();
            let is_drained = demand.drain.is_some() && demand.drain == self.drained;
            let is_wanted = demand.taken == self.sent
                && demand.credit > 0
                && !is_drained
                && !settlements.is_closed();
            let count = if is_wanted {
                self.records_to_fetch(demand)
            } else {
                0
            };
            let wait = match demand.drain.is_none() && settlements.is_empty() {
                true => (self.active.elapsed() / 2).clamp(WAIT_MIN, WAIT_MAX),
                false => Duration::ZERO,
            };
            let is_empty = self.fetch(count, wait).await?;
            if let Some(drain) = demand.drain.filter(|_| is_wanted && is_empty) {
                Box::pin(self.complete_drain(drain)).await?;
            }
            if count == 0 {
                tokio::select! {
                    settlement = settlements.recv() => received.extend(settlement),
                    _ = self.demand.changed() => {}
                    () = sleep(WAIT_MAX) => {}
                }
            }
        }
    }

    fn records_to_fetch(&self, demand: Demand) -> usize {
        let mut unsettled_max = UNSETTLED_MAX;
        // Short-lived receivers that prefetch would take the same records to the delivery limit without reading them. The
        // window grows with each settlement, and doubles each second for clients that settle in batches.
        if let Some(start) = self.slow_start.filter(|_| demand.drain.is_none()) {
            let settled = self.sent as usize - self.unsettled.len();
            let factor = 2_usize.saturating_pow(start.elapsed().as_secs() as u32);
            unsettled_max = unsettled_max.min(settled.max(1).saturating_mul(factor));
        }
        let room = unsettled_max.saturating_sub(self.unsettled.len());
        // While the user is short of memory, waiting is better than failing after the acquisition.
        match self.worker.peer.reserve(2 * FETCH_BYTES) {
            Ok(_) => room.min(demand.credit as usize).min(self.fetch_records_max),
            Err(_) => 0,
        }
    }

    /// Sends up to `count` records to the link. Returns whether all leaders have responded without any.
    async fn fetch(&mut self, count: usize, wait: Duration) -> Result<bool> {
        let records = match self.consumer.poll_once(count, wait).await {
            Ok(records) => records,
            Err(error) => {
                self.tolerate(error)?;
                sleep(RETRY_PAUSE).await;
                return Ok(false);
            }
        };
        self.failing_since = None;
        if count > 0 {
            self.warm_at.get_or_insert_with(|| Instant::now() + WARM_UP);
        }
        if records.is_empty() {
            return Ok(true);
        }
        self.active = Instant::now();
        if records.iter().any(|it| it.delivery_count <= 1) {
            self.slow_start = None;
        } else if self.sent == 0 {
            self.slow_start = Some(self.active);
        }
        let memory = Arc::new(self.worker.peer.reserve(records.len() * UNSETTLED_BYTES)?);
        let mut messages = Vec::with_capacity(records.len());
        for mut held in records {
            let earlier_deliveries = held.delivery_count.max(1) as u32 - 1;
            let origin = Origin {
                partition: held.partition,
                earlier_deliveries,
                position: None,
            };
            messages.push(from_record(&held.record, &origin));
            held.record = Record {
                offset: held.record.offset,
                ..Record::default()
            };
            self.unsettled
                .insert(self.sent, (held, Arc::clone(&memory)));
            self.sent += 1;
        }
        let bytes: usize = messages.iter().map(Vec::len).sum();
        self.fetch_records_max = (FETCH_BYTES * messages.len()).div_ceil(bytes);
        self.worker.emit_messages(messages).map(|()| false)
    }

    /// Completes a request to drain after an empty fetch, unless the leaders may not have been ready.
    async fn complete_drain(&mut self, drain: u64) -> Result<()> {
        if self.warm_at.is_some_and(|it| Instant::now() < it) {
            let mut client = self.worker.peer.caller.client().await?;
            let offsets = Box::pin(client.share_offsets(&self.group)).await.ok();
            drop(client);
            let lag: Option<usize> = offsets.and_then(|all| {
                let of_topic = all.iter().filter(|it| it.0.0 == self.topic);
                of_topic.map(|it| usize::try_from(it.1.lag).ok()).sum()
            });
            if lag.is_none_or(|it| it > self.unsettled.len()) {
                sleep(RETRY_PAUSE).await;
                return Ok(());
            }
        }
        self.drained = Some(drain);
        self.worker.emit(WorkerEvent::Drained(drain));
        Ok(())
    }

    fn acknowledge_unsettled(&mut self, outcome: AcknowledgeType) {
        for (record, _) in self.unsettled.values() {
            if !self.consumer.is_lock_lost(record) {
                self.consumer.acknowledge(record, outcome);
            }
        }
    }

    /// Stores settlements, and renews the other locks if that is due.
    async fn commit(&mut self, settlements: Vec<Settlement>) -> Result<()> {
        let mut settled = Vec::with_capacity(settlements.len());
        for settlement in settlements {
            let (record, _) = self
                .unsettled
                .remove(&settlement.sequence)
                .expect("a message is settled once");
            if !self.consumer.is_lock_lost(&record) {
                self.consumer.acknowledge(&record, settlement.outcome);
            }
            settled.push((settlement, record));
        }
        if self.unsettled.is_empty() || self.renewed.elapsed() >= self.consumer.lock_duration() / 3
        {
            self.renewed = Instant::now();
            self.acknowledge_unsettled(AcknowledgeType::Renew);
        }
        let result = Box::pin(self.consumer.commit()).await;
        if !settled.is_empty() {
            self.active = Instant::now();
        }
        let mut confirmed = Vec::new();
        for (mut settlement, record) in settled {
            if self.consumer.is_lock_lost(&record) {
                self.worker.peer.gateway.failed_settlements.inc();
                settlement.outcome = AcknowledgeType::Release;
            }
            confirmed.extend(settlement.confirm.map(|id| (id, settlement.outcome)));
        }
        if !confirmed.is_empty() {
            self.worker.emit(WorkerEvent::Settled(confirmed));
        }
        result.or_else(|error| self.tolerate(error))
    }

    /// Returns an error if retrying cannot resolve it, or has not for [`OUTAGE_MAX`].
    fn tolerate(&mut self, error: Error) -> Result<()> {
        use ErrorCode as E;
        let is_final = match error.error_code() {
            Some(E::TopicAuthorizationFailed) => {
                return Err(self.worker.audited(error, "Read", "Topic", &self.topic));
            }
            Some(E::GroupAuthorizationFailed) => {
                return Err(self.worker.audited(error, "Read", "Group", &self.group));
            }
            Some(E::GroupMaxSizeReached) => {
                return Err(Failure::limit(
                    "members of a share group (group.share.max.size)",
                ));
            }
            Some(code) => matches!(
                code,
                E::InvalidRequest | E::GroupIdNotFound | E::UnsupportedVersion
            ),
            None => matches!(
                error,
                Error::Records { .. } | Error::Usage(_) | Error::Unsupported { .. }
            ),
        };
        if is_final
            || self
                .failing_since
                .get_or_insert_with(Instant::now)
                .elapsed()
                > OUTAGE_MAX
        {
            return Err(error.into());
        }
        tracing::debug!(group = &*self.group, %error, "share request failed");
        self.warm_at = None;
        Ok(())
    }
}
