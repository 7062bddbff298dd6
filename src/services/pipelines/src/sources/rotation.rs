//! The identity of files across renames, copies and truncation.
//!
//! A file is known by its inode and by the bytes before its offset. The inode alone would miss a truncated file that has grown
//! again, and a new file that reuses it.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Read as _, Seek as _, SeekFrom};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use tailwater_jobs::{Secrets, matches_pattern};

use super::fingerprint;

/// The bytes before an offset that identify a file's content.
pub(super) const CONTEXT_BYTES: usize = 1024;
const FILES_MAX: usize = 1000;
const ENTRIES_MAX: usize = 10_000;
const COMPRESSED: [&str; 6] = [".gz", ".zst", ".xz", ".bz2", ".lz4", ".zip"];

/// A file as it was last listed.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct Entry {
    pub(super) name: String,
    inode: u64,
    pub(super) bytes: u64,
    /// Unix seconds and nanoseconds.
    pub(super) modified: (i64, i64),
}

impl Entry {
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

/// The result of comparing positions with the directory.
#[derive(Default)]
pub(super) struct Scan {
    /// In the order in which to read them.
    pub(super) files: Vec<FilePosition>,
    /// Why lines are, or may well be, lost.
    pub(super) losses: Vec<String>,
    pub(super) warning: Option<String>,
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

impl Directory {
    /// Resolves links, and fails for the places that the operator has not allowed.
    pub(super) fn resolve(&self, path: &Path) -> io::Result<PathBuf> {
        let path = path.canonicalize()?;
        match path.starts_with("/proc") || !self.secrets.allows_source(&path) {
            true => Err(io::Error::other(
                "a pipeline may not read secrets, /proc, or anything outside the service's --analytics-source-dirs",
            )),
            false => Ok(path),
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

    /// Returns the context of a position and up to `bytes` after it, or `None` if the file has other content.
    pub(super) fn read(
        &self,
        entry: &Entry,
        position: &FilePosition,
        bytes: usize,
    ) -> io::Result<Option<Vec<u8>>> {
        let mut file = self
            .resolve(&self.path.join(&entry.name))
            .and_then(File::open)
            .map_err(raced)?;
        if file.metadata()?.ino() != entry.inode {
            return Err(ErrorKind::Interrupted.into());
        }
        let context = position.context_bytes();
        let mut read = |bytes: usize| {
            let mut content = Vec::with_capacity(bytes);
            file.seek(SeekFrom::Start(position.offset - context as u64))?;
            (&file)
                .take(bytes as u64)
                .read_to_end(&mut content)
                .map(|_| content)
        };
        // The check comes last, in case the file is rewritten meanwhile.
        let (content, found) = (read(context + bytes)?, read(context)?);
        Ok(
            (content.starts_with(&found) && fingerprint(&found) == position.context)
                .then_some(content),
        )
    }

    /// Returns the file that continues a position: the same one under any name, or else its newest copy.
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
        // Without content to compare, only the name tells a renamed file from an unrelated one that reuses the inode.
        let is_same = |it: &&Entry| {
            it.inode == old.inode
                && (position.offset > 0
                    || self.selects(it)
                    || it.name.split('.').next() == old.name.split('.').next())
        };
        for entry in entries
            .iter()
            .filter(is_same)
            .chain(copies.into_iter().rev())
        {
            if !entry.is_compressed() && self.read(entry, position, 0)?.is_some() {
                return Ok(Some(entry.clone()));
            }
        }
        Ok(None)
    }

    /// Returns whether a file was both created and rotated after the last change of the `known` ones.
    fn is_rotation_of_unknown(&self, entry: &Entry, known: &[FilePosition]) -> bool {
        let mut originals = entry.name.char_indices().map(|it| &entry.name[..it.0]);
        !known.is_empty()
            && originals.any(|name| {
                entry.is_rotation_of(name)
                    && matches_pattern(&self.pattern, name)
                    && known
                        .iter()
                        .all(|it| it.entry.name != name && it.entry.modified < entry.modified)
            })
    }

    /// Finds the `known` files and new ones. `is_recent` says whether the last scan was moments ago.
    pub(super) fn scan(&self, known: &[FilePosition], is_recent: bool) -> io::Result<Scan> {
        let (mut entries, mut scan, mut rotated) = (self.list()?, Scan::default(), Vec::new());
        let listed = entries.clone();
        for position in known {
            let (old, found) = (&position.entry, self.locate(position, &entries, known)?);
            // A file of which nothing has been read can have been copied and truncated unnoticed.
            if self.selects(old)
                && found
                    .as_ref()
                    .is_none_or(|it| it.name != old.name || position.offset == 0 && it != old)
            {
                rotated.push(old);
            }
            let gone = || format!("{} was truncated or removed", old.name);
            match found {
                Some(entry) => {
                    entries.retain(|it| it.inode != entry.inode);
                    scan.files.push(FilePosition {
                        entry,
                        ..position.clone()
                    });
                }
                None if position.offset < old.bytes => scan.losses.push(format!(
                    "{} with {} unread bytes",
                    gone(),
                    old.bytes - position.offset
                )),
                None if !self.selects(old) => {}
                None if is_recent => {
                    scan.warning = Some(
                        gone() + " without a copy, so lines from its last moments may be missing",
                    )
                }
                None => scan
                    .losses
                    .push(gone() + " while the pipeline was not reading, so lines may be missing"),
            }
        }
        // A listing can miss a file that is being renamed or copied.
        if scan.files.len() < known.len()
            && !self
                .list()?
                .iter()
                .map(|it| (&it.name, it.inode))
                .eq(listed.iter().map(|it| (&it.name, it.inode)))
        {
            return Err(ErrorKind::Interrupted.into());
        }
        entries.sort_by_key(|it| it.modified);
        for entry in entries {
            let is_missed = rotated
                .iter()
                .any(|old| entry.is_rotation_of(&old.name) && entry.modified > old.modified)
                || !is_recent && self.is_rotation_of_unknown(&entry, known);
            if entry.is_compressed() {
                scan.losses.extend(
                    is_missed.then(|| format!("{} was compressed before it was read", entry.name)),
                );
            } else if (is_missed || self.selects(&entry))
                && !scan.files.iter().any(|it| it.entry.inode == entry.inode)
            {
                scan.files.push(FilePosition::at_start(entry));
            }
        }
        scan.files.sort_by_key(|it| self.selects(&it.entry));
        match scan.files.len() <= FILES_MAX {
            true => Ok(scan),
            false => Err(io::Error::other(format!(
                "more than {FILES_MAX} files match; remove those that have been read"
            ))),
        }
    }
}
