//! A shard's memory budget for fetched records and other large responses, between the log and the
//! socket.
//!
//! A fetch takes a [`ResponseReservation`] from [`ResponseMemory`] right before it reads, and holds
//! no reservation while it waits for records or for the disk cache to be filled. The sender of the
//! response keeps the reservation until the last byte is written, and shrinks it after copying the
//! remainder into an exactly sized buffer.
//!
//! Records are normally not copied. They are slices of larger buffers: a *WAL batch* (one write to
//! the write-ahead log, with many appends) or a chunk read from a segment file. A slice keeps its
//! whole buffer alive, so the whole buffer is charged. The extra bytes are the slice's *slack*.
//!
//! The budget has two FIFO halves: one for clients that keep up, and one for *lagging* clients,
//! which have not read earlier responses yet. A parameter `lags` selects the second half. Clients
//! that do not read thus cannot starve clients that do. At the limit a fetch waits, which is
//! counted in a metric; dropping the future cancels the wait. A client that keeps up waits only if
//! it has data to read and no batch fits in [`FETCH_BYTES_FREE`], so a long queue does not delay
//! small reads.
//!
//! Invariant: no task waits for memory while holding some, so every holder can finish or be closed.
//! This module must not depend on connections.
//!
//! A gauge of all live buffers minus the caches would be exact, but would identify the offending
//! connection only after the memory is used.

use crate::Parts;
use bytes::Bytes;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tailwater_shards::sync::{Budget, Permit, Semaphore};
use tailwater_shards::{Allocation, Counter, Instant, count, count_many, now};

/// The memory that a fetch reserves beyond its records: the rest of one WAL batch, or of the first
/// and last chunk of a read from disk.
pub(crate) const SLACK_BYTES: usize = 512 << 10;

/// The size from which a read is not copied while its buffers fit in the reservation.
pub(crate) const LARGE_READ_BYTES: usize = 64 << 10;

/// The minimum reservation of a fetch, so that a batch of the default `message.max.bytes` fits on
/// the first attempt.
pub(crate) const FETCH_BYTES_MIN: usize = 1 << 20;

/// Record bytes that a fetch may return without reserving response memory, if its client has read
/// its earlier responses. The records are copied and charged to the connection, like other small
/// responses.
pub const FETCH_BYTES_FREE: usize = 4 << 10;

/// A fetch reserves at most 1/`FETCH_DIVISOR` of its half of the response memory budget, to leave
/// memory for others. A single larger batch may take the whole half.
const FETCH_DIVISOR: u64 = 4;

/// The requests that wait for one pool of memory.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct MemoryWaiters {
    /// The number of requests.
    pub requests: usize,
    /// The bytes that they need in total.
    pub bytes: u64,
}

/// The principals whose requests wait for one pool of memory. They let the server tell a user that
/// delays others from a user that only delays itself.
#[derive(Debug, Default)]
pub struct WaitingPrincipals {
    /// The principal of each request and the start of its wait, in the order of arrival.
    by_arrival: RefCell<BTreeMap<u64, (Arc<str>, Instant)>>,
    next_id: Cell<u64>,
}

/// A request's entry in [`WaitingPrincipals`], removed on drop.
#[derive(Debug)]
#[must_use = "dropping the entry ends the wait"]
pub struct WaitingEntry<'a> {
    waiting: &'a WaitingPrincipals,
    id: u64,
}

impl Drop for WaitingEntry<'_> {
    fn drop(&mut self) {
        self.waiting.by_arrival.borrow_mut().remove(&self.id);
    }
}

impl WaitingPrincipals {
    /// Records that a request of `principal` starts to wait.
    pub fn enter(&self, principal: &Arc<str>) -> WaitingEntry<'_> {
        let id = self.next_id.replace(self.next_id.get() + 1);
        let wait = (Arc::clone(principal), now());
        self.by_arrival.borrow_mut().insert(id, wait);
        WaitingEntry { waiting: self, id }
    }

    /// Returns the principal of each request that has waited for at least `least`.
    #[must_use]
    pub fn delayed_by(&self, least: Duration) -> Vec<Arc<str>> {
        let at = now();
        let by_arrival = self.by_arrival.borrow();
        let delayed = by_arrival
            .values()
            .take_while(|(_, since)| at - *since >= least);
        delayed
            .map(|(principal, _)| Arc::clone(principal))
            .collect()
    }
}

