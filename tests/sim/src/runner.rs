//! Runs a history: dispatches client commands, injects faults and restarts the broker.

use std::cell::RefCell;
use std::collections::{BTreeSet, VecDeque};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::rc::Rc;
use std::sync::Once;
use std::time::Duration;

use tailwater_shards::sim::{
    CutKind, CutMoment, EIO, ENOSPC, Matching, Process, ProcessExit, Simulation, StepKind,
    VolumeLimits,
};
use tailwater_shards::{Counter, Counters, ShardId, counters};

use crate::clients::Client;
use crate::corruption::{Corruption, CorruptionTarget, InjectedCorruption};
use crate::disk_faults::{Failing, Slowed};
use crate::event::{Ended, Event, FaultChange};
use crate::history::{Action, CrashPoint, End, History, Restart};
use crate::machine::{self, Boot, DATA, wake};
use crate::model::Model;
use crate::world::World;
use crate::{Options, SimBucket, Stats, TieringStats, Violation, check_disk_is_encrypted};

/// An effectively unlimited disk size.
const DISK_BYTES: u64 = 1 << 40;
/// The maximum number of consecutive startup attempts. Each may fail for a different injected
/// reason.
const STARTS_MAX: u32 = 12;
/// The idle time before injecting corruption. It lets each shard write a no-op record, which proves
/// that the shard's previous WAL batch was durable.
const REST: Duration = Duration::from_millis(200);
/// The time under load before corrupting a recent WAL batch.
const LOAD: Duration = Duration::from_millis(8);
/// The time limit for clients to finish once all faults are cleared.
const FINISH_MAX: Duration = Duration::from_secs(60);

thread_local! {
    static PANIC: RefCell<Option<String>> = const { RefCell::new(None) };
    static IS_RUNNING: std::cell::Cell<bool> = const { std::cell::Cell::new(false) };
}

/// Installs a panic hook that saves the first panic message of a run instead of printing it.
fn keep_panics() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        let before = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |info| {
            if IS_RUNNING.get() {
                PANIC.with_borrow_mut(|first| {
                    first.get_or_insert_with(|| info.to_string());
                });
            } else {
                before(info);
            }
        }));
    });
}

/// The error that ends a run after a property violation has been recorded.
struct PropertyViolated;

struct Runner {
    sim: Simulation,
    shared: Rc<World>,
    process: Process,
    boot: Rc<RefCell<Rc<Boot>>>,
    next_shards: u16,
    /// Crashes to inject during the following recoveries.
    again: VecDeque<(End, CrashPoint)>,
    stats: Stats,
    shutdown_requested: bool,
    /// Whether any startup has succeeded.
    has_served: bool,
    /// Whether a file has ever been corrupted.
    has_corrupted: bool,
    /// The counters of each process so far.
    counters: Vec<Counters>,
}

/// Puts one history in eight on a volume that it saturates.
pub(crate) fn volume_limits(seed: u64) -> Option<VolumeLimits> {
    (seed % 8 == 7).then_some(VolumeLimits {
        iops: 1_000,
        bytes_per_s: 8 << 20,
        latency: Duration::from_micros(200),
    })
}

pub(crate) fn run(history: &History, options: &Options) -> Result<Stats, Violation> {
    keep_panics();
    let mut sim = Simulation::new(history.seed);
    sim.faults().volume_limits(volume_limits(history.seed));
    let mut model = Model::new(sim.durable_view(), sim.wall_clock_ms());
    let features = options.features;
    model.is_encrypted = features.is_encrypted;
    model.is_volume_limited = volume_limits(history.seed).is_some();
    model.bucket = features
        .is_tiered
        .then(|| SimBucket::new(features.is_encrypted));
    let _log = options
        .print
        .then(|| crate::cluster::trace::enable_from_environment(sim.now()));
    let shared = World::new(history.seed, model, Client::all(), options.print);
    for client in &shared.clients {
        client.join(&shared);
    }
    let (process, boot) = Boot::begin(&mut sim, history.shards, &shared);
    let mut runner = Runner {
        counters: Vec::from_iter(sim.enter(process, ShardId(0), counters)),
        has_corrupted: false,
        sim,
        shared: shared.clone(),
        process,
        boot: Rc::new(RefCell::new(boot)),
        next_shards: history.shards,
        again: VecDeque::new(),
        stats: Stats {
            shards: history.shards,
            ..Stats::default()
        },
        shutdown_requested: false,
        has_served: false,
    };
    PANIC.with_borrow_mut(|panic| *panic = None);
    IS_RUNNING.set(true);
    let ran = catch_unwind(AssertUnwindSafe(|| runner.history(history)));
    IS_RUNNING.set(false);
    if ran.is_err() {
        let message = PANIC.with_borrow_mut(Option::take).unwrap_or_default();
        shared.violated("invariants", message);
    }
    let violation = shared.violation.borrow_mut().take();
    runner.stats.operations = shared.operations.get();
    runner.stats.ios = runner.sim.io_counts().submitted;
    runner.stats.tiering = TieringStats::of(&runner.counters);
    let processes = runner.counters.iter();
    runner.stats.shard_moves = processes
        .map(|counters| counters.total(Counter::PartitionMoves))
        .sum();
    runner.stats.trace = runner.sim.trace_hash();
    match violation {
        Some(violation) => Err(violation),
        None => Ok(runner.stats),
    }
}

