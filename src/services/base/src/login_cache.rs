//! The logins that a service keeps, so that it need not ask the broker about each request.
//!
//! A login that is *in use*, by a request or a gateway's connection, is never evicted or counted.
//! The limits on connections bound their number. The others are a cache whose size follows the
//! services' memory, and which evicts from the principal that has the most.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use crate::holdings::Holdings;
use crate::login::Login;
use crate::memory::memory_limit;
use crate::{LoginId, ServiceError};

/// The cache has one login for each this many bytes of the services' memory, within these bounds.
const MEMORY_BYTES_PER_LOGIN: usize = 256 << 10;
const CAPACITY_MIN: usize = 1024;
const CAPACITY_MAX: usize = 1 << 20;
/// Maximum logins of one principal, in use or not. Each can keep connections to the brokers open.
const LOGINS_PER_PRINCIPAL_MAX: usize = 256;
const IDLE_MAX: Duration = Duration::from_mins(15);

struct CachedLogin {
    login: Arc<Login>,
    last_used: Instant,
    /// The login's place in [`LoginCache::evictable`], or `None` if it was found to be in use.
    sequence: Option<u64>,
    /// Whether the login has been used since it got that place.
    was_used: bool,
}

impl CachedLogin {
    fn is_in_use(&self) -> bool {
        Arc::strong_count(&self.login) > 1
    }
}

/// The IDs of logins by a name.
#[derive(Default)]
struct Index(BTreeSet<(String, LoginId)>);

impl Index {
    fn get(&self, name: &str) -> impl Iterator<Item = LoginId> {
        let first = (name.to_owned(), LoginId([0; 32]));
        let last = (name.to_owned(), LoginId([u8::MAX; 32]));
        self.0.range(first..=last).map(|(_, id)| *id)
    }
}

pub(crate) struct LoginCache {
    capacity: usize,
    logins: BTreeMap<LoginId, CachedLogin>,
    by_name: Index,
    by_principal: Index,
    /// The logins that are not known to be in use, by principal.
    evictable: Holdings<String, LoginId>,
    sequence: u64,
}

impl Default for LoginCache {
    fn default() -> Self {
        Self::new((memory_limit() / MEMORY_BYTES_PER_LOGIN).clamp(CAPACITY_MIN, CAPACITY_MAX))
    }
}

