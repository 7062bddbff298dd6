//! TCP sockets. With a ring, small messages go through it, many in one enter. All other bytes move by system
//! calls that do not wait, and the kernel is asked to say when there are some, or room, again.
//!
//! The kernel never holds a caller's memory, so a future that is dropped loses nothing.
//!
//! Invariants: a receive begins only when a read has found nothing, so a connection that does not read leaves its
//! bytes in the socket; a send has ended before further bytes are sent.

mod in_ring;

use std::cell::{Cell, RefCell};
use std::io;
use std::net::SocketAddr;
use std::ops::Deref;
use std::os::fd::{AsFd, OwnedFd};
use std::rc::Rc;
use std::task::{Context, Poll, ready};

use rustix::io::Errno;
use rustix::net::{RecvFlags, Shutdown, SocketFlags, sockopt};

use super::Shard;
use super::operations::{Operation, Operations, Told, answer};
use super::work::Work;
use crate::context;
use crate::engine::EngineHandle;
use crate::engine::sockets::{self, Descriptor};
use crate::net::SMALL_BYTES_MAX;
pub(super) use in_ring::InRing;

const READABLE: u32 = libc::POLLIN as u32;
const WRITABLE: u32 = libc::POLLOUT as u32;
const LAST_BYTE: u32 = libc::POLLRDHUP as u32;

/// A socket, and what is asked of the kernel about it.
#[derive(Clone)]
struct Socket {
    fd: Rc<OwnedFd>,
    operations: Rc<Operations>,
}

impl Socket {
    fn wait(&self, events: u32) -> Operation {
        let socket = Rc::clone(&self.fd);
        self.operations.begin(Work::Wait { socket, events })
    }

    fn watch(&self, events: u32) -> Operation {
        let socket = Rc::clone(&self.fd);
        self.operations.begin(Work::Watch { socket, events })
    }

    /// Ready when it may be tried again; an error of the socket is told by the call that follows.
    async fn until(&self, events: u32) -> io::Result<()> {
        let (result, _work) = self.wait(events).end().await;
        answer(result).map(drop)
    }
}

/// The wait for room to write. It belongs to the stream, not to the future that began
/// it: the next one goes on with it. A watch, since a ring also tells that the peer has sent its last
/// byte, again and again if it were asked anew: that is no room.
#[derive(Default)]
struct Wait {
    operation: RefCell<Option<Operation>>,
}

impl Wait {
    fn poll(&self, socket: &Socket, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut operation = self.operation.borrow_mut();
        let watching = operation.get_or_insert_with(|| socket.watch(WRITABLE));
        let result = loop {
            match ready!(watching.poll_told(cx)) {
                Told::Events(events) if events & HAS_ROOM == 0 => {}
                Told::Events(_) => break Ok(()),
                Told::End(result, _work) => break answer(result).map(drop),
            }
        };
        *operation = None;
        Poll::Ready(result)
    }