impl Runner {
    fn history(&mut self, history: &History) {
        self.watch();
        let mut clients = BTreeSet::new();
        if self.wait_until_serving().is_err() {
            return;
        }
        for (index, step) in history.steps.iter().enumerate() {
            self.shared.step.set(index);
            if let Action::Client(client, _) = &step.what {
                clients.insert(*client);
            }
            let done = self.step(&step.what, Duration::from_micros(u64::from(step.then_us)));
            if done.is_err() {
                return;
            }
        }
        self.stats.clients = u16::try_from(clients.len()).expect("value fits");
        self.shared.step.set(history.steps.len());
        // Force a crash if none of the scheduled ones was triggered.
        if self.stats.cuts == 0 {
            self.sim.power_cut();
            if self.restart_if_exited().is_err() {
                return;
            }
        }
        // Exclude the final crashes, which every history has, from the statistics.
        let cuts = self.stats.cuts;
        let recoveries = self.stats.recoveries;
        // Ignore the result: any violation is already recorded, and no steps follow.
        let _ = self.finish();
        self.stats.cuts = cuts;
        self.stats.recoveries = recoveries;
    }

    /// Installs a hook that checks the properties, and the invariants of the shard that ran, after
    /// each simulator step.
    fn watch(&mut self) {
        let shared = self.shared.clone();
        let boot = self.boot.clone();
        self.sim.on_step(move |step| {
            if let StepKind::Polled {
                process: Some(_),
                shard,
                ..
            } = step.kind
            {
                boot.borrow().check_invariants(shard.0);
            }
            shared.check(step.at.as_nanos());
        });
    }

    fn check(&self) -> Result<(), PropertyViolated> {
        self.shared.check(self.sim.now().as_nanos());
        if self.shared.violation.borrow().is_some() {
            Err(PropertyViolated)
        } else {
            Ok(())
        }
    }

    fn step(&mut self, what: &Action, then: Duration) -> Result<(), PropertyViolated> {
        match what {
            Action::Client(client, command) => {
                self.shared.clients[usize::from(*client)].push(command.clone());
            }
            Action::ClockJumps { seconds } => {
                self.report_clock();
                self.sim.jump_wall_clock(i64::from(*seconds) * 1000);
            }
            Action::Slow(slowed) => self.slow(*slowed),
            Action::Fails(failing) => self.fail(*failing),
            Action::DiskFills { left_kib } => {
                let left = u64::from(*left_kib) << 10;
                self.sim
                    .faults()
                    .disk_bytes(self.sim.disk_used_bytes() + left);
                self.shared
                    .report(Event::FaultChanged(FaultChange::Full(true)));
            }
            Action::DiskFreed => self.free_disk(),
            Action::BucketFails(fault) => {
                if let Some(bucket) = self.shared.bucket() {
                    bucket.inject(*fault);
                }
            }
            Action::BucketHeals => self.heal_bucket(),
            Action::Reconnects(client) => {
                self.shared.clients[usize::from(*client)].disconnected();
                self.boot.borrow().call_for_connections();
            }
            Action::Places(change) => {
                self.sim.enter(self.process, ShardId(0), || {
                    if let Some(broker) = self.boot.borrow().first_broker() {
                        change.request(&broker);
                    }
                });
            }
            Action::Ends(restart) => return self.restart(restart),
        }
        self.report_clock();
        if !then.is_zero() {
            self.sim.run_for(then);
        }
        self.restart_if_exited()
    }

    fn report_clock(&self) {
        let wall_ms = self.sim.wall_clock_ms();
        self.shared.report(Event::Clock { wall_ms });
    }

    fn heal_bucket(&self) {
        if let Some(bucket) = self.shared.bucket() {
            bucket.heal();
        }
    }

    fn free_disk(&self) {
        self.sim.faults().disk_bytes(DISK_BYTES);
        self.shared
            .report(Event::FaultChanged(FaultChange::Full(false)));
    }

    fn slow(&self, slowed: Slowed) {
        let delay = Duration::from_millis(u64::from(slowed.ms));
        let matching = Matching::kind(slowed.operation.kind());
        self.sim
            .faults()
            .slow(matching, u64::from(slowed.times), delay);
        let until = self.sim.now() + delay * u32::from(slowed.times) * 4;
        let until_ns = until.as_nanos();
        self.shared
            .report(Event::FaultChanged(FaultChange::Slow { until_ns }));
    }

