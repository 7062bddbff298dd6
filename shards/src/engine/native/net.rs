//! TCP sockets on Tailwater's own (*native*) executor. The public socket types forward to these on
//! the `uring` and `epoll` engines.
//!
//! With io_uring, messages of up to 2 KiB are batched through the ring, many per system call
//! ([`in_ring`]). All other data uses non-blocking system calls and readiness polling. A *one-shot*
//! poll completes once, and a *multishot* poll reports events until it is cancelled.
//!
//! A stream remembers whether its last read emptied (*drained*) the socket, and then waits for new
//! data instead of making a system call that would find none. The kernel never holds a caller's
//! buffer, so dropping a future loses no data.
//!
//! Invariants: a receive is submitted only after a read has found no data, so a connection that
//! does not read leaves its bytes in the socket. A send completes before further bytes are sent.

mod in_ring;

use std::cell::{Cell, RefCell};
use std::io;
use std::net::SocketAddr;
use std::ops::Deref;
use std::os::fd::{AsFd, OwnedFd};
use std::rc::Rc;
use std::task::{Context, Poll, ready};

use rustix::io::Errno;
use rustix::net::{Shutdown, SocketFlags, sockopt};

use super::Shard;
use super::op::Op;
use super::operations::{InFlightOp, OpEvent, OpTable, to_io_result};
use crate::engine::EngineHandle;
use crate::engine::receive_timestamp::Received;
use crate::engine::sockets::{self, Descriptor};
use crate::net::SMALL_BYTES_MAX;
use crate::{Instant, context};
pub(super) use in_ring::RingSocket;

const READABLE: u32 = libc::POLLIN as u32;
const WRITABLE: u32 = libc::POLLOUT as u32;
const PEER_CLOSED: u32 = libc::POLLRDHUP as u32;

/// A socket, with the operation table used to wait for it.
#[derive(Clone)]
struct Socket {
    fd: Rc<OwnedFd>,
    operations: Rc<OpTable>,
}

impl Socket {
    /// Starts a one-shot poll for `events`.
    fn wait(&self, events: u32) -> InFlightOp {
        let socket = Rc::clone(&self.fd);
        self.operations.begin(Op::Wait { socket, events })
    }

    /// Starts a multishot poll for `events`.
    fn watch(&self, events: u32) -> InFlightOp {
        let socket = Rc::clone(&self.fd);
        self.operations.begin(Op::Watch { socket, events })
    }

    /// Waits until the socket is ready for `events`. A socket error is reported by the caller's
    /// next system call.
    async fn wait_until_ready(&self, events: u32) -> io::Result<()> {
        let finished = self.wait(events).end().await;
        to_io_result(finished.result).map(drop)
    }
}

/// A wait for the socket to become writable.
///
/// The stream owns the wait, so a later future can continue a wait that a dropped future started.
/// The wait is a multishot poll because io_uring also reports the peer's FIN. A FIN does not mean
/// that the socket is writable, but it would complete every new one-shot poll immediately.
#[derive(Default)]
struct WritableWait {
    operation: RefCell<Option<InFlightOp>>,
}

impl WritableWait {
    /// Starts or continues the wait, and returns `Ready` once the socket is writable or has failed.
    fn poll(&self, socket: &Socket, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut operation = self.operation.borrow_mut();
        let watching = operation.get_or_insert_with(|| socket.watch(WRITABLE));
        let result = loop {
            match ready!(watching.poll_event(cx)) {
                // Only the peer's FIN was reported, so keep waiting.
                OpEvent::Events(events) if events & WRITABLE_OR_ERROR == 0 => {}
                OpEvent::Events(_) => break Ok(()),
                OpEvent::End(finished) => break to_io_result(finished.result).map(drop),
            }
        };
        *operation = None;
        Poll::Ready(result)
    }

