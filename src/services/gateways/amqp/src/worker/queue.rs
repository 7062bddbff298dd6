//! The task behind an AMQP receiver that consumes a *queue*: a topic that is read as a member of a
//! share group (KIP-932).
//!
//! [`run`] joins the group, and [`QueueReader::consume`] then alternates between storing the
//! client's outcomes and fetching records. It acquires only as many records as the link has
//! *credit* for, which is the number of messages that the client has asked for. It renews their
//! acquisition locks until the client *settles* them (accepts, releases, fails or rejects
//! them) or detaches. It rejects the records that have expired.
//!
//! A client can also ask to *drain* the link. The request is complete once the queue has no more
//! messages for it.
//!
//! A receiver fetches all partitions, whatever the group assigns to it. Otherwise a receiver
//! without credit would hold up its partitions.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tailwater_client::{AcknowledgeType, Error, ErrorCode, Record, ShareRecord, now_ms};
use tailwater_feed::{GapNotice, QueueMember};
use tailwater_security::Operation;
use tailwater_service::{MemoryReservation, WorkerPool};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep};

use super::{Demand, OUTAGE_MAX, Worker, WorkerEvent, group};
use crate::error::{Failure, Result};
use crate::message::{Origin, from_record, is_expired};
use crate::terminus::{Address, Group};

/// The limit on a link's unsettled messages. At the limit, delivery waits.
const UNSETTLED_MAX: usize = 10_000;
/// The approximate memory for tracking one unsettled message.
const UNSETTLED_BYTES: usize = 320;
/// The limit on a link's unsettled messages from one partition. A partition has 2,000 locks by
/// default, so a link that settles nothing still leaves some to the other receivers.
const PARTITION_UNSETTLED_MAX: usize = 1800;
/// The target size of a fetch. The message sizes of the previous fetch turn it into a count.
const FETCH_BYTES: usize = 1 << 20;
/// A fetch with more headers than this is converted in the compute pool, not on the worker's task.
const INLINE_HEADERS_MAX: usize = 16_384;
/// The range of a fetch's wait. Settlements cannot be sent during a fetch, so the wait is short
/// while the link is active.
const WAIT_MIN: Duration = Duration::from_millis(1);
const WAIT_MAX: Duration = Duration::from_millis(500);
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// The time after a start or an error in which a leader may deliver nothing, because it is loading
/// the group's state.
const WARM_UP: Duration = Duration::from_secs(2);

/// A client's outcome for a message.
pub(crate) struct Settlement {
    /// The number of messages that the worker had sent before this one.
    pub(crate) sequence: u64,
    pub(crate) outcome: AcknowledgeType,
    /// The delivery ID, if the client waits until the outcome is stored.
    pub(crate) confirm: Option<u32>,
}

/// A record that the link has been given and the client has not settled.
struct UnsettledRecord {
    /// The record without its content, which is enough to acknowledge it.
    record: ShareRecord,
    /// The reservation that all records of a fetch share.
    _memory: Arc<MemoryReservation>,
}

struct QueueReader {
    worker: Worker,
    topic: Arc<str>,
    group: Group,
    member: QueueMember,
    demand: watch::Receiver<Demand>,
    /// The unsettled records, by [`Settlement::sequence`].
    unsettled: BTreeMap<u64, UnsettledRecord>,
    unsettled_by_partition: BTreeMap<i32, usize>,
    /// The number of messages that the link has been given.
    sent: u64,
    /// The number of records that are expected to fill [`FETCH_BYTES`].
    fetch_records_max: usize,
    /// The number of records in a row that had expired. A fetch asks for that many more than the
    /// credit, so that a long series of them takes few round trips.
    expired_in_a_row: usize,
    /// The last drain request that has been completed.
    completed_drain: Option<u64>,
    /// When the acquisition locks were last renewed.
    last_renewal: Instant,
    /// When a message was last fetched or settled.
    last_activity: Instant,
    /// The end of the [`WARM_UP`], which starts with the first successful fetch.
    warm_up_end: Option<Instant>,
    /// When the current series of failed requests began.
    failing_since: Option<Instant>,
}

