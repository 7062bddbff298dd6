//! io_uring provided buffers (Linux 5.19). The kernel picks a buffer when data arrives, so an idle
//! socket needs none.
//!
//! Invariant: the kernel owns each buffer until a completion returns its id. The buffer is then
//! either provided again, or handed to the reader and replaced under the same id. If no buffer is
//! free, a receive fails with ENOBUFS and the socket is read with a system call instead.

use std::io;
use std::sync::atomic::{AtomicU16, Ordering};

use glommio::io::DmaBuffer;
use io_uring::IoUring;
use io_uring::types::BufRingEntry;

use crate::buf::BLOCK_BYTES;
use crate::net::SMALL_BYTES_MAX;

/// The buffer group id used by receives.
pub(super) const GROUP: u16 = 0;

/// Number of buffers, and so the most receives that one `io_uring_enter` can complete. Must be a
/// power of two.
const COUNT: u16 = 64;
const _: () = assert!(COUNT as usize * size_of::<BufRingEntry>() <= BLOCK_BYTES);

/// A registered ring of provided buffers.
pub(super) struct Provided {
    /// The page of ring entries that the kernel reads.
    page: DmaBuffer,
    tail: u16,
    buffers: [Vec<u8>; COUNT as usize],
}

impl Provided {
    /// Registers a buffer ring with `uring` and fills it.
    ///
    /// # Safety
    /// The result must outlive every receive on `uring`.
    pub(super) unsafe fn register(uring: &IoUring) -> io::Result<Box<Provided>> {
        let mut page = glommio::allocate_dma_buffer_global(BLOCK_BYTES);
        // SAFETY: the page is exclusively ours and `BLOCK_BYTES` long.
        unsafe { page.as_mut_ptr().write_bytes(0, BLOCK_BYTES) };

        let submitter = uring.submitter();
        let address = page.as_mut_ptr() as u64;
        // SAFETY: the page holds `COUNT` entries, and the caller keeps it alive.
        unsafe { submitter.register_buf_ring_with_flags(address, COUNT, GROUP, 0) }?;

        let buffers = [const { Vec::new() }; _];
        let mut provided = Box::new(Provided {
            page,
            tail: 0,
            buffers,
        });
        for id in 0..COUNT {
            provided.provide(id, new_buffer());
        }
        Ok(provided)
    }

    /// Returns the received bytes: the buffer itself if it is at least half full, and otherwise a
    /// copy.
    ///
    /// # Safety
    /// A completion must have just reported `bytes` bytes in buffer `id`.
    pub(super) unsafe fn take(&mut self, id: u16, bytes: usize) -> Vec<u8> {
        let mut buffer = std::mem::take(&mut self.buffers[usize::from(id)]);
        // SAFETY: the kernel has initialized `bytes` bytes, within the length that it was given.
        unsafe { buffer.set_len(bytes) };

        if bytes * 2 < SMALL_BYTES_MAX {
            let copy = buffer.clone();
            self.provide(id, buffer);
            copy
        } else {
            self.provide(id, new_buffer());
            buffer
        }
    }

    /// Hands a buffer to the kernel to receive into.
    fn provide(&mut self, id: u16, mut buffer: Vec<u8>) {
        assert!(
            buffer.capacity() >= SMALL_BYTES_MAX,
            "the buffer must hold a full receive"
        );

        // Fill in the next ring entry.
        let entries = self.page.as_mut_ptr().cast::<BufRingEntry>();
        // SAFETY: the entry lies within the page. There are as many entries as buffers, so the
        // kernel has already consumed it.
        let entry = unsafe { &mut *entries.wrapping_add(usize::from(self.tail % COUNT)) };
        entry.set_addr(buffer.as_mut_ptr() as u64);
        entry.set_len(SMALL_BYTES_MAX as u32);
        entry.set_bid(id);

        // Publish the entry by advancing the ring's tail.
        self.tail = self.tail.wrapping_add(1);
        // SAFETY: `entries` points to the ring's first entry.
        let tail = unsafe { BufRingEntry::tail(entries) };
        // SAFETY: the tail is aligned, and the kernel only reads it.
        unsafe { AtomicU16::from_ptr(tail.cast_mut()) }.store(self.tail, Ordering::Release);
        self.buffers[usize::from(id)] = buffer;
    }
}

fn new_buffer() -> Vec<u8> {
    Vec::with_capacity(SMALL_BYTES_MAX)
}
