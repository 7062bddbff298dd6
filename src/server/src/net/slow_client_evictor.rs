//! Closes stalled connections when other connections are waiting for request or response memory.
//!
//! A connection is *stalled* if the broker is waiting for its peer: for the rest of a request (a
//! *frame*), or for the peer to read its responses. The connection keeps its memory meanwhile.
//!
//! Each server thread runs [`SlowClientEvictor::watch`] as a task, which does nothing while no
//! connection waits for memory. Once a pool has waiters, it proceeds in three steps:
//!
//! 1. For response memory, the connections copy their unsent bytes. That frees the WAL batches and
//!    cache chunks that those bytes reference.
//! 2. The connections that transferred less than [`SLOW_PROGRESS_BYTES`] within the current stall
//!    timeout are closed, longest stall first, until enough memory is free.
//! 3. If a user has waited for [`FAIR_WAIT_MAX`] and another holds more than twice as much, the
//!    largest holder's connections are closed if their peers decide how long they keep the memory.
//!    Otherwise a user could keep a pool for minutes, by transferring just enough not to count as
//!    stalled, or by queuing a frame behind a long poll. An administrator's connections are exempt.
//!    In the pool of clients that have not authenticated, each address counts as a user.
//!
//! Even without memory pressure, [`close_unfinished`] closes a connection whose incomplete frame
//! makes no progress ([`FRAME_STALL_MAX`]).
//!
//! A connection does not count as stalled because the broker itself is slow or busy: it polls its
//! socket once more before it is judged. Waiting for a produce to be stored is never a reason to
//! close it.
//!
//! [`SLOW_PROGRESS_BYTES`]: crate::constants::SLOW_PROGRESS_BYTES

use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::select;
use tailwater_broker::response_memory::{MemoryWaiters, ResponseMemory};
use tailwater_fair_share::{FairBudget, Priority};
use tailwater_shards::{Counter, Instant, count, now, sleep, yield_now};

use crate::constants::{
    AUTH_TIMEOUT, FAIR_WAIT_MAX, FRAME_STALL_CHECK_INTERVAL, FRAME_STALL_MAX, STALL_CHECK_INTERVAL,
    STALL_TIMEOUT_MAX, STALL_TIMEOUT_MIN, STALL_TIMEOUT_WAITERS,
};
use crate::memory::connection_usage::{ConnectionUsage, to_units};
use crate::memory::request_memory::{Pool, RequestMemory};
use crate::net::connection::{ConnectionCommand, ConnectionControl};
use crate::net::connection_registry::ConnectionRegistry;

/// Evicts a shard's stalled connections under memory pressure.
pub(crate) struct SlowClientEvictor {
    pub(crate) registry: Rc<ConnectionRegistry>,
    pub(crate) requests: RequestMemory,
    pub(crate) replies: ResponseMemory,
}

/// A memory pool that can have waiters.
#[derive(Debug, Clone, Copy)]
enum Memory {
    /// One of the pools of request memory.
    Frames(Pool),
    /// Response memory: the pool for slow readers if `lags` is set, and otherwise the pool for
    /// clients that read promptly.
    Replies { lags: bool },
}

/// A connection that holds memory and whose peer has stalled.
struct Stalled {
    control: Rc<ConnectionControl>,
    held_bytes: u64,
    duration: Duration,
}

impl Memory {
    const ALL: [Self; 6] = [
        Self::Frames(Pool::Small),
        Self::Frames(Pool::Large),
        Self::Frames(Pool::Working),
        Self::Frames(Pool::Unauthenticated),
        Self::Replies { lags: false },
        Self::Replies { lags: true },
    ];

    /// Returns the bytes that a connection holds in this pool.
    fn held_bytes(self, usage: &ConnectionUsage) -> u64 {
        match self {
            Self::Frames(pool) => usage.held(pool),
            Self::Replies { lags } => usage.replies.get()[usize::from(lags)],
        }
    }

    /// Returns how long a connection's peer has kept this pool's memory from being freed, as of
    /// `at`.
    fn stalled_for(self, usage: &ConnectionUsage, at: Instant) -> Duration {
        match self {
            Self::Frames(_) => usage.stalled_for(at),
            Self::Replies { .. } => usage.writing.stalled_for(at).unwrap_or_default(),
        }
    }

