//! One shard's handle to a cluster's objects in the object store.
//!
//! [`Bucket`] sits between the raw requests of [`Client`] and the rest of the crate. It gives each
//! object its name, finds the topic's encryption key, adds or verifies the [`envelope`], and
//! decodes the contents.
//!
//! - A partition's latest *manifest* lists its segments. Older segments are listed in *pages*,
//!   which the manifest references.
//! - A segment's records are stored in *pieces*, each of which is one object.
//! - Every object is cut into *chunks*. *Sealing* checksums or encrypts each chunk, which gives a
//!   *frame*. [`Bucket::read_range`] downloads the whole frames that overlap a range.
//! - A *cluster object*, such as a metadata backup, belongs to no topic. It uses the key of the nil
//!   topic ID.
//! - A [`Lane`] is a class of requests with its own priority.

use std::fmt;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{LocalBoxFuture, join};
use futures_util::{StreamExt, TryStreamExt, stream};
use tailwater_encryption::{DataKey, TAG_BYTES};
use tailwater_shards::object_store::{Lane, PutMode};
use tailwater_shards::sync::Semaphore;
use tailwater_storage::TopicPartition;
use uuid::Uuid;

use crate::client::Client;
use crate::envelope::{self, CHUNK_BYTES, Frames};
use crate::keys::{self, KeyCache};
use crate::manifest::decode_page;
use crate::names::{Names, PartitionNames, PartitionObject};
use crate::upload::UploadMemory;
use crate::{Manifest, PageRef, RemoteConfig, RemoteError, RemoteSegment, SegmentIndex};

/// The largest contents of a manifest or page: 60 million segments with the default page size.
pub(crate) const MANIFEST_BYTES_MAX: u64 = 16 << 20;
/// The largest contents of any other object that is read whole, and the largest range of a segment.
pub(crate) const OBJECT_BYTES_MAX: u64 = 1 << 30;
/// The size from which a shard loads only one whole object at a time. An index or a producer state
/// is this large only if it has very many aborted transactions or producers.
const LARGE_OBJECT_BYTES: u64 = 2 << 20;
/// The maximum number of lookups of the latest manifest, which a writer may delete between the
/// listing and the get.
const LOAD_ATTEMPTS: usize = 5;
/// The concurrent gets of a range that spans pieces.
const CONCURRENT_GETS: usize = 8;

/// One shard's handle to the objects of one cluster. Clones share their state.
///
/// Any operation fails with the [`RemoteError`] of a request, or of an object that cannot be
/// verified. Only topic keys are cached. Loading an object below 2 MiB takes one round trip, even
/// if its key must be loaded too.
#[derive(Clone)]
pub struct Bucket {
    inner: Rc<Inner>,
    lane: Lane,
}

struct Inner {
    clients: [Client; Lane::ALL.len()],
    keys: KeyCache,
    upload_memory: UploadMemory,
    /// Held while an object of at least [`LARGE_OBJECT_BYTES`] is loaded.
    large_load: Semaphore,
}

/// Frames as they are stored, with the key that opens them.
struct Download {
    stored: Bytes,
    /// `None` if objects are not encrypted.
    key: Option<DataKey>,
}

/// The chunks that [`Bucket::read_range`] has downloaded from one piece.
struct PiecePart {
    /// The piece's number in its segment.
    piece: u64,
    name: String,
    /// The positions of the chunks' contents within the piece.
    chunks: Range<u64>,
    download: Download,
}

impl fmt::Debug for Bucket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Bucket({}, {})", self.config().url, self.cluster_id())
    }
}

impl Bucket {
    /// Creates a handle in [`Lane::Bulk`], without I/O.
    pub fn new(config: RemoteConfig, cluster_id: Uuid) -> Self {
        let inner = Rc::new(Inner {
            upload_memory: UploadMemory::new(&config),
            large_load: Semaphore::new(1),
            keys: KeyCache::default(),
            clients: Client::for_each_lane(config, Names { cluster_id }),
        });
        Self {
            inner,
            lane: Lane::Bulk,
        }
    }

    /// Returns a clone whose requests use `lane`.
    #[must_use]
    pub fn in_lane(&self, lane: Lane) -> Self {
        let inner = Rc::clone(&self.inner);
        Self { inner, lane }
    }

    /// Returns the settings.
    pub fn config(&self) -> &RemoteConfig {
        &self.client().config
    }

    /// Returns the ID of the cluster.
    pub fn cluster_id(&self) -> Uuid {
        self.client().names.cluster_id
    }

