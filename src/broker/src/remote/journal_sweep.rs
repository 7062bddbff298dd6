//! Schedules the deletion of old journal objects.
//!
//! A *journal* is the series of objects in the bucket (the object store) to which one shard writes
//! the newest batches of its diskless partitions. Those batches are later uploaded again as
//! segments. A *sweep* deletes the journal objects that are then no longer needed.
//!
//! A shard sweeps its own journal as often as its segments roll ([`sweep_own`]). The journal of a
//! stopped process has no owner, and cannot be told from an idle journal. All journals are
//! therefore also swept at a longer interval, each by one shard of the cluster ([`JournalSweeps`]).

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use tailwater_metadata::MetadataImage;
use tailwater_shards::{Instant, now, sleep, spawn};
use tailwater_tiered::{Bucket, Journal};
use uuid::Uuid;

use super::backup::{self, MetadataBackup};
use crate::broker::BrokerShard;

/// The longest interval between two sweeps of all journals.
const INTERVAL_MAX: Duration = Duration::from_secs(3600);

/// Sweeps a shard's journal whenever it may have objects. Never returns.
pub(super) async fn sweep_own(broker: &BrokerShard, journal: &Journal) {
    let bucket = journal.bucket();
    let mut swept_objects = 0;
    loop {
        let roll_ms = bucket.config().diskless_roll_ms().max(1);
        sleep(Duration::from_millis(roll_ms)).await;

        // Sweep until the journal is empty, and again once it has stored further objects.
        let stored_objects = journal.stored_objects();
        if stored_objects > swept_objects && sweep(broker, bucket, journal.id()).await {
            swept_objects = stored_objects;
        }
    }
}

/// One shard's part in the sweeps of all journals.
#[derive(Default)]
pub(super) struct JournalSweeps {
    is_running: Cell<bool>,
    last_ended: Cell<Option<Instant>>,
    /// Whether the last sweep left objects, or was in a cluster with diskless topics.
    has_work: Cell<bool>,
}

impl JournalSweeps {
    /// Starts a sweep if one is due. A cluster needs no sweep if it has no diskless topics and is
    /// not deleting a topic.
    pub(super) fn start_if_due(self: &Rc<Self>, broker: &Rc<BrokerShard>, bucket: &Bucket) {
        let interval = Duration::from_millis(bucket.config().sweep_interval_ms).min(INTERVAL_MAX);
        let is_early = self
            .last_ended
            .get()
            .is_some_and(|at| at.elapsed() < interval);
        if self.is_running.get() || is_early || !may_delete(broker) {
            return;
        }

        let image = broker.image();
        let has_diskless = broker.has_diskless_topics();
        let has_deleted_topics =
            image.remote_deletions().len() > 0 || image.restorable_topics().next().is_some();
        if !has_diskless && !self.has_work.get() && !has_deleted_topics {
            return;
        }

        self.is_running.set(true);
        let this = Rc::clone(self);
        let broker = Rc::clone(broker);
        let bucket = bucket.clone();
        let task = async move {
            let journals = bucket.journals().await;
            let mut has_work = has_diskless || journals.is_err();
            for id in journals.into_iter().flatten() {
                if is_responsible(&broker, &image, id) && !sweep(&broker, &bucket, id).await {
                    has_work = true;
                }
            }

            this.has_work.set(has_work);
            this.last_ended.set(Some(now()));
            this.is_running.set(false);
        };
        spawn("journal sweep", Box::pin(task)).detach();
    }
}

/// Returns whether this shard sweeps `journal`. The high half of the journal's ID selects one of
/// the active brokers, and the low half selects one of that broker's shards.
fn is_responsible(broker: &BrokerShard, image: &MetadataImage, journal: Uuid) -> bool {
    let (high, low) = journal.as_u64_pair();
    let is_this_broker = image.cluster().is_none_or(|cluster| {
        let active = || cluster.brokers().filter(|other| other.is_active());
        let chosen = active().nth(high as usize % active().count().max(1));
        chosen.is_some_and(|other| other.identity.id == broker.broker_id())
    });
    is_this_broker && low % u64::from(broker.shards) == u64::from(broker.shard.0)
}

/// Returns whether this node may delete objects. It must have confirmed that no other copy of the
/// cluster uses the bucket, which is the case once it knows a metadata backup.
fn may_delete(broker: &BrokerShard) -> bool {
    broker.backup.borrow().is_some() && !broker.is_remote_halted() && !broker.is_stopping()
}

/// Sweeps one journal, and returns whether it is now empty. The bucket counts and logs failures.
async fn sweep(broker: &BrokerShard, bucket: &Bucket, journal: Uuid) -> bool {
    if !may_delete(broker) {
        return false;
    }

    // Tells the sweep whether a topic's batches may go because the topic was deleted. This node's
    // metadata alone cannot show that, because it may be too old to have the topic. The metadata
    // backup in the bucket can: a topic is backed up before its first batch is written, so a later
    // backup omits the topic only after its deletion.
    let is_deleted = async |topic: Uuid| {
        if broker.image().keeps_objects_of(topic) {
            return false;
        }
        if backup::is_deletion_backed_up(broker, topic) {
            return true;
        }
        match MetadataBackup::load_latest(bucket).await {
            Ok(Some(backup)) => !backup.contents.topics.contains_key(&topic),
            Ok(None) | Err(_) => false,
        }
    };
    // The sweep returns the number of objects that remain.
    Box::pin(bucket.sweep_journal(journal, is_deleted)).await == Ok(0)
}
