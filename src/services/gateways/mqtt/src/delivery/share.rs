//! Shared subscriptions (MQTT 5, section 4.8.2), each of which is a share group.
//!
//! An instance has one consumer for each group and topic. It accepts the records that do not match the filter, and lends
//! the others to its members in turn.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use tailwater_client::{
    AcknowledgeType, Committed, ConfigChange, ConfigResource, ErrorCode, Record, ShareConsumer,
    ShareRecord, Tokio, Topic,
};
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
use crate::store::{Claim, SHARE_BYTES, Share, StateKey, share_name};

/// With `earliest`, a topic that is recreated or routed later loses nothing.
const GROUP_CONFIGS: [(&str, &str); 2] = [
    ("share.auto.offset.reset", "earliest"),
    ("share.isolation.level", "read_committed"),
];
const POLL_WAIT: Duration = Duration::from_millis(100);
const POLL_RECORDS_MAX: usize = 1000;
/// The memory that the records of one poll can take, with the largest that can be decoded.
const POLL_BYTES_MAX: usize = 24 << 20;
/// The time for which polls may fail before the members are disconnected.
const FAILURE_TIMEOUT: Duration = Duration::from_secs(30);
/// The time for which the members have a notice of a gap before it may be repeated.
const NOTICE_TIMEOUT: Duration = Duration::from_secs(5);
const TOPIC_CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Starts a shared subscription at the end of its topics, unless a session has it. The caller must keep the claim until it
/// has stored its own subscription.
pub(crate) async fn open_share(
    instance: &Instance,
    filter: &Filter,
    principal: &Arc<str>,
) -> Result<Arc<Claim>> {
    let store = &instance.store;
    let group = filter.group_id();
    // Fails for a compacted topic, also if the share exists.
    for topic in instance.environment.routes.topics_of(filter.pattern()) {
        instance.topics.get(&topic, Duration::ZERO).await?;
    }
    let claim = store.claim(&share_name(&group), None).await?;
    let existing = store.table().share(claim.name());
    match existing {
        Some((_, true)) => return Ok(claim),
        Some(_) => {}
        None => store.table().check_quota(principal, SHARE_BYTES)?,
    }
    let mut starts = BTreeMap::new();
    let mut offsets = Committed::new();
    for topic in instance.environment.routes.topics_of(filter.pattern()) {
        let hub = instance.hubs.get(&topic).await?;
        let ends = hub.high_watermarks().await?;
        offsets.extend(
            (0..)
                .zip(&ends.0)
                .map(|(partition, end)| ((Arc::clone(&topic), partition), *end)),
        );
        starts.insert(hub.topic_id, ends);
    }
    let share = Share {
        group,
        starts,
        principal: Arc::clone(principal),
    };
    // This comes first, so that the janitor cleans up after a failure.
    store
        .apply(StateKey::Share(Arc::clone(claim.name())).with(&share))
        .await?;
    let mut client = instance.environment.connect().await?;
    let changes =
        GROUP_CONFIGS.map(|(key, value)| ConfigChange::Set(key.to_owned(), value.to_owned()));
    Box::pin(client.alter_resource_configs(
        &ConfigResource::Group(share.group.to_string()),
        &changes,
        false,
    ))
    .await?;
    // This only saves reading: the consumers skip what is before the start.
    match Box::pin(client.reset_share_offsets(&share.group, &offsets)).await {
        Err(error) if error.error_code() != Some(ErrorCode::NonEmptyGroup) => Err(error.into()),
        _ => Ok(claim),
    }
}

/// Deletes a shared subscription's group, unless a session has it.
pub(crate) async fn delete_share(instance: &Instance, claim: &Claim) -> Result<()> {
    let found = instance.store.table().share(claim.name());
    let Some((share, false)) = found else {
        return Ok(());
    };
    let mut client = instance.environment.connect().await?;
    match client.delete_group(&share.group).await {
        Err(error) if error.error_code() != Some(ErrorCode::GroupIdNotFound) => {
            return Err(error.into());
        }
        _ => {}
    }
    let changes = GROUP_CONFIGS.map(|(key, _)| ConfigChange::Reset(key.to_owned()));
    client
        .alter_resource_configs(
            &ConfigResource::Group(share.group.to_string()),
            &changes,
            false,
        )
        .await?;
    instance
        .store
        .apply(StateKey::Share(Arc::clone(claim.name())).tombstone())
        .await
}

