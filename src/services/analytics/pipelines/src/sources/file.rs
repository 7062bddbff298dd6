//! The lines of files. Each round scans the directory, and then reads every file up to the size that it had.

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
/// The age up to which a scan shows that a file had been read to its end when it disappeared.
const SCAN_AGE_MAX: Duration = Duration::from_secs(10);
/// The time without changes after which a rotated file's last line needs no line break.
const SETTLED_SECONDS: i64 = 60;

/// The effect of moving past an item.
enum Advance {
    Bytes {
        count: usize,
        is_in_long_line: bool,
    },
    /// The positions without the files that are lost.
    Files(Vec<FilePosition>),
}

pub(super) struct FileTail {
    directory: Directory,
    files: Vec<FilePosition>,
    /// The directory at the last scan.
    version: Option<DirectoryVersion>,
    /// The index of the file that is being read.
    current: usize,
    /// Empty, or that file's bytes around its offset, which is at `consumed`.
    chunk: Bytes,
    consumed: usize,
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

    /// Updates the fingerprint of the current file, which would be too slow after each line.
    fn update_context(&mut self) {
        if !self.chunk.is_empty() {
            self.files[self.current].context = fingerprint(
                &self.chunk[self.consumed.saturating_sub(CONTEXT_BYTES)..self.consumed],
            );
        }
    }

    fn drop_chunk(&mut self) {
        self.update_context();
        self.chunk = Bytes::new();
        self.consumed = 0;
    }

    fn line_bytes(&self) -> Option<usize> {
        self.chunk[self.consumed..]
            .iter()
            .position(|it| *it == b'\n')
            .map(|it| it + 1)
    }

    /// Returns the size of the current file's next line or part of a line, and whether the line goes on after that.
    fn next_line(&mut self) -> io::Result<Option<(usize, bool)>> {
        if let Some(count) = self.line_bytes() {
            return Ok(Some((count, false)));
        }
        self.drop_chunk();
        let file = &self.files[self.current];
        let wanted = file
            .entry
            .bytes
            .saturating_sub(file.offset)
            .min(VALUE_BYTES_MAX as u64) as usize;
        if wanted == 0 {
            return Ok(None);
        }
        let content = self
            .directory
            .read(&file.entry, file, wanted)?
            .filter(|it| it.len() == file.context_bytes() + wanted);
        self.chunk = content.ok_or(ErrorKind::Interrupted)?.into();
        self.consumed = file.context_bytes();
        let is_settled = !self.directory.selects(&file.entry)
            && file.entry.modified.0
                < tailwater_service::now_ms().cast_signed() / 1000 - SETTLED_SECONDS;
        Ok(match self.line_bytes() {
            Some(count) => Some((count, false)),
            None if wanted == VALUE_BYTES_MAX => Some((wanted, true)),
            None => is_settled.then_some((wanted, false)),
        })
    }

    /// Moves past the NULs with which a truncated file starts if its writer lacks `O_APPEND`. Returns whether there were any.
    fn skip_hole(&mut self) -> bool {
        let (before, after) = self.chunk.split_at(self.consumed);
        if before.last().is_some_and(|it| *it != 0) {
            return false;
        }
        let count = after.iter().take_while(|it| **it == 0).count();
        self.files[self.current].offset += count as u64;
        self.consumed += count;
        count > 0
    }

    fn next_item(&mut self) -> io::Result<Option<Item>> {
        if self.current == self.files.len()
            && self.scanned.is_none_or(|it| it.elapsed() >= SCAN_INTERVAL)
        {
            let scan = self.directory.scan(
                &self.files,
                self.version.as_ref(),
                self.scanned.is_some_and(|it| it.elapsed() < SCAN_AGE_MAX),
            )?;
            (self.scanned, self.warning) =
                (Some(Instant::now()), scan.warning.or(self.warning.take()));
            self.version = Some(scan.version);
            self.next = Some(Advance::Files(scan.files));
            if !scan.losses.is_empty() {
                return Ok(Some(Item::Rejected(scan.losses.join("; "))));
            }
            self.advance();
        }
        while self.current < self.files.len() {
            let Some((count, is_in_long_line)) = self.next_line()? else {
                self.drop_chunk();
                self.current += 1;
                continue;
            };
            if self.skip_hole() {
                break;
            }
            self.next = Some(Advance::Bytes {
                count,
                is_in_long_line,
            });
            let file = &self.files[self.current];
            if file.is_in_long_line {
                self.advance();
                break;
            } else if is_in_long_line {
                return Ok(Some(Item::Rejected(format!(
                    "the line at byte {} of {} exceeds {VALUE_BYTES_MAX} bytes",
                    file.offset, file.entry.name
                ))));
            }
            let line = &self.chunk[self.consumed..][..count];
            let line = line
                .strip_suffix(b"\r\n")
                .or(line.strip_suffix(b"\n"))
                .unwrap_or(line);
            let headers = vec![Header {
                key: "file".into(),
                value: Some(file.entry.name.clone().into()),
            }];
            return Ok(Some(Item::Record(Record {
                headers,
                ..Record::new(Bytes::copy_from_slice(line))
            })));
        }
        Ok(None)
    }
}

impl Source for FileTail {
    fn read(&mut self) -> Result<Option<Item>> {
        match self.next_item() {
            Err(error) if error.kind() == ErrorKind::Interrupted => {
                self.current = self.files.len();
                Ok(None)
            }
            other => other.map_err(|error| self.failed(&error)),
        }
    }

    fn advance(&mut self) {
        match self.next.take().expect("an item has been read") {
            Advance::Files(files) => (self.files, self.current) = (files, 0),
            Advance::Bytes {
                count,
                is_in_long_line,
            } => {
                let file = &mut self.files[self.current];
                file.offset = file.offset + count as u64;
                file.is_in_long_line = is_in_long_line;
                self.consumed += count;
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
        self.warning.clone().or_else(|| {
            self.files.is_empty().then(|| {
                format!(
                    "no uncompressed file matches {} yet",
                    self.directory.pattern
                )
            })
        })
    }
}
