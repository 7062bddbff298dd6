//! The simulated disk: files, directories, descriptors and locks, and the effect of each operation
//! on them.
//!
//! [`Disk::perform`] applies an operation instantaneously. `crate::sim::io` decides when, and
//! whether, an operation is performed.
//!
//! The contents of each file (image.rs) and the directory tree (namespace.rs) exist in a visible
//! and a durable version. Every change gets a sequence number, and a sync makes the changes durable
//! up to the number at its submission. A *cut* is a power loss: [`Disk::cut`] keeps, loses or tears
//! each change that is not durable.

mod image;
mod namespace;
mod op;

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use rustix::io::Errno;

pub(crate) use self::image::{BLOCK_BYTES, FileImage};
pub(crate) use self::namespace::error;
use self::namespace::{EntryName, Ino, Namespace, ROOT};
pub use self::op::IoKind;
pub(crate) use self::op::{Fd, Op, Output, SyncScope};
use super::rng::Rng;
use super::world::ProcessId;
use crate::dir::Entry;

/// Number of unlinks between two garbage collections of unreachable files. With more files than
/// this, the file count is used instead, which keeps the amortized cost low.
const UNLINKS_PER_COLLECTION_MIN: usize = 64;

/// The pseudo process that performs the operations left in flight by a dead process.
const ORPHANED: ProcessId = ProcessId::MAX;

/// The capacity of a new disk.
const DEFAULT_CAPACITY_BYTES: u64 = 1 << 40;

/// The first descriptor number, after those of the standard streams.
const FIRST_FD: Fd = 3;

/// An interrupted recursive removal removes fewer entries than this.
const INTERRUPTED_REMOVALS_LIMIT: u64 = 8;

/// An open file description.
#[derive(Clone, Debug)]
struct Descriptor {
    ino: Ino,
    owner: ProcessId,
    path: PathBuf,
    write: bool,
    /// Number of in-flight operations. The file stays open and locked until they complete.
    in_flight: u32,
    closed: bool,
}

/// A file and the references that keep it alive.
#[derive(Clone, Debug, Default)]
struct File {
    image: FileImage,
    /// Whether a directory entry refers to the file.
    named: bool,
    descriptors: u32,
}

impl File {
    /// Returns the space used. An unlinked file's space is free once it is closed, even if the
    /// unlink is not durable.
    fn used_bytes(&self) -> u64 {
        if self.named || self.descriptors > 0 {
            self.image.allocated_bytes()
        } else {
            0
        }
    }
}

/// A disk and the file system on it.
#[derive(Clone, Debug)]
pub(crate) struct Disk {
    names: Namespace,
    files: BTreeMap<Ino, File>,
    descriptors: BTreeMap<Fd, Descriptor>,
    /// The descriptor that holds each locked file's flock.
    locks: BTreeMap<Ino, Fd>,
    next_ino: Ino,
    next_fd: Fd,
    /// The sequence number of the last applied change. A sync covers the changes up to the value at
    /// its submission.
    seq: u64,
    capacity_bytes: u64,
    used_bytes: u64,
    /// The number of unlinks since the last garbage collection.
    unlinks_since_collection: usize,
}

impl Disk {
    pub(crate) fn new() -> Disk {
        Disk {
            names: Namespace::new(),
            files: BTreeMap::new(),
            descriptors: BTreeMap::new(),
            locks: BTreeMap::new(),
            next_ino: ROOT + 1,
            next_fd: FIRST_FD,
            seq: 0,
            capacity_bytes: DEFAULT_CAPACITY_BYTES,
            used_bytes: 0,
            unlinks_since_collection: 0,
        }
    }

    /// Returns the sequence number up to which a sync submitted now would cover changes.
    pub(crate) fn seq(&self) -> u64 {
        self.seq
    }

    fn next_seq(&mut self) -> u64 {
        self.seq += 1;
        self.seq
    }

