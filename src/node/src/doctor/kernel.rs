//! The kernel checks of `tailwater doctor`: the kernel version, io_uring, the clock source and this
//! process's resource limits.
//!
//! The requirements depend on the *engine*, which is the I/O backend of the broker's per-CPU
//! threads (*shards*). Unless the user selects an engine with `--engine`, the broker falls back to
//! one that works. An unmet requirement is therefore a problem for a selected engine, and otherwise
//! only advice.

use tailwater_server::Engine;
use tailwater_shards as shards;
use tailwater_terminal::counted;

use super::finding::Finding;
use super::system::{ResourceLimit, System, size};
use super::{CheckInputs, Probes};
use crate::machine;
use tailwater_shards::{KernelVersions, Release};

const KERNEL: &str = "kernel";
const IO_URING: &str = "io_uring";
const CLOCK: &str = "clock source";
const LOCKED: &str = "locked memory";
const FILES: &str = "open files";

const CAP_SYS_RESOURCE: u32 = 24;

/// The explanation that `doctor` prints when the host does not meet a requirement of the preferred
/// I/O engine.
const FALLBACK_ENGINE_REASON: &str =
    "the broker will fall back from glommio to an engine with fewer requirements";

/// `doctor` warns if the open file limit allows fewer connections than this.
const FEW_CONNECTIONS: usize = 10_000;

pub(crate) fn run_checks(system: &System, inputs: &CheckInputs, probes: &Probes) -> Vec<Finding> {
    vec![
        kernel(system, inputs.engine),
        io_uring(inputs.engine, probes),
        clock(system),
        locked(system, inputs, probes),
        files(system, inputs),
    ]
}

/// Checks the kernel's version. An old kernel is a problem only for an explicitly `selected`
/// engine, because the broker otherwise falls back to another one.
fn kernel(system: &System, selected: Option<Engine>) -> Finding {
    let Some(release) = system.read("/proc/sys/kernel/osrelease") else {
        return Finding::not_readable(KERNEL, "/proc/sys/kernel/osrelease");
    };

    // A release such as `6.8.0-31-generic` starts with the major and minor version.
    let mut numbers = release
        .split(|c: char| !c.is_ascii_digit())
        .map_while(|number| number.parse::<u32>().ok());
    let Some((major, minor)) = numbers.next().zip(numbers.next()) else {
        return Finding::not_readable(KERNEL, format!("cannot parse kernel release `{release}`"));
    };

    let version = Release { major, minor };
    let KernelVersions {
        required,
        recommended,
    } = selected.unwrap_or(Engine::DEFAULT).kernels();
    let newer = |Release { major, minor }| format!("boot Linux {major}.{minor} or newer");
    if version < required {
        let reason = "the engine needs features that older kernels lack";
        match selected {
            Some(_) => Finding::problem(KERNEL, release, newer(required), reason),
            None => Finding::advice(KERNEL, release, newer(required), FALLBACK_ENGINE_REASON),
        }
    } else if version < recommended {
        let reason = "newer kernels interrupt the shards less often";
        Finding::advice(KERNEL, release, newer(recommended), reason)
    } else {
        Finding::ok(KERNEL, release)
    }
}

fn io_uring(selected: Option<Engine>, probes: &Probes) -> Finding {
    match (&probes.io_uring, selected) {
        (_, Some(Engine::Epoll)) => Finding::ok(IO_URING, "not used by --engine epoll"),
        (Ok(()), _) => Finding::ok(IO_URING, "available, with all required features"),
        (Err(rejection), None) => Finding::advice(
            IO_URING,
            &*rejection.reason,
            &*rejection.remedy,
            FALLBACK_ENGINE_REASON,
        ),
        (Err(rejection), Some(_)) => {
            let reason = "the selected engine cannot start; without --engine the broker falls \
                          back to another one";
            Finding::problem(IO_URING, &*rejection.reason, &*rejection.remedy, reason)
        }
    }
}

