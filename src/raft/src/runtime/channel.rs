//! The three kinds of channel that openraft's runtime must provide: a bounded queue (mpsc), a
//! watched value, and a oneshot.
//!
//! They behave like Tokio's. All of openraft's tasks run on one thread, so they use `Rc` and
//! `RefCell` instead of atomics and locks.

use std::cell::{Cell, Ref, RefCell};
use std::collections::VecDeque;
use std::pin::Pin;
use std::rc::{Rc, Weak};
use std::task::{Context, Poll, Waker};

use openraft::async_runtime as rt;
use tailwater_shards::sync::Notify;

/// The constructors of all three kinds of channel.
pub(crate) struct Channels;

/// The state of a bounded queue. A sender waits while the queue is full.
struct Queue<T> {
    items: RefCell<VecDeque<T>>,
    capacity: usize,
    /// Whether the receiver, or every sender, is gone.
    closed: Cell<bool>,
    readable: Notify,
    writable: Notify,
}

/// The part that all senders of a queue share. Dropping it closes the queue.
struct QueueInput<T> {
    queue: Rc<Queue<T>>,
}

pub(crate) struct QueueSender<T>(Rc<QueueInput<T>>);
pub(crate) struct WeakQueueSender<T>(Weak<QueueInput<T>>);
pub(crate) struct QueueReceiver<T>(Rc<Queue<T>>);

impl rt::Mpsc for Channels {
    type Sender<T> = QueueSender<T>;
    type Receiver<T> = QueueReceiver<T>;
    type WeakSender<T> = WeakQueueSender<T>;

    fn channel<T>(capacity: usize) -> (QueueSender<T>, QueueReceiver<T>) {
        let queue = Rc::new(Queue {
            items: RefCell::default(),
            capacity,
            closed: Cell::new(false),
            readable: Notify::new(),
            writable: Notify::new(),
        });
        let input = Rc::new(QueueInput {
            queue: queue.clone(),
        });
        (QueueSender(input), QueueReceiver(queue))
    }
}

impl<T> rt::MpscSender<Channels, T> for QueueSender<T> {
    async fn send(&self, item: T) -> Result<(), rt::SendError<T>> {
        let queue = &self.0.queue;
        while !queue.closed.get() {
            if queue.items.borrow().len() < queue.capacity {
                queue.items.borrow_mut().push_back(item);
                queue.readable.notify_all();
                return Ok(());
            }
            queue.writable.notified().await;
        }
        Err(rt::SendError(item))
    }

    fn downgrade(&self) -> WeakQueueSender<T> {
        WeakQueueSender(Rc::downgrade(&self.0))
    }
}

impl<T> rt::MpscWeakSender<Channels, T> for WeakQueueSender<T> {
    fn upgrade(&self) -> Option<QueueSender<T>> {
        self.0.upgrade().map(QueueSender)
    }
}

impl<T> rt::MpscReceiver<T> for QueueReceiver<T> {
    async fn recv(&mut self) -> Option<T> {
        loop {
            match self.try_recv() {
                Err(rt::TryRecvError::Empty) => self.0.readable.notified().await,
                result => return result.ok(),
            }
        }
    }

    fn try_recv(&mut self) -> Result<T, rt::TryRecvError> {
        let item = self.0.items.borrow_mut().pop_front();
        match item {
            Some(item) => {
                self.0.writable.notify_all();
                Ok(item)
            }
            None if self.0.closed.get() => Err(rt::TryRecvError::Disconnected),
            None => Err(rt::TryRecvError::Empty),
        }
    }
}

impl<T> Clone for QueueSender<T> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<T> Clone for WeakQueueSender<T> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<T> Drop for QueueInput<T> {
    fn drop(&mut self) {
        self.queue.closed.set(true);
        self.queue.readable.notify_all();
    }
}

impl<T> Drop for QueueReceiver<T> {
    fn drop(&mut self) {
        self.0.closed.set(true);
        self.0.writable.notify_all();
        // Drop the queued requests. They hold reply channels, whose receivers must see them close.
        drop(self.0.items.take());
    }
}

/// A value whose receivers can wait for it to change.
struct Watched<T> {
    value: RefCell<T>,
    version: Cell<u64>,
    /// Whether every sender is gone.
    closed: Cell<bool>,
    changed: Notify,
}

/// The part that all senders of a watched value share. Every other reference to the value is a
/// receiver.
struct WatchInput<T> {
    watched: Rc<Watched<T>>,
}

pub(crate) struct WatchSender<T>(Rc<WatchInput<T>>);

pub(crate) struct WatchReceiver<T> {
    watched: Rc<Watched<T>>,
    seen_version: u64,
}

