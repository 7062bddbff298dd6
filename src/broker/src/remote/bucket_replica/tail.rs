//! Keeps loaded bucket replicas up to date with their leaders' journals.
//!
//! One task follows each journal, for all replicas whose batches it has. The task sleeps until a
//! mark in the metadata is ahead of some replica's log, so idle partitions cost no request. The
//! objects of a journal are numbered, so the task then asks for the next number. It lists the
//! journal, which costs as much as twelve gets, only if the next few objects do not reach the marks.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use tailwater_shards::spawn;
use tailwater_shards::sync::{Notify, Semaphore};
use tailwater_storage::TopicPartition;
use tailwater_tiered::{Bucket, JournalWindow};
use uuid::Uuid;

use super::{BucketReplica, JournalCopy, copy_journals};
use crate::broker::BrokerShard;

/// The number of objects that each step of a catch-up asks for. `None` lists the journal.
const WINDOW_SIZES: [Option<u64>; 3] = [Some(1), Some(16), None];
/// The most journals that a shard reads at a time, which limits the memory of their downloads.
const CONCURRENT_JOURNALS_MAX: u64 = 8;

/// The journals that a shard follows.
pub(super) struct JournalTails {
    by_id: RefCell<BTreeMap<Uuid, Rc<JournalTail>>>,
    readers: Semaphore,
}

impl Default for JournalTails {
    fn default() -> Self {
        Self {
            by_id: RefCell::default(),
            readers: Semaphore::new(CONCURRENT_JOURNALS_MAX),
        }
    }
}

/// The replicas that follow one journal.
struct JournalTail {
    id: Uuid,
    replicas: RefCell<BTreeMap<TopicPartition, Rc<BucketReplica>>>,
    /// Notified when a replica is behind its mark, and when the last replica has left.
    changed: Notify,
}

/// Returns the ID of the journal that a replica follows, or `None` if the replica is not loaded.
fn journal_of(replica: &BucketReplica) -> Option<Uuid> {
    Some(replica.manifest.get()?.journals.last()?.id)
}

impl JournalTails {
    /// Adds a loaded replica to the followers of its journal. The first one starts the task.
    pub(super) fn join(
        &self,
        broker: &Rc<BrokerShard>,
        bucket: &Bucket,
        replica: &Rc<BucketReplica>,
    ) {
        let Some(id) = journal_of(replica) else {
            return;
        };
        let tail = Rc::new(JournalTail {
            id,
            replicas: RefCell::default(),
            changed: Notify::new(),
        });
        let tail = Rc::clone(self.by_id.borrow_mut().entry(id).or_insert(tail));

        let is_first = tail.replicas.borrow().is_empty();
        let tp = replica.partition.tp();
        tail.replicas.borrow_mut().insert(tp, Rc::clone(replica));
        if is_first {
            let task = tail.run(Rc::clone(broker), bucket.clone());
            spawn("journal tail", Box::pin(task)).detach();
        }
    }

    /// Removes a closed replica. The last one ends the task.
    pub(super) fn leave(&self, replica: &BucketReplica) {
        let Some(tail) = self.tail_of(replica) else {
            return;
        };
        tail.replicas.borrow_mut().remove(&replica.partition.tp());
        if tail.replicas.borrow().is_empty() {
            self.by_id.borrow_mut().remove(&tail.id);
            tail.changed.notify_one();
        }
    }

    /// Has the replica's journal read if the replica is behind its mark.
    pub(super) fn wake(&self, replica: &BucketReplica) {
        if replica.is_behind()
            && let Some(tail) = self.tail_of(replica)
        {
            tail.changed.notify_one();
        }
    }

    fn tail_of(&self, replica: &BucketReplica) -> Option<Rc<JournalTail>> {
        self.by_id.borrow().get(&journal_of(replica)?).cloned()
    }
}

impl JournalTail {
    /// Catches up whenever a replica is behind, until no replica is left.
    async fn run(self: Rc<Self>, broker: Rc<BrokerShard>, bucket: Bucket) {
        while !self.replicas.borrow().is_empty() {
            let is_behind = (self.replicas.borrow().values()).any(|replica| replica.is_behind());
            if is_behind {
                let _permit = broker.bucket_replicas.tails.readers.acquire(1).await;
                self.catch_up(&broker, &bucket).await;
            } else {
                self.changed.notified().await;
            }
        }
    }

    /// Reads the journal until each replica has reached the mark that it has now. Closes the
    /// replicas for which that fails, for example because a sweep has deleted their next object.
    async fn catch_up(&self, broker: &Rc<BrokerShard>, bucket: &Bucket) {
        let mut copies = BTreeMap::new();
        let mut targets = BTreeMap::new();
        for (tp, replica) in self.replicas.borrow().iter() {
            if let Some(manifest) = replica.manifest.get() {
                let copy = JournalCopy {
                    replica: Rc::clone(replica),
                    manifest: Rc::clone(manifest),
                };
                copies.insert(*tp, copy);
                targets.insert(*tp, replica.marked_end.get());
            }
        }
        let misses_target = |tp: &TopicPartition, copy: &JournalCopy| {
            copy.replica.partition.log_end() < targets[tp]
        };

        for count in WINDOW_SIZES {
            let positions = copies.values().map(|copy| copy.replica.next_object.get());
            let window = JournalWindow {
                id: self.id,
                first: positions.min().unwrap_or_default(),
                count,
            };
            let errors = copy_journals(&broker.storage, bucket, &copies, Some(window)).await;

            let mut failed = Vec::new();
            for (tp, error) in errors {
                tracing::debug!(%tp, %error, "closing a bucket replica that cannot follow");
                failed.extend(copies.remove(&tp).map(|copy| copy.replica));
            }
            broker.close_bucket_replicas(&failed);

            if !copies.iter().any(|(tp, copy)| misses_target(tp, copy)) {
                return;
            }
        }

        copies.retain(|tp, copy| misses_target(tp, copy));
        let stuck: Vec<_> = copies.into_values().map(|copy| copy.replica).collect();
        broker.close_bucket_replicas(&stuck);
    }
}
