//! The ring: what is submitted to the kernel, and what it has completed.
//!
//! Bounds: what does not fit the submission queue waits in `backlog`, as many as there are operations; the next
//! look enters the kernel until the rest fits. Completions that do not fit their queue are kept by the kernel
//! (IORING_FEAT_NODROP), and it is entered to have them.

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
use crate::engine::native::net::InRing;
use crate::engine::native::queue::Queue;
use crate::engine::native::work::Work;
use crate::engine::{FILE_MODE, host};
use crate::net::SMALL_BYTES_MAX;

/// The poll of the eventfd by which other threads wake the shard.
const BELL: u64 = u64::MAX;

/// Completions in which nobody has an interest: those of cancellations.
const NOBODY: u64 = u64::MAX - 1;

/// The two highest bits of the number of a socket's operation. The rest is the socket's address, without its two
/// lowest bits.
const RECEIVE: u64 = 0b10 << 62;
const SEND: u64 = 0b11 << 62;

/// The ends of sends do not end a sleep. So one that found its socket full is noticed after this long at worst.
const SLEEP_AFTER_SENDS_MAX: Duration = Duration::from_millis(10);

/// IORING_RECVSEND_POLL_FIRST: the socket has just been emptied, so no try comes before the wait.
const POLL_FIRST: u16 = 1;

/// What is written to a bell.
static ONE: [u8; 8] = 1u64.to_ne_bytes();

/// See the module.
pub(in crate::engine::native) struct Ring {
    uring: RefCell<IoUring>,
    /// `None` where the kernel has refused them, as at the limit of locked memory.
    provided: Option<RefCell<Box<Provided>>>,
    /// Sends and bells queued since the last enter. Each completes at once, so a sleep waits for one completion more.
    sends: Cell<usize>,
    /// References to sockets that the kernel has.
    sockets: Cell<usize>,
    backlog: RefCell<VecDeque<squeue::Entry>>,
    /// The shard's.
    queue: Arc<Queue>,
}

impl Ring {
    /// Made on the shard's thread, which alone may use it. The bell of `queue` ends its waits.
    pub(in crate::engine::native) fn new(uring: IoUring, queue: Arc<Queue>) -> Ring {
        // SAFETY: a ring is dropped only when all its operations are over.
        let provided = unsafe { Provided::register(&uring) };
        let provided =
            provided.inspect_err(|error| tracing::warn!(%error, "sockets stay outside the ring"));
        let ring = Ring {
            provided: provided.ok().map(RefCell::new),
            sends: Cell::new(0),
            sockets: Cell::new(0),
            uring: RefCell::new(uring),
            backlog: RefCell::default(),
            queue,
        };
        ring.hear_the_bell();
        ring
    }

    fn hear_the_bell(&self) {
        let eventfd = Fd(self.queue.bell().as_raw_fd());
        let poll = opcode::PollAdd::new(eventfd, libc::POLLIN as u32).multi(true);
        self.push(poll.build().user_data(BELL));
    }

    pub(super) fn has_buffers(&self) -> bool {
        self.provided.is_some()
    }

    pub(super) fn sends(&self) -> usize {
        self.sends.get()
    }

    pub(super) fn begin(&self, number: u64, work: &mut Work) {
        self.sends
            .set(self.sends.get() + usize::from(matches!(work, Work::Bell(_))));
        self.push(entry_of(work).user_data(number));
    }

    pub(in crate::engine::native) fn holds_sockets(&self) -> bool {
        self.sockets.get() > 0
    }

    /// Waits for bytes, and gives them to [`InRing::received`].
    pub(in crate::engine::native) fn receive(&self, socket: Rc<InRing>) {
        let receive = opcode::Recv::new(
            Fd(socket.fd()),
            std::ptr::null_mut(),
            SMALL_BYTES_MAX as u32,
        );
        let entry = receive.buf_group(GROUP).ioprio(POLL_FIRST).build();
        self.push_for(socket, RECEIVE, entry.flags(squeue::Flags::BUFFER_SELECT));
    }

    /// Sends what there is room for, and tells [`InRing::sent`].
    ///
    /// # Safety
    /// The bytes stay as they are until then.
    pub(in crate::engine::native) unsafe fn send(&self, socket: Rc<InRing>, bytes: &[u8]) {
        let send = opcode::Send::new(Fd(socket.fd()), bytes.as_ptr(), bytes.len() as u32);
        self.sends.update(|sends| sends + 1);
        self.push_for(
            socket,
            SEND,
            send.flags(libc::MSG_NOSIGNAL | libc::MSG_DONTWAIT).build(),
        );
    }

    #[inline]
    fn push_for(&self, socket: Rc<InRing>, kind: u64, entry: squeue::Entry) {
        self.sockets.update(|sockets| sockets + 1);
        self.push(entry.user_data(kind | Rc::into_raw(socket) as u64 >> 2));
    }

    #[inline]
    fn push(&self, entry: squeue::Entry) {
        let mut backlog = self.backlog.borrow_mut();
        if !backlog.is_empty() || !self.submit_later(&entry) {
            backlog.push_back(entry);
        }
    }

