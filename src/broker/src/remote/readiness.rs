//! Tells whether this node could take over a diskless partition now. Heartbeats report that to the
//! controller, and `/readyz/in-sync` to a rolling restart.
//!
//! A *takeover* loads a partition from the *bucket* (the object store), and writes there. A node
//! may write once it knows a metadata backup, which it loads only after it has
//! [claimed](super::claim) the bucket.

use std::rc::Rc;
use std::time::Duration;

use tailwater_metadata::config::BucketConflict;

use crate::Broker;
use crate::broker::BrokerShard;

/// How long a failed request explains why a node has no metadata backup yet.
const RECENT_FAILURE: Duration = Duration::from_secs(10);

/// The reason why a node could not take over a diskless partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TakeoverObstacle {
    /// Another copy of the cluster uses the bucket.
    #[error("another copy of this cluster uses the bucket; see `tailwater cluster bucket --help`")]
    Conflict,
    /// Requests to the bucket fail, or the bucket lacks this cluster's objects.
    #[error("this broker cannot use the bucket; its log has the error")]
    BucketUnusable,
    /// The node has yet to establish its claim on the bucket.
    #[error(
        "this broker is checking through the bucket that it is not a copy of a running broker, \
         which takes about 30 s"
    )]
    Claiming,
    /// This many partitions that the node already leads are still being loaded.
    #[error("partitions still being loaded from the bucket: {0}")]
    Loading(usize),
}

impl Broker {
    /// Returns whether this node has a bucket to which it may not write yet.
    pub fn awaits_bucket(&self) -> bool {
        self.inner.remote.is_some() && self.inner.backup.borrow().is_none()
    }

    /// Returns why this node could not take over a diskless partition, or `None` if it could or if
    /// there are no such partitions. Call it on shard 0. It may visit all partitions of all shards.
    pub async fn takeover_obstacle(&self) -> Option<TakeoverObstacle> {
        let broker = &self.inner;
        let remote = broker.remote.as_ref()?;

        // A read-only broker takes nothing over, and neither does a cluster whose operator has left
        // the bucket to another copy.
        let is_detached = broker.settings().bucket_conflict == BucketConflict::Detached;
        if remote.config.is_read_only || is_detached || !broker.has_diskless_topics() {
            return None;
        }

        if broker.is_remote_halted() {
            return Some(TakeoverObstacle::Conflict);
        }
        if broker.is_bucket_unreachable() {
            return Some(TakeoverObstacle::BucketUnusable);
        }
        if self.awaits_bucket() {
            let has_failed = remote.has_backup_failed.get()
                || broker
                    .bucket()
                    .is_some_and(|bucket| bucket.has_failed_within(RECENT_FAILURE));
            return Some(if has_failed {
                TakeoverObstacle::BucketUnusable
            } else {
                TakeoverObstacle::Claiming
            });
        }

        let count = async |broker: &Rc<BrokerShard>| broker.count_loading_partitions();
        let loading: usize = broker.broadcast(count).await.into_iter().flatten().sum();
        (loading > 0).then_some(TakeoverObstacle::Loading(loading))
    }
}

impl BrokerShard {
    /// Counts this shard's unfinished takeovers. A partition whose records the bucket has lost does
    /// not count, because it would be unavailable on any other node too.
    fn count_loading_partitions(&self) -> usize {
        let partitions = self.partitions.borrow().all();
        partitions
            .iter()
            .filter(|partition| partition.needs_takeover() && !partition.has_lost_remote_records())
            .count()
    }
}