    /// Sends at least one byte of `bufs` with a system call, waiting for buffer space as needed.
    fn poll_send(
        &self,
        socket: &Socket,
        cx: &mut Context<'_>,
        bufs: &[impl Deref<Target = [u8]>],
    ) -> Poll<io::Result<usize>> {
        // Finish a wait that an earlier call started.
        if self.operation.borrow().is_some() {
            ready!(self.poll(socket, cx))?;
        }

        loop {
            match Descriptor(socket.fd.as_fd()).send(bufs) {
                Err(Errno::AGAIN) => ready!(self.poll(socket, cx))?,
                sent => return Poll::Ready(Ok(sent?)),
            }
        }
    }
}

/// Events that mean the socket is writable, or has an error that the next write reports.
const WRITABLE_OR_ERROR: i32 = (libc::POLLOUT | libc::POLLHUP | libc::POLLERR) as i32;

/// Events that mean the peer has closed its side, or the connection is broken.
const ENDED: i32 = (libc::POLLRDHUP | libc::POLLHUP | libc::POLLERR) as i32;

/// A stream's receive state.
#[derive(Default)]
struct Arrivals {
    /// The multishot readiness poll, used when receives do not go through io_uring. It may report
    /// data that has already been read.
    watch: Option<InFlightOp>,
    /// Bytes received from the socket that the caller has not read yet.
    received: Vec<u8>,
    /// When the bytes of the last receive had arrived.
    last_arrival: Option<Instant>,
    /// Whether the last receive emptied the socket.
    is_drained: bool,
    /// Whether end of stream has been reported. The multishot poll reports it only once, so later
    /// reads must query the socket directly.
    has_ended: bool,
}

impl Arrivals {
    /// Returns `Ready` when there may be data to read.
    #[inline]
    fn poll(&mut self, stream: &Stream, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        // There is no need to wait if the socket may hold more data, or if received bytes are still
        // unread.
        if !self.is_drained || !self.received.is_empty() {
            return Poll::Ready(Ok(()));
        }
        let Some(in_ring) = &stream.in_ring else {
            return self.poll_watch(&stream.socket, cx);
        };

        // A receive that did not fill its buffer has emptied the socket. After an empty or a full
        // receive, the caller must ask the socket itself.
        self.received = ready!(in_ring.poll_receive(cx))?;
        self.last_arrival = in_ring.arrival();
        self.is_drained = (1..SMALL_BYTES_MAX).contains(&self.received.len());
        Poll::Ready(Ok(()))
    }

    /// Records a system call that had room for `bytes_max` bytes. A short read means that the
    /// socket is now empty.
    fn record_receive(&mut self, received: &Received, bytes_max: usize) {
        self.is_drained = received.bytes < bytes_max && !self.has_ended;
        self.last_arrival = received.arrival;
    }

    /// Waits for the multishot poll to report data or the end of the stream.
    #[inline(never)]
    fn poll_watch(&mut self, socket: &Socket, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let watch = self
            .watch
            .get_or_insert_with(|| socket.watch(READABLE | PEER_CLOSED));
        match ready!(watch.poll_event(cx)) {
            OpEvent::Events(events) => self.has_ended = events & ENDED != 0,
            OpEvent::End(finished) => {
                self.watch = None;
                to_io_result(finished.result)?;
            }
        }
        self.is_drained = false;
        Poll::Ready(Ok(()))
    }
}

pub(crate) struct Listener {
    socket: Socket,
    local: SocketAddr,
}

impl Listener {
    pub(crate) fn bind(shard: &Shard, addr: SocketAddr) -> io::Result<Listener> {
        let (fd, local) = sockets::listen(addr, SocketFlags::NONBLOCK)?;
        let operations = Rc::clone(&shard.inner.operations);
        let fd = Rc::new(fd);
        Ok(Listener {
            socket: Socket { fd, operations },
            local,
        })
    }

    pub(crate) fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.local)
    }

    pub(crate) async fn accept(&self) -> io::Result<Accepted> {
        loop {
            match rustix::net::accept_with(&self.socket.fd, SocketFlags::CLOEXEC) {
                Ok(socket) => {
                    let received = Vec::new();
                    return Ok(Accepted { socket, received });
                }
                Err(Errno::INTR) => {}
                Err(Errno::AGAIN) => self.socket.wait_until_ready(READABLE).await?,
                Err(errno) => return Err(errno.into()),
            }
        }
    }
}