    /// Returns whether a connection's peer can decide how long it keeps this pool's memory.
    fn is_kept_by_peer(self, control: &ConnectionControl) -> bool {
        let usage = &control.usage;
        match self {
            // The peer can keep even a complete frame, by making its authentication slow.
            Self::Frames(Pool::Unauthenticated) => true,
            Self::Frames(_) => {
                usage.reading.is_blocked() || usage.writing.is_blocked() || control.is_delayed.get()
            }
            Self::Replies { .. } => usage.writing.is_blocked(),
        }
    }

    fn counter(self) -> Counter {
        match self {
            Self::Frames(_) => Counter::ClosedRequestMemory,
            Self::Replies { .. } => Counter::ClosedResponseMemory,
        }
    }
}

impl SlowClientEvictor {
    /// Reclaims memory whenever there are waiters. Never returns.
    pub(crate) async fn watch(self) {
        loop {
            let requests = pin!(self.requests.is_waited_for());
            let replies = pin!(self.replies.is_waited_for());
            select(requests, replies).await;

            while self.evict_once().await {
                sleep(STALL_CHECK_INTERVAL).await;
            }
        }
    }

    /// Reclaims memory from stalled connections. Returns whether there were waiters.
    async fn evict_once(&self) -> bool {
        let mut has_waiters = false;
        for memory in Memory::ALL {
            let waiters = self.waiters(memory).requests;
            if waiters == 0 {
                continue;
            }
            has_waiters = true;

            if let Memory::Replies { lags } = memory {
                self.request_copies(lags);
            }

            // Let the connections that seem stalled poll their sockets, so that any recent progress
            // is counted.
            repoll_stalled(&self.registry, stall_timeout(waiters)).await;

            // Copying may have freed enough, so count the waiters again.
            let waiters = self.waiters(memory);
            self.evict(memory, stall_timeout(waiters.requests), waiters.bytes);
            self.evict_largest_holder(memory, waiters.bytes);
        }
        has_waiters
    }

    /// Returns the number of waiters and the total bytes that they need.
    fn waiters(&self, memory: Memory) -> MemoryWaiters {
        match memory {
            Memory::Frames(pool) => self.requests.waiters(pool),
            Memory::Replies { lags } => self.replies.waiters(lags),
        }
    }

    /// Asks the connections that hold memory of the selected response pool to copy their unsent
    /// bytes.
    fn request_copies(&self, lags: bool) {
        self.registry.each(|control| {
            let usage = &control.usage;
            let held = usage.replies.get()[usize::from(lags)];
            if held > 0 && !usage.copies.replace(true) {
                control.wake();
            }
        });
    }

    /// Closes stalled connections, longest stall first, until `needed_bytes` bytes are freed.
    fn evict(&self, memory: Memory, stall_timeout: Duration, needed_bytes: u64) {
        let at = now();
        let mut stalled = Vec::new();
        self.registry.each(|control| {
            let held_bytes = memory.held_bytes(&control.usage);
            let duration = memory.stalled_for(&control.usage, at);
            if held_bytes > 0 && duration >= stall_timeout {
                stalled.push(Stalled {
                    control: Rc::clone(control),
                    held_bytes,
                    duration,
                });
            }
        });
        stalled.sort_by_key(|connection| std::cmp::Reverse(connection.duration));

        let mut freed_bytes = 0;
        for connection in stalled {
            if freed_bytes >= needed_bytes {
                break;
            }
            freed_bytes += connection.held_bytes;
            close(&connection.control, memory.counter(), connection.duration);
        }
    }

