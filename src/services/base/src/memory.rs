//! Enforces one memory limit for the services process and its workers together. A *worker* is a
//! child process that runs one principal's untrusted work, such as a query.
//!
//! Memory is measured, not declared, so the limit also covers what libraries allocate. Whoever
//! waits for a worker calls [`WorkerMemory::measure`] periodically. Above the limit, one worker is
//! stopped: the largest worker of the principal whose workers use the most.
//!
//! The services process's own memory cannot be reclaimed in that way. Memory that it keeps for a
//! client is therefore [reserved](reserve_memory). If the process still nears the limit, each
//! principal gets one request at a time ([`admit_request`]), and background jobs commit early to
//! empty their buffers.

use std::collections::BTreeMap;
use std::sync::{LazyLock, Mutex};
use std::time::Duration;

use tokio::time::Instant;

use crate::{Quota, QuotaPermit, ServiceError, lock};

/// The time for which a measurement is used.
pub(crate) const MEASUREMENT_INTERVAL: Duration = Duration::from_millis(100);

static USAGE: Mutex<MemoryUsage> = Mutex::new(MemoryUsage::new(usize::MAX));
/// The reserved bytes of each principal.
static RESERVED: LazyLock<Quota<String>> = LazyLock::new(|| {
    let limit_bytes = lock(&USAGE).limit_bytes;
    Quota::new(limit_bytes / 2, limit_bytes / 8)
});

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

        let mut by_principal = BTreeMap::<&str, usize>::new();
        for (principal, bytes) in self.workers.values() {
            *by_principal.entry(principal).or_default() += bytes;
        }
        let workers = self.workers.iter();
        let largest =
            workers.max_by_key(|(_, (principal, bytes))| (by_principal[&**principal], *bytes));
        largest.map(|(id, _)| *id)
    }
}

/// Sets the limit, in bytes of resident anonymous memory. There is none by default. Call this
/// before any service starts.
pub fn set_memory_limit(bytes: usize) {
    lock(&USAGE).limit_bytes = bytes;
}

/// Returns whether the services use three quarters of the limit without their workers. Buffers
/// should then be emptied early.
#[must_use]
pub fn is_memory_short() -> bool {
    let mut usage = lock(&USAGE);
    usage.measure().own_bytes >= usage.limit_bytes / 4 * 3
}

/// Memory that is counted in a principal's share until this is dropped.
pub type MemoryReservation = QuotaPermit<String>;

/// Reserves `bytes` that are kept for as long as a client likes, such as a result that it has not
/// read.
///
/// # Errors
/// The principal would have more than an eighth of the memory limit, or all together more than
/// half.
pub fn reserve_memory(principal: &str, bytes: usize) -> Result<MemoryReservation, ServiceError> {
    let reserved = RESERVED.try_acquire_many(principal.to_owned(), bytes);
    reserved.ok_or(ServiceError::Busy(
        "memory for one user's results and statements (an eighth of --services-memory)",
    ))
}

/// Counts a request in `requests` until the permit is dropped.
///
/// # Errors
/// Memory is short, and the principal has another request in progress.
pub fn admit_request(
    requests: &Quota<String>,
    principal: &str,
) -> Result<QuotaPermit<String>, ServiceError> {
    let permit = requests.try_acquire(principal.to_owned());
    match permit {
        // The count includes this request, so 1 means that it is the principal's only request.
        Some(permit) if permit.units_of_key() == 1 || !is_memory_short() => Ok(permit),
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

    #[test]
    fn ends_the_largest_worker_of_the_largest_principal() {
        let mut usage = MemoryUsage::new(100);
        let workers = [(1, "greedy", 30), (2, "other", 40), (3, "greedy", 20)];
        usage.workers = workers
            .map(|(id, principal, bytes)| (id, (principal.to_owned(), bytes)))
            .into();
        usage.own_bytes = 10;
        assert_eq!(usage.victim(), None);
        usage.own_bytes = 11;
        assert_eq!(usage.victim(), Some(1));
    }
}
