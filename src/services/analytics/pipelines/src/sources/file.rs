//! The pipeline source that follows log files, like `tail -F`, and makes a record of each line.
//!
//! It works in *rounds*. Each round begins with a *scan*, a listing of the directory that finds the
//! known files again even if they have been rotated (see `rotation`). It then reads every file up
//! to the size that the scan saw. The stored position is the list of files, each with its offset
//! and its *context*: a hash of the bytes before the offset, which shows whether the file still has
//! the same content.

use std::io::{self, ErrorKind};
use std::path::Path;
use std::time::{Duration, Instant};

use bytes::Bytes;
use serde_json::{Value, json};
use tailwater_analytics_api::FileSource;
use tailwater_client::{Header, Record};
use tailwater_jobs::{JobError, Secrets};

use super::rotation::{CONTEXT_BYTES, Directory, DirectoryVersion, FilePosition};
use super::{VALUE_BYTES_MAX, fingerprint};
use crate::{Item, Result, Source, invalid};

const SCAN_INTERVAL: Duration = Duration::from_millis(250);
/// If the previous scan is younger than this, a file that has since disappeared is trusted to have
/// had no further lines.
const SCAN_AGE_MAX: Duration = Duration::from_secs(10);
/// The time without changes after which a rotated file's last line needs no line break.
const SETTLED_SECONDS: i64 = 60;

/// The next line of a file, or a part of a line that is too long.
#[derive(Clone, Copy)]
struct Line {
    /// The size, including any line break.
    bytes: usize,
    /// Whether the line goes on after these bytes.
    continues: bool,
}

/// The effect of moving past an item.
enum Advance {
    Line(Line),
    /// The positions after a scan, without the files that are lost.
    Files(Vec<FilePosition>),
}

pub(super) struct FileTail {
    directory: Directory,
    files: Vec<FilePosition>,
    /// Whether `files` are the stored positions, which no scan has checked yet.
    is_restored: bool,
    /// The directory at the last scan.
    version: Option<DirectoryVersion>,
    /// The index of the file that is being read. It is past the last file when a scan is next.
    current: usize,
    /// Bytes of that file around its offset, or none.
    chunk: Bytes,
    /// The position in `chunk` of the file's offset.
    consumed: usize,
    /// What [`Source::advance`] does for the item that was just read.
    next: Option<Advance>,
    scanned: Option<Instant>,
    warning: Option<String>,
}

impl FileTail {
    pub(super) fn new(
        spec: &FileSource,
        secrets: &Secrets,
        files: Vec<FilePosition>,
        version: Option<DirectoryVersion>,
    ) -> Result<Self> {
        let is_valid = |(parent, name): &(&str, &str)| {
            spec.path.starts_with('/') && !parent.contains('*') && !name.is_empty()
        };
        let Some((parent, pattern)) = spec.path.rsplit_once('/').filter(is_valid) else {
            return invalid(format!(
                "invalid path {}: expected an absolute one, with `*` only in the file's name",
                spec.path
            ));
        };

        let directory = Directory {
            path: Path::new("/").join(parent),
            pattern: pattern.to_owned(),
            secrets: secrets.clone(),
        };
        let tail = Self {
            directory,
            current: files.len(),
            files,
            is_restored: true,
            version,
            chunk: Bytes::new(),
            consumed: 0,
            next: None,
            scanned: None,
            warning: None,
        };

        tail.directory
            .resolve(&tail.directory.path)
            .map_err(|error| tail.failed(&error))?;
        if Path::new(&spec.path).is_dir() {
            return invalid(format!(
                "{0} is a directory: name its files, as in {0}/*.log",
                spec.path
            ));
        }
        Ok(tail)
    }

    fn failed(&self, error: &io::Error) -> JobError {
        JobError::Unavailable(format!(
            "cannot read {}: {error}",
            self.directory.path.join(&self.directory.pattern).display()
        ))
    }

    /// Updates the fingerprint of the bytes before the current file's offset. Doing that after each
    /// line would be too slow.
    fn update_context(&mut self) {
        if !self.chunk.is_empty() {
            let context = &self.chunk[self.consumed.saturating_sub(CONTEXT_BYTES)..self.consumed];
            self.files[self.current].context = fingerprint(context);
        }
    }

    fn drop_chunk(&mut self) {
        self.update_context();
        self.chunk = Bytes::new();
        self.consumed = 0;
    }

    /// Returns the next line if the chunk has its line break.
    fn buffered_line(&self) -> Option<Line> {
        let index = self.chunk[self.consumed..]
            .iter()
            .position(|byte| *byte == b'\n')?;
        Some(Line {
            bytes: index + 1,
            continues: false,
        })
    }