/// Sends the queue's messages to the link, and stores their `settlements`. Each message has at most
/// one settlement, which bounds the channel.
pub(crate) async fn run(
    worker: Worker,
    address: Address,
    group: Group,
    demand: watch::Receiver<Demand>,
    settlements: mpsc::UnboundedReceiver<Settlement>,
) -> Result<()> {
    let peer = &worker.peer;
    let permit = peer
        .gateway
        .queue_receivers
        .try_acquire(peer.principal.clone());
    let _permit = permit.ok_or_else(|| Failure::limit("receivers on queues"))?;

    // Check the permission, and create the topic if it is missing.
    let may_create = true;
    let topic = Box::pin(worker.open(&address, Operation::Read, may_create)).await?;
    let mut client = peer.caller.connect().await?;
    let initialized = Box::pin(group::initialize(&worker, &mut client, &group, &topic)).await;
    initialized.map_err(|error| worker.audited(error, "Read", "Group", &group.id))?;
    let member = QueueMember::new(
        client,
        &peer.caller,
        &group.id,
        &topic,
        &peer.principal,
        &peer.gateway.queues,
    );

    // A gap is a range of records that the group has skipped. The only way to tell the client is to
    // detach the link with an error.
    let gaps = Arc::clone(&member.gaps);
    let detach_with = |notice: GapNotice| {
        notice.confirm();
        Err(Failure::gap(&notice.to_string()))
    };
    if let Some(notice) = gaps.check().await {
        return detach_with(notice);
    }

    let mut reader = QueueReader {
        worker: worker.clone(),
        topic: address.topic,
        group,
        member,
        demand,
        unsettled: BTreeMap::new(),
        unsettled_by_partition: BTreeMap::new(),
        sent: 0,
        fetch_records_max: 1,
        expired_in_a_row: 0,
        completed_drain: None,
        last_renewal: Instant::now(),
        last_activity: Instant::now(),
        warm_up_end: None,
        failing_since: None,
    };
    let result = tokio::select! {
        result = Box::pin(reader.consume(settlements)) => result,
        failure = worker.until_unreadable(&topic) => Err(failure),
        notice = gaps.next_gap() => detach_with(notice),
    };

    // Release the unsettled records. If this fails, the end of the share session releases them.
    reader.acknowledge_unsettled(AcknowledgeType::Release);
    _ = Box::pin(reader.member.close()).await;
    result?;

    // Check for gaps a last time. The link is detaching, so a gap is only logged and counted.
    gaps.check().await;

    let is_closed = reader.demand.borrow().is_closed;
    Box::pin(group::finish(&worker, &reader.group, is_closed)).await
}

/// An acquired record, with the facts about its delivery.
struct Acquired {
    held: ShareRecord,
    origin: Origin<'static>,
}

/// Encodes records as messages. Returns the records, stripped of their content, and the messages.
fn encode(records: Vec<Acquired>) -> (Vec<ShareRecord>, Vec<Vec<u8>>) {
    let pairs = records.into_iter().map(|Acquired { mut held, origin }| {
        let message = from_record(&held.record, &origin);
        held.record = Record {
            offset: held.record.offset,
            ..Record::default()
        };
        (held, message)
    });
    pairs.unzip()
}

impl QueueReader {
    /// Stores settlements and fetches records until the link detaches.
    async fn consume(
        &mut self,
        mut settlements: mpsc::UnboundedReceiver<Settlement>,
    ) -> Result<()> {
        // A fetch of no records joins the group.
        self.fetch(0, Duration::ZERO).await?;
        Box::pin(group::check_joined(&self.worker, &self.group)).await?;
        self.worker.emit(WorkerEvent::Ready);

        let mut received = Vec::new();
        loop {
            // Check for the detach before emptying the channel, so that no settlement is missed.
            let is_detached = settlements.is_closed();
            received.extend(std::iter::from_fn(|| settlements.try_recv().ok()));
            self.commit_settlements(std::mem::take(&mut received))
                .await?;
            if is_detached {
                return Ok(());
            }

            // Fetch records only if the link has used up the previous batch and wants more.
            let demand = *self.demand.borrow_and_update();
            let is_drained = demand.drain.is_some() && demand.drain == self.completed_drain;
            let is_wanted = demand.taken == self.sent
                && demand.credit > 0
                && !is_drained
                && !settlements.is_closed();
            let count = if is_wanted {
                self.records_to_fetch(demand)
            } else {
                0
            };

            // Wait longer the longer the link has been idle, but not at all if a drain request or a
            // settlement is pending.
            let wait = if demand.drain.is_none() && settlements.is_empty() {
                (self.last_activity.elapsed() / 2).clamp(WAIT_MIN, WAIT_MAX)
            } else {
                Duration::ZERO
            };
            let is_queue_empty = self.fetch(count, wait).await?;
            if is_wanted
                && is_queue_empty
                && let Some(drain) = demand.drain
            {
                Box::pin(self.complete_drain(drain)).await?;
            }

            // A fetch of no records has not waited, so wait here until the link has news.
            if count == 0 {
                tokio::select! {
                    settlement = settlements.recv() => received.extend(settlement),
                    _ = self.demand.changed() => {}
                    () = sleep(WAIT_MAX) => {}
                }
            }
        }
    }

