//! Frees the disk space that tiered partitions hold, before any append is rejected. The local copy
//! of an uploaded segment is only a cache, and an upload turns any other segment into such a copy.
//!
//! All shards share one disk, so one [`Evictor`] on shard 0 decides for the node. It sleeps until a
//! shard reports that the free space has shrunk, and then runs *rounds* until nothing is pending:
//!
//! 1. It surveys the free space and the tiered partitions of all shards.
//! 2. [`plan`] chooses the segments to evict, and the partitions to upload early.
//! 3. [`requests`] has each shard wake the tiering tasks of those partitions, which do the work.
//!
//! If producers are faster than that, the disk fills nevertheless. Appends then wait for as long as
//! the rounds make progress, and are rejected only once they have [stalled](stall).
//!
//! An eviction only sets an offset below which the partition's own task deletes, so it adds no path
//! that deletes files. The limits are shares of the free space plus the tiered segments. A
//! percentage of the disk would leave no cache on a file system that something else has mostly
//! filled.

mod plan;
mod requests;
mod stall;

use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{Either, select};
use tailwater_backoff::Backoff;
use tailwater_shards::sync::Notify;
use tailwater_shards::{Instant, ShardId, YieldBudget, now, sleep, spawn, timeout};

use self::plan::{Plan, Survey};
use self::requests::LeaderCalls;
pub use self::requests::{UploadClient, UploadRequest, UploadResponse};
use self::stall::{STALL_MAX, StallDetector};
use crate::broker::BrokerShard;
use crate::cross_shard::CallKind;

/// The shortest pause between two rounds. It doubles while they achieve nothing.
const PAUSE_MIN: Duration = Duration::from_millis(50);
/// The longest pause while requests are pending.
const PAUSE_MAX: Duration = Duration::from_secs(10);
/// The longest pause while the disk is full.
const FULL_DISK_PAUSE_MAX: Duration = Duration::from_secs(1);
/// The longest time after startup in which a node that does not use the bucket yet is not stalled.
/// A node first makes sure that no copy of it is running.
const STARTUP_TIME_MAX: Duration = Duration::from_secs(60);
/// The shortest time between two log messages.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// A shard's state for evictions.
#[derive(Default)]
pub(super) struct EvictionShard {
    /// Starts a round. Only shard 0 uses it.
    round_due: Notify,
    leader_calls: LeaderCalls,
}

/// Starts this shard's tasks.
pub(super) fn start(broker: &Rc<BrokerShard>) {
    broker.storage.set_eviction_expected(true);
    spawn("watch space", Box::pin(watch_space(Rc::clone(broker)))).detach();

    if broker.shard == ShardId(0) {
        let evictor = Evictor {
            broker: Rc::clone(broker),
            started: now(),
            requested_bytes: 0,
            was_out_of_space: false,
            stall: StallDetector::default(),
            unlogged_eviction_bytes: 0,
            unlogged_upload_bytes: 0,
            next_log: now(),
        };
        spawn("evictor", Box::pin(evictor.run())).detach();
    }
}

/// Asks shard 0 for a round whenever this shard finds that the free space has shrunk.
async fn watch_space(broker: Rc<BrokerShard>) {
    while !broker.is_stopping() {
        let shrunk = pin!(broker.storage.wait_until_space_shrinks());
        if let Either::Right(_) = select(shrunk, pin!(broker.stopping.notified())).await {
            return;
        }

        let request = async |broker: &Rc<BrokerShard>| {
            if let Some(remote) = &broker.remote {
                remote.eviction.round_due.notify_one();
            }
        };
        // This fails only if the shard has stopped.
        _ = broker
            .invoke_on(ShardId(0), CallKind::Internal, request)
            .await;
    }
}

/// The task that runs a node's rounds.
struct Evictor {
    broker: Rc<BrokerShard>,
    started: Instant,
    /// The size of the segments whose eviction or upload was pending after the previous round.
    requested_bytes: u64,
    was_out_of_space: bool,
    stall: StallDetector,
    unlogged_eviction_bytes: u64,
    unlogged_upload_bytes: u64,
    next_log: Instant,
}

