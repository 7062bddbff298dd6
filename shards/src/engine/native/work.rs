//! What the kernel is asked to do for a shard, with all that it uses of ours meanwhile.

use std::ffi::CString;
use std::os::fd::{FromRawFd, OwnedFd};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use glommio::io::DmaBuffer;

use super::file::OpenFile;
use super::queue::Queue;
use crate::buf::SharedBuf;

/// An operation. `bytes` is the length of its buffer as the kernel takes it, `at` the place in the file.
pub(super) enum Work {
    /// Says once that the socket has one of these events, poll(2)'s bits.
    Wait { socket: Rc<OwnedFd>, events: u32 },
    /// Says each time that one of these events happens to the socket, until it is given up. Other events
    /// may be told, too.
    Watch { socket: Rc<OwnedFd>, events: u32 },
    /// Wakes another shard. Only through a ring.
    Bell(Arc<Queue>),
    /// Reads into the buffer.
    Read {
        file: Rc<OpenFile>,
        at: u64,
        buffer: DmaBuffer,
        bytes: u32,
    },
    /// Writes the whole buffer.
    Write {
        file: Rc<OpenFile>,
        at: u64,
        buf: SharedBuf,
        bytes: u32,
    },
    /// Makes durable what had been written before.
    Sync { file: Rc<OpenFile> },
    /// The last two in one go, where [`Kernel::writes_and_syncs_at_once`].
    ///
    /// [`Kernel::writes_and_syncs_at_once`]: super::kernel::Kernel::writes_and_syncs_at_once
    WriteAndSync {
        file: Rc<OpenFile>,
        at: u64,
        buf: SharedBuf,
        bytes: u32,
        /// When the write had ended, by [`host::now_nanos`](crate::engine::host::now_nanos).
        written_nanos: Box<AtomicU64>,
    },
    /// Opens a file for direct I/O. What comes of it is a descriptor.
    Open { path: CString, flags: i32 },
}

impl Work {
    pub(super) fn is_of_a_file(&self) -> bool {
        !matches!(self, Work::Wait { .. } | Work::Watch { .. } | Work::Bell(_))
    }

    /// It is done, and nobody waits for it.
    pub(super) fn forget(self, result: i32) {
        if let Work::Open { .. } = self
            && result >= 0
        {
            // SAFETY: the kernel has just made this descriptor, and told nobody else of it.
            drop(unsafe { OwnedFd::from_raw_fd(result) });
        }
    }
}