    /// Returns the current file's next line, or `None` if the file has no complete one.
    fn next_line(&mut self) -> io::Result<Option<Line>> {
        if let Some(line) = self.buffered_line() {
            return Ok(Some(line));
        }

        // Read a new chunk. If the file has changed since the scan, fail with `Interrupted`, which
        // ends the round.
        self.drop_chunk();
        let file = &self.files[self.current];
        let unread_bytes = file.entry.bytes.saturating_sub(file.offset);
        let wanted = unread_bytes.min(VALUE_BYTES_MAX as u64) as usize;
        if wanted == 0 {
            return Ok(None);
        }
        let content = self.directory.read(&file.entry, file, wanted)?;
        let complete = content.filter(|content| content.len() == file.context_bytes() + wanted);
        self.chunk = complete.ok_or(ErrorKind::Interrupted)?.into();
        self.consumed = file.context_bytes();

        if let Some(line) = self.buffered_line() {
            return Ok(Some(line));
        }
        if wanted == VALUE_BYTES_MAX {
            return Ok(Some(Line {
                bytes: wanted,
                continues: true,
            }));
        }

        // The file ends without a line break. Wait for one, unless the file was rotated and is no
        // longer written to.
        let (modified_s, _) = file.entry.modified;
        let now_s = tailwater_client::now_ms() / 1000;
        let is_settled =
            !self.directory.selects(&file.entry) && modified_s < now_s - SETTLED_SECONDS;
        Ok(is_settled.then_some(Line {
            bytes: wanted,
            continues: false,
        }))
    }

    /// Moves past the NULs at the start of a file, and returns whether there were any. They appear
    /// when a file is truncated while its writer, without `O_APPEND`, continues at its old offset.
    fn skip_hole(&mut self) -> bool {
        let (before, after) = self.chunk.split_at(self.consumed);
        if before.last().is_some_and(|byte| *byte != 0) {
            return false;
        }

        let count = after.iter().take_while(|byte| **byte == 0).count();
        self.files[self.current].offset += count as u64;
        self.consumed += count;
        count > 0
    }

    /// Scans the directory. If lines are lost, returns an item for that, and the round begins only
    /// once the error policy has moved past the item.
    fn begin_round(&mut self) -> io::Result<Option<Item>> {
        let is_recent = self
            .scanned
            .is_some_and(|scanned| scanned.elapsed() < SCAN_AGE_MAX);
        let mut scan = self
            .directory
            .scan(&self.files, self.version.as_ref(), is_recent)?;
        if self.is_restored {
            self.directory.drop_foreign_files(&mut scan)?;
        }
        self.scanned = Some(Instant::now());
        if scan.warning.is_some() {
            self.warning = scan.warning;
        }
        self.version = Some(scan.version);

        self.next = Some(Advance::Files(scan.files));
        if !scan.losses.is_empty() {
            return Ok(Some(Item::Rejected(scan.losses.join("; "))));
        }
        self.advance();
        Ok(None)
    }

    fn next_item(&mut self) -> io::Result<Option<Item>> {
        let is_round_over = self.current == self.files.len();
        let is_scan_due = self
            .scanned
            .is_none_or(|scanned| scanned.elapsed() >= SCAN_INTERVAL);
        if is_round_over
            && is_scan_due
            && let Some(loss) = self.begin_round()?
        {
            return Ok(Some(loss));
        }

        while self.current < self.files.len() {
            if let Some(line) = self.next_line()? {
                return Ok(self.item_for(line));
            }
            self.drop_chunk();
            self.current += 1;
        }
        Ok(None)
    }

    /// Returns the item for the current file's next line, or skips bytes that make no item and
    /// returns `None`.
    fn item_for(&mut self, line: Line) -> Option<Item> {
        if self.skip_hole() {
            return None;
        }
        self.next = Some(Advance::Line(line));

        // The first part of a line that is too long is rejected, and the other parts are skipped.
        let file = &self.files[self.current];
        if file.is_in_long_line {
            self.advance();
            return None;
        }
        if line.continues {
            return Some(Item::Rejected(format!(
                "the line at byte {} of {} exceeds {VALUE_BYTES_MAX} bytes",
                file.offset, file.entry.name
            )));
        }

        let text = &self.chunk[self.consumed..][..line.bytes];
        let text = text
            .strip_suffix(b"\r\n")
            .or(text.strip_suffix(b"\n"))
            .unwrap_or(text);
        let headers = vec![Header {
            key: "file".into(),
            value: Some(file.entry.name.clone().into()),
        }];
        Some(Item::Record(Record {
            headers,
            ..Record::new(Bytes::copy_from_slice(text))
        }))
    }
}

impl Source for FileTail {
    fn read(&mut self) -> Result<Option<Item>> {
        match self.next_item() {
            // A rotation has interfered. End the round, so that the next scan finds the files
            // again.
            Err(error) if error.kind() == ErrorKind::Interrupted => {
                self.current = self.files.len();
                Ok(None)
            }
            other => other.map_err(|error| self.failed(&error)),
        }
    }

    fn advance(&mut self) {
        match self.next.take().expect("an item has been read") {
            Advance::Files(files) => {
                self.files = files;
                self.is_restored = false;
                self.current = 0;
            }
            Advance::Line(line) => {
                let file = &mut self.files[self.current];
                file.offset += line.bytes as u64;
                file.is_in_long_line = line.continues;
                self.consumed += line.bytes;
            }
        }
    }

    fn position(&mut self) -> Value {
        self.update_context();
        json!(self.files)
    }

    fn observation(&self) -> Value {
        json!(self.version)
    }

    fn warning(&self) -> Option<String> {
        if self.warning.is_none() && self.files.is_empty() {
            let pattern = &self.directory.pattern;
            return Some(format!("no uncompressed file matches {pattern} yet"));
        }
        self.warning.clone()
    }
}
