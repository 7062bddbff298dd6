//! The entry points of ListOffsets, OffsetForLeaderEpoch, DeleteRecords, DescribeLogDirs and
//! DescribeProducers.
//!
//! These methods run on the shard that received the request. Each resolves the request's
//! partitions, sends one message to every shard that owns some of them, and puts the results back
//! in request order ([`BrokerShard::call_owners`]). The *bucket* is the object store behind tiered
//! storage.

use super::handlers::{
    handle_delete_records, handle_describe_producers, handle_epoch_ends, handle_log_sizes,
};
use super::list::list_offsets_on;
use super::{
    DeleteRecords, EpochQuery, LogDir, LogDirQuery, LowWatermark, OffsetQuery, PartitionSize,
    TopicSizes,
};
use crate::broker::{Broker, BrokerShard};
use crate::cross_shard::{CallKind, ShardStopped};
use crate::routing::topic_with_partition;
use crate::{BrokerError, ResponseBudget};
use futures_util::future::LocalBoxFuture;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tailwater_metadata::{MetadataError, MetadataImage, TopicTarget};
use tailwater_partition::{ActiveProducer, EpochEnd, Isolation, OffsetFound};
use tailwater_shards::{ShardId, now, timeout};
use tailwater_storage::TopicPartition;

/// The extra time that a requester waits beyond a timeout that the owning shard applies, so that
/// the owner's results still arrive.
pub(super) const OWNER_REPLY_DELAY_MAX: Duration = Duration::from_millis(50);

impl Broker {
    /// Handles ListOffsets. Returns one result per query, in order.
    pub async fn list_offsets(
        &self,
        isolation: Isolation,
        queries: Vec<OffsetQuery>,
    ) -> Vec<Result<OffsetFound, BrokerError>> {
        self.list_offsets_within(Some(isolation), queries, None)
            .await
    }

    /// Like [`Self::list_offsets`]. Without `isolation`, it uses this broker's replicas whether
    /// they lead or follow, and the latest offset is the log end offset. A lookup in the bucket
    /// fails with `RequestTimedOut` after `remote_wait_max` (KIP-1075), and at the latest after
    /// `remote.list.offsets.request.timeout.ms`.
    pub async fn list_offsets_within(
        &self,
        isolation: Option<Isolation>,
        queries: Vec<OffsetQuery>,
        remote_wait_max: Option<Duration>,
    ) -> Vec<Result<OffsetFound, BrokerError>> {
        let broker = &self.inner;
        let limit_ms = broker.settings().remote_list_offsets_timeout_ms;
        let limit = Duration::from_millis(limit_ms.min(u32::MAX.into()));
        let deadline = now() + remote_wait_max.map_or(limit, |wait| wait.min(limit));

        let route = |query: OffsetQuery| self.route(query.topic, query.partition, query);
        broker
            .call_owners(queries.into_iter().map(route), async |owner, queries| {
                list_offsets_on(broker, owner, isolation, queries, deadline).await
            })
            .await
    }

    /// Handles OffsetForLeaderEpoch. Returns one result per query, in order.
    pub async fn epoch_ends(&self, queries: Vec<EpochQuery>) -> Vec<Result<EpochEnd, BrokerError>> {
        let broker = &self.inner;
        let route = |query: EpochQuery| self.route(query.topic, query.partition, query);
        broker
            .call_owners(queries.into_iter().map(route), async |owner, queries| {
                let find = async move |broker: &Rc<BrokerShard>| {
                    handle_epoch_ends(&broker.partitions, &queries).await
                };
                Ok(invoke_with_disk_io(broker, owner, find).await?)
            })
            .await
    }

