//! Sends and receives small socket messages through io_uring, so that one system call serves many
//! connections. A socket has at most one receive and one send in flight, of up to
//! [`SMALL_BYTES_MAX`] each.
//!
//! The stream starts them with [`RingSocket::poll_receive`] and [`RingSocket::send`]. The ring
//! reports their completions to [`RingSocket::received`] and [`RingSocket::sent`].
//!
//! The ring holds a reference to the socket for each operation until it completes. Shutting the
//! socket down completes both. A successful send does not wake the shard.

use std::cell::{Cell, RefCell, UnsafeCell};
use std::future::poll_fn;
use std::io;
use std::mem::offset_of;
use std::ops::Deref;
use std::os::fd::{AsRawFd, RawFd};
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use bytes::{Buf, Bytes};

use super::{Socket, WritableWait};
use crate::Instant;
use crate::engine::native::kernel::uring::Ring;
use crate::engine::receive_timestamp::{ControlMessage, message_header};
use crate::net::SMALL_BYTES_MAX;

/// The largest user-space buffer for outgoing bytes that an idle socket retains.
const KEPT_BYTES_MAX: usize = 128;

/// The io_uring send and receive state of one socket.
pub(in crate::engine::native) struct RingSocket {
    socket: Socket,
    receive: Direction,
    /// The kernel may use this while a receive is in flight.
    receive_arguments: UnsafeCell<ReceiveArguments>,
    /// The bytes of the last receive, until the reader takes them.
    arrived: Cell<Option<Vec<u8>>>,
    send: Direction,
    /// The bytes of the in-flight send.
    sending: RefCell<Vec<u8>>,
}

/// The memory that the kernel reads and writes for one `recvmsg`, apart from the data.
struct ReceiveArguments {
    header: libc::msghdr,
    /// Only the length counts, because the kernel picks a provided buffer.
    buffer: libc::iovec,
    control: ControlMessage,
}

impl ReceiveArguments {
    /// Creates the arguments that will be stored at `place`, to which their header points.
    fn new(place: *mut ReceiveArguments) -> ReceiveArguments {
        let buffer = place.wrapping_byte_add(offset_of!(Self, buffer)).cast();
        let control = place.wrapping_byte_add(offset_of!(Self, control)).cast();
        ReceiveArguments {
            header: message_header(buffer, control),
            buffer: libc::iovec {
                iov_base: std::ptr::null_mut(),
                iov_len: SMALL_BYTES_MAX,
            },
            control: ControlMessage::empty(),
        }
    }
}

/// The state of sending or of receiving, and the task that waits for it to change.
#[derive(Default)]
struct Direction {
    state: Cell<DirectionState>,
    waker: RefCell<Option<Waker>>,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum DirectionState {
    /// No operation is in flight in this direction.
    #[default]
    Idle,
    /// An operation is queued in the ring or in flight.
    Submitted,
    /// A send found the socket full, and a task is sending the rest.
    Stalled,
    /// Sending or receiving has failed permanently with this errno.
    Failed(i32),
}

impl Direction {
    /// Stores the task's waker, and returns `Pending`.
    fn wait<T>(&self, cx: &Context<'_>) -> Poll<T> {
        let mut slot = self.waker.borrow_mut();
        let waker = slot.get_or_insert_with(|| cx.waker().clone());
        waker.clone_from(cx.waker());
        Poll::Pending
    }

    /// Records how an operation has ended, and wakes the waiting task.
    fn end(&self, state: DirectionState) {
        self.state.set(state);
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }
}

impl RingSocket {
    /// Creates the state for `socket`, or returns `None` if socket I/O does not go through
    /// io_uring.
    pub(super) fn of(socket: &Socket) -> Option<Rc<Self>> {
        socket.operations.kernel().ring_for_sockets()?;
        Some(Rc::new(Self {
            socket: socket.clone(),
            receive: Direction::default(),
            receive_arguments: UnsafeCell::new(ReceiveArguments::new(std::ptr::null_mut())),
            arrived: Cell::new(None),
            send: Direction::default(),
            sending: RefCell::default(),
        }))
    }

    fn ring(&self) -> &Ring {
        self.socket
            .operations
            .kernel()
            .ring_for_sockets()
            .expect("only created when io_uring is in use")
    }

    pub(in crate::engine::native) fn fd(&self) -> RawFd {
        self.socket.fd.as_raw_fd()
    }

    /// Returns whether no operation is in flight, and no result waits to be taken.
    pub(super) fn is_idle(&self) -> bool {
        let arrived = self.arrived.take();
        let has_arrived = arrived.is_some();
        self.arrived.set(arrived);

        !has_arrived
            && self.receive.state.get() == DirectionState::Idle
            && self.send.state.get() == DirectionState::Idle
    }