/// The number of a held record, and whether it was delivered.
type Settlement = (u64, bool);

/// A message that one member has. If it is dropped without [`Lease::accept`], it goes to the next.
pub(crate) struct Lease {
    pub(crate) filter: Filter,
    pub(crate) message: Arc<Message>,
    settlement: Settlement,
    worker: mpsc::UnboundedSender<Settlement>,
    credit: Option<OwnedSemaphorePermit>,
}

impl Lease {
    pub(crate) fn accept(mut self) {
        self.settlement.1 = true;
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        drop(self.credit.take());
        _ = self.worker.send(self.settlement);
    }
}

/// The connections of this instance that have a shared subscription.
struct Members {
    share: Arc<Share>,
    /// In the order of their turns.
    mailboxes: Mutex<VecDeque<Arc<Mailbox>>>,
}

/// Gives a notice to all members, and waits for one of them to confirm it. Otherwise a later poll finds the gap again.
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
        lock(&self.members.mailboxes).retain(|it| !Arc::ptr_eq(it, &self.mailbox));
    }
}

/// The shared subscriptions that have consumers on this instance.
#[derive(Default)]
pub(crate) struct ShareWorkers(Mutex<HashMap<Filter, Weak<Members>>>);

impl ShareWorkers {
    /// Adds a connection to a stored shared subscription, and starts its consumers if it is the first.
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
        let (share, _) =
            found.ok_or_else(|| MqttError::unavailable("the shared subscription is not stored"))?;
        let mut all = lock(&self.0);
        let running = all
            .get(filter)
            .and_then(Weak::upgrade)
            .filter(|it| Arc::ptr_eq(&it.share, &share));
        let members = running.unwrap_or_else(|| {
            let members = Arc::new(Members {
                share,
                mailboxes: Mutex::default(),
            });
            all.retain(|_, it| it.strong_count() > 0);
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

/// Waits until a topic is compacted, deleted or recreated. A poll cannot tell deletion from outdated metadata.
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

/// The task of one consumer. It ends when no connection is a member or has a lease.
struct Worker {
    environment: Arc<Environment>,
    filter: Filter,
    topic: Arc<str>,
    share: Arc<Share>,
    members: Weak<Members>,
    /// The acquired records by their numbers, and those of them that no member has.
    held: BTreeMap<u64, (ShareRecord, Arc<Message>, MemoryReservation)>,
    waiting: VecDeque<u64>,
    last_number: u64,
    /// Has at most one entry for each lease.
    settlements: (
        mpsc::UnboundedSender<Settlement>,
        mpsc::UnboundedReceiver<Settlement>,
    ),
}

impl Worker {
    fn new(
        environment: &Arc<Environment>,
        filter: &Filter,
        topic: Arc<str>,
        members: &Arc<Members>,
    ) -> Self {
        Self {
            environment: Arc::clone(environment),
            filter: filter.clone(),
            topic,
            share: Arc::clone(&members.share),
            members: Arc::downgrade(members),
            held: BTreeMap::new(),
            waiting: VecDeque::new(),
            last_number: 0,
            settlements: mpsc::unbounded_channel(),
        }
    }

    async fn run(mut self) {
        while let Err(error) = Box::pin(self.consume()).await {
            tracing::warn!(group = &*self.share.group, %error, "cannot read an MQTT shared subscription");
            match self.members.upgrade() {
                Some(members) => lock(&members.mailboxes)
                    .iter()
                    .for_each(|it| it.close(&error)),
                None => return,
            }
            (self.held, self.waiting) = Default::default();
            sleep(tailwater_feed::RETRY_PAUSE).await;
        }
    }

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

    async fn deliver(&mut self, mut member: QueueMember, topic: &Topic) -> Result<()> {
        let mut renewed = Instant::now();
        let mut succeeded = Instant::now();
        let mut skipped = 0_usize;
        while self.members.strong_count() > 0 || self.held.len() > self.waiting.len() {
            // The more records the filter skips, the more are acquired for each free place.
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
                    succeeded = Instant::now();
                    skipped = self.hold(consumer, topic.id.as_u128(), records)?;
                    consumer.release_buffers();
                }
                Err(error) if error.is_unauthorized() || succeeded.elapsed() > FAILURE_TIMEOUT => {
                    return Err(error.into());
                }
                Err(_) => sleep(POLL_WAIT).await,
            }
            if renewed.elapsed() > consumer.lock_duration() / 3 {
                renewed = Instant::now();
                self.held
                    .values()
                    .for_each(|(record, ..)| consumer.acknowledge(record, AcknowledgeType::Renew));
            }
            let is_blocked = self.lend() == 0 || wanted == 0;
            self.settle(consumer, is_blocked).await;
        }
        // The broker releases the records in any case.
        _ = member.consumer.close().await;
        member.gaps.check().await;
        Ok(())
    }

    /// Returns whether held records should be settled first, because the memory of a poll might not be available.
    fn must_wait_for_memory(&self) -> bool {
        !self.held.is_empty() && reserve_memory(&self.share.principal, POLL_BYTES_MAX).is_err()
    }

    /// Keeps the records that belong to the subscription, and accepts and counts the others.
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
            let is_old =
                start.is_some_and(|it| acquired.record.offset < it.of(acquired.partition as usize));
            if is_old || !matches(self.filter.pattern(), &message.name) {
                consumer.acknowledge(&acquired, AcknowledgeType::Accept);
                skipped += 1;
                continue;
            }
            let memory = reserve_memory(&self.share.principal, message.bytes())?;
            acquired.record = Record {
                offset: acquired.record.offset,
                ..Record::default()
            };
            self.last_number += 1;
            self.held
                .insert(self.last_number, (acquired, Arc::new(message), memory));
            self.waiting.push_back(self.last_number);
        }
        Ok(skipped)
    }

    /// Gives the waiting records to the members in turn, and returns how many more they can take.
    fn lend(&mut self) -> usize {
        let Some(members) = self.members.upgrade() else {
            return 0;
        };
        let (mut mailboxes, mut full) = (lock(&members.mailboxes), 0);
        while let Some(&number) = self.waiting.front() {
            if full == mailboxes.len() {
                return 0;
            }
            full += 1;
            if let Ok(credit) = Arc::clone(&mailboxes[0].credit).try_acquire_owned() {
                lock(&mailboxes[0].leases).push_back(Lease {
                    filter: self.filter.clone(),
                    message: Arc::clone(&self.held[&number].1),
                    settlement: (number, false),
                    worker: self.settlements.0.clone(),
                    credit: Some(credit),
                });
                mailboxes[0].changed.notify_one();
                self.waiting.pop_front();
                full = 0;
            }
            mailboxes.rotate_left(1);
        }
        mailboxes
            .iter()
            .map(|it| it.credit.available_permits())
            .sum()
    }

    /// Commits what the members have settled, and forgets the records that the broker will deliver again.
    async fn settle(&mut self, consumer: &mut ShareConsumer<Tokio>, waits: bool) {
        let receiver = &mut self.settlements.1;
        let first = if waits {
            timeout(POLL_WAIT, receiver.recv()).await.ok().flatten()
        } else {
            None
        };
        for (number, is_delivered) in first
            .into_iter()
            .chain(std::iter::from_fn(|| receiver.try_recv().ok()))
        {
            if !is_delivered {
                self.waiting.push_back(number);
            } else if let Some((record, ..)) = self.held.remove(&number) {
                consumer.acknowledge(&record, AcknowledgeType::Accept);
            }
        }
        if let Err(error) = Box::pin(consumer.commit()).await {
            tracing::debug!(group = &*self.share.group, %error, "cannot acknowledge records");
        }
        self.held
            .retain(|_, (record, ..)| !consumer.is_lock_lost(record));
        self.waiting.retain(|number| self.held.contains_key(number));
    }
}