    /// Closes connections of the user that holds the most of a pool, if it delays another user,
    /// until `needed_bytes` are freed.
    fn evict_largest_holder(&self, memory: Memory, needed_bytes: u64) {
        let waiting = match memory {
            Memory::Frames(pool) => self.requests.waiting_principals(pool),
            Memory::Replies { lags } => self.replies.waiting_principals(lags),
        };
        let delayed = waiting.delayed_by(FAIR_WAIT_MAX);
        if delayed.is_empty() {
            return;
        }

        // Add up what each user holds. The memory of closing connections is as good as free.
        let mut holdings = FairBudget::<Option<Arc<str>>>::new(usize::MAX);
        let mut freed_bytes = 0;
        self.registry.each(|control| {
            let held_bytes = memory.held_bytes(&control.usage);
            if control.command() == ConnectionCommand::Close {
                freed_bytes += held_bytes;
            } else {
                holdings.charge(&control.usage.holder().cloned(), to_units(held_bytes));
            }
        });
        let Some(largest) = holdings.largest_owner() else {
            return;
        };
        let is_much_smaller = |principal: Arc<str>| {
            holdings.held_by(&Some(principal)) < holdings.held_by(largest) / 2
        };
        if !delayed.into_iter().any(is_much_smaller) {
            return;
        }

        self.registry.each(|control| {
            let usage = &control.usage;
            let held_bytes = memory.held_bytes(usage);
            let is_exempt = usage
                .owner()
                .is_some_and(|owner| owner.priority == Priority::Reserved);
            let is_evictable = held_bytes > 0
                && usage.holder() == largest.as_ref()
                && !is_exempt
                && memory.is_kept_by_peer(control)
                && control.command() != ConnectionCommand::Close;
            if is_evictable && freed_bytes < needed_bytes {
                freed_bytes += held_bytes;
                close(control, memory.counter(), FAIR_WAIT_MAX);
            }
        });
    }
}

/// Returns the stall timeout for the given number of waiters. The more connections wait, the
/// shorter it is.
fn stall_timeout(waiters: usize) -> Duration {
    let scaled = STALL_TIMEOUT_MAX * STALL_TIMEOUT_WAITERS
        / u32::try_from(waiters.max(1)).unwrap_or(u32::MAX);
    scaled.clamp(STALL_TIMEOUT_MIN, STALL_TIMEOUT_MAX)
}

/// Closes connections with a stalled frame or an expired authentication deadline. Never returns.
pub(crate) async fn close_unfinished(registry: Rc<ConnectionRegistry>) {
    loop {
        sleep(FRAME_STALL_CHECK_INTERVAL).await;
        repoll_stalled(&registry, FRAME_STALL_MAX).await;
        // Give the woken connections time to poll their sockets.
        sleep(STALL_CHECK_INTERVAL).await;

        let at = now();
        registry.each(|control| {
            if control.auth_deadline.get().is_some_and(|due| due <= at) {
                close(control, Counter::ClosedAuthenticationTimeout, AUTH_TIMEOUT);
            }
            if let Some(stalled_for) = control.usage.reading.stalled_for(at)
                && stalled_for >= FRAME_STALL_MAX
            {
                close(control, Counter::ClosedSlowSender, stalled_for);
            }
        });
    }
}

/// Wakes the connections that may have been stalled for `least`, so that they poll their sockets.
async fn repoll_stalled(registry: &ConnectionRegistry, least: Duration) {
    let at = now();
    registry.each(|control| {
        if control.usage.may_be_stalled(at, least) {
            control.wake();
        }
    });
    yield_now().await;
}

/// Tells a connection to close, and counts that in `counter`, unless it has been told already.
fn close(control: &ConnectionControl, counter: Counter, stalled_for: Duration) {
    if control.command() == ConnectionCommand::Close {
        return;
    }
    count(counter);
    tracing::debug!(
        reason = counter.name(),
        duration = ?stalled_for, "closing stalled connection"
    );
    control.send_command(ConnectionCommand::Close);
}

#[cfg(test)]
mod tests {
    use tailwater_broker::Owner;
    use tailwater_shards::sim::Simulation;
    use tailwater_shards::spawn;

    use super::*;
    use crate::constants::{QUEUED_PROGRESS_BYTES, SLOW_PROGRESS_BYTES, STALL_TIMEOUT_MAX};

    const MIB: usize = 1 << 20;

