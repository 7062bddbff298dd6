//! The simulated directory tree, in a visible and a durable version.
//!
//! A creation, rename or removal is visible immediately, and gets the disk's next sequence number,
//! `seq`. A sync of a directory *covers* the changes that were made before the sync was submitted,
//! and makes them durable. Until then, a power loss keeps or loses each change independently of
//! earlier ones. A rename is atomic, because file systems journal it as one change; a rename
//! between directories needs a sync of both. Syncing a file does not make its directory entry
//! durable.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Component, Path};

use rustix::io::Errno;

use crate::sim::rng::Rng;

/// An inode number, which identifies a file or directory.
pub(crate) type Ino = u64;

/// The root directory, which always exists.
pub(crate) const ROOT: Ino = 1;

#[derive(Clone, Debug, Default)]
struct Directory {
    /// The entries that programs see.
    view: BTreeMap<String, Ino>,
    /// The entries that survive any power loss, unless an unsynced change affects them.
    durable: BTreeMap<String, Ino>,
}

/// A name in a directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct EntryName {
    pub(crate) dir: Ino,
    pub(crate) name: String,
}

impl EntryName {
    fn new(dir: Ino, name: &str) -> EntryName {
        EntryName {
            dir,
            name: name.to_owned(),
        }
    }
}

/// A change of the directory entries that refer to the inode `ino`.
#[derive(Clone, Debug)]
enum Change {
    Link {
        entry: EntryName,
        ino: Ino,
    },
    Unlink {
        entry: EntryName,
        ino: Ino,
    },
    Rename {
        from: EntryName,
        to: EntryName,
        ino: Ino,
    },
}

impl Change {
    /// Returns the entries that this change affects.
    fn entries(&self) -> Vec<&EntryName> {
        match self {
            Change::Link { entry, .. } | Change::Unlink { entry, .. } => vec![entry],
            Change::Rename { from, to, .. } => vec![from, to],
        }
    }

    /// Returns the names that this change affects in `dir`.
    fn names_in(&self, dir: Ino) -> Vec<&str> {
        let in_dir = self.entries().into_iter().filter(|entry| entry.dir == dir);
        in_dir.map(|entry| entry.name.as_str()).collect()
    }
}

/// A change that is visible but not durable.
#[derive(Clone, Debug)]
struct Unsynced {
    change: Change,
    /// The directories that must still be synced to make the change durable.
    needs: BTreeSet<Ino>,
}

/// All directories of a disk.
#[derive(Clone, Debug)]
pub(crate) struct Namespace {
    dirs: BTreeMap<Ino, Directory>,
    /// The unsynced changes, by sequence number.
    unsynced: BTreeMap<u64, Unsynced>,
    /// The unsynced changes that need each directory's sync.
    by_dir: BTreeMap<Ino, BTreeSet<u64>>,
}

pub(crate) fn error(errno: Errno) -> io::Error {
    io::Error::from_raw_os_error(errno.raw_os_error())
}

/// Splits a path into its components. Relative paths also start at the root, which is every
/// simulated process's working directory.
fn components(path: &Path) -> io::Result<Vec<&str>> {
    let mut names = Vec::new();
    for component in path.components() {
        match component {
            Component::RootDir | Component::CurDir => {}
            Component::ParentDir => {
                names.pop();
            }
            Component::Normal(name) => {
                names.push(name.to_str().ok_or_else(|| error(Errno::ILSEQ))?)
            }
            Component::Prefix(_) => return Err(error(Errno::INVAL)),
        }
    }
    Ok(names)
}

impl Namespace {
    pub(crate) fn new() -> Namespace {
        Namespace {
            dirs: BTreeMap::from([(ROOT, Directory::default())]),
            unsynced: BTreeMap::new(),
            by_dir: BTreeMap::new(),
        }
    }

    pub(crate) fn is_dir(&self, ino: Ino) -> bool {
        self.dirs.contains_key(&ino)
    }

    fn child(&self, dir: Ino, name: &str) -> io::Result<Ino> {
        let dir = self.dirs.get(&dir).ok_or_else(|| error(Errno::NOTDIR))?;
        dir.view
            .get(name)
            .copied()
            .ok_or_else(|| error(Errno::NOENT))
    }

    /// Returns the inode at `path`.
    pub(crate) fn resolve(&self, path: &Path) -> io::Result<Ino> {
        components(path)?
            .into_iter()
            .try_fold(ROOT, |dir, name| self.child(dir, name))
    }

