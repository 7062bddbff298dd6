//! The `process_*` metrics that Prometheus client libraries export, read from `/proc`.

use procfs::process::{LimitValue, Process};

use crate::MetricFamily;

/// Returns the metrics of this process. A value that cannot be read is omitted.
pub(crate) fn metrics() -> [MetricFamily; 6] {
    let process = Process::myself().ok();
    let process = process.as_ref();
    let stat = process.and_then(|process| process.stat().ok());
    let stat = stat.as_ref();
    let seconds = |ticks: u64| ticks as f64 / procfs::ticks_per_second() as f64;
    let started = stat.zip(procfs::boot_time_secs().ok());
    let files_max =
        process.and_then(
            |process| match process.limits().ok()?.max_open_files.soft_limit {
                LimitValue::Value(limit) => Some(limit),
                LimitValue::Unlimited => None,
            },
        );

    let gauge = MetricFamily::gauge;
    [
        MetricFamily::counter(
            "process_cpu_seconds",
            "User and system CPU time, in seconds.",
        )
        .value(stat.map(|stat| seconds(stat.utime + stat.stime))),
        gauge("process_resident_memory_bytes", "Resident memory in bytes.")
            .value(stat.map(|stat| stat.rss * procfs::page_size())),
        gauge("process_virtual_memory_bytes", "Virtual memory in bytes.")
            .value(stat.map(|stat| stat.vsize)),
        gauge("process_open_fds", "Open file descriptors.")
            .value(process.and_then(|process| process.fd_count().ok())),
        gauge("process_max_fds", "Limit on open file descriptors.").value(files_max),
        gauge("process_start_time_seconds", "Start time in Unix seconds.")
            .value(started.map(|(stat, boot)| boot as f64 + seconds(stat.starttime))),
    ]
}
