//! The limit on failed authentication attempts.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::net::IpAddr;
use std::sync::Mutex;
use std::time::Duration;

use tokio::time::Instant;

use axum::http::HeaderMap;

use crate::connections::limit_key;
use crate::lock;
use crate::proxies::forwarded_for;

/// Maximum failed attempts for one user name from one [`SignInSource`] per [`FAILURE_WINDOW`].
const FAILURES_PER_USER_MAX: usize = 5;
/// The same from one address, whichever clients it claims to forward for.
const FORWARDED_FAILURES_PER_USER_MAX: usize = 25;
/// The failures from one source from which each user name gets only one. The source is never blocked as a whole,
/// because it may be a proxy that all users share.
const SUSPICIOUS_FAILURES_MIN: usize = 30;
pub(crate) const FAILURE_WINDOW: Duration = Duration::from_secs(60);
/// Maximum failures that are remembered of one address. It exceeds what the broker's delay after each failure allows
/// in a window. At the limit no further attempt is admitted, because forgetting one would earn another guess.
const FAILURES_PER_ADDRESS_MAX: usize = 16_384;
/// Maximum addresses with recent failures. At the limit, the one whose last failure is oldest is evicted.
const ADDRESSES_MAX: usize = 4096;

/// The origin of a sign-in attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SignInSource {
    pub(crate) address: IpAddr,
    /// The client that a proxy which is not trusted has named. It can be forged, so it only divides the address's limit.
    pub(crate) forwarded_for: Option<IpAddr>,
}

impl SignInSource {
    /// Returns the source of a request from `address`.
    #[must_use]
    pub fn new(address: IpAddr, headers: &HeaderMap) -> Self {
        Self {
            address,
            forwarded_for: forwarded_for(headers).next().map(limit_key),
        }
    }
}

/// The time of an attempt, and the hashes of its user name and its forwarded client.
type Attempt = (Instant, (u64, u64));

/// The recent sign-in attempts that have not succeeded, by client address.
#[derive(Debug, Default)]
pub struct SignInAttempts {
    by_address: Mutex<BTreeMap<IpAddr, Vec<Attempt>>>,
    hasher: RandomState,
}

fn count_recent(
    attempts: &[Attempt],
    now: Instant,
    is_counted: impl Fn((u64, u64)) -> bool,
) -> usize {
    attempts
        .iter()
        .filter(|(at, key)| now < *at + FAILURE_WINDOW && is_counted(*key))
        .count()
}

fn is_at_limit(attempts: &[Attempt], (user, client): (u64, u64), now: Instant) -> bool {
    let limit = match count_recent(attempts, now, |it| it.1 == client) >= SUSPICIOUS_FAILURES_MIN {
        true => 1,
        false => FAILURES_PER_USER_MAX,
    };
    count_recent(attempts, now, |it| it == (user, client)) >= limit
        || count_recent(attempts, now, |it| it.0 == user) >= FORWARDED_FAILURES_PER_USER_MAX
}

impl SignInAttempts {
    fn key(&self, source: SignInSource, user: &str) -> (u64, u64) {
        (
            self.hasher.hash_one(user),
            self.hasher.hash_one(source.forwarded_for),
        )
    }

    /// Returns whether a source has had several failures, for any user names.
    pub(crate) fn is_failing(&self, source: SignInSource, now: Instant) -> bool {
        let (all, (_, client)) = (lock(&self.by_address), self.key(source, ""));
        all.get(&limit_key(source.address))
            .is_some_and(|it| count_recent(it, now, |it| it.1 == client) >= FAILURES_PER_USER_MAX)
    }

    /// Counts an attempt before its result is known, so that concurrent attempts are limited too. Returns `false` if
    /// the attempt must be rejected.
    pub fn admit(&self, source: SignInSource, user: &str, now: Instant) -> bool {
        let (client, user) = (limit_key(source.address), self.key(source, user));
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

    /// Forgets the attempts of this user from this source.
    pub fn succeeded(&self, source: SignInSource, user: &str) {
        let user = self.key(source, user);
        if let Some(attempts) = lock(&self.by_address).get_mut(&limit_key(source.address)) {
            attempts.retain(|(_, name)| *name != user);
        }
    }

    /// Returns whether [`SignInAttempts::admit`] would reject an attempt.
    pub(crate) fn is_blocked(&self, source: SignInSource, user: &str, now: Instant) -> bool {
        let all = lock(&self.by_address);
        let attempts = all.get(&limit_key(source.address));
        attempts.is_some_and(|attempts| is_at_limit(attempts, self.key(source, user), now))
    }

    /// Forgets the latest attempt of this user from this source, because the broker did not check it.
    pub(crate) fn withdraw(&self, source: SignInSource, user: &str) {
        let user = self.key(source, user);
        if let Some(attempts) = lock(&self.by_address).get_mut(&limit_key(source.address))
            && let Some(index) = attempts.iter().rposition(|(_, name)| *name == user)
        {
            attempts.remove(index);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn source(host: u8, forwarded_for: Option<u8>) -> SignInSource {
        SignInSource {
            address: [10, 0, 0, host].into(),
            forwarded_for: forwarded_for.map(|it| [192, 0, 2, it].into()),
        }
    }

    #[test]
    fn forwarded_clients_divide_the_limit_of_their_address() {
        let (attempts, now) = (SignInAttempts::default(), Instant::now());
        let admits = |client| attempts.admit(source(1, Some(client)), "admin", now);
        assert_eq!(
            (0..100).filter(|_| admits(0)).count(),
            FAILURES_PER_USER_MAX
        );
        assert!(admits(1));
        attempts.succeeded(source(1, Some(1)), "admin");
        assert_eq!(
            (0..100).filter(|it| admits(*it)).count(),
            FORWARDED_FAILURES_PER_USER_MAX - FAILURES_PER_USER_MAX
        );
    }

    #[test]
    fn limits_failures_per_user_without_locking_out_the_address() {
        let (attempts, client, now) = (SignInAttempts::default(), source(1, None), Instant::now());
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
        assert!(attempts.admit(source(2, None), "admin", now));
        assert!(attempts.admit(client, "admin", now + FAILURE_WINDOW));
    }

    #[test]
    fn full_table_evicts_the_oldest_address() {
        let (attempts, start) = (SignInAttempts::default(), Instant::now());
        let address = |index: usize| IpAddr::from(u32::try_from(index).unwrap().to_be_bytes());
        let later = start + Duration::from_secs(1);
        lock(&attempts.by_address).extend((0..ADDRESSES_MAX).map(|index| {
            let at = if index == 7 { start } else { later };
            (address(index), vec![(at, (0, 0))])
        }));
        assert!(attempts.admit(source(1, None), "admin", later));
        let all = lock(&attempts.by_address);
        assert!(all.len() == ADDRESSES_MAX && !all.contains_key(&address(7)));
    }
}