    /// Returns the parent directory of `path` and the last component.
    pub(crate) fn parent(&self, path: &Path) -> io::Result<EntryName> {
        let mut names = components(path)?;

        // The root has no parent, and cannot be removed or renamed.
        let last = names.pop().ok_or_else(|| error(Errno::BUSY))?;
        let dir = names
            .into_iter()
            .try_fold(ROOT, |dir, name| self.child(dir, name))?;
        if self.is_dir(dir) {
            Ok(EntryName::new(dir, last))
        } else {
            Err(error(Errno::NOTDIR))
        }
    }

    /// Returns a directory's entries, sorted by name.
    pub(crate) fn list(&self, dir: Ino) -> io::Result<Vec<(String, Ino)>> {
        let dir = self.dirs.get(&dir).ok_or_else(|| error(Errno::NOTDIR))?;
        Ok(dir
            .view
            .iter()
            .map(|(name, ino)| (name.clone(), *ino))
            .collect())
    }

    /// Returns the files whose entire path would survive any power loss.
    pub(crate) fn durable_files(&self) -> Vec<Ino> {
        let mut files = Vec::new();
        let mut pending = vec![ROOT];
        while let Some(ino) = pending.pop() {
            let Some(directory) = self.dirs.get(&ino) else {
                files.push(ino);
                continue;
            };

            // Follow only the durable entries that no unsynced change affects.
            let unsynced_seqs = self.by_dir.get(&ino).into_iter().flatten();
            let unsynced_names: BTreeSet<&str> = unsynced_seqs
                .filter_map(|seq| self.unsynced.get(seq))
                .flat_map(|unsynced| unsynced.change.names_in(ino))
                .collect();
            for (name, child) in &directory.durable {
                if !unsynced_names.contains(name.as_str()) {
                    pending.push(*child);
                }
            }
        }
        files
    }

    fn view(&mut self, dir: Ino) -> &mut BTreeMap<String, Ino> {
        &mut self.dirs.get_mut(&dir).expect("resolved just before").view
    }

    /// Records a change as unsynced, until all directories that it affects have been synced.
    fn push(&mut self, seq: u64, change: Change) {
        let needs: BTreeSet<Ino> = change.entries().iter().map(|entry| entry.dir).collect();
        for dir in &needs {
            self.by_dir.entry(*dir).or_default().insert(seq);
        }
        self.unsynced.insert(seq, Unsynced { change, needs });
    }

    /// Creates the empty directory `ino`, and links it into `dir` under a name that must be free.
    pub(crate) fn link_new_dir(&mut self, seq: u64, dir: Ino, name: &str, ino: Ino) {
        self.link(seq, dir, name, ino);
        self.dirs.insert(ino, Directory::default());
    }

    /// Links `ino` into `dir` under a name that must be free.
    pub(crate) fn link(&mut self, seq: u64, dir: Ino, name: &str, ino: Ino) {
        let before = self.view(dir).insert(name.to_owned(), ino);
        assert!(before.is_none(), "the name was free");

        let entry = EntryName::new(dir, name);
        self.push(seq, Change::Link { entry, ino });
    }

    /// Removes a directory entry.
    pub(crate) fn unlink(&mut self, seq: u64, dir: Ino, name: &str) -> io::Result<Ino> {
        let ino = self.child(dir, name)?;
        self.view(dir).remove(name);
        let entry = EntryName::new(dir, name);
        self.push(seq, Change::Unlink { entry, ino });
        Ok(ino)
    }

    /// Renames an entry. Returns the inode that it replaced, if any.
    pub(crate) fn rename(&mut self, seq: u64, from: &Path, to: &Path) -> io::Result<Option<Ino>> {
        let from = self.parent(from)?;
        let to = self.parent(to)?;
        let ino = self.child(from.dir, &from.name)?;
        if from == to {
            return Ok(None);
        }

        let replaced = self.child(to.dir, &to.name).ok();
        if let Some(replaced) = replaced {
            self.check_replaceable(replaced, ino)?;
        }

        self.view(from.dir).remove(&from.name);
        self.view(to.dir).insert(to.name.clone(), ino);
        self.push(seq, Change::Rename { from, to, ino });
        Ok(replaced)
    }

    /// Checks the rules of rename(2): a file may replace a file, and a directory may replace an
    /// empty directory.
    fn check_replaceable(&self, replaced: Ino, replacement: Ino) -> io::Result<()> {
        match self.dirs.get(&replaced) {
            None if self.is_dir(replacement) => Err(error(Errno::NOTDIR)),
            Some(_) if !self.is_dir(replacement) => Err(error(Errno::ISDIR)),
            Some(dir) if !dir.view.is_empty() => Err(error(Errno::NOTEMPTY)),
            _ => Ok(()),
        }
    }

