//! The detection and deletion of a partition's orphaned objects, which its leader runs
//! periodically.
//!
//! The partition's latest *manifest* references its segments, directly or through *pages*. An
//! *orphan* is an object that it does not reference, such as a part of an upload that was never
//! committed, or an object whose deletion failed. [`sweep`] lists the partition's directory and
//! deletes them.
//!
//! Each leader writes in its own *session*, and later leaders have higher session numbers. An
//! object's name includes its session, so a former leader can tell which objects it must leave
//! alone.
//!
//! The `mutant::` calls are deliberate bugs that only the simulator's self-test enables. Otherwise
//! `is_injected` is false, and `mutate` returns its second argument unchanged.

use std::collections::BTreeSet;
use std::rc::Rc;

use tailwater_shards::mutant::{self, Mutant};
use tailwater_shards::{Counter, YieldingIterator, count_many};
use tailwater_storage::TopicPartition;

use crate::names::PartitionObject;
use crate::{Bucket, Manifest, ObjectId, RemoteError};

/// The number of manifests that a partition keeps, so that a manifest is rarely deleted just after
/// a reader has listed it.
const MANIFESTS_KEPT: u64 = 3;

/// Returns whether manifest `number` can be deleted once manifest `latest` is committed.
pub(crate) fn is_obsolete(number: u64, latest: u64) -> bool {
    latest.saturating_sub(number) >= MANIFESTS_KEPT
}

/// The segments and pages that a manifest references.
pub(crate) struct References {
    manifest_number: u64,
    ids: BTreeSet<ObjectId>,
}

impl References {
    /// Loads all of a manifest's pages. Fails if a page is unreadable, because no object is then
    /// known to be an orphan.
    pub(crate) async fn load(
        bucket: &Bucket,
        tp: TopicPartition,
        manifest: &Rc<Manifest>,
    ) -> Result<Self, RemoteError> {
        let mut ids: BTreeSet<_> = manifest.pages.iter().map(|page| page.id).collect();
        let mut segments = bucket.segments(tp, manifest, 0);
        while let Some(segment) = segments.next().await? {
            ids.insert(segment.id);
        }
        Ok(Self {
            manifest_number: manifest.number,
            ids,
        })
    }

    pub(crate) fn is_orphan(&self, object: PartitionObject) -> bool {
        match object {
            PartitionObject::Manifest(number) => is_obsolete(number, self.manifest_number),
            PartitionObject::Data(id) => !self.ids.contains(&id),
        }
    }
}

/// Deletes the orphans of `manifest`'s session and of earlier sessions, and returns their number.
/// `manifest` must be the last that its session has committed.
///
/// This is safe even for a fenced writer: later manifests derive from this one, and add only
/// objects of later sessions.
pub(crate) async fn sweep(
    bucket: &Bucket,
    tp: TopicPartition,
    manifest: &Rc<Manifest>,
) -> Result<u64, RemoteError> {
    let references = References::load(bucket, tp, manifest).await?;
    let session = mutant::mutate(Mutant::SweepOfLaterSessions, manifest.session, |_| u64::MAX);
    let names = bucket.names(tp);
    let is_garbage = |name: &String| match names.parse(name) {
        Some(PartitionObject::Data(id)) if id.session > session => false,
        Some(object) => references.is_orphan(object),
        None => false,
    };

    let mut listing = bucket.client().list(&names.directory);
    let mut deleted = 0;
    while let Some(listed) = listing.next_page().await? {
        let orphans = listed.into_iter().filter_yielding(is_garbage).await;
        let count = orphans.len() as u64;
        bucket.client().delete_all(orphans).await?;
        count_many(Counter::RemoteOrphansDeleted, count);
        deleted += count;
    }
    Ok(deleted)
}
