//! The thread that writes the services' audit log, and the rotation of its file.
//!
//! Requests put two kinds of entries in a shared [`Queue`]. *Events* are authentications and
//! denials. They are written once a second, so that equal events can merge. *Changes* are
//! operations that have modified something. They wake the thread and are written at once. Changes
//! also outlive rotation, in the archive `FILE.changes`.

use std::fs::{File, OpenOptions};
use std::io::{self, BufRead as _, BufReader, Write as _};
use std::mem::take;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use super::{Queue, event_lines};
use crate::lock;

/// The interval at which events are written. Changes are written at once.
const EVENT_INTERVAL: Duration = Duration::from_secs(1);
/// The size at which a file is rotated.
const FILE_BYTES_MAX: u64 = 64 << 20;
const OLD_FILES_MAX: u32 = 9;

/// The handle of the thread. Dropping it writes the rest of the queue.
#[derive(Debug)]
pub(super) struct Writer {
    pub(super) queue: Arc<Mutex<Queue>>,
    thread: Option<(SyncSender<()>, JoinHandle<()>)>,
}

impl Writer {
    pub(super) fn start(file: AuditFile, queue: Arc<Mutex<Queue>>) -> io::Result<Self> {
        let (wake, woken) = sync_channel(1);
        let shared = Arc::clone(&queue);
        let builder = std::thread::Builder::new().name("service-audit".to_owned());
        let thread = builder.spawn(move || run(file, &shared, &woken))?;
        Ok(Self {
            queue,
            thread: Some((wake, thread)),
        })
    }

    pub(super) fn wake(&self) {
        if let Some((wake, _)) = &self.thread {
            // If the channel is full, the thread is about to wake anyway.
            let _ = wake.try_send(());
        }
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        if let Some((wake, thread)) = self.thread.take() {
            drop(wake);
            // A panic of the thread has already been reported.
            let _ = thread.join();
        }
    }
}

/// Writes the queue to the file until the [`Writer`] is dropped.
fn run(mut file: AuditFile, queue: &Mutex<Queue>, woken: &Receiver<()>) {
    let mut due = Instant::now() + EVENT_INTERVAL;
    loop {
        let received = woken.recv_timeout(due.saturating_duration_since(Instant::now()));
        let is_last = received == Err(RecvTimeoutError::Disconnected);

        // Take the events only at their interval, so that they can merge. Take the changes every
        // time.
        let mut text = String::new();
        if is_last || Instant::now() >= due {
            let events = take(&mut lock(queue).events);
            text = event_lines(events);
            due = Instant::now() + EVENT_INTERVAL;
        }
        let changes = take(&mut lock(queue).changes);
        text += &changes;

        if !text.is_empty()
            && let Err(error) = file.append(text.as_bytes())
        {
            tracing::error!(
                %error,
                path = %file.path.display(),
                "failed to write the services' audit log"
            );
            log_changes(&changes);
        }
        if is_last {
            return;
        }
    }
}

/// Records changes in the process's log, because they cannot be written to the file.
pub(super) fn log_changes(lines: &str) {
    for entry in lines.lines() {
        tracing::error!(entry, "change is missing from the services' audit log");
    }
}

pub(super) struct AuditFile {
    path: PathBuf,
    file: File,
    bytes_max: u64,
    /// Whether this is `FILE.changes`, which keeps the changes from the rotated files that were
    /// deleted.
    is_archive: bool,
}

fn open_private(path: &Path) -> io::Result<File> {
    OpenOptions::new()
        .create(true)
        .append(true)
        .mode(0o600)
        .open(path)
}

impl AuditFile {
    pub(super) fn open(path: &Path) -> io::Result<Self> {
        Ok(Self {
            path: path.to_owned(),
            file: open_private(path)?,
            bytes_max: FILE_BYTES_MAX,
            is_archive: false,
        })
    }

    fn with_suffix(&self, suffix: impl std::fmt::Display) -> PathBuf {
        let mut path = self.path.clone().into_os_string();
        path.push(format!(".{suffix}"));
        path.into()
    }

    /// Appends to the file, after rotating it if it is full.
    fn append(&mut self, lines: &[u8]) -> io::Result<()> {
        let current = std::fs::metadata(&self.path).ok();
        let is_full = current
            .as_ref()
            .is_some_and(|metadata| metadata.len() >= self.bytes_max);
        if is_full {
            self.rotate()?;
        }
        // Reopen the path after a rotation, or if another program has moved the file.
        if is_full || current.map(|metadata| metadata.ino()) != Some(self.file.metadata()?.ino()) {
            self.file = open_private(&self.path)?;
        }
        self.file.write_all(lines)
    }

    /// Shifts the files: `FILE` becomes `FILE.1`, and so on. The changes in the oldest file move to
    /// `FILE.changes`, so that a flood of failed authentications cannot push them off the disk.
    fn rotate(&self) -> io::Result<()> {
        // Copy the changes out of the oldest file, which the renames below overwrite.
        if !self.is_archive
            && let Ok(oldest) = File::open(self.with_suffix(OLD_FILES_MAX))
        {
            let mut changes = String::new();
            for line in BufReader::new(oldest).split(b'\n') {
                // A client cannot forge this: inside a JSON string the quotes would be escaped.
                if let Ok(line) = String::from_utf8(line?)
                    && line.contains(r#""message":"change""#)
                {
                    changes.extend([&line, "\n"]);
                }
            }
            let mut archive = Self {
                is_archive: true,
                ..Self::open(&self.with_suffix("changes"))?
            };
            archive.append(changes.as_bytes())?;
        }

        for number in (1..OLD_FILES_MAX).rev() {
            // Ignore rotated files that do not exist yet.
            let _ = std::fs::rename(self.with_suffix(number), self.with_suffix(number + 1));
        }
        std::fs::rename(&self.path, self.with_suffix(1))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reopens_a_moved_file_and_keeps_changes_across_rotation() {
        let directory = tempfile::tempdir().unwrap();
        let path = |name| directory.path().join(name);
        let mut file = AuditFile::open(&path("log")).unwrap();
        file.bytes_max = 1;
        std::fs::rename(path("log"), path("moved")).unwrap();
        let change = "{\"message\":\"change\"}\n";
        file.append(change.as_bytes()).unwrap();
        for _ in 0..2 * OLD_FILES_MAX {
            file.append(b"{}\n").unwrap();
        }
        assert_eq!(
            std::fs::read_to_string(path("log.changes")).unwrap(),
            change
        );
        assert_eq!(
            std::fs::read_dir(directory.path()).unwrap().count(),
            OLD_FILES_MAX as usize + 3
        );
    }
}
