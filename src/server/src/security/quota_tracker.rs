//! Client quota accounting and throttling for one connection (KIP-13, KIP-124, KIP-599).
//!
//! Each quota is a token bucket that all connections with the same user or client ID share. A
//! request takes its bytes, CPU time or partitions from the bucket, which yields a throttle time if
//! the bucket is overdrawn ([`RequestContext::throttle`]). As in Kafka, the response is sent
//! immediately with that throttle time. The connection is then muted for that long, whether or not
//! the client backs off.
//!
//! An *edge site* is a remote broker that forwards its records to this cluster, under a user name
//! that starts with `site.`. Its quotas are enforced more strictly than those of other clients.

use std::cell::{Cell, RefCell};
use std::sync::Arc;
use std::time::Duration;

use tailwater_metadata::MetadataImage;
use tailwater_security::site::site_of_user;
use tailwater_security::{AppliedQuota, Bucket, QuotaKey};
use tailwater_shards::{Counter, count, now};
use tailwater_wire::ApiKey;

use crate::constants::REQUEST_QUOTA_WAIT_MAX;
use crate::request::RequestContext;
use crate::shard::Shard;

/// A quota that applies to a connection.
#[derive(Clone)]
struct Quota {
    bucket: Arc<Bucket>,
    /// The allowed amount per second.
    rate: f64,
}

/// The version of the access settings and the client ID for which a connection's quotas were looked
/// up. The cached quotas are valid until either changes.
struct LookupKey {
    access_version: u64,
    client_id: Option<Arc<str>>,
}

/// The quota state of one connection.
#[derive(Default)]
pub(crate) struct QuotaTracker {
    looked_up: RefCell<Option<LookupKey>>,
    /// The cached quotas, indexed by [`QuotaKey`].
    quotas: RefCell<[Option<Quota>; QuotaKey::ALL.len()]>,
    /// The throttle time for the next response.
    wait: Cell<Duration>,
}

impl QuotaTracker {
    /// Invalidates the cached quotas after the principal changes.
    pub(crate) fn forget(&self) {
        self.looked_up.replace(None);
    }

    /// Returns the connection's quota of the kind `key`, if it has one. Refreshes the cache if it
    /// is out of date.
    fn quota(
        &self,
        image: &MetadataImage,
        context: &RequestContext,
        shard: &Shard,
        key: QuotaKey,
    ) -> Option<Quota> {
        let version = image.access_version();
        let mut looked_up = self.looked_up.borrow_mut();
        let is_fresh = |cached: &LookupKey| {
            cached.access_version == version && cached.client_id == context.client_id
        };
        if !looked_up.as_ref().is_some_and(is_fresh) {
            let principal = context.session.access.principal();
            let client = context.client_id.as_deref().unwrap_or_default();
            let table = &image.security().quotas;
            let quotas = QuotaKey::ALL.map(|key| {
                let AppliedQuota { sharing, rate } =
                    table.of_client(key, principal.name(), client)?;
                let at = now().as_nanos();
                let bucket = shard.security.buckets.of(key, &sharing, rate, at);
                Some(Quota { bucket, rate })
            });

            // Measure the connection's CPU time only if it has a request quota.
            let is_timed = quotas
                .get(QuotaKey::Request as usize)
                .is_some_and(Option::is_some);
            context.session.control.is_timed.set(is_timed);
            self.quotas.replace(quotas);
            *looked_up = Some(LookupKey {
                access_version: version,
                client_id: context.client_id.clone(),
            });
        }
        self.quotas.borrow().get(key as usize)?.clone()
    }

    /// Raises the next response's throttle time to `wait`, unless it is longer already.
    fn throttle_at_least(&self, wait: Duration) {
        self.wait.set(self.wait.get().max(wait));
    }
}

