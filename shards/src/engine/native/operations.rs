//! The operations that the kernel has, in a slab, and the futures that wait for them.
//!
//! What is asked for is a [`Work`]; how the kernel is told, and how it answers, is the
//! [`Kernel`]'s.
//!
//! Invariants:
//! - what an operation uses (a buffer, a path, a descriptor) is held by its entry in the slab,
//!   which goes when the last word on it has been read, and not before: also when the future that
//!   began it is gone. A socket's receive and send through the ring have no entry: their `InRing` holds them;
//! - an entry's number carries a generation, so that what comes late never meets the entry's next
//!   owner;
//! - nothing here is borrowed while a waker or a destructor runs: each may come back.
//!
//! Bounds: an entry for each future or socket that waits, so as many as those.

use std::cell::{Cell, RefCell};
use std::io;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use slab::Slab;

use super::kernel::{Completion, Kernel};
use super::work::Work;

/// A read or write that takes longer than any device does when it is not busy: the kernel may have
/// given it to a worker.
const SILENT_NANOS: u64 = 300_000;

/// The operations on files that the kernel has.
#[derive(Default)]
struct FilesUnderWay {
    all: Cell<usize>,
    for_workers: Cell<usize>,
    /// When it was first asked about since the last one ended.
    moved_nanos: Cell<Option<u64>>,
}

impl FilesUnderWay {
    fn begins(&self, work: &Work, kernel: &Kernel) {
        if !work.is_of_a_file() {
            return;
        }
        self.all.set(self.all.get() + 1);
        let by_worker = usize::from(kernel.leaves_to_a_worker(work));
        self.for_workers.set(self.for_workers.get() + by_worker);
    }

    fn ends(&self, work: &Work, kernel: &Kernel) {
        if !work.is_of_a_file() {
            return;
        }
        self.moved_nanos.set(None);
        self.all.set(self.all.get() - 1);
        let by_worker = usize::from(kernel.leaves_to_a_worker(work));
        self.for_workers.set(self.for_workers.get() - by_worker);
    }

    fn need_a_worker(&self, now_nanos: u64) -> bool {
        if self.all.get() == 0 {
            return false;
        }
        let moved = self.moved_nanos.get().unwrap_or(now_nanos);
        self.moved_nanos.set(Some(moved));
        self.for_workers.get() > 0 || now_nanos > moved + SILENT_NANOS
    }
}

enum Standing {
    /// The kernel has it: who is woken, and the events that a watch has told and nobody has taken.
    Waits(Option<Waker>, i32),
    /// The kernel has it, and its future is gone.
    Abandoned,
    /// Nobody has taken the result yet.
    Done(i32),
}

struct Entry {
    generation: u32,
    state: Standing,
    work: Work,
}

/// See the module.
pub(super) struct Operations {
    kernel: Kernel,
    entries: RefCell<Slab<Entry>>,
    next_generation: Cell<u32>,
    /// Completions on their way to `complete`; kept for its memory.
    batch: RefCell<Vec<Completion>>,
    files: FilesUnderWay,
}

impl Operations {
    pub(super) fn new(kernel: Kernel) -> Rc<Operations> {
        Rc::new(Operations {
            kernel,
            entries: RefCell::default(),
            next_generation: Cell::new(0),
            batch: RefCell::default(),
            files: FilesUnderWay::default(),
        })
    }

    /// By which they are told to the kernel.
    pub(super) fn kernel(&self) -> &Kernel {
        &self.kernel
    }

    /// Whether the kernel has none, and all results have been taken.
    pub(super) fn are_over(&self) -> bool {
        self.entries.borrow().is_empty()
            && !self
                .kernel
                .ring_for_sockets()
                .is_some_and(|ring| ring.holds_sockets())
    }

    /// Those that the kernel has, or whose results nobody has taken.
    #[cfg(test)]
    pub(super) fn count(&self) -> usize {
        self.entries.borrow().len()
    }

    /// Whether a thread other than the shard's may need a processor for us.
    pub(super) fn need_a_worker(&self, now_nanos: u64) -> bool {
        self.files.need_a_worker(now_nanos)
    }

    /// Begins an operation.
    pub(super) fn begin(self: &Rc<Self>, work: Work) -> Operation {
        self.files.begins(&work, &self.kernel);
        let generation = self.next_generation.get();
        // Numbers with the highest bit are the ring's own.
        self.next_generation.set((generation + 1) & (u32::MAX >> 1));
        let state = Standing::Waits(None, 0);
        let mut entries = self.entries.borrow_mut();
        let index = entries.insert(Entry {
            generation,
            state,
            work,
        });
        let low = u32::try_from(index).expect("fewer operations than fit the memory");
        let number = u64::from(generation) << 32 | u64::from(low);
        self.kernel.begin(number, &mut entries[index].work);
        Operation {
            operations: Rc::clone(self),
            number,
            is_taken: false,
        }
    }