    /// Makes the changes to `dir` durable, up to and including sequence number `covered`.
    ///
    /// Earlier changes to the same name become durable too, because a file system's journal never
    /// holds a later change without the earlier one. For example, `a/x` is renamed to `b/x`, and
    /// then a new `a/x` is created. A sync of `a` makes the new file durable, and with it the
    /// rename, although `b` has not been synced.
    pub(crate) fn sync(&mut self, dir: Ino, covered: u64) {
        let Some(dir_changes) = self.by_dir.get_mut(&dir) else {
            return;
        };
        let later_seqs = dir_changes.split_off(&(covered + 1));
        let covered_seqs = std::mem::replace(dir_changes, later_seqs);

        // For each name, find the last change that needs no other directory's sync any more.
        let mut last_durable: BTreeMap<String, u64> = BTreeMap::new();
        for seq in &covered_seqs {
            let unsynced = self.unsynced.get_mut(seq).expect("indexed");
            unsynced.needs.remove(&dir);
            if unsynced.needs.is_empty() {
                for name in unsynced.change.names_in(dir) {
                    last_durable.insert(name.to_owned(), *seq);
                }
            }
        }

        // Persist those changes and all earlier changes of the same names, in order.
        for seq in covered_seqs {
            let unsynced = self.unsynced.get(&seq).expect("indexed");
            let is_durable = |name: &str| last_durable.get(name).is_some_and(|last| *last >= seq);
            if unsynced.change.names_in(dir).into_iter().any(is_durable) {
                let unsynced = self.unsynced.remove(&seq).expect("looked at above");
                for other_dir in &unsynced.needs {
                    self.by_dir
                        .get_mut(other_dir)
                        .expect("indexed")
                        .remove(&seq);
                }
                self.persist(&unsynced.change);
            }
        }
    }

    /// Applies a power loss. Each unsynced change is randomly kept or lost, and the resulting
    /// durable tree becomes the visible one.
    pub(crate) fn lose_power(&mut self, rng: &mut Rng) {
        self.by_dir.clear();
        for unsynced in std::mem::take(&mut self.unsynced).into_values() {
            if rng.coin() {
                self.persist(&unsynced.change);
            }
        }

        for dir in self.dirs.values_mut() {
            dir.view = dir.durable.clone();
        }
        let reachable = self.reachable();
        self.dirs.retain(|ino, _| reachable.contains(ino));
    }

    /// Applies a change to the durable tree.
    fn persist(&mut self, change: &Change) {
        match change {
            Change::Link { entry, ino } => self.persist_link(entry, *ino),
            Change::Unlink { entry, ino } => self.persist_removal(entry, *ino),
            Change::Rename { from, to, ino } => {
                self.persist_removal(from, *ino);
                self.persist_link(to, *ino);
            }
        }
    }

    fn persist_link(&mut self, entry: &EntryName, ino: Ino) {
        if let Some(dir) = self.dirs.get_mut(&entry.dir) {
            dir.durable.insert(entry.name.clone(), ino);
        }
    }

    /// Removes a durable entry, unless it refers to another inode than `ino`.
    fn persist_removal(&mut self, entry: &EntryName, ino: Ino) {
        if let Some(dir) = self.dirs.get_mut(&entry.dir)
            && dir.durable.get(&entry.name) == Some(&ino)
        {
            dir.durable.remove(&entry.name);
        }
    }

    /// Returns all inodes that are linked now, could be linked after a power loss, or have an
    /// unsynced unlink.
    pub(crate) fn reachable(&self) -> BTreeSet<Ino> {
        let mut reached = BTreeSet::from([ROOT]);
        for unsynced in self.unsynced.values() {
            let (Change::Link { ino, .. }
            | Change::Unlink { ino, .. }
            | Change::Rename { ino, .. }) = unsynced.change;
            reached.insert(ino);
        }

        // Add everything below those inodes, in both the visible and the durable tree.
        let mut pending: Vec<Ino> = reached.iter().copied().collect();
        while let Some(ino) = pending.pop() {
            let Some(dir) = self.dirs.get(&ino) else {
                continue;
            };
            for child in dir.view.values().chain(dir.durable.values()) {
                if reached.insert(*child) {
                    pending.push(*child);
                }
            }
        }
        reached
    }

    /// Returns all inodes that are linked now.
    pub(crate) fn named(&self) -> BTreeSet<Ino> {
        // A removed directory has no entries: it was empty, or they were removed first.
        self.dirs
            .values()
            .flat_map(|dir| dir.view.values().copied())
            .collect()
    }

    /// Drops unreachable directories.
    pub(crate) fn retain(&mut self, reachable: &BTreeSet<Ino>) {
        self.dirs.retain(|ino, _| reachable.contains(ino));
        self.by_dir.retain(|_, changes| !changes.is_empty());
    }

    pub(crate) fn is_synced(&self) -> bool {
        self.unsynced.is_empty()
    }
}
