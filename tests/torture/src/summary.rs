//! The summary of all rounds of a run.

use std::fmt;
use std::time::Duration;

use crate::broker::Recovery;
use crate::counters::Counters;
use crate::failure::{Failure, fail};

/// A run of this many rounds must move a partition. A shorter run may have one shard throughout.
const ROUNDS_WITH_MOVE_MIN: u64 = 20;

/// Totals over the rounds that passed.
#[derive(Debug, Default)]
pub(crate) struct Summary {
    pub(crate) rounds: u64,
    /// The broker's counters just before the first kill or power cut of each round.
    pub(crate) counters: Counters,
    /// The part of `counters` from the rounds whose device suited DSYNC writes.
    pub(crate) dsync_device_counters: Counters,
    /// Whether the file system has been mounted again after a power cut.
    pub(crate) has_remounted: bool,
    kills: u64,
    checked: u64,
    acknowledged: u64,
    shown: u64,
    recoveries: Vec<Duration>,
    replayed_kib: Vec<u64>,
    torn_tails: u64,
}

impl Summary {
    pub(crate) fn round(&mut self, recovery: &Recovery, kills: u64, checked: u64) {
        self.rounds += 1;
        self.kills += kills;
        self.checked += checked;
        self.recoveries.push(recovery.took);
        self.replayed_kib.push(recovery.replayed_kib);
        self.torn_tails += recovery.torn_tails;
    }

    pub(crate) fn workload(&mut self, acknowledged: u64, shown: u64) {
        self.acknowledged += acknowledged;
        self.shown += shown;
    }

    /// Fails if the run passed without the moves or the DSYNC writes that it was meant to test.
    pub(crate) fn check_coverage(&self) -> Result<(), Failure> {
        if self.rounds >= ROUNDS_WITH_MOVE_MIN && self.counters.moves == 0 {
            return fail(format!("no partition moved in {} rounds", self.rounds));
        }

        let suited = self.dsync_device_counters;
        if suited.wal_commits > 0 && suited.dsync_writes == 0 {
            return fail(format!(
                "none of {} WAL commits was a DSYNC write, although the device suited them",
                suited.wal_commits
            ));
        }
        Ok(())
    }
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut took: Vec<u128> = self.recoveries.iter().map(Duration::as_millis).collect();
        took.sort_unstable();
        let mut replayed = self.replayed_kib.clone();
        replayed.sort_unstable();
        let middle = took.len() / 2;
        writeln!(
            f,
            "{} rounds, {} kills or power cuts; {} records acknowledged, {} seen by the tail consumer, {} read back in rounds",
            self.rounds, self.kills, self.acknowledged, self.shown, self.checked
        )?;
        if self.counters.wal_commits > 0 {
            writeln!(f, "{}", self.counters)?;
        }
        write!(
            f,
            "startup to first response: median {} ms, max {} ms; replayed: median {} KiB, max {} KiB; {} torn tails",
            took.get(middle).unwrap_or(&0),
            took.last().unwrap_or(&0),
            replayed.get(middle).unwrap_or(&0),
            replayed.last().unwrap_or(&0),
            self.torn_tails
        )
    }
}