    /// Returns the next received bytes. They are empty at end of stream or if no provided buffer
    /// was free; the caller then reads the socket directly.
    #[inline]
    pub(super) fn poll_receive(self: &Rc<Self>, cx: &Context<'_>) -> Poll<io::Result<Vec<u8>>> {
        match self.receive.state.get() {
            DirectionState::Failed(errno) => {
                return Poll::Ready(Err(io::Error::from_raw_os_error(errno)));
            }
            DirectionState::Idle => {
                if let Some(bytes) = self.arrived.take() {
                    return Poll::Ready(Ok(bytes));
                }
                self.submit_receive();
            }
            DirectionState::Submitted | DirectionState::Stalled => {}
        }
        self.receive.wait(cx)
    }

    /// Starts a receive. None may be in flight.
    #[inline]
    fn submit_receive(self: &Rc<Self>) {
        self.receive.state.set(DirectionState::Submitted);

        let place = self.receive_arguments.get();
        // SAFETY: no receive is in flight, and no reference to the arguments exists.
        unsafe { place.write(ReceiveArguments::new(place)) };
        let header = place.wrapping_byte_add(offset_of!(ReceiveArguments, header));
        // SAFETY: this socket owns the arguments, and nothing touches them until `received` is
        // called.
        unsafe { self.ring().receive(Rc::clone(self), header.cast()) };
    }

    /// Returns when the bytes arrived that [`Self::poll_receive`] has just returned.
    #[inline]
    pub(super) fn arrival(&self) -> Option<Instant> {
        assert!(self.receive.state.get() == DirectionState::Idle);
        // SAFETY: no receive is in flight.
        let arguments = unsafe { &*self.receive_arguments.get() };
        arguments.control.arrival()
    }

    /// Handles the completion of a receive. `result` is a byte count or a negated errno.
    pub(in crate::engine::native) fn received(&self, result: i32, bytes: Vec<u8>) {
        self.arrived.set(Some(bytes));

        // After a temporary error `bytes` is empty, so the reader falls back to a system call.
        let errno = -result;
        if result >= 0 || matches!(errno, libc::ENOBUFS | libc::EAGAIN | libc::EINTR) {
            self.receive.end(DirectionState::Idle);
        } else {
            self.receive.end(DirectionState::Failed(errno));
        }
    }

    /// Queues a copy of `bufs` to be sent by the next `io_uring_enter`. The previous send must have
    /// been flushed.
    pub(super) fn send(self: &Rc<Self>, bufs: &[impl Deref<Target = [u8]>], count: usize) {
        assert!(
            self.send.state.replace(DirectionState::Submitted) == DirectionState::Idle,
            "one send at a time"
        );

        let mut bytes = self.sending.borrow_mut();
        bytes.reserve_exact(count);
        for buf in bufs {
            bytes.extend_from_slice(buf);
        }
        // SAFETY: this socket owns the bytes, and nothing touches them until `sent` is called.
        unsafe { self.ring().send(Rc::clone(self), &bytes) };
    }

    /// Handles the completion of a send. `result` is a byte count or a negated errno.
    pub(in crate::engine::native) fn sent(self: Rc<Self>, result: i32) {
        let mut bytes = self.sending.borrow_mut();
        let count = result.max(0) as usize;
        if count < bytes.len() {
            // Send the rest from a new task. After a failed send, that task hits the error again
            // and handles it. Waiting for buffer space inside io_uring is not an option: after the
            // peer's FIN, that would block a kernel worker.
            self.send.state.set(DirectionState::Stalled);
            let rest = Bytes::from(std::mem::take(&mut *bytes)).slice(count..);
            crate::spawn("send", Rc::clone(&self).send_rest(rest)).detach();
            return;
        }

        // Keep a small buffer for the next send, and free a larger one.
        if bytes.capacity() <= KEPT_BYTES_MAX {
            bytes.clear()
        } else {
            *bytes = Vec::new();
        }
        drop(bytes);
        self.send.end(DirectionState::Idle);
    }

    /// Sends the rest of a short send with system calls, waiting for buffer space as needed.
    async fn send_rest(self: Rc<Self>, mut rest: Bytes) {
        let writable = WritableWait::default();
        while !rest.is_empty() {
            let sending =
                poll_fn(|cx| writable.poll_send(&self.socket, cx, std::slice::from_ref(&rest)));
            match sending.await {
                Ok(count) => rest.advance(count),
                Err(error) => {
                    let errno = error.raw_os_error().unwrap_or(libc::EIO);
                    self.send.end(DirectionState::Failed(errno));
                    return;
                }
            }
        }
        self.send.end(DirectionState::Idle);
    }

    /// Submits a queued send now instead of at the next `io_uring_enter`.
    pub(super) fn submit_now(&self) {
        if self.send.state.get() == DirectionState::Submitted {
            self.socket.operations.kernel().enter_without_waiting();
            self.socket.operations.reap();
        }
    }

    /// Returns `Ready` once the previous send has completed.
    pub(super) fn poll_flush(&self, cx: &Context<'_>) -> Poll<io::Result<()>> {
        self.submit_now();
        match self.send.state.get() {
            DirectionState::Idle => Poll::Ready(Ok(())),
            DirectionState::Failed(errno) => Poll::Ready(Err(io::Error::from_raw_os_error(errno))),
            _ => self.send.wait(cx),
        }
    }
}
