//! A loop device with a kernel file system. The device turns each cache flush into an fsync of its
//! image file.

use std::fmt;
use std::fs;
use std::io;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use rustix::mount::{UnmountFlags, mount_bind, unmount};

use crate::failure::{Failure, fail};
use crate::volume::FileSystem;

/// The kind of write cache that the device reports. The broker chooses between DSYNC writes and
/// fdatasync by it (see docs/internals/storage.md).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WriteCache {
    /// A volatile cache with FUA (force unit access). Loop devices have no FUA, so only sysfs says
    /// so, and the kernel follows each DSYNC write with a flush.
    Fua,
    /// No volatile cache. The kernel sends no flushes, and a write is durable when it completes.
    WriteThrough,
    /// A volatile cache without FUA.
    WriteBack,
}

impl WriteCache {
    /// Returns the cache for a round, counted from 1. Any three consecutive rounds have all kinds.
    pub(crate) fn of_round(round: u64) -> Self {
        match round % 3 {
            1 => Self::Fua,
            2 => Self::WriteThrough,
            _ => Self::WriteBack,
        }
    }

    /// Returns whether the broker is expected to commit with DSYNC writes.
    pub(crate) fn suits_dsync(self) -> bool {
        self != Self::WriteBack
    }
}

impl fmt::Display for WriteCache {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Fua => "write-back with FUA",
            Self::WriteThrough => "write-through",
            Self::WriteBack => "write-back",
        })
    }
}

/// An attached loop device. It is unmounted and detached on drop.
pub(crate) struct LoopDevice {
    /// The device's name, such as `loop0`.
    name: String,
    /// The mount points to unmount on drop.
    mounted: Vec<PathBuf>,
}

impl LoopDevice {
    /// Attaches a free device to `image`, with direct I/O so that no page cache holds its writes.
    pub(crate) fn attach(image: &Path) -> Result<Self, Failure> {
        let options = ["--find", "--show", "--direct-io=on", "--sector-size=512"];
        let path = run(Command::new("losetup").args(options).arg(image))?;
        Ok(Self {
            name: path.trim().trim_start_matches("/dev/").to_owned(),
            mounted: Vec::new(),
        })
    }

    /// Makes sysfs report `cache`. For FUA, the file `scratch` is created and mounted over the
    /// device's read-only attribute.
    pub(crate) fn set_write_cache(
        &mut self,
        cache: WriteCache,
        scratch: &Path,
    ) -> Result<(), Failure> {
        let mode = match cache {
            WriteCache::WriteThrough => "write through",
            WriteCache::Fua | WriteCache::WriteBack => "write back",
        };
        let attribute = self.queue_attribute("write_cache");
        if let Err(error) = fs::write(&attribute, mode) {
            return fail(format!("cannot write {}: {error}", attribute.display()));
        }

        if cache == WriteCache::Fua {
            let attribute = self.queue_attribute("fua");
            fs::write(scratch, "1\n")?;
            mount_bind(scratch, &attribute).map_err(io::Error::from)?;
            self.mounted.push(attribute);
        }
        Ok(())
    }

    /// Creates an empty file system on the device, whose image must be all zeros.
    pub(crate) fn format(&self, file_system: FileSystem) -> Result<(), Failure> {
        let (program, options): (_, &[&str]) = match file_system {
            // Without `orphan_file`, each unlink of an open file rewrites the superblock. It has
            // two sectors and one checksum, and ext4 cannot be mounted if a power cut tears it.
            FileSystem::Ext4 => (
                "mkfs.ext4",
                &[
                    "-Ohas_journal,orphan_file",
                    "-Enodiscard,assume_storage_prezeroed=1",
                ],
            ),
            FileSystem::Xfs => ("mkfs.xfs", &["-K"]),
            FileSystem::Model => unreachable!("the model has no loop device"),
        };
        run(Command::new(program).args(options).arg(self.path()))?;
        Ok(())
    }

    /// Mounts the device's file system, which replays its journal.
    pub(crate) fn mount(&mut self, file_system: FileSystem, at: &Path) -> Result<(), Failure> {
        let options: &[&str] = match file_system {
            FileSystem::Ext4 => &["-t", "ext4"],
            // The killed broker's I/O may still hold the previous mount, which has the same UUID.
            FileSystem::Xfs => &["-t", "xfs", "-o", "nouuid"],
            FileSystem::Model => unreachable!("the model has no loop device"),
        };
        run(Command::new("mount").args(options).arg(self.path()).arg(at))?;
        self.mounted.push(at.to_owned());
        Ok(())
    }

    fn path(&self) -> String {
        format!("/dev/{}", self.name)
    }

    fn queue_attribute(&self, attribute: &str) -> PathBuf {
        PathBuf::from(format!("/sys/block/{}/queue/{attribute}", self.name))
    }
}

impl Drop for LoopDevice {
    fn drop(&mut self) {
        for mountpoint in &self.mounted {
            if let Err(error) = unmount(mountpoint, UnmountFlags::DETACH) {
                eprintln!("cannot unmount {}: {error}", mountpoint.display());
            }
        }

        // The setting outlives the attachment, and would cost the device's next user its flushes.
        if let Err(error) = fs::write(self.queue_attribute("write_cache"), "write back") {
            eprintln!("cannot reset the write cache of {}: {error}", self.name);
        }

        // If the device is still in use, the kernel detaches it when its last user is gone.
        if let Err(failure) = run(Command::new("losetup").arg("--detach").arg(self.path())) {
            eprintln!("{failure}");
        }
    }
}

/// Runs a command and returns its standard output.
fn run(command: &mut Command) -> Result<String, Failure> {
    // A process group of its own keeps Ctrl-C from ending the command before its effect is known.
    let output = match command.process_group(0).output() {
        Ok(output) => output,
        Err(error) => return fail(format!("cannot run {command:?}: {error}")),
    };
    if !output.status.success() {
        let message = String::from_utf8_lossy(&output.stderr);
        return fail(format!("{command:?} failed: {}", message.trim()));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}
