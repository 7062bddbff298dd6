//! TCP sockets on glommio.
//!
//! Readiness waits use glommio. Reads and writes call `recvmsg` and `sendmsg` on the descriptor,
//! because glommio has neither receive timestamps nor vectored writes. A [`Listener`] has an
//! *acceptor* task, which accepts connections and queues them for callers of `accept`.
//!
//! Every call into glommio that may queue an io_uring request is reported to the *parker*
//! (`note_request`, `noting_requests`). The parker puts an idle shard to sleep, and must not do so
//! while requests are unsubmitted.
//!
//! Invariant: the `RefCell` around the stream is borrowed only within one poll, so a read and a
//! write may be in progress at once (glommio keeps separate state for each).

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::io;
use std::net::SocketAddr;
use std::ops::Deref;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, IntoRawFd, OwnedFd};
use std::pin::Pin;
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Wake, Waker, ready};
use std::time::Duration;

use futures_util::io::{AsyncRead, AsyncWrite};
use glommio::net::{TcpListener, TcpStream};
use rustix::io::Errno;
use rustix::net::{Shutdown, SocketFlags, sockopt};

use super::{Shard, TaskHandle, parker, to_io_error};
use crate::engine::receive_timestamp::Received;
use crate::engine::sockets::{self, Descriptor};
use crate::sync::Notify;
use crate::task::{CatchPanic, TaskPanicked};
use crate::time::{Instant, Sleep};

/// The maximum bytes passed to the glommio write that waits for buffer space. Small, because that
/// write is not vectored.
const WAITING_PIECE_BYTES: usize = 4096;

/// The interval at which a write retries while the socket is full and the peer has closed its side.
const HALF_CLOSED_RETRY_INTERVAL: Duration = Duration::from_millis(25);

/// The maximum number of accepted sockets queued for `accept`. Further connections wait in the
/// kernel's backlog.
const ACCEPTED_MAX: usize = 16;

pub(crate) struct Listener {
    local: SocketAddr,
    accepted: Rc<AcceptedQueue>,
    /// A second descriptor of the listening socket, used to shut it down on drop. The acceptor task
    /// owns the first.
    socket: OwnedFd,
    /// The task that accepts connections while the listener exists.
    _acceptor: TaskHandle<Result<(), TaskPanicked>>,
}

/// The queue between the acceptor task and callers of `accept`. A cancelled io_uring accept may
/// still succeed and leak its socket, so accepts are never cancelled before the listener is
/// dropped.
#[derive(Default)]
struct AcceptedQueue {
    queue: RefCell<VecDeque<io::Result<Accepted>>>,
    /// Notified when the acceptor task adds an entry.
    filled: Notify,
    /// Notified when a caller of `accept` takes an entry.
    emptied: Notify,
}

impl Listener {
    pub(crate) fn bind(addr: SocketAddr) -> io::Result<Listener> {
        // glommio's own bind is not used, because it sets SO_REUSEPORT.
        let (socket, local) = sockets::listen(addr, SocketFlags::empty())?;

        let duplicate = socket.try_clone()?;
        // SAFETY: the descriptor is a listening TCP socket, and its ownership is transferred here.
        let listener = unsafe { TcpListener::from_raw_fd(duplicate.into_raw_fd()) };

        let accepted = Rc::new(AcceptedQueue::default());
        let acceptor = accept_all(Rc::new(listener), Rc::clone(&accepted));
        Ok(Listener {
            local,
            accepted,
            socket,
            _acceptor: Shard::current().spawn("accept", CatchPanic::new("accept", acceptor)),
        })
    }

    pub(crate) fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.local)
    }

    pub(crate) async fn accept(&self) -> io::Result<Accepted> {
        loop {
            let filled = self.accepted.filled.notified();
            let next = self.accepted.queue.borrow_mut().pop_front();
            if let Some(next) = next {
                self.accepted.emptied.notify_one();
                return next;
            }
            filled.await;
        }
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        // This makes a pending accept fail.
        let _closed = rustix::net::shutdown(&self.socket, Shutdown::Both);
    }
}

