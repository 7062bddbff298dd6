//! Models of the sleep and wake protocol. A lost wakeup is a deadlock, which loom reports.

use std::future::poll_fn;
use std::task::Poll;

use loom::future::block_on;

use super::check;
use crate::mesh::ring::{Consumer, ring};
use crate::mesh::sync::{Arc, AtomicUsize, Ordering};
use crate::mesh::wake_cell::WakeCell;

/// Pops `items` items, sleeping while the rings are empty, as the mesh's drain task does.
async fn pop_all(consumers: &[Consumer<u32>], wake_cell: &WakeCell, items: usize) -> Vec<u32> {
    let mut popped = Vec::new();
    poll_fn(move |cx| {
        loop {
            // SAFETY: this is the only sleeper.
            unsafe { wake_cell.cancel_sleep() };
            let before = popped.len();
            for consumer in consumers {
                popped.extend(consumer.pop());
            }
            if popped.len() == items {
                return Poll::Ready(std::mem::take(&mut popped));
            }
            if popped.len() == before {
                // SAFETY: this is the only sleeper.
                unsafe { wake_cell.prepare_sleep(cx.waker()) };
                if consumers.iter().all(Consumer::is_empty) {
                    return Poll::Pending;
                }
            }
        }
    })
    .await
}

#[test]
fn sleeper_is_woken_for_each_item() {
    check(3, || {
        let wake_cell = Arc::new(WakeCell::new());
        let (producer, consumer) = ring(4);
        let ringing = Arc::clone(&wake_cell);
        let pushing = loom::thread::spawn(move || {
            for item in 0..3 {
                producer.push(item).unwrap();
                ringing.notify();
            }
        });
        let popped = block_on(pop_all(&[consumer], &wake_cell, 3));
        assert_eq!(popped, [0, 1, 2]);
        pushing.join().unwrap();
        // SAFETY: this is the only sleeper.
        drop(unsafe { wake_cell.take_waker() });
    });
}

#[test]
fn sleeper_is_woken_by_concurrent_notifiers() {
    check(2, || {
        let wake_cell = Arc::new(WakeCell::new());
        let mut consumers = Vec::new();
        let mut threads = Vec::new();
        for item in [0, 1] {
            let (producer, consumer) = ring(1);
            consumers.push(consumer);
            let ringing = Arc::clone(&wake_cell);
            threads.push(loom::thread::spawn(move || {
                producer.push(item).unwrap();
                ringing.notify();
            }));
        }
        let mut popped = block_on(pop_all(&consumers, &wake_cell, 2));
        popped.sort_unstable();
        assert_eq!(popped, [0, 1]);
        for thread in threads {
            thread.join().unwrap();
        }
        // SAFETY: this is the only sleeper.
        drop(unsafe { wake_cell.take_waker() });
    });
}

#[test]
fn only_one_notifier_wakes_sleeper() {
    check(3, || {
        let wake_cell = Arc::new(WakeCell::new());
        // SAFETY: this thread is the only sleeper.
        unsafe { wake_cell.prepare_sleep(std::task::Waker::noop()) };
        let rings = Arc::new(AtomicUsize::new(0));
        let threads = [(); 2].map(|()| {
            let wake_cell = Arc::clone(&wake_cell);
            let rings = Arc::clone(&rings);
            loom::thread::spawn(move || {
                if wake_cell.notify() {
                    rings.fetch_add(1, Ordering::Relaxed);
                }
            })
        });
        for thread in threads {
            thread.join().unwrap();
        }
        assert_eq!(rings.load(Ordering::Relaxed), 1);
        assert!(!wake_cell.notify(), "the sleeper is already awake");
    });
}

#[test]
fn wakes_most_recent_waker() {
    check(3, || {
        let wake_cell = Arc::new(WakeCell::new());
        let flag = Arc::new(AtomicUsize::new(0));
        // SAFETY: this thread is the only sleeper.
        unsafe { wake_cell.prepare_sleep(std::task::Waker::noop()) };
        let ringing = Arc::clone(&wake_cell);
        let raised = Arc::clone(&flag);
        let thread = loom::thread::spawn(move || {
            raised.store(1, Ordering::Relaxed);
            ringing.notify();
        });
        block_on(poll_fn(|cx| {
            if flag.load(Ordering::Relaxed) == 1 {
                return Poll::Ready(());
            }
            // SAFETY: this thread is the only sleeper.
            unsafe { wake_cell.prepare_sleep(cx.waker()) };
            match flag.load(Ordering::Relaxed) {
                1 => Poll::Ready(()),
                _ => Poll::Pending,
            }
        }));
        thread.join().unwrap();
        // SAFETY: this thread is the only sleeper.
        drop(unsafe { wake_cell.take_waker() });
    });
}

#[test]
fn take_waker_is_safe_during_wakeup() {
    check(3, || {
        let wake_cell = Arc::new(WakeCell::new());
        let ringing = Arc::clone(&wake_cell);
        block_on(poll_fn(|cx| {
            // SAFETY: this thread is the only sleeper.
            unsafe { wake_cell.prepare_sleep(cx.waker()) };
            Poll::Ready(())
        }));
        let thread = loom::thread::spawn(move || ringing.notify());
        // SAFETY: this thread is the only sleeper.
        let waker = unsafe { wake_cell.take_waker() };
        assert!(waker.is_some());
        drop(waker);
        thread.join().unwrap();
    });
}
