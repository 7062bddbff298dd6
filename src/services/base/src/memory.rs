//! Enforces one memory limit for the services process and its workers together. A *worker* is a
//! child process that runs one principal's untrusted work, such as a query.
//!
//! Memory is measured, not declared, so the limit also covers what libraries allocate. Whoever
//! waits for a worker calls [`WorkerMemory::measure`] periodically. Above the limit, one worker is
//! stopped: the largest worker of the principal whose workers use the most.
//!
//! Other users' buffers must not stop a small query, so workers have a *reserve* that they can use
//! even above the limit. Administrators get it first, and then the principals that use the least.
//!
//! The services process's own memory cannot be reclaimed in that way. Memory that it keeps for a
//! client is therefore [reserved](reserve_memory). If the process still nears the limit, each
//! principal gets one request at a time ([`admit_request`]), and background jobs commit early to
//! empty their buffers.
//!
//! Principals share the reserved memory like any [`Quota`]. In addition, a principal that is beyond
//! its share can take memory from a much larger holder, by evicting the connections whose buffers
//! that memory is.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock, Mutex};
use std::time::Duration;

use tokio::time::Instant;

use crate::connections::Eviction;
use crate::holdings::Holdings;
use crate::share::is_administrator;
use crate::{Quota, QuotaPermit, ServiceError, check_share, lock};

/// The time for which a measurement is used.
pub(crate) const MEASUREMENT_INTERVAL: Duration = Duration::from_millis(100);

/// The workers' reserve is one part in this many of the limit.
const WORKER_RESERVE_DIVISOR: usize = 16;
/// The smallest reserve for workers, which is enough for a few small queries.
const WORKER_RESERVE_BYTES_MIN: usize = 64 << 20;

/// The smallest reservation for which a connection can be evicted. Smaller ones are frequent and
/// mostly brief.
const EVICTABLE_BYTES_MIN: usize = 16 << 10;
/// Evictions pause while buffers that are still to be dropped take one part in this many of the
/// memory for reservations, because their memory is given away in advance.
const EVICTED_DIVISOR: usize = 4;
const SHARE_USED_UP: ServiceError =
    ServiceError::Busy("memory for one user (its share of --services-memory)");

static USAGE: Mutex<MemoryUsage> = Mutex::new(MemoryUsage::new(usize::MAX));
static RESERVED: LazyLock<Arc<ReservedMemory>> =
    LazyLock::new(|| ReservedMemory::new(memory_limit() / 2));

#[derive(Debug)]
struct MemoryUsage {
    limit_bytes: usize,
    own_bytes: usize,
    measured: Option<Instant>,
    /// The principal and the size of each worker, by process ID.
    workers: BTreeMap<u32, (String, usize)>,
}

impl MemoryUsage {
    const fn new(limit_bytes: usize) -> Self {
        Self {
            limit_bytes,
            own_bytes: 0,
            measured: None,
            workers: BTreeMap::new(),
        }
    }

    /// Measures this process again, unless the last measurement is recent.
    fn measure(&mut self) -> &Self {
        if self
            .measured
            .is_none_or(|at| at.elapsed() >= MEASUREMENT_INTERVAL)
        {
            self.own_bytes = resident_bytes(std::process::id());
            self.measured = Some(Instant::now());
        }
        self
    }

    fn total_bytes(&self) -> usize {
        self.own_bytes + self.workers.values().map(|(_, bytes)| bytes).sum::<usize>()
    }

    /// Returns the worker that must end, if the limit is exceeded.
    fn victim(&self) -> Option<u32> {
        if self.total_bytes() <= self.limit_bytes {
            return None;
        }

        let by_principal = self.principals_outside_reserve();
        let candidates = self.workers.iter().filter_map(|(id, (principal, bytes))| {
            let principal_bytes = by_principal.get(principal.as_str())?;
            Some((principal_bytes, bytes, *id))
        });
        candidates.max().map(|(_, _, id)| id)
    }

    /// Returns the size of each principal's workers, without the principals whose workers all fit
    /// in the reserve.
    fn principals_outside_reserve(&self) -> BTreeMap<&str, usize> {
        let mut by_principal = BTreeMap::<&str, usize>::new();
        for (principal, bytes) in self.workers.values() {
            *by_principal.entry(principal).or_default() += bytes;
        }

        let mut in_order = Vec::from_iter(by_principal.clone());
        in_order.sort_by_cached_key(|(principal, bytes)| (!is_administrator(principal), *bytes));

        let mut reserve_bytes =
            (self.limit_bytes / WORKER_RESERVE_DIVISOR).max(WORKER_RESERVE_BYTES_MIN);
        for (principal, bytes) in in_order {
            if bytes <= reserve_bytes {
                reserve_bytes -= bytes;
                by_principal.remove(principal);
            }
        }
        by_principal
    }
}

