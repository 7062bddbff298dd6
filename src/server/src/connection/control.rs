//! What the rest of the shard knows of a connection, and what it can tell it.

use std::cell::{Cell, RefCell};
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Waker};
use std::time::Duration;

use tailwater_shards::{Instant, now, poll_began};

use super::Holding;
use crate::census::ConnectionInfo;

/// What a connection has been told.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Order {
    /// Go on.
    Serve,
    /// Begin nothing more, answer what is in flight, end.
    Drain,
    /// End now.
    Close,
}

/// Shared by a connection's task and its shard's registry.
#[derive(Debug)]
pub(crate) struct Control {
    order: Cell<Order>,
    waker: RefCell<Option<Waker>>,
    last_active: Cell<Instant>,
    busy: Cell<bool>,
    parked: Cell<bool>,
    opened: Instant,
    peer: Option<SocketAddr>,
    /// The client's name for itself.
    client: RefCell<Arc<str>>,
    requests: Cell<u64>,
    received: Cell<u64>,
    sent: Cell<u64>,
    /// The largest frame that its client may send now: less before it has logged in.
    pub(crate) frame_bytes_max: Cell<usize>,
    /// When its client has to have logged in, if it has yet to.
    pub(crate) login_due: Cell<Option<Instant>>,
    /// Until then nothing more of it is begun: it has used up a quota.
    pub(crate) muted_until: Cell<Option<Instant>>,
    /// Whether the processor's time counts that its requests take, and what has not been counted yet.
    pub(crate) is_timed: Cell<bool>,
    pub(crate) spent: Cell<Duration>,
    /// Who has logged in, as operators see it.
    user: RefCell<Arc<str>>,
    /// What it holds of its shard's memory.
    pub(crate) holding: Rc<Holding>,
}

impl Control {
    pub(crate) fn new(peer: Option<SocketAddr>) -> Self {
        Self {
            order: Cell::new(Order::Serve),
            waker: RefCell::new(None),
            last_active: Cell::new(now()),
            busy: Cell::new(false),
            parked: Cell::new(false),
            opened: now(),
            peer,
            client: RefCell::default(),
            requests: Cell::new(0),
            received: Cell::new(0),
            sent: Cell::new(0),
            frame_bytes_max: Cell::new(usize::MAX),
            login_due: Cell::new(None),
            muted_until: Cell::new(None),
            is_timed: Cell::new(false),
            spent: Cell::default(),
            user: RefCell::default(),
            holding: Rc::default(),
        }
    }

    /// What was said last.
    pub(crate) fn order(&self) -> Order {
        self.order.get()
    }

    /// Tells the connection; an order is never taken back.
    pub(crate) fn tell(&self, order: Order) {
        if order <= self.order.get() {
            return;
        }
        self.order.set(order);
        self.wake();
    }

    /// Has the connection look at all it waits for.
    pub(crate) fn wake(&self) {
        let waker = self.waker.borrow_mut().take();
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    /// Wakes this task at the next order.
    pub(crate) fn register(&self, cx: &Context<'_>) {
        let mut waker = self.waker.borrow_mut();
        match waker.as_mut() {
            Some(held) => held.clone_from(cx.waker()),
            None => *waker = Some(cx.waker().clone()),
        }
    }

    /// So many bytes have just come.
    pub(crate) fn came(&self, bytes: usize) {
        self.last_active.set(poll_began());
        self.received.set(self.received.get() + bytes as u64);
    }

    /// A request has been answered at `at`; `sent` bytes have gone in all.
    pub(crate) fn answered(&self, sent: usize, at: Instant) {
        self.last_active.set(at);
        self.requests.set(self.requests.get() + 1);
        self.sent.set(sent as u64);
    }

    /// The client has another name for itself than before.
    pub(crate) fn calls_itself(&self, name: Arc<str>) {
        *self.client.borrow_mut() = name;
    }

    /// Somebody has logged in.
    pub(crate) fn is_used_by(&self, user: Arc<str>) {
        *self.user.borrow_mut() = user;
        self.login_due.set(None);
        self.frame_bytes_max.set(usize::MAX);
    }

    /// Who is at the other end; none if that cannot be told any more.
    pub(crate) fn peer(&self) -> Option<SocketAddr> {
        self.peer
    }

    /// What operators are told.
    pub(crate) fn told(&self, shard: u16, at: Instant) -> ConnectionInfo {
        ConnectionInfo {
            shard,
            peer: self.peer,
            client: Arc::clone(&self.client.borrow()),
            user: Arc::clone(&self.user.borrow()),
            open_for: at - self.opened,
            idle_for: self.idle_for(at),
            requests: self.requests.get(),
            received: self.received.get(),
            sent: self.sent.get(),
            held: self.holding.all(),
        }
    }

    /// Does some of the connection's work, and notes the time that it takes if its user has a quota of that.
    pub(crate) fn timed<T>(&self, work: impl FnOnce() -> T) -> T {
        let began = self.is_timed.get().then(now);
        let done = work();
        if let Some(began) = began {
            self.spent.set(self.spent.get() + (now() - began));
        }
        done
    }

    /// Says whether anything is in flight; a parked fetch is.
    pub(crate) fn set_busy(&self, busy: bool) {
        self.busy.set(busy);
    }

    /// Says whether what is in flight waits for something to happen, for as long as its client
    /// likes: a fetch.
    pub(crate) fn set_parked(&self, parked: bool) {
        self.parked.set(parked);
    }

    /// See [`Control::set_parked`].
    pub(crate) fn is_parked(&self) -> bool {
        self.parked.get()
    }

    /// How long nothing has happened, if nothing is in flight.
    pub(crate) fn idle_for(&self, at: Instant) -> Option<Duration> {
        (!self.busy.get()).then(|| at - self.last_active.get())
    }
}
