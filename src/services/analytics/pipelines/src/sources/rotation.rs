//! The identity of files across renames, copies and truncation.
//!
//! A file is known by its inode and by the bytes before its offset. The inode alone would miss a truncated file that has grown
//! again, and a new file that reuses it.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Read as _, Seek as _, SeekFrom};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use serde::{Deserialize, Serialize};
use tailwater_jobs::{Secrets, matches_pattern};

use super::fingerprint;

/// The bytes before an offset that identify a file's content.
pub(super) const CONTEXT_BYTES: usize = 1024;
const FILES_MAX: usize = 1000;
const ENTRIES_MAX: usize = 10_000;
const UNOBSERVED: &str = "while the pipeline was not reading, so lines may be missing";
const COMPRESSED: [&str; 6] = [".gz", ".zst", ".xz", ".bz2", ".lz4", ".zip"];

/// A file as it was last listed.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct Entry {
    pub(super) name: String,
    inode: u64,
    /// Unix microseconds, if the file system records them.
    created_us: Option<u64>,
    pub(super) bytes: u64,
    /// Unix seconds and nanoseconds.
    pub(super) modified: (i64, i64),
}

impl Entry {
    fn is_same_file(&self, other: &Self) -> bool {
        self.inode == other.inode
            && self
                .created_us
                .zip(other.created_us)
                .is_none_or(|it| it.0 == it.1)
    }

    fn stem(&self) -> Option<&str> {
        self.name.split(['.', '-', '_']).next()
    }

    /// Returns whether the names differ only in numbers and compression, as `app.9.log` and `app.10.log.gz` do.
    fn is_in_series_of(&self, other: &Self) -> bool {
        fn parts(name: &str) -> impl Iterator<Item = &str> {
            let plain = COMPRESSED.iter().find_map(|it| name.strip_suffix(it));
            plain
                .unwrap_or(name)
                .split(char::is_numeric)
                .filter(|it| !it.is_empty())
        }
        parts(&self.name).eq(parts(&other.name))
    }

    fn is_compressed(&self) -> bool {
        COMPRESSED.iter().any(|it| self.name.ends_with(it))
    }

    /// Returns whether it has a name such as `app.log.1` or `app.log-20260101` for the `original` `app.log`.
    fn is_rotation_of(&self, original: &str) -> bool {
        matches!(
            self.name.strip_prefix(original).map(str::as_bytes),
            Some([b'.' | b'-' | b'_', b'0'..=b'9', ..])
        )
    }
}

/// The position in one file.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct FilePosition {
    pub(super) entry: Entry,
    pub(super) offset: u64,
    /// The fingerprint of up to [`CONTEXT_BYTES`] before the offset.
    pub(super) context: String,
    /// Whether the offset is within a line that was rejected as too long.
    pub(super) is_in_long_line: bool,
}

impl FilePosition {
    fn at_start(entry: Entry) -> Self {
        Self {
            entry,
            offset: 0,
            context: fingerprint(&[]),
            is_in_long_line: false,
        }
    }

    pub(super) fn context_bytes(&self) -> usize {
        self.offset.min(CONTEXT_BYTES as u64) as usize
    }
}

/// A selected file that differs from the last scan.
struct Change<'a> {
    position: &'a FilePosition,
    /// The file that continues the position.
    found: Option<Entry>,
    /// Whether a newer rotation was found.
    has_successor: bool,
}

impl Change<'_> {
    /// Returns whether the file has lost bytes after its offset, and has no copy.
    fn is_truncated(&self) -> bool {
        let old = &self.position.entry;
        !self.has_successor
            && self
                .found
                .as_ref()
                .is_some_and(|it| it.name == old.name && it.bytes < old.bytes)
    }
}

/// A directory as it was last listed. If only its time changes, an entry has come and gone.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct DirectoryVersion {
    /// Unix seconds and nanoseconds.
    modified: (i64, i64),
    /// The fingerprint of its entries' names and its files' identities.
    files: String,
}

/// The result of comparing positions with the directory.
#[derive(Default)]
pub(super) struct Scan {
    /// In the order in which to read them.
    pub(super) files: Vec<FilePosition>,
    /// Why lines are, or may well be, lost.
    pub(super) losses: Vec<String>,
    pub(super) warning: Option<String>,
    pub(super) version: DirectoryVersion,
}

