//! MQTT shared subscriptions (MQTT 5, section 4.8.2), each of which is a Kafka share group.
//!
//! A *share* is the stored record of such a subscription. [`open_share`] creates it at the first
//! SUBSCRIBE, and the gateway's background task, the *janitor*, calls [`delete_share`] once no
//! session subscribes to it. Both need the share's *claim*, a lock among all gateways.
//!
//! A gateway runs one [`Worker`], a share consumer, for each group and topic. Its *members* are the
//! gateway's connections that have the subscription. The worker acquires records, accepts those
//! that do not match the filter, and lends the others to the members in rotation:
//!
//! ```text
//!   broker --poll--> held and waiting --lend--> a member's Lease --settle--> acknowledged
//!                           ^                        |
//!                           +-------- dropped -------+
//! ```
//!
//! A member's *credit* is the number of further leases that it may take. A *gap* is a range of
//! records that were deleted before the group had delivered them.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use tailwater_client::{
    AcknowledgeType, Committed, ConfigChange, ConfigResource, ErrorCode, Record, ShareConsumer,
    ShareRecord, Tokio, Topic, TopicPartition,
};
use tailwater_fair_share::Priority;
use tailwater_feed::{GapNotice, QueueMember, describe, matches};
use tailwater_service::{MemoryReservation, lock, reserve_memory};
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio::time::{Instant, sleep, timeout};

use crate::compaction::check_not_compacted;
use crate::error::{MqttError, Result};
use crate::gateway::Environment;
use crate::instance::Instance;
use crate::mailbox::Mailbox;
use crate::message::Message;
use crate::session::Filter;
use crate::store::{Claim, Part, Share, ShareStatus, StateKey, share_name};

/// The configuration of each share group. With `earliest`, the group reads a topic from its
/// beginning if the topic is recreated or gets its route later, so no message is lost.
const GROUP_CONFIGS: [(&str, &str); 2] = [
    ("share.auto.offset.reset", "earliest"),
    ("share.isolation.level", "read_committed"),
];
const POLL_WAIT: Duration = Duration::from_millis(100);
const POLL_RECORDS_MAX: usize = 1000;
/// The most memory that the records of one poll can take, including the largest decodable record.
const POLL_BYTES_MAX: usize = 24 << 20;
/// The time for which polls may fail before the members are disconnected.
const FAILURE_TIMEOUT: Duration = Duration::from_secs(30);
/// The time that the members get to confirm the notice of a gap.
const NOTICE_TIMEOUT: Duration = Duration::from_secs(5);
const TOPIC_CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Starts a shared subscription at the end of its topics, unless a session already has it. The
/// caller must keep the returned claim until it has stored its own subscription.
pub(crate) async fn open_share(
    instance: &Instance,
    filter: &Filter,
    principal: &Arc<str>,
    priority: Priority,
) -> Result<Arc<Claim>> {
    let store = &instance.store;
    let group = filter.group_id();

    // Reject a compacted topic, even if the share exists.
    for topic in instance.environment.routes.topics_of(filter.pattern()) {
        instance.topics.get(&topic, Duration::ZERO).await?;
    }

    let claim = store.claim_unless_connected(&share_name(&group)).await?;
    let existing = store.table().share(claim.name());
    let charged_bytes = match existing {
        Some(status) if status.has_sessions => return Ok(claim),
        // A share without sessions starts afresh, and may already count for this principal.
        Some(status) if status.share.principal == *principal => status.share.charge_bytes(),
        _ => 0,
    };

    // Find the end of each partition.
    let mut starts = BTreeMap::new();
    let mut offsets = Committed::new();
    for topic in instance.environment.routes.topics_of(filter.pattern()) {
        let hub = instance.hubs.get(&topic).await?;
        let ends = hub.high_watermarks().await?;
        for (partition, end) in (0..).zip(&ends.0) {
            offsets.insert(TopicPartition::new(Arc::clone(&topic), partition), *end);
        }
        starts.insert(hub.topic_id, ends);
    }

    // Store the share before its group is changed, so that the janitor cleans up after a failure.
    let share = Share {
        group,
        starts,
        principal: Arc::clone(principal),
    };
    let growth = share.charge_bytes().saturating_sub(charged_bytes);
    let reservation = store
        .memory
        .reserve(Part::Content, principal, growth, priority)?;
    store
        .append_and_read_back(StateKey::Share(Arc::clone(claim.name())).with(&share))
        .await?;
    drop(reservation);

    // Configure the group.
    let validate_only = false;
    let mut client = instance.environment.connect().await?;
    let changes =
        GROUP_CONFIGS.map(|(key, value)| ConfigChange::Set(key.to_owned(), value.to_owned()));
    Box::pin(client.alter_resource_configs(
        &ConfigResource::Group(share.group.to_string()),
        &changes,
        validate_only,
    ))
    .await?;

    // Move the group to the subscription's starting offsets. The broker refuses that for a group
    // that still has members. That failure is harmless: the workers skip older records in any case.
    match Box::pin(client.reset_share_offsets(&share.group, &offsets)).await {
        Err(error) if error.error_code() != Some(ErrorCode::NonEmptyGroup) => Err(error.into()),
        _ => Ok(claim),
    }
}

