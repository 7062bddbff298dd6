//! The steps of a move on the shard that partitions leave, the *source*, and on the shard that
//! takes them over, the *target*. The [mover](super::mover) calls them in order.
//!
//! A cluster node's table also lists the partitions of which it has no replica, and at startup it
//! has logs that are not open yet. Such partitions move in the same way, with less state.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use tailwater_partition::{MovedPartition, Partition, log_config};
use tailwater_shards::{now, sleep};
use tailwater_storage::{Log, MovedLog, StorageError, TopicPartition};

use super::ShardTable;
use crate::broker::BrokerShard;
use crate::link::MovedMirror;
use crate::remote::MovedRemoteWork;
use crate::share::MovedShares;

/// The longest wait for queued appends, for the followers to acknowledge the last records, and for
/// the commit of share groups' acknowledgements.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(500);
/// The interval between two checks during those waits.
const DRAIN_CHECK_INTERVAL: Duration = Duration::from_micros(500);

/// One shard's part in the move in progress.
#[derive(Default)]
pub(crate) struct Handoff {
    /// The logs that reject changes because of the move: the frozen logs on the source, and the
    /// adopted logs on the target.
    moving: RefCell<Vec<Log>>,
    /// The partitions that this shard has released, while its table still names it as their owner.
    released: RefCell<BTreeSet<TopicPartition>>,
}

impl Handoff {
    /// Returns whether the partition has left this shard, although the table does not say so yet.
    pub(crate) fn has_released(&self, tp: TopicPartition) -> bool {
        self.released.borrow().contains(&tp)
    }
}

/// The state of a partition that the source has released, and the target has yet to adopt.
pub(super) struct PartitionTransfer {
    pub(super) tp: TopicPartition,
    log: Option<MovedLog>,
    replica: Option<ReplicaTransfer>,
    /// Present even without an open replica, because it orders the writes of share group state.
    shares: MovedShares,
}

/// The part of a [`PartitionTransfer`] that only an open replica has.
struct ReplicaTransfer {
    partition: MovedPartition,
    remote_work: MovedRemoteWork,
    mirror: Option<MovedMirror>,
}

/// The source's steps.
impl BrokerShard {
    /// Does the slow work of a move while the partitions still accept appends. Returns those of
    /// `tps` that can move now.
    pub(super) async fn prepare_move(&self, mut tps: Vec<TopicPartition>) -> Vec<TopicPartition> {
        // On a full disk no move can succeed, and uploads must continue in order to free space.
        if self.storage.is_full() {
            return Vec::new();
        }

        // Keep new uploads from starting, and leave out the partitions that are still busy.
        for partition in self.open_replicas(&tps) {
            partition.request_move();
        }
        tps.retain(|tp| self.can_move(*tp));

        let logs: Vec<Log> = tps
            .iter()
            .filter_map(|tp| self.storage.find_log(*tp))
            .collect();
        if let Err(error) = self.storage.flush_before_move(&logs).await {
            tracing::debug!(%error, "cannot flush partitions for their move");
            tps.clear();
        }
        tps
    }

    /// Makes the partitions reject changes, and waits until their records are committed and in
    /// complete segments. A partition for which that fails is not released later.
    pub(super) async fn freeze_for_move(&self, tps: &[TopicPartition]) {
        // No more produces arrive, but some may be waiting for space in the WAL.
        let has_queued_appends = || tps.iter().any(|tp| self.append_queue.contains(*tp));
        if !wait_until_drained(has_queued_appends).await {
            return;
        }

        // Make the logs reject changes, and stop the replica fetchers that write to them.
        let mut logs = Vec::new();
        for tp in tps.iter().filter(|tp| self.can_move(**tp)) {
            if let Some(log) = self.storage.find_log(*tp)
                && log.begin_move().is_ok()
            {
                self.notify_fetchers(*tp);
                logs.push(log);
            }
        }
        self.handoff.moving.replace(logs.clone());

        if let Err(error) = self.storage.complete_moving_logs(&logs).await {
            tracing::debug!(%error, "cannot flush partitions for their move");
            return;
        }

        // Usually the followers have acknowledged the last records during the flush, and the share
        // groups' acknowledgements have been committed.
        let partitions = self.open_replicas(tps);
        let awaits_commit = |partition: &Rc<Partition>| {
            let is_pending = partition.has_uncommitted_appends()
                || self.shares.has_pending_acknowledgements(partition.tp());
            partition.is_moving() && partition.can_move() && is_pending
        };
        wait_until_drained(|| partitions.iter().any(awaits_commit)).await;
    }

