//! Simulates *staging memory*: a memory-mapped file whose contents survive a process kill.
//!
//! A power loss (a *cut*) destroys it, unless its directory is on the disk; then each page keeps
//! either its current or its previous contents. Writes take no time and never fail.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use super::Shard;
use crate::sim::rng::Rng;
use crate::sim::trace::TraceKind;

const PAGE_BYTES: usize = 4096;

/// The contents of a staging memory region.
pub(crate) struct Memory {
    bytes: Vec<u8>,
    /// For disk-backed memory, the contents of each page before its last write.
    before: Option<Vec<u8>>,
}

impl Memory {
    fn write(&mut self, at: usize, from: &[u8]) {
        let end = at + from.len();
        if let Some(before) = &mut self.before {
            // Save the pages that the write touches.
            let pages_start = at / PAGE_BYTES * PAGE_BYTES;
            let pages_end = end.next_multiple_of(PAGE_BYTES).min(self.bytes.len());
            before[pages_start..pages_end].copy_from_slice(&self.bytes[pages_start..pages_end]);
        }
        self.bytes[at..end].copy_from_slice(from);
    }

    /// Applies a power loss. Returns whether the memory still exists.
    pub(crate) fn survives_cut(&mut self, rng: &mut Rng) -> bool {
        let Some(before) = &self.before else {
            return false;
        };
        let pages = self.bytes.chunks_mut(PAGE_BYTES);
        for (page, before) in pages.zip(before.chunks(PAGE_BYTES)) {
            if rng.coin() {
                page.copy_from_slice(before);
            }
        }
        true
    }
}

/// A process's handle to a staging memory region.
pub(crate) struct Staged {
    shard: Shard,
    path: PathBuf,
}

impl Staged {
    pub(crate) fn write(&self, at: usize, from: &[u8]) {
        self.shard.shared.world(|world| {
            let now = world.now();
            world.trace.step(TraceKind::StagingWrite, now, at as u64);
            // Once the staging file is unlinked, the process may still write to it, but no other
            // process can see the data.
            if let Some(memory) = world
                .machine(self.shard.machine)
                .staging
                .get_mut(&self.path)
            {
                memory.write(at, from);
            }
        });
    }
}

/// Runs `act` on the staging memory regions of the current machine.
fn with_regions<R>(act: impl FnOnce(&mut BTreeMap<PathBuf, Memory>) -> R) -> R {
    Shard::current().on_machine(|machine| act(&mut machine.staging))
}

pub(crate) fn create(path: &Path, bytes: usize) -> io::Result<Staged> {
    let shard = Shard::current();
    shard.on_machine(|machine| {
        if machine.staging.contains_key(path) {
            return Err(io::ErrorKind::AlreadyExists);
        }

        // A directory that is not on the simulated disk stands for a tmpfs.
        let on_disk = path.parent().is_some_and(|dir| machine.disk.has(dir));
        let memory = Memory {
            bytes: vec![0; bytes],
            before: on_disk.then(|| vec![0; bytes]),
        };
        machine.staging.insert(path.to_owned(), memory);
        Ok(())
    })?;

    let path = path.to_owned();
    Ok(Staged { shard, path })
}

pub(crate) fn read(path: &Path) -> io::Result<Vec<u8>> {
    let read = with_regions(|staging| staging.get(path).map(|memory| memory.bytes.clone()));
    read.ok_or_else(|| io::ErrorKind::NotFound.into())
}

pub(crate) fn remove(path: &Path) -> io::Result<()> {
    let removed = with_regions(|staging| staging.remove(path));
    removed
        .map(drop)
        .ok_or_else(|| io::ErrorKind::NotFound.into())
}
