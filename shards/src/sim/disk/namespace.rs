//! The simulated directory tree, in a visible and a durable version.
//!
//! A creation, rename or removal is visible immediately, but is durable only once a later-submitted sync of its
//! directory covers it. Until then, a power loss keeps or loses it independently of earlier changes. A rename is
//! atomic, because file systems journal it as one change; a rename between directories needs a sync of both. Syncing a
//! file does not make its directory entry durable.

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
    view: BTreeMap<String, Ino>,
    durable: BTreeMap<String, Ino>,
}

#[derive(Clone, Debug)]
enum Change {
    Link {
        dir: Ino,
        name: String,
        ino: Ino,
    },
    Unlink {
        dir: Ino,
        name: String,
        ino: Ino,
    },
    Rename {
        from: (Ino, String),
        to: (Ino, String),
        ino: Ino,
    },
}

impl Change {
    /// Returns the names that this change affects in `dir`.
    fn names_in(&self, dir: Ino) -> Vec<&str> {
        let all = match self {
            Change::Link { dir, name, .. } | Change::Unlink { dir, name, .. } => {
                vec![(*dir, name)]
            }
            Change::Rename { from, to, .. } => vec![(from.0, &from.1), (to.0, &to.1)],
        };
        let in_dir = all.into_iter().filter(|(entry_dir, _)| *entry_dir == dir);
        in_dir.map(|(_, name)| name.as_str()).collect()
    }
}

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
    unsynced: BTreeMap<u64, Unsynced>,
    /// The unsynced changes that need each directory's sync.
    by_dir: BTreeMap<Ino, BTreeSet<u64>>,
}

pub(crate) fn error(errno: Errno) -> io::Error {
    io::Error::from_raw_os_error(errno.raw_os_error())
}

