//! The writer of one shard's *journal*: the series of objects in the bucket to which diskless
//! partitions upload their batches before they acknowledge them.
//!
//! Each leader of a diskless partition has a [`JournalStream`], and its appends go into its
//! *section* of the last object in the shard's queue. [`Journal::run`] takes an object from the
//! queue when it is full or when the interval has passed, and puts it. It then looks for new
//! *fences*, the objects with which a partition's next leader ends this leader's *session*. Several
//! objects are in flight at once, but they are committed in order, which raises the committed end
//! offset of each stream that is not fenced.
//!
//! The `mutant::` calls are deliberate bugs that only the simulator's self-test enables. Otherwise
//! `is_injected` is false, and `mutate` returns its second argument unchanged.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::pin::pin;
use std::rc::{Rc, Weak};
use std::time::Duration;

use futures_util::{StreamExt, stream};
use tailwater_encryption::DataKey;
use tailwater_record::{set_base_offset, set_leader_epoch};
use tailwater_shards::mutant::{self, Mutant};
use tailwater_shards::object_store::{Lane, PutMode};
use tailwater_shards::sync::Notify;
use tailwater_shards::{
    Counter, Instant, count, count_many, now, random_uuid, timeout, yield_if_due,
};
use tailwater_storage::TopicPartition;
use uuid::Uuid;

use super::fence::Fences;
use super::object::{ObjectBuilder, Section, object_name};
use super::{JournalRef, pause};
use crate::{Bucket, ManifestWriter, RemoteError};

/// The size from which an object is stored without waiting for the interval.
const FULL_OBJECT_BYTES: usize = 8 << 20;
/// The most objects that are being stored. Further ones wait, within
/// [`Journal::pending_bytes_max`].
pub(super) const PUTS_MAX: usize = 8;
/// The time after which an object that is not stored makes the journal count as stalled.
const STALL_TIME: Duration = Duration::from_secs(10);

/// The identity of a stream: one leader's session on one partition.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct StreamId {
    tp: TopicPartition,
    session: u64,
}

/// The batches of one stream in an object that has not been stored.
struct PendingSection {
    section: Section,
    key: Option<DataKey>,
    batches: Vec<u8>,
}

/// An object that has not been stored yet.
#[derive(Default)]
struct PendingObject {
    sections: BTreeMap<StreamId, PendingSection>,
    bytes: usize,
}

/// One shard's journal. It has a new ID in every process, and makes no request while nothing is
/// appended.
pub struct Journal {
    bucket: Bucket,
    id: Uuid,
    streams: RefCell<BTreeMap<StreamId, Weak<JournalStream>>>,
    /// The objects whose put has not begun. All but the last are full.
    queue: RefCell<VecDeque<PendingObject>>,
    /// Notified when an object in the queue is begun or becomes full.
    queue_changed: Notify,
    pending_bytes: Cell<usize>,
    stalled_objects: Cell<usize>,
    stored_objects: Cell<u64>,
    fences: Fences,
}

impl Journal {
    /// Creates an empty journal. Its owner must [run](Self::run) it.
    pub fn new(bucket: Bucket) -> Rc<Self> {
        Rc::new(Self {
            bucket,
            id: Uuid::from_bytes(random_uuid()),
            streams: RefCell::default(),
            queue: RefCell::default(),
            queue_changed: Notify::new(),
            pending_bytes: Cell::new(0),
            stalled_objects: Cell::new(0),
            stored_objects: Cell::new(0),
            fences: Fences::default(),
        })
    }

    /// Returns the ID in the names of the journal's objects.
    pub fn id(&self) -> Uuid {
        self.id
    }

    /// Returns the bucket.
    pub fn bucket(&self) -> &Bucket {
        &self.bucket
    }

    /// Returns the size of the batches that are appended but not stored.
    pub fn pending_bytes(&self) -> usize {
        self.pending_bytes.get()
    }

    /// Returns the [pending bytes](Self::pending_bytes) from which callers must reject producers.
    pub fn pending_bytes_max(&self) -> usize {
        self.bucket.config().journal_bytes_max()
    }

    /// Returns whether the bucket has failed to store some object for ten seconds. The journal
    /// keeps trying.
    pub fn is_stalled(&self) -> bool {
        self.stalled_objects.get() > 0
    }

    /// Returns the number of objects that have been stored, including deleted ones.
    pub fn stored_objects(&self) -> u64 {
        self.stored_objects.get()
    }

    /// Commits a manifest (the partition's list of segments and journals) that names this journal
    /// after `closed`, the journals of earlier leaders. Returns the stream that continues them.
    /// `on_change` is called when the stream commits batches or is fenced, and when the journal
    /// stalls.
    ///
    /// # Errors
    /// Fails like [`ManifestWriter::commit`].
    pub async fn open_stream(
        self: &Rc<Self>,
        writer: &mut ManifestWriter,
        closed: Vec<JournalRef>,
        on_change: Box<dyn Fn()>,
    ) -> Result<Rc<JournalStream>, RemoteError> {
        let mut journals = closed;
        let end_offset = journals.last().and_then(|last| last.end_offset);
        let end_offset = end_offset.unwrap_or_else(|| writer.manifest().end_offset());
        journals.push(self.open_entry(writer));
        let committed = writer.set_journals(journals).await;
        mutant::mutate(Mutant::JournalUsedWithoutManifest, committed, |_| Ok(()))?;
        Ok(self.add_stream(writer, end_offset, on_change))
    }

