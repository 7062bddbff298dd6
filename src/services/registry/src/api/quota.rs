//! Limits how much of the registry's write queue one principal can occupy.
//!
//! All writes wait in one queue for the task that appends them to the `_schemas` topic. Before a
//! handler queues a write, it acquires the write's *weight*, an estimate of its cost, from the
//! principal's *quota*. A principal that has used up its quota waits for its own writes, so it does
//! not delay other principals.

use tailwater_service::Budget;

use crate::planner::Command;

/// The maximum weight of all queued writes. The writer's queue has room for that many, so writes
/// wait here, where principals take turns.
const QUEUED_WEIGHT_MAX: usize = 1024;
/// The maximum total weight of a principal's queued writes. A small registration weighs 1.
const WRITE_WEIGHT_MAX: usize = 256;
/// The weight of a command that needs a transaction of its own, which is any command but a
/// registration. Registrations are batched, and never weigh more than this.
const TRANSACTION_WEIGHT: usize = 64;
/// The size of schema text that adds 1 to a registration's weight.
const BYTES_PER_WEIGHT: usize = 16 << 10;

/// The weight of each principal's queued writes, limited to [`WRITE_WEIGHT_MAX`].
pub(super) struct WriteQuotas(Budget);

impl Default for WriteQuotas {
    fn default() -> Self {
        Self(Budget::new(QUEUED_WEIGHT_MAX).with_owner_max(WRITE_WEIGHT_MAX))
    }
}

impl WriteQuotas {
    /// Waits until `principal` may queue a command. The command's weight counts until the returned
    /// permit is dropped.
    pub(super) async fn acquire(&self, principal: &str, command: &Command) -> impl Send + use<> {
        let weight = match command {
            Command::Register(new) => 1 + new.schema.source.schema.len() / BYTES_PER_WEIGHT,
            _ => TRANSACTION_WEIGHT,
        };
        self.0
            .acquire(principal, weight.min(TRANSACTION_WEIGHT))
            .await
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
    fn limits_a_principals_transactions() {
        let quotas = WriteQuotas::default();
        let scope = String::new();
        let command = Command::DeleteMode { scope };
        assert_eq!(granted(|| quotas.acquire("a", &command)), 4);
    }
}
