//! A shadow becomes an ordinary topic, in three durable steps: the copying ends; each partition begins its own
//! epoch and aborts what is open; producers are let in. A promotion that was broken off is finished by another.

use std::rc::Rc;
use std::time::Duration;

use futures_util::future::join_all;
use tailwater_shards::{ShardId, now, sleep, wall_clock_ms};
use uuid::Uuid;

use super::ask;
use crate::BrokerError;
use crate::broker::Inner;
use crate::config::{
    Alteration, ConfigChange, ConfigEntry, ConfigSource, ConfigType, DELETE, Listing, ResourceKind,
};
use crate::messages::{ShardReply, ShardRequest};
use crate::metadata::{Handover, MetadataImage, PRODUCER_IDS_OF_GENERATION, SOURCE_CONFIG, Topic};
use crate::partition::Partition;

/// How long a shard waits for truncations and for room in its WAL; then the promotion has timed out.
const WAIT_MAX: Duration = Duration::from_secs(20);
const WAIT_STEP: Duration = Duration::from_millis(10);

/// What DescribeConfigs tells of a shadow beside its configurations.
pub(crate) fn source_entry(topic: &Topic, listing: Listing<'_>) -> Option<ConfigEntry> {
    let origin = topic.shadow().filter(|_| listing.wants(SOURCE_CONFIG))?;
    let documentation = "The cluster whose topic this one copies. To delete it promotes the topic.";
    Some(ConfigEntry {
        name: SOURCE_CONFIG.to_owned(),
        value: Some(origin.source.to_string()),
        read_only: false,
        source: ConfigSource::DynamicTopic,
        sensitive: false,
        synonyms: Vec::new(),
        kind: ConfigType::String,
        documentation: listing.documentation.then(|| documentation.to_owned()),
    })
}

/// The shadow that this change promotes: it deletes the source, and does nothing else.
pub(crate) fn to_promote(image: &MetadataImage, change: &ConfigChange) -> Option<Uuid> {
    let topic = image.topic(&change.resource.name)?;
    let Alteration::Operations(operations) = &change.alteration else {
        return None;
    };
    let deletes = matches!(&operations[..], [(name, DELETE, _)] if name == SOURCE_CONFIG);
    (deletes && change.resource.kind == ResourceKind::Topic && topic.shadow().is_some())
        .then_some(topic.id)
}

/// See the module.
pub(crate) async fn promote(broker: &Rc<Inner>, id: Uuid) -> Result<(), BrokerError> {
    ask(broker, move |it| Ok(it.begin_promotion(id))).await?;
    let turn = broker.disk_asks.acquire(1).await;
    let asked =
        (0..broker.shards).map(|shard| broker.call(ShardId(shard), ShardRequest::HandOver(id)));
    let mut all = Vec::new();
    for reply in join_all(asked).await {
        let Ok(ShardReply::HandedOver(own)) = reply else {
            return Err(BrokerError::ShuttingDown);
        };
        all.extend(own?);
    }
    drop(turn);
    all.sort_unstable_by_key(|(partition, _)| *partition);
    let handovers = all.into_iter().map(|(_, handover)| handover).collect();
    ask(broker, move |it| {
        Ok(Vec::from_iter(it.end_promotion(id, handovers)))
    })
    .await
}

/// The second step, for the partitions of this shard.
pub(crate) async fn hand_over(
    broker: &Inner,
    id: Uuid,
) -> Result<Vec<(i32, Handover)>, BrokerError> {
    let topic = broker
        .image()
        .topic_by_id(id)
        .cloned()
        .ok_or(BrokerError::TopicGone(id))?;
    let due = now() + WAIT_MAX;
    let wait = async || {
        sleep(WAIT_STEP).await;
        if now() < due {
            Ok(())
        } else {
            Err(BrokerError::RequestTimedOut)
        }
    };
    let mut handovers = Vec::new();
    for tp in broker.own_partitions(&topic) {
        let partition = broker.partitions.borrow().find(tp)?;
        while partition.is_truncating() {
            wait().await?;
        }
        // Another promotion may have ended meanwhile: what is open now is a client's.
        let Some(source_epoch) = partition
            .topic()
            .shadow()
            .map(|origin| origin.epoch(tp.partition))
        else {
            return Ok(Vec::new());
        };
        let epoch = broker.leader_epoch(&topic, tp.partition);
        handovers.push((tp.partition, lead(&partition, source_epoch, epoch)?));
    }
    // Only a checkpoint says which producers are forgotten.
    while !broker.storage.checkpoint_now().await? {
        wait().await?;
    }
    Ok(handovers)
}

/// Makes a partition its own leader in `epoch`, which has copied up to `source_epoch`.
fn lead(partition: &Partition, source_epoch: i32, epoch: i32) -> Result<Handover, BrokerError> {
    let log = partition.log();
    let end = log.appended_end().0;
    if log.health().is_err() {
        // It serves nobody either way, and is not to keep producers from the others.
        return Ok(Handover {
            offset: end,
            aborted: 0,
        });
    }
    log.begin_epoch(epoch)?;
    partition.take_notice_down();
    let offset = log
        .epoch_end(source_epoch, end)
        .map_or(end, |(_, offset)| offset);
    // Their coordinator is the source's, and never writes here.
    let aborts = partition.producers().aborts();
    for abort in &aborts {
        partition.end_transaction(abort, 0, wall_clock_ms())?;
    }
    // A source of our own kind gives the ids that this broker gives: a new producer's batch would pass for a repeat.
    partition
        .producers()
        .forget_ids_from(PRODUCER_IDS_OF_GENERATION);
    Ok(Handover {
        offset,
        // Only markers lie beyond, also those of an attempt that was cut short.
        aborted: i32::try_from(log.appended_end().0 - offset).unwrap_or(i32::MAX),
    })
}