impl LoginCache {
    fn new(capacity: usize) -> Self {
        Self {
            capacity,
            logins: BTreeMap::new(),
            by_name: Index::default(),
            by_principal: Index::default(),
            evictable: Holdings::new(),
            sequence: 0,
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.logins.len()
    }

    pub(crate) fn all(&self) -> Vec<Arc<Login>> {
        let logins = self.logins.values();
        logins.map(|cached| Arc::clone(&cached.login)).collect()
    }

    /// Returns the login with this ID if it is still valid, and marks it as used.
    pub(crate) fn get(&mut self, id: LoginId) -> Option<Arc<Login>> {
        let cached = self.logins.get_mut(&id)?;
        cached.last_used = Instant::now();
        cached.was_used = true;
        cached.login.check().ok()?;
        Some(Arc::clone(&cached.login))
    }

    /// Returns whether there is a valid login with this user name.
    pub(crate) fn has_name(&self, name: &str) -> bool {
        let mut ids = self.by_name.get(name);
        ids.any(|id| self.logins[&id].login.check().is_ok())
    }

    /// Adds a login. Fails if its principal is at its limit, and uses all of its logins.
    pub(crate) fn insert(&mut self, login: &Arc<Login>) -> Result<(), ServiceError> {
        self.remove(login.id);

        let own = Vec::from_iter(self.by_principal.get(&login.principal));
        if own.len() >= LOGINS_PER_PRINCIPAL_MAX {
            let unused = own.into_iter().filter(|id| !self.logins[id].is_in_use());
            let longest_idle = unused.min_by_key(|id| self.logins[id].last_used);
            self.remove(longest_idle.ok_or(ServiceError::Busy("logins for one user"))?);
        }
        self.shrink_to(self.capacity - 1);

        let cached = CachedLogin {
            login: Arc::clone(login),
            last_used: Instant::now(),
            sequence: None,
            was_used: false,
        };
        self.logins.insert(login.id, cached);
        self.by_name.0.insert((login.name.clone(), login.id));
        self.by_principal
            .0
            .insert((login.principal.clone(), login.id));
        self.make_evictable(login.id);
        Ok(())
    }

    fn make_evictable(&mut self, id: LoginId) {
        let cached = self.logins.get_mut(&id).expect("the login is cached");
        self.sequence += 1;
        cached.sequence = Some(self.sequence);
        cached.was_used = false;
        self.evictable
            .insert(&cached.login.principal, self.sequence, 1, id);
    }

    /// Reduces the evictable logins to `count`. A login that has been used gets a second chance,
    /// which approximates evicting the longest-idle one without reordering them for each request.
    fn shrink_to(&mut self, count: usize) {
        while self.evictable.total() > count
            && let Some(victim) = self.evictable.victim()
        {
            let id = victim.value;
            let cached = self.logins.get_mut(&id).expect("the login is cached");
            self.evictable.remove(&victim.owner, victim.sequence);
            cached.sequence = None;

            if cached.is_in_use() {
                continue;
            }
            if cached.was_used {
                self.make_evictable(id);
            } else {
                self.remove(id);
            }
        }
    }

    pub(crate) fn remove(&mut self, id: LoginId) {
        let Some(cached) = self.logins.remove(&id) else {
            return;
        };

        let login = &cached.login;
        self.by_name.0.remove(&(login.name.clone(), id));
        self.by_principal.0.remove(&(login.principal.clone(), id));
        if let Some(sequence) = cached.sequence {
            self.evictable.remove(&login.principal, sequence);
        }
    }

    /// Drops the logins that are invalid or idle, and counts those that are no longer in use.
    pub(crate) fn expire(&mut self, now: Instant) {
        let mut expired = Vec::new();
        let mut released = Vec::new();
        for (id, cached) in &self.logins {
            let is_unused = !cached.is_in_use();
            if cached.login.check().is_err() || is_unused && now >= cached.last_used + IDLE_MAX {
                expired.push(*id);
            } else if is_unused && cached.sequence.is_none() {
                released.push(*id);
            }
        }

        for id in expired {
            self.remove(id);
        }
        for id in released {
            self.make_evictable(id);
        }
        self.shrink_to(self.capacity);
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::connector::Connector;
    use crate::login::VERIFY_INTERVAL;

    pub(crate) fn login(number: usize, name: &str) -> Arc<Login> {
        let mut id = [0; 32];
        id[..8].copy_from_slice(&(number as u64).to_be_bytes());
        Arc::new(Login::new(
            LoginId(id),
            name.to_owned(),
            Connector::new(tailwater_client::Config::new(Vec::new())),
            VERIFY_INTERVAL,
        ))
    }

    #[test]
    fn evicts_from_the_principal_with_the_most_logins() {
        for capacity in [10, 1000] {
            let mut cache = LoginCache::new(capacity);
            cache.insert(&login(0, "first")).unwrap();
            for number in 1..=300 {
                cache.insert(&login(number, "greedy")).unwrap();
            }
            assert_eq!(cache.len(), capacity.min(LOGINS_PER_PRINCIPAL_MAX + 1));
            assert!(cache.has_name("first"));
        }
    }

    #[test]
    fn logins_in_use_are_neither_limited_nor_evicted() {
        let mut cache = LoginCache::new(10);
        let held = Vec::from_iter((0..2000).map(|number| login(number, &number.to_string())));
        for login in &held {
            cache.insert(login).unwrap();
        }
        cache.expire(Instant::now() + IDLE_MAX);
        assert_eq!(cache.len(), 2000);

        drop(held);
        cache.expire(Instant::now());
        assert_eq!(cache.len(), 10);
        cache.expire(Instant::now() + IDLE_MAX);
        assert!(cache.logins.is_empty() && cache.by_name.0.is_empty());
    }
}