    /// Releases the partitions of `tps` that are ready, and returns their state. The others accept
    /// changes again. Does no I/O.
    pub(super) fn release_partitions(&self, tps: &[TopicPartition]) -> Vec<PartitionTransfer> {
        let mut transfers = Vec::new();
        for &tp in tps {
            let log = self.storage.find_log(tp);
            let is_ready = match self.replica(tp) {
                Some(partition) => partition.can_be_released(),
                None => log.as_ref().is_none_or(Log::can_be_released),
            };
            if !is_ready || !self.can_move(tp) || self.shares.has_pending_acknowledgements(tp) {
                continue;
            }

            // The share partitions and the log both need the open partition, so they go first.
            let shares = self.shares.release(tp);
            let log = log.map(|log| self.storage.release_log(&log));
            let partition = self.partitions.borrow_mut().remove(tp);
            let replica = partition.map(|partition| ReplicaTransfer {
                remote_work: self.release_remote_work(&partition),
                mirror: self.links.release_mirror(&partition),
                partition: partition.release(),
            });

            self.handoff.released.borrow_mut().insert(tp);
            self.notify_fetchers(tp);
            transfers.push(PartitionTransfer {
                tp,
                log,
                replica,
                shares,
            });
        }

        self.abandon_move();
        transfers
    }

    /// Lets the partitions that were frozen, but not released, accept changes again.
    fn abandon_move(&self) {
        for log in self.handoff.moving.take() {
            let tp = log.topic_partition();
            if self.storage.has_log(tp) {
                log.end_move();
                self.resume_after_move(tp);
            }
        }
    }

    /// Returns whether nothing ties the partition to this shard at present.
    fn can_move(&self, tp: TopicPartition) -> bool {
        !self.is_stopping()
            && !self.replica_manager.is_being_replaced(tp)
            && self.bucket_replicas.get(tp).is_none()
            && !self.shares.is_stalled(tp, DRAIN_TIMEOUT)
            && self.replica(tp).is_none_or(|replica| replica.can_move())
    }

    fn open_replicas(&self, tps: &[TopicPartition]) -> Vec<Rc<Partition>> {
        tps.iter().filter_map(|tp| self.replica(*tp)).collect()
    }

    /// Restarts the work of a partition whose log accepts changes again, on either shard.
    fn resume_after_move(&self, tp: TopicPartition) {
        if let Some(partition) = self.replica(tp) {
            partition.resume_after_move();
            self.resume_tiering(&partition);
            self.notify_fetchers(tp);
        }
    }
}

/// The step of all shards.
impl BrokerShard {
    /// Installs the table in which the released partitions belong to the target.
    pub(super) fn switch_table(&self, table: ShardTable) {
        self.router.switch(table);
        self.handoff.released.take();
    }
}

/// The target's steps.
impl BrokerShard {
    /// Takes over released partitions, which serve reads at once. Does no I/O.
    pub(super) fn adopt_partitions(self: &Rc<Self>, transfers: Vec<PartitionTransfer>) {
        for transfer in transfers {
            if let Some(log) = transfer.log {
                let log = self.storage.adopt_log(log);
                self.handoff.moving.borrow_mut().push(log.clone());
                if let Some(replica) = transfer.replica {
                    self.adopt_replica(log, replica);
                }
            }
            self.adopt_shares(transfer.tp, transfer.shares);
        }
    }

    /// Opens a released replica on its adopted `log`.
    fn adopt_replica(&self, log: Log, replica: ReplicaTransfer) {
        let topic = Arc::clone(replica.partition.topic());
        log.configure(log_config(&topic));

        let partition = Partition::adopt(log, replica.partition, self.role_for(&topic));
        if self.is_stopping() {
            partition.stop();
        }
        self.partitions.borrow_mut().insert(Rc::clone(&partition));

        self.adopt_remote_work(&partition, &replica.remote_work);
        if let Some(mirror) = replica.mirror {
            self.links.adopt_mirror(&partition, mirror);
        }
    }

    /// Makes the adoption durable, and lets the partitions accept changes.
    pub(super) async fn store_adopted_partitions(&self) -> Result<(), StorageError> {
        let logs = self.handoff.moving.take();
        self.storage.store_adopted_logs(&logs).await?;
        for log in logs {
            self.resume_after_move(log.topic_partition());
        }
        Ok(())
    }
}

/// Waits until `is_busy` returns false. Returns false if that takes too long.
async fn wait_until_drained(is_busy: impl Fn() -> bool) -> bool {
    let deadline = now() + DRAIN_TIMEOUT;
    while is_busy() {
        if now() >= deadline {
            return false;
        }
        sleep(DRAIN_CHECK_INTERVAL).await;
    }
    true
}