/// Deletes a shared subscription's group, unless a session has it.
pub(crate) async fn delete_share(instance: &Instance, claim: &Claim) -> Result<()> {
    let found = instance.store.table().share(claim.name());
    let Some(ShareStatus {
        share,
        has_sessions: false,
    }) = found
    else {
        return Ok(());
    };

    let mut client = instance.environment.connect().await?;
    match client.delete_group(&share.group).await {
        Err(error) if error.error_code() != Some(ErrorCode::GroupIdNotFound) => {
            return Err(error.into());
        }
        _ => {}
    }

    let validate_only = false;
    let changes = GROUP_CONFIGS.map(|(key, _)| ConfigChange::Reset(key.to_owned()));
    client
        .alter_resource_configs(
            &ConfigResource::Group(share.group.to_string()),
            &changes,
            validate_only,
        )
        .await?;

    // Delete the record last, so that the janitor tries again after a failure.
    instance
        .store
        .append_and_read_back(StateKey::Share(Arc::clone(claim.name())).tombstone())
        .await
}

/// The end of a lease.
#[derive(Clone, Copy)]
struct Settlement {
    /// A key of [`Worker::held`].
    number: u64,
    /// The outcome for the broker, or `None` if the message goes to the next member.
    outcome: Option<AcknowledgeType>,
}

/// A message that is lent to one member. If the lease is dropped without [`Lease::settle`], the
/// message goes to the next member.
pub(crate) struct Lease {
    pub(crate) filter: Filter,
    pub(crate) message: Arc<Message>,
    settlement: Settlement,
    worker: mpsc::UnboundedSender<Settlement>,
    credit: Option<OwnedSemaphorePermit>,
}

impl Lease {
    /// Marks the message as delivered, and ends the lease.
    pub(crate) fn accept(self) {
        self.settle(AcknowledgeType::Accept);
    }

    /// Ends the lease with an outcome for the broker.
    pub(crate) fn settle(mut self, outcome: AcknowledgeType) {
        self.settlement.outcome = Some(outcome);
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        // Return the credit first, so that the worker finds it when it wakes.
        drop(self.credit.take());
        _ = self.worker.send(self.settlement);
    }
}

/// The connections of this instance that have a shared subscription.
struct Members {
    share: Arc<Share>,
    /// The members' mailboxes. The first member is offered the next record.
    mailboxes: Mutex<VecDeque<Arc<Mailbox>>>,
}

/// Gives the notice of a gap to all members, and waits until one has confirmed that its session
/// stores the notice. Without a confirmation, a later check finds the same gap again.
async fn report_gap(members: &Weak<Members>, notice: GapNotice) {
    let notice = Arc::new(notice);
    let start = Instant::now();
    if let Some(members) = members.upgrade() {
        for mailbox in &*lock(&members.mailboxes) {
            *lock(&mailbox.gap) = Some(Arc::clone(&notice));
            mailbox.changed.notify_one();
        }
    }
    while !notice.is_confirmed() && start.elapsed() < NOTICE_TIMEOUT {
        sleep(POLL_WAIT).await;
    }
}

