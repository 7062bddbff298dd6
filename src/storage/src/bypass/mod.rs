//! The WAL bypass, which writes large appends only once. See docs/internals/storage.md.
//!
//! An ordinary append is written twice: to the shard's write-ahead log (WAL), and later to its
//! segment file.
//!
//! A large append instead waits in its log's [`queue`]. The log's [`writer`] task writes the
//! leading batches (a *round*) to the segment file and fsyncs that. At the same time, the WAL gets
//! a small [external entry](crate::wal::external) that describes them. The records are durable once
//! both fsyncs have completed. Recovery ignores segment data without an entry, and checks the data
//! of an entry that is still [unconfirmed](crate::wal::unconfirmed).
//!
//! Until it is durable, the append counts as *pending bytes*: the accepted appends that a shard
//! still holds in memory. At their limit, producers wait.
//!
//! Invariants:
//!
//! - An external entry is confirmed only after its records, and everything before them in their
//!   segment file, are durable. Until then, only other rounds of the log follow it in the WAL.
//! - A log's entries reach the WAL in append order: while its queue is open, small appends and
//!   *marks* (entries without records, such as a new log start offset) go through it too. Other
//!   logs' entries can overtake them.
//! - A checkpoint is written only after the queued appends that it describes have left the queue.
//! - The writer never waits for the WAL, which may itself be waiting for a checkpoint.
//!
//! Keeping large batches in shared files for good would need no fsync per partition, but Kafka's
//! tools could not read them, and retention would need garbage collection. Keeping the WAL's order
//! across logs would make every small append wait for the slowest segment fsync.
//!
//! A write-cached or acks=1 batch normally takes the WAL even if it is large, because the staging
//! buffer lets its producer wait for no disk operation. While the volume is at its bandwidth limit,
//! runs of small batches bypass the WAL too, because writing them once is then worth a short delay.

pub(crate) mod queue;
mod segment_writer;
mod writer;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use tailwater_shards::sync::Semaphore;
use tailwater_shards::{
    BLOCK_BYTES, IoClass, is_wal_bandwidth_scarce, last_io_completion, now, spawn,
};

use self::queue::{BypassQueue, HandOver, QueuedBatch, RoundLimits};
use self::writer::Writer;
use crate::config::StorageConfig;
use crate::error::StorageError;
use crate::log::{Durability, Log};
use crate::storage::StorageShard;
use crate::wal::WalLimits;
use crate::wal::external::{BATCH_DESCRIPTION_BYTES, EXTERNAL_BATCHES_MAX};

/// Maximum number of logs that a shard writes at once. Further logs wait, and their queues grow
/// meanwhile.
const WRITES_MAX: u64 = 16;

/// Maximum size of the appends that share one write and fsync, unless a single batch is larger.
pub(crate) const ROUND_BYTES_MAX: usize = 4 << 20;

/// Maximum size of the earlier bytes of a segment that share a round's write. More are written
/// first, in pieces of this size.
const BACKLOG_BYTES_MAX: u64 = 1 << 20;

/// Maximum size of the segment write of an unconfirmed entry.
pub(crate) const WRITE_BYTES_MAX: usize = ROUND_BYTES_MAX + BACKLOG_BYTES_MAX as usize;

/// A shard's bypass.
pub(crate) struct Bypass {
    /// Appends of at least this many bytes bypass the WAL.
    pub(crate) bytes_min: usize,
    /// While the disk lacks the bandwidth to write everything twice, consecutive smaller appends of
    /// this total size also bypass the WAL.
    pub(crate) run_bytes_min: usize,
    /// The most that one batch counts against the limit on pending bytes, so that a single huge
    /// batch does not block the shard's other appends. It is also the largest batch that can go
    /// through the WAL instead.
    charge_max: usize,
    round_limits: RoundLimits,
    /// The queues that have a writer task, by the order in which they were opened.
    open: RefCell<BTreeMap<u64, Rc<BypassQueue>>>,
    /// The number of times that a queue was opened, which is the next key in `open`.
    opened: Cell<u64>,
    /// One permit per log that is being written.
    writes: Semaphore,
    /// Whether shutdown has discarded appends. The logs in memory then stay ahead of the disk.
    has_discarded_at_shutdown: Cell<bool>,
    /// Memory of the external entries that are not durable yet, which the tail cache may be unable
    /// to evict.
    pub(crate) uncommitted_bytes: Cell<usize>,
}

/// The result of [`Bypass::drain`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Drained {
    /// All appends are in the WAL's write queue or beyond.
    Completely,
    /// Some appends were discarded, because their log was dropped or went offline.
    Partly,
}