/// Accepts connections in a loop. Errors are queued like sockets.
async fn accept_all(listener: Rc<TcpListener>, accepted: Rc<AcceptedQueue>) {
    let shard = Shard::current();
    loop {
        while accepted.queue.borrow().len() >= ACCEPTED_MAX {
            accepted.emptied.notified().await;
        }

        let accept = accept_one(Rc::clone(&listener));
        // An embedded shard runs inside another program, whose process outlives the shard. So even
        // the last accept must close its socket: run it to completion, like a file operation.
        let next = if shard.inner.is_embedded {
            shard.file_operation(accept).await
        } else {
            parker::noting_requests(accept).await
        };

        let failed = next.is_err();
        accepted.queue.borrow_mut().push_back(next);
        accepted.filled.notify_one();
        // After an error, pause until the queue is empty. A persistent error, such as EMFILE, is
        // then reported only once per call of `accept`.
        while failed && !accepted.queue.borrow().is_empty() {
            accepted.emptied.notified().await;
        }
    }
}

/// Accepts a connection, and returns a duplicate of its descriptor that belongs to no executor.
async fn accept_one(listener: Rc<TcpListener>) -> io::Result<Accepted> {
    let accepted = listener.shared_accept().await.map_err(to_io_error)?;
    // glommio's accepted socket neither closes on drop nor exposes its descriptor until it is bound
    // to an executor.
    let bound = accepted.bind_to_executor();
    // SAFETY: `bound` holds the descriptor open until the end of this function.
    let fd = unsafe { BorrowedFd::borrow_raw(bound.as_raw_fd()) };
    let socket = rustix::io::fcntl_dupfd_cloexec(fd, 0)?;
    Ok(Accepted { socket })
}

pub(crate) struct Accepted {
    socket: OwnedFd,
}

impl Accepted {
    pub(crate) fn peer_addr(&self) -> io::Result<SocketAddr> {
        Descriptor(self.socket.as_fd()).peer_addr()
    }

    pub(crate) fn try_read(&self, buf: &mut [u8]) -> io::Result<usize> {
        Ok(Descriptor(self.socket.as_fd()).try_read(buf)?.bytes)
    }

    pub(crate) fn into_stream(self) -> io::Result<Stream> {
        sockopt::set_tcp_nodelay(&self.socket, true)?;
        // SAFETY: the descriptor is a connected TCP socket, and its ownership is transferred here.
        let stream = unsafe { TcpStream::from_raw_fd(self.socket.into_raw_fd()) };
        Ok(Stream::new(stream))
    }
}

/// The waker that glommio gets for a read. It tells a wakeup for data from the task's other
/// wakeups, so that a reader makes no system call in vain.
struct ReadWaker {
    /// Whether the socket may have data.
    is_readable: AtomicBool,
    /// The waker of the reading task. Only the shard's thread locks it.
    task: Mutex<Waker>,
}

impl ReadWaker {
    fn task(&self) -> MutexGuard<'_, Waker> {
        self.task.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Wake for ReadWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        self.is_readable.store(true, Ordering::Relaxed);
        self.task().wake_by_ref();
    }
}

pub(crate) struct Stream {
    stream: RefCell<TcpStream>,
    reader: Arc<ReadWaker>,
    /// `reader` as a waker.
    reader_waker: Waker,
    /// When the last bytes that were read had arrived.
    last_arrival: Cell<Option<Instant>>,
    /// The timer of a write that waits for a half-closed peer.
    retry_timer: RefCell<Option<Sleep>>,
    /// Whether the connection continues on another descriptor.
    is_detached: Cell<bool>,
}

impl Stream {
    fn new(stream: TcpStream) -> Stream {
        // glommio may start to wait for data at once.
        parker::note_request();
        let reader = Arc::new(ReadWaker {
            is_readable: AtomicBool::new(true),
            task: Mutex::new(Waker::noop().clone()),
        });
        Stream {
            stream: RefCell::new(stream),
            reader_waker: Waker::from(Arc::clone(&reader)),
            reader,
            last_arrival: Cell::new(None),
            retry_timer: RefCell::new(None),
            is_detached: Cell::new(false),
        }
    }

    pub(crate) async fn connect(addr: SocketAddr) -> io::Result<Stream> {
        let connecting = parker::noting_requests(TcpStream::connect(addr));
        let stream = Stream::new(connecting.await.map_err(to_io_error)?);
        sockopt::set_tcp_nodelay(stream.descriptor().0, true)?;
        Ok(stream)
    }

