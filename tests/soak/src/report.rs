//! The result tables and pass criteria of a soak run.

use std::thread;
use std::time::{Duration, Instant};

use crate::Failure;
use crate::broker::Broker;
use crate::hostile_load::ConnectionStats;
use crate::latencies::Latencies;
use crate::probe_client::{CLIENT_THREADS, ClientStats, ProbeClient};
use crate::reference::Reference;
use crate::scheduler::SchedulerStats;

const MIB: u64 = 1 << 20;

/// Memory allowed per connection in addition to `--memory`, which is documented in
/// docs/tuning.md: half a small frame, read-ahead data, a small response and the
/// connection's task.
const CONNECTION_BYTES: u64 = 48 * 1024;

/// Maximum latency of the well-behaved client. It applies even if the hostile load leaves the
/// client and the broker very little CPU time.
const WAIT_MAX: Duration = Duration::from_secs(10);

/// The latency margins at p50 and p99. The limit is twice the concurrent fsync baseline plus this
/// margin, as specified in docs/guarantees.md.
const LATENCY_ALLOWANCE_MS: [f64; 2] = [10.0, 50.0];

/// Interval between samples of the broker's memory.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The measurements of one phase: the well-behaved client's latencies and the broker's peak memory.
pub(crate) struct Phase {
    stats: ClientStats,
    reference: Latencies,
    peak: u64,
    took: Duration,
    shards: SchedulerStats,
    client: SchedulerStats,
}

impl Phase {
    pub(crate) fn measure(
        broker: &Broker,
        probe_client: &ProbeClient,
        reference: &Reference,
        duration: Duration,
    ) -> Self {
        drop((probe_client.take(), reference.take()));
        let client = || SchedulerStats::of(std::process::id(), CLIENT_THREADS);
        let before = (broker.scheduler_stats(), client());
        let began = Instant::now();
        let mut peak = 0;
        while began.elapsed() < duration {
            peak = peak.max(broker.resident_bytes());
            thread::sleep(POLL_INTERVAL);
        }
        Self {
            stats: probe_client.take(),
            reference: reference.take(),
            peak,
            took: began.elapsed(),
            shards: broker.scheduler_stats().since(before.0),
            client: client().since(before.1),
        }
    }
}

pub(crate) fn print_kinds(counted: &[(&'static str, ConnectionStats)]) {
    println!(
        "\n| hostile connections | peak concurrent | opened | closed by the broker | KiB sent | KiB received |"
    );
    println!("|---|---|---|---|---|---|");
    for (name, counted) in counted {
        let ConnectionStats {
            opened,
            closed,
            sent_bytes,
            received_bytes,
            most,
        } = counted;
        let sent = sent_bytes / 1024;
        let received = received_bytes / 1024;
        println!("| {name} | {most} | {opened} | {closed} | {sent} | {received} |");
    }
}

pub(crate) fn print_times(baseline: &Phase, loaded: &Phase) {
    println!("\n| well-behaved client, ms | p50 | p99 | p99.9 | max | records/s |");
    println!("|---|---|---|---|---|---|");
    let row = |name: &str, times: &Latencies, took: Duration| {
        let [p50, p99, p999, most] = times.percentiles();
        let rate = times.len() as f64 / took.as_secs_f64();
        println!("| {name} | {p50:.2} | {p99:.2} | {p999:.2} | {most:.2} | {rate:.0} |");
        [p50, p99, p999, most]
    };
    let both = |name: &str, baseline: [f64; 4], loaded: [f64; 4]| {
        let ratio = |at: usize| format!("{:.1}", loaded[at] / baseline[at]);
        let cells: Vec<String> = (0..4).map(ratio).collect();
        println!("| {name} | {} | |", cells.join(" | "));
    };
    let before = row("produce, alone", &baseline.stats.produce, baseline.took);
    let after = row("produce, under load", &loaded.stats.produce, loaded.took);
    both("produce, under load / alone", before, after);
    let before = row("end-to-end, alone", &baseline.stats.consume, baseline.took);
    let after = row("end-to-end, under load", &loaded.stats.consume, loaded.took);
    both("end-to-end, under load / alone", before, after);
    row("fsync baseline, alone", &baseline.reference, baseline.took);
    row("fsync baseline, under load", &loaded.reference, loaded.took);
}

pub(crate) fn print_cpu_usage(baseline: &Phase, loaded: &Phase) {
    println!();
    for (when, phase) in [("alone", baseline), ("under load", loaded)] {
        println!("the broker's shards, {when}: {}", phase.shards);
        println!("the well-behaved client, {when}: {}", phase.client);
    }
}

pub(crate) fn print_memory(at_start: u64, baseline: &Phase, loaded: &Phase, back: u64) {
    println!(
        "\nresident MiB: {} at startup, peak {} alone, peak {} under load, {} after the load",
        at_start / MIB,
        baseline.peak / MIB,
        loaded.peak / MIB,
        back / MIB
    );
}

fn check_waits(what: &str, times: &Latencies) -> Result<(), Failure> {
    let [.., most] = times.percentiles();
    if most > WAIT_MAX.as_secs_f64() * 1e3 {
        return Err(format!(
            "the well-behaved client waited {most:.0} ms for {what}"
        ));
    }
    Ok(())
}

/// Checks p50 and p99 against limits derived from the fsync baseline. Applies only if the broker
/// has its own CPUs.
fn check_latency(what: &str, times: &Latencies, reference: &Latencies) -> Result<(), Failure> {
    let [p50, p99, ..] = times.percentiles();
    let [least50, least99, ..] = reference.percentiles();
    let judged = [
        ("p50", p50, 2.0 * least50 + LATENCY_ALLOWANCE_MS[0]),
        ("p99", p99, 2.0 * least99 + LATENCY_ALLOWANCE_MS[1]),
    ];
    for (part, waited, bound) in judged {
        println!("wait for {what}, {part}: {waited:.1} ms, limit {bound:.1}");
        if waited > bound {
            return Err(format!(
                "under load, the {part} wait for {what} was {waited:.1} ms, limit {bound:.1}"
            ));
        }
    }
    Ok(())
}

/// The measurements that decide whether the run passes.
pub(crate) struct SoakResults<'a> {
    pub(crate) at_start: u64,
    pub(crate) memory_bytes: u64,
    pub(crate) connections: usize,
    pub(crate) same_processors: bool,
    pub(crate) baseline: &'a Phase,
    pub(crate) loaded: &'a Phase,
    pub(crate) back: u64,
    pub(crate) files: usize,
    pub(crate) left_files: usize,
    pub(crate) counted: &'a [(&'static str, ConnectionStats)],
}

