//! The state that a background producer's handles share with its tasks.
//!
//! The *handles* are the `BackgroundProducer` clones that the application holds, and they append
//! records to the [`Accumulator`]. The tasks in `tasks.rs` send its batches. Both sides change the
//! [`State`] under a lock, usually through [`Shared::update`]. That method also passes the outcomes
//! of completed batches to the application, and wakes the tasks.
//!
//! With a lock instead of a channel, a record is copied only once, into its batch, and `send` can
//! report an invalid partition directly. The cost is that `send` waits while the batches of a
//! request are being compressed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, oneshot};
use uuid::Uuid;

use super::accumulator::Accumulator;
use super::background::{PipelineConfig, RecordMetadata};
use super::coordinator::TransactionSession;
use super::request::ProduceParams;
use crate::{Client, Config, Error, Tokio, Topic};

/// Like `retry!`, for the client of a [`Shared`]. Others can use the client between attempts.
macro_rules! retry_shared {
    ($shared:expr, |$client:ident| $attempt:expr) => {
        async {
            let mut attempts = $crate::retry::Attempts::new(&*$shared.client.lock().await);
            loop {
                let mut guard = $shared.client.lock().await;
                let $client = &mut *guard;
                let attempt = async { $attempt };
                let error: $crate::Error = match attempt.await {
                    Ok(done) => break Ok::<_, $crate::Error>(done),
                    Err(error) => error,
                };
                let pause = attempts.next_pause($client, error)?;
                drop(guard);
                tokio::time::sleep(pause).await;
            }
        }
    };
}
pub(super) use retry_shared;

/// The recipient of a record's outcome, and the record's part of the buffer.
pub(super) struct Waiter {
    pub(super) outcome: oneshot::Sender<Result<RecordMetadata, Error>>,
    pub(super) permit: OwnedSemaphorePermit,
}

/// Everything that the handles and the tasks of one producer share.
pub(super) struct Shared {
    pub(super) config: Config,
    pub(super) pipeline: PipelineConfig,
    pub(super) params: ProduceParams,
    /// The client for all requests except Produce.
    pub(super) client: tokio::sync::Mutex<Client<Tokio>>,
    /// One permit for each free byte of the buffer.
    pub(super) buffer: Arc<Semaphore>,
    /// Wakes all tasks after a change of `state`. To miss none, call `notified` before reading the
    /// state.
    pub(super) changed: Notify,
    pub(super) state: Mutex<State>,
}

/// The failures that `flush` reports.
#[derive(Default)]
pub(super) struct FailedBatches {
    pub(super) count: u64,
    /// The value of `count` at the latest flush through any handle.
    pub(super) reported: u64,
    pub(super) last_error: Option<Error>,
}

/// The mutable part of [`Shared`]. Its lock is never held across an await.
pub(super) struct State {
    pub(super) accumulator: Accumulator<Waiter>,
    /// The brokers that have a sender task.
    pub(super) senders: BTreeSet<i32>,
    /// For each topic, the topic ID under which each partition was last seen, by partition index.
    /// See [`State::is_removed`].
    pub(super) topic_ids: BTreeMap<Arc<str>, Vec<Uuid>>,
    /// The first failure of the current transaction. Unused without a `session`.
    pub(super) transaction_failure: Option<Error>,
    pub(super) failed_batches: FailedBatches,
    /// The transactional ID with its producer ID and epoch, or `None` without transactions.
    pub(super) session: Option<TransactionSession>,
    /// Whether the coordinator may know of the current transaction.
    pub(super) is_transaction_started: bool,
    /// Whether no more records are accepted, because the handles or the tasks are gone.
    pub(super) is_closed: bool,
    pub(super) sent_bytes: usize,
}

impl State {
    /// Fails if no records are accepted.
    pub(super) fn check_open(&self) -> Result<(), Error> {
        if self.is_closed {
            return Err(Error::Closed);
        }
        if self.session.is_some()
            && let Some(failure) = &self.transaction_failure
        {
            return Err(failure.clone());
        }
        Ok(())
    }

    /// Adopts the metadata of a topic, which must have partitions.
    pub(super) fn update_topic(&mut self, topic: &Topic) {
        let count = topic.partitions.len();
        self.accumulator.set_partition_count(&topic.name, count);

        // Keep the old IDs of the partitions beyond the new count, for `is_removed`.
        let ids = self.topic_ids.entry(Arc::clone(&topic.name)).or_default();
        ids.resize(ids.len().max(count), topic.id);
        ids[..count].fill(topic.id);
    }

    /// Returns whether a topic has been recreated without this partition. For example, partition 5
    /// was seen under topic ID A, and the topic now has ID B and 3 partitions. If the ID is still
    /// A, the metadata is only stale.
    pub(super) fn is_removed(&self, topic: &Topic, index: i32) -> bool {
        let ids = self.topic_ids.get(&topic.name);
        let last_id = ids.and_then(|ids| ids.get(index as usize));
        !topic.partitions.is_empty()
            && topic.partition(index).is_none()
            && last_id.is_some_and(|id| *id != topic.id)
    }

    /// Passes the outcomes of completed batches to their waiters. Returns whether there were any.
    pub(super) fn report_completions(&mut self) -> bool {
        let has_any = !self.accumulator.completions.is_empty();
        for completion in self.accumulator.completions.drain(..) {
            if let Err(error) = &completion.result {
                self.transaction_failure
                    .get_or_insert_with(|| error.clone());
                self.failed_batches.count += 1;
                self.failed_batches.last_error = Some(error.clone());
            }

            let partition = completion.partition.partition;
            for (index, waiter) in (0..).zip(completion.waiters) {
                let result = completion.result.clone().map(|accepted| RecordMetadata {
                    partition,
                    offset: if accepted.base_offset >= 0 {
                        accepted.base_offset.checked_add(index)
                    } else {
                        None
                    },
                });
                drop(waiter.permit);
                // The application may have dropped the delivery future.
                let _ = waiter.outcome.send(result);
            }
        }
        has_any
    }
}

impl Shared {
    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Changes the state, reports the batches that this completes, and wakes the tasks.
    pub(super) fn update<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let mut state = self.state();
        let output = change(&mut state);
        state.report_completions();
        drop(state);
        self.changed.notify_waiters();
        output
    }

    /// Waits until `condition` holds. The condition is checked after every change of the state.
    pub(super) async fn wait_until(&self, condition: impl Fn(&State) -> bool) {
        loop {
            let changed = self.changed.notified();
            if condition(&self.state()) {
                return;
            }
            changed.await;
        }
    }

    /// Sends the buffered records without lingering, and waits until each has been acknowledged or
    /// has failed.
    pub(super) async fn flush(&self) {
        // The mark identifies the batches that exist now, so later records do not prolong the wait.
        let mark = self.update(|state| state.accumulator.flush());
        self.wait_until(|state| state.accumulator.is_flushed(mark))
            .await;
    }
}