    fn fail(&self, failing: Failing) {
        let errno = if failing.full { ENOSPC } else { EIO };
        let matching = Matching::kind(failing.operation.kind()).on(DATA);
        for nth in 0..failing.times {
            let nth = u64::from(failing.skip + nth);
            self.sim.faults().fail(matching.clone(), nth, errno);
        }
        self.shared
            .report(Event::FaultChanged(FaultChange::Failing));
    }

    /// Terminates the process, injects corruption and restarts. Normally the broker is idle first,
    /// because corruption in a WAL batch that no later batch proves durable is indistinguishable
    /// from a torn write. For `CorruptionTarget::LastWalBatches` it is terminated under load, and a
    /// batch that is proven durable is corrupted.
    fn restart_with_corruption(
        &mut self,
        restart: &Restart,
        corruption: Corruption,
    ) -> Result<(), PropertyViolated> {
        if corruption.target == CorruptionTarget::LastWalBatches {
            self.clear_faults();
            self.sim.run_for(LOAD);
            self.restart_if_exited()?;
            // Cancel any scheduled crash. It would hit the next startup and could discard the later
            // WAL batches that prove the corrupted batch was durable.
            self.sim.cancel_cut();
        } else {
            self.quiesce()?;
            // With injected delays, the disk may still be writing the later WAL batches that prove
            // the earlier ones durable.
            let slow_until_ns = self.shared.model.borrow().slow_until_ns.unwrap_or_default();
            let left_ns = slow_until_ns.saturating_sub(self.sim.now().as_nanos());
            self.sim.run_for(Duration::from_nanos(left_ns));
            for _ in 0..2 {
                self.sim.run_for(REST);
                self.restart_if_exited()?;
            }
        }
        self.next_shards = restart.shards;
        self.again.clear();
        match restart.end {
            End::PowerCut => self.sim.power_cut(),
            End::Stop | End::Kill => self.sim.kill(self.process),
        }
        self.note_end();
        self.sim.run_until_idle();
        if let Some(corrupted) = InjectedCorruption::choose(&mut self.sim, corruption) {
            self.has_corrupted = true;
            self.shared.report(Event::Corrupted(corrupted));
        }
        self.check()?;
        self.begin();
        self.wait_until_serving()
    }

    /// Undoes the corruption that made startup fail. This is possible because a failed startup
    /// changes nothing.
    fn repair(&mut self) -> Result<(), PropertyViolated> {
        let corrupted = self.shared.model.borrow().corruption.last().cloned();
        corrupted
            .expect("a corruption caused the failed startup")
            .repair(&self.sim);
        self.shared.report(Event::Repaired);
        self.check()
    }

    fn restart(&mut self, restart: &Restart) -> Result<(), PropertyViolated> {
        if let Some(corruption) = restart.corruption {
            return self.restart_with_corruption(restart, corruption);
        }
        self.next_shards = restart.shards;
        self.again = restart.again.iter().copied().collect();
        match (restart.end, restart.moment) {
            (End::Stop, _) => {
                self.shutdown_requested = true;
                self.boot.borrow().stop();
                self.sim.run_until_ended(self.process);
            }
            (End::Kill, CrashPoint::Now) => self.sim.kill(self.process),
            (End::PowerCut, CrashPoint::Now) => self.sim.power_cut(),
            (end, moment) => self.plan(end, moment),
        }
        self.restart_if_exited()
    }

    fn plan(&mut self, end: End, moment: CrashPoint) {
        let kind = if end == End::PowerCut {
            CutKind::PowerCut
        } else {
            CutKind::Kill
        };
        match moment {
            CrashPoint::Now => self.sim.cut_at_io(1, CutMoment::Submitted, kind),
            CrashPoint::Submitted(nth) => {
                self.sim
                    .cut_at_io(u64::from(nth), CutMoment::Submitted, kind)
            }
            CrashPoint::Completed(nth) => {
                self.sim
                    .cut_at_io(u64::from(nth), CutMoment::Completed, kind)
            }
        }
    }

    /// Restarts the process if it has exited.
    fn restart_if_exited(&mut self) -> Result<(), PropertyViolated> {
        self.check()?;
        if self.sim.is_running(self.process) {
            return Ok(());
        }
        self.note_end();
        self.begin();
        self.wait_until_serving()
    }

