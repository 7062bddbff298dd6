//! A consumer *instance* of the REST Proxy v2: a Kafka consumer that a client operates through HTTP
//! requests. Each route locks the [`Instance`] and calls one of its methods.
//!
//! An instance gets its partitions from a group subscription or from a manual assignment, never
//! from both. Between requests, each position is the offset after the last record that was
//! returned, or the offset to which the client has moved it. Fetched records are never kept for a
//! later request, so committing the positions is always safe.
//!
//! The Kafka client's type `Committed` maps partitions to offsets.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tailwater_client::{Committed, Consumer, OffsetLookup, OffsetQuery, Tokio, TopicPartition};
use tailwater_service::Caller;
use tokio::time::{Instant, sleep};

use super::config::InstanceConfig;
use super::records::{Decoder, ReadLimits, read_records};
use super::subscription::{Subscription, TopicSelector, ignore_rebalance};
use crate::v2::error::ProxyError;
use crate::v2::metadata::check_partitions;

/// The time that even the shortest read allows for a heartbeat and a commit, so that it reaches the
/// fetch.
const MEMBERSHIP_WAIT_MIN: Duration = Duration::from_millis(500);
/// The interval at which a read without partitions checks whether it has been assigned any.
const ASSIGNMENT_CHECK_INTERVAL: Duration = Duration::from_millis(500);
const NOTHING_TO_READ: &str = "subscribe to topics or assign partitions before reading records";
const MIXED_SOURCES: &str =
    "a subscription and a manual assignment are mutually exclusive: delete the subscription first";

/// The place to which a partition's position is moved.
#[derive(Clone, Copy)]
pub(super) enum SeekTarget {
    Offset(i64),
    Query(OffsetQuery),
}

/// Partitions that the client has assigned itself.
struct ManualAssignment {
    consumer: Consumer<Tokio>,
    /// The positions at the last automatic commit.
    committed: Committed,
}

impl ManualAssignment {
    /// Commits the positions that have changed, if automatic commits are enabled.
    async fn auto_commit(&mut self, config: &InstanceConfig) -> Result<(), ProxyError> {
        let mut changed = self.consumer.positions().clone();
        changed.retain(|partition, offset| self.committed.get(partition) != Some(offset));
        if config.auto_commit && !changed.is_empty() {
            ignore_rebalance(self.consumer.client().commit(&config.group, &changed).await)?;
            self.committed.clone_from(self.consumer.positions());
        }
        Ok(())
    }

    /// Replaces the assigned partitions. A partition that stays keeps its position. A new partition
    /// starts at its committed offset, or else at the configured start.
    async fn assign(
        &mut self,
        partitions: Vec<TopicPartition>,
        config: &InstanceConfig,
    ) -> Result<(), ProxyError> {
        self.auto_commit(config).await?;

        let mut known = self.consumer.client().committed(&config.group).await?;
        known.extend(self.consumer.positions().clone());
        let start = |partition| match known.get(&partition) {
            Some(offset) => (partition, SeekTarget::Offset(*offset)),
            None => (partition, SeekTarget::Query(config.start)),
        };
        let targets = partitions.into_iter().map(start).collect();
        let offsets = resolve(&mut self.consumer, targets).await?;

        // Change the consumer only after everything that can fail.
        self.consumer.clear();
        for (name, offset) in offsets {
            self.consumer.assign(&name.topic, name.partition, offset);
        }
        Ok(())
    }
}

/// Turns each target into an offset, with one request for all queries.
async fn resolve(
    consumer: &mut Consumer<Tokio>,
    targets: BTreeMap<TopicPartition, SeekTarget>,
) -> Result<Committed, ProxyError> {
    let mut offsets = Committed::new();
    let mut queries = Vec::new();
    for (name, target) in targets {
        match target {
            SeekTarget::Offset(offset) => drop(offsets.insert(name, offset)),
            SeekTarget::Query(query) => {
                queries.push(OffsetLookup::new(name.topic, name.partition, query));
            }
        }
    }

    let found = consumer.client().offsets_or_end(&queries).await?;
    let partitions = queries
        .into_iter()
        .map(|lookup| TopicPartition::new(lookup.topic, lookup.partition));
    offsets.extend(partitions.zip(found));
    Ok(offsets)
}

/// The origin of an instance's partitions.
#[derive(Default)]
enum Source {
    #[default]
    None,
    Manual(Box<ManualAssignment>),
    Subscribed(Subscription),
}

/// A consumer that is operated through HTTP requests, one at a time.
pub(super) struct Instance {
    pub(super) config: InstanceConfig,
    caller: Caller,
    decoder: Decoder,
    source: Source,
}

impl Instance {
    pub(super) fn new(config: InstanceConfig, caller: Caller, decoder: Decoder) -> Self {
        Self {
            config,
            caller,
            decoder,
            source: Source::None,
        }
    }

    pub(super) async fn subscribe(&mut self, selector: TopicSelector) -> Result<(), ProxyError> {
        match &mut self.source {
            Source::None => {
                self.source = Source::Subscribed(Subscription::new(selector, &self.caller).await?);
                Ok(())
            }
            Source::Manual(_) => Err(ProxyError::IllegalState(MIXED_SOURCES.to_owned())),
            Source::Subscribed(subscription) => subscription.change(selector, &self.caller).await,
        }
    }

    pub(super) fn subscribed_topics(&self) -> Vec<Arc<str>> {
        match &self.source {
            Source::Subscribed(subscription) => subscription.topics(),
            Source::None | Source::Manual(_) => Vec::new(),
        }
    }