    /// Returns whether, within `period`, a request has failed despite retries or an object was
    /// missing or corrupt.
    pub fn has_failed_within(&self, period: Duration) -> bool {
        let failed_at = self.client().status.failed_at.get();
        failed_at.is_some_and(|at| at.elapsed() < period)
    }

    /// Returns whether, within `period`, a request has had no response for ten seconds.
    pub fn was_slow_within(&self, period: Duration) -> bool {
        let slow_at = self.client().status.slow_at.get();
        slow_at.is_some_and(|at| at.elapsed() < period)
    }

    /// Checks that the store accepts a put and a get. This changes nothing in a bucket that the
    /// cluster has written to.
    pub async fn check_access(&self) -> Result<(), RemoteError> {
        Box::pin(self.client().check_access()).await
    }

    /// Lists the clusters that have objects in a store, in order.
    pub async fn cluster_ids(config: &RemoteConfig) -> Result<Vec<Uuid>, RemoteError> {
        Self::new(config.clone(), Uuid::nil())
            .client()
            .list_directories("")
            .await
    }

    /// Lists the topics that have objects, in order.
    pub async fn topics(&self) -> Result<Vec<Uuid>, RemoteError> {
        self.client()
            .list_directories(&self.client().names.cluster_object("topics"))
            .await
    }

    /// Lists the partitions of a topic that have objects, in order.
    pub async fn partitions(&self, topic: Uuid) -> Result<Vec<i32>, RemoteError> {
        self.client()
            .list_directories(&self.client().names.topic(topic))
            .await
    }

    /// Returns the number of a partition's latest manifest, if it has one.
    pub async fn latest_manifest_number(
        &self,
        tp: TopicPartition,
    ) -> Result<Option<u64>, RemoteError> {
        Ok(self.manifest_numbers(tp).await?.pop())
    }

    /// Loads a partition's latest manifest, if it has one, in two round trips. If that manifest is
    /// corrupt, this fails instead of falling back to an older manifest, which would lack segments
    /// whose local copies are gone.
    pub async fn load_manifest(
        &self,
        tp: TopicPartition,
    ) -> Result<Option<Rc<Manifest>>, RemoteError> {
        for _ in 0..LOAD_ATTEMPTS {
            let Some(number) = self.latest_manifest_number(tp).await? else {
                return Ok(None);
            };
            if let Some(manifest) = self.find_manifest(tp, number).await? {
                return Ok(Some(manifest));
            }
        }
        Err(self.client().report(RemoteError::Unavailable {
            object: self.names(tp).manifests(),
            detail: "the latest manifest was repeatedly deleted before it could be read".to_owned(),
        }))
    }

    /// Loads a partition's latest manifest, and returns `None` only if the partition has no objects
    /// at all.
    ///
    /// # Errors
    /// [`RemoteError::Missing`] if it has other objects. A writer stores a manifest first, so the
    /// manifests were lost.
    pub async fn load_manifest_unless_empty(
        &self,
        tp: TopicPartition,
    ) -> Result<Option<Rc<Manifest>>, RemoteError> {
        if let Some(manifest) = self.load_manifest(tp).await? {
            return Ok(Some(manifest));
        }

        // There is no manifest, so check that there is nothing else either.
        let names = self.names(tp);
        let mut listing = self.client().list(&names.directory);
        while let Some(listed) = listing.next_page().await? {
            if listed.iter().any(|name| names.parse(name).is_some()) {
                // Look again, because the first manifest may have been written just now.
                let manifest = self.load_manifest(tp).await?;
                return manifest
                    .map(Some)
                    .ok_or_else(|| self.missing(&names.manifests()));
            }
        }
        Ok(None)
    }

    /// Loads a manifest by number, without a listing.
    ///
    /// Only the last three manifests exist, so [`RemoteError::Missing`] is normal here, and is not
    /// counted as a failure. An older number may briefly hold a fenced writer's uncommitted
    /// manifest.
    pub async fn load_manifest_number(
        &self,
        tp: TopicPartition,
        number: u64,
    ) -> Result<Rc<Manifest>, RemoteError> {
        let manifest = self.find_manifest(tp, number).await?;
        manifest.ok_or_else(|| RemoteError::Missing {
            object: self.names(tp).manifest(number),
        })
    }

    async fn find_manifest(
        &self,
        tp: TopicPartition,
        number: u64,
    ) -> Result<Option<Rc<Manifest>>, RemoteError> {
        let name = self.names(tp).manifest(number);
        let Some(bytes) = self
            .find_object(tp.topic, &name, MANIFEST_BYTES_MAX)
            .await?
        else {
            return Ok(None);
        };
        let manifest =
            Manifest::decode(&bytes, number).map_err(|error| self.corrupt(&name, error))?;
        Ok(Some(Rc::new(manifest)))
    }