    fn pressure(
        registry: &Rc<ConnectionRegistry>,
        requests: &RequestMemory,
        replies: &ResponseMemory,
    ) -> SlowClientEvictor {
        SlowClientEvictor {
            registry: Rc::clone(registry),
            requests: requests.clone(),
            replies: replies.clone(),
        }
    }

    #[test]
    fn stall_timeout_shrinks_with_more_waiters() {
        assert_eq!(stall_timeout(1), STALL_TIMEOUT_MAX);
        assert_eq!(stall_timeout(8), STALL_TIMEOUT_MAX);
        assert_eq!(stall_timeout(16), STALL_TIMEOUT_MAX / 2);
        assert_eq!(stall_timeout(1_000_000), STALL_TIMEOUT_MIN);
    }

    /// Simulates a connection that polls its socket whenever it is woken, and stays blocked.
    fn spawn_polling(control: &Rc<ConnectionControl>) {
        let control = Rc::clone(control);
        let ever = Instant::from_nanos(0);
        let polling = std::future::poll_fn(move |cx| {
            control.register(cx);
            let waits = [&control.usage.reading, &control.usage.writing];
            let waits = waits
                .into_iter()
                .filter(|waits| waits.stalled_for(ever).is_some());
            waits.for_each(|waits| waits.begin());
            std::task::Poll::<()>::Pending
        });
        spawn("connection", polling).detach();
    }

    #[test]
    fn closes_only_stalled_connections_holding_contended_memory() {
        Simulation::new(1).run(async {
            let registry = Rc::<ConnectionRegistry>::default();
            let memory = RequestMemory::new(16 * MIB as u64);
            let replies = ResponseMemory::new(0);
            spawn("watch", pressure(&registry, &memory, &replies).watch()).detach();
            let registered: [_; 4] = std::array::from_fn(|_| registry.register(None));
            let [stuck, unread, progressing, served] = &registered.each_ref().map(|r| r.control());
            let mut held = Vec::new();
            for control in [stuck, unread, progressing, served] {
                spawn_polling(control);
                held.push(memory.charge(3 * MIB, &control.usage).await);
            }
            stuck.usage.reading.begin();
            unread.usage.writing.begin();
            progressing.usage.reading.begin();
            // Nothing is closed without waiters, and never for a delay that the broker causes.
            sleep(STALL_TIMEOUT_MAX * 3).await;
            let orders = || [stuck, unread, progressing, served].map(|control| control.command());
            assert_eq!(orders(), [ConnectionCommand::Serve; 4]);
            progressing.usage.reading.passed(SLOW_PROGRESS_BYTES);
            let waits = spawn("waits", {
                let memory = memory.clone();
                async move { drop(memory.charge(6 * MIB, &Rc::default()).await) }
            });
            sleep(STALL_CHECK_INTERVAL * 2).await;
            let closed = ConnectionCommand::Close;
            assert_eq!(
                orders(),
                [
                    closed,
                    closed,
                    ConnectionCommand::Serve,
                    ConnectionCommand::Serve
                ]
            );
            // Release the memory as closing the connections would.
            held.drain(..2);
            waits.await.unwrap();
        });
    }

    /// Lets three connections of `holder` and one of a small user fill the pool for large frames,
    /// and transfer just enough not to stall, while `waiter` waits. Returns which are closed.
    fn closed_while_trickling(holder: (&str, Priority), waiter: &str) -> [bool; 4] {
        let owner = |(principal, priority): (&str, Priority)| Owner {
            principal: principal.into(),
            priority,
        };
        let holder = owner(holder);
        let small = owner(("small", Priority::Normal));
        let waiter = owner((waiter, Priority::Normal));

        Simulation::new(2).run(async move {
            let registry = Rc::<ConnectionRegistry>::default();
            let memory = RequestMemory::new(16 * MIB as u64);
            let replies = ResponseMemory::new(0);
            spawn("watch", pressure(&registry, &memory, &replies).watch()).detach();

            let registered: [_; 4] = std::array::from_fn(|_| registry.register(None));
            let controls = registered.each_ref().map(|registered| registered.control());
            let owners = [small, holder.clone(), holder.clone(), holder];
            let mut held = Vec::new();
            for (control, owner) in controls.iter().zip(owners) {
                memory.assign(&control.usage, owner);
                held.push(memory.charge(3 * MIB, &control.usage).await);
                control.usage.reading.begin();
            }

            let usage = Rc::<ConnectionUsage>::default();
            memory.assign(&usage, waiter);
            let wait = async move { drop(memory.charge(3 * MIB, &usage).await) };
            spawn("wait", wait).detach();
            for _ in 0..10 {
                sleep(STALL_TIMEOUT_MAX / 2).await;
                for control in &controls {
                    control.usage.reading.passed(SLOW_PROGRESS_BYTES);
                }
            }
            controls.map(|control| control.command() == ConnectionCommand::Close)
        })
    }

