//! TCP sockets. What is there is taken, and what there is room for is sent, by a system call that
//! does not wait; the kernel is asked to say when there is something, or room, again.
//!
//! So nothing of a caller's is ever in the kernel's hands, and whatever is dropped loses nothing: a
//! connection that comes while an accept is given up stays in the listener's backlog.

use std::cell::{Cell, RefCell};
use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd, OwnedFd};
use std::rc::Rc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use rustix::io::Errno;
use rustix::net::{RecvFlags, Shutdown, SocketFlags, sockopt};

use super::Shard;
use super::operations::{Operation, Operations, Told, answer};
use super::work::Work;
use crate::context;
use crate::engine::EngineHandle;
use crate::engine::sockets::{self, Descriptor};

const READABLE: u32 = libc::POLLIN as u32;
const WRITABLE: u32 = libc::POLLOUT as u32;
const LAST_BYTE: u32 = libc::POLLRDHUP as u32;

/// A socket, and what is asked of the kernel about it.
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

    fn is_on(&self) -> bool {
        self.operation.borrow().is_some()
    }
}

/// There is room, or an error that the next write tells.
const HAS_ROOM: i32 = (libc::POLLOUT | libc::POLLHUP | libc::POLLERR) as i32;

/// The peer has sent its last byte, or the connection is gone.
const ENDED: i32 = (libc::POLLRDHUP | libc::POLLHUP | libc::POLLERR) as i32;

/// What says that a stream has something to read: asked for once, it says so each time that something
/// comes. What had been read by then is told all the same, and a read finds nothing.
#[derive(Default)]
struct Arrivals {
    operation: RefCell<Option<Operation>>,
    /// It has told that nothing more comes, maybe together with the last bytes: it says so once, so
    /// the socket has to be asked from then on.
    has_ended: Cell<bool>,
}

impl Arrivals {
    /// Ready when something may have come since the last time.
    fn poll(&self, socket: &Socket, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut operation = self.operation.borrow_mut();
        let watching = operation.get_or_insert_with(|| socket.watch(READABLE | LAST_BYTE));
        match ready!(watching.poll_told(cx)) {
            Told::Events(events) => self.has_ended.set(events & ENDED != 0),
            Told::End(result, _work) => {
                *operation = None;
                answer(result)?;
            }
        }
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
        Stream::new(self.socket, operations)
    }
}

pub(crate) struct Stream {
    socket: Socket,
    arrivals: Arrivals,
    writes: Wait,
    /// The last read took all there was: the next waits until more is told.
    is_drained: Cell<bool>,
}

impl Stream {
    fn new(socket: OwnedFd, operations: Rc<Operations>) -> io::Result<Stream> {
        sockopt::set_tcp_nodelay(&socket, true)?;
        let fd = Rc::new(socket);
        Ok(Stream {
            socket: Socket { fd, operations },
            arrivals: Arrivals::default(),
            writes: Wait::default(),
            is_drained: Cell::new(false),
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
        sockopt::set_tcp_nodelay(&socket.fd, true)?;
        Ok(Stream {
            socket,
            arrivals: Arrivals::default(),
            writes: Wait::default(),
            is_drained: Cell::new(false),
        })
    }

    pub(crate) fn poll_read(
        &self,
        cx: &mut Context<'_>,
        buf: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        if buf.is_empty() {
            return Poll::Ready(Ok(0));
        }
        loop {
            if self.is_drained.get() {
                ready!(self.arrivals.poll(&self.socket, cx))?;
                self.is_drained.set(false);
            }
            match rustix::net::recv(&self.socket.fd, &mut *buf, RecvFlags::DONTWAIT) {
                Ok((count, _)) => {
                    let may_end = self.arrivals.has_ended.get();
                    self.is_drained.set(count < buf.len() && !may_end);
                    return Poll::Ready(Ok(count));
                }
                Err(Errno::INTR) => {}
                Err(Errno::AGAIN) => self.is_drained.set(true),
                Err(errno) => return Poll::Ready(Err(errno.into())),
            }
        }
    }

    pub(crate) fn poll_write_vectored(
        &self,
        cx: &mut Context<'_>,
        bufs: &[Bytes],
    ) -> Poll<io::Result<usize>> {
        loop {
            if self.writes.is_on() {
                ready!(self.writes.poll(&self.socket, cx))?;
            }
            match self.descriptor().send(bufs) {
                Err(Errno::AGAIN) => ready!(self.writes.poll(&self.socket, cx))?,
                sent => return Poll::Ready(Ok(sent?)),
            }
        }
    }

    pub(crate) fn descriptor(&self) -> Descriptor<'_> {
        Descriptor(self.socket.fd.as_fd())
    }

    pub(crate) fn shutdown(&self) -> io::Result<()> {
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