    pub(crate) fn set_capacity(&mut self, bytes: u64) {
        self.capacity_bytes = bytes;
    }

    /// Replaces all files with those of `other`. Descriptor numbers are not reused, so closing an
    /// old one later has no effect.
    pub(crate) fn replace_with(&mut self, other: Disk) {
        *self = Disk {
            next_fd: self.next_fd,
            capacity_bytes: self.capacity_bytes,
            ..other
        };
    }

    /// Returns the path and length of every file, sorted by path.
    pub(crate) fn files(&self) -> Vec<(PathBuf, u64)> {
        let mut found = Vec::new();
        let mut pending = vec![(PathBuf::from("/"), ROOT)];
        while let Some((path, ino)) = pending.pop() {
            match self.files.get(&ino) {
                Some(file) => found.push((path, file.image.bytes())),
                None => {
                    let children = self.names.list(ino).into_iter().flatten();
                    pending.extend(children.map(|(name, child)| (path.join(name), child)));
                }
            }
        }
        found.sort();
        found
    }

    pub(crate) fn has(&self, path: &Path) -> bool {
        self.names.resolve(path).is_ok()
    }

    pub(crate) fn used_bytes(&self) -> u64 {
        self.used_bytes
    }

    fn free_bytes(&self) -> u64 {
        self.capacity_bytes.saturating_sub(self.used_bytes)
    }

    /// Returns an operation's path, or the path with which its descriptor was opened.
    pub(crate) fn path_of(&self, op: &Op) -> PathBuf {
        if let Some(path) = op.path() {
            return path.to_owned();
        }
        match op.fd().and_then(|fd| self.descriptors.get(&fd)) {
            Some(descriptor) => descriptor.path.clone(),
            None => PathBuf::new(),
        }
    }

    /// Performs an operation for `process`.
    pub(crate) fn perform(&mut self, op: &Op, process: ProcessId) -> io::Result<Output> {
        match op {
            Op::Open {
                path,
                create_new,
                write,
            } => self.open(path, *create_new, *write, process),

            Op::Write { fd, pos, data, .. } => self.write(*fd, *pos, data),

            Op::Sync { fd, covers, only } => {
                let file = self.file(*fd)?;
                if *only {
                    file.sync_only(*covers)
                } else {
                    file.sync(*covers)
                }
                Ok(Output::Done)
            }

            Op::Read { fd, pos, len } => {
                let read = self.file(*fd)?.read(*pos, *len);
                let bytes = read.ok_or_else(|| error(Errno::IO))?;
                Ok(Output::Bytes(Bytes::from(bytes)))
            }

            Op::Size { fd } => Ok(Output::Number(self.file(*fd)?.bytes())),

            Op::Truncate { fd, bytes } => {
                self.change(*fd, |file, seq| file.truncate(seq, *bytes))?;
                Ok(Output::Done)
            }

            Op::Preallocate { fd, bytes } => self.preallocate(*fd, *bytes),

            // The remaining operations concern directories and the whole disk.
            Op::CreateAll { path } => self.create_all(path),
            Op::List { path } => self.list(path),
            Op::Rename { from, to } => self.rename(from, to),
            Op::RemoveFile { path } => self.remove_file(path),
            Op::RemoveDir { path } => self.remove_dir(path),
            Op::RemoveDirAll { path } => self.remove_dir_all(path, usize::MAX),

            Op::SyncDir { path, covers } => {
                let ino = self.names.resolve(path)?;
                if !self.names.is_dir(ino) {
                    return Err(error(Errno::NOTDIR));
                }
                self.names.sync(ino, *covers);
                Ok(Output::Done)
            }

            Op::Exists { path } => Ok(Output::Flag(self.names.resolve(path).is_ok())),

            Op::Free { .. } => Ok(Output::Space {
                free_bytes: self.free_bytes(),
                total_bytes: self.capacity_bytes,
            }),
        }
    }

