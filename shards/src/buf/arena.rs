//! An arena that stores copies of many small byte strings in shared chunks.
//!
//! The smallest direct I/O buffer is one aligned block of 4 KiB. It costs two to three blocks of
//! heap, however little of it is used. [`Arena::put`] instead copies the useful bytes back to back
//! into chunks that have no such overhead.
//!
//! Each chunk is *registered*: its address range is in the shard's index of live allocations. Given
//! a slice, [`allocation_of`](super::allocation_of) finds the chunk there, which tells the caller
//! how much memory the slice keeps alive.
//!
//! Invariants: a chunk never grows, so its bytes never move. A chunk is freed, on any shard, once
//! all its slices are dropped and the arena has moved on to another chunk. It stays registered
//! until then.

use std::fmt;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};

use super::remote_free::BufferOwner;

/// One copied byte string may use at most 1/`PART_DIVISOR` of a chunk, which also limits the space
/// wasted at the chunk's end.
const PART_DIVISOR: usize = 4;

/// The largest length that the C library copies with vector instructions. Longer copies use
/// `rep movsb`, which is slower on recently written memory and which valgrind counts per byte.
const COPY_STEP_BYTES: usize = 2048;

/// An arena of small byte strings, stored in fixed-size chunks.
pub struct Arena {
    chunk_bytes: usize,
    /// The chunk that is being filled.
    open: Option<Chunk>,
}

/// The chunk being filled. As in [`Part`], the chunk's address must be unregistered from its shard
/// before its memory is freed.
struct Chunk {
    registration: Arc<ChunkRegistration>,
    /// The unused remainder of the chunk.
    rest: BytesMut,
}

/// The result of copying bytes into an [`Arena`].
pub struct ArenaSlice {
    /// The copied bytes.
    pub bytes: Bytes,
    /// Whether this copy started a new chunk.
    pub is_first: bool,
}

/// A guard that keeps a chunk in its owning shard's index of live allocations until all its slices
/// are dropped.
struct ChunkRegistration {
    address: usize,
    owner: BufferOwner,
}

/// A slice of a chunk. Its fields drop in an order that unregisters the chunk's address before
/// freeing the memory, so an address is never reused while it is still registered.
struct Part {
    _registration: Arc<ChunkRegistration>,
    bytes: Bytes,
}

impl Arena {
    /// Creates an arena with chunks of `chunk_bytes` bytes.
    ///
    /// # Panics
    /// If `chunk_bytes` is 0.
    #[must_use]
    pub fn new(chunk_bytes: usize) -> Self {
        assert!(chunk_bytes > 0, "a chunk has at least one byte");
        Self {
            chunk_bytes,
            open: None,
        }
    }

    /// Returns the chunk size in bytes.
    #[must_use]
    pub fn chunk_bytes(&self) -> usize {
        self.chunk_bytes
    }

    /// Returns the maximum length of a byte string that can be copied into the arena.
    #[must_use]
    pub fn part_bytes_max(&self) -> usize {
        self.chunk_bytes / PART_DIVISOR
    }

    /// Appends a copy of `bytes` to the current chunk, or to a new chunk if it does not fit.
    ///
    /// # Panics
    /// If `bytes` is empty or longer than [`Self::part_bytes_max`].
    pub fn put(&mut self, bytes: &[u8]) -> ArenaSlice {
        assert!(
            (1..=self.part_bytes_max()).contains(&bytes.len()),
            "invalid entry size {} for a chunk of {} bytes",
            bytes.len(),
            self.chunk_bytes
        );

        // Continue the open chunk if the bytes fit, and start a new chunk otherwise.
        let has_capacity = |chunk: &Chunk| chunk.rest.capacity() - chunk.rest.len() >= bytes.len();
        let open = self.open.take().filter(has_capacity);
        let is_first = open.is_none();
        let mut chunk = open.unwrap_or_else(|| Chunk::new(self.chunk_bytes));

        // Copy in short steps, which is faster than one long copy; see `COPY_STEP_BYTES`.
        for step in bytes.chunks(COPY_STEP_BYTES) {
            chunk.rest.extend_from_slice(step);
        }

        // Split the copy off the chunk. It keeps the chunk registered and allocated until it is
        // dropped.
        let part = Part {
            _registration: Arc::clone(&chunk.registration),
            bytes: chunk.rest.split().freeze(),
        };
        self.open = Some(chunk);
        ArenaSlice {
            bytes: Bytes::from_owner(part),
            is_first,
        }
    }
}

impl Chunk {
    fn new(bytes: usize) -> Self {
        let rest = BytesMut::with_capacity(bytes);
        let owner = BufferOwner::current();
        let address = rest.as_ptr().addr();
        owner.register_range(address, bytes);
        let registration = Arc::new(ChunkRegistration { address, owner });
        Self { registration, rest }
    }
}

impl Drop for ChunkRegistration {
    fn drop(&mut self) {
        self.owner.unregister_range(self.address);
    }
}

impl AsRef<[u8]> for Part {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl fmt::Debug for Arena {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let free = self.open.as_ref().map(|chunk| chunk.rest.capacity());
        f.debug_struct("Pack")
            .field("chunk_bytes", &self.chunk_bytes)
            .field("free", &free)
            .finish()
    }
}

impl fmt::Debug for ArenaSlice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ArenaSlice")
            .field("len", &self.bytes.len())
            .field("is_first", &self.is_first)
            .finish()
    }
}
