//! The operations that the kernel has, in a slab, and the futures that wait for them.
//!
//! What is asked for is a [`Work`]; how the kernel is told, and how it answers, is the
//! [`Kernel`]'s.
//!
//! Invariants:
//! - what an operation uses (a buffer, a path, a descriptor) is held by its entry in the slab,
//!   which goes when the last word on it has been read, and not before: also when the future that
//!   began it is gone;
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
use crate::engine::host;

/// A read or write that takes longer than any device does when it is not busy: the kernel may have
/// given it to a worker.
const SILENT_NANOS: u64 = 300_000;

/// The operations on files that the kernel has.
#[derive(Default)]
struct FilesUnderWay {
    all: Cell<usize>,
    for_workers: Cell<usize>,
    /// When the last one ended, or the first one began.
    moved_nanos: Cell<u64>,
}

impl FilesUnderWay {
    fn begins(&self, work: &Work, kernel: &Kernel) {
        if !work.is_of_a_file() {
            return;
        }
        if self.all.get() == 0 {
            self.moved_nanos.set(host::now_nanos());
        }
        self.all.set(self.all.get() + 1);
        let by_worker = usize::from(kernel.leaves_to_a_worker(work));
        self.for_workers.set(self.for_workers.get() + by_worker);
    }

    fn ends(&self, work: &Work, kernel: &Kernel) {
        if !work.is_of_a_file() {
            return;
        }
        self.moved_nanos.set(host::now_nanos());
        self.all.set(self.all.get() - 1);
        let by_worker = usize::from(kernel.leaves_to_a_worker(work));
        self.for_workers.set(self.for_workers.get() - by_worker);
    }

    fn need_a_worker(&self, now_nanos: u64) -> bool {
        self.for_workers.get() > 0
            || self.all.get() > 0 && now_nanos > self.moved_nanos.get() + SILENT_NANOS
    }
}

enum Standing {
    /// The kernel has it; who is woken, once somebody has asked.
    Waits(Option<Waker>),
    /// As `Waits`, of one that tells again and again until it ends; and all that it has told
    /// and nobody has taken yet, its results as bits.
    Watches(Option<Waker>, i32),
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
        // The two highest numbers stand for no entry.
        self.next_generation.set((generation + 1) % (u32::MAX - 1));
        let state = match work.tells_more_than_its_end() {
            true => Standing::Watches(None, 0),
            false => Standing::Waits(None),
        };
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
            Standing::Watches(waker, told) => {
                *told |= result;
                waker.take()
            }
            Standing::Abandoned => None,
            Standing::Waits(_) | Standing::Done(_) => unreachable!("it tells once"),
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
            Standing::Waits(waker) | Standing::Watches(waker, _) => {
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
    /// The kernel's answer, and what the operation used.
    pub(super) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<(i32, Work)> {
        assert!(!self.is_taken, "polled after its end");
        let index = index_of(self.number);
        let mut entries = self.operations.entries.borrow_mut();
        let entry = &mut entries[index];
        match &mut entry.state {
            Standing::Done(result) => {
                let result = *result;
                let entry = entries.remove(index);
                self.is_taken = true;
                Poll::Ready((result, entry.work))
            }
            Standing::Waits(Some(waker)) if waker.will_wake(cx.waker()) => Poll::Pending,
            Standing::Waits(waker) => {
                let old = waker.replace(cx.waker().clone());
                drop(entries);
                drop(old);
                Poll::Pending
            }
            Standing::Watches(..) => unreachable!("it tells more than its end"),
            Standing::Abandoned => unreachable!("its owner is here"),
        }
    }

    /// Ready when the operation has told something since this was last ready.
    pub(super) fn poll_told(&mut self, cx: &mut Context<'_>) -> Poll<Told> {
        {
            let mut entries = self.operations.entries.borrow_mut();
            if let Standing::Watches(waker, told) = &mut entries[index_of(self.number)].state {
                let told = std::mem::take(told);
                if told != 0 {
                    return Poll::Ready(Told::Events(told));
                }
                let is_held = waker
                    .as_ref()
                    .is_some_and(|held| held.will_wake(cx.waker()));
                let old = match is_held {
                    true => None,
                    false => waker.replace(cx.waker().clone()),
                };
                drop(entries);
                drop(old);
                return Poll::Pending;
            }
        }
        self.poll(cx).map(|(result, work)| Told::End(result, work))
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
            Standing::Waits(waker) | Standing::Watches(waker, _) => {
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
