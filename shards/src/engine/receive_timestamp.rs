//! Receives from a socket together with the time at which the kernel got the data
//! (`SO_TIMESTAMPNS`, see socket(7)). The difference to the present is the time that the data has
//! waited in the socket, which no clock of the process can show if the process did not run.
//!
//! The kernel merges the packets that wait in a TCP socket, and keeps the time of the latest. So a
//! timestamp belongs to the last bytes of its receive, and earlier bytes may have waited longer.

use std::io;
use std::mem::MaybeUninit;
use std::os::fd::{AsRawFd, BorrowedFd};

use super::host::{self, Clock};
use crate::Instant;

/// Makes the kernel record receive times for `socket`, and for the sockets that it accepts.
pub(super) fn enable(socket: BorrowedFd<'_>) -> io::Result<()> {
    let on: libc::c_int = 1;
    // SAFETY: the call reads one `c_int` from `on`.
    let status = unsafe {
        libc::setsockopt(
            socket.as_raw_fd(),
            libc::SOL_SOCKET,
            libc::SO_TIMESTAMPNS,
            (&raw const on).cast(),
            size_of_val(&on) as libc::socklen_t,
        )
    };
    if status != 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(())
}

/// The control message in which `recvmsg` returns a timestamp. Its layout is that of cmsg(3).
#[repr(C)]
pub(super) struct ControlMessage {
    header: libc::cmsghdr,
    time: libc::timespec,
}

impl ControlMessage {
    /// Creates a message without a timestamp.
    pub(super) fn empty() -> ControlMessage {
        // SAFETY: the message consists of integers.
        unsafe { std::mem::zeroed() }
    }

    /// Returns when the data of a completed receive arrived, or `None` if the socket has no
    /// timestamps.
    #[inline]
    pub(super) fn arrival(&self) -> Option<Instant> {
        if self.header.cmsg_type != libc::SCM_TIMESTAMPNS {
            return None;
        }

        // The timestamp is Unix time, so convert it through its age.
        let seconds = self.time.tv_sec.cast_unsigned();
        let unix_nanos = seconds * 1_000_000_000 + self.time.tv_nsec.cast_unsigned();
        let age_nanos = Clock::Wall.nanos().saturating_sub(unix_nanos);
        let nanos = host::now_nanos().saturating_sub(age_nanos);
        Some(Instant::from_nanos(nanos))
    }
}

/// Returns the argument of `recvmsg` for one buffer and one control message.
#[inline]
pub(super) fn message_header(
    buffer: *mut libc::iovec,
    control: *mut ControlMessage,
) -> libc::msghdr {
    // SAFETY: `msghdr` consists of integers and pointers.
    let mut header: libc::msghdr = unsafe { std::mem::zeroed() };
    header.msg_iov = buffer;
    header.msg_iovlen = 1;
    header.msg_control = control.cast();
    header.msg_controllen = size_of::<ControlMessage>() as _;
    header
}

/// The result of one receive.
pub(super) struct Received {
    /// The number of bytes, which is 0 if the peer has closed its side.
    pub(super) bytes: usize,
    /// When the last of the bytes arrived, if the socket has timestamps.
    pub(super) arrival: Option<Instant>,
}

/// Receives the bytes that have arrived into the start of `buf`, without blocking.
#[inline]
pub(super) fn receive(socket: BorrowedFd<'_>, buf: &mut [MaybeUninit<u8>]) -> io::Result<Received> {
    let mut buffer = libc::iovec {
        iov_base: buf.as_mut_ptr().cast(),
        iov_len: buf.len(),
    };
    let mut control = ControlMessage::empty();

    loop {
        let mut header = message_header(&raw mut buffer, &raw mut control);
        // SAFETY: the header describes `buf` and `control`, which are valid for writes.
        let result =
            unsafe { libc::recvmsg(socket.as_raw_fd(), &raw mut header, libc::MSG_DONTWAIT) };
        if let Ok(bytes) = usize::try_from(result) {
            let arrival = control.arrival();
            return Ok(Received { bytes, arrival });
        }

        let error = io::Error::last_os_error();
        if error.kind() != io::ErrorKind::Interrupted {
            return Err(error);
        }
    }
}
