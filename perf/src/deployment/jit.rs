//! The JIT compiler threads of running JVMs, whose activity shows whether the JVMs have warmed up.

use std::fs;
use std::time::Duration;

use anyhow::Result;
use rustix::thread::{CpuSet, Pid, sched_getaffinity, sched_setaffinity};

/// Compiler threads that may use all CPUs until this value is dropped. On the single CPU of a
/// saturated broker, compilation would take many minutes.
pub(crate) struct JitCompilers {
    /// Each thread with its original CPUs.
    threads: Vec<(Pid, CpuSet)>,
}

impl JitCompilers {
    /// Unpins the compiler threads of these processes.
    pub(crate) fn unpin(pids: impl Iterator<Item = u32>) -> Result<Self> {
        let all_cpus = sched_getaffinity(None)?;
        let mut threads = Vec::new();
        for pid in pids {
            for task in fs::read_dir(format!("/proc/{pid}/task"))?.flatten() {
                // Linux truncates a thread's name to 15 bytes, as in `C2 CompilerThre`. Skip a
                // thread whose calls fail, because a thread can exit at any time.
                if fs::read_to_string(task.path().join("comm"))
                    .is_ok_and(|name| name.contains("CompilerThre"))
                    && let Some(thread) = Pid::from_raw(task.file_name().to_string_lossy().parse()?)
                    && let Ok(cpus) = sched_getaffinity(Some(thread))
                    && sched_setaffinity(Some(thread), &all_cpus).is_ok()
                {
                    threads.push((thread, cpus));
                }
            }
        }
        Ok(Self { threads })
    }

    /// Returns the total time for which the compiler threads have been running or waiting for a
    /// CPU. These are the first two fields of `schedstat`.
    pub(crate) fn busy_time(&self) -> Duration {
        let nanos = self.threads.iter().map(|(thread, _)| {
            let text = fs::read_to_string(format!("/proc/{}/schedstat", thread.as_raw_nonzero()))
                .unwrap_or_default();
            text.split(' ')
                .take(2)
                .flat_map(str::parse::<u64>)
                .sum::<u64>()
        });
        Duration::from_nanos(nanos.sum())
    }
}

impl Drop for JitCompilers {
    fn drop(&mut self) {
        for (thread, cpus) in &self.threads {
            let _has_exited = sched_setaffinity(Some(*thread), cpus);
        }
    }
}
