//! The I/O operations that a shard can submit, with the resources they need while in flight.

use std::ffi::CString;
use std::os::fd::{FromRawFd, OwnedFd};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use glommio::io::DmaBuffer;

use super::file::OpenFile;
use super::queue::RunQueue;
use crate::buf::SharedBuf;

/// An I/O operation. `bytes` is the buffer length as passed to the kernel, and `at` is the file
/// position.
pub(super) enum Op {
    /// A one-shot poll of the socket for `events` (poll(2) bits).
    Wait { socket: Rc<OwnedFd>, events: u32 },
    /// A multishot poll that reports `events` on the socket until it is cancelled. It may also
    /// report other events.
    Watch { socket: Rc<OwnedFd>, events: u32 },
    /// Wakes another shard. Supported only by io_uring.
    WakeShard(Arc<RunQueue>),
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
        /// The `RWF_*` flags of pwritev2(2).
        flags: i32,
    },
    /// Makes previously completed writes durable (fdatasync).
    Sync { file: Rc<OpenFile> },
    /// A write followed by a sync, as one operation. Requires [`Kernel::writes_and_syncs_at_once`].
    ///
    /// [`Kernel::writes_and_syncs_at_once`]: super::kernel::Kernel::writes_and_syncs_at_once
    WriteAndSync {
        file: Rc<OpenFile>,
        at: u64,
        buf: SharedBuf,
        bytes: u32,
        /// The time at which the write completed, from
        /// [`host::now_nanos`](crate::engine::host::now_nanos).
        written_nanos: Box<AtomicU64>,
    },
    /// Opens a file for direct I/O. The result is a descriptor.
    Open { path: CString, flags: i32 },
}

impl Op {
    pub(super) fn is_file_op(&self) -> bool {
        !matches!(self, Op::Wait { .. } | Op::Watch { .. } | Op::WakeShard(_))
    }

    /// Cleans up a completed operation whose future was dropped. Closes the descriptor of a
    /// successful open.
    pub(super) fn forget(self, result: i32) {
        if let Op::Open { .. } = self
            && result >= 0
        {
            // SAFETY: the kernel has just created this descriptor, and nothing else owns it.
            drop(unsafe { OwnedFd::from_raw_fd(result) });
        }
    }
}
