//! Aligned buffers for direct I/O.
//!
//! One owner fills a [`DmaBuf`] and then freezes it into a [`SharedBuf`], which can be written to
//! files and sent over the network without copying.
//!
//! Invariants:
//! - The memory comes from the process's allocator, never from io_uring registered memory, so any
//!   thread may read it.
//! - The native engines hold a clone of the [`SharedBuf`] while a write from it is in flight.
//! - glommio tracks in-flight writes with a non-atomic `Rc`. So every clone of that `Rc` must stay
//!   on the shard that froze the buffer (its owner), and be dropped there. If the last `SharedBuf`
//!   is dropped on another thread, the memory goes on the owner's remote-free list (see
//!   [`RemoteFreeList`](remote_free::RemoteFreeList)).

use std::fmt;
use std::ops::{Deref, DerefMut};
use std::ptr::NonNull;
use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use glommio::io::DmaBuffer;

mod arena;
mod builder;
mod pool;
pub(crate) mod remote_free;
#[cfg(test)]
mod tests;

pub use arena::{Arena, ArenaSlice};
use builder::DmaBufBuilder;
pub use pool::BufferPool;
use remote_free::{BufferOwner, Payload};

/// The direct I/O block size. File positions and lengths must be multiples of it.
pub const BLOCK_BYTES: usize = 4096;

/// The bytes that [`DmaBuf::gathered_in_steps`] copies without yielding.
const COPY_STEP_BYTES: usize = 512 << 10;

/// The bytes that [`DmaBuf::mapped_in_steps`] converts in one call. They fit in the L1 cache.
const MAP_PIECE_BYTES: usize = 2 * BLOCK_BYTES;

/// The bytes that [`DmaBuf::mapped_in_steps`] converts without yielding.
const MAP_STEP_BYTES: usize = 256 << 10;

/// Returns the process memory used by a [`DmaBuf`] of `len` bytes, including one block for
/// alignment. Accurate from 128 KiB up. With heavy churn, fragmentation can make a smaller buffer
/// cost twice its size, or three times below 16 KiB; see [`Arena`].
#[must_use]
pub const fn footprint(len: usize) -> usize {
    len + BLOCK_BYTES
}

/// A uniquely owned, fully initialized buffer aligned to [`BLOCK_BYTES`].
pub struct DmaBuf {
    buffer: DmaBuffer,
}

impl DmaBuf {
    /// Allocates a zeroed buffer of `len` bytes. To be written to a file, `len` must be a multiple
    /// of [`BLOCK_BYTES`].
    ///
    /// # Panics
    /// If `len` is 0 or allocation fails.
    pub fn zeroed(len: usize) -> DmaBuf {
        DmaBufBuilder::new(len).finish()
    }

    /// Allocates a buffer of `len` bytes that contains `head` zeros, the concatenated `pieces`, and
    /// zero padding. Faster than [`DmaBuf::zeroed`] when the pieces fill most of the buffer.
    ///
    /// ```text
    /// | head zeros | piece | piece | ... | zeros up to len |
    /// ```
    ///
    /// # Panics
    /// If the contents exceed `len`, `len` is 0, or allocation fails.
    pub fn gathered<'a>(
        len: usize,
        head: usize,
        pieces: impl IntoIterator<Item = &'a [u8]>,
    ) -> DmaBuf {
        let mut builder = DmaBufBuilder::new(len);
        builder.push_zeros(head);
        for piece in pieces {
            builder.push(piece);
        }
        builder.finish()
    }

    /// Like [`DmaBuf::gathered`] without a head, but yields to the shard's other tasks whenever it
    /// has copied at least 512 KiB.
    ///
    /// # Panics
    /// As [`DmaBuf::gathered`].
    pub async fn gathered_in_steps<'a>(
        len: usize,
        pieces: impl IntoIterator<Item = &'a [u8]>,
    ) -> DmaBuf {
        let mut builder = DmaBufBuilder::new(len);
        let mut copied_since_yield = 0;
        for piece in pieces {
            for step in piece.chunks(COPY_STEP_BYTES) {
                if copied_since_yield >= COPY_STEP_BYTES {
                    copied_since_yield = 0;
                    crate::yield_now().await;
                }
                builder.push(step);
                copied_since_yield += step.len();
            }
        }
        builder.finish()
    }

    /// Allocates a buffer as long as `source`, and fills it by calling `convert` with the position,
    /// input and output of each block-aligned piece. Yields to the shard's other tasks between
    /// steps.
    pub(crate) async fn mapped_in_steps(
        source: &[u8],
        convert: impl Fn(u64, &[u8], &mut [u8]),
    ) -> DmaBuf {
        let mut builder = DmaBufBuilder::new(source.len());
        for (index, piece) in source.chunks(MAP_PIECE_BYTES).enumerate() {
            let position = index * MAP_PIECE_BYTES;
            if position > 0 && position.is_multiple_of(MAP_STEP_BYTES) {
                crate::yield_now().await;
            }
            builder.push_with(piece.len(), |output| {
                convert(position as u64, piece, output)
            });
        }
        builder.finish()
    }

    /// Wraps the first `len` bytes of `buffer`, which a read has filled. Returns `None` if `len` is
    /// 0.
    pub(crate) fn filled(mut buffer: DmaBuffer, len: usize) -> Option<DmaBuf> {
        buffer.trim_to_size(len);
        if len == 0 {
            return None;
        }
        Some(DmaBuf { buffer })
    }

    /// Makes the buffer immutable, so that it can be shared and sent without copying.
    pub fn freeze(self) -> SharedBuf {
        let data = NonNull::from(self.buffer.as_bytes());

        // The current shard becomes the owner. It indexes the buffer's address, so that
        // `allocation_of` can find the buffer from any slice of it.
        let owner = BufferOwner::current();
        owner.register_buffer(self.buffer.as_bytes());
        SharedBuf {
            inner: Arc::new(Frozen {
                data,
                buffer: Some(Rc::new(self.buffer)),
                owner,
            }),
        }
    }
}