impl Bypass {
    pub(crate) fn new(config: &StorageConfig, wal: &WalLimits) -> Self {
        // Limit a round so that the descriptions of its batches take at most a quarter of a WAL
        // batch.
        let descriptions = wal.wal_batch_bytes_max / 4 / BATCH_DESCRIPTION_BYTES;

        // Clamp the threshold. It must exceed one block, because an external entry needs a whole
        // block in the segment. It must not exceed the largest WAL entry, because a larger batch
        // has no other path than the bypass.
        let bytes_min = config
            .bypass_bytes_min
            .clamp(BLOCK_BYTES + 1, wal.body_bytes_max);
        Self {
            bytes_min,
            run_bytes_min: (bytes_min / 2).max(BLOCK_BYTES + 1),
            charge_max: wal.wal_batch_bytes_max.max(wal.pending_bytes_max / 2),
            round_limits: RoundLimits {
                bytes: ROUND_BYTES_MAX,
                batches: descriptions.clamp(1, EXTERNAL_BATCHES_MAX),
            },
            open: RefCell::default(),
            opened: Cell::new(0),
            writes: Semaphore::new(WRITES_MAX),
            has_discarded_at_shutdown: Cell::new(false),
            uncommitted_bytes: Cell::new(0),
        }
    }

    /// Returns whether a batch goes through the WAL although it may be large. Its producer does not
    /// wait for an fsync, and in the WAL it need not wait for the disk at all. That is worth writing
    /// it twice, unless the disk lacks the bandwidth.
    pub(crate) fn prefers_wal(&self, batch: &QueuedBatch) -> bool {
        batch.durability != Durability::Durable
            && batch.body.len() <= self.charge_max
            && !is_wal_bandwidth_scarce()
    }

    /// Returns how much a queued batch of `len` bytes counts against the limit on pending bytes.
    pub(crate) fn charge_of(&self, len: usize) -> usize {
        len.min(self.charge_max)
    }

    /// Waits until the appends queued so far have left their queues.
    ///
    /// # Errors
    /// Fails if the shard shuts down, or with an [out of space](StorageError::is_no_space) error if
    /// an append is waiting for disk space. Waiting for that append could deadlock, because the
    /// caller may be the task that has to free the space.
    pub(crate) async fn drain(&self) -> Result<Drained, StorageError> {
        // Note each queue's current end, so that later appends do not prolong the wait.
        let queues: Vec<_> = {
            let open = self.open.borrow();
            let with_end = |queue: &Rc<BypassQueue>| (Rc::clone(queue), queue.pushed());
            open.values().map(with_end).collect()
        };

        let mut drained = Drained::Completely;
        for (queue, count) in queues {
            match queue.wait_unless_blocked(count).await? {
                HandOver::Done(_) => {}
                HandOver::Discarded => drained = Drained::Partly,
            }
        }

        if self.has_discarded_at_shutdown.get() {
            Err(StorageError::ShuttingDown)
        } else {
            Ok(drained)
        }
    }

    /// Returns how long rounds of ordinary size have been running without any progress.
    ///
    /// The age of the oldest round would not do. On a volume that is short of bandwidth, a round
    /// waits behind the other logs' rounds, although the volume works.
    pub(crate) fn stall(&self) -> Duration {
        let open = self.open.borrow();
        let began = open.values().flat_map(|queue| {
            let oldest = queue
                .unsynced_rounds()
                .first()
                .map(|round| round.started_at);
            oldest.into_iter().chain(queue.write_began.get())
        });
        let Some(began) = began.min() else {
            return Duration::ZERO;
        };

        let progressed = last_io_completion(IoClass::Bypass).unwrap_or(began);
        now() - began.max(progressed)
    }
}

/// Opens a log's queue, unless it is open, and starts the task that empties it and closes it again.
pub(crate) fn open(shared: &Rc<StorageShard>, log: &Log, queue: &Rc<BypassQueue>) {
    if !queue.open() {
        return;
    }
    let id = shared.bypass.opened.replace(shared.bypass.opened.get() + 1);
    shared.bypass.open.borrow_mut().insert(id, Rc::clone(queue));

    let writer = Writer {
        shared: Rc::clone(shared),
        log: log.clone(),
        queue: Rc::clone(queue),
    };
    spawn("wal-bypass", async move {
        writer.run().await;
        writer.shared.bypass.open.borrow_mut().remove(&id);
    })
    .detach();
}
