//! Finds a log file again after it has been rotated, for the pipeline source that follows files.
//!
//! Logs are rotated in two ways, and the unread lines must be found after either. Here `|` is the
//! offset up to which the source has read:
//!
//! ```text
//!   before                  after a rename            after a copy and a truncation
//!   app.log  inode 1  ab|c  app.log.1  inode 1  ab|c  app.log.1  inode 2  ab|c
//!                           app.log    inode 2  |d    app.log    inode 1  |d
//! ```
//!
//! A file is therefore known by its inode and by its *context*, which is the bytes before its
//! offset. The inode alone would miss a truncated file that has grown again, and a new file that
//! reuses the inode.
//!
//! A *scan* ([`Directory::scan`]) compares the stored positions with a listing. It finds the file
//! that continues each position, adds new files and the rotations that were missed, and reports
//! lines that are lost. A file is *selected* if its name matches the source's pattern. Rotated
//! files are usually not selected, but are still read to their end.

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
/// The most files that are read, and the most entries of their directory.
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
    /// Compares the inodes, and the creation times if both are known.
    fn is_same_file(&self, other: &Self) -> bool {
        if let Some(created_us) = self.created_us
            && let Some(other_created_us) = other.created_us
            && created_us != other_created_us
        {
            return false;
        }
        self.inode == other.inode
    }

    /// Returns the entry of a regular file.
    fn new(name: String, metadata: &fs::Metadata) -> Self {
        let created = metadata.created().ok();
        let since_epoch = created.and_then(|created| created.duration_since(UNIX_EPOCH).ok());
        Self {
            name,
            inode: metadata.ino(),
            created_us: since_epoch.map(|duration| duration.as_micros() as u64),
            bytes: metadata.len(),
            modified: (metadata.mtime(), metadata.mtime_nsec()),
        }
    }

    /// Returns the name up to its first separator, such as `app` for `app-2.log`.
    fn stem(&self) -> Option<&str> {
        self.name.split(['.', '-', '_']).next()
    }

    /// Returns whether the names differ only in numbers and compression, as `app.9.log` and
    /// `app.10.log.gz` do.
    fn is_in_series_of(&self, other: &Self) -> bool {
        fn parts(name: &str) -> impl Iterator<Item = &str> {
            let plain = COMPRESSED
                .iter()
                .find_map(|suffix| name.strip_suffix(suffix));
            plain
                .unwrap_or(name)
                .split(char::is_numeric)
                .filter(|part| !part.is_empty())
        }
        parts(&self.name).eq(parts(&other.name))
    }

    fn is_compressed(&self) -> bool {
        COMPRESSED.iter().any(|suffix| self.name.ends_with(suffix))
    }

    /// Returns whether this file has a name such as `app.log.1` or `app.log-20260101` for the
    /// `original` `app.log`.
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
                .is_some_and(|found| found.name == old.name && found.bytes < old.bytes)
    }
}

/// A directory as it was last listed. If only its modification time differs later, an entry has
/// been created and removed again in between.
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
    /// The new positions, in the order in which to read them.
    pub(super) files: Vec<FilePosition>,
    /// Why lines are, or may well be, lost.
    pub(super) losses: Vec<String>,
    pub(super) warning: Option<String>,
    pub(super) version: DirectoryVersion,
}

/// The files of a source. Methods fail with [`ErrorKind::Interrupted`] if they race with a
/// rotation.
pub(super) struct Directory {
    pub(super) path: PathBuf,
    pub(super) pattern: String,
    pub(super) secrets: Secrets,
}

/// Treats a listed file that has disappeared as a race with a rotation.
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

/// Returns the entries that can be copies of a position's file, oldest first. A copy has the file's
/// name or a rotation of that name, and is not a known file. There are none at offset 0, because
/// there is no context to recognize a copy by.
fn possible_copies<'a>(
    position: &FilePosition,
    entries: &'a [Entry],
    known: &[FilePosition],
) -> Vec<&'a Entry> {
    if position.offset == 0 {
        return Vec::new();
    }

    let name = &position.entry.name;
    let is_known = |entry: &Entry| {
        known
            .iter()
            .any(|other| other.entry.inode == entry.inode && other.entry.modified == entry.modified)
    };
    let is_copy =
        |entry: &&Entry| (entry.name == *name || entry.is_rotation_of(name)) && !is_known(entry);
    let mut copies = Vec::from_iter(entries.iter().filter(is_copy));
    copies.sort_by_key(|entry| entry.modified);
    copies
}

