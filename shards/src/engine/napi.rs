//! NAPI busy polling (Linux 6.9): before a shard sleeps, the kernel polls the receive queues of its
//! sockets, instead of waiting for the network card's interrupt. See
//! Documentation/networking/napi.rst in the kernel's sources.

use std::io;
use std::os::fd::{AsRawFd, OwnedFd, RawFd};

const IORING_REGISTER_NAPI: libc::c_uint = 27;

/// The kernel's `io_uring_napi`. With zeros in its other fields, the kernel tracks the sockets'
/// queues.
#[repr(C)]
struct RingParams {
    busy_poll_us: u32,
    other_fields: [u32; 3],
}

/// Converts the return value of a call that enables NAPI busy polling to a result.
fn check(result: libc::c_long) -> io::Result<()> {
    if result >= 0 {
        return Ok(());
    }
    let error = io::Error::last_os_error();
    Err(io::Error::other(format!(
        "NAPI busy polling needs Linux 6.9 or later with CONFIG_NET_RX_BUSY_POLL: {error}"
    )))
}

pub(super) fn enable_for_ring(ring: RawFd, busy_poll_us: u32) -> io::Result<()> {
    let mut params = RingParams {
        busy_poll_us,
        other_fields: [0; 3],
    };
    // SAFETY: the kernel reads and writes one `io_uring_napi`, and rejects a descriptor that is not
    // a ring.
    check(unsafe {
        libc::syscall(
            libc::SYS_io_uring_register,
            ring,
            IORING_REGISTER_NAPI,
            &raw mut params,
            1,
        )
    })
}

pub(super) fn enable_for_epoll(epoll: &OwnedFd, busy_poll_us: u32) -> io::Result<()> {
    // SAFETY: `epoll_params` consists of integers.
    let mut params: libc::epoll_params = unsafe { std::mem::zeroed() };
    params.busy_poll_usecs = busy_poll_us;
    // SAFETY: the ioctl reads one `epoll_params`.
    check(unsafe { libc::ioctl(epoll.as_raw_fd(), libc::EPIOCSPARAMS, &raw const params) }.into())
}
