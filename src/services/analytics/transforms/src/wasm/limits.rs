//! The limits on a guest's memory, tables, stack and CPU time.
//!
//! The CPU time of a record is limited without a system call for each record, and without a timer
//! that would wake an idle job. Compiled code checks the engine's *epoch* in every loop and call. A
//! thread that has waited a while for a guest increments the epoch, and only then does the guest's
//! thread read its own CPU clock. Waiting for the CPU or for the schema registry does not count.
//!
//! Counting instructions would make the limit depend on the language, and wall time would reject
//! valid records on a busy machine.

use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};
use wasmtime::ResourceLimiter;

use super::host::Stop;

pub(super) const MEMORY_BYTES_MAX: usize = 256 << 20;
pub(super) const STACK_BYTES_MAX: usize = 4 << 20;
const TABLES_MAX: usize = 4;
const TABLE_ELEMENTS_MAX: usize = 1 << 20;
/// The CPU time for one record, and for the initialization.
pub(super) const CPU_TIME_MAX: Duration = Duration::from_secs(3);
/// The requests to the schema registry for one record.
pub(super) const REQUESTS_MAX: usize = 200;
/// The time between two increments of the epoch, while a guest is busy.
pub(super) const EPOCH_INTERVAL: Duration = Duration::from_millis(100);

/// Reads the CPU clock of the calling thread or process.
pub(super) fn cpu_time(clock: ClockId) -> Duration {
    Duration::try_from(clock_gettime(clock)).unwrap_or_default()
}

/// What a guest has used for its current record. The default is the start of a record.
#[derive(Default)]
pub(super) struct RecordUsage {
    /// The thread's CPU time at the first new epoch during the record.
    first_measurement: Option<Duration>,
    requests: usize,
}

impl RecordUsage {
    /// Fails if the record has used its CPU time. The guest's thread calls this in each new epoch.
    pub(super) fn check_cpu_time(&mut self) -> Result<(), Stop> {
        let now = cpu_time(ClockId::ThreadCPUTime);
        let first = *self.first_measurement.get_or_insert(now);
        if now.saturating_sub(first) > CPU_TIME_MAX {
            return Err(Stop::CpuTime);
        }
        Ok(())
    }

    /// Counts a request to the schema registry, and fails if there are too many.
    pub(super) fn count_request(&mut self) -> Result<(), Stop> {
        self.requests += 1;
        if self.requests > REQUESTS_MAX {
            return Err(Stop::Requests);
        }
        Ok(())
    }
}

/// The limits on an instance's memory and tables. Exceeding one stops the guest, which tells the
/// user more than whatever the guest would make of a failed allocation.
pub(super) struct GrowthLimits;

impl ResourceLimiter for GrowthLimits {
    fn memory_growing(
        &mut self,
        _current: usize,
        desired: usize,
        declared_max: Option<usize>,
    ) -> wasmtime::Result<bool> {
        let bytes_max = declared_max.unwrap_or(usize::MAX).min(MEMORY_BYTES_MAX);
        if desired > bytes_max {
            return Err(Stop::Memory { bytes_max }.into());
        }
        Ok(true)
    }

    /// Fails the job instead of the record. The guest is within its limit, so the process has
    /// reached its own.
    fn memory_grow_failed(&mut self, _: wasmtime::Error) -> wasmtime::Result<()> {
        Err(Stop::ProcessMemory.into())
    }

    fn table_growing(
        &mut self,
        _current: usize,
        desired: usize,
        _declared_max: Option<usize>,
    ) -> wasmtime::Result<bool> {
        if desired > TABLE_ELEMENTS_MAX {
            let elements_max = TABLE_ELEMENTS_MAX;
            return Err(Stop::Table { elements_max }.into());
        }
        Ok(true)
    }

    fn tables(&self) -> usize {
        TABLES_MAX
    }

    fn memories(&self) -> usize {
        1
    }
}
