//! The TCP socket system calls that the real engines (I/O backends) share: creating and listening,
//! queries, and non-blocking sends and receives. Waiting for a socket is left to each engine.

use std::ffi::c_int;
use std::io::{self, IoSlice};
use std::mem::MaybeUninit;
use std::net::SocketAddr;
use std::ops::Deref;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use rustix::event::{PollFd, PollFlags, Timespec};
use rustix::net::{
    AddressFamily, SendAncillaryBuffer, SendFlags, SocketFlags, SocketType, ipproto, sockopt,
};
use smallvec::SmallVec;

use super::receive_timestamp::{self, Received};

/// The listen backlog. The kernel caps it at net.core.somaxconn.
const BACKLOG: i32 = 1024;

/// The maximum number of slices per `sendmsg` (UIO_MAXIOV).
const SLICES_MAX: usize = 1024;

/// Number of slices collected on the stack before spilling to the heap.
const SLICES_ON_STACK: usize = 32;

/// The ioctl that returns the bytes not yet acknowledged by the peer (SIOCOUTQ in linux/sockios.h).
const TIOCOUTQ: rustix::ioctl::Opcode = 0x5411;

/// Creates a TCP socket for the address family of `addr`.
pub(crate) fn tcp(addr: SocketAddr, flags: SocketFlags) -> io::Result<OwnedFd> {
    let family = match addr {
        SocketAddr::V4(_) => AddressFamily::INET,
        SocketAddr::V6(_) => AddressFamily::INET6,
    };
    let flags = flags | SocketFlags::CLOEXEC;
    let tcp = Some(ipproto::TCP);
    Ok(rustix::net::socket_with(
        family,
        SocketType::STREAM,
        flags,
        tcp,
    )?)
}

/// Creates a socket that listens on `addr`, and returns it with its local address.
///
/// SO_REUSEPORT is not set. With that option, a second process on the same port would take half of
/// the connections instead of failing.
pub(crate) fn listen(addr: SocketAddr, flags: SocketFlags) -> io::Result<(OwnedFd, SocketAddr)> {
    let socket = tcp(addr, flags)?;
    // A restart must not wait for the old connections' TIME_WAIT.
    sockopt::set_socket_reuseaddr(&socket, true)?;
    // The timestamps serve only the metrics, so a sandbox that lacks them is no reason to fail.
    if let Err(error) = receive_timestamp::enable(socket.as_fd()) {
        tracing::warn!(%error, "no receive timestamps; latencies omit the wait in the socket");
    }
    rustix::net::bind(&socket, &addr)?;
    rustix::net::listen(&socket, BACKLOG)?;
    let local = SocketAddr::try_from(rustix::net::getsockname(&socket)?)?;
    Ok((socket, local))
}

/// A connected socket.
pub(crate) struct Descriptor<'a>(pub(super) BorrowedFd<'a>);

impl Descriptor<'_> {
    pub(crate) fn peer_addr(self) -> io::Result<SocketAddr> {
        // `None` means an unnamed socket, which cannot occur with TCP.
        let addr = rustix::net::getpeername(self.0)?.ok_or(io::ErrorKind::NotConnected)?;
        Ok(SocketAddr::try_from(addr)?)
    }

    pub(crate) fn local_addr(self) -> io::Result<SocketAddr> {
        Ok(SocketAddr::try_from(rustix::net::getsockname(self.0)?)?)
    }

    pub(crate) fn unsent_bytes(self) -> io::Result<usize> {
        // SAFETY: the opcode (SIOCOUTQ) writes one int, which matches the getter's type.
        let request = unsafe { rustix::ioctl::Getter::<TIOCOUTQ, c_int>::new() };
        // SAFETY: the ioctl has no side effects, and the descriptor is a TCP socket.
        let count = unsafe { rustix::ioctl::ioctl(self.0, request) }?;
        Ok(usize::try_from(count).unwrap_or(0))
    }

    /// Returns whether the peer has closed its side or the connection is broken. Earlier data may
    /// still be unread.
    pub(crate) fn peer_has_closed(self) -> io::Result<bool> {
        let ended = PollFlags::RDHUP | PollFlags::ERR | PollFlags::HUP;
        let mut requested = [PollFd::from_borrowed_fd(self.0, PollFlags::RDHUP)];
        rustix::event::poll(&mut requested, Some(&Timespec::default()))?;
        let [reported] = requested;
        Ok(reported.revents().intersects(ended))
    }

    /// Receives the bytes that have arrived, without blocking.
    #[inline]
    pub(super) fn try_read(self, buf: &mut [u8]) -> io::Result<Received> {
        // SAFETY: the two slices have the same layout, and `receive` writes only initialized bytes.
        let buf = unsafe { &mut *(std::ptr::from_mut(buf) as *mut [MaybeUninit<u8>]) };
        receive_timestamp::receive(self.0, buf)
    }

    /// Appends up to `bytes_max` of the bytes that have arrived to the spare capacity of `buf`,
    /// without blocking.
    pub(super) fn try_append(self, buf: &mut Vec<u8>, bytes_max: usize) -> io::Result<Received> {
        let spare = &mut buf.spare_capacity_mut()[..bytes_max];
        let received = receive_timestamp::receive(self.0, spare)?;
        // SAFETY: the receive has initialized that many bytes of the spare capacity.
        unsafe { buf.set_len(buf.len() + received.bytes) };
        Ok(received)
    }

    /// Sends as many bytes as fit in the socket buffer, without blocking.
    pub(super) fn send(self, bufs: &[impl Deref<Target = [u8]>]) -> rustix::io::Result<usize> {
        let bufs = bufs.iter().filter(|buf| !buf.is_empty()).take(SLICES_MAX);
        let slices: SmallVec<_, SLICES_ON_STACK> = bufs.map(|buf| IoSlice::new(buf)).collect();
        let flags = SendFlags::NOSIGNAL | SendFlags::DONTWAIT;
        rustix::io::retry_on_intr(|| match &slices[..] {
            [] => Ok(0),
            // `send` is cheaper than `sendmsg` for a single slice.
            [only] => rustix::net::send(self.0, only, flags),
            all => rustix::net::sendmsg(self.0, all, &mut SendAncillaryBuffer::default(), flags),
        })
    }
}
