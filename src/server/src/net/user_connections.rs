//! Shares `max.connections` among the users that have authenticated.
//!
//! A user may open a connection within its share, by the rule of [`tailwater_fair_share`]. Beyond
//! its share, a user takes a connection from the largest holder, and is rejected only if it is
//! among the largest holders itself. The connections of administrators are never taken.
//!
//! The counts are shared by all *shards* (server threads), but only a connection's own shard can
//! close it, or knows whether it is idle. An eviction therefore has two steps.
//! [`UserConnections::charge`] stops counting one connection of the largest holder at once, so that
//! concurrent logins see the result. The task [`UserConnections::close_evicted`] then chooses that
//! connection on its shard and closes it.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::rc::Rc;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Poll, Waker};

use tailwater_broker::Owner;
use tailwater_fair_share::{FairBudget, Priority, Rejection, Usage};
use tailwater_shards::{Counter, ShardId, count, yield_now};

use super::connection_registry::ConnectionRegistry;

/// The authenticated connections of all shards. Shards take the lock only when a connection opens,
/// migrates or closes.
#[derive(Debug)]
pub(crate) struct UserConnections {
    /// `max.connections`.
    limit: usize,
    /// The budget of ordinary users. It leaves out one connection per shard, the smallest pool of
    /// unauthenticated peers, so that those peers cannot fill the administrators' reserve.
    users_limit: usize,
    table: Mutex<Table>,
}

#[derive(Debug)]
struct Table {
    /// The connections of users and administrators, without the evicted ones.
    total: usize,
    /// Each ordinary user's connections by shard, without the evicted ones.
    by_user: BTreeMap<Arc<str>, FairBudget<ShardId>>,
    /// The evictions, indexed by shard.
    evictions: Vec<Evictions>,
}

/// The evictions of one shard's connections.
#[derive(Debug)]
struct Evictions {
    /// The number of each user's connections that are evicted but still open.
    still_open: FairBudget<Arc<str>>,
    /// The user of each eviction for which the shard has not chosen a connection yet.
    requested: Vec<Arc<str>>,
    /// The waker of [`UserConnections::close_evicted`].
    waker: Option<Waker>,
}

impl UserConnections {
    pub(crate) fn new(shards: u16, limit: usize) -> Self {
        let evictions = (0..shards).map(|_| Evictions {
            still_open: FairBudget::new(limit),
            requested: Vec::new(),
            waker: None,
        });
        let table = Table {
            total: 0,
            by_user: BTreeMap::new(),
            evictions: evictions.collect(),
        };
        Self {
            limit,
            users_limit: limit - usize::from(shards).min(limit / 2),
            table: Mutex::new(table),
        }
    }

    /// Returns the part of `max.connections` that authenticated connections leave free.
    pub(crate) fn free(&self) -> usize {
        self.limit.saturating_sub(self.lock().total)
    }

    /// Charges a connection on `shard` to `owner`, and evicts another connection if necessary.
    ///
    /// # Errors
    /// The owner has its share, and no other user holds more.
    pub(super) fn charge(&self, owner: &Owner, shard: ShardId) -> Result<(), Rejection> {
        let mut table = self.lock();

        // An administrator's connection always fits, because it was accepted within the limit.
        if owner.priority == Priority::Reserved {
            table.total += 1;
            return Ok(());
        }

        let owned = table.by_user.get(&owner.principal);
        let usage = Usage {
            limit: self.users_limit,
            total: table.total,
            owned: owned.map_or(0, FairBudget::total),
        };

        // The largest holder must keep at least as many connections as this owner will have.
        // Otherwise two users would evict each other in turn.
        let mut evicting_task = None;
        if let Err(rejection) = usage.check(1, owner.priority) {
            let victim = table.largest_user_above(usage.owned + 1).ok_or(rejection)?;
            evicting_task = table.evict(victim);
        }

        table.total += 1;
        let entry = table.by_user.entry(Arc::clone(&owner.principal));
        let by_shard = entry.or_insert_with(|| FairBudget::new(self.limit));
        by_shard.charge(&shard, 1);
        drop(table);

        if let Some(waker) = evicting_task {
            waker.wake();
        }
        Ok(())
    }

    /// Records that a connection on `shard` has closed, which was charged to `owner`.
    pub(super) fn release(&self, owner: &Owner, shard: ShardId) {
        let mut table = self.lock();
        if owner.priority == Priority::Reserved {
            table.total -= 1;
            return;
        }

        // An eviction has removed its connection from the other counts already.
        let still_open = &mut table.evictions[usize::from(shard.0)].still_open;
        if still_open.held_by(&owner.principal) > 0 {
            still_open.release(&owner.principal, 1);
        } else {
            table.remove(&owner.principal, shard);
        }
    }

