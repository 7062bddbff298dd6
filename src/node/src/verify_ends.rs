//! Checks, for `tailwater verify URL -b HOST`, that a bucket has every acknowledged record of its
//! diskless topics.
//!
//! A *diskless* topic acknowledges records only once they are in the object storage bucket, where
//! the newest are in *journal* objects. A bucket that has lost its newest journal objects looks
//! like an earlier, valid state of itself. Only the running cluster can reveal the loss.
//!
//! The caller first gets the high watermarks with [`HighWatermarks::load`], then reads the bucket,
//! and then calls [`HighWatermarks::problems`]. For example, if the high watermark was 100 and the
//! bucket ends at offset 90, then offsets 90 to 99 are lost.

use std::collections::BTreeMap;
use std::sync::Arc;

use anyhow::ensure;
use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine as _};
use tailwater_client::{Error, ErrorCode, OffsetLookup, OffsetQuery, Topic, block_on};
use tailwater_settings::client::{BlockingClient, Target};
use tailwater_storage::TopicPartition;
use uuid::Uuid;

/// The high watermarks of the diskless topics that the user may describe, by topic ID.
#[derive(Default)]
pub(crate) struct HighWatermarks(BTreeMap<Uuid, TopicWatermarks>);

struct TopicWatermarks {
    name: Arc<str>,
    /// The offsets by partition index, unless a partition is unavailable.
    offsets: Result<Vec<i64>, Error>,
}

impl HighWatermarks {
    /// Requests the high watermarks from `target`, and fails if that is not the cluster
    /// `cluster_id`. Blocks.
    pub(crate) fn load(target: &Target, cluster_id: Uuid) -> anyhow::Result<Self> {
        let mut client = target.connect()?;
        let cluster = block_on(client.describe(None))?;
        let found = cluster.id.unwrap_or_default();
        let expected = BASE64_URL_SAFE_NO_PAD.encode(cluster_id);
        ensure!(
            found == expected,
            "the bucket belongs to cluster {expected}, but the brokers belong to cluster {found}; \
             check the URL and -b"
        );

        let names = Vec::from_iter(cluster.topics.keys().map(|name| &**name));
        let modes = block_on(client.topic_config_values(&names, "storage.mode"))?;
        let is_diskless = |name: &str| modes.get(name).is_some_and(|mode| mode == "diskless");
        let diskless = cluster
            .topics
            .values()
            .filter(|topic| is_diskless(&topic.name));

        let topics = diskless.map(|topic| {
            let offsets = high_watermarks(&mut client, topic);
            let name = Arc::clone(&topic.name);
            (topic.id, TopicWatermarks { name, offsets })
        });
        Ok(Self(topics.collect()))
    }

    /// Returns whether [`Self::load`] may have omitted a topic only because the user lacks a
    /// permission, and not because the topic was deleted. Blocks.
    pub(crate) fn is_hidden(target: &Target, name: &str, id: Uuid) -> anyhow::Result<bool> {
        let cluster = block_on(target.connect()?.describe(Some(&[name])))?;
        let denied = ErrorCode::TopicAuthorizationFailed.code();
        let topic = cluster.topics.get(name);
        Ok(topic.is_some_and(|topic| topic.id == id || topic.error == denied))
    }

    /// Returns whether the cluster has reported `topic` as a diskless topic.
    pub(crate) fn contains(&self, topic: Uuid) -> bool {
        self.0.contains_key(&topic)
    }

    /// Returns the problems by topic ID: the partitions whose `end_offsets` in the bucket are below
    /// their high watermarks, and the topics that cannot be compared.
    pub(crate) fn problems(
        &self,
        end_offsets: &BTreeMap<TopicPartition, i64>,
    ) -> BTreeMap<Uuid, Vec<String>> {
        let mut problems = BTreeMap::<_, Vec<_>>::new();
        for (&id, TopicWatermarks { name, offsets }) in &self.0 {
            let mut add = |problem| problems.entry(id).or_default().push(problem);
            let offsets = match offsets {
                Ok(offsets) => offsets,
                Err(error) => {
                    add(format!(
                        "diskless topic {name} is unavailable, as after a takeover that found \
                         records missing; see the brokers' logs: {error}"
                    ));
                    continue;
                }
            };

            for (index, &high_watermark) in (0..).zip(offsets) {
                let end = end_offsets.get(&TopicPartition::new(id, index));
                let end = end.copied().unwrap_or(0);
                if end < high_watermark {
                    add(format!(
                        "the bucket lacks the acknowledged offsets {end} to {} of {name}-{index}; \
                         put the journal objects back, or copy the records with `tailwater \
                         consume` before any broker restarts",
                        high_watermark - 1
                    ));
                }
            }
        }
        problems
    }
}

fn high_watermarks(client: &mut BlockingClient, topic: &Topic) -> Result<Vec<i64>, Error> {
    let query =
        |index| OffsetLookup::new(Arc::clone(&topic.name), index, OffsetQuery::HighWatermark);
    let queries = Vec::from_iter(
        topic
            .partitions
            .iter()
            .map(|partition| query(partition.index)),
    );
    block_on(client.offsets_or_end(&queries))
}