    /// Loads the segments that `page` references, oldest first. There is at least one.
    pub async fn load_page(
        &self,
        tp: TopicPartition,
        page: &PageRef,
    ) -> Result<Vec<RemoteSegment>, RemoteError> {
        let name = self.names(tp).page(page.id);
        let bytes = self.get_object(tp.topic, &name, MANIFEST_BYTES_MAX).await?;
        decode_page(&bytes, page).map_err(|error| self.corrupt(&name, error))
    }

    /// Loads a segment's index.
    pub async fn load_index(
        &self,
        tp: TopicPartition,
        segment: &RemoteSegment,
    ) -> Result<SegmentIndex, RemoteError> {
        let name = self.names(tp).index(segment);
        let bytes = self.get_object(tp.topic, &name, OBJECT_BYTES_MAX).await?;
        SegmentIndex::decode(&bytes, segment)
            .await
            .map_err(|error| self.corrupt(&name, error))
    }

    /// Loads the producer state at a segment's end offset, as it was passed to the upload.
    pub async fn producers(
        &self,
        tp: TopicPartition,
        segment: &RemoteSegment,
    ) -> Result<Bytes, RemoteError> {
        self.get_object(
            tp.topic,
            &self.names(tp).producers(segment),
            OBJECT_BYTES_MAX,
        )
        .await
    }

    /// Downloads and verifies up to 1 GiB of a segment's record bytes, with one get per piece. The
    /// result is shorter than `range` only at the segment's end. It keeps all the
    /// [chunks](CHUNK_BYTES) that it overlaps in memory.
    pub async fn read_range(
        &self,
        tp: TopicPartition,
        segment: &RemoteSegment,
        range: Range<u64>,
    ) -> Result<Bytes, RemoteError> {
        let range = range.start..range.end.min(segment.bytes);
        if range.is_empty() {
            return Ok(Bytes::new());
        }
        if range.end - range.start > OBJECT_BYTES_MAX {
            return Err(RemoteError::invalid(format!(
                "the range {range:?} is too large"
            )));
        }

        // Download the whole chunks that overlap the range, from all pieces concurrently.
        let pieces = range.start / segment.piece_bytes..range.end.div_ceil(segment.piece_bytes);
        let first_chunk_start = chunks_in_piece(segment, pieces.start, &range).start;
        let names = self.names(tp);
        let is_encrypted = self.config().keys.is_some();
        let downloads = stream::iter(pieces).map(|piece| {
            let name = names.piece(segment, piece);
            let chunks = chunks_in_piece(segment, piece, &range);
            async move {
                let start = envelope::stored_bytes(chunks.start, is_encrypted);
                let end = envelope::stored_bytes(chunks.end, is_encrypted);
                let found = self.download(tp.topic, &name, start..end).await?;
                let download = found.ok_or_else(|| self.missing(&name))?;
                if download.stored.len() as u64 != end - start {
                    return Err(self.corrupt(&name, "it is truncated"));
                }
                Ok(PiecePart {
                    piece,
                    name,
                    chunks,
                    download,
                })
            }
        });
        let parts: Vec<PiecePart> = downloads.buffered(CONCURRENT_GETS).try_collect().await?;

        // Verify the chunks, and join their contents in one buffer.
        let content_bytes: u64 = parts
            .iter()
            .map(|part| part.chunks.end - part.chunks.start)
            .sum();
        let mut contents = Vec::with_capacity(content_bytes as usize + TAG_BYTES);
        for part in parts {
            let frames = Frames {
                name: &part.name,
                stored: &part.download.stored,
                first_chunk: part.chunks.start / CHUNK_BYTES as u64,
                reaches_end: part.chunks.end == piece_len(segment, part.piece),
            };
            frames
                .open(part.download.key.as_ref(), &mut contents)
                .await
                .map_err(|error| self.client().report(error))?;
        }

        // Cut off the parts of the first and the last chunk that are outside the range.
        let skipped = (range.start % segment.piece_bytes - first_chunk_start) as usize;
        Ok(Bytes::from(contents).slice(skipped..skipped + (range.end - range.start) as usize))
    }

