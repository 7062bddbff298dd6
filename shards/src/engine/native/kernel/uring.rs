//! The io_uring backend: submissions and completions.
//!
//! An operation is pushed onto the submission queue at once, and the event loop's next
//! `io_uring_enter` submits it. The `user_data` of an entry tells [`Ring::take_completions`] where
//! its completion goes:
//!
//! | `user_data` | The entry is |
//! |---|---|
//! | top bit 0 | an operation in the operation table, with this id |
//! | top bits `10` | a receive on the [`RingSocket`] whose address is in the other bits |
//! | top bits `11` | a send on the [`RingSocket`] whose address is in the other bits |
//! | the two highest values | [`WAKE_TOKEN`] or [`IGNORED_TOKEN`] |
//!
//! Limits: entries that do not fit the submission queue wait in `backlog`, which is bounded by the
//! number of operations. The next I/O poll submits until the rest fits. The kernel retains
//! completions that overflow their queue (IORING_FEAT_NODROP), and `io_uring_enter` is called to
//! fetch them.
//!
//! These features of io_uring are left unused on purpose:
//!
//! - Linking a write to its fdatasync. If the kernel lacks memory for the second entry, it ends the
//!   chain, and the sync could run before the write completes.
//! - Multishot receive, which would keep reading for a connection that has no memory or time slice,
//!   and multishot accept, which would accept connections before `max.connections` is checked.
//! - Registered files and buffers, which make no measurable difference.
//! - IORING_OP_CLOSE, which would free an unlinked file's blocks on the shard's thread.
//! - MSG_RING for wakeups. An eventfd is no slower, and also works from threads without a ring.
//!
//! The kernel's workers run every fdatasync and open, and are pinned to a spinning shard's CPU.
//! Such a shard sleeps while a worker is busy, because the worker could otherwise wait for several
//! time slices. A thread of our own for writing and syncing would save a wakeup, but lowers the
//! throughput with many clients.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use io_uring::types::{Fd, FsyncFlags, SubmitArgs, Timespec};
use io_uring::{IoUring, cqueue, opcode, squeue};

use super::Completion;
use super::provided::{GROUP, Provided};
use crate::counters::{Counter, count};
use crate::engine::native::net::RingSocket;
use crate::engine::native::op::Op;
use crate::engine::native::queue::RunQueue;
use crate::engine::{FILE_MODE, host};

/// The `user_data` of the poll on the eventfd that other threads use to wake the shard.
const WAKE_TOKEN: u64 = u64::MAX;

/// The `user_data` of cancellations, whose completions are ignored.
const IGNORED_TOKEN: u64 = u64::MAX - 1;

/// Tags in the top two bits of a socket operation's `user_data`. The remaining bits hold the
/// socket's memory address, shifted right by two.
const RECEIVE: u64 = 0b10 << 62;
const SEND: u64 = 0b11 << 62;

/// The maximum sleep after submitting sends. Send completions do not end a sleep, so this limits
/// how late a send to a full socket is noticed.
const SLEEP_AFTER_SENDS_MAX: Duration = Duration::from_millis(10);

/// IORING_RECVSEND_POLL_FIRST: wait for data before trying to receive, because the socket has just
/// been drained.
const POLL_FIRST: u16 = 1;

/// The value written to a wakeup eventfd.
static ONE: [u8; 8] = 1u64.to_ne_bytes();

/// A shard's io_uring backend.
pub(in crate::engine::native) struct Ring {
    uring: RefCell<IoUring>,
    /// The provided buffers. `None` if the kernel rejected them, for example at the locked memory
    /// limit.
    provided: Option<RefCell<Box<Provided>>>,
    /// Number of sends and cross-shard wakeups queued since the last `io_uring_enter`. Each
    /// completes immediately, so a sleep must wait for this many completions plus one.
    sends: Cell<usize>,
    /// Number of socket references held by in-flight operations.
    sockets: Cell<usize>,
    /// The entries that did not fit the submission queue, oldest first.
    backlog: RefCell<VecDeque<squeue::Entry>>,
    /// The shard's run queue, which owns the wakeup eventfd.
    queue: Arc<RunQueue>,
}