    #[test]
    fn closes_slow_connections_of_the_largest_holder_only_if_it_delays_another_user() {
        let eve = ("eve", Priority::Normal);
        let one_of_the_largest = [false, true, false, false];
        assert_eq!(closed_while_trickling(eve, "alice"), one_of_the_largest);
        assert_eq!(closed_while_trickling(eve, "eve"), [false; 4]);

        let administrator = ("admin", Priority::Reserved);
        assert_eq!(closed_while_trickling(administrator, "alice"), [false; 4]);
    }

    #[test]
    fn closes_unauthenticated_connection_of_the_largest_holder_when_it_delays_another_address() {
        Simulation::new(4).run(async {
            let registry = Rc::<ConnectionRegistry>::default();
            let memory = RequestMemory::new(16 * MIB as u64);
            let replies = ResponseMemory::new(0);
            spawn("watch", pressure(&registry, &memory, &replies).watch()).detach();

            let registered = registry.register(None);
            let holder = registered.control();
            holder.usage.require_authentication("10.0.0.1".into());
            let _frame = memory.charge(MIB, &holder.usage).await;

            for (address, expected) in [
                ("10.0.0.1", ConnectionCommand::Serve),
                ("10.0.0.2", ConnectionCommand::Close),
            ] {
                let usage = Rc::<ConnectionUsage>::default();
                usage.require_authentication(address.into());
                let memory = memory.clone();
                let wait = async move { drop(memory.charge(MIB / 32, &usage).await) };
                spawn("wait", wait).detach();
                sleep(FAIR_WAIT_MAX * 2).await;
                assert_eq!(holder.command(), expected);
            }
        });
    }

    #[test]
    fn closes_slow_reader_of_the_largest_holder_when_it_delays_another_user() {
        Simulation::new(3).run(async {
            let registry = Rc::<ConnectionRegistry>::default();
            let memory = RequestMemory::new(MIB as u64);
            let replies = ResponseMemory::new(8 * MIB as u64);
            spawn("watch", pressure(&registry, &memory, &replies).watch()).detach();

            let registered = registry.register(None);
            let reader = registered.control();
            let eve = Owner {
                principal: "eve".into(),
                priority: Priority::Normal,
            };
            memory.assign(&reader.usage, eve);
            let reservation = replies.reserve(4 * MIB as u64, false).await;
            reader.usage.replies.set([reservation.bytes(), 0]);
            reader.usage.writing.begin();

            for (waiter, expected) in [
                ("eve", ConnectionCommand::Serve),
                ("alice", ConnectionCommand::Close),
            ] {
                let replies = replies.clone().for_principal(Some(&waiter.into()));
                let wait = async move { drop(replies.reserve(MIB as u64, false).await) };
                spawn("wait", wait).detach();
                for _ in 0..10 {
                    sleep(STALL_TIMEOUT_MAX / 2).await;
                    reader.usage.writing.passed(SLOW_PROGRESS_BYTES);
                }
                assert_eq!(reader.command(), expected);
            }
        });
    }

