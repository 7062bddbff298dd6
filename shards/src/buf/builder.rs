//! Fills a new buffer from its start, without zeroing it first.

use glommio::io::DmaBuffer;

use super::DmaBuf;

/// A partly initialized [`DmaBuf`].
///
/// Invariant: the first `filled` bytes are initialized, and no slice of the buffer exists.
pub(super) struct DmaBufBuilder {
    buffer: DmaBuffer,
    filled: usize,
}

impl DmaBufBuilder {
    pub(super) fn new(len: usize) -> Self {
        assert!(len > 0, "a buffer has at least one byte");
        let buffer = glommio::allocate_dma_buffer_global(len);
        assert_eq!(buffer.len(), len);
        Self { buffer, filled: 0 }
    }

    /// Returns the address of the next `count` bytes, which the caller must initialize.
    #[inline]
    fn advance(&mut self, count: usize) -> *mut u8 {
        assert!(
            count <= self.buffer.len() - self.filled,
            "contents must fit in the buffer"
        );
        // SAFETY: `filled` is at most the length of the buffer.
        let at = unsafe { self.buffer.as_mut_ptr().add(self.filled) };
        self.filled += count;
        at
    }

    #[inline]
    pub(super) fn push_zeros(&mut self, count: usize) {
        let at = self.advance(count);
        // SAFETY: the `count` bytes from `at` are within the buffer, which is exclusively ours.
        unsafe { std::ptr::write_bytes(at, 0, count) };
    }

    #[inline]
    pub(super) fn push(&mut self, piece: &[u8]) {
        let at = self.advance(piece.len());
        // SAFETY: the piece fits from `at` on, and cannot overlap the buffer, of which no slice
        // exists.
        unsafe { std::ptr::copy_nonoverlapping(piece.as_ptr(), at, piece.len()) };
    }

    /// Appends `count` zeros, and lets `fill` overwrite them.
    pub(super) fn push_with(&mut self, count: usize, fill: impl FnOnce(&mut [u8])) {
        let at = self.advance(count);
        // SAFETY: the `count` bytes from `at` are within the buffer, which is exclusively ours.
        unsafe { std::ptr::write_bytes(at, 0, count) };
        // SAFETY: those bytes are now initialized, no other slice of them exists, and this one ends
        // with the call.
        fill(unsafe { std::slice::from_raw_parts_mut(at, count) });
    }

    /// Fills the rest with zeros.
    pub(super) fn finish(mut self) -> DmaBuf {
        self.push_zeros(self.buffer.len() - self.filled);
        DmaBuf {
            buffer: self.buffer,
        }
    }
}
