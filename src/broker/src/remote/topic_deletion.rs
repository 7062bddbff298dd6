//! Removes the objects of deleted topics from the bucket (the object store).
//!
//! All objects of a topic share a key *prefix*. The controller records a *remote deletion* when a
//! topic is deleted, or when its grace period ends. Only that record permits emptying a topic's
//! prefix; a topic that is merely unknown is left alone. The metadata backups in the bucket include
//! the record, so a restored cluster completes the deletion.
//!
//! The active broker with the lowest ID does the work, in [`DeletionTask::run_pass`]. The work is
//! idempotent, so two nodes may overlap.
//!
//! Objects can still appear after the prefix was emptied: a leader may not have seen the deletion
//! yet, and a failed put can take effect late. Each prefix is therefore emptied at least twice. The
//! record is kept until the prefix has stayed empty for a *quiet period* during which no broker was
//! fenced.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use tailwater_metadata::MetadataImage;
use tailwater_metadata::request::FinishRemoteDeletionsRequest;
use tailwater_shards::{Instant, ShardId, YieldBudget, now, sleep, spawn};
use tailwater_tiered::Bucket;
use uuid::Uuid;

use super::backup;
use super::grace_periods::GracePeriods;
use crate::broker::BrokerShard;

/// The shortest time for which a prefix must stay empty. It outlasts the pauses between the retries
/// of a put.
const QUIET_PERIOD_MIN: Duration = Duration::from_millis(500);
/// The longest time for which a prefix must stay empty. The wait starts again after a restart.
const QUIET_PERIOD_MAX: Duration = Duration::from_secs(3600);

/// The maximum number of deletions that one pass finishes, which bounds the controller request.
const FINISHED_PER_PASS_MAX: usize = 1000;

/// The number of failures that ends a pass, so that an outage does not cost one request per deleted
/// topic.
const FAILURES_PER_PASS_MAX: usize = 3;

/// Starts the deletion task if this is shard 0. `interval` is the time between two passes.
pub(crate) fn start(broker: &Rc<BrokerShard>, interval: Duration) {
    if broker.shard != ShardId(0) {
        return;
    }
    let mut task = DeletionTask {
        broker: Rc::clone(broker),
        grace_periods: GracePeriods::new(),
        emptied_at: BTreeMap::new(),
        fenced_at: now(),
        last_failed: Uuid::nil(),
    };
    let run = async move {
        while !task.broker.is_stopping() {
            if let Some(bucket) = task.broker.bucket() {
                task.count_down().await;
                task.run_pass(&bucket).await;
            }
            sleep(interval).await;
        }
    };
    spawn("remote topic deletion", Box::pin(run)).detach();
}

/// The state of the deletion task between two passes.
struct DeletionTask {
    broker: Rc<BrokerShard>,
    grace_periods: GracePeriods,
    /// The time since which each pending topic's prefix has been empty, as far as this node knows.
    emptied_at: BTreeMap<Uuid, Instant>,
    /// The last time that a broker was seen to be fenced. A fenced broker's metadata may be
    /// arbitrarily old.
    fenced_at: Instant,
    /// The topic whose deletion failed last. A pass starts after it, so that undeletable objects
    /// block no other topic.
    last_failed: Uuid,
}

impl DeletionTask {
    /// Measures the grace periods, and reports them if this node is responsible.
    async fn count_down(&mut self) {
        let image = self.broker.image();
        self.grace_periods.track(&image).await;
        if self.is_responsible(&image) {
            self.grace_periods.report(&self.broker).await;
        }
    }

    /// Empties the prefixes of the deleted topics that are due, and tells the controller which
    /// deletions are finished.
    async fn run_pass(&mut self, bucket: &Bucket) {
        let image = self.broker.image();
        // Only topics that are still pending move to the new map.
        let mut previous = std::mem::take(&mut self.emptied_at);
        if !self.is_responsible(&image) {
            return;
        }

        // A fenced broker may not know about a deletion and may still put objects, so it restarts
        // the quiet period.
        let has_fenced_broker = image
            .cluster()
            .is_some_and(|cluster| cluster.brokers().any(|other| other.is_fenced));
        if has_fenced_broker {
            self.fenced_at = now();
        }
        let quiet_period = Duration::from_millis(bucket.config().sweep_interval_ms)
            .clamp(QUIET_PERIOD_MIN, QUIET_PERIOD_MAX);
        let is_cluster_settled = !has_fenced_broker && self.fenced_at.elapsed() >= quiet_period;

        let mut topic_ids = Vec::new();
        let mut failures = 0;
        let mut work = YieldBudget::default();
        let last_failed = self.last_failed;
        let later = image.remote_deletions().filter(|id| *id > last_failed);
        let earlier = image.remote_deletions().take_while(|id| *id <= last_failed);

        // A topic is due if its prefix has not been emptied yet, or if its quiet period is over.
        for id in later.chain(earlier) {
            work.spend(1).await;
            let mut emptied_at = previous.remove(&id);
            let is_due =
                emptied_at.is_none_or(|at| is_cluster_settled && at.elapsed() >= quiet_period);
            let has_budget =
                failures < FAILURES_PER_PASS_MAX && topic_ids.len() < FINISHED_PER_PASS_MAX;

            if is_due && has_budget && self.may_delete(&image, id) {
                match bucket.delete_topic(id).await {
                    // The prefix has stayed empty for the quiet period, so the deletion is
                    // finished.
                    Ok(0) if emptied_at.is_some() => topic_ids.push(id),
                    Ok(objects) => {
                        if objects > 0 {
                            tracing::info!(
                                topic_id = %id,
                                objects,
                                "removed a deleted topic from remote storage"
                            );
                        }
                        emptied_at = Some(now());
                    }
                    // The bucket has counted and logged the error. Start over, because some late
                    // objects may have been found and deleted.
                    Err(_) => {
                        failures += 1;
                        emptied_at = None;
                        self.last_failed = id;
                    }
                }
            }

            if let Some(emptied_at) = emptied_at {
                self.emptied_at.insert(id, emptied_at);
            }
        }

        if !topic_ids.is_empty()
            && let Err(error) = self
                .broker
                .send_to_controller(FinishRemoteDeletionsRequest { topic_ids })
                .await
        {
            tracing::debug!(%error, "failed to finish remote topic deletions; retrying");
        }
    }

    /// Returns whether this node is standalone or the active broker with the lowest ID.
    fn is_responsible(&self, image: &MetadataImage) -> bool {
        image.cluster().is_none_or(|cluster| {
            let active = cluster.brokers().filter(|other| other.is_active());
            active.map(|other| other.identity.id).min() == Some(self.broker.broker_id())
        })
    }

    /// Returns whether the objects of the deleted topic `id` may be removed now.
    fn may_delete(&self, image: &MetadataImage, id: Uuid) -> bool {
        // The topic still exists if a standalone broker crashed between the two records of its
        // deletion. The deletion must also be backed up, or a restore would bring the topic back
        // without its records.
        image.topic_by_id(id).is_none()
            && backup::is_deletion_backed_up(&self.broker, id)
            && !self.broker.is_remote_halted()
            && !self.broker.is_stopping()
    }
}