/// A connection's place among the members, until it is dropped.
pub(crate) struct Membership {
    members: Arc<Members>,
    mailbox: Arc<Mailbox>,
}

impl Drop for Membership {
    fn drop(&mut self) {
        lock(&self.members.mailboxes).retain(|mailbox| !Arc::ptr_eq(mailbox, &self.mailbox));
    }
}

/// The shared subscriptions that have consumers on this instance.
#[derive(Default)]
pub(crate) struct ShareWorkers(Mutex<HashMap<Filter, Weak<Members>>>);

impl ShareWorkers {
    /// Adds a connection to a stored shared subscription, and starts its consumers if it is the
    /// first.
    pub(crate) fn join(
        &self,
        instance: &Instance,
        filter: &Filter,
        mailbox: &Arc<Mailbox>,
    ) -> Result<Membership> {
        let found = instance
            .store
            .table()
            .share(&share_name(&filter.group_id()));
        let share = found
            .ok_or_else(|| MqttError::unavailable("the shared subscription is not stored"))?
            .share;

        let mut all = lock(&self.0);

        // Reuse the running workers, unless the share has been restarted since they began.
        let running = all
            .get(filter)
            .and_then(Weak::upgrade)
            .filter(|members| Arc::ptr_eq(&members.share, &share));
        let members = running.unwrap_or_else(|| {
            let members = Arc::new(Members {
                share,
                mailboxes: Mutex::default(),
            });
            all.retain(|_, members| members.strong_count() > 0);
            all.insert(filter.clone(), Arc::downgrade(&members));
            for topic in instance.environment.routes.topics_of(filter.pattern()) {
                tokio::spawn(Box::pin(
                    Worker::new(&instance.environment, filter, topic, &members).run(),
                ));
            }
            members
        });

        lock(&members.mailboxes).push_back(Arc::clone(mailbox));
        Ok(Membership {
            members,
            mailbox: Arc::clone(mailbox),
        })
    }
}

/// Waits until a topic is compacted, deleted or recreated. A poll cannot tell deletion from
/// outdated metadata.
async fn until_unusable(environment: &Environment, topic: &Topic) -> MqttError {
    let deleted = || MqttError::unavailable(format!("{} has been deleted", topic.name));
    loop {
        sleep(TOPIC_CHECK_INTERVAL).await;
        let Ok(mut client) = environment.identity.client().await else {
            continue;
        };
        match describe(&mut client, &topic.name).await {
            Ok(current) if current.id != topic.id => return deleted(),
            Err(error) if error.is_unknown_topic() => return deleted(),
            _ => {}
        }
        if let Err(error @ MqttError::Rejected(_)) =
            check_not_compacted(&mut client, &topic.name).await
        {
            return error;
        }
    }
}

/// A record that a worker has acquired and not acknowledged yet.
struct HeldRecord {
    /// The record without its contents, for the acknowledgement.
    acquired: ShareRecord,
    message: Arc<Message>,
    _memory: MemoryReservation,
}

/// The task of one consumer. It ends when no connection is a member or has a lease.
struct Worker {
    environment: Arc<Environment>,
    filter: Filter,
    topic: Arc<str>,
    share: Arc<Share>,
    members: Weak<Members>,
    /// The acquired records, by the numbers that the worker gives them.
    held: BTreeMap<u64, HeldRecord>,
    /// The numbers of the held records that no member has.
    waiting: VecDeque<u64>,
    last_number: u64,
    /// The channel has at most one entry for each lease.
    settlement_sender: mpsc::UnboundedSender<Settlement>,
    settlements: mpsc::UnboundedReceiver<Settlement>,
}

