//! Staging memory, which outlives the process: after a kill, the next process can read what was
//! written to it. A power loss destroys it (or part of it, if it is disk-backed), and so does the
//! removal of a container with its own tmpfs.
//!
//! Outside the simulator it is a memory-mapped file, held in the page cache.

use std::io;
use std::path::Path;

use crate::context;
use crate::engine::{EngineHandle, mapped};
use crate::sim::engine::staging as sim;

/// A named region of staging memory. The process that creates it only writes to it.
pub struct StagingMemory {
    inner: Inner,
    bytes: usize,
}

enum Inner {
    Mapped(mapped::Mapped),
    Sim(sim::Staged),
}

impl StagingMemory {
    /// Creates a zeroed region. All pages are allocated up front, so that no later write can find
    /// the file system full.
    ///
    /// # Errors
    /// `Unsupported` if the directory's file system may need more space for overwrites,
    /// `AlreadyExists` if the file exists, or any file system error, most likely lack of space.
    pub async fn create(path: &Path, bytes: usize) -> io::Result<StagingMemory> {
        assert!(bytes > 0, "staging memory must not be empty");
        let engine = context::with(|context| context.engine.clone());
        let inner = match engine {
            EngineHandle::Glommio(_) | EngineHandle::Native(_) => {
                Inner::Mapped(mapped::create(path, bytes).await?)
            }
            EngineHandle::Sim(_) => Inner::Sim(sim::create(path, bytes)?),
        };
        Ok(StagingMemory { inner, bytes })
    }

    /// Returns the length in bytes.
    #[allow(clippy::len_without_is_empty, reason = "never empty")]
    pub fn len(&self) -> usize {
        self.bytes
    }

    /// Copies `from` to position `at`. A kill during the call may leave any part of it written.
    /// Once the call returns, the data survives a kill.
    ///
    /// # Panics
    /// If the range is out of bounds.
    pub fn write(&self, at: usize, from: &[u8]) {
        let fits = at
            .checked_add(from.len())
            .is_some_and(|end| end <= self.bytes);
        assert!(
            fits,
            "write of {} bytes at {at} exceeds {} bytes of staging memory",
            from.len(),
            self.bytes
        );

        match &self.inner {
            Inner::Mapped(mapped) => mapped.write(at, from),
            Inner::Sim(staged) => staged.write(at, from),
        }
    }
}

/// Reads the staging memory that an earlier process left at `path`. The directory is shared by all
/// users, so this also returns `NotFound` if the file has another owner, is not a regular file, or
/// exceeds `bytes_max`.
pub async fn read(path: &Path, bytes_max: u64) -> io::Result<Vec<u8>> {
    let engine = context::with(|context| context.engine.clone());
    match engine {
        EngineHandle::Glommio(_) | EngineHandle::Native(_) => mapped::read(path, bytes_max).await,
        EngineHandle::Sim(_) => sim::read(path),
    }
}

/// Unlinks the staging file. The memory is freed once no process has it mapped.
pub async fn remove(path: &Path) -> io::Result<()> {
    let engine = context::with(|context| context.engine.clone());
    match engine {
        EngineHandle::Glommio(_) | EngineHandle::Native(_) => crate::dir::remove_file(path).await,
        EngineHandle::Sim(_) => sim::remove(path),
    }
}
