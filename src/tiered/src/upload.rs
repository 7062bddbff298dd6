//! Uploads one segment to tiered storage. The caller passes batches to [`SegmentUpload::append`],
//! and then calls [`SegmentUpload::finish`]. The record bytes are cut up regardless of batch
//! boundaries.
//!
//! - A *piece* is the part of the record bytes that becomes one object.
//! - A *chunk* is one of the parts into which a piece is cut.
//! - To *seal* a chunk is to checksum or encrypt it.
//! - A *frame* holds one sealed chunk.
//!
//! ```text
//!   batches   | batch | batch    | batch | batch      |
//!   pieces    | 0.log                 | 1.log         |
//!   frames    | chunk | chunk | chunk | chunk | chunk |
//! ```
//!
//! Record bytes are copied once, into frames that are sealed in place and handed to the store. The
//! task yields after each frame. A full piece is put by a task of its own while the caller reads
//! the next.
//!
//! The `mutant::` calls are deliberate bugs that only the simulator's self-test enables. Read each
//! `is_injected(..)` as false.
//!
//! Pieces take the place of multipart uploads, whose leftovers cannot be listed through
//! `object_store`.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::rc::{Rc, Weak};

use bytes::{Bytes, BytesMut};
use futures_util::future::try_join;
use tailwater_record::{BatchHeader, HEADER_BYTES, NO_PRODUCER_ID, NO_TIMESTAMP};
use tailwater_shards::mutant::{self, Mutant};
use tailwater_shards::object_store::PutMode;
use tailwater_shards::sync::{Permit, Semaphore};
use tailwater_shards::{Task, YieldBudget, spawn, yield_now};
use tailwater_storage::{AbortedTransaction, Read, TopicPartition};

use crate::bucket::OBJECT_BYTES_MAX;
use crate::envelope::{self, CHUNK_BYTES, SealedObject, Sealer};
use crate::index::IndexBuilder;
use crate::{Bucket, IndexEntry, ObjectId, RemoteConfig, RemoteError, RemoteSegment, SegmentIndex};

/// The most puts of one upload that are in flight. At the limit, the upload waits for its oldest.
const CONCURRENT_PUTS: usize = 4;

/// Empty frame buffers. Reusing them spares the shard a page fault for every 4 KiB that it uploads.
type FramePool = RefCell<Vec<BytesMut>>;

/// The memory that all uploads of a shard share.
pub(crate) struct UploadMemory {
    /// One permit for each piece that is being filled or put. An upload waits for one only while it
    /// fills no piece, so uploads cannot deadlock.
    pieces: Semaphore,
    piece_bytes: usize,
    /// The pool that the running uploads share. A buffer is allocated only when the pool is empty,
    /// so the permits bound its size too.
    pool: RefCell<Weak<FramePool>>,
}

impl UploadMemory {
    pub(crate) fn new(config: &RemoteConfig) -> Self {
        let budget = (config.memory_bytes / 2).max(2);
        // A power of two keeps reads aligned with pieces and chunks.
        let piece_bytes = config.piece_bytes.clamp(1, 1 << (budget / 2).ilog2());
        Self {
            pieces: Semaphore::new((budget / piece_bytes) as u64),
            piece_bytes,
            pool: RefCell::default(),
        }
    }

    /// Returns the pool of the running uploads, or a new pool if there are none.
    fn pool(&self) -> Rc<FramePool> {
        let pool = self.pool.borrow().upgrade().unwrap_or_default();
        self.pool.replace(Rc::downgrade(&pool));
        pool
    }
}

/// A piece that is being filled.
struct Piece {
    sealer: Sealer,
    /// The last frame. It is sealed once it is known whether another follows.
    frame: BytesMut,
    content_bytes: usize,
    permit: Permit,
}

/// A segment that is being uploaded. It becomes part of the log only when its
/// [`ManifestWriter`](crate::ManifestWriter) commits it. Dropping it cancels its puts, and leaves
/// its objects to the next sweep.
pub struct SegmentUpload {
    bucket: Bucket,
    tp: TopicPartition,
    /// The totals of the batches appended so far.
    segment: RemoteSegment,
    index: IndexBuilder,
    /// The piece that is being filled.
    piece: Option<Piece>,
    started_pieces: u64,
    /// The puts of full pieces that are in flight, oldest first.
    puts: VecDeque<Task<Result<(), RemoteError>>>,
    pool: Rc<FramePool>,
    /// False during an append, and so also after one that failed or was cancelled.
    is_usable: bool,
}