/// Splits a path into its components. Relative paths also start at the root, which is every simulated process's working
/// directory.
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
    pub(crate) fn parent(&self, path: &Path) -> io::Result<(Ino, String)> {
        let mut names = components(path)?;
        let last = names.pop().ok_or_else(|| error(Errno::BUSY))?;
        let dir = names
            .into_iter()
            .try_fold(ROOT, |dir, name| self.child(dir, name))?;
        if self.is_dir(dir) {
            Ok((dir, last.to_owned()))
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
        let mut open = vec![ROOT];
        while let Some(dir) = open.pop() {
            let Some(directory) = self.dirs.get(&dir) else {
                files.push(dir);
                continue;
            };
            let pending = self.by_dir.get(&dir).into_iter().flatten();
            let unsynced_names: BTreeSet<&str> = pending
                .filter_map(|seq| self.unsynced.get(seq))
                .flat_map(|unsynced| unsynced.change.names_in(dir))
                .collect();
            let durable_entries = directory.durable.iter();
            open.extend(
                durable_entries
                    .filter(|(name, _)| !unsynced_names.contains(name.as_str()))
                    .map(|(_, ino)| *ino),
            );
        }
        files
    }

    fn view(&mut self, dir: Ino) -> &mut BTreeMap<String, Ino> {
        &mut self.dirs.get_mut(&dir).expect("resolved just before").view
    }

    fn push(&mut self, seq: u64, change: Change) {
        let needs = match &change {
            Change::Link { dir, .. } | Change::Unlink { dir, .. } => BTreeSet::from([*dir]),
            Change::Rename { from, to, .. } => BTreeSet::from([from.0, to.0]),
        };
        for dir in &needs {
            self.by_dir.entry(*dir).or_default().insert(seq);
        }
        self.unsynced.insert(seq, Unsynced { change, needs });
    }

    /// Links `ino` into `dir` under a name that must be free.
    pub(crate) fn link(&mut self, seq: u64, dir: Ino, name: &str, ino: Ino, is_dir: bool) {
        let before = self.view(dir).insert(name.to_owned(), ino);
        assert!(before.is_none(), "the name was free");
        if is_dir {
            self.dirs.insert(ino, Directory::default());
        }
        self.push(
            seq,
            Change::Link {
                dir,
                name: name.to_owned(),
                ino,
            },
        );
    }

    /// Removes a directory entry.
    pub(crate) fn unlink(&mut self, seq: u64, dir: Ino, name: &str) -> io::Result<Ino> {
        let ino = self.child(dir, name)?;
        self.view(dir).remove(name);
        self.push(
            seq,
            Change::Unlink {
                dir,
                name: name.to_owned(),
                ino,
            },
        );
        Ok(ino)
    }

    /// Renames an entry. Returns the inode that it replaced, if any.
    pub(crate) fn rename(&mut self, seq: u64, from: &Path, to: &Path) -> io::Result<Option<Ino>> {
        let from = self.parent(from)?;
        let to = self.parent(to)?;
        let ino = self.child(from.0, &from.1)?;
        if from == to {
            return Ok(None);
        }
        let replaced = self
            .dirs
            .get(&to.0)
            .and_then(|dir| dir.view.get(&to.1))
            .copied();
        if let Some(replaced) = replaced {
            match (self.is_dir(ino), self.dirs.get(&replaced)) {
                (false, Some(_)) => return Err(error(Errno::ISDIR)),
                (true, None) => return Err(error(Errno::NOTDIR)),
                (true, Some(dir)) if !dir.view.is_empty() => return Err(error(Errno::NOTEMPTY)),
                _ => {}
            }
        }
        self.view(from.0).remove(&from.1);
        self.view(to.0).insert(to.1.clone(), ino);
        self.push(seq, Change::Rename { from, to, ino });
        Ok(replaced)
    }

    /// Makes the changes to `dir` up to and including `covered` durable. Earlier changes to the same name become
    /// durable too, because a journal never holds a later change without the earlier one.
    pub(crate) fn sync(&mut self, dir: Ino, covered: u64) {
        let Some(dir_changes) = self.by_dir.get_mut(&dir) else {
            return;
        };
        let later = dir_changes.split_off(&(covered + 1));
        let seqs = std::mem::replace(dir_changes, later);
        let mut durable: BTreeMap<String, u64> = BTreeMap::new();
        for seq in &seqs {
            let unsynced = self.unsynced.get_mut(seq).expect("indexed");
            unsynced.needs.remove(&dir);
            if unsynced.needs.is_empty() {
                let names = unsynced.change.names_in(dir);
                durable.extend(names.into_iter().map(|name| (name.to_owned(), *seq)));
            }
        }
        for seq in seqs {
            let unsynced = self.unsynced.get(&seq).expect("indexed");
            let overtaken = |name: &str| durable.get(name).is_some_and(|last| *last >= seq);
            if unsynced.change.names_in(dir).into_iter().any(overtaken) {
                let unsynced = self.unsynced.remove(&seq).expect("looked at above");
                for other in &unsynced.needs {
                    self.by_dir.get_mut(other).expect("indexed").remove(&seq);
                }
                self.persist(&unsynced.change);
            }
        }
    }

    /// Applies a power loss. Each unsynced change is randomly kept or lost, and the resulting durable tree becomes the
    /// visible one.
    pub(crate) fn cut(&mut self, rng: &mut Rng) {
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

    fn persist(&mut self, change: &Change) {
        match change {
            Change::Link { dir, name, ino } => self.persist_name(*dir, name, Some(*ino)),
            Change::Unlink { dir, name, ino } => self.persist_removal(*dir, name, *ino),
            Change::Rename { from, to, ino } => {
                self.persist_removal(from.0, &from.1, *ino);
                self.persist_name(to.0, &to.1, Some(*ino));
            }
        }
    }

    fn persist_name(&mut self, dir: Ino, name: &str, ino: Option<Ino>) {
        let Some(dir) = self.dirs.get_mut(&dir) else {
            return;
        };
        match ino {
            Some(ino) => dir.durable.insert(name.to_owned(), ino),
            None => dir.durable.remove(name),
        };
    }

    fn persist_removal(&mut self, dir: Ino, name: &str, ino: Ino) {
        let durable = self
            .dirs
            .get(&dir)
            .and_then(|dir| dir.durable.get(name))
            .copied();
        if durable == Some(ino) {
            self.persist_name(dir, name, None);
        }
    }

    /// Returns all inodes that are linked now, could be linked after a power loss, or have an unsynced unlink.
    pub(crate) fn reachable(&self) -> BTreeSet<Ino> {
        let mut reached = BTreeSet::from([ROOT]);
        for unsynced in self.unsynced.values() {
            let (Change::Link { ino, .. }
            | Change::Unlink { ino, .. }
            | Change::Rename { ino, .. }) = unsynced.change;
            reached.insert(ino);
        }
        let mut open: Vec<Ino> = reached.iter().copied().collect();
        while let Some(ino) = open.pop() {
            let Some(dir) = self.dirs.get(&ino) else {
                continue;
            };
            for child in dir.view.values().chain(dir.durable.values()) {
                if reached.insert(*child) {
                    open.push(*child);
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
