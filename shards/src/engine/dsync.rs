//! Decides whether a file's device completes a DSYNC write without a cache flush.
//!
//! On any other device, the kernel follows a DSYNC write with a flush, in a worker on the CPU of
//! the disk's interrupt. That worker can wait for milliseconds behind a thread that busy-polls
//! there, so a write and an fdatasync are the better choice. Before Linux 6.7, a DSYNC write also
//! does not persist the new length of an ext4 file, so it may only overwrite.

use std::fs;
use std::io;
use std::os::fd::BorrowedFd;
use std::path::Path;

use rustix::fs::Dev;

use super::fs_ops::{is_ext4_or_xfs, run_blocking};

/// Returns whether a DSYNC overwrite of the file is a single operation of its device. Only ext4 and
/// XFS qualify. FUSE, for example, leaves the flag to its server.
pub(super) async fn is_single_operation(file: BorrowedFd<'_>) -> io::Result<bool> {
    let file = file.try_clone_to_owned()?;
    run_blocking(move || {
        let device = rustix::fs::fstat(&file)?.st_dev;
        Ok(is_ext4_or_xfs(&file)? && needs_no_flush(Path::new("/sys"), device))
    })
    .await
}

/// Returns whether the sysfs at `sysfs` says that `device` has no volatile write cache, or can
/// write through its cache with FUA (force unit access).
fn needs_no_flush(sysfs: &Path, device: Dev) -> bool {
    let major = rustix::fs::major(device);
    let minor = rustix::fs::minor(device);
    let mut disk = sysfs.join(format!("dev/block/{major}:{minor}"));

    // A partition's directory is inside that of its disk, which has the queue.
    if disk.join("partition").exists() {
        disk.push("..");
    }

    let has = |name: &str, value: &str| {
        fs::read_to_string(disk.join("queue").join(name)).is_ok_and(|text| text.trim() == value)
    };
    has("write_cache", "write through") || has("fua", "1")
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn only_a_volatile_cache_without_fua_needs_a_flush() {
        let sysfs = tempfile::tempdir().unwrap();
        let sysfs = sysfs.path();
        let disk = sysfs.join("devices/nvme0n1");
        for directory in ["dev/block", "devices/nvme0n1/queue", "devices/nvme0n1/p1"] {
            fs::create_dir_all(sysfs.join(directory)).unwrap();
        }
        fs::write(disk.join("p1/partition"), "1\n").unwrap();
        symlink(&disk, sysfs.join("dev/block/259:0")).unwrap();
        symlink(disk.join("p1"), sysfs.join("dev/block/259:1")).unwrap();

        for (write_cache, fua, expected) in [
            ("write back\n", "0\n", false),
            ("write back\n", "1\n", true),
            ("write through\n", "0\n", true),
        ] {
            fs::write(disk.join("queue/write_cache"), write_cache).unwrap();
            fs::write(disk.join("queue/fua"), fua).unwrap();
            let of_minor = |minor| needs_no_flush(sysfs, rustix::fs::makedev(259, minor));
            assert_eq!(of_minor(0), expected, "the disk");
            assert_eq!(of_minor(1), expected, "its partition");
            assert!(!of_minor(2), "a device that sysfs does not list");
        }
    }
}