    /// Performs an operation whose process has died. A recursive removal may complete only in part.
    pub(crate) fn perform_orphaned(&mut self, op: &Op, rng: &mut Rng) {
        let result = match op {
            Op::RemoveDirAll { path } => {
                let names_max =
                    usize::try_from(rng.range(0..INTERRUPTED_REMOVALS_LIMIT)).expect("small");
                self.remove_dir_all(path, names_max)
            }
            other => self.perform(other, ORPHANED),
        };
        // No process is left to receive the descriptor.
        if let Ok(Output::Fd(fd)) = result {
            self.close(fd);
        }
    }

    fn open(
        &mut self,
        path: &Path,
        create_new: bool,
        write: bool,
        owner: ProcessId,
    ) -> io::Result<Output> {
        let EntryName { dir, name } = self.names.parent(path)?;
        let ino = if create_new {
            if self.has(path) {
                return Err(error(Errno::EXIST));
            }
            self.create_file(dir, &name)
        } else {
            let ino = self.names.resolve(path)?;
            if self.names.is_dir(ino) {
                return Err(error(Errno::ISDIR));
            }
            ino
        };

        let file = self.files.get_mut(&ino).expect("found or made above");
        file.descriptors += 1;
        let fd = self.next_fd;
        self.next_fd += 1;
        let path = path.to_owned();
        self.descriptors.insert(
            fd,
            Descriptor {
                ino,
                owner,
                path,
                write,
                in_flight: 0,
                closed: false,
            },
        );
        Ok(Output::Fd(fd))
    }

    /// Creates an empty file under a free name in `dir`.
    fn create_file(&mut self, dir: Ino, name: &str) -> Ino {
        let ino = self.new_ino();
        let seq = self.next_seq();

        self.names.link(seq, dir, name, ino);
        self.files.insert(
            ino,
            File {
                named: true,
                ..File::default()
            },
        );
        ino
    }

    fn new_ino(&mut self) -> Ino {
        let ino = self.next_ino;
        self.next_ino += 1;
        ino
    }

    fn file(&mut self, fd: Fd) -> io::Result<&mut FileImage> {
        let descriptor = self
            .descriptors
            .get(&fd)
            .ok_or_else(|| error(Errno::BADF))?;
        let file = self
            .files
            .get_mut(&descriptor.ino)
            .expect("an open file is kept");
        Ok(&mut file.image)
    }

    /// Applies one numbered change to a file and accounts for the space it takes or frees.
    fn change(&mut self, fd: Fd, apply: impl FnOnce(&mut FileImage, u64)) -> io::Result<()> {
        let is_writable = self
            .descriptors
            .get(&fd)
            .is_some_and(|descriptor| descriptor.write);
        if !is_writable {
            return Err(error(Errno::BADF));
        }

        let seq = self.next_seq();
        let file = self.file(fd)?;
        let before = file.allocated_bytes();
        apply(file, seq);
        let after = file.allocated_bytes();
        self.used_bytes = self.used_bytes + after - before;
        Ok(())
    }

    fn write(&mut self, fd: Fd, pos: u64, data: &[u8]) -> io::Result<Output> {
        let missing = self.file(fd)?.missing_bytes(pos, data.len() as u64);
        if missing > self.free_bytes() {
            return Err(error(Errno::NOSPC));
        }
        self.change(fd, |file, seq| file.write(seq, pos, data))?;
        Ok(Output::Done)
    }

    fn preallocate(&mut self, fd: Fd, bytes: u64) -> io::Result<Output> {
        if self.file(fd)?.missing_bytes(0, bytes) > self.free_bytes() {
            return Err(error(Errno::NOSPC));
        }
        self.change(fd, |file, _| file.preallocate(bytes))?;
        Ok(Output::Done)
    }

