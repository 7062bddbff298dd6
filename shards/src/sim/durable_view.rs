//! Lets a test check which bytes on the simulated disk would survive a power loss right now, for
//! example that a record is durable by the time it is acknowledged.

use std::sync::Arc;

use super::machine::MachineId;
use super::world::Shared;

/// A view of the data that would survive any power loss; see `Simulation::durable_view`. It covers
/// durable bytes that no unsynced change touches, in files whose entire path is durable. It reads
/// only the disk, not any process's state.
#[derive(Clone)]
pub struct DurableView {
    shared: Arc<Shared>,
    machine: MachineId,
}

impl DurableView {
    pub(crate) fn new(shared: Arc<Shared>, machine: MachineId) -> DurableView {
        DurableView { shared, machine }
    }

    /// Returns whether `visit` accepts any contiguous range of durable bytes in a file. Holes and
    /// zero blocks end a range.
    pub fn any_run(&self, visit: impl FnMut(&[u8]) -> bool) -> bool {
        self.shared
            .world(|world| world.machine(self.machine).disk.any_durable_extent(visit))
    }
}

impl std::fmt::Debug for DurableView {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("DurableView").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use crate::sim::Simulation;
    use crate::{DmaBuf, File, IoClass, OpenOptions, ShardId, dir};

    #[test]
    fn bytes_are_durable_after_file_and_directory_sync_until_overwritten() {
        let mut sim = Simulation::new(1);
        let disk = sim.durable_view();
        let requested = disk.clone();
        let process = sim.boot(1, move |_: ShardId| {
            let disk = requested.clone();
            async move {
                let holds = || disk.any_run(|run| run.starts_with(b"sure"));
                let options = OpenOptions {
                    create_new: true,
                    write: true,
                };
                dir::create_all(Path::new("/d")).await.unwrap();
                let file = File::open(Path::new("/d/f"), options).await.unwrap();
                let block = |text: &'static [u8]| {
                    let mut buf = DmaBuf::zeroed(4096);
                    buf[..text.len()].copy_from_slice(text);
                    buf.freeze()
                };
                let (first, second) = (block(b"sure"), block(b"else"));
                file.write(IoClass::Wal, 0, &first).await.unwrap();
                file.sync(IoClass::Wal).await.unwrap();
                assert!(!holds(), "the file's directory entry is not durable");
                dir::sync(Path::new("/d")).await.unwrap();
                assert!(!holds(), "the parent's directory entry is not durable");
                dir::sync(Path::new("/")).await.unwrap();
                assert!(holds());
                file.write(IoClass::Wal, 0, &second).await.unwrap();
                assert!(!holds(), "an unsynced overwrite may or may not survive");
                file.sync(IoClass::Wal).await.unwrap();
                assert!(!holds());
            }
        });
        sim.run_until_ended(process);
    }
}
