//! Threads, CPU pinning and CPU time on the host that runs a measurement.

use std::fs;
use std::thread::ScopedJoinHandle;
use std::time::Duration;

use anyhow::Context;
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};
use rustix::time::{ClockId, clock_gettime};

use crate::clock::SECOND_NS;

/// Pins the calling thread to `cpu`.
pub fn pin(cpu: usize) -> anyhow::Result<()> {
    let mut set = CpuSet::new();
    set.set(cpu);
    sched_setaffinity(None, &set)
        .with_context(|| format!("cannot pin to CPU {cpu}: not available to this process"))
}

/// Returns the CPUs in this process's affinity mask, in ascending order.
pub fn usable_cpus() -> anyhow::Result<Vec<usize>> {
    let set = sched_getaffinity(None).context("cannot read the CPU affinity of this process")?;
    Ok((0..CpuSet::MAX_CPU)
        .filter(|cpu| set.is_set(*cpu))
        .collect())
}

/// Runs `work` for every item on a thread of its own, and returns the results in order or the first
/// error.
pub fn in_parallel<I: Send, T: Send>(
    items: impl IntoIterator<Item = I>,
    work: impl Fn(I) -> anyhow::Result<T> + Sync,
) -> anyhow::Result<Vec<T>> {
    std::thread::scope(|scope| {
        let work = &work;
        let spawn = |item| scope.spawn(move || work(item));
        let threads: Vec<_> = items.into_iter().map(spawn).collect();
        threads.into_iter().map(join).collect()
    })
}

/// Waits for a thread, and turns its panic into an error.
pub fn join<T>(thread: ScopedJoinHandle<'_, anyhow::Result<T>>) -> anyhow::Result<T> {
    thread
        .join()
        .unwrap_or_else(|_| Err(anyhow::anyhow!("a benchmark thread panicked")))
}

/// The unit of CPU times in /proc (`USER_HZ`), which is the same on all supported architectures.
const TICK_NS: u64 = SECOND_NS / 100;

/// Returns the CPU time of all threads of a process, in nanoseconds. It is exact while no thread
/// has exited, and otherwise has a resolution of 10 ms.
pub fn cpu_ns(pid: u32) -> u64 {
    // `stat` includes the threads that have exited, but counts in ticks. `schedstat` is exact, but
    // exists only for live threads. Neither is too high, so take the larger.
    let text = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    let including_exited_ns = cpu_ticks(&text).unwrap_or(0) * TICK_NS;
    including_exited_ns.max(live_threads_cpu_ns(pid).unwrap_or(0))
}

/// Sums the exact CPU time of the threads that have not exited.
fn live_threads_cpu_ns(pid: u32) -> Option<u64> {
    let mut sum = 0;
    for task in fs::read_dir(format!("/proc/{pid}/task")).ok()? {
        let text = fs::read_to_string(task.ok()?.path().join("schedstat")).ok()?;
        sum += text.split_whitespace().next()?.parse::<u64>().ok()?;
    }
    Some(sum)
}

/// Returns the sum of user and system time in a /proc/PID/stat line, in ticks.
fn cpu_ticks(line: &str) -> Option<u64> {
    // The process name in parentheses may itself contain spaces and parentheses. The state that
    // follows it is field 3; user and system time are fields 14 and 15.
    let (_, behind) = line.rsplit_once(')')?;
    let mut fields = behind.split_whitespace().skip(11);
    let mut next = || fields.next()?.parse::<u64>().ok();
    Some(next()? + next()?)
}

/// Returns the time for which the calling thread has run or has waited for a CPU, in nanoseconds.
pub(crate) fn thread_runnable_ns() -> u64 {
    let ran = clock_gettime(ClockId::ThreadCPUTime);
    let ran_ns = ran.tv_sec.cast_unsigned() * SECOND_NS + ran.tv_nsec.cast_unsigned();

    // The second field is the time on a run queue. Some kernels lack the file.
    let text = fs::read_to_string("/proc/thread-self/schedstat").unwrap_or_default();
    let waited = text.split_whitespace().nth(1);
    ran_ns + waited.and_then(|ns| ns.parse().ok()).unwrap_or(0)
}