    /// Writes an object of up to 1 GiB that belongs to no topic, such as `metadata/7`.
    ///
    /// # Errors
    /// [`RemoteError::Conflict`] if the put is create-only and the object exists with other stored
    /// bytes. With encryption these differ for every call. Without it, writers that must exclude
    /// each other need different contents.
    pub async fn put_cluster_object(
        &self,
        name: &str,
        contents: Bytes,
        mode: PutMode,
    ) -> Result<(), RemoteError> {
        let name = self.client().names.cluster_object(name);
        let key = self.write_key(Uuid::nil()).await?;
        self.confirm_key(Uuid::nil(), key.as_ref()).await?;
        self.put_object(Uuid::nil(), &name, &contents, OBJECT_BYTES_MAX, mode)
            .await
    }

    /// Loads a cluster object, if it exists.
    pub async fn get_cluster_object(&self, name: &str) -> Result<Option<Bytes>, RemoteError> {
        let name = self.client().names.cluster_object(name);
        self.find_object(Uuid::nil(), &name, OBJECT_BYTES_MAX).await
    }

    /// Lists the cluster objects in a directory, in order. The names are relative to it.
    pub async fn list_cluster_objects(&self, directory: &str) -> Result<Vec<String>, RemoteError> {
        let directory = self.client().names.cluster_object(directory);
        let names = self.client().list_all(&directory).await?;
        let relative = names
            .iter()
            .filter_map(|name| name.strip_prefix(&directory)?.strip_prefix('/'));
        Ok(relative.map(str::to_owned).collect())
    }

    /// Deletes a cluster object, if it exists.
    pub async fn delete_cluster_object(&self, name: &str) -> Result<(), RemoteError> {
        self.client()
            .delete(&self.client().names.cluster_object(name))
            .await
    }

    /// Deletes the key and then the objects of a deleted topic, and returns the number of objects.
    /// A put that is in flight may complete afterwards, so the caller repeats this later.
    pub async fn delete_topic(&self, topic: Uuid) -> Result<u64, RemoteError> {
        if topic.is_nil() {
            return Err(RemoteError::invalid("the nil ID is not a topic"));
        }
        let client = self.client();
        client.delete(&client.names.key(topic)).await?;
        self.inner.keys.remove(topic);

        let directory = client.names.topic(topic);
        let mut listing = client.list(&directory);
        let mut deleted = 0;
        while let Some(names) = listing.next_page().await? {
            deleted += names.len() as u64;
            client.delete_all(names).await?;
        }
        Ok(deleted)
    }

    /// Rewraps every topic key with the current master key, and returns how many needed it. No
    /// other object changes. An interrupted rotation can be repeated; until it succeeds, both
    /// master keys are needed.
    pub async fn rotate_keys(&self) -> Result<u64, RemoteError> {
        match &self.config().keys {
            Some(master) => Box::pin(keys::rotate(self.client(), master)).await,
            None => Ok(0),
        }
    }

    pub(crate) fn client(&self) -> &Client {
        &self.inner.clients[self.lane as usize]
    }

    pub(crate) fn upload_memory(&self) -> &UploadMemory {
        &self.inner.upload_memory
    }

    pub(crate) fn names(&self, tp: TopicPartition) -> PartitionNames {
        self.client().names.partition(tp)
    }

    /// Counts, logs and returns the error for a corrupt object.
    pub(crate) fn corrupt(&self, name: &str, detail: impl ToString) -> RemoteError {
        self.client().report(RemoteError::corrupt(name, detail))
    }

    /// Counts, logs and returns the error for a missing object.
    pub(crate) fn missing(&self, name: &str) -> RemoteError {
        self.client().report(RemoteError::Missing {
            object: name.to_owned(),
        })
    }

    /// Lists the numbers of a partition's manifests, in order.
    pub(crate) async fn manifest_numbers(
        &self,
        tp: TopicPartition,
    ) -> Result<Vec<u64>, RemoteError> {
        let names = self.names(tp);
        let listed = self.client().list_all(&names.manifests()).await?;
        let numbers = listed.iter().filter_map(|name| match names.parse(name)? {
            PartitionObject::Manifest(number) => Some(number),
            PartitionObject::Data(_) => None,
        });
        Ok(numbers.collect())
    }

    /// Returns the key for a topic's new objects, or `None` if they are not encrypted.
    pub(crate) async fn write_key(&self, topic: Uuid) -> Result<Option<DataKey>, RemoteError> {
        self.inner.keys.find_or_create(self.client(), topic).await
    }

    /// Returns the key of a topic's existing objects, or `None` if they are not encrypted.
    pub(crate) async fn read_key(&self, topic: Uuid) -> Result<Option<DataKey>, RemoteError> {
        self.inner.keys.require(self.client(), topic).await
    }

