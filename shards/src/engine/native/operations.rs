//! The table of in-flight I/O operations, and the handles that wait for them.
//!
//! [`OpTable::begin`] stores an [`Op`] in a slab, submits it to the [`Kernel`], and returns an
//! [`InFlightOp`] handle. The event loop calls [`OpTable::reap`], which stores each completion in
//! its entry and wakes the task. The task then takes the result and the `Op` back through its
//! handle.
//!
//! Invariants:
//! - An operation's resources (buffer, path, descriptor) are owned by its slab entry. The entry is
//!   removed only after the final completion has been read, even if the future was dropped. Socket
//!   sends and receives through io_uring have no entry; their `RingSocket` owns the resources.
//! - An operation's id (its `number`) has a generation in the upper 32 bits and the slab index in
//!   the lower 32 bits, so a late event never reaches the slot's next occupant.
//! - Nothing here is borrowed while a waker or a destructor runs, because either may reenter.
//!
//! Limits: one entry per waiting future or socket.

use std::cell::{Cell, RefCell};
use std::io;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use slab::Slab;

use super::kernel::{Completion, Kernel};
use super::op::Op;

/// The time without any completion after which an in-flight file operation has probably been handed
/// to a kernel worker thread. An idle device would have completed the operation sooner.
const WORKER_SUSPECT_NANOS: u64 = 300_000;

/// Counts of in-flight file operations.
#[derive(Default)]
struct InFlightFileOps {
    /// The number of all file operations in flight.
    all: Cell<usize>,
    /// The number of operations that always run on a worker thread.
    for_workers: Cell<usize>,
    /// The start of the current period without completions: when `need_worker` first ran after the
    /// last file operation completed.
    quiet_since_nanos: Cell<Option<u64>>,
}

impl InFlightFileOps {
    fn on_submit(&self, op: &Op, kernel: &Kernel) {
        if !op.is_file_op() {
            return;
        }
        self.all.set(self.all.get() + 1);
        if kernel.runs_on_worker(op) {
            self.for_workers.set(self.for_workers.get() + 1);
        }
    }

    fn on_complete(&self, op: &Op, kernel: &Kernel) {
        if !op.is_file_op() {
            return;
        }
        self.quiet_since_nanos.set(None);
        self.all.set(self.all.get() - 1);
        if kernel.runs_on_worker(op) {
            self.for_workers.set(self.for_workers.get() - 1);
        }
    }

    /// Returns whether a worker thread (io_uring's, or a disk thread of the epoll backend) may be
    /// waiting for a CPU. That is so if an operation always runs on a worker, or if no operation
    /// has completed for [`WORKER_SUSPECT_NANOS`].
    fn need_worker(&self, now_nanos: u64) -> bool {
        if self.all.get() == 0 {
            return false;
        }
        let quiet_since = self.quiet_since_nanos.get().unwrap_or(now_nanos);
        self.quiet_since_nanos.set(Some(quiet_since));
        self.for_workers.get() > 0 || now_nanos > quiet_since + WORKER_SUSPECT_NANOS
    }
}

enum OpState {
    /// The operation is in flight.
    Pending {
        waker: Option<Waker>,
        /// The poll(2) event bits of a multishot operation that have not been taken yet.
        events: i32,
    },
    /// The operation is in flight, but its future was dropped.
    Abandoned,
    /// The operation is complete, with a result that has not been taken yet.
    Done(i32),
}

struct Entry {
    generation: u32,
    state: OpState,
    op: Op,
}

/// A shard's in-flight I/O operations.
pub(super) struct OpTable {
    kernel: Kernel,
    entries: RefCell<Slab<Entry>>,
    next_generation: Cell<u32>,
    /// A scratch buffer for completions, kept to reuse its allocation.
    batch: RefCell<Vec<Completion>>,
    files: InFlightFileOps,
}

impl OpTable {
    pub(super) fn new(kernel: Kernel) -> Rc<OpTable> {
        Rc::new(OpTable {
            kernel,
            entries: RefCell::default(),
            next_generation: Cell::new(0),
            batch: RefCell::default(),
            files: InFlightFileOps::default(),
        })
    }

    /// Returns the I/O backend.
    pub(super) fn kernel(&self) -> &Kernel {
        &self.kernel
    }

    /// Returns whether no operation is in flight and all results have been taken.
    pub(super) fn is_idle(&self) -> bool {
        self.entries.borrow().is_empty()
            && !self
                .kernel
                .ring_for_sockets()
                .is_some_and(|ring| ring.holds_sockets())
    }

    /// Returns the number of operations that are in flight or whose result has not been taken.
    #[cfg(test)]
    pub(super) fn count(&self) -> usize {
        self.entries.borrow().len()
    }

    /// Returns whether a worker thread may need a CPU to make progress on this shard's file
    /// operations.
    pub(super) fn need_worker(&self, now_nanos: u64) -> bool {
        self.files.need_worker(now_nanos)
    }

    /// Submits an operation.
    pub(super) fn begin(self: &Rc<Self>, op: Op) -> InFlightOp {
        self.files.on_submit(&op, &self.kernel);

        let generation = self.next_generation.get();
        // Ids with the top bit set are reserved for the io_uring backend.
        self.next_generation.set((generation + 1) & (u32::MAX >> 1));

        let state = OpState::Pending {
            waker: None,
            events: 0,
        };
        let mut entries = self.entries.borrow_mut();
        let index = entries.insert(Entry {
            generation,
            state,
            op,
        });

        let slot = u32::try_from(index).expect("the operation count fits in u32");
        let number = u64::from(generation) << 32 | u64::from(slot);
        self.kernel.begin(number, &mut entries[index].op);
        InFlightOp {
            operations: Rc::clone(self),
            number,
            is_taken: false,
        }
    }