    /// Like [`Self::open_stream`], but the manifest drops all of the partition's records, and the
    /// stream begins at `offset`.
    ///
    /// # Errors
    /// Fails like [`ManifestWriter::commit`].
    pub async fn open_stream_at(
        self: &Rc<Self>,
        writer: &mut ManifestWriter,
        offset: i64,
        on_change: Box<dyn Fn()>,
    ) -> Result<Rc<JournalStream>, RemoteError> {
        let entry = self.open_entry(writer);
        writer.restart_at(offset, entry).await?;
        Ok(self.add_stream(writer, offset, on_change))
    }

    /// Returns the manifest's entry for the sections of the writer's session.
    fn open_entry(&self, writer: &ManifestWriter) -> JournalRef {
        JournalRef {
            id: self.id,
            session: writer.manifest().session,
            end_offset: None,
        }
    }

    /// Creates the stream of the writer's session, which continues at `end_offset`.
    fn add_stream(
        self: &Rc<Self>,
        writer: &ManifestWriter,
        end_offset: i64,
        on_change: Box<dyn Fn()>,
    ) -> Rc<JournalStream> {
        let stream = Rc::new(JournalStream {
            journal: Rc::clone(self),
            id: StreamId {
                tp: writer.tp(),
                session: writer.manifest().session,
            },
            key: writer.key().cloned(),
            end_offset: Cell::new(end_offset),
            committed_end: Cell::new(end_offset),
            on_change,
        });
        let weak = Rc::downgrade(&stream);
        self.streams.borrow_mut().insert(stream.id, weak);
        stream
    }

    /// Stores the appended batches, and commits them in order. Never returns.
    pub async fn run(&self) {
        let interval = Duration::from_millis(self.bucket.config().journal_interval_ms);

        // An endless sequence of objects. The state is the time at which the next object is due,
        // even if it is not full.
        let objects = stream::unfold(now(), |due| async move {
            let object = self.next_object(due).await;
            Some((object, now() + interval))
        });

        // `buffered` runs the puts concurrently, but yields their objects in order.
        let puts = objects
            .zip(stream::iter(0..))
            .map(|(object, number)| self.store_reporting_stalls(object, number));
        let mut stored = pin!(puts.buffered(PUTS_MAX));
        while let Some(object) = stored.next().await {
            self.commit(&object);
            self.pending_bytes.update(|bytes| bytes - object.bytes);
            self.stored_objects.update(|objects| objects + 1);
        }
    }

    /// Waits for the next object to store: one that is full, or any object once the time `due` has
    /// come.
    async fn next_object(&self, due: Instant) -> PendingObject {
        loop {
            let is_due = now() >= due;
            let is_ready = |object: &mut PendingObject| is_due || self.is_full(object);
            if let Some(object) = self.queue.borrow_mut().pop_front_if(is_ready) {
                return object;
            }

            let changed = self.queue_changed.notified();
            if is_due {
                changed.await
            } else {
                _ = timeout(due - now().min(due), changed).await;
            }
        }
    }

    fn is_full(&self, object: &PendingObject) -> bool {
        object.bytes >= FULL_OBJECT_BYTES.min(self.pending_bytes_max() / 4)
    }

    /// Calls [`Self::store`], and tells all streams if that stalls.
    async fn store_reporting_stalls(
        &self,
        mut object: PendingObject,
        number: u64,
    ) -> PendingObject {
        let mut storing = Box::pin(self.store(&mut object, number));
        if timeout(STALL_TIME, &mut storing).await.is_err() {
            let was_stalled = self.is_stalled();
            self.stalled_objects.update(|objects| objects + 1);
            if !was_stalled {
                tracing::warn!(
                    journal = %self.id,
                    "the journal is stalled; diskless topics reject records until the bucket \
                     responds"
                );
                // Collect the streams first, so that no callback runs while the map is borrowed.
                let streams =
                    Vec::from_iter(self.streams.borrow().values().filter_map(Weak::upgrade));
                for stream in &streams {
                    (stream.on_change)();
                }
            }

            (&mut storing).await;
            self.stalled_objects.update(|objects| objects - 1);
        }
        drop(storing);

        if mutant::is_injected(Mutant::JournalCommittedOutOfOrder) {
            self.commit(&object);
        }
        object
    }