/// The files of a source. Methods fail with [`ErrorKind::Interrupted`] if they race with a rotation.
pub(super) struct Directory {
    pub(super) path: PathBuf,
    pub(super) pattern: String,
    pub(super) secrets: Secrets,
}

fn raced(error: io::Error) -> io::Error {
    if error.kind() == ErrorKind::NotFound {
        ErrorKind::Interrupted.into()
    } else {
        error
    }
}

fn read_at(mut file: &File, offset: u64, bytes: usize) -> io::Result<Vec<u8>> {
    let mut content = Vec::with_capacity(bytes);
    file.seek(SeekFrom::Start(offset))?;
    file.take(bytes as u64).read_to_end(&mut content)?;
    Ok(content)
}

impl Directory {
    /// Resolves links, and fails for the places that the operator has not allowed.
    pub(super) fn resolve(&self, path: &Path) -> io::Result<PathBuf> {
        let path = path.canonicalize()?;
        if path.starts_with("/proc") || !self.secrets.allows_source(&path) {
            Err(io::Error::other(
                "a pipeline may not read secrets, /proc, or anything outside the service's --analytics-source-dirs",
            ))
        } else {
            Ok(path)
        }
    }

    pub(super) fn selects(&self, entry: &Entry) -> bool {
        matches_pattern(&self.pattern, &entry.name)
    }

    /// Returns the regular files, by name.
    fn list(&self) -> io::Result<Vec<Entry>> {
        let mut entries = Vec::new();
        for (count, entry) in fs::read_dir(&self.path)?.enumerate() {
            if count == ENTRIES_MAX {
                return Err(io::Error::other(format!(
                    "the directory has more than {ENTRIES_MAX} entries"
                )));
            }
            let entry = entry?;
            let name = entry.file_name().to_string_lossy().into_owned();
            let is_selected = matches_pattern(&self.pattern, &name);
            match fs::metadata(entry.path()) {
                _ if is_selected && entry.file_name() != *name => {
                    return Err(io::Error::other(format!("the name {name} is not UTF-8")));
                }
                Ok(it) if it.is_file() => entries.push(Entry {
                    name,
                    inode: it.ino(),
                    created_us: it
                        .created()
                        .ok()
                        .and_then(|it| it.duration_since(UNIX_EPOCH).ok())
                        .map(|it| it.as_micros() as u64),
                    bytes: it.len(),
                    modified: (it.mtime(), it.mtime_nsec()),
                }),
                Err(error) if is_selected && error.kind() != ErrorKind::NotFound => {
                    return Err(error);
                }
                _ => {}
            }
        }
        entries.sort_by(|left, right| left.name.cmp(&right.name));
        Ok(entries)
    }

    fn open(&self, entry: &Entry) -> io::Result<File> {
        let file = self
            .resolve(&self.path.join(&entry.name))
            .and_then(File::open)
            .map_err(raced)?;
        if file.metadata()?.ino() == entry.inode {
            Ok(file)
        } else {
            Err(ErrorKind::Interrupted.into())
        }
    }

    /// Returns whether `original` still has the end of `copy`, as it does until it is truncated.
    fn is_prefix(&self, copy: &Entry, original: &Entry) -> io::Result<bool> {
        let bytes = copy.bytes.min(CONTEXT_BYTES as u64);
        let end = |entry| read_at(&self.open(entry)?, copy.bytes - bytes, bytes as usize);
        Ok(end(copy)? == end(original)?)
    }

    /// Returns the context of a position and up to `bytes` after it, or `None` if the file has other content.
    pub(super) fn read(
        &self,
        entry: &Entry,
        position: &FilePosition,
        bytes: usize,
    ) -> io::Result<Option<Vec<u8>>> {
        let file = self.open(entry)?;
        let context = position.context_bytes();
        let read = |bytes| read_at(&file, position.offset - context as u64, bytes);
        // The check comes last, in case the file is rewritten meanwhile.
        let content = read(context + bytes)?;
        let found = read(context)?;
        Ok(
            (content.starts_with(&found) && fingerprint(&found) == position.context)
                .then_some(content),
        )
    }