impl Ring {
    /// Creates the backend. Only the calling shard thread may use it. The eventfd of `queue`
    /// interrupts its waits.
    pub(in crate::engine::native) fn new(uring: IoUring, queue: Arc<RunQueue>) -> Ring {
        // SAFETY: the ring is dropped only after all its operations have completed.
        let provided = unsafe { Provided::register(&uring) };
        let provided = provided.inspect_err(|error| {
            tracing::warn!(
                %error,
                "cannot register io_uring buffers; sockets use system calls"
            )
        });
        let ring = Ring {
            provided: provided.ok().map(RefCell::new),
            sends: Cell::new(0),
            sockets: Cell::new(0),
            uring: RefCell::new(uring),
            backlog: RefCell::default(),
            queue,
        };
        ring.arm_wake_poll();
        ring
    }

    /// Starts the multishot poll on the eventfd with which other threads wake the shard.
    fn arm_wake_poll(&self) {
        let eventfd = Fd(self.queue.signal.eventfd().as_raw_fd());
        let poll = opcode::PollAdd::new(eventfd, libc::POLLIN as u32).multi(true);
        self.push(poll.build().user_data(WAKE_TOKEN));
    }

    pub(super) fn bind_workers(&self, cpu: Option<usize>) -> bool {
        let uring = self.uring.borrow();
        let changed = match cpu {
            Some(cpu) => {
                // SAFETY: `cpu_set_t` is a bit array, and all zeros is the empty set.
                let mut set: libc::cpu_set_t = unsafe { std::mem::zeroed() };
                // SAFETY: `CPU_SET` checks its own bounds.
                unsafe { libc::CPU_SET(cpu, &mut set) };
                uring.submitter().register_iowq_aff(&set)
            }
            None => uring.submitter().unregister_iowq_aff(),
        };

        if let Err(error) = &changed {
            tracing::debug!(%error, "failed to set the CPU affinity of io_uring workers");
        }
        cpu.is_some() && changed.is_ok()
    }

    pub(super) fn has_buffers(&self) -> bool {
        self.provided.is_some()
    }

    pub(super) fn sends(&self) -> usize {
        self.sends.get()
    }

    pub(super) fn begin(&self, number: u64, op: &mut Op) {
        if matches!(op, Op::WakeShard(_)) {
            self.sends.update(|sends| sends + 1);
        }
        self.push(entry_of(op).user_data(number));
    }

    pub(in crate::engine::native) fn holds_sockets(&self) -> bool {
        self.sockets.get() > 0
    }

    /// Submits a receive, whose data is passed to [`RingSocket::received`].
    ///
    /// # Safety
    /// `header` and the memory that it points to must stay valid and unused until then.
    pub(in crate::engine::native) unsafe fn receive(
        &self,
        socket: Rc<RingSocket>,
        header: *mut libc::msghdr,
    ) {
        let receive = opcode::RecvMsg::new(Fd(socket.fd()), header);
        let entry = receive.buf_group(GROUP).ioprio(POLL_FIRST).build();
        self.push_for(socket, RECEIVE, entry.flags(squeue::Flags::BUFFER_SELECT));
    }

    /// Submits a non-blocking send of as many bytes as fit. The result is passed to
    /// [`RingSocket::sent`].
    ///
    /// # Safety
    /// `bytes` must stay valid and unchanged until then.
    pub(in crate::engine::native) unsafe fn send(&self, socket: Rc<RingSocket>, bytes: &[u8]) {
        let send = opcode::Send::new(Fd(socket.fd()), bytes.as_ptr(), bytes.len() as u32);
        self.sends.update(|sends| sends + 1);
        self.push_for(
            socket,
            SEND,
            send.flags(libc::MSG_NOSIGNAL | libc::MSG_DONTWAIT).build(),
        );
    }