impl rt::Watch for Channels {
    type Sender<T> = WatchSender<T>;
    type Receiver<T> = WatchReceiver<T>;
    type Ref<'a, T: 'a> = Ref<'a, T>;

    fn channel<T>(value: T) -> (WatchSender<T>, WatchReceiver<T>) {
        let watched = Rc::new(Watched {
            value: RefCell::new(value),
            version: Cell::new(0),
            closed: Cell::new(false),
            changed: Notify::new(),
        });
        let sender = WatchSender(Rc::new(WatchInput { watched }));
        let receiver = rt::WatchSender::subscribe(&sender);
        (sender, receiver)
    }
}

impl<T> rt::WatchSender<Channels, T> for WatchSender<T> {
    fn send(&self, value: T) -> Result<(), rt::watch::SendError<T>> {
        let has_receivers = Rc::strong_count(&self.0.watched) > 1;
        if !has_receivers {
            return Err(rt::watch::SendError(value));
        }
        self.send_if_modified(|current| {
            *current = value;
            true
        });
        Ok(())
    }

    fn send_if_modified<F: FnOnce(&mut T) -> bool>(&self, modify: F) -> bool {
        let watched = &self.0.watched;
        let modified = modify(&mut watched.value.borrow_mut());
        if modified {
            watched.version.set(watched.version.get() + 1);
            watched.changed.notify_all();
        }
        modified
    }

    fn borrow_watched(&self) -> Ref<'_, T> {
        self.0.watched.value.borrow()
    }

    fn subscribe(&self) -> WatchReceiver<T> {
        WatchReceiver {
            watched: self.0.watched.clone(),
            seen_version: self.0.watched.version.get(),
        }
    }
}

impl<T> rt::WatchReceiver<Channels, T> for WatchReceiver<T> {
    async fn changed(&mut self) -> Result<(), rt::RecvError> {
        while self.seen_version == self.watched.version.get() {
            if self.watched.closed.get() {
                return Err(rt::RecvError(()));
            }
            self.watched.changed.notified().await;
        }
        self.seen_version = self.watched.version.get();
        Ok(())
    }

    fn borrow_watched(&self) -> Ref<'_, T> {
        self.watched.value.borrow()
    }

    fn borrow_and_update(&mut self) -> Ref<'_, T> {
        self.seen_version = self.watched.version.get();
        self.watched.value.borrow()
    }
}

impl<T> Clone for WatchSender<T> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<T> Clone for WatchReceiver<T> {
    fn clone(&self) -> Self {
        Self {
            watched: self.watched.clone(),
            seen_version: self.seen_version,
        }
    }
}

impl<T> Drop for WatchInput<T> {
    fn drop(&mut self) {
        self.watched.closed.set(true);
        self.watched.changed.notify_all();
    }
}

/// The state of a channel for one value. One end knows that the other is gone when it holds the
/// only reference.
struct Slot<T> {
    value: Cell<Option<T>>,
    waker: Cell<Option<Waker>>,
}

pub(crate) struct OneshotSender<T>(Rc<Slot<T>>);
pub(crate) struct OneshotReceiver<T>(Rc<Slot<T>>);

/// The error of a receiver whose sender was dropped without sending.
#[derive(Debug, thiserror::Error)]
#[error("the sender was dropped")]
pub(crate) struct SenderDropped;

impl rt::Oneshot for Channels {
    type Sender<T> = OneshotSender<T>;
    type Receiver<T> = OneshotReceiver<T>;
    type ReceiverError = SenderDropped;

    fn channel<T>() -> (OneshotSender<T>, OneshotReceiver<T>) {
        let slot = Rc::new(Slot {
            value: Cell::new(None),
            waker: Cell::new(None),
        });
        (OneshotSender(slot.clone()), OneshotReceiver(slot))
    }
}

impl<T> rt::OneshotSender<T> for OneshotSender<T> {
    fn send(self, value: T) -> Result<(), T> {
        let is_receiver_gone = Rc::strong_count(&self.0) == 1;
        if is_receiver_gone {
            return Err(value);
        }
        // Dropping `self` wakes the receiver.
        self.0.value.set(Some(value));
        Ok(())
    }
}

impl<T> Drop for OneshotSender<T> {
    fn drop(&mut self) {
        if let Some(waker) = self.0.waker.take() {
            waker.wake();
        }
    }
}

impl<T> Future for OneshotReceiver<T> {
    type Output = Result<T, SenderDropped>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let is_sender_gone = Rc::strong_count(&self.0) == 1;
        if is_sender_gone {
            return Poll::Ready(self.0.value.take().ok_or(SenderDropped));
        }
        self.0.waker.set(Some(cx.waker().clone()));
        Poll::Pending
    }
}