    fn poll_send(
        &self,
        socket: &Socket,
        cx: &mut Context<'_>,
        bufs: &[impl Deref<Target = [u8]>],
    ) -> Poll<io::Result<usize>> {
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

/// There is room, or an error that the next write tells.
const HAS_ROOM: i32 = (libc::POLLOUT | libc::POLLHUP | libc::POLLERR) as i32;

/// The peer has sent its last byte, or the connection is gone.
const ENDED: i32 = (libc::POLLRDHUP | libc::POLLHUP | libc::POLLERR) as i32;

/// What a stream knows of the bytes that have come.
#[derive(Default)]
struct Arrivals {
    /// Without a ring. It may tell of bytes that have been read already.
    watch: Option<Operation>,
    /// Taken from the socket, and not read yet.
    received: Vec<u8>,
    /// The socket had no more when it was asked last.
    is_drained: bool,
    /// A watch tells only once that nothing more comes: the socket has to be asked from then on.
    has_ended: bool,
}

impl Arrivals {
    /// Ready when there may be something to read.
    #[inline]
    fn poll(&mut self, stream: &Stream, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if !self.is_drained || !self.received.is_empty() {
            return Poll::Ready(Ok(()));
        }
        let Some(in_ring) = &stream.in_ring else {
            return self.poll_watch(&stream.socket, cx);
        };
        self.received = ready!(in_ring.poll_receive(cx))?;
        self.is_drained = (1..SMALL_BYTES_MAX).contains(&self.received.len());
        Poll::Ready(Ok(()))
    }

    #[inline(never)]
    fn poll_watch(&mut self, socket: &Socket, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let watch = self
            .watch
            .get_or_insert_with(|| socket.watch(READABLE | LAST_BYTE));
        match ready!(watch.poll_told(cx)) {
            Told::Events(events) => self.has_ended = events & ENDED != 0,
            Told::End(result, _work) => {
                self.watch = None;
                answer(result)?;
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
                Ok(socket) => return Ok(Accepted { socket }),
                Err(Errno::INTR) => {}
                Err(Errno::AGAIN) => self.socket.until(READABLE).await?,
                Err(errno) => return Err(errno.into()),
            }
        }
    }
}

pub(crate) struct Accepted {
    socket: OwnedFd,
}

impl Accepted {
    pub(crate) fn peer_addr(&self) -> io::Result<SocketAddr> {
        Descriptor(self.socket.as_fd()).peer_addr()
    }

    pub(crate) fn into_stream(self) -> io::Result<Stream> {
        let operations = context::with(|context| match &context.engine {
            EngineHandle::Native(shard) => Rc::clone(&shard.inner.operations),
            _ => unreachable!("the shards of a process have one engine"),
        });
        let fd = Rc::new(self.socket);
        Stream::new(Socket { fd, operations })
    }
}

pub(crate) struct Stream {
    socket: Socket,
    arrivals: RefCell<Arrivals>,
    writes: Wait,
    in_ring: Option<Rc<InRing>>,
    /// The last write was large: the socket may well be full.
    was_large: Cell<bool>,
}

impl Stream {
    fn new(socket: Socket) -> io::Result<Stream> {
        sockopt::set_tcp_nodelay(&socket.fd, true)?;
        Ok(Stream {
            in_ring: InRing::of(&socket),
            socket,
            arrivals: RefCell::default(),
            writes: Wait::default(),
            was_large: Cell::new(false),
        })
    }

    pub(crate) async fn connect(shard: &Shard, addr: SocketAddr) -> io::Result<Stream> {
        let fd = Rc::new(sockets::tcp(addr, SocketFlags::NONBLOCK)?);
        let operations = Rc::clone(&shard.inner.operations);
        match rustix::net::connect(&fd, &addr) {
            // Interrupted, it goes on all the same.
            Ok(()) | Err(Errno::INPROGRESS | Errno::INTR) => {}
            Err(errno) => return Err(errno.into()),
        }
        let socket = Socket { fd, operations };
        socket.until(WRITABLE).await?;
        sockopt::socket_error(&socket.fd)??;
        Stream::new(socket)
    }

    pub(crate) fn poll_received(&self, cx: &mut Context<'_>) -> Poll<io::Result<Option<Vec<u8>>>> {
        let mut arrivals = self.arrivals.borrow_mut();
        ready!(arrivals.poll(self, cx))?;
        Poll::Ready(Ok(arrivals
            .is_drained
            .then(|| std::mem::take(&mut arrivals.received))))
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
            let taken = arrivals.received.len().min(buf.len());
            let (front, rest) = buf.split_at_mut(taken);
            front.copy_from_slice(&arrivals.received[..taken]);
            arrivals.received = arrivals.received[taken..].to_vec();
            if rest.is_empty() || arrivals.is_drained {
                return Poll::Ready(Ok(taken));
            }
            match rustix::net::recv(&self.socket.fd, &mut *rest, RecvFlags::DONTWAIT) {
                Ok((count, _)) => {
                    arrivals.is_drained = count < rest.len() && !arrivals.has_ended;
                    return Poll::Ready(Ok(taken + count));
                }
                // A broken connection says so again, or reads as ended.
                Err(_) if taken > 0 => return Poll::Ready(Ok(taken)),
                Err(Errno::INTR) => {}
                Err(Errno::AGAIN) => arrivals.is_drained = true,
                Err(errno) => return Poll::Ready(Err(errno.into())),
            }
        }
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
            let count = bufs.iter().map(|buf| buf.len()).sum();
            let may_be_full = self.was_large.replace(count > SMALL_BYTES_MAX)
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

    pub(crate) fn shutdown(&self) -> io::Result<()> {
        if let Some(in_ring) = &self.in_ring {
            in_ring.hurry();
        }
        Ok(rustix::net::shutdown(&self.socket.fd, Shutdown::Both)?)
    }
}

impl Drop for Stream {
    fn drop(&mut self) {
        // An operation still holds the socket when this is gone; the peer need
        // not wait for it. Fails when the peer was first.
        drop(self.shutdown());
    }
}