impl Worker {
    fn new(
        environment: &Arc<Environment>,
        filter: &Filter,
        topic: Arc<str>,
        members: &Arc<Members>,
    ) -> Self {
        let (settlement_sender, settlements) = mpsc::unbounded_channel();
        Self {
            environment: Arc::clone(environment),
            filter: filter.clone(),
            topic,
            share: Arc::clone(&members.share),
            members: Arc::downgrade(members),
            held: BTreeMap::new(),
            waiting: VecDeque::new(),
            last_number: 0,
            settlement_sender,
            settlements,
        }
    }

    async fn run(mut self) {
        while let Err(error) = Box::pin(self.consume()).await {
            tracing::warn!(
                group = &*self.share.group,
                %error,
                "cannot read an MQTT shared subscription"
            );

            // Disconnect the members, and start again with a new consumer.
            let Some(members) = self.members.upgrade() else {
                return;
            };
            for mailbox in &*lock(&members.mailboxes) {
                mailbox.close(&error);
            }
            drop(members);
            self.held = BTreeMap::new();
            self.waiting = VecDeque::new();
            sleep(tailwater_feed::RETRY_PAUSE).await;
        }
    }

    /// Runs one consumer until it fails or is no longer needed.
    async fn consume(&mut self) -> Result<()> {
        let mut client = self.environment.connect().await?;
        let topic = describe(&mut client, &self.topic).await?;
        let share = &self.share;
        let metrics = &self.environment.metrics.queues;
        let environment = Arc::clone(&self.environment);
        let member = QueueMember::new(
            client,
            &environment.identity,
            &share.group,
            &topic,
            &share.principal,
            metrics,
        );

        // Check for deleted records before the first fetch, and then keep checking during delivery.
        let gaps = Arc::clone(&member.gaps);
        let members = Weak::clone(&self.members);
        if let Some(notice) = gaps.check().await {
            report_gap(&members, notice).await;
        }
        let report_gaps = async {
            loop {
                report_gap(&members, gaps.next_gap().await).await;
            }
        };
        tokio::select! {
            delivered = self.deliver(member, &topic) => delivered,
            error = Box::pin(until_unusable(&environment, &topic)) => Err(error),
            never = report_gaps => never,
        }
    }

    /// Polls, lends and acknowledges, for as long as there is a member or a lease.
    async fn deliver(&mut self, mut member: QueueMember, topic: &Topic) -> Result<()> {
        let mut last_renewal = Instant::now();
        let mut last_success = Instant::now();
        let mut skipped = 0_usize;

        while self.members.strong_count() > 0 || self.has_leases() {
            // Acquire a record for each unit of credit, and more if the filter has been skipping
            // records.
            let credit = self.lend();
            let wanted = if credit == 0 || self.must_wait_for_memory() {
                0
            } else {
                (credit + 2 * skipped).min(POLL_RECORDS_MAX)
            };
            let wanted = wanted.min(member.prefetch_max(self.held.len()));

            let polled = member.poll(wanted, POLL_WAIT).await;
            let consumer = &mut member.consumer;
            match polled {
                Ok(records) => {
                    last_success = Instant::now();
                    skipped = self.hold(consumer, topic.id.as_u128(), records)?;
                    consumer.release_buffers();
                }
                Err(error)
                    if error.is_unauthorized() || last_success.elapsed() > FAILURE_TIMEOUT =>
                {
                    return Err(error.into());
                }
                Err(_) => sleep(POLL_WAIT).await,
            }

            // Renew the locks well before they expire.
            if last_renewal.elapsed() > consumer.lock_duration() / 3 {
                last_renewal = Instant::now();
                for held in self.held.values() {
                    consumer.acknowledge(&held.acquired, AcknowledgeType::Renew);
                }
            }

            // If the next poll could acquire nothing, wait for a settlement first.
            let is_blocked = self.lend() == 0 || wanted == 0;
            self.commit_settlements(&mut member, is_blocked).await;
        }

        // Ignore a failure to close, because the broker releases the records in any case.
        let gaps = Arc::clone(&member.gaps);
        _ = member.close().await;
        gaps.check().await;
        Ok(())
    }

    /// Returns whether any held record is lent to a member.
    fn has_leases(&self) -> bool {
        self.held.len() > self.waiting.len()
    }