/// Sets the limit, in bytes of resident anonymous memory. There is none by default. Call this
/// before any service starts.
pub fn set_memory_limit(bytes: usize) {
    lock(&USAGE).limit_bytes = bytes;
}

/// Returns the limit that [`set_memory_limit`] has set, in bytes.
#[must_use]
pub fn memory_limit() -> usize {
    lock(&USAGE).limit_bytes
}

/// Returns whether the services use three quarters of the limit without their workers. Buffers
/// should then be emptied early.
#[must_use]
pub fn is_memory_short() -> bool {
    let mut usage = lock(&USAGE);
    usage.measure().own_bytes >= usage.limit_bytes / 4 * 3
}

/// Returns whether less than the smallest reserve for workers is free. Idle workers should then
/// end, so that they do not occupy the reserve.
pub(crate) fn is_worker_memory_short() -> bool {
    let mut usage = lock(&USAGE);
    usage.measure().total_bytes() + WORKER_RESERVE_BYTES_MIN > usage.limit_bytes
}

/// The memory that principals can reserve.
#[derive(Debug)]
struct ReservedMemory {
    bytes: Quota,
    /// The reservations that end with a connection, by principal.
    buffers: Mutex<Holdings<String, Arc<Eviction>>>,
    /// The size of the buffers that have been evicted, but not yet dropped.
    evicted_bytes: AtomicUsize,
    sequence: AtomicU64,
}

impl ReservedMemory {
    fn new(limit_bytes: usize) -> Arc<Self> {
        Arc::new(Self {
            bytes: Quota::new(limit_bytes),
            buffers: Mutex::new(Holdings::new()),
            evicted_bytes: AtomicUsize::new(0),
            sequence: AtomicU64::new(0),
        })
    }

    /// Reserves memory, as a buffer of `connection` if there is one.
    fn reserve(
        self: &Arc<Self>,
        principal: &str,
        bytes: usize,
        connection: impl FnOnce() -> Option<Arc<Eviction>>,
    ) -> Option<MemoryReservation> {
        let mut reservation = MemoryReservation {
            permit: self.bytes.empty_permit(principal.to_owned()),
            buffer: None,
        };
        self.resize(&mut reservation, bytes, connection)
            .then_some(reservation)
    }

    /// Changes the size of a reservation. Returns `false`, and changes nothing, if there is no room
    /// for it to grow.
    fn resize(
        self: &Arc<Self>,
        reservation: &mut MemoryReservation,
        bytes: usize,
        connection: impl FnOnce() -> Option<Arc<Eviction>>,
    ) -> bool {
        let permit = &mut reservation.permit;
        if bytes <= permit.units() {
            permit.shrink_to(bytes);
        } else if !self.grow(permit, bytes - permit.units()) {
            return false;
        }

        reservation.buffer = None;
        if bytes >= EVICTABLE_BYTES_MIN
            && let Some(eviction) = connection()
        {
            let principal = permit.owner().to_owned();
            let sequence = self.sequence.fetch_add(1, Ordering::Relaxed);
            lock(&self.buffers).insert(&principal, sequence, bytes, eviction);
            reservation.buffer = Some(Box::new(ConnectionBuffer {
                memory: Arc::clone(self),
                principal,
                sequence,
                bytes,
            }));
        }
        true
    }

    /// Adds `bytes` to a permit, from its owner's share or else from a much larger holder.
    fn grow(&self, permit: &mut QuotaPermit, bytes: usize) -> bool {
        permit.grow_if(bytes, |mut usage, principal| {
            // Count the buffers of evicted connections as free, which they are a moment later.
            let evicted_bytes = self.evicted_bytes.load(Ordering::Relaxed);
            usage.total = usage.total.saturating_sub(evicted_bytes);
            if check_share(usage, principal, bytes).is_ok() {
                return true;
            }

            evicted_bytes.saturating_add(bytes) <= usage.limit / EVICTED_DIVISOR
                && self.evict_for(usage.owned, bytes)
        })
    }