fn clock(system: &System) -> Finding {
    const DIR: &str = "/sys/devices/system/clocksource/clocksource0";
    // Clock sources that can be read without a system call.
    const FAST: [&str; 4] = [
        "tsc",
        "kvm-clock",
        "hyperv_clocksource_tsc_page",
        "arch_sys_counter",
    ];

    let current = format!("{DIR}/current_clocksource");
    let Some(source) = system.read(&current) else {
        return Finding::not_readable(CLOCK, current);
    };
    if FAST.contains(&source.as_str()) {
        return Finding::ok(CLOCK, source);
    }

    // Suggest a fast clock source that the kernel offers.
    let available = system.read(&format!("{DIR}/available_clocksource"));
    let available = available.unwrap_or_default();
    let fast = FAST.iter().find(|name| {
        let mut words = available.split_whitespace();
        words.any(|word| word == **name)
    });
    let change = fast.map_or_else(
        || "boot with clocksource=tsc tsc=reliable if the CPU's TSC is stable".to_owned(),
        |name| format!("echo {name} > {current}"),
    );
    let reason = "each request reads the clock several times, and this clock source costs at \
                  least a system call per read";
    Finding::advice(CLOCK, source, change, reason)
}

/// Checks that the limit on locked memory suffices for the shards, or that the broker can raise it.
fn locked(system: &System, inputs: &CheckInputs, probes: &Probes) -> Finding {
    let Some(ResourceLimit { soft, hard }) = system.limit("Max locked memory") else {
        return Finding::not_readable(LOCKED, "/proc/self/limits");
    };

    let shards = inputs.cpus.len();
    let needed = shards::locked_bytes_needed(inputs.engine.unwrap_or(Engine::DEFAULT), shards);
    let observed = format!(
        "{} (hard limit {}), {} needed for {}",
        size(soft),
        size(hard),
        size(needed),
        counted(shards, "shard")
    );
    let may_raise = system.has_capability(CAP_SYS_RESOURCE);
    if soft.max(hard) >= needed {
        return Finding::ok(LOCKED, observed);
    }

    // `CAP_SYS_RESOURCE` lets the broker raise the hard limit, except in a user namespace. The
    // io_uring probe has tried to start the engine, so its error shows whether raising works here.
    let failed_to_raise = probes
        .io_uring
        .as_ref()
        .is_err_and(|error| error.lacks_locked_memory);
    if may_raise == Some(true) && !failed_to_raise {
        return Finding::ok(LOCKED, format!("{observed}; this process may raise it"));
    }

    let change = format!(
        "ulimit -l {} (systemd: LimitMEMLOCK={needed}, container: --ulimit memlock={needed})",
        needed >> 10
    );
    let reason = "io_uring rings and registered buffers count as locked memory";
    match inputs.engine {
        Some(_) => Finding::problem(LOCKED, observed, change, reason),
        None => Finding::advice(LOCKED, observed, change, FALLBACK_ENGINE_REASON),
    }
}

/// Checks how many connections the open file limit allows. The broker raises its soft limit to the
/// hard limit, so only the hard limit matters.
fn files(system: &System, inputs: &CheckInputs) -> Finding {
    let Some(ResourceLimit { hard, .. }) = system.limit("Max open files") else {
        return Finding::not_readable(FILES, "/proc/self/limits");
    };

    let capacity = machine::connections_within(hard, inputs.cpus.len(), inputs.wal_bytes);
    let observed = format!("hard limit {hard}, enough for {capacity} connections");
    let change = |files: u64| {
        format!("ulimit -Hn {files} (systemd: LimitNOFILE=, container: --ulimit nofile=)")
    };
    let reason =
        "each connection needs a file descriptor, in addition to those reserved for log files";

    // Compute the limit to suggest: the current hard limit, plus one file for each additional
    // connection wanted.
    let limit_for = |required: usize| hard.saturating_add((required - capacity) as u64);
    match inputs.connections_max {
        Some(required) if required > capacity => {
            let observed = format!("{observed}, and max.connections is {required}");
            Finding::problem(FILES, observed, change(limit_for(required)), reason)
        }
        None if capacity == 0 => {
            Finding::problem(FILES, observed, change(limit_for(FEW_CONNECTIONS)), reason)
        }
        None if capacity < FEW_CONNECTIONS => {
            Finding::advice(FILES, observed, change(limit_for(FEW_CONNECTIONS)), reason)
        }
        _ => Finding::ok(FILES, observed),
    }
}