/// Returns the time that `cpus` have spent in any process, or that the hypervisor took from them,
/// in nanoseconds. It has a resolution of 10 ms, and is 0 if it is unknown.
///
/// The value is sampled. To leave out a process, subtract its [`sampled_cpu_ns`].
pub fn busy_ns(cpus: &[usize]) -> u64 {
    let text = fs::read_to_string("/proc/stat").unwrap_or_default();
    busy_ticks(&text, cpus) * TICK_NS
}

/// Returns the CPU time that a process has contributed to [`busy_ns`], in nanoseconds, or 0 if the
/// process does not exist.
///
/// Most kernels charge each timer tick in full to the thread that it interrupts. For a periodic
/// load, that can be far from the exact [`cpu_ns`]. A process that runs for 0.3 ms in every
/// millisecond keeps its phase against a tick of 4 ms, so it is charged either every tick or none.
pub fn sampled_cpu_ns(pid: u32) -> u64 {
    // The kernel's ID of a process's CPU clock has the inverted process ID above three bits for the
    // kind of clock. `CPUCLOCK_PROF` is the sum of the ticks, which /proc/PID/stat would rescale.
    const CPUCLOCK_PROF: i32 = 0;
    let clock = nix::time::ClockId::from_raw((!pid.cast_signed() << 3) | CPUCLOCK_PROF);

    let sampled = clock.now().map_or(Duration::ZERO, Duration::from);
    u64::try_from(sampled.as_nanos()).unwrap_or(u64::MAX)
}

/// Sums the user, nice, system and steal time of `cpus` in the text of /proc/stat.
fn busy_ticks(text: &str, cpus: &[usize]) -> u64 {
    const BUSY_COLUMNS: [usize; 4] = [1, 2, 3, 8];

    let mut ticks = 0;
    for line in text.lines() {
        let words: Vec<&str> = line.split_whitespace().collect();
        let number = words.first().and_then(|name| name.strip_prefix("cpu"));
        let cpu = number.and_then(|number| number.parse::<usize>().ok());
        if cpu.is_some_and(|cpu| cpus.contains(&cpu)) {
            let columns = BUSY_COLUMNS.iter().filter_map(|column| words.get(*column));
            ticks += columns.flat_map(|word| word.parse::<u64>()).sum::<u64>();
        }
    }
    ticks
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn busy_time_covers_only_the_given_cpus_and_omits_waiting() {
        let text =
            "cpu  9 9 9 9 9 9 9 9\ncpu0 1 2 4 500 600 700 800 8\ncpu1 9 9 9 9 9 9 9 9\nintr 5";
        assert_eq!(busy_ticks(text, &[0]), 15);
    }

    #[test]
    fn parses_cpu_time_when_process_name_contains_parentheses() {
        let line = "7 (a) b (c) S 1 7 7 0 -1 4194304 1 2 3 4 250 50 9 9 20 0 4 0 100";
        assert_eq!(cpu_ticks(line), Some(300));
        assert_eq!(cpu_ticks("7 (cut off"), None);
    }

    #[test]
    fn cpu_time_includes_exited_threads() {
        let me = std::process::id();
        let before = cpu_ns(me);
        let sampled_before = sampled_cpu_ns(me);
        let work = || {
            let began = crate::clock::now_ns();
            let mut ran = 0_u64;
            // Use the thread's CPU time, so that the test also passes on a busy machine.
            while ran < SECOND_NS / 10 {
                let used = rustix::time::clock_gettime(rustix::time::ClockId::ThreadCPUTime);
                ran = u64::try_from(used.tv_nsec).unwrap_or(0);
                assert!(crate::clock::now_ns() - began < 120 * SECOND_NS);
            }
        };
        std::thread::spawn(work).join().unwrap();
        assert!(cpu_ns(me) - before >= SECOND_NS / 20);
        assert!(sampled_cpu_ns(me) > sampled_before);
    }
}