    /// Evicts connections with `bytes` of buffers for a principal that holds `owned_bytes`, and
    /// returns whether it did. The largest holder must have twice what that principal will have, so
    /// that two similar principals do not evict each other in turn.
    fn evict_for(&self, owned_bytes: usize, bytes: usize) -> bool {
        let mut buffers = lock(&self.buffers);
        let largest = buffers.victim();
        if largest.is_none_or(|largest| largest.owner_units / 2 < owned_bytes + bytes) {
            return false;
        }

        let mut freed_bytes = 0;
        while freed_bytes < bytes
            && let Some(victim) = buffers.victim()
        {
            buffers.remove(&victim.owner, victim.sequence);
            victim.value.set();
            freed_bytes += victim.units;
        }
        self.evicted_bytes.fetch_add(freed_bytes, Ordering::Relaxed);
        true
    }
}

/// A reservation's entry in [`ReservedMemory::buffers`].
#[derive(Debug)]
struct ConnectionBuffer {
    memory: Arc<ReservedMemory>,
    principal: String,
    sequence: u64,
    bytes: usize,
}

impl Drop for ConnectionBuffer {
    fn drop(&mut self) {
        let entry = lock(&self.memory.buffers).remove(&self.principal, self.sequence);
        if entry.is_none() {
            // An eviction has removed the entry.
            self.memory
                .evicted_bytes
                .fetch_sub(self.bytes, Ordering::Relaxed);
        }
    }
}

/// Memory that is counted in a principal's share until this is dropped.
#[derive(Debug)]
pub struct MemoryReservation {
    permit: QuotaPermit,
    buffer: Option<Box<ConnectionBuffer>>,
}

impl MemoryReservation {
    /// Returns the size of this reservation, in bytes.
    #[must_use]
    pub fn units(&self) -> usize {
        self.permit.units()
    }

    /// Returns the size of all reservations of this one's principal, in bytes.
    #[must_use]
    pub fn units_of_owner(&self) -> usize {
        self.permit.units_of_owner()
    }
}

/// Reserves `bytes` that are kept for as long as a client likes, such as a result that it has not
/// read. All principals share half of the memory limit.
///
/// In the task that [serves a connection](crate::ConnectionPermit::serve), the memory counts as that
/// connection's buffer. The connection is closed if a smaller holder needs the memory.
///
/// # Errors
/// The principal has used up its share.
pub fn reserve_memory(principal: &str, bytes: usize) -> Result<MemoryReservation, ServiceError> {
    RESERVED
        .reserve(principal, bytes, Eviction::current)
        .ok_or(SHARE_USED_UP)
}

/// Changes the size of a `reservation` of `principal` to `bytes`, or [reserves](reserve_memory) them
/// if there is none. Shrinking always succeeds, even if others have reduced the principal's share
/// meanwhile.
///
/// # Errors
/// The principal has used up its share. The reservation then keeps its size.
pub fn resize_memory(
    principal: &str,
    reservation: &mut Option<MemoryReservation>,
    bytes: usize,
) -> Result<(), ServiceError> {
    let Some(held) = reservation else {
        *reservation = Some(reserve_memory(principal, bytes)?);
        return Ok(());
    };

    if held.units() == bytes || RESERVED.resize(held, bytes, Eviction::current) {
        Ok(())
    } else {
        Err(SHARE_USED_UP)
    }
}

/// Counts a request in `requests` until the permit is dropped.
///
/// # Errors
/// Memory is short, and the principal has another request in progress.
pub fn admit_request(requests: &Quota, principal: &str) -> Result<QuotaPermit, ServiceError> {
    let permit = requests.try_acquire(principal.to_owned());
    match permit {
        // The count includes this request, so 1 means that it is the principal's only request.
        Some(permit) if permit.units_of_owner() == 1 || !is_memory_short() => Ok(permit),
        _ => Err(ServiceError::Busy("memory (--services-memory)")),
    }
}

/// Returns the resident anonymous memory of a process, or 0 if it has exited.
fn resident_bytes(id: u32) -> usize {
    let status = std::fs::read_to_string(format!("/proc/{id}/status")).unwrap_or_default();
    let kibibytes = status
        .split_once("RssAnon:")
        .and_then(|(_, rest)| rest.split_whitespace().next()?.parse::<usize>().ok());
    kibibytes.unwrap_or(0) << 10
}

/// The registration of a worker, by process ID. The worker's memory is counted until this is
/// dropped.
#[derive(Debug)]
pub(crate) struct WorkerMemory(u32);

/// The result of [`WorkerMemory::measure`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WorkerMeasurement {
    /// The worker may continue, and has this resident size.
    Bytes(usize),
    /// The worker must end to keep the services within their limit, or has been dropped already.
    MustStop,
}

impl WorkerMemory {
    pub(crate) fn new(id: u32, principal: &str) -> Self {
        lock(&USAGE).workers.insert(id, (principal.to_owned(), 0));
        Self(id)
    }