impl Deref for DmaBuf {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        self.buffer.as_bytes()
    }
}

impl DerefMut for DmaBuf {
    fn deref_mut(&mut self) -> &mut [u8] {
        self.buffer.as_bytes_mut()
    }
}

impl fmt::Debug for DmaBuf {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DmaBuf").field("len", &self.len()).finish()
    }
}

/// The memory that a slice keeps alive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Allocation {
    /// The address of the first byte.
    pub address: usize,
    /// The size in bytes.
    pub bytes: usize,
}

/// Returns the address and length of the allocation that contains `bytes`, if it belongs to this
/// shard: a buffer that this shard froze or read from a file, or a chunk of an [`Arena`]. Any slice
/// keeps the whole allocation alive.
pub fn allocation_of(bytes: &[u8]) -> Option<Allocation> {
    match BufferOwner::current() {
        BufferOwner::Shard(owner) => owner.allocation_of(bytes),
        BufferOwner::Unowned => None,
    }
}

/// An immutable, reference-counted buffer. Clones and the [`Bytes`] taken from it share the memory,
/// which is freed when the last one is dropped, on any shard.
#[derive(Clone)]
pub struct SharedBuf {
    inner: Arc<Frozen>,
}

/// The state that the clones of a [`SharedBuf`] share.
struct Frozen {
    /// The now immutable contents of `buffer`.
    data: NonNull<[u8]>,
    /// The underlying buffer, `Some` until dropped. Only the owning shard uses it; other threads
    /// only hand it back through `owner`.
    buffer: Option<Rc<DmaBuffer>>,
    owner: BufferOwner,
}

// SAFETY: `data` is immutable heap memory, so any thread may read it. `buffer` is used only by
// `write_source`, which asserts that it runs on the owning shard, and by `drop`, which sends it to
// the owning shard.
unsafe impl Send for Frozen {}
// SAFETY: as for `Send`: `&Frozen` only allows reading `data`, and using `buffer` on the owning
// shard.
unsafe impl Sync for Frozen {}

impl SharedBuf {
    /// Returns the whole buffer as [`Bytes`], without copying.
    pub fn bytes(&self) -> Bytes {
        Bytes::from_owner(self.clone())
    }

    /// Returns the length in bytes.
    #[allow(clippy::len_without_is_empty, reason = "never empty")]
    pub fn len(&self) -> usize {
        self.inner.data.len()
    }

    /// Returns the reference count: clones, plus one for each call of `bytes`. Slices of one
    /// `Bytes` count once.
    pub fn strong_refs(&self) -> usize {
        Arc::strong_count(&self.inner)
    }

    /// Returns the buffer for glommio to write from.
    ///
    /// # Panics
    /// If not called on the shard that froze the buffer.
    pub(crate) fn write_source(&self) -> Rc<DmaBuffer> {
        assert!(
            self.inner.owner.is_this_shard(),
            "a buffer must be written by the shard that froze it"
        );
        Rc::clone(self.inner.buffer.as_ref().expect("Some until dropped"))
    }
}

impl AsRef<[u8]> for SharedBuf {
    fn as_ref(&self) -> &[u8] {
        // SAFETY: `data` points to the bytes of `buffer`, which `self` keeps alive and which are
        // not modified while a reference exists.
        unsafe { self.inner.data.as_ref() }
    }
}

impl Deref for SharedBuf {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        self.as_ref()
    }
}

impl Drop for Frozen {
    fn drop(&mut self) {
        if let Some(buffer) = self.buffer.take() {
            self.owner.release(Payload::Written(buffer));
        }
    }
}

impl fmt::Debug for SharedBuf {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SharedBuf")
            .field("len", &self.len())
            .field("strong_refs", &self.strong_refs())
            .finish()
    }
}
