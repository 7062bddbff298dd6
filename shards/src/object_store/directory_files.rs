//! The blocking file operations of a [`DirectoryStore`](super::DirectoryStore).
//!
//! A put writes and syncs a file, and only then gives the file the object's name. Where possible,
//! the file has no name until then (`O_TMPFILE`), so a crash leaves nothing behind. Otherwise, as
//! on NFS and for overwrites, the put uses a locked temporary file in the root. The first put of
//! each store removes the temporary files that are no longer locked.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Read, Seek, SeekFrom, Write};
use std::ops::Range;
use std::os::fd::AsRawFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use rustix::fs::{AtFlags, CWD, Mode, OFlags};

use super::{DIRECTORIES_MAX, ObjectInfo, ObjectPage, PAGE_OBJECTS_MAX, PutMode, check_name};
use crate::engine::{FILE_MODE, host};

/// The start of a temporary file's name. No object's name starts with a dot.
const TEMPORARY_PREFIX: &str = ".upload-";

/// The maximum number of attempts of a put to create its directory and link its file. A concurrent
/// delete removes the directory again if it is still empty.
const LINK_ATTEMPTS: usize = 16;

/// A directory tree of objects. All names and prefixes passed to it have been validated.
#[derive(Debug)]
pub(super) struct ObjectFiles {
    root: PathBuf,
    /// Whether `prepare` has created the root and removed stale temporary files.
    is_prepared: AtomicBool,
}

