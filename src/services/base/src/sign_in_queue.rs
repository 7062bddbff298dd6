//! The order in which the broker checks credentials. Each address takes its turn, and so does each client behind it.

use std::time::Duration;

use tokio::time::timeout;

use crate::{Budget, Quota, QuotaPermit, ServiceError, SignInSource, limit_key};

/// Maximum attempts at the broker at once, in total and from one queue. Others wait for up to [`WAIT_MAX`].
const RUNNING_MAX: usize = 32;
const RUNNING_PER_QUEUE_MAX: usize = 8;
/// The attempts at guessed names that count as one of those. Their rate is already limited, and they must be checked as fast as
/// they are admitted, although the broker delays each of up to five mechanisms by 100 ms.
const GUESSES_PER_ATTEMPT: usize = 4;
const WAIT_MAX: Duration = Duration::from_secs(30);
/// Maximum running and waiting attempts: in total, in one queue, and of one forwarded client in it. A queue has room
/// for all connections of its address.
const ATTEMPTS_MAX: usize = 2048;
const ATTEMPTS_PER_QUEUE_MAX: usize = 512;
const ATTEMPTS_PER_CLIENT_MAX: usize = 32;
/// Further attempts, of which a queue gets only as many as it can run, so that a few full queues do not exclude the others.
const RESERVED_MAX: usize = 1024;
const BUSY: ServiceError = ServiceError::Busy("concurrent authentications");

/// The queues of one address. Guesses at names through a proxy thus delay neither its other clients nor the users who have signed
/// in before. Guesses at their names are soon rate limited.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum QueueKind {
    KnownName,
    GuessedName,
    NewName,
    FailingSource,
}

/// The running and waiting attempts of one service.
pub(crate) struct SignInQueues {
    attempts: Quota<String>,
    reserved: Quota<String>,
    attempts_by_client: Quota<String>,
    running: Budget,
    running_by_client: Budget,
}

/// An attempt's place in a queue.
pub(crate) struct QueuedAttempt {
    queue: String,
    client: String,
    kind: QueueKind,
    _permits: (QuotaPermit<String>, Option<QuotaPermit<String>>),
}

impl QueuedAttempt {
    pub(crate) fn is_likely_guess(&self) -> bool {
        matches!(self.kind, QueueKind::GuessedName | QueueKind::FailingSource)
    }
}

impl SignInQueues {
    pub(crate) fn new() -> Self {
        let running = |total| {
            Budget::with_share(
                total * GUESSES_PER_ATTEMPT,
                RUNNING_PER_QUEUE_MAX * GUESSES_PER_ATTEMPT,
            )
        };
        let all = ATTEMPTS_MAX + RESERVED_MAX;
        Self {
            attempts: Quota::new(ATTEMPTS_MAX, ATTEMPTS_PER_QUEUE_MAX),
            reserved: Quota::new(RESERVED_MAX, RUNNING_PER_QUEUE_MAX),
            attempts_by_client: Quota::new(all, ATTEMPTS_PER_CLIENT_MAX),
            running: running(RUNNING_MAX),
            running_by_client: running(all),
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
        let of_client = source.forwarded_for.map(|_| {
            self.attempts_by_client
                .try_acquire(client.clone())
                .ok_or(BUSY)
        });
        let of_queue = [&self.attempts, &self.reserved]
            .into_iter()
            .find_map(|it| it.try_acquire(queue.clone()));
        Ok(QueuedAttempt {
            queue,
            client,
            kind,
            _permits: (of_queue.ok_or(BUSY)?, of_client.transpose()?),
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
            (
                self.running_by_client.acquire(&attempt.client, units).await,
                self.running.acquire(&attempt.queue, units).await,
            )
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