    fn note_end(&mut self) {
        let ending = self.sim.exit_reason(self.process);
        if matches!(ending, Some(ProcessExit::Killed | ProcessExit::PowerCut)) {
            self.stats.cuts += 1;
        }
        let how = match ending {
            Some(ProcessExit::Returned) if self.shutdown_requested => Ended::Stopped,
            Some(ProcessExit::PowerCut) => Ended::PowerCut,
            Some(ProcessExit::Fatal(reason)) => Ended::Fatal(reason),
            _ => Ended::Killed,
        };
        self.shutdown_requested = false;
        self.shared.report(Event::Ended { how });
        if self.shared.model.borrow().is_encrypted
            && let Err(message) = check_disk_is_encrypted(&self.sim.first_machine())
        {
            self.shared.violated("encryption", message);
        }
        if !self.sim.faults().errors_left() {
            let calmed = FaultChange::FailuresCleared;
            self.shared.report(Event::FaultChanged(calmed));
        }
    }

    fn begin(&mut self) {
        let (process, boot) = Boot::begin(&mut self.sim, self.next_shards, &self.shared);
        self.process = process;
        self.counters
            .extend(self.sim.enter(process, ShardId(0), counters));
        self.boot.replace(boot);
    }

    /// Runs until the broker serves requests, restarting it whenever it exits during startup.
    fn wait_until_serving(&mut self) -> Result<(), PropertyViolated> {
        for attempt in 0..STARTS_MAX {
            if let Some((end, moment)) = self.again.pop_front() {
                self.plan(end, moment);
            }
            if attempt + 3 > STARTS_MAX {
                self.clear_faults();
            }
            let until = self.sim.now() + FINISH_MAX;
            while !self.boot.borrow().is_open.get() && self.sim.is_running(self.process) {
                if self.sim.now() >= until {
                    self.shared
                        .violated("startup", "startup timed out".to_owned());
                }
                self.sim.run_for(Duration::from_micros(500));
                self.check()?;
            }
            if self.sim.is_running(self.process) {
                self.stats.recoveries += u64::from(self.has_served);
                self.has_served = true;
                let unknown_loss_startups = self.shared.model.borrow().unknown_losses;
                self.stats.unknown_loss_startups += u64::from(unknown_loss_startups);
                wake(&self.shared.clients);
                return Ok(());
            }
            self.note_end();
            self.check()?;
            if self.shared.model.borrow().failed_on_corruption {
                self.repair()?;
            }
            self.begin();
        }
        self.shared
            .violated("startup", "startup failed on every attempt".to_owned());
        Err(PropertyViolated)
    }

    /// Clears all disk and bucket faults.
    fn clear_faults(&mut self) {
        self.sim.faults().clear();
        self.free_disk();
        self.heal_bucket();
    }

    /// Lets the clients finish without faults, cuts the power once more, and checks all data: first
    /// through the broker, then by verifying the files offline.
    fn finish(&mut self) -> Result<(), PropertyViolated> {
        self.quiesce()?;
        self.sim.power_cut();
        self.restart_if_exited()?;
        self.wait_for_clean_bucket()?;
        self.sim.kill(self.process);
        self.sim.run_until_idle();
        let problems = self.sim.run(machine::verify(self.shared.clone()));
        self.shared.report(Event::Verified { problems });
        self.check()
    }

    /// Checks that the broker never took its own objects for another cluster's, and that it removes
    /// all orphans. After corruption the data directory may really be behind the bucket, or have
    /// offline partitions.
    fn wait_for_clean_bucket(&mut self) -> Result<(), PropertyViolated> {
        let Some(bucket) = self.shared.bucket().filter(|_| !self.has_corrupted) else {
            return Ok(());
        };
        let until = self.sim.now() + FINISH_MAX;
        let mut pause = Duration::from_millis(30);
        loop {
            self.sim.run_for(pause);
            pause += pause / 2;
            if let Err(message) = TieringStats::of(&self.counters).check_no_conflict() {
                self.shared.violated("bucket", message);
            }
            self.restart_if_exited()?;
            let image = self.boot.borrow().image().expect("the broker is serving");
            match bucket.check_clean(&image) {
                Ok(()) => return Ok(()),
                Err(message) if self.sim.now() > until => self.shared.violated("bucket", message),
                Err(_) => {}
            }
            self.check()?;
        }
    }

    /// Clears all faults and waits for the clients to finish.
    fn quiesce(&mut self) -> Result<(), PropertyViolated> {
        self.clear_faults();
        // A scheduled crash that has not been triggered stays pending until the next one replaces
        // it.
        self.restart_if_exited()?;
        let until = self.sim.now() + FINISH_MAX;
        while !self.shared.clients.iter().all(|client| client.is_idle()) {
            if self.sim.now() >= until {
                let waits = self
                    .shared
                    .clients
                    .iter()
                    .filter(|client| !client.is_idle());
                let waits: Vec<String> = waits.map(|client| client.waits_for()).collect();
                let waits = waits.join("; ");
                self.shared.report(Event::Unanswered { waits });
                return self.check();
            }
            self.sim.run_for(Duration::from_millis(2));
            self.restart_if_exited()?;
        }
        Ok(())
    }
}