impl SegmentUpload {
    pub(crate) fn new(bucket: &Bucket, tp: TopicPartition, id: ObjectId, base_offset: i64) -> Self {
        let memory = bucket.upload_memory();
        Self {
            bucket: bucket.clone(),
            tp,
            segment: RemoteSegment {
                id,
                base_offset,
                end_offset: base_offset,
                bytes: 0,
                max_timestamp: NO_TIMESTAMP,
                newest_ms: NO_TIMESTAMP,
                max_producer_id: NO_PRODUCER_ID,
                piece_bytes: memory.piece_bytes as u64,
            },
            index: IndexBuilder::new(CHUNK_BYTES.min(bucket.config().read_bytes / 4)),
            piece: None,
            started_pieces: 0,
            puts: VecDeque::new(),
            pool: memory.pool(),
            is_usable: true,
        }
    }

    /// Appends whole batches, whose CRCs the log has checked. Waits while the shard's upload memory
    /// is in use.
    ///
    /// # Errors
    /// If an earlier put failed, or the batches are incomplete or out of order. The upload is then
    /// unusable.
    pub async fn append(&mut self, read: &Read) -> Result<(), RemoteError> {
        self.begin_operation()?;
        self.index_batches(&read.slices).await?;
        for slice in &read.slices {
            self.write(slice).await?;
        }
        self.is_usable = true;
        Ok(())
    }

    /// Writes the remaining objects, and returns the segment once all are stored.
    ///
    /// `newest_ms` is the Unix time from which retention measures the segment's age. `aborted` has
    /// all aborted transactions that overlap the segment, and `producers` the producer state at
    /// `end_offset`.
    ///
    /// # Errors
    /// If a put failed, or `end_offset` is not after the base offset and all batches.
    pub async fn finish(
        mut self,
        end_offset: i64,
        newest_ms: i64,
        aborted: Vec<AbortedTransaction>,
        producers: Bytes,
    ) -> Result<RemoteSegment, RemoteError> {
        self.begin_operation()?;
        if end_offset < self.segment.end_offset || end_offset == self.segment.base_offset {
            return Err(RemoteError::invalid(format!(
                "the segment cannot end at offset {end_offset}"
            )));
        }

        // Store the last piece, the index and the producer state concurrently.
        self.put_piece();
        let entries = std::mem::take(&mut self.index.entries);
        let index = SegmentIndex { entries, aborted }.encode().await;
        let names = self.bucket.names(self.tp);
        let index_name = names.index(&self.segment);
        let producers_name = names.producers(&self.segment);
        let put = |name, contents| {
            self.bucket.put_object(
                self.tp.topic,
                name,
                contents,
                OBJECT_BYTES_MAX,
                PutMode::Create,
            )
        };
        try_join(put(&index_name, &index), put(&producers_name, &producers)).await?;

        if mutant::is_injected(Mutant::ManifestBeforeObjects) {
            self.puts.drain(..).for_each(Task::detach);
        }
        self.wait_for_puts(0).await?;

        // The last running upload frees the pool one buffer at a time, because unmapping it at once
        // would stall the shard.
        while Rc::strong_count(&self.pool) == 1 && self.pool.borrow_mut().pop().is_some() {
            yield_now().await;
        }
        Ok(RemoteSegment {
            end_offset,
            newest_ms,
            ..self.segment
        })
    }

    /// Marks the upload as unusable until the operation completes. Fails if an earlier operation
    /// did not complete.
    fn begin_operation(&mut self) -> Result<(), RemoteError> {
        if std::mem::take(&mut self.is_usable) {
            Ok(())
        } else {
            Err(RemoteError::invalid(
                "an earlier append to the upload failed",
            ))
        }
    }

    /// Adds the batches to the totals and the index. A header may span slices.
    async fn index_batches(&mut self, slices: &[Bytes]) -> Result<(), RemoteError> {
        // The header that is being collected, and the bytes of the previous batch's body that are
        // yet to be skipped.
        let mut header = [0; HEADER_BYTES];
        let mut header_len = 0;
        let mut body_left = 0;
        let mut budget = YieldBudget::default();
        for slice in slices {
            let mut rest = &slice[..];
            while rest.len() > body_left {
                rest = &rest[body_left..];
                body_left = 0;

                // Collect as much of the next header as this slice has.
                let len = rest.len().min(HEADER_BYTES - header_len);
                header[header_len..][..len].copy_from_slice(&rest[..len]);
                header_len += len;
                rest = &rest[len..];

                if header_len == HEADER_BYTES {
                    let parsed = BatchHeader::parse(&header).map_err(RemoteError::invalid)?;
                    self.index_batch(&parsed)?;
                    header_len = 0;
                    body_left = parsed.total_bytes() - HEADER_BYTES;
                    budget.spend(1).await;
                }
            }
            body_left -= rest.len();
        }

        if header_len + body_left > 0 {
            return Err(RemoteError::invalid("the last batch is incomplete"));
        }
        Ok(())
    }