/// A shard's response memory budget. Clones share the same budget.
#[derive(Clone, Debug)]
pub struct ResponseMemory {
    /// The two halves, indexed by `usize::from(lags)`: 0 for clients that keep up, 1 for lagging
    /// clients.
    budget: Budget,
    /// The size of each half, in bytes.
    half: u64,
    /// The queued requests of each half, indexed like `budget`.
    queued: Rc<[Queue; 2]>,
    /// The principal for which this handle reserves memory, if it is known.
    principal: Option<Arc<str>>,
}

/// The number and estimated bytes of the queued requests that will later reserve memory from one
/// half of the budget.
#[derive(Debug, Default)]
struct Queue {
    count: Cell<usize>,
    bytes: Cell<u64>,
    /// The principals of the requests that already wait for this half.
    principals: WaitingPrincipals,
}

/// Guard that counts a request as queued for response memory until it is dropped.
#[derive(Debug)]
#[must_use = "dropping the guard leaves the queue"]
pub struct Queued {
    queued: Rc<[Queue; 2]>,
    lags: bool,
    bytes: u64,
}

impl Drop for Queued {
    fn drop(&mut self) {
        let queue = &self.queued[usize::from(self.lags)];
        queue.count.set(queue.count.get() - 1);
        queue.bytes.set(queue.bytes.get() - self.bytes);
    }
}

impl ResponseMemory {
    /// Creates a budget of `bytes_max` bytes, raised if necessary to fit two single-batch fetches.
    #[must_use]
    pub fn new(bytes_max: u64) -> Self {
        let half = (bytes_max / 2).max((FETCH_BYTES_MIN + SLACK_BYTES) as u64);
        Self {
            budget: Budget::new([half, half].map(Semaphore::new)),
            half,
            queued: Rc::default(),
            principal: None,
        }
    }

    /// Returns a handle whose waits are attributed to `principal`.
    #[must_use]
    pub fn for_principal(self, principal: Option<&Arc<str>>) -> Self {
        Self {
            principal: principal.cloned(),
            ..self
        }
    }

    /// Returns the principals that wait for the half that `lags` selects.
    #[must_use]
    pub fn waiting_principals(&self, lags: bool) -> &WaitingPrincipals {
        &self.queued[usize::from(lags)].principals
    }

    /// Returns the number of requests waiting for memory and the bytes they need, in the half of
    /// the budget for lagging clients if `lags` is set, or else in the other half. Queued requests
    /// are included only while at least one request is waiting for memory.
    #[must_use]
    pub fn waiters(&self, lags: bool) -> MemoryWaiters {
        let half = usize::from(lags);
        let queue = &self.queued[half];
        let waiting = self.budget.waiters(half);
        if waiting == 0 {
            return MemoryWaiters::default();
        }

        let requests = waiting + queue.count.get();
        let bytes = self.budget.wanted(half) + queue.bytes.get();
        MemoryWaiters { requests, bytes }
    }

    /// Registers a queued request that will later reserve about `bytes`.
    pub fn queue(&self, bytes: u64, lags: bool) -> Queued {
        let queue = &self.queued[usize::from(lags)];
        queue.count.set(queue.count.get() + 1);
        queue.bytes.set(queue.bytes.get() + bytes);
        Queued {
            queued: Rc::clone(&self.queued),
            lags,
            bytes,
        }
    }

    /// Returns the most bytes that one response may reserve.
    #[must_use]
    pub fn reply_bytes_max(&self) -> u64 {
        self.half
    }

    /// Returns the bytes currently reserved.
    #[must_use]
    pub fn held(&self) -> u64 {
        let held = |half| self.half - self.budget.free(half);
        held(0) + held(1)
    }

    /// Completes when a request is waiting for memory.
    pub async fn is_waited_for(&self) {
        self.budget.is_waited_for().await;
    }

