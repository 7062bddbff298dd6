//! The kill scenario: rounds of `kill -9` under load at random times, including during startup.

use std::time::{Duration, Instant};

use crate::broker::{Broker, BrokerSetup, Flags, Recovery};
use crate::counters::Counters;
use crate::failure::Failure;
use crate::java::Java;
use crate::rng::Rng;
use crate::summary::Summary;
use crate::workload::{Workload, WorkloadPlan};

/// Number of rounds that share one set of topics and clients.
const ROUNDS_PER_WORKLOAD: u64 = 5;
/// Size of the id range reserved for each workload's topics and writers.
const IDS_PER_WORKLOAD: u32 = 10;

pub(crate) struct KillRun {
    pub(crate) setup: BrokerSetup,
    pub(crate) seed: u64,
    pub(crate) rounds: u64,
    /// Whether to delete the topics after each workload, instead of restarting on an empty
    /// directory.
    pub(crate) delete: bool,
    pub(crate) java: Option<Java>,
}

/// The results of one round, for its report line.
#[derive(Default)]
struct Round {
    load: Duration,
    counters: Counters,
    kills_in_start: u64,
    verify: Duration,
    recovery: Recovery,
    checked: u64,
}

impl KillRun {
    /// Runs all rounds and stops at the first violation.
    pub(crate) fn run(mut self, summary: &mut Summary) -> Result<(), Failure> {
        let mut rng = Rng::new(self.seed);
        let bootstrap = self.setup.bootstrap();
        let mut flags = self.setup.flags(&mut rng);
        let (mut broker, _) = self.setup.start(&flags)?;
        let mut first = 1;
        let mut round = 0;
        while round < self.rounds {
            let plan = WorkloadPlan::random(&mut rng, first, self.java.is_some())
                .with_relaxed_durability();
            first += IDS_PER_WORKLOAD;
            let mut workload = Workload::begin(&bootstrap, self.seed, plan, self.java.as_mut())?;
            for _ in 0..ROUNDS_PER_WORKLOAD.min(self.rounds - round) {
                round += 1;
                let next = self.setup.flags(&mut rng);
                let (after, did) = self.round(&mut rng, broker, &mut workload, &next)?;
                let observed = workload.ledger.lock();
                println!(
                    "round {round}: {flags}; {counters}; killed after {load} ms{more}; verify {verify} ms; \
                     first response {took} ms after restart ({observed}); {checked} records read",
                    flags = flags.words(),
                    counters = did.counters,
                    load = did.load.as_millis(),
                    more = match did.kills_in_start {
                        0 => String::new(),
                        n => format!(" and {n} more times during startup"),
                    },
                    verify = did.verify.as_millis(),
                    took = did.recovery.took.as_millis(),
                    observed = did.recovery.summary,
                    checked = did.checked,
                );
                drop(observed);
                did.recovery.print_if_slow();
                summary.round(&did.recovery, 1 + did.kills_in_start, did.checked);
                summary.counters += did.counters;
                broker = after;
                flags = next;
            }
            let observed = {
                let observed = workload.ledger.lock();
                (observed.acknowledged.values().sum::<u64>(), observed.shown)
            };
            let read = workload.end(&bootstrap, self.java.as_mut(), self.delete)?;
            summary.workload(observed.0, observed.1);
            println!("after round {round}: all {read} records of the current topics are present");
            if !self.delete {
                broker = self.setup.restart_empty(broker, &flags)?;
            }
        }
        broker.stop()?;
        self.setup.verify()?;
        summary.check_coverage()
    }

    fn round(
        &mut self,
        rng: &mut Rng,
        broker: Broker,
        workload: &mut Workload,
        flags: &Flags,
    ) -> Result<(Broker, Round), Failure> {
        let mut did = Round::default();
        workload.pause(self.java.as_mut(), false)?;
        did.load = Duration::from_micros(rng.between(20_000, 700_000));
        sleep(did.load);
        did.counters = Counters::scrape(self.setup.admin_address)?;
        broker.kill()?;
        did.verify = self.setup.verify()?;
        while rng.chance(30) && did.kills_in_start < 4 {
            let broker = self.setup.spawn(flags)?;
            sleep(Duration::from_micros(rng.below(60_000)));
            broker.kill()?;
            self.setup.verify()?;
            did.kills_in_start += 1;
        }
        let (broker, recovery) = self.setup.start(flags)?;
        did.recovery = recovery;
        // Half of the checks run during produce load, and half on an idle log.
        did.checked =
            workload.check(&self.setup.bootstrap(), self.java.as_mut(), rng.chance(50))?;
        Ok((broker, did))
    }
}

/// Sleeps for `time` while the load runs.
pub(crate) fn sleep(time: Duration) {
    let end = Instant::now() + time;
    while let Some(left) = end.checked_duration_since(Instant::now()) {
        std::thread::park_timeout(left);
    }
}
