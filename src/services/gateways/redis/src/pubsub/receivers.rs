//! Counts the subscriptions to each channel and pattern in this gateway process, because `PUBLISH`
//! replies with the number of subscriptions that match its channel.
//!
//! Each subscription holds a [`Receiver`], which counts in [`ReceiverCounts`] until it is dropped.
//! All subscriptions to one pattern also share its compiled form. A user may have only so many
//! distinct patterns, and holds one *permit* of that quota for each.

use std::collections::HashMap;
use std::sync::{Arc, PoisonError, RwLock, Weak};

use tailwater_service::{Quota, QuotaPermit, ServiceError, Usage, check_share};

use super::SubscriptionKind;
use super::glob::{Glob, charge};
use crate::error::Result;

/// The limit on distinct patterns. Every `PUBLISH` is matched against all of them.
const PATTERNS_MAX: usize = 4096;

/// The subscriptions to one channel or pattern.
#[derive(Default)]
struct Counted {
    subscriptions: i64,
    /// The compiled pattern, or `None` for a channel.
    glob: Option<Arc<Glob>>,
    /// The permit that each principal's subscriptions to a pattern share.
    permits: HashMap<String, Weak<QuotaPermit>>,
}

/// The subscriptions of all connections.
pub(crate) struct ReceiverCounts {
    /// The subscriptions by name. The array is indexed by [`SubscriptionKind`].
    tables: RwLock<[HashMap<String, Counted>; 2]>,
    /// The number of patterns to which each principal subscribes.
    patterns: Quota,
}

/// A subscription that is counted until this is dropped.
pub(super) struct Receiver {
    counts: Arc<ReceiverCounts>,
    kind: SubscriptionKind,
    name: String,
    pub(super) glob: Option<Arc<Glob>>,
    _permit: Option<Arc<QuotaPermit>>,
}

impl ReceiverCounts {
    pub(crate) fn new() -> Self {
        Self {
            tables: Default::default(),
            patterns: Quota::unlimited(),
        }
    }

    /// Returns the number of subscriptions that match a channel.
    pub(crate) async fn count(&self, channel: &str) -> i64 {
        let mut count = 0;
        let steps;
        {
            let [channels, patterns] = &*self.tables.read().unwrap_or_else(PoisonError::into_inner);
            if let Some(counted) = channels.get(channel) {
                count += counted.subscriptions;
            }
            for counted in patterns.values() {
                if counted
                    .glob
                    .as_ref()
                    .is_some_and(|glob| glob.matches(channel.as_bytes()))
                {
                    count += counted.subscriptions;
                }
            }
            steps = patterns.len() * channel.len();
        }

        // This can yield to other tasks, so the lock must have been released.
        charge(steps).await;
        count
    }

    /// Returns the channels that have subscribers.
    pub(super) fn channels(&self) -> Vec<String> {
        let [channels, _] = &*self.tables.read().unwrap_or_else(PoisonError::into_inner);
        channels.keys().cloned().collect()
    }

    /// Returns the number of subscriptions to a channel, without those to patterns.
    pub(super) fn subscribers(&self, channel: &str) -> i64 {
        let [channels, _] = &*self.tables.read().unwrap_or_else(PoisonError::into_inner);
        let counted = channels.get(channel);
        counted.map_or(0, |counted| counted.subscriptions)
    }

    /// Returns the number of distinct patterns.
    pub(super) fn patterns(&self) -> usize {
        let [_, patterns] = &*self.tables.read().unwrap_or_else(PoisonError::into_inner);
        patterns.len()
    }

    /// Counts a new subscription. Fails if a pattern is too long or exceeds a limit.
    pub(super) fn add(
        self: &Arc<Self>,
        principal: &str,
        kind: SubscriptionKind,
        name: &str,
    ) -> Result<Receiver> {
        let table = &mut self.tables.write().unwrap_or_else(PoisonError::into_inner)[kind as usize];

        // A pattern needs a permit, and is compiled only by its first subscriber.
        let (glob, permit) = match kind {
            SubscriptionKind::Channel => (None, None),
            SubscriptionKind::Pattern => {
                let permit = self.permit(table, principal, name);
                let permit = permit.ok_or(ServiceError::Busy("distinct patterns"))?;
                let glob = match table.get(name) {
                    Some(counted) => counted.glob.clone(),
                    None => Some(Arc::new(Glob::compile(name.as_bytes())?)),
                };
                (glob, Some(permit))
            }
        };

        let counted = table.entry(name.to_owned()).or_default();
        counted.subscriptions += 1;
        counted.glob.clone_from(&glob);
        if let Some(permit) = &permit {
            counted.permits.retain(|_, held| held.strong_count() > 0);
            counted
                .permits
                .insert(principal.to_owned(), Arc::downgrade(permit));
        }

        Ok(Receiver {
            counts: Arc::clone(self),
            kind,
            name: name.to_owned(),
            glob,
            _permit: permit,
        })
    }

    /// Returns a principal's permit for a pattern, or `None` if the pattern is new and exceeds the
    /// principal's share. Joining an existing pattern adds no work, and always succeeds.
    fn permit(
        &self,
        table: &HashMap<String, Counted>,
        principal: &str,
        pattern: &str,
    ) -> Option<Arc<QuotaPermit>> {
        if let Some(counted) = table.get(pattern) {
            if let Some(held) = counted.permits.get(principal).and_then(Weak::upgrade) {
                return Some(held);
            }
        } else {
            let usage = Usage {
                limit: PATTERNS_MAX,
                total: table.len(),
                owned: self.patterns.held_by(principal),
            };
            check_share(usage, principal, 1).ok()?;
        }

        self.patterns
            .try_acquire(principal.to_owned())
            .map(Arc::new)
    }
}

impl Drop for Receiver {
    fn drop(&mut self) {
        let table = &mut self
            .counts
            .tables
            .write()
            .unwrap_or_else(PoisonError::into_inner)[self.kind as usize];
        let counted = table.get_mut(&self.name).expect("a receiver is counted");
        counted.subscriptions -= 1;
        if counted.subscriptions == 0 {
            table.remove(&self.name);
        }
    }
}