    /// Returns how many records the next fetch may acquire, given the credit and the link's limits.
    fn records_to_fetch(&self, demand: Demand) -> usize {
        let fullest = self.unsettled_by_partition.values().max().unwrap_or(&0);
        let mut room = UNSETTLED_MAX
            .saturating_sub(self.unsettled.len())
            .min(PARTITION_UNSETTLED_MAX.saturating_sub(*fullest));
        if demand.drain.is_none() {
            room = room.min(self.member.prefetch_max(self.unsettled.len()));
        }

        // Test whether the user has the memory for a fetch, and acquire nothing if not. Waiting is
        // better than failing after the records are acquired.
        if self.worker.peer.reserve(2 * FETCH_BYTES).is_err() {
            return 0;
        }
        let wanted = self.fetch_records_max.min(demand.credit as usize);
        room.min(wanted + self.expired_in_a_row)
    }

    /// Fetches up to `count` records and gives them to the link. Returns true if the queue was
    /// empty, which means that the leaders reported neither records nor gaps.
    async fn fetch(&mut self, count: usize, wait: Duration) -> Result<bool> {
        let records = match self.member.poll(count, wait).await {
            Ok(records) => records,
            Err(error) => {
                self.tolerate(error)?;
                sleep(RETRY_PAUSE).await;
                return Ok(false);
            }
        };

        self.failing_since = None;
        if count > 0 {
            self.warm_up_end
                .get_or_insert_with(|| Instant::now() + WARM_UP);
        }

        if records.is_empty() {
            let report = self.member.consumer.report();
            return Ok(report.acquired.is_empty() && report.gaps.is_empty());
        }

        self.last_activity = Instant::now();
        let result = self.deliver(records).await;
        self.member.consumer.release_buffers();
        result.map(|()| false)
    }

    /// Rejects the records that have expired, and returns the others.
    fn reject_expired(&mut self, records: Vec<ShareRecord>) -> Vec<Acquired> {
        let now = now_ms();
        let limit = self.member.delivery_limit();

        let mut live = Vec::with_capacity(records.len());
        for held in records {
            if is_expired(&held.record, now) {
                self.member.settle(&held, AcknowledgeType::Reject);
                self.worker.peer.gateway.expired_messages.inc();
                self.expired_in_a_row += 1;
                continue;
            }

            self.expired_in_a_row = 0;
            let origin = Origin {
                partition: held.partition,
                is_first_acquirer: held.delivery_count <= 1,
                failures: self.member.failures(&held),
                is_last_delivery: limit.is_some_and(|limit| held.delivery_count >= limit),
                position: None,
            };
            live.push(Acquired { held, origin });
        }
        live
    }

    /// Encodes acquired records, tracks them as unsettled, and gives the messages to the link.
    async fn deliver(&mut self, records: Vec<ShareRecord>) -> Result<()> {
        let records = self.reject_expired(records);
        if records.is_empty() {
            return Ok(());
        }

        let peer = &self.worker.peer;
        let memory = Arc::new(peer.reserve(records.len() * UNSETTLED_BYTES)?);
        let headers: usize = records
            .iter()
            .map(|acquired| acquired.held.record.headers.len())
            .sum();
        let (records, messages) = if headers > INLINE_HEADERS_MAX {
            WorkerPool::Compute
                .run(&peer.principal, move |_| encode(records))
                .await?
        } else {
            encode(records)
        };

        for held in records {
            *self
                .unsettled_by_partition
                .entry(held.partition)
                .or_default() += 1;
            let unsettled = UnsettledRecord {
                record: held,
                _memory: Arc::clone(&memory),
            };
            self.unsettled.insert(self.sent, unsettled);
            self.sent += 1;
        }

        // Size the next fetch by the average message of this one.
        let bytes: usize = messages.iter().map(Vec::len).sum();
        self.fetch_records_max = (FETCH_BYTES * messages.len()).div_ceil(bytes);
        self.worker.emit_messages(messages)
    }