    /// Queues a socket's send or receive. The entry's `user_data` holds the `kind` tag and a
    /// reference to the socket, which `take_completions` releases.
    #[inline]
    fn push_for(&self, socket: Rc<RingSocket>, kind: u64, entry: squeue::Entry) {
        self.sockets.update(|sockets| sockets + 1);
        self.push(entry.user_data(kind | Rc::into_raw(socket) as u64 >> 2));
    }

    /// Queues an entry for the next `io_uring_enter`. Entries keep their order, so an entry joins
    /// the backlog if there is one.
    #[inline]
    fn push(&self, entry: squeue::Entry) {
        let mut backlog = self.backlog.borrow_mut();
        if !backlog.is_empty() || !self.try_push(&entry) {
            backlog.push_back(entry);
        }
    }

    /// Pushes `entry` onto the submission queue. Returns false if the queue is full.
    fn try_push(&self, entry: &squeue::Entry) -> bool {
        let mut uring = self.uring.borrow_mut();
        let mut queue = uring.submission();
        // SAFETY: the operation table or a socket keeps all memory referenced by the entry alive
        // until it completes.
        unsafe { queue.push(entry) }.is_ok()
    }

    /// Submits entries until the rest of the backlog fits the queue. Returns false if the kernel
    /// accepts no more until completions are taken.
    #[cold]
    fn submit_backlog(&self) -> bool {
        let mut backlog = self.backlog.borrow_mut();
        while let Some(entry) = backlog.front() {
            if !self.try_push(entry) {
                self.enter(IoUring::submit);
                if !self.try_push(entry) {
                    return false;
                }
            }
            backlog.pop_front();
        }
        true
    }

    /// Returns whether there are entries to submit, or deferred kernel work that runs only in
    /// `io_uring_enter`.
    pub(super) fn needs_syscall(&self) -> bool {
        let mut uring = self.uring.borrow_mut();
        let queue = uring.submission();
        !queue.is_empty() || queue.taskrun() || queue.cq_overflow()
    }

    /// Returns whether sends and cross-shard wakeups are the only reason to call `io_uring_enter`.
    pub(in crate::engine::native) fn has_only_sends(&self) -> bool {
        let mut uring = self.uring.borrow_mut();
        let queue = uring.submission();
        queue.len() == self.sends.get() && !queue.taskrun()
    }

    pub(super) fn has_completions(&self) -> bool {
        !self.uring.borrow_mut().completion().is_empty()
    }

    pub(super) fn enter_without_waiting(&self) {
        if self.backlog.borrow().is_empty() || self.submit_backlog() {
            self.enter(IoUring::submit);
        }
    }

    pub(super) fn enter_and_wait(&self, mut timeout: Option<Duration>) {
        // Submit the whole backlog before sleeping, because it may contain the operation that would
        // end the sleep.
        if !self.backlog.borrow().is_empty() {
            return self.enter_without_waiting();
        }

        // Each queued send completes immediately, so wait for one completion more than there are
        // sends.
        let sends = self.sends.get();
        if sends > 0 {
            timeout = Some(timeout.unwrap_or(Duration::MAX).min(SLEEP_AFTER_SENDS_MAX));
        }
        self.enter(|uring| {
            let timespec = timeout.map(Timespec::from);
            let args = SubmitArgs::new();
            let args = match &timespec {
                Some(timespec) => args.timespec(timespec),
                None => args,
            };
            uring.submitter().submit_with_args(sends + 1, &args)
        });
    }

    /// Makes one `io_uring_enter` through `call`. An error that is not temporary is fatal.
    fn enter(&self, call: impl FnOnce(&IoUring) -> io::Result<usize>) {
        self.sends.set(0);
        count(Counter::ReactorSyscalls);
        let entered = call(&self.uring.borrow());
        match entered.map_err(|error| error.raw_os_error()) {
            Ok(_) => {}
            // A timeout, a signal, a full completion queue or a temporary memory shortage. The next
            // I/O poll submits the remaining entries.
            Err(Some(libc::ETIME | libc::EINTR | libc::EBUSY | libc::EAGAIN)) => {}
            Err(errno) => {
                let error = errno.map(io::Error::from_raw_os_error);
                host::fatal(&format!("io_uring_enter failed: {error:?}"));
            }
        }
    }

