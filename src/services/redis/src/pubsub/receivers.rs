//! The number of subscriptions to each channel and pattern on this instance, which `PUBLISH` returns.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::{Arc, PoisonError, RwLock};

use tailwater_service::{Quota, QuotaPermit, ServiceError};

use super::SubscriptionKind;
use super::glob::{Glob, charge};
use crate::error::Result;

/// The most distinct patterns, in total and of one user. Every `PUBLISH` is matched against all of them.
const PATTERNS_MAX: usize = 4096;
const USER_PATTERNS_MAX: usize = 512;

struct Counted {
    subscriptions: i64,
    /// Only for a pattern. The permit is that of its first subscriber.
    glob: Option<(Arc<Glob>, QuotaPermit<String>)>,
}

/// The subscriptions of all connections.
pub(crate) struct ReceiverCounts {
    /// By [`SubscriptionKind`].
    tables: RwLock<[HashMap<String, Counted>; 2]>,
    patterns: Quota<String>,
}

/// A subscription that is counted until this is dropped.
pub(super) struct Receiver {
    counts: Arc<ReceiverCounts>,
    kind: SubscriptionKind,
    name: String,
    pub(super) glob: Option<Arc<Glob>>,
}

impl ReceiverCounts {
    pub(crate) fn new() -> Self {
        Self {
            tables: Default::default(),
            patterns: Quota::new(PATTERNS_MAX, USER_PATTERNS_MAX),
        }
    }

    /// Returns the number of subscriptions that match a channel.
    pub(crate) async fn count(&self, channel: &str) -> i64 {
        let (count, steps) = {
            let [channels, patterns] = &*self.tables.read().unwrap_or_else(PoisonError::into_inner);
            let is_match = |it: &&Counted| {
                it.glob
                    .as_ref()
                    .is_some_and(|(glob, _)| glob.matches(channel.as_bytes()))
            };
            let matching = patterns
                .values()
                .filter(is_match)
                .chain(channels.get(channel));
            (
                matching.map(|it| it.subscriptions).sum(),
                patterns.len() * channel.len(),
            )
        };
        charge(steps).await;
        count
    }

    pub(super) fn add(
        self: &Arc<Self>,
        principal: &str,
        kind: SubscriptionKind,
        name: &str,
    ) -> Result<Receiver> {
        let table = &mut self.tables.write().unwrap_or_else(PoisonError::into_inner)[kind as usize];
        let counted = match table.entry(name.to_owned()) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => {
                let glob = (kind == SubscriptionKind::Pattern)
                    .then(|| self.compile(principal, name))
                    .transpose()?;
                entry.insert(Counted {
                    subscriptions: 0,
                    glob,
                })
            }
        };
        counted.subscriptions += 1;
        let glob = counted.glob.as_ref().map(|(glob, _)| Arc::clone(glob));
        Ok(Receiver {
            counts: Arc::clone(self),
            kind,
            name: name.to_owned(),
            glob,
        })
    }

    fn compile(&self, principal: &str, pattern: &str) -> Result<(Arc<Glob>, QuotaPermit<String>)> {
        let permit = self.patterns.try_acquire(principal.to_owned());
        let permit = permit.ok_or(ServiceError::Busy("distinct patterns"))?;
        Ok((Arc::new(Glob::compile(pattern.as_bytes())?), permit))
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
