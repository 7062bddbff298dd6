//! The properties of a bucket's contents.
//!
//! The checks read a copy of the store in a simulation of their own. They therefore see a single
//! moment, are unaffected by injected faults, and take neither time nor randomness from the
//! simulation under test.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;

use tailwater_metadata::MetadataImage;
use tailwater_shards::sim::Simulation;
use tailwater_storage::TopicPartition;
use tailwater_tiered::{Bucket, Manifest, RemoteConfig, RemoteError, RemoteSegment};
use uuid::Uuid;

use super::{SERVER_TASK_INTERVAL_MS, SimBucket};
use crate::encryption::has_plaintext;

/// A cluster ID and a partition.
type PartitionPrefix = (Uuid, TopicPartition);

/// The state of the store at the last call of [`SimBucket::check_changes`].
#[derive(Default)]
pub(super) struct CheckedState {
    version: u64,
    names: Vec<String>,
    /// The segments whose objects are known to exist.
    complete: BTreeMap<PartitionPrefix, BTreeSet<RemoteSegment>>,
    deleted_topics: BTreeSet<Uuid>,
    allows_missing_objects: bool,
}

/// Splits `<cluster>/topics/<topic>/<partition>/<rest>`.
fn split_name(name: &str) -> Option<(PartitionPrefix, &str)> {
    let (cluster, rest) = name.split_once("/topics/")?;
    let (topic, rest) = rest.split_once('/')?;
    let (partition, rest) = rest.split_once('/')?;
    let id = |text| Uuid::try_parse(text).expect("an ID in an object name");
    Some((
        (
            id(cluster),
            TopicPartition::new(id(topic), partition.parse().ok()?),
        ),
        rest,
    ))
}

/// Returns the names that only the first of two sorted lists has.
fn difference<'a>(names: &'a [String], others: &'a [String]) -> impl Iterator<Item = &'a String> {
    let mut at = 0;
    names.iter().filter(move |name| {
        while at < others.len() && others[at] < **name {
            at += 1;
        }
        others.get(at) != Some(name)
    })
}

/// Returns the segments of the newest manifest, after reading all objects of those that are not in
/// `complete`.
async fn read_segments(
    bucket: Bucket,
    tp: TopicPartition,
    complete: BTreeSet<RemoteSegment>,
) -> Result<BTreeSet<RemoteSegment>, RemoteError> {
    let mut segments = BTreeSet::new();
    let Some(manifest) = bucket.load_manifest(tp).await? else {
        return Ok(segments);
    };
    let mut cursor = bucket.segments(tp, &manifest, manifest.log_start);
    while let Some(segment) = cursor.next().await? {
        if !complete.contains(&segment) {
            bucket.load_index(tp, &segment).await?;
            bucket.producers(tp, &segment).await?;
            bucket.read_range(tp, &segment, 0..segment.bytes).await?;
        }
        segments.insert(segment);
    }
    Ok(segments)
}