    /// Appends completions to `batch`. Completions of socket sends and receives go directly to
    /// their sockets instead.
    pub(super) fn take_completions(&self, batch: &mut Vec<Completion>) {
        let next = || self.uring.borrow_mut().completion().next();
        while let Some(entry) = next() {
            let result = entry.result();
            let has_more = cqueue::more(entry.flags());
            match entry.user_data() {
                // The top bit is 0, so this is the id of an operation in the operation table.
                number @ ..RECEIVE => batch.push(Completion {
                    number,
                    result,
                    has_more,
                }),
                // The kernel has ended the multishot poll, so start another.
                WAKE_TOKEN if !has_more => self.arm_wake_poll(),
                WAKE_TOKEN | IGNORED_TOKEN => {}
                // A socket's send or receive. The shift below removes the tag and restores the
                // address.
                number => {
                    self.sockets.update(|sockets| sockets - 1);
                    // SAFETY: `push_for` encoded an `Rc` into this `user_data`, and each such
                    // operation completes exactly once.
                    let socket = unsafe { Rc::from_raw((number << 2) as *const RingSocket) };
                    if number >= SEND {
                        socket.sent(result);
                    } else {
                        socket.received(result, self.received(entry).unwrap_or_default());
                    }
                }
            }
        }
    }

    /// Takes the provided buffer that a completion refers to.
    fn received(&self, entry: cqueue::Entry) -> Option<Vec<u8>> {
        let id = cqueue::buffer_select(entry.flags())?;
        let mut provided = self.provided.as_ref()?.borrow_mut();
        // SAFETY: the id and the length come from the completion.
        Some(unsafe { provided.take(id, entry.result().max(0) as usize) })
    }

    /// Submits a cancellation of the operation.
    pub(super) fn cancel(&self, number: u64, _op: &Op) {
        let cancel = opcode::AsyncCancel::new(number).build();
        self.push(cancel.user_data(IGNORED_TOKEN));
    }
}

/// Builds the submission queue entry for an operation. The entry points into memory that the
/// operation owns.
fn entry_of(op: &mut Op) -> squeue::Entry {
    let socket_fd = |socket: &Rc<OwnedFd>| Fd(socket.as_raw_fd());
    match op {
        Op::Wait { socket, events } => opcode::PollAdd::new(socket_fd(socket), *events).build(),

        Op::Watch { socket, events } => {
            let poll = opcode::PollAdd::new(socket_fd(socket), *events);
            poll.multi(true).build()
        }

        Op::WakeShard(queue) => {
            opcode::Write::new(Fd(queue.signal.eventfd().as_raw_fd()), ONE.as_ptr(), 8).build()
        }

        Op::Read {
            file,
            at,
            buffer,
            bytes,
        } => {
            let read = opcode::Read::new(Fd(file.number()), buffer.as_mut_ptr(), *bytes);
            read.offset(*at).build()
        }

        Op::Write {
            file,
            at,
            buf,
            bytes,
            flags,
        } => {
            let write = opcode::Write::new(Fd(file.number()), buf.as_ptr(), *bytes);
            write.offset(*at).rw_flags(*flags).build()
        }

        Op::Sync { file } => {
            let sync = opcode::Fsync::new(Fd(file.number()));
            sync.flags(FsyncFlags::DATASYNC).build()
        }

        Op::WriteAndSync { .. } => unreachable!("io_uring uses separate write and sync operations"),

        Op::Open { path, flags } => {
            let open = opcode::OpenAt::new(Fd(libc::AT_FDCWD), path.as_ptr());
            open.flags(*flags).mode(FILE_MODE).build()
        }
    }
}
