//! The state that a link's tasks share across all shards (one thread per core): the *routes*, which
//! are the metadata of the mirrored *source* cluster, the rate limiter, and each shard's status
//! report.
//!
//! Writers replace a value as a whole, so a lock is held only to copy a pointer and never on the
//! data path.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tailwater_broker::link::LinkReport;
use tailwater_client::Cluster;
use tailwater_metadata::link::LinkStatus;
use tailwater_metadata::{MetadataImage, Topic};
use tailwater_shards::{Instant, shard};

use crate::rate_limiter::RateLimiter;
use crate::source::Source;

/// The interval at which tasks poll the shared state.
pub(crate) const TICK: Duration = Duration::from_millis(100);

/// A shared cell that holds the most recently published value.
#[derive(Debug, Default)]
pub(crate) struct Latest<T>(Mutex<Arc<T>>);

impl<T> Latest<T> {
    pub(crate) fn load(&self) -> Arc<T> {
        Arc::clone(&self.0.lock().unwrap_or_else(PoisonError::into_inner))
    }

    pub(crate) fn store(&self, value: T) {
        // Swap, so that the old value is dropped after the lock is released.
        let mut value = Arc::new(value);
        std::mem::swap(
            &mut *self.0.lock().unwrap_or_else(PoisonError::into_inner),
            &mut value,
        );
    }
}

#[derive(Debug, Default)]
pub(crate) struct SharedState {
    pub(crate) routes: Latest<Option<Arc<Routes>>>,
    /// Set when `routes` appears to be out of date.
    pub(crate) routes_are_stale: AtomicBool,
    pub(crate) rate_limiter: RateLimiter,
    /// Each shard's last report and the local metadata, for threads that have no broker handle.
    reports: Vec<Latest<LinkReport>>,
    image: Latest<Option<Arc<MetadataImage>>>,
}

impl SharedState {
    pub(crate) fn new(shards: u16) -> Self {
        Self {
            reports: (0..shards).map(|_| Latest::default()).collect(),
            ..Self::default()
        }
    }

    pub(crate) fn mark_routes_stale(&self) {
        self.routes_are_stale.store(true, Ordering::Relaxed);
    }

    pub(crate) fn publish(&self, image: Arc<MetadataImage>, report: LinkReport) {
        self.reports[usize::from(shard().0)].store(report);
        self.image.store(Some(image));
    }

    /// Merges the shards' last reports into the link's status, without the partitions that other
    /// nodes lead.
    pub(crate) fn local_status(&self, link: &str) -> Option<LinkStatus> {
        let image = Option::clone(&self.image.load())?;
        let mut all = LinkReport::default();
        for report in &self.reports {
            all.merge(LinkReport::clone(&report.load()));
        }
        let mut status = all.into_status(&image, link).ok()?;
        for topic in &mut status.topics {
            topic.partitions.retain(Option::is_some);
        }
        Some(status)
    }
}

/// The source's brokers, and the topics that the link selects, by their names on the source.
#[derive(Debug)]
pub(crate) struct Routes {
    pub(crate) source: Arc<Source>,
    pub(crate) cluster: Cluster,
    /// When the last complete metadata sync began.
    pub(crate) complete_at: Option<Instant>,
}

impl Routes {
    /// Returns the source topic that `local` mirrors or used to mirror. Returns `None` if the
    /// source cluster or topic has been replaced by another, or if mirroring has stopped until an
    /// operator decides.
    pub(crate) fn source_of(&self, local: &Topic) -> Option<&Arc<tailwater_client::Topic>> {
        let origin = local
            .origin
            .as_ref()
            .filter(|origin| origin.held.is_none())?;
        let is_same_cluster = *origin.cluster_id == *self.cluster.id.as_deref().unwrap_or_default();
        self.cluster
            .topics
            .get(&*self.source.link.prefixes.source_name(&local.name))
            .filter(|topic| is_same_cluster && origin.is_topic(topic.id))
    }
}
