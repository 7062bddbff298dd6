//! The limit on failed authentication attempts.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::net::IpAddr;
use std::sync::Mutex;
use std::time::Duration;

use tokio::time::Instant;

use crate::connections::limit_key;
use crate::lock;

/// Maximum failed attempts for one user name from one address per [`FAILURE_WINDOW`].
const FAILURES_PER_USER_MAX: usize = 5;
/// The failures from one address from which each user name gets only one. The address is never blocked as a whole,
/// because it may be a proxy that all users share.
const SUSPICIOUS_FAILURES_MIN: usize = 30;
pub(crate) const FAILURE_WINDOW: Duration = Duration::from_secs(60);
/// Maximum failures that are remembered of one address. It exceeds what the broker's delay after each failure allows
/// in a window. At the limit no further attempt is admitted, because forgetting one would earn another guess.
const FAILURES_PER_ADDRESS_MAX: usize = 16_384;
/// Maximum addresses with recent failures. At the limit, the one whose last failure is oldest is evicted.
const ADDRESSES_MAX: usize = 4096;

/// The time of an attempt, and the hash of its user name.
type Attempt = (Instant, u64);

/// The recent sign-in attempts that have not succeeded, by client address.
#[derive(Debug, Default)]
pub struct SignInAttempts {
    by_address: Mutex<BTreeMap<IpAddr, Vec<Attempt>>>,
    hasher: RandomState,
}

fn is_at_limit(attempts: &[Attempt], user: u64, now: Instant) -> bool {
    let recent = attempts.iter().filter(|(at, _)| now < *at + FAILURE_WINDOW);
    let limit = match recent.clone().count() < SUSPICIOUS_FAILURES_MIN {
        true => FAILURES_PER_USER_MAX,
        false => 1,
    };
    recent.filter(|(_, name)| *name == user).count() >= limit
}

impl SignInAttempts {
    /// Counts an attempt before its result is known, so that concurrent attempts are limited too. Returns `false` if
    /// the attempt must be rejected.
    pub fn admit(&self, client: IpAddr, user: &str, now: Instant) -> bool {
        let (client, user) = (limit_key(client), self.hasher.hash_one(user));
        let mut all = lock(&self.by_address);
        all.retain(|_, attempts| {
            attempts
                .last()
                .is_some_and(|(at, _)| now < *at + FAILURE_WINDOW)
        });
        if all.len() >= ADDRESSES_MAX && !all.contains_key(&client) {
            let oldest = all.iter().min_by_key(|(_, attempts)| attempts.last());
            if let Some(address) = oldest.map(|(address, _)| *address) {
                all.remove(&address);
            }
        }
        let attempts = all.entry(client).or_default();
        attempts.retain(|(at, _)| now < *at + FAILURE_WINDOW);
        if is_at_limit(attempts, user, now) || attempts.len() >= FAILURES_PER_ADDRESS_MAX {
            return false;
        }
        attempts.push((now, user));
        true
    }

    /// Forgets the attempts of this user from this address.
    pub fn succeeded(&self, client: IpAddr, user: &str) {
        let user = self.hasher.hash_one(user);
        if let Some(attempts) = lock(&self.by_address).get_mut(&limit_key(client)) {
            attempts.retain(|(_, name)| *name != user);
        }
    }

    /// Returns whether [`SignInAttempts::admit`] would reject an attempt.
    pub(crate) fn is_blocked(&self, client: IpAddr, user: &str, now: Instant) -> bool {
        let all = lock(&self.by_address);
        let attempts = all.get(&limit_key(client));
        attempts.is_some_and(|attempts| is_at_limit(attempts, self.hasher.hash_one(user), now))
    }

    /// Forgets the latest attempt of this user from this address, because the broker did not check it.
    pub(crate) fn withdraw(&self, client: IpAddr, user: &str) {
        let user = self.hasher.hash_one(user);
        if let Some(attempts) = lock(&self.by_address).get_mut(&limit_key(client))
            && let Some(index) = attempts.iter().rposition(|(_, name)| *name == user)
        {
            attempts.remove(index);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_failures_per_user_without_locking_out_the_address() {
        let (attempts, client, now) = (
            SignInAttempts::default(),
            [10, 0, 0, 1].into(),
            Instant::now(),
        );
        let admitted = (0..100)
            .filter(|_| attempts.admit(client, "admin", now))
            .count();
        assert_eq!(admitted, FAILURES_PER_USER_MAX);
        attempts.succeeded(client, "other");
        assert!(
            !attempts.admit(client, "admin", now),
            "another user's success resets nothing"
        );
        assert!((0..300).all(|user| attempts.admit(client, &user.to_string(), now)));
        assert!(
            !attempts.admit(client, "0", now),
            "no name gets a second guess"
        );
        assert!(attempts.admit([10, 0, 0, 2].into(), "admin", now));
        assert!(attempts.admit(client, "admin", now + FAILURE_WINDOW));
    }

    #[test]
    fn full_table_evicts_the_oldest_address() {
        let (attempts, start) = (SignInAttempts::default(), Instant::now());
        let address = |index: usize| IpAddr::from(u32::try_from(index).unwrap().to_be_bytes());
        let later = start + Duration::from_secs(1);
        lock(&attempts.by_address).extend((0..ADDRESSES_MAX).map(|index| {
            let at = if index == 7 { start } else { later };
            (address(index), vec![(at, 0)])
        }));
        assert!(attempts.admit(address(ADDRESSES_MAX), "admin", later));
        let all = lock(&attempts.by_address);
        assert!(all.len() == ADDRESSES_MAX && !all.contains_key(&address(7)));
    }
}
