//! Closes stalled connections when other connections are waiting for request or response memory.
//!
//! Nothing is done while there are no waiters, because usage is within budget. Once there are, connections copy their
//! unsent response bytes, which frees the WAL batches and cache chunks that those reference. Then connections that
//! transferred less than [`SLOW_PROGRESS_BYTES`] within the current stall timeout are closed, longest stall first,
//! until enough memory is free. An incomplete frame must make progress even without memory pressure
//! ([`FRAME_STILL_MAX`]).
//!
//! A connection is never closed because the broker itself is slow or busy with others: it polls its socket once more
//! before it is evaluated.
//!
//! [`SLOW_PROGRESS_BYTES`]: crate::limits::SLOW_PROGRESS_BYTES

use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::select;
use tailwater_broker::fetch::ReplyMemory;
use tailwater_shards::{Counter, Instant, count, now, sleep, yield_now};

use crate::connection::{Control, Holding, Order};
use crate::limits::{
    FRAME_LOOK_INTERVAL, FRAME_STILL_MAX, LOGIN_MAX, SLOW_LOOK_INTERVAL, SLOW_PATIENCE_MAX,
    SLOW_PATIENCE_MIN, SLOW_WAITERS_PATIENTLY,
};
use crate::registry::Registry;
use crate::request_memory::{Pool, RequestMemory};

/// Evicts a shard's stalled connections under memory pressure.
pub(crate) struct Pressure {
    pub(crate) registry: Rc<Registry>,
    pub(crate) requests: RequestMemory,
    pub(crate) replies: ReplyMemory,
}

/// A memory pool that can have waiters.
#[derive(Debug, Clone, Copy)]
enum Memory {
    Frames(Pool),
    /// Response memory, of either lagging or prompt readers.
    Replies {
        lags: bool,
    },
}

impl Memory {
    const ALL: [Self; 5] = [
        Self::Frames(Pool::Small),
        Self::Frames(Pool::Large),
        Self::Frames(Pool::Working),
        Self::Replies { lags: false },
        Self::Replies { lags: true },
    ];

    /// Returns the bytes that a connection holds in this pool, and how long its peer has been stalled at `at`.
    fn held(self, holding: &Holding, at: Instant) -> (u64, Duration) {
        match self {
            Self::Frames(pool) => (holding.held(pool), holding.stands_still(at)),
            Self::Replies { lags } => {
                let still = holding.writing.stands_still(at);
                let held = holding.replies.get()[usize::from(lags)];
                (held, still.unwrap_or_default())
            }
        }
    }

    fn counter(self) -> Counter {
        match self {
            Self::Frames(_) => Counter::ClosedRequestMemory,
            Self::Replies { .. } => Counter::ClosedReplyMemory,
        }
    }
}

impl Pressure {
    /// Reclaims memory whenever there are waiters. Never returns.
    pub(crate) async fn watch(self) {
        loop {
            let requests = pin!(self.requests.is_waited_for());
            let replies = pin!(self.replies.is_waited_for());
            select(requests, replies).await;
            while self.relieve().await {
                sleep(SLOW_LOOK_INTERVAL).await;
            }
        }
    }

    /// Reclaims memory from stalled connections. Returns whether there were waiters.
    async fn relieve(&self) -> bool {
        let mut any = false;
        for memory in Memory::ALL {
            let (waiters, _) = self.waiters(memory);
            if waiters == 0 {
                continue;
            }
            any = true;
            if let Memory::Replies { lags } = memory {
                self.have_copied(lags);
            }
            look_again(&self.registry, patience(waiters)).await;
            // Copying may have freed enough, so count the waiters again.
            let (waiters, wanted) = self.waiters(memory);
            self.press(memory, patience(waiters), wanted);
        }
        any
    }

    /// Returns the number of waiters and the total bytes that they need.
    fn waiters(&self, memory: Memory) -> (usize, u64) {
        match memory {
            Memory::Frames(pool) => self.requests.waiters(pool),
            Memory::Replies { lags } => self.replies.waiters(lags),
        }
    }

    /// Asks connections to copy their unsent response bytes.
    fn have_copied(&self, lags: bool) {
        self.registry.each(|control| {
            let holding = &control.holding;
            let held = holding.replies.get()[usize::from(lags)];
            if held > 0 && !holding.copies.replace(true) {
                control.wake();
            }
        });
    }

    /// Closes stalled connections, longest stall first, until `wanted` bytes are freed.
    fn press(&self, memory: Memory, patience: Duration, wanted: u64) {
        let at = now();
        let mut still: Vec<(Duration, u64, Rc<Control>)> = Vec::new();
        self.registry.each(|control| {
            let (held, stands_still) = memory.held(&control.holding, at);
            if held > 0 && stands_still >= patience {
                still.push((stands_still, held, Rc::clone(control)));
            }
        });
        still.sort_by_key(|(stands_still, ..)| std::cmp::Reverse(*stands_still));
        let mut freed = 0;
        for (stands_still, held, control) in still {
            if freed >= wanted {
                break;
            }
            freed += held;
            close(&control, memory.counter(), stands_still);
        }
    }
}

