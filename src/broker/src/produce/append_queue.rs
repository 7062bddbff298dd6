//! The order in which appends proceed while the shard's write-ahead log is full.
//!
//! An append joins with [`AppendQueue::push`], and waits in [`QueuedAppend::admitted`]. The order
//! is self-clocked fair queueing (Golestani, 1994) with one *flow* per partition. An append's *tag*
//! is its size in bytes, added to the tag of its partitions' last queued append or to the tag of
//! the last admitted append, whichever is highest. The lowest tag goes first.
//!
//! For example, three appends of 100 bytes to partition A get the tags 100, 200 and 300. A later
//! append of 150 bytes to partition B gets 150, and overtakes two of them. A producer that
//! saturates the disk thus queues behind its own batches, and each partition keeps its order. The
//! limit on request memory bounds the queue.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

use tailwater_shards::sync::Notify;
use tailwater_storage::{Storage, TopicPartition};

use crate::Parts;

/// An append's rank in the queue. The lowest tag is admitted first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Tag {
    /// The virtual time, in bytes, at which the append would finish under fair sharing.
    finish: u64,
    /// The arrival number, which breaks ties.
    arrival: u64,
}

/// A shard's appends that wait for capacity.
#[derive(Default)]
pub(crate) struct AppendQueue {
    /// The waiting appends. Each is notified when it reaches the head of the queue.
    waiters: RefCell<BTreeMap<Tag, Rc<Notify>>>,
    flows: RefCell<BTreeMap<TopicPartition, Flow>>,
    /// The finish time of the last append that was admitted.
    clock: Cell<u64>,
    arrivals: Cell<u64>,
}

/// The queued appends of one partition.
#[derive(Default)]
struct Flow {
    count: usize,
    /// The virtual finish time of the last of them.
    finish: u64,
}

/// An append's place in the queue, which it leaves when this is dropped.
pub(crate) struct QueuedAppend<'a> {
    queue: &'a AppendQueue,
    tag: Tag,
    partitions: Parts<TopicPartition>,
    became_first: Rc<Notify>,
}

impl AppendQueue {
    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.waiters.borrow().is_empty()
    }

    pub(crate) fn contains(&self, tp: TopicPartition) -> bool {
        self.flows.borrow().contains_key(&tp)
    }

    /// Queues an append of `bytes` in total.
    pub(crate) fn push(
        &self,
        partitions: impl IntoIterator<Item = TopicPartition>,
        bytes: usize,
    ) -> QueuedAppend<'_> {
        let partitions = Parts::from_iter(partitions);
        let mut flows = self.flows.borrow_mut();

        // The append starts after the queued appends of all its partitions, and not before now.
        let earlier = partitions
            .iter()
            .filter_map(|tp| Some(flows.get(tp)?.finish));
        let finish = earlier.fold(self.clock.get(), u64::max) + bytes as u64;
        for tp in &partitions {
            let flow = flows.entry(*tp).or_default();
            *flow = Flow {
                count: flow.count + 1,
                finish,
            };
        }

        self.arrivals.update(|count| count + 1);
        let tag = Tag {
            finish,
            arrival: self.arrivals.get(),
        };
        let became_first = Rc::new(Notify::new());
        self.waiters
            .borrow_mut()
            .insert(tag, Rc::clone(&became_first));
        QueuedAppend {
            queue: self,
            tag,
            partitions,
            became_first,
        }
    }
}

impl QueuedAppend<'_> {
    fn is_first(&self) -> bool {
        self.queue.waiters.borrow().keys().next() == Some(&self.tag)
    }

    /// Waits until this append is the first and `storage` has capacity. The caller must append
    /// before its next await.
    pub(crate) async fn admitted(self, storage: &Storage) {
        loop {
            while !self.is_first() {
                self.became_first.notified().await;
            }
            storage.wait_for_capacity().await;

            // An append with a lower tag may have arrived during the wait.
            if self.is_first() {
                self.queue.clock.set(self.tag.finish);
                return;
            }
        }
    }
}

impl Drop for QueuedAppend<'_> {
    fn drop(&mut self) {
        let mut waiters = self.queue.waiters.borrow_mut();
        let mut flows = self.queue.flows.borrow_mut();
        for tp in &self.partitions {
            let flow = flows.get_mut(tp).expect("a queued append has its flows");
            flow.count -= 1;
            if flow.count == 0 {
                flows.remove(tp);
            }
        }

        waiters.remove(&self.tag);
        if let Some(first) = waiters.values().next() {
            first.notify_one();
        }
    }
}