    /// Takes what the kernel has completed, and wakes whom it concerns.
    pub(super) fn reap(&self) {
        let mut batch = self.batch.take();
        self.kernel.take_completions(&mut batch);
        for completion in batch.drain(..) {
            if completion.goes_on {
                self.tell(completion.number, completion.result);
            } else {
                self.complete(completion.number, completion.result);
            }
        }
        self.batch.replace(batch);
    }

    /// The operation has told something, and goes on.
    fn tell(&self, number: u64, result: i32) {
        let mut entries = self.entries.borrow_mut();
        let entry = entries.get_mut(index_of(number));
        let entry = entry.filter(|entry| is(entry, number));
        let entry = entry.expect("an operation that goes on has its entry");
        let waker = match &mut entry.state {
            Standing::Waits(waker, told) => {
                *told |= result;
                waker.take()
            }
            Standing::Abandoned => None,
            Standing::Done(_) => unreachable!("it has ended"),
        };
        drop(entries);
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    fn complete(&self, number: u64, result: i32) {
        let index = index_of(number);
        let mut entries = self.entries.borrow_mut();
        let entry = entries.get_mut(index).filter(|entry| is(entry, number));
        let entry = entry.expect("an operation is completed once");
        self.files.ends(&entry.work, &self.kernel);
        match std::mem::replace(&mut entry.state, Standing::Done(result)) {
            Standing::Waits(waker, _) => {
                drop(entries);
                if let Some(waker) = waker {
                    waker.wake();
                }
            }
            Standing::Abandoned => {
                let entry = entries.remove(index);
                drop(entries);
                entry.work.forget(result);
            }
            Standing::Done(_) => unreachable!("an operation is completed once"),
        }
    }
}

fn index_of(number: u64) -> usize {
    (number & u64::from(u32::MAX)) as usize
}

fn is(entry: &Entry, number: u64) -> bool {
    u64::from(entry.generation) == number >> 32
}

/// An operation that was begun. Dropped before its end, it leaves what it uses to its entry until
/// the kernel is done; a wait for a socket is given up then.
pub(super) struct Operation {
    operations: Rc<Operations>,
    number: u64,
    is_taken: bool,
}

/// What an operation that tells more than once has told.
pub(super) enum Told {
    /// The events since the last time: poll(2)'s bits.
    Events(i32),
    /// It has ended with this answer, and tells nothing more.
    End(i32, Work),
}

impl Operation {
    /// Ready when the operation has told something since this was last ready.
    #[inline]
    pub(super) fn poll_told(&mut self, cx: &mut Context<'_>) -> Poll<Told> {
        assert!(!self.is_taken, "polled after its end");
        let index = index_of(self.number);
        let mut entries = self.operations.entries.borrow_mut();
        match &mut entries[index].state {
            &mut Standing::Done(result) => {
                self.is_taken = true;
                Poll::Ready(Told::End(result, entries.remove(index).work))
            }
            Standing::Waits(Some(waker), 0) if waker.will_wake(cx.waker()) => Poll::Pending,
            Standing::Waits(waker, 0) => {
                let old = waker.replace(cx.waker().clone());
                drop(entries);
                drop(old);
                Poll::Pending
            }
            Standing::Waits(_, told) => Poll::Ready(Told::Events(std::mem::take(told))),
            Standing::Abandoned => unreachable!("its owner is here"),
        }
    }

    /// The kernel's answer, and what the operation used.
    #[inline]
    pub(super) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<(i32, Work)> {
        self.poll_told(cx).map(|told| match told {
            Told::End(result, work) => (result, work),
            Told::Events(_) => unreachable!("only a watch tells more than its end"),
        })
    }

    /// As [`Operation::poll`].
    pub(super) async fn end(mut self) -> (i32, Work) {
        std::future::poll_fn(|cx| self.poll(cx)).await
    }
}

impl Drop for Operation {
    fn drop(&mut self) {
        if self.is_taken {
            return;
        }
        let index = index_of(self.number);
        let mut entries = self.operations.entries.borrow_mut();
        let entry = &mut entries[index];
        match std::mem::replace(&mut entry.state, Standing::Abandoned) {
            Standing::Done(result) => {
                let entry = entries.remove(index);
                drop(entries);
                entry.work.forget(result);
            }
            Standing::Waits(waker, _) => {
                // It completes all the same, one way or the other.
                self.operations.kernel.give_up(self.number, &entry.work);
                drop(entries);
                drop(waker);
            }
            Standing::Abandoned => unreachable!("its owner was here"),
        }
    }
}

/// The kernel's answer as a result: a count, or what went wrong.
pub(super) fn answer(result: i32) -> io::Result<usize> {
    usize::try_from(result).map_err(|_| io::Error::from_raw_os_error(result.wrapping_neg()))
}