    #[test]
    fn memory_pressure_compacts_responses_and_closes_stalled_readers() {
        Simulation::new(5).run(async {
            let registry = Rc::<ConnectionRegistry>::default();
            let replies = ResponseMemory::new(8 * MIB as u64);
            let requests = RequestMemory::new(16 * MIB as u64);
            spawn("watch", pressure(&registry, &requests, &replies).watch()).detach();
            let registered: [_; 3] = std::array::from_fn(|_| registry.register(None));
            let [stuck, reads, sends] = &registered.each_ref().map(|r| r.control());
            let mut held = Vec::new();
            for control in [stuck, reads] {
                spawn_polling(control);
                control.usage.writing.begin();
                control.usage.replies.set([2 * MIB as u64, 0]);
                held.push(replies.reserve(2 * MIB as u64, false).await);
            }
            // This connection holds none of the contended memory.
            spawn_polling(sends);
            sends.usage.reading.begin();
            sleep(STALL_TIMEOUT_MAX * 3).await;
            let copies = || [stuck, reads, sends].map(|control| control.usage.copies.get());
            assert_eq!(copies(), [false; 3], "there are no waiters");
            reads.usage.writing.passed(SLOW_PROGRESS_BYTES);
            let waits = spawn("waits", {
                let replies = replies.clone();
                async move { drop(replies.reserve(2 * MIB as u64, false).await) }
            });
            sleep(STALL_CHECK_INTERVAL * 2).await;
            assert_eq!(copies(), [true, true, false]);
            let orders = [stuck, reads, sends].map(|control| control.command());
            assert_eq!(
                orders,
                [
                    ConnectionCommand::Close,
                    ConnectionCommand::Serve,
                    ConnectionCommand::Serve
                ]
            );
            // Release the memory as closing the connection would.
            drop(held.remove(0));
            waits.await.unwrap();
        });
    }

    #[test]
    fn scheduling_delay_does_not_count_as_stall() {
        Simulation::new(3).run(async {
            let registry = Rc::<ConnectionRegistry>::default();
            spawn("unfinished", close_unfinished(Rc::clone(&registry))).detach();
            let registered = registry.register(None);
            let control = registered.control();
            let reading = &control.usage.reading;
            reading.begin();
            // The connection is not polled, so its progress is unknown.
            sleep(FRAME_STALL_MAX * 2).await;
            assert_eq!(control.command(), ConnectionCommand::Serve);
            // The elapsed time does not count as a stall: most of it was scheduling delay, and the
            // next poll transfers enough bytes.
            control
                .usage
                .reading
                .begin_poll(FRAME_STALL_MAX * 2 - FRAME_STALL_CHECK_INTERVAL);
            reading.passed(QUEUED_PROGRESS_BYTES);
            reading.begin();
            let ever = Instant::from_nanos(0);
            assert_eq!(reading.stalled_for(ever), Some(FRAME_STALL_CHECK_INTERVAL));
            // Repeat with a single byte, and with the connection polling whenever it is woken.
            sleep(FRAME_STALL_MAX).await;
            control.usage.reading.begin_poll(FRAME_STALL_MAX);
            reading.passed(1);
            spawn_polling(&control);
            sleep(FRAME_STALL_CHECK_INTERVAL * 2).await;
            assert_eq!(control.command(), ConnectionCommand::Close);
        });
    }

    #[test]
    fn stalled_partial_frame_closes_connection() {
        Simulation::new(2).run(async {
            let registry = Rc::<ConnectionRegistry>::default();
            spawn("unfinished", close_unfinished(Rc::clone(&registry))).detach();
            let registered: [_; 3] = std::array::from_fn(|_| registry.register(None));
            let [stuck, progressing, between] = &registered.each_ref().map(|r| r.control());
            [stuck, progressing, between]
                .into_iter()
                .for_each(spawn_polling);
            stuck.usage.reading.begin();
            progressing.usage.reading.begin();
            sleep(FRAME_STALL_MAX - FRAME_STALL_CHECK_INTERVAL).await;
            // A trickle of single bytes is not progress.
            stuck.usage.reading.passed(1);
            progressing.usage.reading.passed(SLOW_PROGRESS_BYTES);
            assert_eq!(stuck.command(), ConnectionCommand::Serve);
            sleep(FRAME_STALL_CHECK_INTERVAL * 3).await;
            assert_eq!(stuck.command(), ConnectionCommand::Close);
            assert_eq!(progressing.command(), ConnectionCommand::Serve);
            assert_eq!(between.command(), ConnectionCommand::Serve);
        });
    }
}