    /// Durably advances log start offsets, on the leader and on all live followers. Returns one
    /// result per partition, in order.
    pub fn delete_records(
        &self,
        parts: Vec<DeleteRecords>,
        wait_max: Duration,
    ) -> LocalBoxFuture<'_, Vec<LowWatermark>> {
        Box::pin(async move {
            let broker = &self.inner;
            let route = |part: DeleteRecords| {
                check_deletable(&broker.image(), part.topic)?;
                self.route(part.topic, part.partition, part.offset)
            };

            broker
                .call_owners(parts.into_iter().map(route), async |owner, parts| {
                    let deleted = async {
                        let delete = async move |broker: &Rc<BrokerShard>| {
                            handle_delete_records(&broker.partitions, parts, wait_max).await
                        };
                        Ok(invoke_with_disk_io(broker, owner, delete).await?)
                    };
                    // The owner applies `wait_max` to each partition. This timeout covers the wait
                    // for the owner.
                    timeout(wait_max + OWNER_REPLY_DELAY_MAX, deleted)
                        .await
                        .unwrap_or(Err(BrokerError::RequestTimedOut))
                })
                .await
        })
    }

    /// Returns partition sizes; only this shard's on a [`Broker::direct`] handle. As in Kafka,
    /// unknown partitions are omitted.
    pub fn describe_log_dirs(
        &self,
        query: LogDirQuery,
    ) -> LocalBoxFuture<'_, Result<LogDir, BrokerError>> {
        Box::pin(async move {
            let broker = &self.inner;
            let routing = self.routing;
            let image = broker.image();
            let mut wanted = wanted_partitions(&image, query);
            wanted.retain(|(_, tp)| routing.covers(broker.shard, broker.owner(*tp)));

            // Ask the owning shards for the sizes.
            let queries = wanted.iter().map(|(_, tp)| Ok((*tp, ())));
            let sizes = broker.call_owners(queries, async |owner, queries| {
                let measure = async move |broker: &Rc<BrokerShard>| {
                    let tps = queries.into_iter().map(|(tp, ())| tp);
                    handle_log_sizes(&broker.partitions.borrow(), tps)
                };
                Ok(broker.invoke_on(owner, CallKind::Client, measure).await?)
            });
            let sizes = sizes.await;

            // Group the sizes by topic. A topic's partitions are adjacent in `wanted`.
            let mut remote = BTreeMap::new();
            let mut topics: Vec<TopicSizes> = Vec::new();
            for ((name, tp), size) in wanted.into_iter().zip(sizes) {
                let size = match size {
                    Ok(size) => size,
                    Err(BrokerError::ShuttingDown) => return Err(BrokerError::ShuttingDown),
                    // This broker has no replica of the partition.
                    Err(_) => continue,
                };
                if let Some(stats) = size.remote {
                    remote.insert((Arc::clone(&name), tp.partition), stats);
                }
                let partition = PartitionSize {
                    index: tp.partition,
                    bytes: size.local_bytes,
                };
                match topics.last_mut() {
                    Some(last) if last.name == name => last.partitions.push(partition),
                    _ => topics.push(TopicSizes {
                        name,
                        partitions: vec![partition],
                    }),
                }
            }

            // Measure the volume.
            let path = std::path::PathBuf::from(&broker.data_dir);
            let space = tailwater_shards::dir::free_bytes(&path).await;
            let space = space.map_err(|error| BrokerError::Storage {
                detail: error.to_string(),
            })?;

            Ok(LogDir {
                path: broker.data_dir.clone(),
                total_bytes: i64::try_from(space.total_bytes).unwrap_or(i64::MAX),
                usable_bytes: i64::try_from(space.free_bytes).unwrap_or(i64::MAX),
                topics,
                remote,
            })
        })
    }

    /// Returns the active producers of each partition, in order. Results that do not fit in
    /// `budget` are replaced by [`BrokerError::ResponseTooLarge`].
    pub fn producers<'a>(
        &'a self,
        partitions: Vec<(TopicTarget, i32)>,
        budget: &'a ResponseBudget,
    ) -> LocalBoxFuture<'a, Vec<Result<Vec<ActiveProducer>, BrokerError>>> {
        Box::pin(async move {
            let route = |(topic, partition)| self.route(topic, partition, ());
            self.inner
                .call_owners(partitions.into_iter().map(route), async |owner, queries| {
                    let tps = queries.into_iter().map(|(tp, ())| tp).collect();
                    let budget = budget.clone();
                    let describe = async move |broker: &Rc<BrokerShard>| {
                        handle_describe_producers(&broker.partitions, tps, &budget).await
                    };
                    Ok(self
                        .inner
                        .invoke_on(owner, CallKind::Client, describe)
                        .await?)
                })
                .await
        })
    }

    /// Resolves a partition that this handle serves, and pairs it with its query.
    fn route<Q>(
        &self,
        topic: TopicTarget,
        partition: i32,
        query: Q,
    ) -> Result<(TopicPartition, Q), BrokerError> {
        let broker = &self.inner;
        let topic_id = topic_with_partition(&broker.image(), topic, partition)?.id;
        let tp = TopicPartition::new(topic_id, partition);
        if self.routing.covers(broker.shard, broker.owner(tp)) {
            Ok((tp, query))
        } else {
            Err(BrokerError::NotLeaderOrFollower)
        }
    }
}

