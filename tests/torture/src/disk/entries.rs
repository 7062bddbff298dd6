//! Simulated directory entries: those that lookups see, and those that survive a power cut.

use std::collections::BTreeMap;
use std::ffi::OsString;

use super::SurvivalOdds;
use super::content::PowerCutStats;
use crate::rng::Rng;

/// A directory's inode and an entry name in that directory.
pub(crate) type EntryKey = (u64, OsString);

#[derive(Debug, Clone)]
enum Change {
    Link(EntryKey, u64),
    Unlink(EntryKey, u64),
    Rename(EntryKey, EntryKey, u64),
}

impl Change {
    fn slots(&self) -> (&EntryKey, &EntryKey) {
        match self {
            Self::Link(slot, _) | Self::Unlink(slot, _) => (slot, slot),
            Self::Rename(from, to, _) => (from, to),
        }
    }

    fn inode(&self) -> u64 {
        match self {
            Self::Link(_, inode) | Self::Unlink(_, inode) | Self::Rename(_, _, inode) => *inode,
        }
    }

    fn touches(&self, directory: u64) -> bool {
        let (first, second) = self.slots();
        first.0 == directory || second.0 == directory
    }

    /// Returns whether this change depends on `earlier`, because both affect the same inode or
    /// directory entry.
    fn needs(&self, earlier: &Self) -> bool {
        let (a, b) = self.slots();
        let (c, d) = earlier.slots();
        self.inode() == earlier.inode() || a == c || a == d || b == c || b == d
    }

    fn apply(&self, to: &mut BTreeMap<EntryKey, u64>) {
        match self {
            Self::Link(slot, inode) => {
                to.insert(slot.clone(), *inode);
            }
            Self::Unlink(slot, inode) => {
                // A directory is removed only if it is empty.
                let holds = to.keys().any(|(directory, _)| directory == inode);
                if to.get(slot) == Some(inode) && !holds {
                    to.remove(slot);
                }
            }
            Self::Rename(from, into, inode) => {
                if to.get(from) == Some(inode) {
                    to.remove(from);
                    to.insert(into.clone(), *inode);
                }
            }
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct DirEntries {
    pub(crate) now: BTreeMap<EntryKey, u64>,
    durable: BTreeMap<EntryKey, u64>,
    unsynced: Vec<(u64, Change)>,
}

impl DirEntries {
    fn change(&mut self, number: u64, change: Change) {
        change.apply(&mut self.now);
        self.unsynced.push((number, change));
    }

    pub(crate) fn link(&mut self, number: u64, slot: EntryKey, inode: u64) {
        self.change(number, Change::Link(slot, inode));
    }

    pub(crate) fn unlink(&mut self, number: u64, slot: EntryKey, inode: u64) {
        self.change(number, Change::Unlink(slot, inode));
    }

    pub(crate) fn rename(&mut self, number: u64, from: EntryKey, to: EntryKey, inode: u64) {
        self.change(number, Change::Rename(from, to, inode));
    }

    /// Makes the changes to `directory` before sequence number `number` durable, along with the
    /// changes that they depend on.
    pub(crate) fn sync(&mut self, directory: u64, number: u64) {
        let all = &self.unsynced;
        let mut covered: Vec<bool> = all
            .iter()
            .map(|(n, change)| *n < number && change.touches(directory))
            .collect();
        for later in (0..all.len()).rev() {
            if covered[later] {
                for earlier in 0..later {
                    covered[earlier] |= all[later].1.needs(&all[earlier].1);
                }
            }
        }
        let mut covered = covered.into_iter();
        let durable = &mut self.durable;
        self.unsynced.retain(|(_, change)| {
            let now = covered.next().unwrap_or_default();
            if now {
                change.apply(durable);
            }
            !now
        });
    }

    /// Simulates a power cut: each unsynced change is kept or lost independently.
    pub(crate) fn cut(&mut self, rng: &mut Rng, odds: &SurvivalOdds, stats: &mut PowerCutStats) {
        for (_, change) in std::mem::take(&mut self.unsynced) {
            if rng.chance(odds.names) {
                change.apply(&mut self.durable);
                stats.names_kept += 1;
            } else {
                stats.names_lost += 1;
            }
        }
        self.now.clone_from(&self.durable);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn slot(name: &str) -> EntryKey {
        (1, name.into())
    }

    fn after_cut(names: &mut DirEntries, percent: u64) -> Vec<String> {
        names.cut(
            &mut Rng::new(1),
            &SurvivalOdds::all(percent),
            &mut PowerCutStats::default(),
        );
        let held = names.now.keys();
        held.map(|(_, name)| name.to_string_lossy().into_owned())
            .collect()
    }

    #[test]
    fn entry_is_durable_only_after_directory_sync() {
        let mut names = DirEntries::default();
        names.link(1, slot("a"), 10);
        names.sync(1, 2);
        names.link(3, slot("b"), 11);
        names.unlink(4, slot("a"), 10);
        assert_eq!(after_cut(&mut names, 0), ["a"]);
    }

    #[test]
    fn rename_is_atomic_across_power_cut() {
        for percent in [0, 100] {
            let mut names = DirEntries::default();
            names.link(1, slot("new"), 10);
            names.sync(1, 2);
            names.rename(3, slot("new"), slot("root"), 10);
            let expected = if percent == 0 { "new" } else { "root" };
            assert_eq!(after_cut(&mut names, percent), [expected]);
        }
    }
}
