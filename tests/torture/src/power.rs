//! The power-cut scenario: rounds of power cuts under load, on a disk that guarantees only synced
//! data.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use crate::broker::{Broker, BrokerSetup, Flags, Recovery};
use crate::disk::{Disk, InjectedBug, Mount, PowerCutStats};
use crate::failure::Failure;
use crate::java::Java;
use crate::kill::sleep;
use crate::rng::Rng;
use crate::summary::Summary;
use crate::workload::{Workload, WorkloadPlan};

const ROUNDS_PER_WORKLOAD: u64 = 5;
const IDS_PER_WORKLOAD: u32 = 10;

pub(crate) struct PowerRun {
    /// The broker setup, whose data directory is below `mountpoint`.
    pub(crate) setup: BrokerSetup,
    pub(crate) mountpoint: std::path::PathBuf,
    pub(crate) seed: u64,
    pub(crate) rounds: u64,
    /// Whether to delete the topics after each workload, instead of restarting on an empty
    /// directory.
    pub(crate) delete: bool,
    pub(crate) injected_bug: Option<InjectedBug>,
    pub(crate) java: Option<Java>,
}

struct Power {
    run: PowerRun,
    disk: Arc<Mutex<Disk>>,
    mount: Option<Mount>,
}

impl PowerRun {
    pub(crate) fn run(self, summary: &mut Summary) -> Result<(), Failure> {
        let disk = Arc::new(Mutex::new(Disk::new(self.injected_bug)));
        let mount = Mount::new(&disk, &self.mountpoint)?;
        let power = Power {
            disk,
            mount: Some(mount),
            run: self,
        };
        power.rounds(summary)
    }
}

impl Power {
    fn rounds(mut self, summary: &mut Summary) -> Result<(), Failure> {
        let mut rng = Rng::new(self.run.seed);
        let bootstrap = self.run.setup.bootstrap();
        let mut flags = self.run.setup.flags(&mut rng);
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
                workload.pause(self.run.java.as_mut(), false)?;
                let load = Duration::from_micros(rng.between(20_000, 500_000));
                sleep(load);
                let stats = self.cut(&mut rng, broker)?;
                let mut more = 0;
                while rng.chance(30) && more < 3 {
                    let broker = self.run.setup.spawn(&next)?;
                    sleep(Duration::from_micros(rng.below(100_000)));
                    self.cut(&mut rng, broker)?;
                    more += 1;
                }
                let (after, recovery) = self.run.setup.start(&next)?;
                let checked = workload.check(&bootstrap, self.run.java.as_mut(), rng.chance(50))?;
                report(round, &flags, load, &stats, more, &recovery, checked);
                recovery.print_if_slow();
                summary.round(&recovery, 1 + more, checked);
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
                broker = self.run.setup.restart_empty(broker, &flags)?;
            }
        }
        drop(broker);
        Ok(())
    }

    /// Simulates a power cut: kills the broker, discards unsynced data at random, remounts the disk
    /// and verifies it.
    fn cut(&mut self, rng: &mut Rng, broker: Broker) -> Result<PowerCutStats, Failure> {
        broker.kill()?;
        self.run.setup.clear_staging()?;
        if let Some(mount) = self.mount.take() {
            mount.unmount(&self.run.mountpoint)?;
        }
        let stats = self.disk.lock().expect("the lock is not poisoned").cut(rng);
        self.mount = Some(Mount::new(&self.disk, &self.run.mountpoint)?);
        self.run.setup.verify()?;
        Ok(stats)
    }
}

fn report(
    round: u64,
    flags: &Flags,
    load: Duration,
    stats: &PowerCutStats,
    more: u64,
    recovery: &Recovery,
    checked: u64,
) {
    println!(
        "round {round}: {flags}; cut after {load} ms: unsynced blocks {kept} kept, {lost} lost, \
         {torn} torn, {sizes} size changes lost, directory entries {names_kept} kept, {names_lost} lost; cut {more} \
         more times during startup; first response after {took} ms ({observed}); {checked} records read",
        flags = flags.words(),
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
