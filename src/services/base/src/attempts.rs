//! The rate limit on password guesses, which a service applies before it tests a password.
//!
//! An address may be a proxy that many clients share, so failures never lock a user out. Instead,
//! after five failures for one user name, further attempts for that name from that address run one
//! at a time, with a pause between them. An attempt's *turn* is its permission to run.
//!
//! The pause normally allows 4 attempts per second. At that rate, a guesser who fills the queue
//! would keep the real user waiting for minutes. An attempt that has waited for 5 seconds is
//! therefore *overdue*, and overdue attempts run at 32 per second. This lets a guesser with many
//! connections guess faster, but keeps the real user's wait short.
//!
//! A caller awaits [`SignInAttempts::wait_for_turn`], counts its attempt as a failure in advance,
//! and withdraws that failure if the password proves right. Addresses are grouped by [`limit_key`],
//! which reduces an IPv6 address to its /64 prefix.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::net::IpAddr;
use std::sync::Mutex;
use std::time::Duration;

use tokio::time::{Instant, sleep_until};

use axum::http::HeaderMap;

use crate::connections::limit_key;
use crate::proxies::forwarded_for;
use crate::{Budget, BudgetPermit, lock};

/// After this many failures for one user name from one address within [`FAILURE_WINDOW`], further
/// attempts are [`GUESS_INTERVAL`] apart.
const BURST_FAILURES: usize = 5;
const GUESS_INTERVAL: Duration = Duration::from_millis(250);
/// An attempt that has waited this long follows the previous one after only [`OVERDUE_INTERVAL`].
/// Waiting attempts are never rejected, because the real user may be among them. Each needs a
/// connection, so the service's limit on connections per address bounds the queue.
const OVERDUE_AFTER: Duration = Duration::from_secs(5);
/// The rate at which overdue attempts run. A queue of 512 attempts, for example, takes 16 seconds.
const OVERDUE_ATTEMPTS_PER_SECOND: u64 = 32;
const OVERDUE_INTERVAL: Duration = Duration::from_micros(1_000_000 / OVERDUE_ATTEMPTS_PER_SECOND);
pub(crate) const FAILURE_WINDOW: Duration = Duration::from_secs(60);
/// Maximum failures that are remembered for one address. At the limit, the oldest is forgotten.
const FAILURES_PER_ADDRESS_MAX: usize = 16_384;
/// Maximum addresses with recent failures. At the limit, the one whose last failure is oldest is
/// evicted.
const ADDRESSES_MAX: usize = 4096;

/// The origin of a sign-in attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SignInSource {
    pub(crate) address: IpAddr,
    /// The client address that an untrusted proxy has reported. It can be forged, so it is only
    /// used to share the turns of `address` among clients.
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

/// An attempt that has not succeeded.
struct Attempt {
    at: Instant,
    key: AttemptKey,
}

impl Attempt {
    fn is_recent(&self, now: Instant) -> bool {
        now < self.at + FAILURE_WINDOW
    }
}

/// The hashes of an attempt's user name and forwarded client.
#[derive(Clone, Copy, PartialEq, Eq)]
struct AttemptKey {
    user: u64,
    client: u64,
}

/// A set of async mutexes, one for each string key.
struct KeyedMutex(Budget);

impl KeyedMutex {
    fn new() -> Self {
        // Each key's share is one unit, and the total is too large to be reached.
        Self(Budget::new(usize::MAX).with_owner_max(1))
    }

    /// Waits for the lock on `key`, which is held until the result is dropped.
    async fn lock(&self, key: &str) -> BudgetPermit {
        self.0.acquire(key, 1).await
    }
}

/// The recent sign-in attempts that have not succeeded, by client address.
pub struct SignInAttempts {
    by_address: Mutex<BTreeMap<IpAddr, Vec<Attempt>>>,
    hasher: RandomState,
    /// The locks for which attempts queue in [`Self::wait_for_turn`].
    turns: KeyedMutex,
}

impl Default for SignInAttempts {
    fn default() -> Self {
        Self {
            by_address: Mutex::default(),
            hasher: RandomState::new(),
            turns: KeyedMutex::new(),
        }
    }
}

fn count_recent(
    attempts: &[Attempt],
    now: Instant,
    is_counted: impl Fn(AttemptKey) -> bool,
) -> usize {
    attempts
        .iter()
        .filter(|attempt| attempt.is_recent(now) && is_counted(attempt.key))
        .count()
}