    /// Measures the worker, and decides whether it may continue.
    pub(crate) fn measure(id: u32) -> WorkerMeasurement {
        let bytes = resident_bytes(id);
        let mut usage = lock(&USAGE);
        let Some((_, worker_bytes)) = usage.workers.get_mut(&id) else {
            return WorkerMeasurement::MustStop;
        };
        *worker_bytes = bytes;

        let must_stop = usage.measure().victim() == Some(id);
        if must_stop {
            WorkerMeasurement::MustStop
        } else {
            WorkerMeasurement::Bytes(bytes)
        }
    }
}

impl Drop for WorkerMemory {
    fn drop(&mut self) {
        lock(&USAGE).workers.remove(&self.0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Administrator;

    const MIB: usize = 1 << 20;

    #[test]
    fn small_principal_takes_memory_from_the_largest_ones_connections() {
        let memory = ReservedMemory::new(64 * MIB);
        let mut connections = Vec::new();
        let mut reservations = Vec::new();
        loop {
            let connection = Arc::<Eviction>::default();
            let Some(reserved) = memory.reserve("greedy", MIB, || Some(Arc::clone(&connection)))
            else {
                break;
            };
            connections.push(connection);
            reservations.push(reserved);
        }
        let evicted = || connections.iter().filter(|signal| signal.is_set()).count();

        // The first request is within the share, the second beyond it, and the third too large.
        assert!(memory.reserve("small", MIB, || None).is_some());
        assert_eq!(evicted(), 0);
        assert!(memory.reserve("small", 15 * MIB, || None).is_some());
        assert_eq!(evicted(), 15);
        assert!(memory.reserve("small", 25 * MIB, || None).is_none());
        assert_eq!(evicted(), 15);

        drop(reservations);
        assert_eq!(lock(&memory.buffers).total(), 0);
        assert_eq!(memory.evicted_bytes.load(Ordering::Relaxed), 0);
    }

    #[test]
    fn request_can_be_larger_than_what_greedy_principals_have_left() {
        let memory = ReservedMemory::new(64 << 20);
        let _largest = memory
            .reserve("largest", 30 << 20, || Some(Arc::default()))
            .unwrap();

        // The others take what is left, and nothing of that can be evicted.
        let mut others = Vec::new();
        for other in 0..25 {
            let mut permit = memory.bytes.empty_permit(other.to_string());
            assert!(permit.grow_if(1 << 20, |_, _| true));
            others.push(permit);
        }

        let _newcomer = memory.reserve("newcomer", 12 << 20, || None).unwrap();
        assert!(memory.reserve("device", 1 << 10, || None).is_some());
    }

    #[test]
    fn reservation_beyond_its_owners_share_can_shrink_but_not_grow() {
        let memory = ReservedMemory::new(1600);
        let mut first = memory.reserve("first", 800, || None).unwrap();
        let _later = memory.reserve("later", 200, || None).unwrap();

        assert!(!memory.resize(&mut first, 801, || None));
        assert_eq!(first.units_of_owner(), 800);
        assert!(memory.resize(&mut first, 799, || None));
        assert_eq!(first.units_of_owner(), 799);
    }

    #[test]
    fn ends_the_largest_worker_of_the_largest_principal() {
        let mut usage = MemoryUsage::new(1000 * MIB);
        let workers = [(1, "greedy", 300), (2, "other", 400), (3, "greedy", 200)];
        usage.workers = workers
            .map(|(id, principal, size)| (id, (principal.to_owned(), size * MIB)))
            .into();
        usage.own_bytes = 100 * MIB;
        assert_eq!(usage.victim(), None);
        usage.own_bytes += 1;
        assert_eq!(usage.victim(), Some(1));
    }

    #[test]
    fn administrator_and_then_the_smallest_principals_get_the_reserve() {
        let _administrator = Administrator::new("has the reserve");
        let mut usage = MemoryUsage::new(128 * MIB);
        usage.own_bytes = usage.limit_bytes;
        let workers = [(1, "has the reserve", 40), (2, "a", 20), (3, "b", 10)];
        usage.workers = workers
            .map(|(id, principal, size)| (id, (principal.to_owned(), size * MIB)))
            .into();
        assert_eq!(usage.victim(), Some(2));
        usage.workers.remove(&2);
        assert_eq!(usage.victim(), None);

        // An administrator whose workers exceed the reserve is a user like any other.
        usage
            .workers
            .insert(4, ("has the reserve".to_owned(), 30 * MIB));
        assert_eq!(usage.victim(), Some(1));
    }
}