    /// Records that a connection of `owner` has migrated. Returns `false`, and changes nothing, if
    /// all of the owner's connections on `source` have been evicted, which includes this one.
    pub(super) fn transfer(&self, owner: &Owner, source: ShardId, target: ShardId) -> bool {
        if owner.priority == Priority::Reserved {
            return true;
        }

        let mut table = self.lock();
        let by_shard = table.by_user.get_mut(&owner.principal);
        let Some(by_shard) = by_shard.filter(|by_shard| by_shard.held_by(&source) > 0) else {
            return false;
        };
        by_shard.release(&source, 1);
        by_shard.charge(&target, 1);
        true
    }

    /// Closes one connection in `registry` for each eviction on `shard`. Never returns.
    pub(crate) async fn close_evicted(
        self: Arc<Self>,
        shard: ShardId,
        registry: Rc<ConnectionRegistry>,
    ) {
        loop {
            let next_user = poll_fn(|cx| {
                let mut table = self.lock();
                let evictions = &mut table.evictions[usize::from(shard.0)];
                evictions.waker = Some(cx.waker().clone());
                evictions.requested.pop().map_or(Poll::Pending, Poll::Ready)
            });
            let principal = next_user.await;

            count(Counter::RejectedMaxConnections);
            tracing::debug!(%principal, "too many connections; closing one of the largest holder");
            registry.close_longest_idle_of(&principal);
            yield_now().await;
        }
    }

    fn lock(&self) -> MutexGuard<'_, Table> {
        self.table.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Table {
    /// Returns the ordinary user with the most connections, if it has more than `connections`.
    fn largest_user_above(&self, connections: usize) -> Option<Arc<str>> {
        let users = self.by_user.iter();
        let (user, by_shard) = users.max_by_key(|(_, by_shard)| by_shard.total())?;
        (by_shard.total() > connections).then(|| Arc::clone(user))
    }

    /// Evicts a connection of `user` on the shard where the user has the most. Returns the waker of
    /// the task that must close the connection.
    fn evict(&mut self, user: Arc<str>) -> Option<Waker> {
        let shard = self.by_user[&user].largest_owner();
        let shard = *shard.expect("a user without connections is removed");
        self.remove(&user, shard);

        let evictions = &mut self.evictions[usize::from(shard.0)];
        evictions.still_open.charge(&user, 1);
        evictions.requested.push(user);
        evictions.waker.take()
    }

    /// Stops counting one connection of the ordinary user `user` on `shard`.
    fn remove(&mut self, user: &str, shard: ShardId) {
        let by_shard = self.by_user.get_mut(user);
        let by_shard = by_shard.expect("the connection was charged to this user");
        by_shard.release(&shard, 1);
        if by_shard.total() == 0 {
            self.by_user.remove(user);
        }
        self.total -= 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SHARDS: u16 = 64;

    #[test]
    fn eviction_follows_a_migrated_connection_and_prevents_its_next_migration() {
        let connections = UserConnections::new(SHARDS, 1000);
        let owner = Owner {
            principal: "alice".into(),
            priority: Priority::Normal,
        };
        connections.charge(&owner, ShardId(0)).unwrap();
        assert!(connections.transfer(&owner, ShardId(0), ShardId(1)));

        connections.lock().evict(Arc::clone(&owner.principal));
        assert_eq!(connections.lock().evictions[1].requested.len(), 1);
        assert!(!connections.transfer(&owner, ShardId(1), ShardId(2)));
        connections.release(&owner, ShardId(1));
        assert_eq!(connections.free(), 1000);
    }

    #[test]
    fn logins_that_outrun_the_evictions_leave_the_reserve_and_administrators_alone() {
        let connections = UserConnections::new(SHARDS, 200 + usize::from(SHARDS));
        let mut open = Vec::new();
        let mut connect = |name: &str, priority| {
            let owner = Owner {
                principal: name.into(),
                priority,
            };
            let shard = ShardId(u16::try_from(open.len()).unwrap() % SHARDS);
            let is_admitted = connections.charge(&owner, shard).is_ok();
            if is_admitted {
                open.push((owner, shard));
            }
            is_admitted
        };

        // The administrator is the largest holder. No evicted connection closes meanwhile.
        assert!((0..87).all(|_| connect("admin", Priority::Reserved)));
        for user in 0..100 {
            let name = user.to_string();
            assert!(connect(&name, Priority::Normal), "user {user}");
            while connect(&name, Priority::Normal) {}
        }

        // Each user is down to one connection, and only the reserve and the pools are free.
        assert!(!connect("one too many", Priority::Normal));
        assert_eq!(connections.free(), 13 + usize::from(SHARDS));

        for (owner, shard) in open {
            connections.release(&owner, shard);
        }
        let table = connections.lock();
        assert!(table.total == 0 && table.by_user.is_empty());
        let is_settled = |evictions: &Evictions| evictions.still_open.total() == 0;
        assert!(table.evictions.iter().all(is_settled));
    }
}
