//! A gateway fetches a topic once for all subscribers with the same credentials and format. This
//! module tracks those shared fetches, and holds their limits.
//!
//! - A *feed* is one such shared fetch.
//! - A *chunk* is the converted records of one fetch in one partition.
//! - The *ring* is a feed's buffer of its newest chunks.
//! - A *fallback fetch* is one that a subscriber makes for itself when it is behind the ring.
//!
//! [`Feeds::join`] starts a feed for its first subscriber, and the feed removes itself after its
//! last.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use tailwater_service::{Budget, GaugeGuard, Quota, lock};
use tokio::sync::watch;

use crate::feed::{Feed, FeedKey};
use crate::{FeedError, Subscription};

const FEEDS_MAX: usize = 256;
const FALLBACKS_MAX: usize = 64;
const RING_BYTES_MAX: usize = 4 << 20;
/// The memory for the chunks of feeds. The chunks of fallback fetches have the same amount again.
/// Fetches wait while it is used up. Rings take at most a quarter, and the rest is for evicted
/// chunks that are still being sent.
const CHUNKS_BYTES_MAX: usize = 256 << 20;

/// The feeds of one instance of a gateway, and the limits that they share.
pub struct Feeds {
    running: Mutex<HashMap<FeedKey, Arc<Feed>>>,
    /// The limit on running feeds, by principal.
    quota: Quota,
    shared_fetches: Gauge,
    pub(crate) fallback_fetches: Counter,
    /// The limit on concurrent fallback fetches.
    pub(crate) fallbacks: Budget,
    pub(crate) shared_memory: Budget,
    pub(crate) fallback_memory: Budget,
}

impl Feeds {
    /// Creates an empty set. The metrics count the running feeds, and the fetches for a single
    /// subscriber.
    #[must_use]
    pub fn new(shared_fetches: Gauge, fallback_fetches: Counter) -> Arc<Self> {
        Arc::new(Self {
            running: Mutex::default(),
            quota: Quota::new(FEEDS_MAX),
            shared_fetches,
            fallback_fetches,
            fallbacks: Budget::new(FALLBACKS_MAX),
            shared_memory: Budget::new(CHUNKS_BYTES_MAX),
            fallback_memory: Budget::new(CHUNKS_BYTES_MAX),
        })
    }

    /// Returns a subscription's feed and its notifications. Starts the feed if it is not running.
    pub(crate) fn join(
        &self,
        subscription: &Subscription,
        topic_id: u128,
    ) -> Result<(Arc<Feed>, watch::Receiver<Option<FeedError>>), FeedError> {
        let caller = &subscription.caller;
        let key = FeedKey {
            login: caller.login_id(),
            topic: Arc::clone(&subscription.topic),
            topic_id,
            format_id: subscription.renderer.format_id(),
        };

        let mut feeds = lock(&self.running);
        if let Some(feed) = feeds.get(&key) {
            return Ok((Arc::clone(feed), feed.changes.subscribe()));
        }

        // Start a feed. Its task keeps the permit and the gauge until it ends.
        let permit = self.quota.try_acquire(caller.principal());
        let permit = permit.ok_or(FeedError::TooManyFeeds)?;
        let gauge = GaugeGuard::new(&self.shared_fetches);
        let feed = Arc::new(Feed::new(key.clone(), subscription));
        let changes = feed.changes.subscribe();
        feeds.insert(key, Arc::clone(&feed));
        let running = Arc::clone(&feed).run();
        tokio::spawn(async move {
            running.await;
            drop((permit, gauge));
        });
        Ok((feed, changes))
    }

    /// Returns the current size limit of each ring, which falls as more feeds run.
    pub(crate) fn ring_bytes_max(&self) -> usize {
        RING_BYTES_MAX.min(CHUNKS_BYTES_MAX / 4 / lock(&self.running).len().max(1))
    }

    pub(crate) fn remove(&self, key: &FeedKey) {
        lock(&self.running).remove(key);
    }

    /// Removes a feed if it has no subscribers, and returns whether it did. Subscribers join under
    /// the same lock, so no subscriber is left with a removed feed.
    pub(crate) fn remove_if_unused(&self, feed: &Feed) -> bool {
        let mut feeds = lock(&self.running);
        feed.changes.receiver_count() == 0 && feeds.remove(&feed.key).is_some()
    }
}
