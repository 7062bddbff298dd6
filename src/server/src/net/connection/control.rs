//! The part of a connection's state that other tasks on the same thread (*shard*) can see and
//! change.
//!
//! The connection's task records its activity in a [`ConnectionControl`], and checks for a
//! [`ConnectionCommand`] at every poll. The idle timeout, the slow client evictor and shutdown read
//! that activity and send the commands. Handlers use the same state to throttle the client and to
//! lift the limits that apply before authentication.
//!
//! A *long poll* is a request that may wait for a long time, such as a fetch. A request is *read
//! ahead* if it has been read while the previous request is still running.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use tailwater_metadata::MetadataImage;
use tailwater_shards::{Instant, now, poll_began};

use crate::memory::connection_usage::ConnectionUsage;
use crate::net::balancer::ConnectionLoad;
use crate::observability::shard_query::ConnectionInfo;
use crate::security::revocation::Login;

/// A command to a connection, in increasing severity.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ConnectionCommand {
    /// Keep serving requests.
    Serve,
    /// Start no new requests, finish those in flight, then close.
    Drain,
    /// Close immediately.
    Close,
}

/// State shared between a connection's task and its shard's registry.
#[derive(Debug)]
pub(crate) struct ConnectionControl {
    command: Cell<ConnectionCommand>,
    waker: RefCell<Option<Waker>>,
    /// When bytes were last received or a response was last sent.
    last_active: Cell<Instant>,
    /// Whether any request is in flight.
    busy: Cell<bool>,
    /// Whether the running request is a long poll.
    parked: Cell<bool>,
    /// Whether a request has been read ahead, or is too large for that and waits in the socket.
    has_next_request: Cell<bool>,
    /// Whether the running request waits for the next request; see [`Self::next_request`].
    awaits_next_request: Cell<bool>,
    opened: Instant,
    peer: Option<SocketAddr>,
    /// The client ID.
    client: RefCell<Arc<str>>,
    /// The totals of responses sent, bytes received and bytes sent, for the admin API.
    requests: Cell<u64>,
    received: Cell<u64>,
    sent: Cell<u64>,
    /// The current frame size limit, which is lower before authentication.
    pub(crate) frame_bytes_max: Cell<usize>,
    /// The deadline for authentication; `None` once authenticated.
    pub(crate) auth_deadline: Cell<Option<Instant>>,
    /// No new request starts before this time, because the client exceeded a quota.
    pub(crate) muted_until: Cell<Option<Instant>>,
    /// Whether the connection is throttled, or runs a request other than Produce. The client can
    /// make either last long, and a frame that was read ahead keeps its memory meanwhile.
    pub(crate) is_delayed: Cell<bool>,
    /// Whether CPU time is measured, because the client has a request quota.
    pub(crate) is_timed: Cell<bool>,
    /// The CPU time that has not been charged to the request quota yet.
    pub(crate) spent: Cell<Duration>,
    /// The authenticated principal, for the admin API.
    user: RefCell<Arc<str>>,
    /// What the authentication depends on, if that can be revoked.
    pub(crate) login: RefCell<Option<Box<Login>>>,
    /// The connection's memory usage and I/O progress.
    pub(crate) usage: Rc<ConnectionUsage>,
    /// The connection's load on its shard, and any request to migrate.
    pub(crate) load: ConnectionLoad,
}

/// The fields of a [`ConnectionControl`] that an authenticated connection takes to another shard.
pub(crate) struct DetachedControl {
    opened: Instant,
    peer: Option<SocketAddr>,
    client: Arc<str>,
    user: Arc<str>,
    login: Option<Box<Login>>,
    requests: u64,
    received: u64,
    sent: u64,
    muted_until: Option<Instant>,
    is_timed: bool,
    spent: Duration,
}

impl ConnectionControl {
    pub(crate) fn new(peer: Option<SocketAddr>) -> Self {
        Self {
            command: Cell::new(ConnectionCommand::Serve),
            waker: RefCell::new(None),
            last_active: Cell::new(now()),
            busy: Cell::new(false),
            parked: Cell::new(false),
            has_next_request: Cell::new(false),
            awaits_next_request: Cell::new(false),
            opened: now(),
            peer,
            client: RefCell::default(),
            requests: Cell::new(0),
            received: Cell::new(0),
            sent: Cell::new(0),
            frame_bytes_max: Cell::new(usize::MAX),
            auth_deadline: Cell::new(None),
            muted_until: Cell::new(None),
            is_delayed: Cell::new(false),
            is_timed: Cell::new(false),
            spent: Cell::default(),
            user: RefCell::default(),
            login: RefCell::default(),
            usage: Rc::default(),
            load: ConnectionLoad::default(),
        }
    }

    /// Removes and returns the state that the connection takes to another shard.
    pub(crate) fn detach(&self) -> DetachedControl {
        DetachedControl {
            opened: self.opened,
            peer: self.peer,
            client: Arc::clone(&self.client.borrow()),
            user: self.user(),
            login: self.login.take(),
            requests: self.requests.get(),
            received: self.received.get(),
            sent: self.sent.get(),
            muted_until: self.muted_until.get(),
            is_timed: self.is_timed.get(),
            spent: self.spent.get(),
        }
    }

