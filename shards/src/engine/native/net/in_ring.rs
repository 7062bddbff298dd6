//! Small socket messages through io_uring: at most one receive and one send in flight, of up to [`SMALL_BYTES_MAX`]
//! each.
//!
//! The ring holds a reference to the socket for each operation until it completes. Shutting the socket down completes
//! both. A successful send does not wake the shard.
//!
//! [`SMALL_BYTES_MAX`]: crate::net::SMALL_BYTES_MAX

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::io;
use std::ops::Deref;
use std::os::fd::{AsRawFd, RawFd};
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use bytes::{Buf, Bytes};

use super::{Socket, Wait};
use crate::engine::native::kernel::uring::Ring;

/// The largest user-space buffer for outgoing bytes that an idle socket retains.
const KEPT_BYTES_MAX: usize = 128;

/// The io_uring send and receive state of one socket.
pub(in crate::engine::native) struct RingSocket {
    socket: Socket,
    receive: Direction,
    /// The bytes of the last receive, until the reader takes them.
    arrived: Cell<Option<Vec<u8>>>,
    send: Direction,
    /// The bytes of the in-flight send.
    sending: RefCell<Vec<u8>>,
}

#[derive(Default)]
struct Direction {
    step: Cell<Step>,
    waker: RefCell<Option<Waker>>,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Step {
    /// No operation is in flight in this direction.
    #[default]
    Idle,
    Submitted,
    /// A send found the socket full, and a task is sending the rest.
    Stalled,
    /// Sending or receiving has failed permanently with this errno.
    Failed(i32),
}

impl Direction {
    fn wait<T>(&self, cx: &Context<'_>) -> Poll<T> {
        self.waker
            .borrow_mut()
            .get_or_insert_with(|| cx.waker().clone())
            .clone_from(cx.waker());
        Poll::Pending
    }

    fn end(&self, step: Step) {
        self.step.set(step);
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }
}

impl RingSocket {
    /// Creates the state for `socket`, or returns `None` if socket I/O does not go through io_uring.
    pub(super) fn of(socket: &Socket) -> Option<Rc<Self>> {
        socket.operations.kernel().ring_for_sockets()?;
        Some(Rc::new(Self {
            socket: socket.clone(),
            receive: Direction::default(),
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

    /// Returns the next received bytes. They are empty at end of stream or if no provided buffer was free; the caller
    /// then reads the socket directly.
    #[inline]
    pub(super) fn poll_receive(self: &Rc<Self>, cx: &Context<'_>) -> Poll<io::Result<Vec<u8>>> {
        match self.receive.step.get() {
            Step::Failed(errno) => return Poll::Ready(Err(io::Error::from_raw_os_error(errno))),
            Step::Idle => {
                if let Some(bytes) = self.arrived.take() {
                    return Poll::Ready(Ok(bytes));
                }
                self.receive.step.set(Step::Submitted);
                self.ring().receive(Rc::clone(self));
            }
            Step::Submitted | Step::Stalled => {}
        }
        self.receive.wait(cx)
    }

    pub(in crate::engine::native) fn received(&self, result: i32, bytes: Vec<u8>) {
        self.arrived.set(Some(bytes));
        self.receive.end(match -result {
            ..=0 | libc::ENOBUFS | libc::EAGAIN | libc::EINTR => Step::Idle,
            errno => Step::Failed(errno),
        });
    }

    /// Queues a copy of `bufs` to be sent by the next `io_uring_enter`. The previous send must have been flushed.
    pub(super) fn send(self: &Rc<Self>, bufs: &[impl Deref<Target = [u8]>], count: usize) {
        assert!(
            self.send.step.replace(Step::Submitted) == Step::Idle,
            "one send at a time"
        );
        let mut bytes = self.sending.borrow_mut();
        bytes.reserve_exact(count);
        bufs.iter().for_each(|buf| bytes.extend_from_slice(buf));
        // SAFETY: this socket owns the bytes, and nothing touches them until `sent` is called.
        unsafe { self.ring().send(Rc::clone(self), &bytes) };
    }

    pub(in crate::engine::native) fn sent(self: Rc<Self>, result: i32) {
        let mut bytes = self.sending.borrow_mut();
        let count = result.max(0) as usize;
        if count < bytes.len() {
            // Send the rest from a new task. After a failed send, that task hits the error again and handles it.
            // Waiting for buffer space inside io_uring is not an option: after the peer's FIN, that would block a
            // kernel worker.
            self.send.step.set(Step::Stalled);
            let rest = Bytes::from(std::mem::take(&mut *bytes)).slice(count..);
            return crate::spawn("send", Rc::clone(&self).send_rest(rest)).detach();
        }
        if bytes.capacity() <= KEPT_BYTES_MAX {
            bytes.clear()
        } else {
            *bytes = Vec::new();
        }
        drop(bytes);
        self.send.end(Step::Idle);
    }

    async fn send_rest(self: Rc<Self>, mut rest: Bytes) {
        let writable = Wait::default();
        while !rest.is_empty() {
            match poll_fn(|cx| writable.poll_send(&self.socket, cx, std::slice::from_ref(&rest)))
                .await
            {
                Ok(count) => rest.advance(count),
                Err(error) => {
                    return self
                        .send
                        .end(Step::Failed(error.raw_os_error().unwrap_or(libc::EIO)));
                }
            }
        }
        self.send.end(Step::Idle);
    }

    /// Submits a queued send now instead of at the next `io_uring_enter`.
    pub(super) fn submit_now(&self) {
        if self.send.step.get() == Step::Submitted {
            self.socket.operations.kernel().enter_without_waiting();
            self.socket.operations.reap();
        }
    }

    pub(super) fn poll_flush(&self, cx: &Context<'_>) -> Poll<io::Result<()>> {
        self.submit_now();
        match self.send.step.get() {
            Step::Idle => Poll::Ready(Ok(())),
            Step::Failed(errno) => Poll::Ready(Err(io::Error::from_raw_os_error(errno))),
            _ => self.send.wait(cx),
        }
    }
}