impl Evictor {
    async fn run(mut self) {
        let broker = Rc::clone(&self.broker);
        let Some(remote) = &broker.remote else { return };
        let mut backoff = Backoff::new(PAUSE_MIN, PAUSE_MAX);

        while !broker.is_stopping() {
            let woken = async {
                let requested = pin!(remote.eviction.round_due.notified());
                select(requested, pin!(broker.stopping.notified())).await;
            };
            if self.was_out_of_space {
                _ = timeout(backoff.next_delay().min(FULL_DISK_PAUSE_MAX), woken).await;
            } else if self.requested_bytes > 0 {
                _ = timeout(backoff.next_delay(), woken).await;
            } else {
                woken.await;
            }
            if broker.is_stopping() {
                return;
            }

            if self.run_round().await {
                backoff.reset();
            }
            sleep(PAUSE_MIN).await;
        }
    }

    /// Runs one round. Returns whether it has found requests completed or made new ones.
    async fn run_round(&mut self) -> bool {
        let survey = self.survey().await;
        let plan = Arc::new(survey.plan());
        let planned_bytes = plan.eviction_bytes + plan.upload_bytes;
        self.log(&survey, &plan);

        let is_starting =
            self.broker.backup.borrow().is_none() && self.started.elapsed() < STARTUP_TIME_MAX;
        let is_expected = self.stall.expects_eviction(&survey, is_starting, now());
        let has_completed_requests = survey.requested_bytes() < self.requested_bytes;
        self.requested_bytes = survey.requested_bytes() + planned_bytes;
        self.was_out_of_space = survey.is_out_of_space();

        let has_requests = self.requested_bytes > 0;
        let apply = async move |broker: &Rc<BrokerShard>| {
            broker.storage.set_eviction_expected(is_expected);
            if has_requests {
                requests::apply(broker, &plan).await;
            }
        };
        self.broker.broadcast(apply).await;
        has_completed_requests || planned_bytes > 0
    }

    async fn survey(&self) -> Survey {
        let survey_shard = async |broker: &Rc<BrokerShard>| {
            let mut survey = Survey::default();
            let mut work = YieldBudget::default();
            let partitions = broker.partitions.borrow().all();
            for partition in partitions {
                work.spend(1).await;
                if let Some(usage) = partition.local_usage() {
                    survey.uploaded_bytes += partition.uploaded_bytes();
                    survey.partitions.push((partition.tp(), usage));
                }
            }
            survey.bucket_replica_bytes = broker.bucket_replicas.size_bytes();
            survey.demands.push(broker.storage.space_demand());
            survey.is_bucket_failing = broker.is_remote_halted()
                || broker
                    .bucket()
                    .is_some_and(|bucket| bucket.has_failed_within(STALL_MAX));
            survey
        };

        let mut survey = Survey::default();
        for of_shard in self
            .broker
            .broadcast(survey_shard)
            .await
            .into_iter()
            .flatten()
        {
            survey.demands.extend(of_shard.demands);
            survey.partitions.extend(of_shard.partitions);
            survey.bucket_replica_bytes += of_shard.bucket_replica_bytes;
            survey.uploaded_bytes += of_shard.uploaded_bytes;
            survey.is_bucket_failing |= of_shard.is_bucket_failing;
        }

        // If the free space is unknown, evict only for a shard that has run out of it.
        let spare_bytes = self.broker.storage.measure_spare_bytes().await;
        survey.spare_bytes = spare_bytes.unwrap_or(u64::MAX / 2);
        survey
    }

    /// Logs the requests since the last message, unless that was recent.
    fn log(&mut self, survey: &Survey, plan: &Plan) {
        self.unlogged_eviction_bytes += plan.eviction_bytes;
        self.unlogged_upload_bytes += plan.upload_bytes;
        if self.unlogged_eviction_bytes + self.unlogged_upload_bytes == 0 || now() < self.next_log {
            return;
        }

        self.next_log = now() + LOG_INTERVAL;
        tracing::info!(
            spare_bytes = survey.spare_bytes,
            eviction_bytes = std::mem::take(&mut self.unlogged_eviction_bytes),
            upload_bytes = std::mem::take(&mut self.unlogged_upload_bytes),
            "disk space is low; uploading segments early and evicting their local copies"
        );
    }
}