impl SoakResults<'_> {
    pub(crate) fn check(&self) -> Result<(), Failure> {
        let budget = self.at_start + self.memory_bytes;
        let bound = budget + self.connections as u64 * CONNECTION_BYTES;
        let most = self.loaded.peak.max(self.baseline.peak);
        println!(
            "\nmemory limits: {} MiB under load (startup RSS + --memory + {} KiB per connection), {} MiB after",
            bound / MIB,
            CONNECTION_BYTES / 1024,
            budget / MIB
        );
        if most > bound {
            return Err(format!(
                "{} MiB resident, limit {}",
                most / MIB,
                bound / MIB
            ));
        }
        if self.back > budget {
            let back = self.back / MIB;
            let budget = budget / MIB;
            return Err(format!(
                "{back} MiB resident after the load, limit {budget}"
            ));
        }
        if !Broker::files_are_released(self.left_files, self.files) {
            let left = self.left_files;
            let before = self.files;
            return Err(format!("{left} files open after the load, {before} before"));
        }
        for (name, counted) in self.counted {
            if counted.opened == 0 || counted.most == 0 {
                return Err(format!("no connection was opened for behavior: {name}"));
            }
        }
        for phase in [self.baseline, self.loaded] {
            if phase.stats.produce.len() == 0 || phase.stats.consume.len() == 0 {
                return Err("the well-behaved client was not served".to_owned());
            }
            if phase.reference.len() == 0 {
                return Err("the fsync baseline has no samples".to_owned());
            }
            check_waits("an acknowledgement", &phase.stats.produce)?;
            check_waits("a record", &phase.stats.consume)?;
        }
        if self.same_processors {
            return Ok(());
        }
        let stats = &self.loaded.stats;
        let reference = &self.loaded.reference;
        check_latency("an acknowledgement", &stats.produce, reference)?;
        check_latency("a record", &stats.consume, reference)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_wait_that_is_too_long_is_error() {
        let mut times = Latencies::default();
        for _ in 0..1000 {
            times.push(WAIT_MAX);
        }
        assert_eq!(check_waits("a response", &times), Ok(()));
        times.push(WAIT_MAX + Duration::from_millis(1));
        let error = check_waits("a response", &times);
        assert!(error.is_err_and(|error| error.contains("10001 ms for a response")));
    }

    #[test]
    fn latency_limit_scales_with_fsync_reference() {
        let of = |ms: &[u64]| {
            let mut times = Latencies::default();
            for ms in ms {
                times.push(Duration::from_millis(*ms));
            }
            times
        };
        let all = |ms| of(&[ms; 100]);
        let few = |ms| of(&[[1; 98].as_slice(), &[ms; 2]].concat());
        let judged = |times, reference| check_latency("a response", &times, &reference);
        assert_eq!(judged(all(12), all(1)), Ok(()));
        assert!(
            judged(all(13), all(1))
                .is_err_and(|error| error.contains("p50 wait for a response was 13.0 ms"))
        );
        assert_eq!(judged(all(13), all(2)), Ok(()));
        assert_eq!(judged(few(52), all(1)), Ok(()));
        assert!(judged(few(53), all(1)).is_err_and(|error| error.contains("p99")));
        assert_eq!(judged(few(110), few(30)), Ok(()));
    }
}