    fn index_batch(&mut self, header: &BatchHeader) -> Result<(), RemoteError> {
        let segment = &mut self.segment;
        let offset = header.base_offset;
        if offset < segment.end_offset || header.last_offset_delta < 0 {
            return Err(RemoteError::invalid(format!(
                "the batch at offset {offset} does not follow offset {}",
                segment.end_offset
            )));
        }

        self.index.add(IndexEntry {
            offset,
            position: segment.bytes,
            max_timestamp_before: segment.max_timestamp,
        });
        segment.end_offset = header.next_offset();
        segment.bytes += header.total_bytes() as u64;
        segment.max_timestamp = segment.max_timestamp.max(header.max_timestamp);
        segment.max_producer_id = segment.max_producer_id.max(header.producer_id);
        Ok(())
    }

    /// Copies record bytes into pieces, regardless of batch boundaries.
    async fn write(&mut self, mut bytes: &[u8]) -> Result<(), RemoteError> {
        let piece_bytes = self.segment.piece_bytes as usize;
        while !bytes.is_empty() {
            let mut piece = match self.piece.take() {
                Some(piece) => piece,
                None => Box::pin(self.begin_piece()).await?,
            };

            // If the frame is full, seal it. More bytes follow, so it is not the piece's last.
            let in_chunk = piece.content_bytes % CHUNK_BYTES;
            if in_chunk == 0 && piece.content_bytes > 0 {
                piece.sealer.end_frame(piece.frame, false);
                yield_now().await;
                piece.frame = piece.sealer.begin_frame(self.frame_buffer());
            }

            let room = (CHUNK_BYTES - in_chunk).min(piece_bytes - piece.content_bytes);
            let (copied, rest) = bytes.split_at(room.min(bytes.len()));
            piece.frame.extend_from_slice(copied);
            piece.content_bytes += copied.len();
            bytes = rest;

            let is_full = piece.content_bytes == piece_bytes;
            self.piece = Some(piece);
            if is_full {
                self.put_piece();
                yield_now().await;
            }
        }
        Ok(())
    }

    /// Returns an empty buffer with room for one frame.
    fn frame_buffer(&self) -> BytesMut {
        let may_be_encrypted = true;
        let capacity = CHUNK_BYTES.min(self.segment.piece_bytes as usize)
            + envelope::overhead_bytes(may_be_encrypted);
        self.pool
            .borrow_mut()
            .pop()
            .unwrap_or_else(|| BytesMut::with_capacity(capacity))
    }

    /// Starts the next piece, once this upload may have another put in flight and the shard has the
    /// memory.
    async fn begin_piece(&mut self) -> Result<Piece, RemoteError> {
        self.wait_for_puts(CONCURRENT_PUTS - 1).await?;
        let key = self.bucket.write_key(self.tp.topic).await?;
        let permit = self.bucket.upload_memory().pieces.acquire(1).await;

        let name = self
            .bucket
            .names(self.tp)
            .piece(&self.segment, self.started_pieces);
        self.started_pieces += 1;
        let sealer = Sealer::new(name, key.as_ref());
        Ok(Piece {
            frame: sealer.begin_frame(self.frame_buffer()),
            sealer,
            content_bytes: 0,
            permit,
        })
    }

    /// Starts the put of the piece that is being filled, if there is one.
    fn put_piece(&mut self) {
        let Some(Piece {
            mut sealer,
            frame,
            permit,
            ..
        }) = self.piece.take()
        else {
            return;
        };
        sealer.end_frame(frame, true);
        let SealedObject { name, frames } = sealer.finish();

        let bucket = self.bucket.clone();
        let pool = self.pool.clone();
        self.puts.push_back(spawn("remote put", async move {
            let result = bucket.client().write(&name, &frames, PutMode::Create).await;

            // Return the buffers to the pool, except any that the store still holds for a request
            // that timed out.
            for frame in frames {
                if let Ok(mut buffer) = frame.try_into_mut() {
                    buffer.clear();
                    pool.borrow_mut().push(buffer);
                }
            }
            drop(permit);
            result
        }));
    }

    /// Waits until at most `remaining` puts are in flight.
    async fn wait_for_puts(&mut self, remaining: usize) -> Result<(), RemoteError> {
        while self.puts.len() > remaining
            && let Some(put) = self.puts.pop_front()
        {
            put.await.expect("a put does not panic")?;
        }
        Ok(())
    }
}