    fn create_all(&mut self, path: &Path) -> io::Result<Output> {
        let mut prefix = PathBuf::new();
        for component in path.components() {
            prefix.push(component);
            match self.names.resolve(&prefix) {
                Ok(ino) if self.names.is_dir(ino) => {}
                Ok(_) => return Err(error(Errno::NOTDIR)),
                Err(_) => {
                    let EntryName { dir, name } = self.names.parent(&prefix)?;
                    let ino = self.new_ino();
                    let seq = self.next_seq();

                    self.names.link_new_dir(seq, dir, &name, ino);
                }
            }
        }
        Ok(Output::Done)
    }

    fn list(&self, path: &Path) -> io::Result<Output> {
        let dir = self.names.resolve(path)?;
        let mut entries = Vec::new();
        for (name, ino) in self.names.list(dir)? {
            let is_dir = self.names.is_dir(ino);
            entries.push(Entry { name, is_dir });
        }
        Ok(Output::Entries(entries))
    }

    fn rename(&mut self, from: &Path, to: &Path) -> io::Result<Output> {
        let seq = self.next_seq();
        if let Some(replaced) = self.names.rename(seq, from, to)? {
            self.on_unlinked(replaced);
        }
        Ok(Output::Done)
    }

    fn remove_file(&mut self, path: &Path) -> io::Result<Output> {
        let EntryName { dir, name } = self.names.parent(path)?;
        if self.names.is_dir(self.names.resolve(path)?) {
            return Err(error(Errno::ISDIR));
        }
        let seq = self.next_seq();
        let ino = self.names.unlink(seq, dir, &name)?;
        self.on_unlinked(ino);
        Ok(Output::Done)
    }

    fn remove_dir(&mut self, path: &Path) -> io::Result<Output> {
        let empty = self.names.list(self.names.resolve(path)?)?.is_empty();
        if !empty {
            return Err(error(Errno::NOTEMPTY));
        }
        self.remove_dir_all(path, 1)
    }

    /// Removes a directory tree, leaves first, and stops after `names_max` entries.
    fn remove_dir_all(&mut self, path: &Path, names_max: usize) -> io::Result<Output> {
        let EntryName { dir, name } = self.names.parent(path)?;
        let top = self.names.resolve(path)?;
        if !self.names.is_dir(top) {
            return Err(error(Errno::NOTDIR));
        }

        // List the tree with each directory before its children.
        let mut parents_first = Vec::new();
        let mut pending = vec![(dir, name, top)];
        while let Some((parent, name, ino)) = pending.pop() {
            if self.names.is_dir(ino) {
                let children = self.names.list(ino)?.into_iter();
                pending.extend(children.map(|(name, child)| (ino, name, child)));
            }
            parents_first.push((parent, name));
        }

        for (parent, name) in parents_first.into_iter().rev().take(names_max) {
            let seq = self.next_seq();
            let ino = self.names.unlink(seq, parent, &name)?;
            self.on_unlinked(ino);
        }
        Ok(Output::Done)
    }

    /// Takes the flock for a descriptor. Returns false if another descriptor holds it.
    pub(crate) fn try_lock(&mut self, fd: Fd) -> io::Result<bool> {
        let descriptor = self
            .descriptors
            .get(&fd)
            .ok_or_else(|| error(Errno::BADF))?;

        // Take the lock if it is free, and then check who holds it.
        Ok(*self.locks.entry(descriptor.ino).or_insert(fd) == fd)
    }

    /// Records that an in-flight operation references `fd`, until `end` is called.
    pub(crate) fn begin(&mut self, fd: Fd) {
        if let Some(descriptor) = self.descriptors.get_mut(&fd) {
            descriptor.in_flight += 1;
        }
    }

    /// Records that an in-flight operation on `fd` has ended.
    pub(crate) fn end(&mut self, fd: Fd) {
        if let Some(descriptor) = self.descriptors.get_mut(&fd) {
            descriptor.in_flight -= 1;
            self.close_if_unused(fd);
        }
    }

    pub(crate) fn close(&mut self, fd: Fd) {
        if let Some(descriptor) = self.descriptors.get_mut(&fd) {
            descriptor.closed = true;
            self.close_if_unused(fd);
        }
    }