    /// Returns the bytes to reserve for a fetch of up to `bytes_max` record bytes.
    pub(crate) fn reservation(&self, bytes_max: usize) -> u64 {
        let fetch_bytes_max = (self.half / FETCH_DIVISOR).max(FETCH_BYTES_MIN as u64);
        let wanted = (bytes_max as u64).clamp(FETCH_BYTES_MIN as u64, fetch_bytes_max);
        (wanted + SLACK_BYTES as u64).min(self.half)
    }

    /// Reserves `bytes`, capped at one half of the budget, if that is possible without waiting.
    pub(crate) fn try_reserve(&self, bytes: u64, lags: bool) -> Option<ResponseReservation> {
        let half = usize::from(lags);
        let permit = self.budget.try_take(half, bytes.min(self.half))?;
        Some(ResponseReservation { lags, permit })
    }

    /// Reserves `bytes`, capped at one half of the budget, waiting if necessary.
    pub async fn reserve(&self, bytes: u64, lags: bool) -> ResponseReservation {
        if let Some(held) = self.try_reserve(bytes, lags) {
            return held;
        }
        count(Counter::BackpressureResponseMemory);
        let waiting = self.waiting_principals(lags);
        let _entry = self
            .principal
            .as_ref()
            .map(|principal| waiting.enter(principal));
        let permit = self.budget.take(usize::from(lags), bytes).await;
        ResponseReservation { lags, permit }
    }

    /// Returns whether a reservation for a single batch would take most of a half of the budget.
    /// Such a reservation belongs in the half for lagging clients, so that its transfer does not
    /// delay the clients that keep up.
    pub(crate) fn needs_lagging_half(&self, bytes: u64) -> bool {
        bytes > self.reservation(usize::MAX).max(self.half / 2)
    }

    /// Returns whether `held` is the largest possible reservation.
    pub(crate) fn fills_half(&self, held: &ResponseReservation) -> bool {
        held.bytes() >= self.half
    }
}

/// A reservation of response memory, released on drop.
#[derive(Debug)]
#[must_use = "dropping the reservation releases the memory"]
pub struct ResponseReservation {
    lags: bool,
    permit: Permit,
}

impl ResponseReservation {
    /// Returns whether the reservation is in the half of the budget for lagging clients, which have
    /// unread responses.
    #[must_use]
    pub fn lags(&self) -> bool {
        self.lags
    }

    /// Returns the reserved bytes.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.permit.count()
    }

    /// Returns the part of the reservation that records may use.
    pub(crate) fn record_bytes(&self) -> usize {
        let bytes = usize::try_from(self.bytes()).unwrap_or(usize::MAX);
        bytes.saturating_sub(SLACK_BYTES)
    }

    /// Releases all but `bytes` of the reservation.
    pub fn shrink_to(&mut self, bytes: u64) {
        self.permit.shrink_to(bytes);
    }
}

/// Tracks the allocations that one shard's part of a response keeps alive, on the shard that owns
/// the memory.
///
/// A slice of records keeps its whole allocation alive. The bytes of the allocation outside the
/// slice are its slack: a 1 KiB slice of a 256 KiB WAL batch has 255 KiB of slack.
/// [`RetainedBuffers::keep`] copies a slice when its slack does not fit.
///
/// Invariant: the allocations total at most `bytes_max + slack_max`, apart from a first batch that
/// exceeds `bytes_max`.
pub(crate) struct RetainedBuffers {
    /// The allocations that have been charged in full.
    allocations: Parts<Allocation>,
    /// The limit on record bytes.
    bytes_max: usize,
    /// The memory that may be retained in addition to the record bytes.
    slack_max: usize,
    /// The unused bytes that small slices may still keep alive.
    slack_left: usize,
    record_bytes: usize,
    /// The size of the allocations, and of the records outside them.
    retained_bytes: usize,
    /// Whether reads are shortened to leave room for the buffers around them.
    leaves_room: bool,
}

impl RetainedBuffers {
    pub(crate) fn new(bytes_max: usize, slack_max: usize) -> Self {
        Self {
            allocations: Parts::new(),
            bytes_max,
            slack_max,
            slack_left: slack_max,
            record_bytes: 0,
            retained_bytes: 0,
            leaves_room: false,
        }
    }