impl SimBucket {
    fn inspect<T: 'static>(
        &self,
        cluster: Uuid,
        read: impl AsyncFnOnce(Bucket) -> T + 'static,
    ) -> T {
        let config = RemoteConfig {
            store: Arc::new(self.store.snapshot()),
            is_read_only: true,
            ..self.config(SERVER_TASK_INTERVAL_MS)
        };
        Simulation::new(0).run(async move { read(Bucket::new(config, cluster)).await })
    }

    fn partitions(&self) -> BTreeSet<PartitionPrefix> {
        let names = self.store.names();
        names
            .iter()
            .filter_map(|name| Some(split_name(name)?.0))
            .collect()
    }

    /// Returns a partition's newest manifest, if it has one and that is readable.
    pub fn manifest(&self, tp: TopicPartition) -> Option<Rc<Manifest>> {
        let (cluster, _) = self.partitions().into_iter().find(|of| of.1 == tp)?;
        self.inspect(cluster, async move |bucket| {
            bucket.load_manifest(tp).await.ok()?
        })
    }

    /// Records that topics are being deleted, so that their objects may disappear in any order.
    pub(crate) fn mark_deleted(&self, topics: impl IntoIterator<Item = Uuid>) {
        self.checked.borrow_mut().deleted_topics.extend(topics);
    }

    /// Lets manifests name missing objects, for tests that remove objects on purpose.
    pub fn allow_missing_objects(&self) {
        self.checked.borrow_mut().allows_missing_objects = true;
    }

    /// Checks what must hold at all times, for the objects that were added or removed since the
    /// last call: the newest manifest of a partition names only objects that exist, unless its
    /// topic is being deleted, and an encrypted bucket has no record in plaintext.
    ///
    /// # Errors
    /// The violation.
    pub fn check_changes(&self) -> Result<(), String> {
        let checked = &mut *self.checked.borrow_mut();
        let version = self.store.version();
        if std::mem::replace(&mut checked.version, version) == version {
            return Ok(());
        }
        let before = std::mem::replace(&mut checked.names, self.store.names());
        let mut changed = BTreeSet::new();
        for name in difference(&checked.names, &before) {
            if self.keys.borrow().is_some()
                && self
                    .store
                    .object(name)
                    .is_some_and(|data| has_plaintext(&data))
            {
                return Err(format!("no plaintext: object {name} has a record"));
            }
            let manifest = split_name(name).filter(|(_, rest)| rest.starts_with("manifests/"));
            changed.extend(manifest.map(|(prefix, _)| prefix));
        }
        for (prefix, rest) in
            difference(&before, &checked.names).filter_map(|name| split_name(name))
        {
            let Some((base, _)) = rest
                .strip_prefix("segments/")
                .and_then(|of| of.split_once('-'))
            else {
                changed.insert(prefix);
                continue;
            };
            let base: i64 = base.parse().expect("a base offset in a segment's name");
            let complete = checked.complete.entry(prefix).or_default();
            if complete.iter().any(|segment| segment.base_offset == base) {
                complete.retain(|segment| segment.base_offset != base);
                changed.insert(prefix);
            }
        }
        for prefix @ (cluster, tp) in changed {
            if checked.deleted_topics.contains(&tp.topic) || checked.allows_missing_objects {
                continue;
            }
            let complete = checked.complete.remove(&prefix).unwrap_or_default();
            match self.inspect(cluster, async move |bucket| {
                read_segments(bucket, tp, complete).await
            }) {
                Ok(segments) => drop(checked.complete.insert(prefix, segments)),
                Err(error @ RemoteError::Missing { .. }) => {
                    return Err(format!(
                        "the newest manifest names only existing objects: {error}"
                    ));
                }
                // Tests corrupt objects and replace keys on purpose. `check_clean` reports those
                // errors.
                Err(_) => {}
            }
        }
        Ok(())
    }

    /// Checks what must hold some time after the last fault: the bucket verifies, has no orphans,
    /// and has only topics that exist in `image`.
    ///
    /// # Errors
    /// The violation.
    pub fn check_clean(&self, image: &MetadataImage) -> Result<(), String> {
        let is_journal = |name: &&String| name.contains("/journals/") && name.contains("/data/");
        if let Some(name) = self.store.names().iter().find(is_journal) {
            return Err(format!("no orphans: {name} has not been swept"));
        }
        let mut clusters = BTreeSet::new();
        for (cluster, tp) in self.partitions() {
            if image.topics().all(|topic| topic.id != tp.topic) {
                return Err(format!("no orphans: {tp:?} is deleted but has objects"));
            }
            clusters.insert(cluster);
        }
        for cluster in clusters {
            let report = self.inspect(cluster, async |bucket| bucket.verify().await);
            let report = report.map_err(|error| format!("the bucket verifies: {error}"))?;
            if !report.problems.is_empty() {
                return Err(format!("the bucket verifies: {:?}", report.problems));
            }
            if !report.orphans.is_empty() {
                return Err(format!("no orphans: {:?}", report.orphans));
            }
        }
        Ok(())
    }
}