/// Returns the stall timeout for the given number of waiters.
fn patience(waiters: usize) -> Duration {
    let share = SLOW_PATIENCE_MAX * SLOW_WAITERS_PATIENTLY
        / u32::try_from(waiters.max(1)).unwrap_or(u32::MAX);
    share.clamp(SLOW_PATIENCE_MIN, SLOW_PATIENCE_MAX)
}

/// Closes connections with a stalled frame or an expired authentication deadline. Never returns.
pub(crate) async fn close_unfinished(registry: Rc<Registry>) {
    loop {
        sleep(FRAME_LOOK_INTERVAL).await;
        look_again(&registry, FRAME_STILL_MAX).await;
        // Give the woken connections time to poll their sockets.
        sleep(SLOW_LOOK_INTERVAL).await;
        let at = now();
        registry.each(|control| {
            let still = control.holding.reading.stands_still(at);
            if control.login_due.get().is_some_and(|due| due <= at) {
                close(control, Counter::ClosedSlowLogin, LOGIN_MAX);
            }
            if still.is_some_and(|still| still >= FRAME_STILL_MAX) {
                close(
                    control,
                    Counter::ClosedSlowSender,
                    still.unwrap_or_default(),
                );
            }
        });
    }
}

/// Wakes the connections that may have been stalled for `least`, so that they poll their sockets.
async fn look_again(registry: &Registry, least: Duration) {
    let at = now();
    registry.each(|control| {
        if control.holding.may_stand_still(at, least) {
            control.wake();
        }
    });
    yield_now().await;
}

fn close(control: &Control, counter: Counter, stands_still: Duration) {
    if control.order() == Order::Close {
        return;
    }
    count(counter);
    tracing::debug!(
        reason = counter.name(),
        duration = ?stands_still, "closing stalled connection"
    );
    control.tell(Order::Close);
}

#[cfg(test)]
mod tests {
    use tailwater_shards::sim::Simulation;
    use tailwater_shards::spawn;

    use super::*;
    use crate::limits::{LINE_PROGRESS_BYTES, SLOW_PATIENCE_MAX, SLOW_PROGRESS_BYTES};

    const MIB: usize = 1 << 20;

    fn pressure(
        registry: &Rc<Registry>,
        requests: &RequestMemory,
        replies: &ReplyMemory,
    ) -> Pressure {
        Pressure {
            registry: Rc::clone(registry),
            requests: requests.clone(),
            replies: replies.clone(),
        }
    }

    #[test]
    fn the_more_wait_the_less_patience_there_is() {
        assert_eq!(patience(1), SLOW_PATIENCE_MAX);
        assert_eq!(patience(8), SLOW_PATIENCE_MAX);
        assert_eq!(patience(16), SLOW_PATIENCE_MAX / 2);
        assert_eq!(patience(1_000_000), SLOW_PATIENCE_MIN);
    }

    /// Simulates a connection that polls its socket whenever it is woken, and stays blocked.
    fn looks(control: &Rc<Control>) {
        let (control, ever) = (Rc::clone(control), Instant::from_nanos(0));
        let look = std::future::poll_fn(move |cx| {
            control.register(cx);
            let waits = [&control.holding.reading, &control.holding.writing];
            let waits = waits
                .into_iter()
                .filter(|waits| waits.stands_still(ever).is_some());
            waits.for_each(|waits| waits.begin());
            std::task::Poll::<()>::Pending
        });
        spawn("connection", look).detach();
    }

    #[test]
    fn who_stands_still_with_memory_that_others_want_is_closed_and_who_gets_on_is_not() {
        Simulation::new(1).run(async {
            let registry = Rc::<Registry>::default();
            let memory = RequestMemory::new(16 * MIB as u64);
            let replies = ReplyMemory::new(0);
            spawn("watch", pressure(&registry, &memory, &replies).watch()).detach();
            let registered: [_; 4] = std::array::from_fn(|_| registry.register(None));
            let [stuck, unread, gets_on, served] = &registered.each_ref().map(|r| r.control());
            let mut held = Vec::new();
            for control in [stuck, unread, gets_on, served] {
                looks(control);
                held.push(memory.charge(3 * MIB, &control.holding).await);
            }
            stuck.holding.reading.begin();
            unread.holding.writing.begin();
            gets_on.holding.reading.begin();
            // Nothing is closed without waiters, and never for a delay that the broker causes.
            sleep(SLOW_PATIENCE_MAX * 3).await;
            let orders = || [stuck, unread, gets_on, served].map(|control| control.order());
            assert_eq!(orders(), [Order::Serve; 4]);
            gets_on.holding.reading.passed(SLOW_PROGRESS_BYTES);
            let waits = spawn("waits", {
                let memory = memory.clone();
                async move { drop(memory.charge(6 * MIB, &Rc::default()).await) }
            });
            sleep(SLOW_LOOK_INTERVAL * 2).await;
            let closed = Order::Close;
            assert_eq!(orders(), [closed, closed, Order::Serve, Order::Serve]);
            // Release the memory as closing the connections would.
            held.drain(..2);
            waits.await.unwrap();
        });
    }