    /// Creates the state of a connection that has just arrived from another shard.
    pub(crate) fn attach(detached: DetachedControl) -> Self {
        let control = Self {
            opened: detached.opened,
            client: RefCell::new(detached.client),
            user: RefCell::new(detached.user),
            login: RefCell::new(detached.login),
            requests: Cell::new(detached.requests),
            received: Cell::new(detached.received),
            sent: Cell::new(detached.sent),
            muted_until: Cell::new(detached.muted_until),
            is_timed: Cell::new(detached.is_timed),
            spent: Cell::new(detached.spent),
            ..Self::new(detached.peer)
        };
        control.load.migrated_at.set(Some(now()));
        control
    }

    /// Returns the current command.
    pub(crate) fn command(&self) -> ConnectionCommand {
        self.command.get()
    }

    /// Sends a command to the connection. A command never overrides a more severe one.
    pub(crate) fn send_command(&self, command: ConnectionCommand) {
        if command <= self.command.get() {
            return;
        }
        self.command.set(command);
        self.wake();
    }

    /// Wakes the connection's task, so that it polls everything it waits for.
    pub(crate) fn wake(&self) {
        let waker = self.waker.borrow_mut().take();
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    /// Registers the task to be woken by the next command.
    pub(crate) fn register(&self, cx: &Context<'_>) {
        let mut waker = self.waker.borrow_mut();
        match waker.as_mut() {
            Some(held) => held.clone_from(cx.waker()),
            None => *waker = Some(cx.waker().clone()),
        }
    }

    /// Records whether the next request has arrived, and wakes a long poll that waits for that.
    #[inline]
    pub(crate) fn set_has_next_request(&self, has_next_request: bool) {
        self.has_next_request.set(has_next_request);
        if self.awaits_next_request.take() && self.is_parked() {
            self.wake();
        }
    }

    /// Waits until the client has sent another request. A follower's waiting fetch uses this to end
    /// early. Must be awaited on the connection's task.
    pub(crate) async fn next_request(&self) {
        poll_fn(|cx| {
            if self.has_next_request.get() {
                return Poll::Ready(());
            }
            self.register(cx);
            self.awaits_next_request.set(true);
            Poll::Pending
        })
        .await;
    }

    /// Waits until the connection is told to drain or close.
    pub(crate) async fn stopped(&self) {
        poll_fn(|cx| {
            self.register(cx);
            match self.command() {
                ConnectionCommand::Serve => Poll::Pending,
                ConnectionCommand::Drain | ConnectionCommand::Close => Poll::Ready(()),
            }
        })
        .await;
    }

    /// Records that `bytes` bytes were received.
    pub(crate) fn record_received(&self, bytes: usize) {
        self.last_active.set(poll_began());
        self.received.set(self.received.get() + bytes as u64);
    }

    /// Records that a response was sent at `at`. `sent` is the connection's total of bytes sent.
    pub(crate) fn responded(&self, sent: usize, at: Instant) {
        self.last_active.set(at);
        self.requests.set(self.requests.get() + 1);
        self.sent.set(sent as u64);
    }

    /// Records a changed client ID.
    pub(crate) fn set_client_id(&self, name: Arc<str>) {
        *self.client.borrow_mut() = name;
    }

    /// Records the authenticated principal and lifts the pre-authentication limits.
    pub(crate) fn set_principal(&self, user: Arc<str>) {
        *self.user.borrow_mut() = user;
        self.auth_deadline.set(None);
        self.frame_bytes_max.set(usize::MAX);
    }

    /// Returns the authenticated principal, which is empty before authentication.
    pub(crate) fn user(&self) -> Arc<str> {
        Arc::clone(&self.user.borrow())
    }

    /// Returns why the connection's credentials are no longer valid, or `None` if they still are.
    pub(crate) fn revocation(&self, image: &MetadataImage) -> Option<&'static str> {
        self.login.borrow_mut().as_mut()?.revocation(image)
    }

    /// Returns the client's address, if it is known.
    pub(crate) fn peer(&self) -> Option<SocketAddr> {
        self.peer
    }

    /// Returns a snapshot for the admin API.
    pub(crate) fn info(&self, shard: u16, at: Instant) -> ConnectionInfo {
        ConnectionInfo {
            shard,
            peer: self.peer,
            client: Arc::clone(&self.client.borrow()),
            user: self.user(),
            open_for: at - self.opened,
            idle_for: self.idle_for(at),
            requests: self.requests.get(),
            received: self.received.get(),
            sent: self.sent.get(),
            held: self.usage.all(),
        }
    }

    /// Runs `work`, which is one poll of the connection. Measures its duration if the client has a
    /// request quota, or if the balancer is taking a sample.
    pub(crate) fn timed<T>(&self, work: impl FnOnce() -> T) -> T {
        self.load.record_poll();
        let has_quota = self.is_timed.get();
        let began = (has_quota || self.load.is_sampled()).then(now);
        let done = work();

        if let Some(began) = began {
            let cpu_time = now() - began;
            self.load.record_cpu_time(cpu_time);
            if has_quota {
                self.spent.set(self.spent.get() + cpu_time);
            }
        }
        done
    }

    /// Sets whether any request is in flight, including a waiting fetch.
    pub(crate) fn set_busy(&self, busy: bool) {
        self.busy.set(busy);
    }

    /// Sets whether the request in flight is a long poll, such as a fetch, whose duration the
    /// client controls.
    pub(crate) fn set_parked(&self, parked: bool) {
        self.parked.set(parked);
    }

    /// Returns whether the request in flight is a long poll.
    pub(crate) fn is_parked(&self) -> bool {
        self.parked.get()
    }

    /// Returns the time since the last activity, or `None` if a request is in flight.
    pub(crate) fn idle_for(&self, at: Instant) -> Option<Duration> {
        (!self.busy.get()).then(|| at - self.last_active.get())
    }
}