pub(crate) struct Accepted {
    socket: OwnedFd,
    /// The bytes that a detached stream had received, and that were not read from it.
    received: Vec<u8>,
}

impl Accepted {
    pub(crate) fn peer_addr(&self) -> io::Result<SocketAddr> {
        Descriptor(self.socket.as_fd()).peer_addr()
    }

    pub(crate) fn try_read(&self, buf: &mut [u8]) -> io::Result<usize> {
        assert!(self.received.is_empty(), "the socket was not detached");
        Ok(Descriptor(self.socket.as_fd()).try_read(buf)?.bytes)
    }

    pub(crate) fn into_stream(self) -> io::Result<Stream> {
        let operations = context::with(|context| match &context.engine {
            EngineHandle::Native(shard) => Rc::clone(&shard.inner.operations),
            _ => unreachable!("the shards of a process have one engine"),
        });
        let fd = Rc::new(self.socket);
        let stream = Stream::new(Socket { fd, operations })?;
        stream.arrivals.borrow_mut().received = self.received;
        Ok(stream)
    }
}

pub(crate) struct Stream {
    socket: Socket,
    arrivals: RefCell<Arrivals>,
    writes: WritableWait,
    /// The state for sends and receives through io_uring, if the backend supports them.
    in_ring: Option<Rc<RingSocket>>,
    /// Whether the last write was large, so that the socket buffer may be full.
    last_write_was_large: Cell<bool>,
    /// Whether the connection continues on another descriptor.
    is_detached: Cell<bool>,
}

impl Stream {
    fn new(socket: Socket) -> io::Result<Stream> {
        sockopt::set_tcp_nodelay(&socket.fd, true)?;
        Ok(Stream {
            in_ring: RingSocket::of(&socket),
            socket,
            arrivals: RefCell::default(),
            writes: WritableWait::default(),
            last_write_was_large: Cell::new(false),
            is_detached: Cell::new(false),
        })
    }

    pub(crate) async fn connect(shard: &Shard, addr: SocketAddr) -> io::Result<Stream> {
        let fd = Rc::new(sockets::tcp(addr, SocketFlags::NONBLOCK)?);
        let operations = Rc::clone(&shard.inner.operations);
        match rustix::net::connect(&fd, &addr) {
            // An interrupted connect continues in the background.
            Ok(()) | Err(Errno::INPROGRESS | Errno::INTR) => {}
            Err(errno) => return Err(errno.into()),
        }

        let socket = Socket { fd, operations };

        // The socket becomes writable when the connection attempt has ended, whether or not it
        // succeeded.
        socket.wait_until_ready(WRITABLE).await?;
        sockopt::socket_error(&socket.fd)??;
        Stream::new(socket)
    }

    pub(crate) fn poll_received(&self, cx: &mut Context<'_>) -> Poll<io::Result<Option<Vec<u8>>>> {
        let mut arrivals = self.arrivals.borrow_mut();
        ready!(arrivals.poll(self, cx))?;

        // Hand over the received bytes only if they are all that has arrived.
        if !arrivals.is_drained {
            return Poll::Ready(Ok(None));
        }
        Poll::Ready(Ok(Some(std::mem::take(&mut arrivals.received))))
    }