    /// Returns the memory that the kept slices retain.
    pub(crate) fn retained_bytes(&self) -> usize {
        self.retained_bytes
    }

    /// Makes [`Self::bytes_left`] leave room for slack from now on, as it does after a large read.
    /// Does nothing if the limits are so low that this room would take more than half of them.
    pub(crate) fn expect_large_read(&mut self) {
        self.leaves_room |= self.bytes_max + self.slack_max >= 2 * SLACK_BYTES;
    }

    /// Returns the byte limit of the next read. After a large read, the limit leaves room for the
    /// slack of the next read, so that a response is shortened instead of copied.
    pub(crate) fn bytes_left(&self) -> usize {
        let left = self.bytes_max.saturating_sub(self.record_bytes);
        if !self.leaves_room {
            return left;
        }
        let room = (self.bytes_max + self.slack_max).saturating_sub(self.retained_bytes);
        left.min(room.saturating_sub(SLACK_BYTES))
    }

    /// Returns whether a read of `bytes` bytes fits in the limit. A large read must also have room
    /// for its slack, so that it is not copied.
    pub(crate) fn has_room_for(&self, bytes: usize) -> bool {
        let room = (self.bytes_max + self.slack_max).saturating_sub(self.retained_bytes);
        bytes <= self.bytes_left() && (bytes < LARGE_READ_BYTES || bytes + SLACK_BYTES <= room)
    }

