//! The file system that holds the broker's data during power cuts: the simulated disk itself, or
//! ext4 or XFS on a loop device whose image is a file of the simulated disk.
//!
//! ```text
//! broker -> ext4 or XFS -> loop device -> image file -> FUSE -> simulated disk
//! broker ---------------------------------------------> FUSE -> simulated disk
//! ```

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};

use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use signal_hook::iterator::Signals;

use crate::broker::{Broker, kill_running};
use crate::disk::{Disk, InjectedBug, Mount, PowerCutStats};
use crate::failure::Failure;
use crate::loop_device::{LoopDevice, WriteCache};
use crate::rng::Rng;

const IMAGE_NAME: &str = "image";
/// Size of the image. Only the parts that have been written take memory.
const IMAGE_BYTES: usize = 4 << 30;

/// The file system on which the broker runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum FileSystem {
    /// The simulated disk itself, which gives only the guarantees of POSIX.
    Model,
    /// The kernel's ext4 with a journal, on a loop device.
    Ext4,
    /// The kernel's XFS, on a loop device.
    Xfs,
}

/// The mounts of a volume that has power.
///
/// The fields are dropped in order. The FUSE connection ends first, so that unmounting the file
/// system above it cannot wait for this process.
struct Mounts {
    _disk: Mount,
    _device: Option<LoopDevice>,
}

/// A file system that can lose power. It is unmounted on drop, and when a signal ends the process.
pub(crate) struct Volume {
    file_system: FileSystem,
    mountpoint: PathBuf,
    disk: Arc<Mutex<Disk>>,
    mounts: Arc<Mutex<Option<Mounts>>>,
}

impl Volume {
    /// Returns a volume that is not mounted until [`Self::format`] is called.
    pub(crate) fn new(file_system: FileSystem, mountpoint: &Path) -> Result<Self, Failure> {
        let mounts = Arc::new(Mutex::new(None));

        let mut signals = Signals::new([SIGHUP, SIGINT, SIGTERM])?;
        let interrupted_mounts = Arc::clone(&mounts);
        std::thread::spawn(move || {
            if let Some(signal) = signals.forever().next() {
                // Keep both locks until the exit, so that the main thread neither starts a broker
                // nor mounts again.
                let _running = kill_running();
                let mut mounts = lock(&interrupted_mounts);
                *mounts = None;
                std::process::exit(128 + signal);
            }
        });

        Ok(Self {
            file_system,
            mountpoint: mountpoint.to_owned(),
            disk: Arc::new(Mutex::new(Disk::new())),
            mounts,
        })
    }

    /// Replaces the disk with an empty one, and mounts a new file system on it.
    pub(crate) fn format(&mut self, cache: WriteCache) -> Result<(), Failure> {
        self.unmount();

        let mut disk = Disk::new();
        if self.file_system != FileSystem::Model {
            disk.create_image(IMAGE_NAME, IMAGE_BYTES);
        }
        self.disk = Arc::new(Mutex::new(disk));

        self.mount(cache, LoopDevice::format)
    }

    /// Makes the disk skip the syncs of `bug` from now on.
    pub(crate) fn inject(&self, bug: InjectedBug) {
        lock(&self.disk).injected_bug = Some(bug);
    }

    /// Cuts the power of the disk and of the broker at the same instant, and mounts what has
    /// survived. A kernel file system then replays its journal.
    pub(crate) fn cut(
        &self,
        rng: &mut Rng,
        mut broker: Broker,
        next_cache: WriteCache,
    ) -> Result<PowerCutStats, Failure> {
        // No I/O completes while the disk is locked, and all I/O fails after the cut. The broker is
        // killed in between, so it sees neither an error nor a success that the cut takes back.
        let mut disk = lock(&self.disk);
        let killed = broker.send_kill();
        let stats = disk.cut(rng);
        drop(disk);
        drop(broker);
        killed?;

        self.unmount();
        self.mount(next_cache, |_, _| Ok(()))?;
        Ok(stats)
    }

    /// Mounts the volume. If it has a loop device, `prepare` runs on that device first.
    fn mount(
        &self,
        cache: WriteCache,
        prepare: fn(&LoopDevice, FileSystem) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let mut mounts = lock(&self.mounts);
        if self.file_system == FileSystem::Model {
            *mounts = Some(Mounts {
                _disk: Mount::new(&self.disk, &self.mountpoint)?,
                _device: None,
            });
            return Ok(());
        }

        let disk_directory = self.mountpoint.with_file_name("disk");
        fs::create_dir_all(&disk_directory)?;
        lock(&self.disk).is_write_through = cache == WriteCache::WriteThrough;
        let disk = Mount::new(&self.disk, &disk_directory)?;

        let mut device = LoopDevice::attach(&disk_directory.join(IMAGE_NAME))?;
        device.set_write_cache(cache, &self.mountpoint.with_file_name("fua"))?;
        prepare(&device, self.file_system)?;
        device.mount(self.file_system, &self.mountpoint)?;

        *mounts = Some(Mounts {
            _disk: disk,
            _device: Some(device),
        });
        Ok(())
    }

    fn unmount(&self) {
        *lock(&self.mounts) = None;
    }
}

impl Drop for Volume {
    fn drop(&mut self) {
        self.unmount();
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("the lock is not poisoned")
}