    #[test]
    fn replies_are_copied_for_those_who_wait_and_who_reads_nothing_is_closed() {
        Simulation::new(5).run(async {
            let registry = Rc::<Registry>::default();
            let replies = ReplyMemory::new(8 * MIB as u64);
            let requests = RequestMemory::new(16 * MIB as u64);
            spawn("watch", pressure(&registry, &requests, &replies).watch()).detach();
            let registered: [_; 3] = std::array::from_fn(|_| registry.register(None));
            let [stuck, reads, sends] = &registered.each_ref().map(|r| r.control());
            let mut held = Vec::new();
            for control in [stuck, reads] {
                looks(control);
                control.holding.writing.begin();
                control.holding.replies.set([2 * MIB as u64, 0]);
                held.push(replies.reserve(2 * MIB as u64, false).await);
            }
            // This connection holds none of the contended memory.
            looks(sends);
            sends.holding.reading.begin();
            sleep(SLOW_PATIENCE_MAX * 3).await;
            let copies = || [stuck, reads, sends].map(|control| control.holding.copies.get());
            assert_eq!(copies(), [false; 3], "there are no waiters");
            reads.holding.writing.passed(SLOW_PROGRESS_BYTES);
            let waits = spawn("waits", {
                let replies = replies.clone();
                async move { drop(replies.reserve(2 * MIB as u64, false).await) }
            });
            sleep(SLOW_LOOK_INTERVAL * 2).await;
            assert_eq!(copies(), [true, true, false]);
            let orders = [stuck, reads, sends].map(|control| control.order());
            assert_eq!(orders, [Order::Close, Order::Serve, Order::Serve]);
            // Release the memory as closing the connection would.
            drop(held.remove(0));
            waits.await.unwrap();
        });
    }

    #[test]
    fn nobody_waits_for_a_peer_while_others_go_before_its_connection() {
        Simulation::new(3).run(async {
            let registry = Rc::<Registry>::default();
            spawn("unfinished", close_unfinished(Rc::clone(&registry))).detach();
            let registered = registry.register(None);
            let control = registered.control();
            let reading = &control.holding.reading;
            reading.begin();
            // The connection is not polled, so its progress is unknown.
            sleep(FRAME_STILL_MAX * 2).await;
            assert_eq!(control.order(), Order::Serve);
            // Most of that time was scheduling delay, and enough bytes have arrived.
            control
                .holding
                .reading
                .look(FRAME_STILL_MAX * 2 - FRAME_LOOK_INTERVAL);
            reading.passed(LINE_PROGRESS_BYTES);
            reading.begin();
            let ever = Instant::from_nanos(0);
            assert_eq!(reading.stands_still(ever), Some(FRAME_LOOK_INTERVAL));
            // Repeat with a single byte, and with the connection polling whenever it is woken.
            sleep(FRAME_STILL_MAX).await;
            control.holding.reading.look(FRAME_STILL_MAX);
            reading.passed(1);
            looks(&control);
            sleep(FRAME_LOOK_INTERVAL * 2).await;
            assert_eq!(control.order(), Order::Close);
        });
    }

    #[test]
    fn a_frame_that_has_begun_gets_on_or_its_connection_is_closed() {
        Simulation::new(2).run(async {
            let registry = Rc::<Registry>::default();
            spawn("unfinished", close_unfinished(Rc::clone(&registry))).detach();
            let registered: [_; 3] = std::array::from_fn(|_| registry.register(None));
            let [stuck, gets_on, between] = &registered.each_ref().map(|r| r.control());
            [stuck, gets_on, between].into_iter().for_each(looks);
            stuck.holding.reading.begin();
            gets_on.holding.reading.begin();
            sleep(FRAME_STILL_MAX - FRAME_LOOK_INTERVAL).await;
            // A trickle of single bytes is not progress.
            stuck.holding.reading.passed(1);
            gets_on.holding.reading.passed(SLOW_PROGRESS_BYTES);
            assert_eq!(stuck.order(), Order::Serve);
            sleep(FRAME_LOOK_INTERVAL * 3).await;
            assert_eq!(stuck.order(), Order::Close);
            assert_eq!(gets_on.order(), Order::Serve);
            assert_eq!(between.order(), Order::Serve);
        });
    }
}