    /// Charges the slices of one partition's read and returns them, replacing a slice with a copy
    /// if its whole allocation does not fit. Large slices, and the first and last slice of a large
    /// read, may use all of the reservation. Other slices share `slack_max`.
    ///
    /// `allocation_of` returns the address and size of the allocation that a slice keeps alive, if
    /// it knows one.
    pub(crate) fn keep(
        &mut self,
        mut slices: Parts<Bytes>,
        allocation_of: impl Fn(&[u8]) -> Option<Allocation>,
    ) -> Parts<Bytes> {
        // Charge the records themselves, which are retained whether or not they are copied.
        let bytes: usize = slices.iter().map(Bytes::len).sum();
        self.record_bytes += bytes;
        self.retained_bytes += bytes;
        let retained_max = self.bytes_max.max(self.record_bytes) + self.slack_max;

        let count = slices.len();
        for (index, slice) in slices.iter_mut().enumerate() {
            let Some(allocation) = allocation_of(slice) else {
                continue;
            };
            if self.allocations.contains(&allocation) {
                // An earlier slice of the same allocation was already charged for all of it.
                self.retained_bytes -= slice.len();
                continue;
            }

            // Copy the slice if its slack does not fit. A large read usually begins and ends in the
            // middle of a buffer, so its first and last slice count as large whatever their own
            // size.
            let is_first_or_last = index == 0 || index + 1 == count;
            let compared_bytes = if is_first_or_last { bytes } else { slice.len() };
            let is_large = compared_bytes >= LARGE_READ_BYTES;
            let slack = allocation.bytes - slice.len();
            let fits = self.retained_bytes + slack <= retained_max
                && (is_large || slack <= self.slack_left);
            if !fits {
                count_many(Counter::FetchBytesCopied, slice.len() as u64);
                *slice = Bytes::copy_from_slice(slice);
                continue;
            }

            // Keep the slice, and charge its slack.
            if is_large {
                self.leaves_room = true;
            } else {
                self.slack_left -= slack;
            }
            self.retained_bytes += slack;
            self.allocations.push(allocation);
        }
        slices
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::RefCell;
    use std::time::Duration;
    use tailwater_shards::sim::Simulation;
    use tailwater_shards::{sleep, spawn};

    const MIB: u64 = 1 << 20;

    #[test]
    fn reservations_are_fifo_and_lagging_clients_do_not_block_others() {
        Simulation::new(1).run(async {
            let memory = ResponseMemory::new(8 * MIB);
            let stuck = memory.reserve(4 * MIB, true).await;
            let order: Rc<RefCell<Vec<&str>>> = Rc::default();
            let waits = |name, bytes, lags| {
                let memory = memory.clone();
                let order = Rc::clone(&order);
                spawn("fetch", async move {
                    let held = memory.reserve(bytes, lags).await;
                    order.borrow_mut().push(name);
                    sleep(Duration::from_millis(1)).await;
                    drop(held);
                })
                .detach();
            };
            for (name, bytes, lags) in [
                ("lags, large", 3 * MIB, true),
                ("lags, small", 1, true),
                ("prompt", 3 * MIB, false),
                ("prompt, behind", 3 * MIB, false),
            ] {
                waits(name, bytes, lags);
                sleep(Duration::from_micros(1)).await;
            }
            memory.is_waited_for().await;
            sleep(Duration::from_millis(100)).await;
            assert_eq!(*order.borrow(), ["prompt", "prompt, behind"]);
            assert_eq!(
                memory.waiters(true),
                MemoryWaiters {
                    requests: 2,
                    bytes: 3 * MIB + 1
                }
            );
            assert_eq!(memory.waiters(false), MemoryWaiters::default());
            drop(stuck);
            sleep(Duration::from_millis(100)).await;
            let served = order.borrow().clone();
            assert_eq!(served[2..], ["lags, large", "lags, small"]);
            assert_eq!(
                (memory.held(), memory.waiters(true)),
                (0, MemoryWaiters::default())
            );
        });
    }

    #[test]
    fn reservation_is_clamped_to_fraction_of_budget() {
        let memory = ResponseMemory::new(64 * MIB);
        let slack = SLACK_BYTES as u64;
        assert_eq!(memory.reservation(100), MIB + slack, "a batch fits");
        assert_eq!(memory.reservation(3 << 20), 3 * MIB + slack);
        assert_eq!(memory.reservation(usize::MAX), 8 * MIB + slack);
        let least = ResponseMemory::new(0);
        assert_eq!(least.reservation(usize::MAX), MIB + slack);
    }

    #[test]
    fn copies_small_slices_that_retain_many_buffers() {
        let buffers: Vec<Bytes> = (0..4).map(|_| Bytes::from(vec![7; 400 << 10])).collect();
        let allocation_of = |slice: &[u8]| {
            let at = slice.as_ptr().addr();
            let of = |buffer: &&Bytes| {
                let begin = buffer.as_ptr().addr();
                (begin..begin + buffer.len()).contains(&at)
            };
            let buffer = buffers.iter().find(of)?;
            Some(Allocation {
                address: buffer.as_ptr().addr(),
                bytes: buffer.len(),
            })
        };
        let mut kept = RetainedBuffers::new(1 << 20, SLACK_BYTES);
        let of_one = (0..10)
            .map(|n| buffers[0].slice(n * 100..n * 100 + 50))
            .collect();
        let slices = kept.keep(of_one, allocation_of);
        assert!(slices.iter().all(|slice| allocation_of(slice).is_some()));
        let small = buffers[1..]
            .iter()
            .map(|buffer| buffer.slice(10..20))
            .collect();
        let slices = kept.keep(small, allocation_of);
        assert!(slices.iter().all(|slice| allocation_of(slice).is_none()));
        assert_eq!(slices[..], [&[7u8; 10][..]; 3]);
        let whole = kept.keep([buffers[3].clone()].into(), allocation_of);
        assert!(
            allocation_of(&whole[0]).is_some(),
            "a slice of a whole buffer is not copied"
        );
    }

    #[test]
    fn large_reads_shorten_the_response_instead_of_being_copied() {
        const BUFFER_BYTES: usize = 256 << 10;
        let mut kept = RetainedBuffers::new(4 << 20, SLACK_BYTES);
        let mut buffers = Vec::new();
        while kept.bytes_left() >= LARGE_READ_BYTES {
            let buffer = Bytes::from(vec![7; BUFFER_BYTES]);
            let allocation = Allocation {
                address: buffer.as_ptr().addr(),
                bytes: BUFFER_BYTES,
            };
            let slices = [buffer.slice(..LARGE_READ_BYTES)].into();
            let slices = kept.keep(slices, |_| Some(allocation));
            assert_eq!(slices[0].as_ptr(), buffer.as_ptr());
            buffers.push(buffer);
        }
        assert_eq!((buffers.len(), kept.retained_bytes()), (16, 4 << 20));
    }
}
