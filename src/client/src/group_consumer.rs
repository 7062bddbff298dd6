//! A group member on tokio whose session is kept alive by a background task.
//!
//! [`GroupConsumer`] wraps a [`Member`], which rebalances and fetches during polls. The heartbeat
//! task has its own client, and shares only a [`Liveness`] with the consumer. Each poll records
//! there the current member ID and generation, and when the poll ended. The task sends heartbeats
//! for that membership, or leaves the group if the application has stopped polling.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::task::JoinHandle;
use tokio::time::sleep;

use crate::{
    Client, Committed, Consumer, Error, Fetched, GroupConfig, GroupMetadata, Member, OffsetReset,
    Runtime, Tokio, TopicPartition,
};

/// A consumer group member whose heartbeats do not depend on [`poll`](Self::poll).
///
/// The application may take up to [`GroupConfig::max_poll_interval`] between polls. After that the
/// background task leaves the group, so that other members take over the partitions. Rebalances
/// happen only during polls. The task needs a runtime thread: do not block the only one.
///
/// Dropping the consumer stops the heartbeats, and the group reassigns its partitions after the
/// session timeout. [`close`](Self::close) hands them over immediately. The
/// [crate documentation](crate) has an example.
pub struct GroupConsumer {
    member: Member<Tokio>,
    heartbeats: Heartbeats,
}

/// The state that the consumer shares with its heartbeat task.
struct Liveness {
    /// The membership to keep alive, or `None` once the task has left the group.
    member: Option<GroupMetadata>,
    /// The end of the last poll, or `None` during a poll.
    idle_since: Option<Duration>,
}

fn lock(liveness: &Mutex<Liveness>) -> MutexGuard<'_, Liveness> {
    liveness.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The heartbeat task, which is stopped on drop.
struct Heartbeats {
    liveness: Arc<Mutex<Liveness>>,
    task: JoinHandle<()>,
}

impl Drop for Heartbeats {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// A poll in progress. Records its end on drop, so that a cancelled poll counts too.
struct Polling<'a>(&'a Mutex<Liveness>);

impl Drop for Polling<'_> {
    fn drop(&mut self) {
        lock(self.0).idle_since = Some(Tokio.now());
    }
}

/// Sends heartbeats until the task is aborted. Leaves the group instead if no poll has come within
/// `max_poll_interval`.
async fn send_heartbeats(
    mut client: Client<Tokio>,
    config: GroupConfig,
    liveness: Arc<Mutex<Liveness>>,
) {
    loop {
        sleep(config.heartbeat_interval).await;

        let is_stalled;
        let member = {
            let mut liveness = lock(&liveness);
            let idle = liveness.idle_since.map(|since| Tokio.now() - since);
            is_stalled = idle > Some(config.max_poll_interval);
            // Taking the membership tells the next poll that the task has left the group.
            if is_stalled {
                liveness.member.take()
            } else {
                liveness.member.clone()
            }
        };

        let sent = match member {
            Some(member) if is_stalled => member.leave(&mut client).await,
            Some(member) => member.heartbeat(&mut client).await,
            None => Ok(()),
        };
        // Do not report the error. The next poll sends its own heartbeat, and then acts on a
        // rebalance or reports an error that persists.
        if let Err(error) = sent {
            client.invalidate(&error);
        }
    }
}