    /// Returns whether held records should be settled first, because the memory of a poll might not
    /// be available.
    fn must_wait_for_memory(&self) -> bool {
        !self.held.is_empty() && reserve_memory(&self.share.principal, POLL_BYTES_MAX).is_err()
    }

    /// Keeps the records that belong to the subscription. Accepts the others, and returns their
    /// number.
    fn hold(
        &mut self,
        consumer: &mut ShareConsumer<Tokio>,
        topic_id: u128,
        records: Vec<ShareRecord>,
    ) -> Result<usize> {
        let start = self.share.starts.get(&topic_id);
        let mut skipped = 0;
        for mut acquired in records {
            let message =
                Message::from_record(&self.environment.routes, &self.topic, &acquired.record);
            let is_old = start.is_some_and(|start| {
                acquired.record.offset < start.of(acquired.partition as usize)
            });
            if is_old || !matches(self.filter.pattern(), &message.name) {
                consumer.acknowledge(&acquired, AcknowledgeType::Accept);
                skipped += 1;
                continue;
            }

            // The message is a copy, so drop the record's contents to free the fetch's buffer.
            let memory = reserve_memory(&self.share.principal, message.bytes())?;
            acquired.record = Record {
                offset: acquired.record.offset,
                ..Record::default()
            };
            self.last_number += 1;
            let held = HeldRecord {
                acquired,
                message: Arc::new(message),
                _memory: memory,
            };
            self.held.insert(self.last_number, held);
            self.waiting.push_back(self.last_number);
        }
        Ok(skipped)
    }

    /// Gives the waiting records to the members in turn, and returns how many more they can take.
    fn lend(&mut self) -> usize {
        let Some(members) = self.members.upgrade() else {
            return 0;
        };
        let mut mailboxes = lock(&members.mailboxes);

        // Offer each record to the first member, which then moves to the back. Stop when all
        // members in a row have had no credit.
        let mut full_members = 0;
        while let Some(&number) = self.waiting.front() {
            if full_members == mailboxes.len() {
                return 0;
            }

            let mailbox = &mailboxes[0];
            if let Ok(credit) = Arc::clone(&mailbox.credit).try_acquire_owned() {
                lock(&mailbox.leases).push_back(Lease {
                    filter: self.filter.clone(),
                    message: Arc::clone(&self.held[&number].message),
                    settlement: Settlement {
                        number,
                        outcome: None,
                    },
                    worker: self.settlement_sender.clone(),
                    credit: Some(credit),
                });
                mailbox.changed.notify_one();
                self.waiting.pop_front();
                full_members = 0;
            } else {
                full_members += 1;
            }
            mailboxes.rotate_left(1);
        }

        mailboxes
            .iter()
            .map(|mailbox| mailbox.credit.available_permits())
            .sum()
    }

    /// Commits what the members have settled. With `waits`, first waits briefly for a settlement.
    async fn commit_settlements(&mut self, member: &mut QueueMember, waits: bool) {
        if waits && let Ok(Some(settlement)) = timeout(POLL_WAIT, self.settlements.recv()).await {
            self.apply_settlement(member, settlement);
        }
        while let Ok(settlement) = self.settlements.try_recv() {
            self.apply_settlement(member, settlement);
        }

        let consumer = &mut member.consumer;
        if let Err(error) = Box::pin(consumer.commit()).await {
            tracing::debug!(group = &*self.share.group, %error, "cannot acknowledge records");
        }

        // Forget the records whose locks are lost, because the broker will deliver them again.
        self.held
            .retain(|_, held| !consumer.is_lock_lost(&held.acquired));
        self.waiting.retain(|number| self.held.contains_key(number));
    }

    /// Acknowledges a record that has an outcome, or else queues it for the next member.
    fn apply_settlement(&mut self, member: &mut QueueMember, settlement: Settlement) {
        let Some(outcome) = settlement.outcome else {
            self.waiting.push_back(settlement.number);
            return;
        };
        if let Some(held) = self.held.remove(&settlement.number) {
            member.settle(&held.acquired, outcome);
        }
    }
}
