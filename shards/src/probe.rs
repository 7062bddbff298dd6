//! Checks whether this host can run the broker: whether an I/O engine would start, and whether a
//! directory supports direct I/O and has enough space. The checks need no running shard and leave
//! no files behind.

use std::io;
use std::path::Path;

use crate::boot::{BootError, Engine, RunConfig};
use crate::engine::native::boot::probe_ring;
use crate::engine::{glommio, mapped, memlock, probe};

/// The size and free space of a file system.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Space {
    /// The total size in bytes.
    pub total_bytes: u64,
    /// The bytes available to this process.
    pub free_bytes: u64,
}

/// Checks that `engine` would start on this host with `cfg`.
pub fn probe_engine(engine: Engine, cfg: &RunConfig) -> Result<(), BootError> {
    match engine {
        Engine::Glommio => glommio::boot::check_host(cfg),
        Engine::Uring => probe::check_io_uring(engine, cfg.cpus.len(), cfg.is_embedded)
            .and_then(|()| probe_ring()),
        Engine::Epoll => Ok(()),
        Engine::Sim => Err(BootError::SimEngine),
    }
}

/// Returns whether `dir` supports direct I/O, using an unnamed file. Fails with `Unsupported` if
/// the file system has no unnamed files.
pub fn probe_direct_io(dir: &Path) -> io::Result<bool> {
    probe::unnamed_direct_io(dir)
}

/// Checks that `dir` could hold `bytes` of staging memory (memory that survives a process kill).
/// Leaves no files behind.
///
/// # Errors
/// As [`crate::StagingMemory::create`].
pub fn probe_staging(dir: &Path, bytes: u64) -> io::Result<()> {
    mapped::probe(dir)?;
    // Compare with the total size, not the free space, because staging files left by a killed
    // process may still occupy part of it. An unlimited file system reports a size of 0.
    let total = space_of(dir)?.total_bytes;
    if total > 0 && total < bytes {
        let message = format!(
            "its file system is smaller than {} MiB",
            bytes.div_ceil(1 << 20)
        );
        return Err(io::Error::new(io::ErrorKind::StorageFull, message));
    }
    Ok(())
}

/// Returns the size and free space of the file system that holds `path`.
pub fn space_of(path: &Path) -> io::Result<Space> {
    let stat = rustix::fs::statvfs(path)?;
    Ok(Space {
        total_bytes: stat.f_frsize.saturating_mul(stat.f_blocks),
        free_bytes: stat.f_frsize.saturating_mul(stat.f_bavail),
    })
}

/// Returns the RLIMIT_MEMLOCK that `engine` requires for `shards` shards, in bytes.
pub fn locked_bytes_needed(engine: Engine, shards: usize) -> u64 {
    memlock::needed_bytes(engine, shards)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn probes_leave_no_files() {
        let dir = tempfile::tempdir_in(env!("CARGO_MANIFEST_DIR")).unwrap();
        // Either result is fine. FUSE and NFS return `Unsupported`.
        match probe_direct_io(dir.path()) {
            Ok(_) => {}
            Err(error) => assert_eq!(error.kind(), io::ErrorKind::Unsupported),
        }
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
        let space = space_of(dir.path()).unwrap();
        assert!(space.free_bytes <= space.total_bytes && space.total_bytes > 0);
        assert!(space_of(&dir.path().join("missing")).is_err());
        assert!(matches!(
            probe_engine(Engine::Sim, &RunConfig::new(vec![0])),
            Err(BootError::SimEngine)
        ));
    }
}