    /// Returns the file that continues a position: the same one under any name, or its copy if it was truncated.
    fn locate(
        &self,
        position: &FilePosition,
        entries: &[Entry],
        known: &[FilePosition],
    ) -> io::Result<Option<Entry>> {
        let old = &position.entry;
        if position.offset == old.bytes && entries.contains(old) {
            return Ok(Some(old.clone()));
        }
        let is_copy = |it: &&Entry| {
            position.offset > 0
                && (it.name == old.name || it.is_rotation_of(&old.name))
                && !known.iter().any(|other| {
                    (other.entry.inode, other.entry.modified) == (it.inode, it.modified)
                })
        };
        let mut copies = Vec::from_iter(entries.iter().filter(is_copy));
        copies.sort_by_key(|it| it.modified);
        // Without content to compare, only the name and the creation time tell a renamed file from one that reuses the inode.
        let is_same = |it: &&Entry| match position.offset {
            0 => {
                it.is_same_file(old)
                    && (it.created_us.is_some() || self.selects(it) || it.stem() == old.stem())
            }
            _ => it.inode == old.inode,
        };
        // A link and its target are the same file.
        let same = entries
            .iter()
            .filter(is_same)
            .min_by_key(|it| !self.selects(it));
        let continues = |it: &Entry| {
            io::Result::Ok(!it.is_compressed() && self.read(it, position, 0)?.is_some())
        };
        for entry in same.into_iter().chain(copies.iter().rev().copied()) {
            if !continues(entry)? {
                continue;
            }
            // After a truncation, a file can start with the same bytes again, such as a header.
            let is_renamed = entry.is_same_file(old) && entry.name != old.name;
            for &copy in copies
                .iter()
                .filter(|it| !is_renamed && it.inode != entry.inode && it.modified > old.modified)
            {
                if continues(copy)? && !self.is_prefix(copy, entry)? {
                    return Ok(Some(copy.clone()));
                }
            }
            return Ok(Some(entry.clone()));
        }
        Ok(None)
    }

    /// Returns whether a file was both created and rotated after the last change of the `known` ones.
    fn is_rotation_of_unknown(&self, entry: &Entry, known: &[FilePosition]) -> bool {
        let mut originals = entry.name.char_indices().map(|it| &entry.name[..it.0]);
        let known = || known.iter().map(|it| &it.entry);
        known()
            .map(|it| it.modified)
            .max()
            .is_some_and(|it| it < entry.modified)
            && (known().all(|it| !self.selects(it)) && known().any(|it| entry.is_in_series_of(it))
                || originals.any(|name| {
                    entry.is_rotation_of(name)
                        && matches_pattern(&self.pattern, name)
                        && known().all(|it| it.name != name)
                }))
    }

    /// Returns whether `entry` has lines that were written to a selected name after the last scan.
    fn is_missed(&self, entry: &Entry, change: &Change) -> io::Result<bool> {
        let old = &change.position.entry;
        let is_rotation = entry.is_rotation_of(&old.name);
        Ok(entry.modified > old.modified
            && match &change.found {
                None => is_rotation,
                Some(new) if new.name != old.name => is_rotation || entry.is_in_series_of(new),
                // A file of which nothing has been read can have been copied and truncated unnoticed.
                Some(new) => {
                    is_rotation
                        && change.position.offset == 0
                        && (entry.is_compressed() || !self.is_prefix(entry, new)?)
                }
            })
    }

    /// Reports a file that is gone, and has no copy.
    fn report_gone(&self, position: &FilePosition, is_recent: bool, scan: &mut Scan) {
        let old = &position.entry;
        let gone = format!("{} was truncated or removed", old.name);
        match (self.selects(old), is_recent) {
            _ if position.offset < old.bytes => scan.losses.push(format!(
                "{gone} with {} unread bytes",
                old.bytes - position.offset
            )),
            (true, false) => scan.losses.push(format!("{gone} {UNOBSERVED}")),
            (true, true) => {
                scan.warning =
                    Some(gone + " without a copy, so lines from its last moments may be missing")
            }
            // A rotated file seldom gets more lines, and its removal is routine.
            (false, false) => scan.warning = Some(format!("{gone} {UNOBSERVED}")),
            (false, true) => {}
        }
    }

