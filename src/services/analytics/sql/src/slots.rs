//! The limits on running queries, and on queries that wait for their clients to read.
//!
//! A query needs a *slot* to run ([`QuerySlots::admit`]). If its client stops reading, the query
//! gives up the slot and is *paused* ([`QuerySlots::pause`]). A paused query keeps its process, so
//! paused queries have their own limit.

use std::sync::Mutex;
use std::time::Duration;

use prometheus_client::metrics::gauge::Gauge;
use tailwater_service::{Quota, QuotaPermit, lock};
use tokio::sync::{Notify, oneshot};
use tokio::time::timeout;

use crate::error::{ErrorKind, QueryResult};

/// Once this many queries run in total, a principal can start a query only if it has none running.
const SHARED_MAX: i64 = 16;
const RUNNING_MAX: usize = 64;
const RUNNING_PER_USER_MAX: usize = 8;
/// A principal's queries beyond this number are *background* queries, whose processes have the
/// lowest CPU priority.
const FOREGROUND_PER_USER_MAX: usize = 2;
const PAUSED_MAX: usize = 64;
const PAUSED_PER_USER_MAX: usize = 32;
/// How long a query waits for a slot. The connection limits bound the number of waiting queries.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) struct QuerySlots {
    permits: Quota,
    freed: Notify,
    pub(crate) running: Gauge,
    /// The paused queries, oldest first.
    paused: Mutex<Vec<PausedQuery>>,
}

/// A query that has given up its slot because its client is not reading.
struct PausedQuery {
    principal: String,
    /// Dropping this sender ends the query.
    keep_alive: oneshot::Sender<()>,
}

/// A query's place among the running ones.
pub(crate) struct QuerySlot<'a> {
    slots: &'a QuerySlots,
    permit: Option<QuotaPermit>,
}

impl QuerySlot<'_> {
    pub(crate) fn is_background(&self) -> bool {
        let permit = self.permit.as_ref();
        permit.is_some_and(|permit| permit.units_of_owner() > FOREGROUND_PER_USER_MAX)
    }
}

impl Drop for QuerySlot<'_> {
    fn drop(&mut self) {
        // Release the permit before waking the waiters, so that they can take it.
        self.permit = None;
        self.slots.running.dec();
        self.slots.freed.notify_waiters();
    }
}

impl QuerySlots {
    pub(crate) fn new() -> Self {
        Self {
            permits: Quota::new(RUNNING_MAX).with_owner_max(RUNNING_PER_USER_MAX),
            freed: Notify::new(),
            running: Gauge::default(),
            paused: Mutex::default(),
        }
    }

    /// Waits a limited time for the slot of a new query.
    pub(crate) async fn admit(&self, principal: &str) -> QueryResult<QuerySlot<'_>> {
        timeout(QUEUE_TIMEOUT, self.acquire(principal))
            .await
            .map_err(|_| {
                ErrorKind::Busy.error(format!(
                    "too many running queries (at most {RUNNING_PER_USER_MAX} per user, and only \
                     one while {SHARED_MAX} run in total); retry later"
                ))
            })
    }

    async fn acquire(&self, principal: &str) -> QuerySlot<'_> {
        loop {
            // Subscribe before trying, so that a slot freed in between is not missed.
            let freed = self.freed.notified();
            let permit = self.permits.try_acquire(principal.to_owned());

            // Keep the permit only if it is the principal's first, or if the shared limit has room.
            let permit = permit
                .filter(|permit| permit.units_of_owner() == 1 || self.running.get() < SHARED_MAX);
            if permit.is_some() {
                self.running.inc();
                return QuerySlot {
                    slots: self,
                    permit,
                };
            }
            freed.await;
        }
    }

    /// Counts a query that has given up its slot as paused until `resumed` completes, and then
    /// gives it a slot again.
    ///
    /// # Errors
    /// There are too many paused queries, and this is the oldest of the principal that has the
    /// most.
    pub(crate) async fn pause<T>(
        &self,
        principal: &str,
        resumed: impl Future<Output = T>,
    ) -> QueryResult<(T, QuerySlot<'_>)> {
        let (sender, evicted) = oneshot::channel();
        self.add_paused(principal, sender);
        tokio::select! {
            both = async { (resumed.await, self.acquire(principal).await) } => Ok(both),
            _ = evicted => Err(ErrorKind::Busy.error(format!(
                "the query was ended because its result was not being read, and at most {PAUSED_PER_USER_MAX} results per user and {PAUSED_MAX} in total can wait"
            ))),
        }
    }

    /// Registers a paused query. If that exceeds a limit, ends the oldest query of the principal
    /// that has the most.
    fn add_paused(&self, principal: &str, sender: oneshot::Sender<()>) {
        let mut paused = lock(&self.paused);
        paused.retain(|query| !query.keep_alive.is_closed());
        paused.push(PausedQuery {
            principal: principal.to_owned(),
            keep_alive: sender,
        });

        // For each query, count the paused queries of its principal.
        let counts = paused.iter().map(|query| {
            paused
                .iter()
                .filter(|other| other.principal == query.principal)
                .count()
        });

        // `max_by_key` returns the last of equal elements, so search backwards to get the oldest.
        let victim = counts.enumerate().rev().max_by_key(|(_, count)| *count);
        if let Some((index, count)) = victim
            && (count > PAUSED_PER_USER_MAX || paused.len() > PAUSED_MAX)
        {
            paused.remove(index);
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use tokio::sync::oneshot::error::TryRecvError;

    use super::*;

    #[test]
    fn gives_every_principal_one_slot() {
        let slots = QuerySlots::new();
        let take = |principal| slots.acquire(principal).now_or_never();
        let held = Vec::from_iter(["a", "b"].repeat(9).into_iter().filter_map(take));
        assert_eq!(held.len(), 16);
        let first = take("c");
        assert!(first.is_some() && take("c").is_none());
    }

    #[test]
    fn ends_the_oldest_paused_query_of_the_principal_with_the_most() {
        let slots = QuerySlots::new();
        let pause = |principal| {
            let (sender, evicted) = oneshot::channel();
            slots.add_paused(principal, sender);
            evicted
        };
        let mut all = Vec::from_iter(["other"].into_iter().chain(["greedy"; 33]).map(pause));
        let ended = all
            .iter_mut()
            .map(|it| it.try_recv() == Err(TryRecvError::Closed));
        assert_eq!(
            Vec::from_iter(ended.enumerate().filter(|it| it.1)),
            [(1, true)]
        );
    }
}