    /// Puts it into the submission queue; false if that is full.
    fn submit_later(&self, entry: &squeue::Entry) -> bool {
        let mut uring = self.uring.borrow_mut();
        let mut queue = uring.submission();
        // SAFETY: all that the entry points at is held, by the slab or by a socket, until the kernel is done.
        unsafe { queue.push(entry) }.is_ok()
    }

    /// Submits until the rest fits the queue. False if the kernel takes no more before its completions are taken.
    #[cold]
    fn submit_backlog(&self) -> bool {
        let mut backlog = self.backlog.borrow_mut();
        while let Some(entry) = backlog.front() {
            if !self.submit_later(entry) {
                self.enter(IoUring::submit);
                if !self.submit_later(entry) {
                    return false;
                }
            }
            backlog.pop_front();
        }
        true
    }

    /// Whether something is to be submitted, or the kernel has work that it does only when it is
    /// entered.
    pub(super) fn needs_the_kernel(&self) -> bool {
        let mut uring = self.uring.borrow_mut();
        let queue = uring.submission();
        !queue.is_empty() || queue.taskrun() || queue.cq_overflow()
    }

    /// Whether sends and bells are all that the kernel would be entered for.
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
        // All that was begun has to be with the kernel before anybody sleeps: what is waited for may be among it.
        if !self.backlog.borrow().is_empty() {
            return self.enter_without_waiting();
        }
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

    fn enter(&self, call: impl FnOnce(&IoUring) -> io::Result<usize>) {
        self.sends.set(0);
        count(Counter::KernelEnters);
        let entered = call(&self.uring.borrow());
        match entered.map_err(|error| error.raw_os_error()) {
            Ok(_) => {}
            // The time is over; a signal; completions are to be taken first; memory is short for a
            // moment. What was not submitted is so at the next look.
            Err(Some(libc::ETIME | libc::EINTR | libc::EBUSY | libc::EAGAIN)) => {}
            Err(errno) => {
                let error = errno.map(io::Error::from_raw_os_error);
                host::fatal(&format!("io_uring fails: {error:?}"));
            }
        }
    }

    /// Those of sockets go to their sockets at once.
    pub(super) fn take_completions(&self, batch: &mut Vec<Completion>) {
        let next = || self.uring.borrow_mut().completion().next();
        while let Some(entry) = next() {
            let (result, goes_on) = (entry.result(), cqueue::more(entry.flags()));
            match entry.user_data() {
                number @ ..RECEIVE => batch.push(Completion {
                    number,
                    result,
                    goes_on,
                }),
                BELL if !goes_on => self.hear_the_bell(),
                BELL | NOBODY => {}
                number => {
                    self.sockets.update(|sockets| sockets - 1);
                    // SAFETY: `push_for` made the number of a reference, and each such operation completes once.
                    let socket = unsafe { Rc::from_raw((number << 2) as *const InRing) };
                    match number {
                        SEND.. => socket.sent(result),
                        _ => socket.received(result, self.received(entry).unwrap_or_default()),
                    }
                }
            }
        }
    }

    /// Takes the buffer that a completion names.
    fn received(&self, entry: cqueue::Entry) -> Option<Vec<u8>> {
        let id = cqueue::buffer_select(entry.flags())?;
        let mut provided = self.provided.as_ref()?.borrow_mut();
        // SAFETY: the completion says so.
        Some(unsafe { provided.take(id, entry.result().max(0) as usize) })
    }

    /// Asks the kernel to give the operation up.
    pub(super) fn cancel(&self, number: u64, _work: &Work) {
        let cancel = opcode::AsyncCancel::new(number).build();
        self.push(cancel.user_data(NOBODY));
    }
}

/// The operation as the ring takes it. It points into what `work` owns.
fn entry_of(work: &mut Work) -> squeue::Entry {
    let socket_fd = |socket: &Rc<OwnedFd>| Fd(socket.as_raw_fd());
    match work {
        Work::Wait { socket, events } => opcode::PollAdd::new(socket_fd(socket), *events).build(),
        Work::Watch { socket, events } => {
            let poll = opcode::PollAdd::new(socket_fd(socket), *events);
            poll.multi(true).build()
        }
        Work::Bell(queue) => {
            opcode::Write::new(Fd(queue.bell().as_raw_fd()), ONE.as_ptr(), 8).build()
        }
        Work::Read {
            file,
            at,
            buffer,
            bytes,
        } => {
            let read = opcode::Read::new(Fd(file.number()), buffer.as_mut_ptr(), *bytes);
            read.offset(*at).build()
        }
        Work::Write {
            file,
            at,
            buf,
            bytes,
        } => {
            let write = opcode::Write::new(Fd(file.number()), buf.as_ptr(), *bytes);
            write.offset(*at).build()
        }
        Work::Sync { file } => {
            let sync = opcode::Fsync::new(Fd(file.number()));
            sync.flags(FsyncFlags::DATASYNC).build()
        }
        Work::WriteAndSync { .. } => unreachable!("a ring writes and syncs one after the other"),
        Work::Open { path, flags } => {
            let open = opcode::OpenAt::new(Fd(libc::AT_FDCWD), path.as_ptr());
            open.flags(*flags).mode(FILE_MODE).build()
        }
    }
}
