//! One login's share of the writer's queue. Its further requests wait behind its own, so they do not delay those of other
//! logins.

use tokio::sync::{Semaphore, SemaphorePermit};

use crate::planner::Command;

/// The weight of a login's queued writes. A small registration weighs 1.
const WRITE_WEIGHT_MAX: usize = 256;
/// The weight of a command that needs a transaction of its own.
const TRANSACTION_WEIGHT: usize = 64;
const BYTES_PER_WEIGHT: usize = 16 << 10;

pub(super) struct Share {
    writes: Semaphore,
}

impl Default for Share {
    fn default() -> Self {
        Self {
            writes: Semaphore::new(WRITE_WEIGHT_MAX),
        }
    }
}

impl Share {
    /// Waits until the login may queue a command.
    pub(super) async fn write(&self, command: &Command) -> SemaphorePermit<'_> {
        let weight = match command {
            Command::Register(new) => 1 + new.schema.source.schema.len() / BYTES_PER_WEIGHT,
            _ => TRANSACTION_WEIGHT,
        };
        let permit = self
            .writes
            .acquire_many(weight.min(TRANSACTION_WEIGHT) as u32);
        permit.await.expect("the semaphore is never closed")
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::task::{Context, Poll, Waker};

    use super::*;

    /// Returns how many of 100 acquisitions succeed without waiting.
    fn granted<F: Future>(acquire: impl Fn() -> F) -> usize {
        let mut context = Context::from_waker(Waker::noop());
        let polled: Vec<_> = (0..100)
            .map(|_| pin!(acquire()).poll(&mut context))
            .collect();
        polled.into_iter().filter(Poll::is_ready).count()
    }

    #[test]
    fn limits_a_logins_transactions() {
        let (share, scope) = (Share::default(), String::new());
        let command = Command::DeleteMode { scope };
        assert_eq!(granted(|| share.write(&command)), 4);
    }
}
