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
use std::sync::{Arc, LazyLock, Mutex};

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use tailwater_service::{Budget, GaugeGuard, Quota, lock, memory_limit};
use tokio::sync::watch;

use crate::feed::{Feed, FeedKey};
use crate::{FeedError, Subscription};

const FEEDS_MAX: usize = 256;
const FALLBACKS_MAX: usize = 64;
const RING_BYTES_MAX: usize = 4 << 20;

/// The size of each of the two budgets for chunks: a sixteenth of `--services-memory`.
static CHUNKS_BYTES_MAX: LazyLock<usize> = LazyLock::new(|| memory_limit() / 16);
/// The memory for the chunks of all gateways' feeds. Fetches wait while it is used up. Rings take at
/// most a quarter, and the rest is for evicted chunks that are still being sent.
pub(crate) static SHARED_MEMORY: LazyLock<Budget> =
    LazyLock::new(|| Budget::new(*CHUNKS_BYTES_MAX));
/// The memory for the chunks of all gateways' fallback fetches, which wait while it is used up.
pub(crate) static FALLBACK_MEMORY: LazyLock<Budget> =
    LazyLock::new(|| Budget::new(*CHUNKS_BYTES_MAX));
/// The number of rings in all gateways.
static RINGS: LazyLock<Gauge> = LazyLock::new(Gauge::default);

/// Returns the current size limit of each ring, which falls as more feeds run.
pub(crate) fn ring_bytes_max() -> usize {
    let rings = usize::try_from(RINGS.get()).unwrap_or(0).max(1);
    RING_BYTES_MAX.min(*CHUNKS_BYTES_MAX / 4 / rings)
}

/// The feeds of one instance of a gateway, and the limits that they share.
pub struct Feeds {
    running: Mutex<HashMap<FeedKey, Arc<Feed>>>,
    /// The limit on running feeds, by principal.
    quota: Quota,
    shared_fetches: Gauge,
    pub(crate) fallback_fetches: Counter,
    /// The limit on concurrent fallback fetches.
    pub(crate) fallbacks: Budget,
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

        // Start a feed. Its task keeps the permit and the gauges until it ends.
        let permit = self.quota.try_acquire(caller.principal());
        let permit = permit.ok_or(FeedError::TooManyFeeds)?;
        let gauges = [&self.shared_fetches, &*RINGS].map(GaugeGuard::new);
        let feed = Arc::new(Feed::new(key.clone(), subscription));
        let changes = feed.changes.subscribe();
        feeds.insert(key, Arc::clone(&feed));
        let running = Arc::clone(&feed).run();
        tokio::spawn(async move {
            running.await;
            drop((permit, gauges));
        });
        Ok((feed, changes))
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