impl RequestContext {
    /// Charges created or deleted partitions to the mutation quota. Returns `false` if the quota is
    /// exhausted and the request must be rejected. Request versions without that error are
    /// throttled instead.
    pub(crate) fn try_charge_mutations(&self, shard: &Shard, partitions: usize) -> bool {
        let image = shard.broker.image();
        if image.security().quotas.is_empty() {
            return true;
        }
        let quotas = &self.session.quotas;
        let Some(Quota { bucket, rate }) = quotas.quota(&image, self, shard, QuotaKey::Mutation)
        else {
            return true;
        };

        // The first version of each API that knows THROTTLING_QUOTA_EXCEEDED. The last arm is for
        // CreatePartitions. StreamsGroupHeartbeat, which creates internal topics, falls into that
        // arm too.
        let rejects_from = match self.header.api {
            ApiKey::CreateTopics => 6,
            ApiKey::DeleteTopics => 5,
            _ => 3,
        };

        let window = image.settings().mutation_window;
        let at = now().as_nanos();
        let wait = bucket.wait(window, at);
        if wait > Duration::ZERO && self.header.version >= rejects_from {
            bucket.count(0, wait);
            quotas.throttle_at_least(wait);
            return false;
        }

        let wait = bucket.take(partitions as f64, rate, window, at);
        bucket.count(partitions as u64, wait);
        quotas.throttle_at_least(wait);
        true
    }

    /// Mutes a connection that has just authenticated as an edge site, until the site is within its
    /// quotas.
    ///
    /// Otherwise, as in Kafka, each new connection could send one request before it is throttled,
    /// and a site could exceed its quotas by reconnecting.
    pub(crate) fn inherit_site_throttle(&self, shard: &Shard) {
        if site_of_user(self.session.access.principal().name()).is_none() {
            return;
        }

        let image = shard.broker.image();
        let session = &self.session;
        let window = image.settings().quota_window;
        let mut wait = Duration::ZERO;
        for key in [QuotaKey::Produce, QuotaKey::Fetch, QuotaKey::Request] {
            if let Some(quota) = session.quotas.quota(&image, self, shard, key) {
                wait = wait.max(quota.bucket.wait(window, now().as_nanos()));
            }
        }

        if !wait.is_zero() {
            session.control.muted_until.set(Some(now() + wait));
        }
    }

    /// Limits the `max_bytes` of an edge site's fetch to one second of its quota. For other
    /// clients, returns `max_bytes` unchanged.
    ///
    /// A larger fetch would cause a long throttle time. That time would also delay the site's
    /// heartbeats and its forwarding of records, beyond their timeouts.
    pub(crate) fn limit_site_fetch(&self, shard: &Shard, max_bytes: i32) -> i32 {
        let session = &self.session;
        if !shard.broker.has_quotas() || site_of_user(session.access.principal().name()).is_none() {
            return max_bytes;
        }
        let image = shard.broker.image();
        let quota = session.quotas.quota(&image, self, shard, QuotaKey::Fetch);
        quota.map_or(max_bytes, |quota| max_bytes.min(quota.rate as i32))
    }

    /// Charges the request's CPU time and its produced or fetched bytes to the quotas, and mutes
    /// the connection if a quota is exceeded. Returns `throttle_time_ms`.
    pub(crate) fn throttle(&self, shard: &Shard, bytes: Option<(QuotaKey, usize)>) -> i32 {
        if !shard.broker.has_quotas() || shard.serves_peers {
            return 0;
        }

        let image = shard.broker.image();
        let quotas = &self.session.quotas;
        if let Some((key, bytes)) = bytes
            && let Some(Quota { bucket, rate }) = quotas.quota(&image, self, shard, key)
        {
            let window = image.settings().quota_window;
            let wait = bucket.take(bytes as f64, rate, window, now().as_nanos());
            bucket.count(bytes as u64, wait);
            quotas.throttle_at_least(wait);
        }

        let control = &self.session.control;
        // Look up the request-time quota on every request, because the lookup is what enables CPU
        // timing for clients that have this quota.
        if let Some(Quota { bucket, rate }) = quotas.quota(&image, self, shard, QuotaKey::Request) {
            // The quota is a percentage of one thread's time.
            let spent = control.spent.take();
            let window = image.settings().quota_window;
            let wait = bucket.take(spent.as_secs_f64() * 100.0, rate, window, now().as_nanos());
            let wait = wait.min(REQUEST_QUOTA_WAIT_MAX);
            bucket.count(u64::try_from(spent.as_nanos()).unwrap_or(u64::MAX), wait);
            quotas.throttle_at_least(wait);
        }

        let wait = quotas.wait.take();
        if wait.is_zero() {
            return 0;
        }

        count(Counter::ThrottledResponses);
        control.muted_until.set(Some(now() + wait));
        i32::try_from(wait.as_millis()).unwrap_or(i32::MAX).max(1)
    }
}