    /// Makes the automatic commit, and gives up the subscription or the manual assignment even if
    /// the commit fails.
    pub(super) async fn unsubscribe(&mut self) -> Result<(), ProxyError> {
        match std::mem::take(&mut self.source) {
            Source::None => Ok(()),
            Source::Manual(mut manual) => manual.auto_commit(&self.config).await,
            Source::Subscribed(subscription) => subscription.close().await,
        }
    }

    pub(super) async fn assign(
        &mut self,
        partitions: Vec<TopicPartition>,
    ) -> Result<(), ProxyError> {
        if partitions.is_empty() {
            return self.unsubscribe().await;
        }
        check_partitions(&mut *self.caller.client().await?, &partitions).await?;

        match &mut self.source {
            Source::None => {
                let mut manual = Box::new(ManualAssignment {
                    consumer: Consumer::new(self.caller.connect().await?),
                    committed: Committed::new(),
                });
                manual.consumer.reset = Some(self.config.start);
                manual.assign(partitions, &self.config).await?;
                self.source = Source::Manual(manual);
                Ok(())
            }
            Source::Manual(manual) => manual.assign(partitions, &self.config).await,
            Source::Subscribed(_) => Err(ProxyError::IllegalState(MIXED_SOURCES.to_owned())),
        }
    }

    /// Returns the consumer, or `None` if the instance has no assignment and has not joined its
    /// group.
    async fn consumer(&mut self) -> Result<Option<&mut Consumer<Tokio>>, ProxyError> {
        Ok(match &mut self.source {
            Source::None => None,
            Source::Manual(manual) => Some(&mut manual.consumer),
            Source::Subscribed(subscription) => {
                subscription.member().await?.map(|member| member.consumer())
            }
        })
    }

    /// Returns the assigned partitions with their positions. There are none during a rebalance.
    pub(super) async fn positions(&mut self) -> Result<Committed, ProxyError> {
        match self.consumer().await {
            Ok(Some(consumer)) => Ok(consumer.positions().clone()),
            Ok(None) | Err(ProxyError::Rebalancing) => Ok(Committed::new()),
            Err(error) => Err(error),
        }
    }

    /// Moves all of the positions, or none if it fails.
    pub(super) async fn seek(
        &mut self,
        targets: BTreeMap<TopicPartition, SeekTarget>,
    ) -> Result<(), ProxyError> {
        let consumer = self.consumer().await?;
        let assigned = consumer.as_deref().map(Consumer::positions);
        let is_assigned =
            |partition| assigned.is_some_and(|positions| positions.contains_key(partition));
        if let Some(partition) = targets.keys().find(|partition| !is_assigned(*partition)) {
            return Err(ProxyError::IllegalState(format!(
                "{partition} is not assigned to this instance; a subscription gets its \
                 partitions during a read"
            )));
        }

        if let Some(consumer) = consumer {
            for (name, offset) in resolve(consumer, targets).await? {
                consumer.assign(&name.topic, name.partition, offset);
            }
        }
        Ok(())
    }

    /// Commits `offsets`, each of which is the next offset to read. Without them, commits the
    /// current positions.
    pub(super) async fn commit(&mut self, offsets: Option<Committed>) -> Result<(), ProxyError> {
        let offsets = match offsets {
            Some(offsets) => {
                let partitions: Vec<_> = offsets.keys().cloned().collect();
                check_partitions(&mut *self.caller.client().await?, &partitions).await?;
                offsets
            }
            None => match self.consumer().await? {
                Some(consumer) => consumer.positions().clone(),
                None => Committed::new(),
            },
        };

        // Commit as a member if the instance has joined its group, and otherwise as a non-member.
        if let Source::Subscribed(subscription) = &mut self.source
            && let Some(member) = subscription.member().await?
        {
            member.commit_offsets(&offsets).await?;
        } else if !offsets.is_empty() {
            let mut client = self.caller.client().await?;
            client.commit(&self.config.group, &offsets).await?;
        }
        Ok(())
    }

    /// Waits for records, and returns them as a JSON array.
    pub(super) async fn read(&mut self, limits: ReadLimits) -> Result<String, ProxyError> {
        loop {
            // Do what is due before a fetch. A new read means that the client has processed the
            // previous records, so this is when they are committed automatically.
            let consumer = match &mut self.source {
                Source::None => return Err(ProxyError::IllegalState(NOTHING_TO_READ.to_owned())),
                Source::Manual(manual) => {
                    manual.auto_commit(&self.config).await?;
                    Some(&mut manual.consumer)
                }
                Source::Subscribed(subscription) => {
                    let deadline = limits.deadline.max(Instant::now() + MEMBERSHIP_WAIT_MIN);
                    let member = subscription.prepare_fetch(&self.caller, &self.config, deadline);
                    member.await?.map(|member| member.consumer())
                }
            };

            match consumer {
                Some(consumer) => {
                    let reading =
                        Box::pin(read_records(&self.caller, consumer, &self.decoder, limits));
                    if let Some(json) = reading.await? {
                        return Ok(json);
                    }
                }
                // The instance has not joined yet, because no topic exists or a rebalance is
                // running.
                None => sleep(limits.time_left().min(ASSIGNMENT_CHECK_INTERVAL)).await,
            }
            if limits.time_left().is_zero() {
                return Ok("[]".to_owned());
            }
        }
    }
}