    /// Puts an object and then reads the new fences, however long that takes.
    async fn store(&self, object: &mut PendingObject, number: u64) {
        let bucket = &self.bucket.in_lane(Lane::Journal);
        let name = object_name(bucket, self.id, number);
        let mut builder = ObjectBuilder::new(&name, object.sections.len());
        for pending in object.sections.values_mut() {
            let batches = std::mem::take(&mut pending.batches);
            builder
                .add(&pending.section, pending.key.as_ref(), &batches)
                .await;
            yield_if_due().await;
        }
        let key = until_ok(|| bucket.write_key(Uuid::nil())).await;
        let frames = builder.finish(key.as_ref()).await;

        // Read the fences only after the put has completed. A new leader stores its fence before it
        // lists the journal, so either it sees this object or this writer sees its fence.
        let read_fences = || until_ok(|| self.fences.refresh(bucket, self.id));
        if mutant::is_injected(Mutant::FencesReadBeforePut) {
            read_fences().await;
        }
        // Overwriting is safe, because every attempt has the same bytes and no other process uses
        // this name.
        let put = || bucket.client().put(&name, &frames, PutMode::Overwrite);
        until_ok(put).await;
        count(Counter::DisklessJournalPuts);
        count_many(Counter::DisklessJournalBytes, object.bytes as u64);
        if !mutant::is_injected(Mutant::FencesReadBeforePut) {
            read_fences().await;
        }
    }

    /// Raises the committed end offset of each unfenced stream in a stored object, and notifies all
    /// of its streams.
    fn commit(&self, object: &PendingObject) {
        for (id, pending) in &object.sections {
            let Some(stream) = self.streams.borrow().get(id).and_then(Weak::upgrade) else {
                continue;
            };
            if !stream.is_fenced() {
                stream.committed_end.set(pending.section.offsets.end);
            }
            (stream.on_change)();
        }
    }
}

/// Repeats an operation until it succeeds. The bucket counts and logs the failures.
async fn until_ok<T, F: Future<Output = Result<T, RemoteError>>>(operation: impl Fn() -> F) -> T {
    loop {
        match Box::pin(operation()).await {
            Ok(value) => return value,
            Err(_) => pause().await,
        }
    }
}

/// The batches that one leader of one partition appends to a [`Journal`].
pub struct JournalStream {
    journal: Rc<Journal>,
    id: StreamId,
    key: Option<DataKey>,
    /// The offset after the last appended batch.
    end_offset: Cell<i64>,
    committed_end: Cell<i64>,
    on_change: Box<dyn Fn()>,
}

impl JournalStream {
    /// Returns the journal.
    pub fn journal(&self) -> &Journal {
        &self.journal
    }

    /// Returns the stream's entry in the manifest.
    pub fn entry(&self) -> JournalRef {
        JournalRef {
            id: self.journal.id,
            session: self.id.session,
            end_offset: None,
        }
    }

    /// Returns the offset below which every later leader has the records.
    pub fn committed_end(&self) -> i64 {
        self.committed_end.get()
    }

    /// Returns whether another leader has taken over. The stream then commits nothing more.
    pub fn is_fenced(&self) -> bool {
        self.journal.fences.contains(self.id.tp, self.id.session)
    }

    /// Queues a copy of a batch that the log has appended at `offsets`, in `leader_epoch`. A
    /// mirror's batch may skip offsets, and its first batch may begin below the log start offset.
    ///
    /// # Panics
    /// Panics unless the batch ends after the stream.
    pub fn append(&self, batch: &[u8], offsets: Range<i64>, leader_epoch: i32) {
        let previous_end = self.end_offset.replace(offsets.end);
        assert!(previous_end < offsets.end, "a stream only grows");

        // Continue the last object in the queue, or begin a new one if it is full.
        let journal = &self.journal;
        let StreamId { tp, session } = self.id;
        let mut queue = journal.queue.borrow_mut();
        let open = queue.pop_back_if(|last| !journal.is_full(last));
        let mut object = open.unwrap_or_default();
        let pending = object
            .sections
            .entry(self.id)
            .or_insert_with(|| PendingSection {
                section: Section {
                    tp,
                    session,
                    // Include any skipped offsets, so that a reader can tell them from the offsets
                    // of a missing object.
                    offsets: previous_end.min(offsets.start)..offsets.end,
                    committed_end: 0,
                    stored: 0..0,
                },
                key: self.key.clone(),
                batches: Vec::new(),
            });
        pending.section.offsets.end = offsets.end;
        pending.section.committed_end = self.committed_end();

        // Copy the batch, and give the copy its offset and leader epoch.
        let position = pending.batches.len();
        pending.batches.extend_from_slice(batch);
        set_base_offset(&mut pending.batches[position..], offsets.start);
        set_leader_epoch(&mut pending.batches[position..], leader_epoch);
        object.bytes += batch.len();
        journal.pending_bytes.update(|bytes| bytes + batch.len());

        let is_new_object = object.bytes == batch.len();
        if is_new_object || journal.is_full(&object) {
            journal.queue_changed.notify_one();
        }
        queue.push_back(object);
    }
}

impl Drop for JournalStream {
    fn drop(&mut self) {
        self.journal.streams.borrow_mut().remove(&self.id);
    }
}
