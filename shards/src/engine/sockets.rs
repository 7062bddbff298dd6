//! The TCP socket system calls that the real engines (I/O backends) share: creating and listening,
//! queries, and non-blocking sends and receives. Waiting for a socket is left to each engine.

use std::ffi::c_int;
use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::ops::Deref;
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd};
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec};
use rustix::net::{
    AddressFamily, SendAncillaryBuffer, SendFlags, SocketFlags, SocketType, ipproto, sockopt,
};
use smallvec::SmallVec;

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

    pub(crate) fn since_last_receive(self) -> io::Result<Duration> {
        // SAFETY: `tcp_info` consists of integers.
        let mut info: libc::tcp_info = unsafe { std::mem::zeroed() };
        let mut len = size_of_val(&info) as libc::socklen_t;
        let fd = self.0.as_raw_fd();
        let value = (&raw mut info).cast();
        // SAFETY: the call writes at most `len` bytes to `info`.
        let status =
            unsafe { libc::getsockopt(fd, libc::IPPROTO_TCP, libc::TCP_INFO, value, &raw mut len) };
        if status != 0 {
            return Err(io::Error::last_os_error());
        }
        Ok(Duration::from_millis(info.tcpi_last_data_recv.into()))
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
    pub(crate) fn try_read(self, buf: &mut [u8]) -> io::Result<usize> {
        let flags = rustix::net::RecvFlags::DONTWAIT;
        let (count, _) = rustix::io::retry_on_intr(|| rustix::net::recv(self.0, &mut *buf, flags))?;
        Ok(count)
    }

    /// Appends up to `bytes_max` of the bytes that have arrived to the spare capacity of `buf`,
    /// without blocking.
    pub(crate) fn try_append(self, buf: &mut Vec<u8>, bytes_max: usize) -> io::Result<usize> {
        let spare = &mut buf.spare_capacity_mut()[..bytes_max];
        let count = rustix::io::retry_on_intr(|| {
            let flags = rustix::net::RecvFlags::DONTWAIT;
            let ((filled, _), _) = rustix::net::recv(self.0, &mut *spare, flags)?;
            Ok(filled.len())
        })?;
        // SAFETY: `recv` has initialized the first `count` bytes of the spare capacity.
        unsafe { buf.set_len(buf.len() + count) };
        Ok(count)
    }

    /// Sends as many bytes as fit in the socket buffer, without blocking.
    pub(super) fn send(self, bufs: &[impl Deref<Target = [u8]>]) -> rustix::io::Result<usize> {
        let bufs = bufs.iter().filter(|buf| !buf.is_empty()).take(SLICES_MAX);
        let slices: SmallVec<[_; SLICES_ON_STACK]> = bufs.map(|buf| IoSlice::new(buf)).collect();
        let flags = SendFlags::NOSIGNAL | SendFlags::DONTWAIT;
        rustix::io::retry_on_intr(|| match &slices[..] {
            [] => Ok(0),
            // `send` is cheaper than `sendmsg` for a single slice.
            [only] => rustix::net::send(self.0, only, flags),
            all => rustix::net::sendmsg(self.0, all, &mut SendAncillaryBuffer::default(), flags),
        })
    }
}