impl ObjectFiles {
    pub(super) fn new(root: PathBuf) -> ObjectFiles {
        let is_prepared = AtomicBool::new(false);
        ObjectFiles { root, is_prepared }
    }

    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.root.join(name)
    }

    pub(super) fn put(&self, name: &str, data: &[Bytes], mode: PutMode) -> io::Result<()> {
        // Callers take `NotFound` to mean that the object is missing, which only a get may report.
        // So turn that error into a generic one.
        self.write(name, data, mode)
            .map_err(hide(ErrorKind::NotFound))
    }

    /// Writes the data to a new file, and then gives that file the object's name.
    fn write(&self, name: &str, data: &[Bytes], mode: PutMode) -> io::Result<()> {
        self.prepare().map_err(hide(ErrorKind::AlreadyExists))?;

        // Prefer a file without a name. It can only be linked, so it cannot replace an existing
        // object.
        if mode == PutMode::Create
            && let Some((file, source)) = self.create_unnamed()
        {
            write_synced(&file, data)?;
            let follow = AtFlags::SYMLINK_FOLLOW;
            return self.publish(name, |target| {
                Ok(rustix::fs::linkat(CWD, &source, CWD, target, follow)?)
            });
        }

        // Otherwise use a temporary file, whose lock shows that its writer is alive.
        let source = self.path(&format!("{TEMPORARY_PREFIX}{:016x}", host::random_u64()));
        let file = File::options()
            .write(true)
            .create_new(true)
            .mode(FILE_MODE)
            .open(&source)?;

        // A failure to lock is ignored. On a file system without locks, `prepare` cannot lock the
        // file either, and leaves it alone.
        let _locked = file.lock();
        let result = write_synced(&file, data).and_then(|()| {
            self.publish(name, |target| match mode {
                PutMode::Create => fs::hard_link(&source, target),
                PutMode::Overwrite => fs::rename(&source, target),
            })
        });

        drop(file);
        let _removed = fs::remove_file(&source);
        result
    }

    /// Creates the root and removes the temporary files of dead processes, unless that has been
    /// done.
    fn prepare(&self) -> io::Result<()> {
        if self.is_prepared.load(Ordering::Acquire) {
            return Ok(());
        }

        // Create the root, and sync the parent of each directory that had to be created.
        let root = std::path::absolute(&self.root)?;
        let missing = root.ancestors().take_while(|path| !path.exists()).count();
        fs::create_dir_all(&root)?;
        for parent in root.ancestors().skip(1).take(missing) {
            sync_directory(parent)?;
        }

        // A temporary file that can be locked has no writer.
        for entry in fs::read_dir(&root)? {
            let entry = entry?;
            if entry
                .file_name()
                .to_string_lossy()
                .starts_with(TEMPORARY_PREFIX)
                && let Ok(file) = File::options().write(true).open(entry.path())
                && file.try_lock().is_ok()
            {
                // If the file's writer was just about to lock it, that put fails without any
                // effect.
                unless_missing(fs::remove_file(entry.path()))?;
            }
        }

        self.is_prepared.store(true, Ordering::Release);
        Ok(())
    }

    /// Returns a file without a name and a path through which it can be linked, if the system
    /// supports both.
    fn create_unnamed(&self) -> Option<(File, PathBuf)> {
        let flags = OFlags::TMPFILE | OFlags::WRONLY | OFlags::CLOEXEC;
        let file = rustix::fs::open(&self.root, flags, Mode::from_raw_mode(FILE_MODE)).ok()?;
        let path = PathBuf::from(format!("/proc/self/fd/{}", file.as_raw_fd()));
        path.exists().then(|| (File::from(file), path))
    }

    /// Creates the directories of `name`, calls `link` with its path, and makes the result durable.
    fn publish(&self, name: &str, link: impl Fn(&Path) -> io::Result<()>) -> io::Result<()> {
        // Retry while a concurrent delete keeps removing the directories.
        let mut linked = Err(ErrorKind::NotFound.into());
        for _ in 0..LINK_ATTEMPTS {
            match self.link_in_directories(name, &link) {
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                result => {
                    linked = result;
                    break;
                }
            }
        }

        // Sync every level, and also after a conflict: whoever created an entry may not have synced
        // it yet.
        self.sync_path_to(name)?;
        linked
    }

    /// Creates the directories of `name` and calls `link` with its path. Fails with `NotFound` if a
    /// concurrent delete removes one of the directories.
    fn link_in_directories(
        &self,
        name: &str,
        link: &impl Fn(&Path) -> io::Result<()>,
    ) -> io::Result<()> {
        for directory in self.directories_of(name) {
            if let Err(error) = fs::create_dir(directory)
                && error.kind() != ErrorKind::AlreadyExists
            {
                return Err(error);
            }
        }
        link(&self.path(name))
    }

    /// Returns the directories between the root and `name`, outermost first.
    fn directories_of(&self, name: &str) -> impl DoubleEndedIterator<Item = PathBuf> {
        name.match_indices('/')
            .map(move |(end, _)| self.path(&name[..end]))
    }

    /// Syncs the directories that lead to `name`, from the innermost to the root.
    fn sync_path_to(&self, name: &str) -> io::Result<()> {
        for directory in self.directories_of(name).rev() {
            unless_missing(sync_directory(&directory))?;
        }
        sync_directory(&self.root)
    }

    pub(super) fn get(&self, name: &str, range: &Range<u64>) -> io::Result<Bytes> {
        let mut file = File::open(self.path(name))?;
        let end = range.end.min(file.metadata()?.len());
        let start = range.start.min(end);
        let mut data = Vec::with_capacity(usize::try_from(end - start).map_err(io::Error::other)?);
        file.seek(SeekFrom::Start(start))?;
        file.take(end - start).read_to_end(&mut data)?;
        Ok(data.into())
    }

    /// Deletes an object, and the directories that this leaves empty.
    pub(super) fn delete(&self, name: &str) -> io::Result<()> {
        unless_missing(fs::remove_file(self.path(name)))?;

        // Remove the directories from the innermost outwards, until one is not empty.
        let mut remaining = self.root.clone();
        for directory in self.directories_of(name).rev() {
            if unless_missing(fs::remove_dir(&directory)).is_err() {
                remaining = directory;
                break;
            }
        }

        // The innermost directory that remains has lost an entry.
        unless_missing(sync_directory(&remaining))?;
        Ok(())
    }

    pub(super) fn list(&self, prefix: &str, after: &str) -> io::Result<ObjectPage> {
        // One extra object shows whether there is a next page.
        let objects = self.walk(prefix, after, PAGE_OBJECTS_MAX + 1)?;
        Ok(ObjectPage::from_sorted(objects))
    }

    pub(super) fn list_directories(&self, prefix: &str) -> io::Result<Vec<String>> {
        let mut directories = Vec::new();
        for entry in self.entries(prefix, "")? {
            // A crash can leave empty directories.
            if let Some(directory) = entry[prefix.len()..].strip_suffix('/')
                && !self.walk(&entry, "", 1)?.is_empty()
            {
                directories.push(directory.to_owned());
            }
        }

        if directories.len() > DIRECTORIES_MAX {
            return Err(io::Error::other("too many directories"));
        }
        directories.sort_unstable();
        Ok(directories)
    }

    /// Returns the first `limit` objects below `prefix` whose names sort after `after`.
    fn walk(&self, prefix: &str, after: &str, limit: usize) -> io::Result<Vec<ObjectInfo>> {
        let mut objects = Vec::new();

        // Visit the tree depth first. `entries` sorts in descending order, so the stack yields
        // ascending names.
        let mut stack = self.entries(prefix, after)?;
        while objects.len() < limit
            && let Some(name) = stack.pop()
        {
            if name.ends_with('/') {
                stack.extend(self.entries(&name, after)?);
            } else if let Some(metadata) = unless_missing(fs::metadata(self.path(&name)))? {
                let bytes = metadata.len();
                objects.push(ObjectInfo { name, bytes });
            }
        }
        Ok(objects)
    }

    /// Returns the full names of the entries in the directory `prefix`, in descending order. Only
    /// objects that sort after `after`, and directories that may contain such objects, are
    /// included. The names of directories end in a slash.
    fn entries(&self, prefix: &str, after: &str) -> io::Result<Vec<String>> {
        let Some(entries) = unless_missing(fs::read_dir(self.path(prefix)))? else {
            return Ok(Vec::new());
        };

        let mut names = Vec::new();
        for entry in entries {
            let entry = entry?;
            let mut name = format!("{prefix}{}", entry.file_name().to_string_lossy());
            // The root of an ext4 file system has a directory that only the superuser can read.
            if check_name(&name).is_err() || name == "lost+found" {
                continue;
            }

            let is_directory = unless_missing(entry.file_type())?.is_some_and(|kind| kind.is_dir());
            if is_directory {
                name.push('/');
            }

            // A directory that sorts before `after` can still hold later objects. For example, `a/`
            // holds `a/c`, which comes after `a/b`.
            if name.as_str() > after || (is_directory && after.starts_with(&name)) {
                names.push(name);
            }
        }
        names.sort_unstable_by(|a, b| b.cmp(a));
        Ok(names)
    }
}

fn write_synced(mut file: &File, data: &[Bytes]) -> io::Result<()> {
    for part in data {
        file.write_all(part)?;
    }
    file.sync_all()
}

fn sync_directory(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

/// Turns a `NotFound` error into `None`.
fn unless_missing<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

/// Returns a function that turns errors of `kind` into generic errors. It is used where that kind
/// would wrongly seem to refer to the object.
fn hide(kind: ErrorKind) -> impl Fn(io::Error) -> io::Error {
    move |error| {
        if error.kind() == kind {
            io::Error::other(error)
        } else {
            error
        }
    }
}