    /// Returns an event that can be harmless or have lost lines, given the files that are `ignored`.
    fn suspicious_event(&self, change: &Change, ignored: &[Entry]) -> Option<String> {
        let old = &change.position.entry;
        let new = change.found.as_ref()?;
        let is_renamed = new.name != old.name;
        let is_related = |it: &&Entry| {
            it.modified > old.modified
                && (it.is_rotation_of(&old.name)
                    || (is_renamed || change.position.offset == 0) && it.stem() == old.stem())
        };
        let event = match ignored.iter().find(is_related) {
            Some(other) => &format!("may have been rotated to {}", other.name),
            None if is_renamed => self
                .path
                .join(&old.name)
                .is_symlink()
                .then_some("was linked to one or more other files")?,
            None if !new.is_same_file(old) => "was replaced",
            None if new.bytes == old.bytes && !change.has_successor => {
                "was modified without growing"
            }
            None => return None,
        };
        Some(format!("{} {event} {UNOBSERVED}", old.name))
    }

    /// Starts a scan of `entries`, with a warning if a selected file may have come and gone since the version `unobserved_since`.
    fn begin_scan(
        &self,
        entries: &[Entry],
        unobserved_since: Option<&DirectoryVersion>,
    ) -> io::Result<Scan> {
        let metadata = fs::metadata(&self.path)?;
        let files = Vec::from_iter(entries.iter().map(|it| (&it.name, it.inode, it.created_us)));
        // Subdirectories, sockets and the like also change the directory's time.
        let mut names = fs::read_dir(&self.path)?
            .take(ENTRIES_MAX)
            .map(|it| Ok(it?.file_name()))
            .collect::<io::Result<Vec<_>>>()?;
        names.sort();
        let version = DirectoryVersion {
            modified: (metadata.mtime(), metadata.mtime_nsec()),
            files: fingerprint(&serde_json::to_vec(&(files, names))?),
        };
        let has_free_name = entries.iter().all(|it| it.name != self.pattern);
        let warning = unobserved_since
            .filter(|old| {
                has_free_name && old.files == version.files && old.modified != version.modified
            })
            .map(|_| format!("a file may have been created and removed {UNOBSERVED}"));
        Ok(Scan {
            warning,
            version,
            ..Scan::default()
        })
    }

    /// Finds the `known` files and new ones. `is_recent` says whether the last scan was moments ago.
    pub(super) fn scan(
        &self,
        known: &[FilePosition],
        version: Option<&DirectoryVersion>,
        is_recent: bool,
    ) -> io::Result<Scan> {
        let mut entries = self.list()?;
        let mut scan = self.begin_scan(&entries, version.filter(|_| !is_recent))?;
        let listed = entries.clone();
        let mut changes = Vec::new();
        let mut ignored = Vec::new();
        for position in known {
            let found = self.locate(position, &entries, known)?;
            match found.clone() {
                Some(entry) => {
                    entries.retain(|it| it.inode != entry.inode);
                    scan.files.push(FilePosition {
                        entry,
                        ..position.clone()
                    });
                }
                None => self.report_gone(position, is_recent, &mut scan),
            }
            if self.selects(&position.entry) && found.as_ref() != Some(&position.entry) {
                changes.push(Change {
                    position,
                    found,
                    has_successor: false,
                });
            }
        }
        // A listing can miss a file that is being renamed or copied.
        let key = |it: Entry| (it.name, it.inode);
        if scan.files.len() < known.len()
            && !self
                .list()?
                .into_iter()
                .map(key)
                .eq(listed.into_iter().map(key))
        {
            return Err(ErrorKind::Interrupted.into());
        }
        entries.sort_by_key(|it| (it.modified, !self.selects(it)));
        for entry in entries {
            let mut is_missed = !is_recent && self.is_rotation_of_unknown(&entry, known);
            for change in &mut changes {
                if self.is_missed(&entry, change)? {
                    is_missed = true;
                    change.has_successor = true;
                }
            }
            if is_missed && entry.is_compressed() {
                scan.losses
                    .push(format!("{} was compressed before it was read", entry.name));
            } else if entry.is_compressed() || !is_missed && !self.selects(&entry) {
                ignored.push(entry);
            } else if !scan.files.iter().any(|it| it.entry.inode == entry.inode) {
                scan.files.push(FilePosition::at_start(entry));
            }
        }
        for change in &changes {
            if change.is_truncated() {
                self.report_gone(change.position, is_recent, &mut scan);
            } else if !is_recent && scan.warning.is_none() {
                scan.warning = self.suspicious_event(change, &ignored);
            }
        }
        scan.files.sort_by_key(|it| self.selects(&it.entry));
        if scan.files.len() <= FILES_MAX {
            Ok(scan)
        } else {
            Err(io::Error::other(format!(
                "more than {FILES_MAX} files match; remove those that have been read"
            )))
        }
    }
}