    pub(crate) fn descriptor(&self) -> Descriptor<'_> {
        // SAFETY: the stream holds the descriptor open for as long as `self` is borrowed.
        Descriptor(unsafe { BorrowedFd::borrow_raw(self.stream.borrow().as_raw_fd()) })
    }

    pub(crate) fn poll_read(
        &self,
        cx: &mut Context<'_>,
        buf: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        if buf.is_empty() {
            return Poll::Ready(Ok(0));
        }
        self.poll_receive(cx, buf.len(), |socket| socket.try_read(buf))
    }

    pub(crate) fn poll_append(
        &self,
        cx: &mut Context<'_>,
        buf: &mut Vec<u8>,
        bytes_max: usize,
    ) -> Poll<io::Result<usize>> {
        self.poll_receive(cx, bytes_max, |socket| socket.try_append(buf, bytes_max))
    }

    /// Waits for data, and then calls `receive`, which takes up to `bytes_max` bytes.
    #[inline]
    fn poll_receive(
        &self,
        cx: &Context<'_>,
        bytes_max: usize,
        mut receive: impl FnMut(Descriptor<'_>) -> io::Result<Received>,
    ) -> Poll<io::Result<usize>> {
        let is_readable = &self.reader.is_readable;
        loop {
            if !is_readable.load(Ordering::Relaxed) {
                ready!(self.poll_readable(cx))?;
            }

            match receive(self.descriptor()) {
                Ok(received) => {
                    // A short read has emptied the socket.
                    is_readable.store(received.bytes == bytes_max, Ordering::Relaxed);
                    self.last_arrival.set(received.arrival);
                    return Poll::Ready(Ok(received.bytes));
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    is_readable.store(false, Ordering::Relaxed);
                }
                Err(error) => return Poll::Ready(Err(error)),
            }
        }
    }

    /// Returns `Ready` once the socket has data or has ended.
    ///
    /// glommio waits for a socket only as part of a read. A read of no bytes waits like any other,
    /// and leaves the data in the socket.
    fn poll_readable(&self, cx: &Context<'_>) -> Poll<io::Result<()>> {
        self.reader.task().clone_from(cx.waker());
        parker::note_request();

        let mut stream = self.stream.borrow_mut();
        let mut reader_cx = Context::from_waker(&self.reader_waker);
        let read = Pin::new(&mut *stream).poll_read(&mut reader_cx, &mut []);
        read.map_ok(drop)
    }

    pub(crate) fn last_arrival(&self) -> Option<Instant> {
        self.last_arrival.get()
    }

    pub(crate) fn poll_write_vectored(
        &self,
        cx: &mut Context<'_>,
        bufs: &[impl Deref<Target = [u8]>],
    ) -> Poll<io::Result<usize>> {
        // Try to send directly. glommio is needed only to wait while the socket buffer is full.
        let sent = self.descriptor().send(bufs);
        if sent != Err(Errno::AGAIN) {
            return Poll::Ready(Ok(sent?));
        }
        let Some(piece) = bufs.iter().find(|buf| !buf.is_empty()) else {
            return Poll::Ready(Ok(0));
        };

        // Retry on a timer if the peer has closed its side. glommio mistakes the peer's FIN for
        // writability, so waiting through glommio would keep the shard busy.
        if self.descriptor().peer_has_closed()? {
            let mut timer = crate::time::sleep_until(crate::now() + HALF_CLOSED_RETRY_INTERVAL);
            if Pin::new(&mut timer).poll(cx).is_ready() {
                cx.waker().wake_by_ref();
            }
            self.retry_timer.replace(Some(timer));
            return Poll::Pending;
        }

        // Let glommio wait for buffer space. A pending write sends nothing until it is polled
        // again, so the next call may pass different buffers.
        let piece = &piece[..piece.len().min(WAITING_PIECE_BYTES)];
        parker::note_request();
        Pin::new(&mut *self.stream.borrow_mut()).poll_write(cx, piece)
    }

    /// Returns a duplicate of the descriptor, because glommio does not give its own up. glommio
    /// only waits for readiness, so it holds none of the connection's bytes.
    pub(crate) fn detach(&self) -> io::Result<Accepted> {
        let socket = self.descriptor().0.try_clone_to_owned()?;
        self.is_detached.set(true);
        Ok(Accepted { socket })
    }

    pub(crate) fn shutdown(&self) -> io::Result<()> {
        Ok(rustix::net::shutdown(self.descriptor().0, Shutdown::Both)?)
    }
}

impl Drop for Stream {
    fn drop(&mut self) {
        // A pending io_uring poll keeps the socket alive after the descriptor is closed. Shut it
        // down so that the peer does not have to wait. This fails if the peer closed first.
        if !self.is_detached.get() {
            drop(self.shutdown());
        }
        // glommio cancels the waits that are pending.
        parker::note_request();
    }
}
