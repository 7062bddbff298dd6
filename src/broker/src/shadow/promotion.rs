//! Promotes a shadow topic to an ordinary topic in three durable steps: stop mirroring; start a new leader epoch and
//! abort open transactions in each partition; accept producers. Repeating an interrupted promotion completes it.

use std::rc::Rc;
use std::time::Duration;

use tailwater_metadata::config::{
    Alteration, ConfigChange, ConfigEntry, ConfigSource, ConfigType, DELETE, Listing, ResourceKind,
};
use tailwater_metadata::request::{BeginPromotionRequest, EndPromotionRequest};
use tailwater_metadata::{Handover, MetadataImage, SOURCE_CONFIG, Topic};
use tailwater_shards::{now, sleep};
use uuid::Uuid;

use crate::BrokerError;
use crate::broker::BrokerShard;
use crate::cross_shard::hold_until_reply;

/// The timeout for a shard's wait for truncations and WAL space during a promotion.
const WAIT_MAX: Duration = Duration::from_secs(20);
const WAIT_STEP: Duration = Duration::from_millis(10);

/// Returns the `shadow.source` entry that DescribeConfigs adds for a shadow topic.
pub(crate) fn source_entry(topic: &Topic, listing: Listing<'_>) -> Option<ConfigEntry> {
    let origin = topic
        .shadow()
        .filter(|_| listing.wants(SOURCE_CONFIG) && !topic.is_bucket_view())?;
    let documentation =
        "The cluster that this shadow topic mirrors. Deleting this key promotes the topic.";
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

/// Returns the ID of the shadow topic that `change` promotes. A change is a promotion if it deletes `shadow.source` and
/// does nothing else.
pub(crate) fn to_promote(image: &MetadataImage, change: &ConfigChange) -> Option<Uuid> {
    let topic = image.topic(&change.resource.name)?;
    let Alteration::Operations(operations) = &change.alteration else {
        return None;
    };
    let deletes = matches!(&operations[..], [(name, DELETE, _)] if name == SOURCE_CONFIG);
    (deletes
        && change.resource.kind == ResourceKind::Topic
        && topic.shadow().is_some()
        && !topic.is_bucket_view())
    .then_some(topic.id)
}

/// Runs all three promotion steps for topic `id`.
pub(crate) async fn promote(broker: &Rc<BrokerShard>, id: Uuid) -> Result<(), BrokerError> {
    broker
        .send_to_controller(BeginPromotionRequest { topic_id: id })
        .await?;
    let permit = broker.disk_requests.acquire(1).await;
    let sender = Rc::clone(broker);
    let replies = hold_until_reply(permit, async move {
        sender
            .broadcast(async move |broker| hand_over(broker, id).await)
            .await
    });
    let mut all = Vec::new();
    for reply in replies.await {
        all.extend(reply??);
    }
    all.sort_unstable_by_key(|(partition, _)| *partition);
    let handovers = all.into_iter().map(|(_, handover)| handover).collect();
    let request = EndPromotionRequest {
        topic_id: id,
        handovers,
    };
    broker.send_to_controller(request).await
}

/// Runs the second promotion step for this shard's partitions: starts a new leader epoch and aborts open transactions.
async fn hand_over(broker: &BrokerShard, id: Uuid) -> Result<Vec<(i32, Handover)>, BrokerError> {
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
        // A concurrent promotion may have finished, in which case open transactions belong to clients and must stay.
        let Some(source_epoch) = partition
            .topic()
            .shadow()
            .map(|origin| origin.epoch(tp.partition))
        else {
            return Ok(Vec::new());
        };
        let epoch = broker.partition_state(&topic, tp.partition).leader_epoch;
        handovers.push((
            tp.partition,
            partition.take_over_from_source(source_epoch, epoch)?,
        ));
    }
    // Only a checkpoint persists the removal of producer IDs.
    while !broker.storage.checkpoint_now().await? {
        wait().await?;
    }
    Ok(handovers)
}
