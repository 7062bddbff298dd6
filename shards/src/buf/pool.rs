//! A pool of small write buffers that are reused once their last write has completed.
//!
//! [`BufferPool::gathered`] returns a filled, immutable (*frozen*) buffer and keeps a reference to
//! it. Once all other references are gone, a later call for the same length overwrites that buffer
//! instead of allocating.
//!
//! Invariant: in a pooled buffer, every byte past the end of its most recent contents is zero, so
//! reuse has little to clear.

use std::rc::Rc;
use std::sync::Arc;

use super::{DmaBuf, SharedBuf};

/// Limits on the number and size of pooled buffers. When the pool is full, the oldest buffer is
/// dropped.
const COUNT_MAX: usize = 16;
const BYTES_MAX: usize = 32 << 10;

/// A pool of reusable write buffers, local to one shard.
#[derive(Debug, Default)]
pub struct BufferPool {
    /// The pooled buffers, newest first.
    kept: Vec<PooledBuffer>,
    /// Makes the pool `!Send`.
    _shard: std::marker::PhantomData<Rc<()>>,
}

#[derive(Debug)]
struct PooledBuffer {
    buf: SharedBuf,
    /// The position from which the buffer is all zeros.
    zeros_from: usize,
}

impl BufferPool {
    /// Like [`DmaBuf::gathered`], but reuses a pooled buffer if possible. Before freezing the
    /// buffer, calls `finish` on its filled part: the `head` zero bytes followed by the pieces.
    pub fn gathered<'a, T>(
        &mut self,
        len: usize,
        head: usize,
        pieces: impl Iterator<Item = &'a [u8]>,
        finish: impl FnOnce(&mut [u8]) -> T,
    ) -> (SharedBuf, T) {
        let mut filled = head;
        for PooledBuffer { buf, zeros_from } in &mut self.kept {
            if buf.len() != len {
                continue;
            }

            // A buffer is free for reuse if the pool has its only reference and no write from it is
            // in flight.
            let Some(frozen) = Arc::get_mut(&mut buf.inner) else {
                continue;
            };
            let Some(buffer) = frozen.buffer.as_mut().and_then(Rc::get_mut) else {
                continue;
            };

            // Overwrite the previous contents, and zero the part of them that lies beyond the new
            // contents.
            let bytes = buffer.as_bytes_mut();
            bytes[..head].fill(0);
            for piece in pieces {
                bytes[filled..][..piece.len()].copy_from_slice(piece);
                filled += piece.len();
            }
            bytes[filled..filled.max(*zeros_from)].fill(0);
            *zeros_from = filled;

            let finished = finish(&mut bytes[..filled]);

            // Readers go through the raw pointer `data`. Derive it again, because the mutable
            // borrow above has invalidated the old pointer.
            frozen.data = bytes.into();
            return (buf.clone(), finished);
        }

        // No pooled buffer is free, so allocate a new one.
        let mut buf = DmaBuf::gathered(len, head, pieces.inspect(|piece| filled += piece.len()));
        let finished = finish(&mut buf[..filled]);
        let buf = buf.freeze();

        // Keep a small buffer for reuse, in place of the oldest if the pool is full.
        if len <= BYTES_MAX {
            self.kept.truncate(COUNT_MAX - 1);
            self.kept.insert(
                0,
                PooledBuffer {
                    buf: buf.clone(),
                    zeros_from: filled,
                },
            );
        }
        (buf, finished)
    }
}