    /// Closes all descriptors of an exiting process, each as soon as it has no operation in flight.
    pub(crate) fn close_all(&mut self, owner: ProcessId) {
        let owned = self
            .descriptors
            .iter()
            .filter(|(_, descriptor)| descriptor.owner == owner);
        let fds: Vec<Fd> = owned.map(|(fd, _)| *fd).collect();
        for fd in fds {
            self.close(fd);
        }
    }

    /// Removes a closed descriptor, and releases its lock, once it has no operation in flight.
    fn close_if_unused(&mut self, fd: Fd) {
        let ino = match self.descriptors.get(&fd) {
            Some(descriptor) if descriptor.closed && descriptor.in_flight == 0 => descriptor.ino,
            _ => return,
        };

        self.descriptors.remove(&fd);
        if self.locks.get(&ino) == Some(&fd) {
            self.locks.remove(&ino);
        }
        self.update(ino, |file| file.descriptors -= 1);
    }

    /// Records that an inode has lost its name, and collects garbage if that is due.
    fn on_unlinked(&mut self, ino: Ino) {
        self.update(ino, |file| file.named = false);
        self.unlinks_since_collection += 1;
        if self.unlinks_since_collection > UNLINKS_PER_COLLECTION_MIN.max(self.files.len()) {
            self.collect_garbage();
        }
    }

    /// Changes a file's references and updates the space accounting. Directories use no space.
    fn update(&mut self, ino: Ino, change: impl FnOnce(&mut File)) {
        if let Some(file) = self.files.get_mut(&ino) {
            self.used_bytes -= file.used_bytes();
            change(file);
            self.used_bytes += file.used_bytes();
        }
    }

    /// Drops the files and directories that are not open and that no power loss could bring back.
    fn collect_garbage(&mut self) {
        let mut kept = self.names.reachable();
        kept.extend(self.descriptors.values().map(|descriptor| descriptor.ino));
        self.files.retain(|ino, _| kept.contains(ino));
        self.names.retain(&kept);
        self.unlinks_since_collection = 0;
    }

    /// Applies a power loss. In-flight operations must already have been performed or dropped.
    pub(crate) fn cut(&mut self, rng: &mut Rng) {
        self.descriptors.clear();
        self.locks.clear();

        // Decide which unsynced directory changes survive, and then which unsynced changes of each
        // file.
        self.names.lose_power(rng);
        let named = self.names.named();
        for (ino, file) in &mut self.files {
            file.image.cut(rng);
            file.descriptors = 0;
            file.named = named.contains(ino);
        }

        self.collect_garbage();
        self.used_bytes = self.files.values().map(File::used_bytes).sum();
    }

    /// Accesses a file directly, bypassing descriptors. Returns `None` if it does not exist.
    pub(crate) fn inspect<R>(
        &mut self,
        path: &Path,
        visit: impl FnOnce(&mut FileImage) -> R,
    ) -> Option<R> {
        let ino = self.names.resolve(path).ok()?;
        self.files.get_mut(&ino).map(|file| visit(&mut file.image))
    }

    /// Returns whether `visit` accepts any contiguous byte range that would survive a power loss
    /// now.
    pub(crate) fn any_durable_extent(&self, mut visit: impl FnMut(&[u8]) -> bool) -> bool {
        let durable = self.names.durable_files().into_iter();
        let mut files = durable.filter_map(|ino| self.files.get(&ino));
        files.any(|file| file.image.durable_extents().iter().any(|run| visit(run)))
    }

    /// Returns whether a power loss now would change nothing.
    pub(crate) fn is_synced(&self) -> bool {
        self.names.is_synced() && self.files.values().all(|file| file.image.is_synced())
    }

    /// Simulates a failed sync: the changes that it covered can never be made durable.
    pub(crate) fn abandon(&mut self, fd: Fd, covers: u64) {
        if let Ok(file) = self.file(fd) {
            file.abandon(covers);
        }
    }
}
