//! Buffers that a ring picks from when bytes have come (io_uring's provided buffers, Linux 5.19), so that a
//! socket waits without one.
//!
//! Invariant: each buffer here is the kernel's until a completion names it. Then it is given back, or it leaves
//! and a new one takes its number. Bound: a receive that finds none fails with ENOBUFS, and its socket is read by a
//! system call.

use std::io;
use std::sync::atomic::{AtomicU16, Ordering};

use glommio::io::DmaBuffer;
use io_uring::IoUring;
use io_uring::types::BufRingEntry;

use crate::buf::BLOCK_BYTES;
use crate::net::SMALL_BYTES_MAX;

/// What receives name these buffers by.
pub(super) const GROUP: u16 = 0;

/// Receives that one enter can complete. A power of two.
const COUNT: u16 = 64;
const _: () = assert!(COUNT as usize * size_of::<BufRingEntry>() <= BLOCK_BYTES);

/// See the module.
pub(super) struct Provided {
    /// The queue of entries that the kernel reads: a page.
    page: DmaBuffer,
    tail: u16,
    buffers: [Vec<u8>; COUNT as usize],
}

impl Provided {
    /// # Safety
    /// The result must outlive every receive of that ring.
    pub(super) unsafe fn register(uring: &IoUring) -> io::Result<Box<Provided>> {
        let mut page = glommio::allocate_dma_buffer_global(BLOCK_BYTES);
        // SAFETY: the page is ours, and that long.
        unsafe { page.as_mut_ptr().write_bytes(0, BLOCK_BYTES) };
        let (submitter, address) = (uring.submitter(), page.as_mut_ptr() as u64);
        // SAFETY: it has room for so many entries, and the caller keeps it.
        unsafe { submitter.register_buf_ring_with_flags(address, COUNT, GROUP, 0) }?;
        let buffers = [const { Vec::new() }; _];
        let mut provided = Box::new(Provided {
            page,
            tail: 0,
            buffers,
        });
        (0..COUNT).for_each(|id| provided.provide(id, fresh()));
        Ok(provided)
    }

    /// The bytes that have come: the buffer itself if they fill half of it, else a copy.
    ///
    /// # Safety
    /// A completion has just said that the buffer `id` holds so many bytes.
    pub(super) unsafe fn take(&mut self, id: u16, bytes: usize) -> Vec<u8> {
        let mut buffer = std::mem::take(&mut self.buffers[usize::from(id)]);
        // SAFETY: the kernel has written them, within the length that it was given.
        unsafe { buffer.set_len(bytes) };
        let (taken, kept) = match bytes * 2 < SMALL_BYTES_MAX {
            true => (buffer.clone(), buffer),
            false => (buffer, fresh()),
        };
        self.provide(id, kept);
        taken
    }

    /// Gives the kernel a buffer to write over.
    fn provide(&mut self, id: u16, mut buffer: Vec<u8>) {
        assert!(
            buffer.capacity() >= SMALL_BYTES_MAX,
            "the kernel may fill it"
        );
        let entries = self.page.as_mut_ptr().cast::<BufRingEntry>();
        // SAFETY: it lies in the page. There are as many entries as buffers, so the kernel is done with it.
        let entry = unsafe { &mut *entries.wrapping_add(usize::from(self.tail % COUNT)) };
        entry.set_addr(buffer.as_mut_ptr() as u64);
        entry.set_len(SMALL_BYTES_MAX as u32);
        entry.set_bid(id);
        self.tail = self.tail.wrapping_add(1);
        // SAFETY: `entries` is the queue's first.
        let tail = unsafe { BufRingEntry::tail(entries) };
        // SAFETY: it is aligned, and the kernel only reads it.
        unsafe { AtomicU16::from_ptr(tail.cast_mut()) }.store(self.tail, Ordering::Release);
        self.buffers[usize::from(id)] = buffer;
    }
}

fn fresh() -> Vec<u8> {
    Vec::with_capacity(SMALL_BYTES_MAX)
}
