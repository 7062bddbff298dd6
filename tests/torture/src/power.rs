//! The power-cut scenario: rounds of power cuts under load, on a disk that guarantees only synced
//! data.

use std::path::PathBuf;
use std::time::Duration;

use crate::broker::{Broker, BrokerSetup, Recovery};
use crate::counters::Counters;
use crate::disk::{InjectedBug, PowerCutStats};
use crate::failure::Failure;
use crate::java::Java;
use crate::kill::sleep;
use crate::loop_device::WriteCache;
use crate::rng::Rng;
use crate::summary::Summary;
use crate::volume::{FileSystem, Volume};
use crate::workload::{Workload, WorkloadPlan};

const ROUNDS_PER_WORKLOAD: u64 = 5;
const IDS_PER_WORKLOAD: u32 = 10;

pub(crate) struct PowerRun {
    /// The broker setup, whose data directory is below `mountpoint`.
    pub(crate) setup: BrokerSetup,
    pub(crate) mountpoint: PathBuf,
    pub(crate) file_system: FileSystem,
    pub(crate) seed: u64,
    pub(crate) rounds: u64,
    /// Whether to delete the topics after each workload, instead of restarting on an empty
    /// disk.
    pub(crate) delete: bool,
    pub(crate) injected_bug: Option<InjectedBug>,
    pub(crate) java: Option<Java>,
}

struct Power {
    run: PowerRun,
    volume: Volume,
}

impl PowerRun {
    pub(crate) fn run(self, summary: &mut Summary) -> Result<(), Failure> {
        let power = Power {
            volume: Volume::new(self.file_system, &self.mountpoint)?,
            run: self,
        };
        power.rounds(summary)?;
        summary.check_coverage()
    }
}

impl Power {
    fn rounds(mut self, summary: &mut Summary) -> Result<(), Failure> {
        let mut rng = Rng::new(self.run.seed);
        let bootstrap = self.run.setup.bootstrap();
        let mut flags = self.run.setup.flags(&mut rng);
        self.format(1)?;
        let (mut broker, _) = self.run.setup.start(&flags)?;
        let mut first = 1;
        let mut round = 0;
        while round < self.run.rounds {
            let plan = WorkloadPlan::random(&mut rng, first, self.run.java.is_some());
            first += IDS_PER_WORKLOAD;
            let mut workload =
                Workload::begin(&bootstrap, self.run.seed, plan, self.run.java.as_mut())?;
            for _ in 0..ROUNDS_PER_WORKLOAD.min(self.run.rounds - round) {
                round += 1;
                let next = self.run.setup.flags(&mut rng);
                if let Some(bug) = self.run.injected_bug {
                    self.volume.inject(bug);
                }
                workload.pause(self.run.java.as_mut(), false)?;
                let load = Duration::from_micros(rng.between(20_000, 500_000));
                sleep(load);
                let counters = Counters::scrape(self.run.setup.admin_address)?;

                let stats = self.cut(&mut rng, broker, round, summary)?;
                let mut more = 0;
                while rng.chance(30) && more < 3 {
                    let broker = self.run.setup.spawn(&next)?;
                    sleep(Duration::from_micros(rng.below(100_000)));
                    self.cut(&mut rng, broker, round, summary)?;
                    more += 1;
                }

                let (after, recovery) = self.run.setup.start(&next)?;
                let checked = workload.check(&bootstrap, self.run.java.as_mut(), rng.chance(50))?;

                let mut settings = flags.words();
                if self.run.file_system != FileSystem::Model {
                    let cache = WriteCache::of_round(round);
                    settings = format!("{settings}, device {cache}");
                    if cache.suits_dsync() {
                        summary.dsync_device_counters += counters;
                    }
                }
                print!("round {round}: {settings}; {counters}; ");
                report_cut(load, &stats, more, &recovery, checked);
                recovery.print_if_slow();
                summary.round(&recovery, 1 + more, checked);
                summary.counters += counters;
                broker = after;
                flags = next;
            }
            let observed = {
                let observed = workload.ledger.lock();
                (observed.acknowledged.values().sum::<u64>(), observed.shown)
            };
            let read = workload.end(&bootstrap, self.run.java.as_mut(), self.run.delete)?;
            summary.workload(observed.0, observed.1);
            println!("after round {round}: all {read} records of the current topics are present");
            if !self.run.delete {
                broker.stop()?;
                self.run.setup.verify()?;
                self.format(round + 1)?;
                (broker, _) = self.run.setup.start(&flags)?;
            }
        }
        drop(broker);
        Ok(())
    }

    /// Mounts an empty file system, on which `next_round` will run.
    fn format(&mut self, next_round: u64) -> Result<(), Failure> {
        self.volume.format(WriteCache::of_round(next_round))?;

        // Flushes are ignored only once the load starts. The file system and the topics then
        // survive, so that the check of the records has to detect the bug.
        if let Some(bug) = self.run.injected_bug
            && bug != InjectedBug::Flush
        {
            self.volume.inject(bug);
        }
        Ok(())
    }

    /// Ends `round` with a power cut, and verifies the data that has survived.
    fn cut(
        &self,
        rng: &mut Rng,
        broker: Broker,
        round: u64,
        summary: &mut Summary,
    ) -> Result<PowerCutStats, Failure> {
        let next_cache = WriteCache::of_round(round + 1);
        let stats = self.volume.cut(rng, broker, next_cache)?;
        summary.has_remounted = true;

        self.run.setup.clear_staging()?;
        self.run.setup.verify()?;
        Ok(stats)
    }
}

fn report_cut(load: Duration, stats: &PowerCutStats, more: u64, recovery: &Recovery, checked: u64) {
    println!(
        "cut after {load} ms: unsynced blocks {kept} kept, {lost} lost, \
         {torn} torn, {sizes} size changes lost, directory entries {names_kept} kept, {names_lost} lost; cut {more} \
         more times during startup; first response after {took} ms ({observed}); {checked} records read",
        load = load.as_millis(),
        kept = stats.blocks_kept,
        lost = stats.blocks_lost,
        torn = stats.blocks_torn,
        sizes = stats.sizes_lost,
        names_kept = stats.names_kept,
        names_lost = stats.names_lost,
        took = recovery.took.as_millis(),
        observed = recovery.summary,
    );
}
