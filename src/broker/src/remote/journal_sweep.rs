//! Schedules the sweeps of journals. A shard sweeps its own as often as its segments roll. Nothing tells an abandoned
//! journal from an idle one, so all journals are also swept at a longer interval, each by one shard of the cluster.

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
        sleep(Duration::from_millis(
            bucket.config().diskless_roll_ms().max(1),
        ))
        .await;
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
    /// Starts a sweep if one is due. A cluster that neither has diskless topics nor deletes a topic needs none.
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
        if !has_diskless && !self.has_work.get() && image.remote_deletions().len() == 0 {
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
                has_work |=
                    is_responsible(&broker, &image, id) && !sweep(&broker, &bucket, id).await;
            }
            this.has_work.set(has_work);
            this.last_ended.set(Some(now()));
            this.is_running.set(false);
        };
        spawn("journal sweep", Box::pin(task)).detach();
    }
}

/// Spreads the journals over the active brokers and their shards.
fn is_responsible(broker: &BrokerShard, image: &MetadataImage, journal: Uuid) -> bool {
    let (high, low) = journal.as_u64_pair();
    let is_this_broker = image.cluster().is_none_or(|cluster| {
        let active = || cluster.brokers().filter(|other| other.is_active());
        let chosen = active().nth(high as usize % active().count().max(1));
        chosen.is_some_and(|other| other.identity.id == broker.broker_id())
    });
    is_this_broker && low % u64::from(broker.shards) == u64::from(broker.shard.0)
}

/// Returns whether this node has claimed the bucket, which it has once it knows a metadata backup.
fn may_delete(broker: &BrokerShard) -> bool {
    broker.backup.borrow().is_some() && !broker.is_remote_halted() && !broker.is_stopping()
}

/// Returns whether the journal is now empty. The bucket counts and logs failures.
async fn sweep(broker: &BrokerShard, bucket: &Bucket, journal: Uuid) -> bool {
    // A backup named the topic before its first section was written, so a later one omits it only after its deletion.
    let is_deleted = async |topic: Uuid| {
        let omits = |backup: MetadataBackup| !backup.contents.topics.contains_key(&topic);
        broker.image().topic_by_id(topic).is_none()
            && (backup::is_deletion_backed_up(broker, topic)
                || MetadataBackup::load_latest(bucket)
                    .await
                    .is_ok_and(|it| it.is_some_and(omits)))
    };
    may_delete(broker) && Box::pin(bucket.sweep_journal(journal, is_deleted)).await == Ok(0)
}