    /// Ensures that the bucket holds `key`, an earlier result of [`Self::write_key`]. Takes one get
    /// with encryption.
    pub(crate) async fn confirm_key(
        &self,
        topic: Uuid,
        key: Option<&DataKey>,
    ) -> Result<(), RemoteError> {
        Box::pin(self.inner.keys.confirm(self.client(), topic, key)).await
    }

    /// Seals and writes an object. Rejects contents above `max_bytes`, the limit with which they
    /// are read.
    pub(crate) fn put_object<'a>(
        &'a self,
        topic: Uuid,
        name: &'a str,
        contents: &'a [u8],
        max_bytes: u64,
        mode: PutMode,
    ) -> LocalBoxFuture<'a, Result<(), RemoteError>> {
        Box::pin(async move {
            if contents.len() as u64 > max_bytes {
                return Err(RemoteError::invalid(format!(
                    "object {name} would exceed {max_bytes} bytes"
                )));
            }
            let key = self.write_key(topic).await?;
            let frames = envelope::seal(name, key.as_ref(), contents).await;
            self.client().write(name, &frames, mode).await
        })
    }

    /// Gets an object's frames and its topic's key concurrently. Returns `None` if the object does
    /// not exist.
    async fn download(
        &self,
        topic: Uuid,
        name: &str,
        range: Range<u64>,
    ) -> Result<Option<Download>, RemoteError> {
        let client = self.client();
        let keys = &self.inner.keys;
        let (stored, key) = join(client.get(name, range), keys.find(client, topic)).await;
        let Some(stored) = stored? else {
            return Ok(None);
        };

        // Check the header before the key, because an unencrypted object explains why the key is
        // missing.
        envelope::check_header(name, &stored, client.config.keys.is_some())
            .map_err(|error| client.report(error))?;
        let key = match key? {
            Some(key) => Some(key),
            // Look again, because both the key and the object may have been created between the two
            // gets.
            None => keys.require(client, topic).await?,
        };
        Ok(Some(Download { stored, key }))
    }

    /// Loads a whole object, if it exists. An object above `max_bytes` is read without its last
    /// frame, and so is reported as corrupt.
    fn find_object<'a>(
        &'a self,
        topic: Uuid,
        name: &'a str,
        max_bytes: u64,
    ) -> LocalBoxFuture<'a, Result<Option<Bytes>, RemoteError>> {
        Box::pin(async move {
            // Most objects are small, and the first get returns all of them.
            let mut found = self.download(topic, name, 0..LARGE_OBJECT_BYTES).await?;

            // A large object is downloaded again, one at a time per shard. Free its first part
            // before waiting.
            let large_part =
                found.take_if(|download| download.stored.len() as u64 == LARGE_OBJECT_BYTES);
            let is_large = large_part.is_some();
            drop(large_part);
            let mut _permit = None;
            if is_large {
                let limit = envelope::stored_bytes(max_bytes, self.config().keys.is_some());
                _permit = Some(self.inner.large_load.acquire(1).await);
                found = self.download(topic, name, 0..limit).await?;
            }
            let Some(Download { stored, key }) = found else {
                return Ok(None);
            };

            let contents = envelope::open(name, key.as_ref(), &stored).await;
            if contents.is_err() {
                // Reload the key, so that the caller's retry succeeds if the cached key was
                // outdated.
                let _ = self.inner.keys.load(self.client(), topic).await;
            }
            contents
                .map(Some)
                .map_err(|error| self.client().report(error))
        })
    }

    /// Loads a whole object that must exist.
    async fn get_object(
        &self,
        topic: Uuid,
        name: &str,
        max_bytes: u64,
    ) -> Result<Bytes, RemoteError> {
        self.find_object(topic, name, max_bytes)
            .await?
            .ok_or_else(|| self.missing(name))
    }
}

/// Returns the record bytes in one of a segment's pieces.
fn piece_len(segment: &RemoteSegment, piece: u64) -> u64 {
    segment
        .piece_bytes
        .min(segment.bytes - piece * segment.piece_bytes)
}

/// Returns the positions, within a piece, of the whole chunks that overlap a range of the segment.
fn chunks_in_piece(segment: &RemoteSegment, piece: u64, range: &Range<u64>) -> Range<u64> {
    let piece_start = piece * segment.piece_bytes;
    let chunk_bytes = CHUNK_BYTES as u64;
    let start = range.start.saturating_sub(piece_start) / chunk_bytes * chunk_bytes;
    let end = (range.end - piece_start).next_multiple_of(chunk_bytes);
    start..end.min(piece_len(segment, piece))
}
