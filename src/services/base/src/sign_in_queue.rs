//! Decides the order in which a service has the broker check credentials, so that password guessers
//! cannot keep real users from signing in.
//!
//! An *attempt* is one check of credentials at the broker. It joins a queue with
//! [`SignInQueues::push`], and waits in [`SignInQueues::wait_for_turn`] until it may run. Each
//! address has one queue of each [`QueueKind`], and a queue can use only a share of the concurrent
//! attempts. Within a queue, each *forwarded client* (an address in a proxy's `X-Forwarded-For`
//! header) is limited too.
//!
//! The queues have no data structure of their own. A queue is a string key in the quotas and
//! budgets, and the order is that in which a budget serves its owners.

use std::time::Duration;

use tokio::time::timeout;

use crate::{Budget, Quota, QuotaPermit, ServiceError, SignInSource, limit_key};

/// Maximum attempts at the broker at once, in total and from one queue. Others wait for up to
/// [`WAIT_MAX`].
const RUNNING_MAX: usize = 32;
const RUNNING_PER_QUEUE_MAX: usize = 8;
/// This many attempts at guessed names count as one running attempt. Their rate is already limited,
/// and they must be checked as fast as they arrive. Each is slow, however: the broker delays a
/// failure by 100 ms, for each of up to five mechanisms.
const GUESSES_PER_ATTEMPT: usize = 4;
const WAIT_MAX: Duration = Duration::from_secs(30);
/// Maximum running and waiting attempts: in total, in one queue, and of one forwarded client in it.
/// A queue has room for all connections of its address.
const ATTEMPTS_MAX: usize = 8192;
const ATTEMPTS_PER_QUEUE_MAX: usize = 512;
const ATTEMPTS_PER_CLIENT_MAX: usize = 32;
const BUSY: ServiceError = ServiceError::Busy("concurrent authentications");

/// The queues of one address. They are separate so that guesses through a proxy delay neither the
/// proxy's other clients nor the users who have signed in before.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum QueueKind {
    /// The user name has signed in before.
    KnownName,
    /// Attempts for the user name are being rate limited.
    GuessedName,
    /// None of the other kinds applies.
    NewName,
    /// The user name is new, and its source has had several failures.
    FailingSource,
}

/// The running and waiting attempts of one service.
pub(crate) struct SignInQueues {
    /// The places of running and waiting attempts, by queue.
    attempts: Quota,
    attempts_by_client: Quota,
    /// The running attempts, by queue. An attempt at a guessed name takes one unit, and any other
    /// attempt takes [`GUESSES_PER_ATTEMPT`] units.
    running: Budget,
    running_by_client: Budget,
}

/// An attempt's place in a queue.
pub(crate) struct QueuedAttempt {
    queue: String,
    client: String,
    kind: QueueKind,
    _permits: (QuotaPermit, Option<QuotaPermit>),
}

impl QueuedAttempt {
    pub(crate) fn is_likely_guess(&self) -> bool {
        matches!(self.kind, QueueKind::GuessedName | QueueKind::FailingSource)
    }
}

impl SignInQueues {
    pub(crate) fn new() -> Self {
        let running =
            |limit| Budget::new(limit).with_owner_max(RUNNING_PER_QUEUE_MAX * GUESSES_PER_ATTEMPT);
        Self {
            attempts: Quota::new(ATTEMPTS_MAX).with_owner_max(ATTEMPTS_PER_QUEUE_MAX),
            attempts_by_client: Quota::unlimited().with_owner_max(ATTEMPTS_PER_CLIENT_MAX),
            running: running(RUNNING_MAX * GUESSES_PER_ATTEMPT),
            running_by_client: running(usize::MAX),
        }
    }

    /// Adds an attempt, unless its queue is full.
    pub(crate) fn push(
        &self,
        source: SignInSource,
        kind: QueueKind,
    ) -> Result<QueuedAttempt, ServiceError> {
        let queue = format!("{} {kind:?}", limit_key(source.address));
        let client = format!("{queue} {:?}", source.forwarded_for);

        // Only a forwarded client has its own limit.
        let mut of_client = None;
        if source.forwarded_for.is_some() {
            of_client = Some(
                self.attempts_by_client
                    .try_acquire(client.clone())
                    .ok_or(BUSY)?,
            );
        }
        let of_queue = self.attempts.try_acquire(queue.clone()).ok_or(BUSY)?;

        Ok(QueuedAttempt {
            queue,
            client,
            kind,
            _permits: (of_queue, of_client),
        })
    }

    /// Waits until an attempt may run, and returns what it must hold meanwhile.
    pub(crate) async fn wait_for_turn(
        &self,
        attempt: &QueuedAttempt,
    ) -> Result<impl Send, ServiceError> {
        let units = if attempt.kind == QueueKind::GuessedName {
            1
        } else {
            GUESSES_PER_ATTEMPT
        };
        let turn = async {
            let of_client = self.running_by_client.acquire(&attempt.client, units).await;
            let of_queue = self.running.acquire(&attempt.queue, units).await;
            (of_client, of_queue)
        };
        timeout(WAIT_MAX, turn).await.map_err(|_| BUSY)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_queues_leave_room_for_other_clients_addresses_and_known_users() {
        let queues = SignInQueues::new();
        let push = |host, client: Option<u8>, kind| {
            let source = SignInSource {
                address: [10, 0, 0, host].into(),
                forwarded_for: client.map(|it| [192, 0, 2, it].into()),
            };
            queues.push(source, kind).ok()
        };
        let fill = |host, client| {
            Vec::from_iter(std::iter::from_fn(|| {
                push(host, client, QueueKind::NewName)
            }))
        };
        let _of_client = fill(0, Some(1));
        assert!(push(0, Some(2), QueueKind::NewName).is_some());
        let _of_addresses = Vec::from_iter((1..100).map(|host| fill(host, None)));
        assert!(
            push(100, None, QueueKind::NewName).is_some()
                && push(1, None, QueueKind::KnownName).is_some()
        );
    }
}