    /// Completes a request to drain after an empty fetch, unless the leaders may not have been
    /// ready.
    async fn complete_drain(&mut self, drain: u64) -> Result<()> {
        // During the warm-up, an empty fetch proves nothing. Trust it only if the group's lag
        // consists of this link's unsettled records.
        if self
            .warm_up_end
            .is_some_and(|warm_up_end| Instant::now() < warm_up_end)
        {
            let mut client = self.worker.peer.caller.client().await?;
            let offsets = Box::pin(client.share_offsets(&self.group.id)).await.ok();
            drop(client);

            // The total is unknown if the lag of any partition is unknown (negative).
            let lag: Option<usize> = offsets.and_then(|all| {
                let of_topic = all
                    .iter()
                    .filter(|(partition, _)| partition.topic == self.topic);
                of_topic
                    .map(|(_, offset)| usize::try_from(offset.lag).ok())
                    .sum()
            });
            if lag.is_none_or(|lag| lag > self.unsettled.len()) {
                sleep(RETRY_PAUSE).await;
                return Ok(());
            }
        }

        self.completed_drain = Some(drain);
        self.worker.emit(WorkerEvent::Drained(drain));
        Ok(())
    }

    /// Acknowledges every unsettled record whose lock is still held.
    fn acknowledge_unsettled(&mut self, outcome: AcknowledgeType) {
        for UnsettledRecord { record, .. } in self.unsettled.values() {
            if !self.member.consumer.is_lock_lost(record) {
                self.member.consumer.acknowledge(record, outcome);
            }
        }
    }

    /// Stores settlements, and renews the other locks if that is due.
    async fn commit_settlements(&mut self, settlements: Vec<Settlement>) -> Result<()> {
        let mut settled = Vec::with_capacity(settlements.len());
        for settlement in settlements {
            let UnsettledRecord { record, .. } = self
                .unsettled
                .remove(&settlement.sequence)
                .expect("a message is settled once");
            self.unsettled_by_partition
                .entry(record.partition)
                .and_modify(|count| *count -= 1);
            self.member.settle(&record, settlement.outcome);
            settled.push((settlement, record));
        }

        // Renew the remaining locks after a third of their duration. With no locks, this only
        // restarts the timer.
        if self.unsettled.is_empty()
            || self.last_renewal.elapsed() >= self.member.consumer.lock_duration() / 3
        {
            self.last_renewal = Instant::now();
            self.acknowledge_unsettled(AcknowledgeType::Renew);
        }

        let result = Box::pin(self.member.consumer.commit()).await;
        if !settled.is_empty() {
            self.last_activity = Instant::now();
        }

        // Confirm the outcomes to a client that waits for them. If a record's lock was lost, its
        // outcome was not stored, so the client is told that the message was released.
        let mut confirmed = Vec::new();
        for (mut settlement, record) in settled {
            if self.member.consumer.is_lock_lost(&record) {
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

    /// Decides whether to retry after `error`. Returns the error if a retry cannot resolve it, or
    /// if requests have been failing for [`OUTAGE_MAX`].
    fn tolerate(&mut self, error: Error) -> Result<()> {
        use ErrorCode as E;
        let is_final = match error.error_code() {
            Some(E::TopicAuthorizationFailed) => {
                return Err(self.worker.audited(error, "Read", "Topic", &self.topic));
            }
            Some(E::GroupAuthorizationFailed) => {
                return Err(self.worker.audited(error, "Read", "Group", &self.group.id));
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
            None => matches!(error, Error::Usage(_) | Error::Unsupported { .. }),
        };
        if is_final {
            return Err(error.into());
        }

        let failing_since = self.failing_since.get_or_insert_with(Instant::now);
        if failing_since.elapsed() > OUTAGE_MAX {
            return Err(error.into());
        }
        tracing::debug!(group = &*self.group.id, %error, "share request failed");
        self.warm_up_end = None;
        Ok(())
    }
}