impl Directory {
    /// Resolves links, and fails for the places that the operator has not allowed.
    pub(super) fn resolve(&self, path: &Path) -> io::Result<PathBuf> {
        let path = path.canonicalize()?;
        if path.starts_with("/proc") || !self.secrets.allows_source(&path) {
            Err(io::Error::other(
                "a pipeline may not read secrets, /proc, or anything outside the service's \
                 --analytics-source-dirs",
            ))
        } else {
            Ok(path)
        }
    }

    pub(super) fn selects(&self, entry: &Entry) -> bool {
        matches_pattern(&self.pattern, &entry.name)
    }

    /// Returns the regular files, sorted by name.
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
                Ok(metadata) if metadata.is_file() => entries.push(Entry::new(name, &metadata)),
                Err(error) if is_selected && error.kind() != ErrorKind::NotFound => {
                    return Err(error);
                }
                _ => {}
            }
        }

        entries.sort_by(|left, right| left.name.cmp(&right.name));
        Ok(entries)
    }

    /// Opens a listed file. Fails if its name now belongs to another file.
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

    /// Returns whether `original` still has the end of `copy` at the same place, as it does until
    /// it is truncated.
    fn is_prefix(&self, copy: &Entry, original: &Entry) -> io::Result<bool> {
        let bytes = copy.bytes.min(CONTEXT_BYTES as u64);
        let end = |entry| read_at(&self.open(entry)?, copy.bytes - bytes, bytes as usize);
        Ok(end(copy)? == end(original)?)
    }

    /// Returns the context of a position and up to `bytes` after it, or `None` if the file has
    /// other content.
    pub(super) fn read(
        &self,
        entry: &Entry,
        position: &FilePosition,
        bytes: usize,
    ) -> io::Result<Option<Vec<u8>>> {
        let file = self.open(entry)?;
        let context = position.context_bytes();
        let read = |bytes| read_at(&file, position.offset - context as u64, bytes);

        // Read the context again after the content, in case the file is rewritten meanwhile.
        let content = read(context + bytes)?;
        let found = read(context)?;
        let is_intact = content.starts_with(&found) && fingerprint(&found) == position.context;
        Ok(is_intact.then_some(content))
    }

    /// Returns whether a file has the context of a position.
    fn continues(&self, entry: &Entry, position: &FilePosition) -> io::Result<bool> {
        Ok(!entry.is_compressed() && self.read(entry, position, 0)?.is_some())
    }

    /// Returns the entry that is the position's own file, under any name.
    fn find_same<'a>(&self, position: &FilePosition, entries: &'a [Entry]) -> Option<&'a Entry> {
        let old = &position.entry;
        let is_same = |entry: &&Entry| {
            if position.offset > 0 {
                return entry.inode == old.inode;
            }
            // Without a context to compare, only the creation time or the name tells a renamed file
            // from one that reuses the inode.
            entry.is_same_file(old)
                && (entry.created_us.is_some() || self.selects(entry) || entry.stem() == old.stem())
        };
        // A link and its target are the same file. Prefer the name that is selected.
        entries
            .iter()
            .filter(is_same)
            .min_by_key(|entry| !self.selects(entry))
    }

    /// Returns the file that continues a position: the same one under any name, or its copy if it
    /// was truncated.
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

        // Try the file itself first, and then its possible copies, newest first.
        let same = self.find_same(position, entries);
        let copies = possible_copies(position, entries, known);
        for entry in same.into_iter().chain(copies.iter().rev().copied()) {
            if !self.continues(entry, position)? {
                continue;
            }
            if entry.is_same_file(old) && entry.name != old.name {
                // The file was renamed.
                return Ok(Some(entry.clone()));
            }

            // After a truncation, a file can start with the same bytes again, such as a header. A
            // newer copy that has the context but differs later is then the real continuation.
            for &copy in &copies {
                let is_newer_file = copy.inode != entry.inode && copy.modified > old.modified;
                if is_newer_file
                    && self.continues(copy, position)?
                    && !self.is_prefix(copy, entry)?
                {
                    return Ok(Some(copy.clone()));
                }
            }
            return Ok(Some(entry.clone()));
        }
        Ok(None)
    }

    /// Returns whether `entry` is the rotation of a file that the source never saw, because the
    /// file was both created and rotated after the last change of the `known` files.
    fn is_rotation_of_unknown(&self, entry: &Entry, known: &[FilePosition]) -> bool {
        let known = || known.iter().map(|position| &position.entry);
        let last_change = known().map(|old| old.modified).max();
        if last_change.is_none_or(|last_change| entry.modified <= last_change) {
            return false;
        }

        // If only rotated files are known, the entry can continue their series.
        if known().all(|old| !self.selects(old)) && known().any(|old| entry.is_in_series_of(old)) {
            return true;
        }

        // Otherwise its name must begin with a selected name that no known file has.
        let mut prefixes = entry
            .name
            .char_indices()
            .map(|(index, _)| &entry.name[..index]);
        prefixes.any(|original| {
            entry.is_rotation_of(original)
                && matches_pattern(&self.pattern, original)
                && known().all(|old| old.name != original)
        })
    }

    /// Returns whether `entry` is a rotation that the source has missed: its lines were written to
    /// the changed file's name after the last scan.
    fn is_missed(&self, entry: &Entry, change: &Change) -> io::Result<bool> {
        let old = &change.position.entry;
        if entry.modified <= old.modified {
            return Ok(false);
        }

        let is_rotation = entry.is_rotation_of(&old.name);
        let is_missed = match &change.found {
            None => is_rotation,
            Some(new) if new.name != old.name => is_rotation || entry.is_in_series_of(new),
            // A file of which nothing has been read can have been copied and truncated unnoticed.
            Some(new) => {
                is_rotation
                    && change.position.offset == 0
                    && (entry.is_compressed() || !self.is_prefix(entry, new)?)
            }
        };
        Ok(is_missed)
    }

    /// Reports a file that is gone and has no copy, as a loss or as a warning. `is_recent` says
    /// whether the last scan was moments ago.
    fn report_gone(&self, position: &FilePosition, is_recent: bool, scan: &mut Scan) {
        let old = &position.entry;
        let gone = format!("{} was truncated or removed", old.name);
        if position.offset < old.bytes {
            let unread_bytes = old.bytes - position.offset;
            scan.losses
                .push(format!("{gone} with {unread_bytes} unread bytes"));
        } else if !self.selects(old) {
            // A rotated file seldom gets more lines, and its removal is routine.
            if !is_recent {
                scan.warning = Some(format!("{gone} {UNOBSERVED}"));
            }
        } else if is_recent {
            scan.warning =
                Some(gone + " without a copy, so lines from its last moments may be missing");
        } else {
            scan.losses.push(format!("{gone} {UNOBSERVED}"));
        }
    }

    /// Returns a warning about a change that can be harmless or can have lost lines. `ignored` has
    /// the files that the scan will not read.
    fn suspicious_event(&self, change: &Change, ignored: &[Entry]) -> Option<String> {
        let old = &change.position.entry;
        let new = change.found.as_ref()?;
        let is_renamed = new.name != old.name;
        let matches_by_stem = is_renamed || change.position.offset == 0;
        let is_related = |other: &&Entry| {
            let has_related_name =
                other.is_rotation_of(&old.name) || (matches_by_stem && other.stem() == old.stem());
            other.modified > old.modified && has_related_name
        };

        let event = match ignored.iter().find(is_related) {
            Some(other) => &format!("may have been rotated to {}", other.name),
            None if is_renamed && self.path.join(&old.name).is_symlink() => {
                "was linked to one or more other files"
            }
            None if is_renamed => return None,
            None if !new.is_same_file(old) => "was replaced",
            None if new.bytes == old.bytes && !change.has_successor => {
                "was modified without growing"
            }
            None => return None,
        };
        Some(format!("{} {event} {UNOBSERVED}", old.name))
    }

    /// Starts a scan of `entries`, with a warning if a selected file may have come and gone since
    /// the version `unobserved_since`.
    fn begin_scan(
        &self,
        entries: &[Entry],
        unobserved_since: Option<&DirectoryVersion>,
    ) -> io::Result<Scan> {
        let metadata = fs::metadata(&self.path)?;
        let files = Vec::from_iter(
            entries
                .iter()
                .map(|entry| (&entry.name, entry.inode, entry.created_us)),
        );
        // Include the names of all entries, because subdirectories, sockets and the like also
        // change the directory's time.
        let mut names = fs::read_dir(&self.path)?
            .take(ENTRIES_MAX)
            .map(|entry| Ok(entry?.file_name()))
            .collect::<io::Result<Vec<_>>>()?;
        names.sort();
        let version = DirectoryVersion {
            modified: (metadata.mtime(), metadata.mtime_nsec()),
            files: fingerprint(&serde_json::to_vec(&(files, names))?),
        };

        // If the directory's modification time has changed but its contents have not, something was
        // created and removed. That cannot have been a selected file if the pattern has no `*` and
        // its one file is still there.
        let mut warning = None;
        let could_hide_selected_file = entries.iter().all(|entry| entry.name != self.pattern);
        if let Some(old) = unobserved_since
            && could_hide_selected_file
            && old.files == version.files
            && old.modified != version.modified
        {
            warning = Some(format!(
                "a file may have been created and removed {UNOBSERVED}"
            ));
        }
        Ok(Scan {
            warning,
            version,
            ..Scan::default()
        })
    }

    /// Finds the `known` files and new ones. `version` is the directory as of the last scan, and
    /// `is_recent` says whether that scan was moments ago.
    pub(super) fn scan(
        &self,
        known: &[FilePosition],
        version: Option<&DirectoryVersion>,
        is_recent: bool,
    ) -> io::Result<Scan> {
        let listed = self.list()?;
        let unobserved_since = if is_recent { None } else { version };
        let mut scan = self.begin_scan(&listed, unobserved_since)?;

        // Find the file that continues each known position.
        let mut unclaimed = listed.clone();
        let mut changes = Vec::new();
        for position in known {
            let found = self.locate(position, &unclaimed, known)?;
            match found.clone() {
                Some(entry) => {
                    unclaimed.retain(|other| other.inode != entry.inode);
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

        // A listing can miss a file that is being renamed or copied, so confirm that a file is
        // gone.
        if scan.files.len() < known.len() && self.has_changed_since(&listed)? {
            return Err(ErrorKind::Interrupted.into());
        }

        // Add the selected files that are new, and the rotations that were missed, oldest first.
        unclaimed.sort_by_key(|entry| (entry.modified, !self.selects(entry)));
        let mut ignored = Vec::new();
        for entry in unclaimed {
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
            } else if entry.is_compressed() || (!is_missed && !self.selects(&entry)) {
                ignored.push(entry);
            } else if !scan
                .files
                .iter()
                .any(|file| file.entry.inode == entry.inode)
            {
                scan.files.push(FilePosition::at_start(entry));
            }
        }

        // Report the changes that no copy or rotation explains.
        for change in &changes {
            if change.is_truncated() {
                self.report_gone(change.position, is_recent, &mut scan);
            } else if !is_recent && scan.warning.is_none() {
                scan.warning = self.suspicious_event(change, &ignored);
            }
        }

        // Read the rotated files first, because they have the older lines.
        scan.files.sort_by_key(|file| self.selects(&file.entry));
        if scan.files.len() > FILES_MAX {
            return Err(io::Error::other(format!(
                "more than {FILES_MAX} files match; remove those that have been read"
            )));
        }
        Ok(scan)
    }

    /// Returns whether a file's name is selected, or is what rotation makes of a selected name:
    /// `app.log.1` or `app-2.log` for `app.log`.
    fn has_source_name(&self, entry: &Entry) -> bool {
        let name = &entry.name;
        let is_rotation = name.match_indices(['.', '-', '_']).any(|(start, _)| {
            let number = &name[start + 1..];
            let rest = number.trim_start_matches(|letter: char| {
                letter.is_ascii_digit() || matches!(letter, '-' | '_')
            });
            let original = &name[..start];
            matches_pattern(&self.pattern, original)
                || matches_pattern(&self.pattern, &format!("{original}{rest}"))
        });
        self.selects(entry) || is_rotation
    }

    /// Removes the files that do not belong to the source from the first scan after a restart.
    ///
    /// The stored positions come from a topic, and a forged one could name any file in the
    /// directory by its inode. A file with an unrelated name is therefore read only if its position
    /// has a full context, which shows that the position's author has read that file.
    pub(super) fn drop_foreign_files(&self, scan: &mut Scan) -> io::Result<()> {
        // The earlier targets of a link have unrelated names by design, so any context will do.
        let is_link = |file: &FilePosition| {
            self.selects(&file.entry) && self.path.join(&file.entry.name).is_symlink()
        };
        let context_bytes_min = if scan.files.iter().any(is_link) {
            1
        } else {
            CONTEXT_BYTES
        };

        let mut renamed = Vec::new();
        for file in &scan.files {
            if !self.has_source_name(&file.entry)
                && file.context_bytes() >= context_bytes_min
                && self.continues(&file.entry, file)?
            {
                renamed.push(file.entry.clone());
            }
        }

        let is_foreign = |file: &mut FilePosition| {
            !self.has_source_name(&file.entry)
                && !renamed.iter().any(|own| file.entry.is_in_series_of(own))
        };
        for file in scan.files.extract_if(.., is_foreign) {
            let reason = format!(
                "the stored position leads to {}, which is not read because its name is neither {} \
                 nor a rotation of that",
                file.entry.name, self.pattern
            );
            if file.offset < file.entry.bytes {
                scan.losses.push(reason);
            } else {
                scan.warning.get_or_insert(reason);
            }
        }
        Ok(())
    }

    /// Returns whether the directory now has other names or inodes than those `listed`.
    fn has_changed_since(&self, listed: &[Entry]) -> io::Result<bool> {
        fn identity(entry: &Entry) -> (&str, u64) {
            (&entry.name, entry.inode)
        }
        let current = self.list()?;
        Ok(current.iter().map(identity).ne(listed.iter().map(identity)))
    }
}