impl GroupConsumer {
    /// Joins a group, waits for an assignment, and starts the heartbeat task on the current tokio
    /// runtime.
    ///
    /// # Errors
    /// Fails like [`Member::join_with`].
    pub fn join(
        client: Client<Tokio>,
        config: GroupConfig,
        topics: &[Arc<str>],
    ) -> BoxFuture<'_, Result<Self, Error>> {
        Box::pin(async move {
            // Give the heartbeats their own connections. A broker responds in order, so a waiting
            // fetch would delay them.
            let mut heartbeat_client = Client::unconnected(Tokio, client.config.clone());
            // Give up on an unresponsive coordinator while there is still time to reach its
            // successor.
            let timeout = &mut heartbeat_client.config.request_timeout;
            *timeout = (config.session_timeout / 3).min(*timeout);

            let member = Member::join_with(client, config.clone(), topics).await?;
            let liveness = Arc::new(Mutex::new(Liveness {
                member: Some(member.group_metadata()),
                idle_since: Some(Tokio.now()),
            }));
            let heartbeats = send_heartbeats(heartbeat_client, config, Arc::clone(&liveness));
            let task = tokio::spawn(heartbeats);
            Ok(Self {
                member,
                heartbeats: Heartbeats { liveness, task },
            })
        })
    }

    /// Waits up to `wait` for records, or longer during a rebalance. No record is lost if the call
    /// is cancelled.
    ///
    /// # Errors
    /// Fails like [`Member::poll`], or once with [`Error::MaxPollIntervalExceeded`], after which
    /// the next poll rejoins.
    pub fn poll(&mut self, wait: Duration) -> BoxFuture<'_, Result<Vec<Fetched>, Error>> {
        Box::pin(async move {
            let liveness = Arc::clone(&self.heartbeats.liveness);
            let _polling = Polling(&liveness);
            self.rebalance_if_due(&liveness).await?;
            self.member.fetch(wait).await
        })
    }

    /// Does what a poll does before it fetches: heartbeat, automatic commit and rebalance. It
    /// counts as a poll.
    ///
    /// Cancelling a rebalance repeats it, while cancelling a fetch costs nothing. An application
    /// that must respond by a deadline can let this call finish in a task, and fetch through
    /// [`GroupConsumer::consumer`].
    ///
    /// # Errors
    /// Fails like [`GroupConsumer::poll`].
    pub fn maintain_membership(&mut self) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(async move {
            let liveness = Arc::clone(&self.heartbeats.liveness);
            let _polling = Polling(&liveness);
            self.rebalance_if_due(&liveness).await
        })
    }

    /// Returns the consumer of the assigned partitions. Its positions are the ones that are
    /// committed. Do not add or remove partitions through it.
    pub fn consumer(&mut self) -> &mut Consumer<Tokio> {
        self.member.consumer()
    }

    /// Marks the start of a poll, maintains the membership, and passes the new membership to the
    /// heartbeat task.
    async fn rebalance_if_due(&mut self, liveness: &Mutex<Liveness>) -> Result<(), Error> {
        let has_left = {
            let mut liveness = lock(liveness);
            liveness.idle_since = None;
            liveness.member.is_none()
        };

        // Report once that the heartbeat task has left the group. The next poll rejoins.
        if has_left && self.member.forget_membership() {
            let config = self.member.config();
            return Err(Error::MaxPollIntervalExceeded {
                group: config.group.clone(),
                interval: config.max_poll_interval,
            });
        }

        self.member.maintain_membership().await?;
        lock(liveness).member = Some(self.member.group_metadata());
        Ok(())
    }

    /// Returns the assigned partitions with the next offset of each.
    pub fn positions(&self) -> &BTreeMap<TopicPartition, i64> {
        self.member.positions()
    }

    /// Returns the positions that the last poll reset because they were out of range.
    pub fn resets(&self) -> &[OffsetReset] {
        self.member.resets()
    }

    /// Returns the current membership, for
    /// [`TransactionalProducer::send_offsets`](crate::TransactionalProducer::send_offsets).
    pub fn group_metadata(&self) -> GroupMetadata {
        self.member.group_metadata()
    }

    /// Sets the next offset of an assigned partition.
    ///
    /// # Errors
    /// Fails if the partition is not assigned to this member.
    pub fn seek(&mut self, topic: &Arc<str>, partition: i32, offset: i64) -> Result<(), Error> {
        let assigned = self.positions();
        if !assigned.contains_key(&TopicPartition::new(Arc::clone(topic), partition)) {
            return Err(Error::Usage(format!(
                "cannot seek in {topic}-{partition}: it is not assigned to this member"
            )));
        }
        self.member.seek(topic, partition, offset);
        Ok(())
    }

    /// Moves back to the committed offsets, for example after an aborted transaction.
    ///
    /// # Errors
    /// Fails if the coordinator does not respond.
    pub fn rewind(&mut self) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(self.member.rewind())
    }

    /// Commits the current positions, which covers all records that have been polled.
    ///
    /// # Errors
    /// Fails like [`GroupConsumer::commit_offsets`].
    pub fn commit(&mut self) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(async move { self.commit_offsets(&self.member.uncommitted()).await })
    }

    /// Commits the given offsets. Each is the next offset to consume.
    ///
    /// # Errors
    /// Fails if the coordinator does not respond, or with [`Error::requires_rejoin`] if the group
    /// has rebalanced. The next poll then rejoins, and the records are consumed again.
    pub fn commit_offsets<'a>(
        &'a mut self,
        offsets: &'a Committed,
    ) -> BoxFuture<'a, Result<(), Error>> {
        Box::pin(self.member.commit_offsets(offsets))
    }

    /// Leaves the group without committing.
    pub(crate) fn abandon(self) -> BoxFuture<'static, Result<(), Error>> {
        Box::pin(self.member.abandon())
    }

    /// Leaves the group, after committing the current positions if [`GroupConfig::auto_commit`] is
    /// set.
    ///
    /// # Errors
    /// Fails if the coordinator does not respond or rejects the commit.
    pub fn close(self) -> BoxFuture<'static, Result<(), Error>> {
        Box::pin(async move {
            if self.member.config().auto_commit {
                self.member.leave().await
            } else {
                self.member.abandon().await
            }
        })
    }
}