    /// Collects completions and wakes their tasks.
    pub(super) fn reap(&self) {
        let mut batch = self.batch.take();
        self.kernel.take_completions(&mut batch);
        for completion in batch.drain(..) {
            if completion.has_more {
                self.deliver_events(completion.number, completion.result);
            } else {
                self.complete(completion.number, completion.result);
            }
        }
        self.batch.replace(batch);
    }

    /// Delivers an event of a multishot operation that stays in flight.
    fn deliver_events(&self, number: u64, result: i32) {
        let mut entries = self.entries.borrow_mut();
        let entry = entries.get_mut(index_of(number));
        let entry = entry.filter(|entry| entry.has_generation_of(number));
        let entry = entry.expect("an in-flight operation has an entry");

        let waker = match &mut entry.state {
            OpState::Pending { waker, events } => {
                *events |= result;
                waker.take()
            }
            OpState::Abandoned => None,
            OpState::Done(_) => unreachable!("event for a completed operation"),
        };
        drop(entries);
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    /// Stores an operation's final result and wakes its task, or cleans up if the future was
    /// dropped.
    fn complete(&self, number: u64, result: i32) {
        let index = index_of(number);
        let mut entries = self.entries.borrow_mut();
        let entry = entries
            .get_mut(index)
            .filter(|entry| entry.has_generation_of(number));
        let entry = entry.expect("an operation is completed once");
        self.files.on_complete(&entry.op, &self.kernel);

        match std::mem::replace(&mut entry.state, OpState::Done(result)) {
            OpState::Pending { waker, .. } => {
                drop(entries);
                if let Some(waker) = waker {
                    waker.wake();
                }
            }
            OpState::Abandoned => {
                let entry = entries.remove(index);
                drop(entries);
                entry.op.forget(result);
            }
            OpState::Done(_) => unreachable!("an operation is completed once"),
        }
    }
}

/// Returns the slab index in an operation's id.
fn index_of(number: u64) -> usize {
    (number & u64::from(u32::MAX)) as usize
}

impl Entry {
    /// Returns whether the operation id `number` has this entry's generation.
    fn has_generation_of(&self, number: u64) -> bool {
        u64::from(self.generation) == number >> 32
    }
}

/// A handle to a submitted operation. If it is dropped early, the table keeps the operation's
/// resources until it completes, and a socket wait is cancelled.
pub(super) struct InFlightOp {
    operations: Rc<OpTable>,
    number: u64,
    /// Whether the final result has been taken, which removes the table entry.
    is_taken: bool,
}

/// An event of a multishot operation.
pub(super) enum OpEvent {
    /// The poll(2) event bits accumulated since the last event.
    Events(i32),
    /// The operation has finished and produces no more events.
    End(FinishedOp),
}

/// The outcome of an operation.
pub(super) struct FinishedOp {
    /// A byte count, a descriptor or an event mask, or a negated errno.
    pub(super) result: i32,
    /// The operation, which gives its resources back to the caller.
    pub(super) op: Op,
}

impl InFlightOp {
    /// Polls for the operation's next event.
    #[inline]
    pub(super) fn poll_event(&mut self, cx: &mut Context<'_>) -> Poll<OpEvent> {
        assert!(!self.is_taken, "polled after completion");
        let index = index_of(self.number);
        let mut entries = self.operations.entries.borrow_mut();
        match &mut entries[index].state {
            &mut OpState::Done(result) => {
                self.is_taken = true;
                let op = entries.remove(index).op;
                Poll::Ready(OpEvent::End(FinishedOp { result, op }))
            }
            // There is no event, and the stored waker is still the right one.
            OpState::Pending {
                waker: Some(waker),
                events: 0,
            } if waker.will_wake(cx.waker()) => Poll::Pending,
            OpState::Pending { waker, events: 0 } => {
                let old = waker.replace(cx.waker().clone());
                drop(entries);
                drop(old);
                Poll::Pending
            }
            OpState::Pending { events, .. } => Poll::Ready(OpEvent::Events(std::mem::take(events))),
            OpState::Abandoned => unreachable!("an abandoned operation has no handle"),
        }
    }

    /// Polls a one-shot operation for its result and its resources.
    #[inline]
    pub(super) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<FinishedOp> {
        self.poll_event(cx).map(|event| match event {
            OpEvent::End(finished) => finished,
            OpEvent::Events(_) => unreachable!("only multishot operations produce events"),
        })
    }

    /// Waits for a one-shot operation's result and its resources.
    pub(super) async fn end(mut self) -> FinishedOp {
        std::future::poll_fn(|cx| self.poll(cx)).await
    }
}

impl Drop for InFlightOp {
    fn drop(&mut self) {
        if self.is_taken {
            return;
        }

        let index = index_of(self.number);
        let mut entries = self.operations.entries.borrow_mut();
        let entry = &mut entries[index];
        match std::mem::replace(&mut entry.state, OpState::Abandoned) {
            OpState::Done(result) => {
                let entry = entries.remove(index);
                drop(entries);
                entry.op.forget(result);
            }
            OpState::Pending { waker, .. } => {
                // The operation still completes, whether or not it is cancelled.
                self.operations.kernel.abandon(self.number, &entry.op);
                drop(entries);
                drop(waker);
            }
            OpState::Abandoned => unreachable!("an abandoned operation has no handle"),
        }
    }
}

/// Converts a raw completion result into a count or an I/O error.
pub(super) fn to_io_result(result: i32) -> io::Result<usize> {
    usize::try_from(result).map_err(|_| io::Error::from_raw_os_error(result.wrapping_neg()))
}