impl SignInAttempts {
    fn key(&self, source: SignInSource, user: &str) -> AttemptKey {
        AttemptKey {
            user: self.hasher.hash_one(user),
            client: self.hasher.hash_one(source.forwarded_for),
        }
    }

    /// Returns whether a source has had several failures, for any user names.
    pub(crate) fn is_failing(&self, source: SignInSource, now: Instant) -> bool {
        // Only the hash of the forwarded client is needed, so the user name is left empty.
        let client = self.key(source, "").client;
        let all = lock(&self.by_address);
        let Some(attempts) = all.get(&limit_key(source.address)) else {
            return false;
        };
        count_recent(attempts, now, |key| key.client == client) >= BURST_FAILURES
    }

    /// Returns the time of the last failure for `user` from the source's address. Returns `None` if
    /// there have been too few recent failures for the limit to apply.
    pub(crate) fn last_guess(&self, source: SignInSource, user: &str) -> Option<Instant> {
        let user = self.key(source, user).user;
        let all = lock(&self.by_address);
        let attempts = all.get(&limit_key(source.address))?;
        let last = attempts.iter().rfind(|attempt| attempt.key.user == user)?;
        let failures = count_recent(attempts, Instant::now(), |key| key.user == user);
        (failures >= BURST_FAILURES).then_some(last.at)
    }

    /// Waits until a password may be tested. Returns `None` at once if the limit does not apply to
    /// this user name.
    ///
    /// The returned guard blocks the next attempt. Drop it right after
    /// [counting](Self::count_as_failure) this attempt, without waiting for the password check: the
    /// next attempt's pause starts from the counted time. An attempt need not be counted if the
    /// caller finds its password in a cache of successful logins.
    pub async fn wait_for_turn(
        &self,
        source: SignInSource,
        user: &str,
    ) -> Option<impl Send + use<>> {
        // There is no wait unless this name is being guessed.
        self.last_guess(source, user)?;

        // Queue behind the attempts of the same forwarded client, and then behind those of the
        // address. One client of a proxy thus has only one place in the address's queue.
        let address = limit_key(source.address);
        let AttemptKey { user: name, client } = self.key(source, user);
        let overdue_at = Instant::now() + OVERDUE_AFTER;
        let of_client = self.turns.lock(&format!("{address} {name} {client}")).await;
        let of_address = self.turns.lock(&format!("{address} {name}")).await;

        // Pause for `GUESS_INTERVAL` after the previous guess. Stop early when this attempt becomes
        // overdue, but always pause for at least `OVERDUE_INTERVAL`.
        if let Some(last) = self.last_guess(source, user) {
            let earliest = last + OVERDUE_INTERVAL;
            let latest = last + GUESS_INTERVAL;
            sleep_until(overdue_at.clamp(earliest, latest)).await;
        }
        Some((of_client, of_address))
    }

    /// Counts an attempt as a failure before its result is known, so that concurrent attempts are
    /// limited too.
    pub fn count_as_failure(&self, source: SignInSource, user: &str, now: Instant) {
        let address = limit_key(source.address);
        let key = self.key(source, user);
        let mut all = lock(&self.by_address);

        // Forget the addresses without recent failures, and make room for this one.
        all.retain(|_, attempts| attempts.last().is_some_and(|last| last.is_recent(now)));
        if all.len() >= ADDRESSES_MAX && !all.contains_key(&address) {
            let oldest = all
                .iter()
                .min_by_key(|(_, attempts)| attempts.last().map(|last| last.at));
            if let Some((&oldest, _)) = oldest {
                all.remove(&oldest);
            }
        }

        let attempts = all.entry(address).or_default();
        attempts.retain(|attempt| attempt.is_recent(now));
        if attempts.len() >= FAILURES_PER_ADDRESS_MAX {
            attempts.remove(0);
        }
        attempts.push(Attempt { at: now, key });
    }

    /// Forgets the latest attempt of this user from this source, because it succeeded or was not
    /// checked.
    pub fn withdraw(&self, source: SignInSource, user: &str) {
        let key = self.key(source, user);
        if let Some(attempts) = lock(&self.by_address).get_mut(&limit_key(source.address))
            && let Some(index) = attempts.iter().rposition(|attempt| attempt.key == key)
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
            attempts.count_as_failure(guesser, "admin", now);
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
            let key = AttemptKey { user: 0, client: 0 };
            (address(index), vec![Attempt { at, key }])
        }));
        attempts.count_as_failure(source(1, None), "admin", later);
        let all = lock(&attempts.by_address);
        assert!(all.len() == ADDRESSES_MAX && !all.contains_key(&address(7)));
    }
}
