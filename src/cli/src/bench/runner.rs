//! Runs one load of `bench`: creates the temporary topic, shows the progress, and deletes the topic
//! whatever happens.

use std::cell::Cell;
use std::ops::ControlFlow;
use std::time::{Duration, SystemTime};

use anyhow::Context as _;
use tailwater_client::security::random_bytes;
use tailwater_client::{Config, NewTopic, block_on};
use tailwater_load::generator::{self, LoadProgress, LoadResult};
use tailwater_settings::client::Target;
use tailwater_terminal::{Progress, counted, notice};

use super::BenchPlan;
use super::baseline::SLICES;
use super::brokers::{BrokerMonitor, BrokerRecord};
use crate::TOPIC_UNKNOWN;
use crate::interrupt::Interrupt;

const TOPIC_PREFIX: &str = "tailwater-bench-";
/// The most intervals in one slice. An interval lasts about a second, or longer in a long run.
const SLICE_INTERVALS_MAX: u64 = 10;

/// A finished load.
pub(super) struct BenchRun {
    pub(super) plan: BenchPlan,
    /// The start of the measured time.
    pub(super) began: SystemTime,
    pub(super) result: LoadResult,
    pub(super) brokers: Vec<BrokerRecord>,
}

impl BenchRun {
    /// Returns the end-to-end p99 if there are consumers, and otherwise the produce p99.
    pub(super) fn p99(&self) -> Duration {
        let latencies = if self.plan.workload.consumers > 0 {
            &self.result.consume
        } else {
            &self.result.latency
        };
        Duration::from_nanos(latencies.ns(0.99))
    }

    /// Returns whether the results say more about this process than about the broker.
    pub(super) fn is_limited_by_generator(&self) -> bool {
        // With acks=0, the produce latency is the client's own by definition.
        let is_late = self.plan.workload.acks != 0 && self.result.is_generator_late();
        self.result.is_generator_saturated() || is_late
    }
}

/// What the loads of one command share.
pub(super) struct Runner<'a> {
    target: &'a Target,
    config: Config,
    interrupt: Interrupt,
    monitor: BrokerMonitor<'a>,
    /// Whether a temporary topic could not be deleted.
    pub(super) has_left_topic: Cell<bool>,
}

impl<'a> Runner<'a> {
    pub(super) fn new(target: &'a Target, interrupt: Interrupt) -> anyhow::Result<Self> {
        Ok(Self {
            target,
            config: target.config()?,
            interrupt,
            monitor: BrokerMonitor::new(target),
            has_left_topic: Cell::new(false),
        })
    }

    /// Runs a plan, and waits for its last records for at most `drain`. After a signal, it
    /// terminates the process instead of returning.
    pub(super) fn run(&self, plan: BenchPlan, drain: Duration) -> anyhow::Result<BenchRun> {
        let topic = format!("{TOPIC_PREFIX}{:016x}", u64::from_ne_bytes(random_bytes()));
        notice!(
            "load {}: {}, {:?} after a {:?} warm-up, on the temporary topic {topic}",
            plan.profile,
            plan.workload,
            plan.timing.duration,
            plan.timing.warm_up
        );

        let new_topic = NewTopic {
            replicas: plan.replication_factor,
            ..plan.workload.topic(&topic)
        };
        let run = match block_on(self.target.connect()?.create_topic(&new_topic, false)) {
            // Only an error response proves that there is no topic to delete.
            Err(error) if error.code().is_some() && !error.is_retriable() => {
                return Err(error.into());
            }
            Err(error) => Err(error.into()),
            Ok(()) => self.measure(plan, &topic, drain),
        };

        // Delete the topic before printing anything, because a closed terminal makes printing fail.
        if let Err(error) = self.delete_topic(&topic) {
            notice!("warning: cannot delete the temporary topic: {error:#}");
            notice!("  delete it with `tailwater topics delete {topic} --execute`");
            self.has_left_topic.set(true);
        }
        self.interrupt.terminate_if_raised();
        run
    }

    fn measure(&self, plan: BenchPlan, topic: &str, drain: Duration) -> anyhow::Result<BenchRun> {
        let timing = plan.timing;
        let total = timing.warm_up + timing.duration;
        let progress = Progress::steps("bench", total.as_nanos() as u64);
        progress.set_status("connecting");

        let load = plan.workload.load(&self.config, topic, timing, drain);
        let mut load = load.context("cannot start the load")?;
        let slice_seconds = timing.duration.as_secs() / SLICES as u64;
        load.intervals = SLICES * slice_seconds.clamp(1, SLICE_INTERVALS_MAX) as usize;

        // The brokers' CPU time is counted from the start of the load, after the handshakes.
        let mut start = None;
        let result = generator::run_observed(&load, |state| {
            start.get_or_insert_with(|| (SystemTime::now(), self.monitor.sample()));
            show_progress(&progress, state, load.warm_up_ns);
            if self.interrupt.is_raised() {
                return ControlFlow::Break(());
            }
            ControlFlow::Continue(())
        })?;

        let (started, before) = start.context("the load ended before it started")?;
        let mut brokers = Vec::new();
        if !self.interrupt.is_raised() {
            brokers = self.monitor.records(&before, result.handled);
        }
        Ok(BenchRun {
            plan,
            began: started + timing.warm_up,
            result,
            brokers,
        })
    }

    /// Deletes the topic over a new connection, because an idle connection may have been closed
    /// during a long benchmark.
    fn delete_topic(&self, topic: &str) -> anyhow::Result<()> {
        let _progress = Progress::waiting("deleting the temporary topic");
        match block_on(self.target.connect()?.delete_topic(topic)) {
            Err(error) if error.code() != Some(TOPIC_UNKNOWN) => Err(error.into()),
            _ => Ok(()),
        }
    }
}

fn show_progress(progress: &Progress, state: LoadProgress, warm_up_ns: u64) {
    let LoadProgress { window, now_ns, .. } = state;
    progress.set_position((now_ns.min(window.end_ns) + warm_up_ns).saturating_sub(window.begin_ns));

    let status = if window.has(now_ns) {
        let records = counted(state.handled, "record");
        format!("{records}, {}", counted(state.failed, "error"))
    } else if now_ns < window.begin_ns {
        "warming up".to_owned()
    } else {
        "waiting for the last records".to_owned()
    };
    progress.set_status(&status);
}