/// Runs a call that may wait for disk I/O on `owner`. Calls to other shards need a permit, so that
/// slow calls cannot fill the queues between the shards. A call on this shard uses no queue and
/// ends with its caller, so it needs no permit.
pub(super) async fn invoke_with_disk_io<T: Send + 'static>(
    broker: &Rc<BrokerShard>,
    owner: ShardId,
    call: impl AsyncFnOnce(&Rc<BrokerShard>) -> T + Send + 'static,
) -> Result<T, ShardStopped> {
    if owner == broker.shard {
        return Ok(call(broker).await);
    }
    broker
        .invoke_limited(&broker.disk_requests, owner, CallKind::Client, call)
        .await
}

/// Rejects DeleteRecords for internal topics, which hold coordinator state, and for mirror topics.
fn check_deletable(image: &MetadataImage, topic: TopicTarget) -> Result<(), BrokerError> {
    let TopicTarget::Known(id) = topic else {
        return Ok(());
    };
    match image.topic_by_id(id) {
        Some(topic) if topic.is_internal() => Err(MetadataError::InvalidTopic(format!(
            "Cannot delete records of internal topic {}.",
            topic.name
        ))
        .into()),
        // As in Kafka. The oldest records of a compacted topic can be the latest of their keys.
        Some(topic) if topic.config.compact && !topic.config.delete => {
            Err(MetadataError::PolicyViolation(format!(
                "Cannot delete records of {}, whose cleanup.policy is only compact.",
                topic.name
            ))
            .into())
        }
        Some(topic) => Ok(topic.check_writable()?),
        None => Ok(()),
    }
}

/// Returns the existing partitions that `query` selects, each with its topic's name, grouped by
/// topic.
fn wanted_partitions(image: &MetadataImage, query: LogDirQuery) -> Vec<(Arc<str>, TopicPartition)> {
    let Some(topics) = query else {
        let all = image.topics().flat_map(|topic| {
            (0..topic.partitions)
                .map(|partition| (topic.name.clone(), TopicPartition::new(topic.id, partition)))
        });
        return all.collect();
    };

    // A repeated topic or partition is reported once.
    let mut wanted = BTreeMap::new();
    for (name, partitions) in topics {
        let Some(topic) = image.topic(&name) else {
            continue;
        };
        for partition in partitions
            .into_iter()
            .filter(|partition| (0..topic.partitions).contains(partition))
        {
            wanted.insert(
                (name.clone(), partition),
                TopicPartition::new(topic.id, partition),
            );
        }
    }

    wanted
        .into_iter()
        .map(|((name, _), tp)| (name, tp))
        .collect()
}