    pub(crate) fn poll_read(
        &self,
        cx: &mut Context<'_>,
        buf: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        if buf.is_empty() {
            return Poll::Ready(Ok(0));
        }

        let arrivals = &mut *self.arrivals.borrow_mut();
        loop {
            ready!(arrivals.poll(self, cx))?;

            // First return the bytes that io_uring has already received.
            let taken = arrivals.received.len().min(buf.len());
            let (front, rest) = buf.split_at_mut(taken);
            front.copy_from_slice(&arrivals.received[..taken]);
            arrivals.received = arrivals.received[taken..].to_vec();
            if rest.is_empty() || arrivals.is_drained {
                return Poll::Ready(Ok(taken));
            }

            // Fill the rest of `buf` from the socket.
            match self.descriptor().try_read(rest) {
                Ok(received) => {
                    arrivals.record_receive(&received, rest.len());
                    return Poll::Ready(Ok(taken + received.bytes));
                }
                // Return the data first. The next read reports the error or end of stream.
                Err(_) if taken > 0 => return Poll::Ready(Ok(taken)),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    arrivals.is_drained = true;
                }
                Err(error) => return Poll::Ready(Err(error)),
            }
        }
    }

    pub(crate) fn poll_append(
        &self,
        cx: &mut Context<'_>,
        buf: &mut Vec<u8>,
        bytes_max: usize,
    ) -> Poll<io::Result<usize>> {
        let arrivals = &mut *self.arrivals.borrow_mut();
        loop {
            ready!(arrivals.poll(self, cx))?;

            // First return the bytes that io_uring has already received.
            if !arrivals.received.is_empty() {
                let taken = arrivals.received.len().min(bytes_max);
                buf.extend_from_slice(&arrivals.received[..taken]);
                arrivals.received = arrivals.received[taken..].to_vec();
                return Poll::Ready(Ok(taken));
            }

            match self.descriptor().try_append(buf, bytes_max) {
                Ok(received) => {
                    arrivals.record_receive(&received, bytes_max);
                    return Poll::Ready(Ok(received.bytes));
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    arrivals.is_drained = true;
                }
                Err(error) => return Poll::Ready(Err(error)),
            }
        }
    }

    pub(crate) fn last_arrival(&self) -> Option<Instant> {
        self.arrivals.borrow().last_arrival
    }

    pub(crate) fn poll_flush(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &self.in_ring {
            Some(in_ring) => in_ring.poll_flush(cx),
            None => Poll::Ready(Ok(())),
        }
    }

    pub(crate) fn poll_write_vectored(
        &self,
        cx: &mut Context<'_>,
        bufs: &[impl Deref<Target = [u8]>],
    ) -> Poll<io::Result<usize>> {
        if let Some(in_ring) = &self.in_ring {
            ready!(in_ring.poll_flush(cx))?;

            // Queue a small write in the ring, unless the socket buffer may be full: after a large
            // write, or while a write waits for space.
            let count = bufs.iter().map(|buf| buf.len()).sum();
            let may_be_full = self.last_write_was_large.replace(count > SMALL_BYTES_MAX)
                || self.writes.operation.borrow().is_some();
            if !may_be_full && (1..=SMALL_BYTES_MAX).contains(&count) {
                in_ring.send(bufs, count);
                return Poll::Ready(Ok(count));
            }
        }

        self.writes.poll_send(&self.socket, cx, bufs)
    }

    pub(crate) fn descriptor(&self) -> Descriptor<'_> {
        Descriptor(self.socket.fd.as_fd())
    }

    /// Returns a duplicate of the descriptor, because a cancelled poll holds the original until it
    /// completes.
    pub(crate) fn detach(&self) -> io::Result<Accepted> {
        let in_ring = self.in_ring.as_ref();
        if in_ring.is_some_and(|in_ring| !in_ring.is_idle()) {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        let socket = self.socket.fd.try_clone()?;

        // Cancel the polls, so that the connection does not wake this shard any more.
        let Arrivals {
            watch, received, ..
        } = self.arrivals.take();
        drop(watch);
        drop(self.writes.operation.take());
        self.socket.operations.kernel().deregister(&self.socket.fd);

        self.is_detached.set(true);
        Ok(Accepted { socket, received })
    }

    pub(crate) fn shutdown(&self) -> io::Result<()> {
        // Submit a queued send first, because it would fail after the shutdown.
        if let Some(in_ring) = &self.in_ring {
            in_ring.submit_now();
        }
        Ok(rustix::net::shutdown(&self.socket.fd, Shutdown::Both)?)
    }
}

impl Drop for Stream {
    fn drop(&mut self) {
        // An in-flight operation keeps the socket alive after the stream is dropped. Shut it down
        // so that the peer does not have to wait. This fails if the peer closed first.
        if !self.is_detached.get() {
            drop(self.shutdown());
        }
    }
}
