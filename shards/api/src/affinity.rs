//! CPU affinity.

use std::io;

/// Returns the CPUs that this process may run on, in ascending order.
pub fn usable_cpus() -> io::Result<Vec<usize>> {
    let affinity = rustix::thread::sched_getaffinity(None)?;
    Ok((0..rustix::thread::CpuSet::MAX_CPU)
        .filter(|&cpu| affinity.is_set(cpu))
        .collect())
}
