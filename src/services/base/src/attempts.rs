//! The rate limit on password guesses.
//!
//! An address may be a proxy that many clients share, so failures never lock a user out. They make further attempts for that user
//! name take turns.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::net::IpAddr;
use std::sync::Mutex;
use std::time::Duration;

use tokio::time::{Instant, sleep_until};

use axum::http::HeaderMap;

use crate::connections::limit_key;
use crate::proxies::forwarded_for;
use crate::{Budget, lock};

/// The failures for one user name from one address per [`FAILURE_WINDOW`] after which guesses are [`GUESS_INTERVAL`] apart.
const BURST_FAILURES: usize = 5;
const GUESS_INTERVAL: Duration = Duration::from_millis(250);
/// After this wait, an attempt follows the previous one more closely. The real user may be among those that wait, so none is
/// rejected. Each has a connection, which limits their number: the 512 of one address take 16 seconds.
const OVERDUE_AFTER: Duration = Duration::from_secs(5);
const OVERDUE_INTERVAL: Duration = Duration::from_micros(31_250);
pub(crate) const FAILURE_WINDOW: Duration = Duration::from_secs(60);
/// Maximum failures that are remembered of one address. At the limit, the oldest is forgotten.
const FAILURES_PER_ADDRESS_MAX: usize = 16_384;
/// Maximum addresses with recent failures. At the limit, the one whose last failure is oldest is evicted.
const ADDRESSES_MAX: usize = 4096;

/// The origin of a sign-in attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SignInSource {
    pub(crate) address: IpAddr,
    /// The client that a proxy which is not trusted has named. It can be forged, so it only divides the address's turns.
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
pub struct SignInAttempts {
    by_address: Mutex<BTreeMap<IpAddr, Vec<Attempt>>>,
    hasher: RandomState,
    turns: Budget,
}

impl Default for SignInAttempts {
    fn default() -> Self {
        Self {
            by_address: Mutex::default(),
            hasher: RandomState::new(),
            turns: Budget::with_share(u32::MAX as usize, 1),
        }
    }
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
            .is_some_and(|it| count_recent(it, now, |it| it.1 == client) >= BURST_FAILURES)
    }

    /// Returns the time of the last guess, if guesses are being limited.
    pub(crate) fn last_guess(&self, source: SignInSource, user: &str) -> Option<Instant> {
        let (all, (user, _)) = (lock(&self.by_address), self.key(source, user));
        let attempts = all.get(&limit_key(source.address))?;
        let (last, _) = attempts.iter().rfind(|(_, key)| key.0 == user)?;
        (count_recent(attempts, Instant::now(), |it| it.0 == user) >= BURST_FAILURES)
            .then_some(*last)
    }

    /// Waits until a password may be tested. Hold the result until it has proved right, or has been [counted](Self::count).
    pub async fn wait_for_turn(
        &self,
        source: SignInSource,
        user: &str,
    ) -> Option<impl Send + use<>> {
        self.last_guess(source, user)?;
        let address = limit_key(source.address);
        let (name, client) = self.key(source, user);
        let overdue = Instant::now() + OVERDUE_AFTER;
        let of_client = self
            .turns
            .acquire(&format!("{address} {name} {client}"), 1)
            .await;
        let of_address = self.turns.acquire(&format!("{address} {name}"), 1).await;
        if let Some(last) = self.last_guess(source, user) {
            sleep_until(overdue.clamp(last + OVERDUE_INTERVAL, last + GUESS_INTERVAL)).await;
        }
        Some((of_client, of_address))
    }

    /// Counts an attempt before its result is known, so that concurrent attempts are limited too.
    pub fn count(&self, source: SignInSource, user: &str, now: Instant) {
        let client = limit_key(source.address);
        let user = self.key(source, user);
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
        if attempts.len() >= FAILURES_PER_ADDRESS_MAX {
            attempts.remove(0);
        }
        attempts.push((now, user));
    }

    /// Forgets the latest attempt of this user from this source, because it succeeded or was not checked.
    pub fn withdraw(&self, source: SignInSource, user: &str) {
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
    use futures_util::FutureExt as _;

    use super::*;

    fn source(host: u8, forwarded_for: Option<u8>) -> SignInSource {
        SignInSource {
            address: [10, 0, 0, host].into(),
            forwarded_for: forwarded_for.map(|it| [192, 0, 2, it].into()),
        }
    }

    #[tokio::test]
    async fn guesses_take_turns_and_delay_no_other_name_or_address() {
        let attempts = SignInAttempts::default();
        let guesser = source(1, Some(1));
        let waits = |source, user| {
            attempts
                .wait_for_turn(source, user)
                .now_or_never()
                .is_none()
        };
        let now = Instant::now();
        for _ in 0..BURST_FAILURES {
            assert!(!waits(guesser, "admin"));
            attempts.count(guesser, "admin", now);
        }
        let turn = attempts.wait_for_turn(guesser, "admin").await.unwrap();
        assert!(Instant::now() >= now + GUESS_INTERVAL);
        assert!(
            waits(source(1, Some(2)), "admin"),
            "a forged header earns no guess"
        );
        assert!(!waits(guesser, "other") && !waits(source(2, None), "admin"));
        drop(turn);
        assert!(attempts.wait_for_turn(guesser, "admin").await.is_some());
    }

    #[test]
    fn full_table_evicts_the_oldest_address() {
        let attempts = SignInAttempts::default();
        let start = Instant::now();
        let address = |index: usize| IpAddr::from(u32::try_from(index).unwrap().to_be_bytes());
        let later = start + Duration::from_secs(1);
        lock(&attempts.by_address).extend((0..ADDRESSES_MAX).map(|index| {
            let at = if index == 7 { start } else { later };
            (address(index), vec![(at, (0, 0))])
        }));
        attempts.count(source(1, None), "admin", later);
        let all = lock(&attempts.by_address);
        assert!(all.len() == ADDRESSES_MAX && !all.contains_key(&address(7)));
    }
}
