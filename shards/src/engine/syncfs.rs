//! Syncs many files with one syncfs(2), where that is as safe as an fsync of each and does not take
//! long.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

use rustix::io::Errno;

use super::fs_ops::{is_ext4_or_xfs, run_blocking};
use super::probe;
use crate::boot::Release;

/// The first Linux version in which syncfs reports a failed journal commit.
const KERNEL_MIN: Release = Release::new(5, 17);

/// The most dirty page cache with which syncfs is used, because it also waits for other processes'
/// data.
const DIRTY_KIB_MAX: u64 = 64 << 10;

/// Makes `files` durable with one sync of their whole file system. Returns `false` without syncing
/// if that is forbidden, unsafe or slow. See [`crate::dir::try_sync_file_system`].
pub(crate) async fn try_sync(files: &[PathBuf]) -> io::Result<bool> {
    let files = files.to_vec();
    run_blocking(move || {
        let meminfo = fs::read_to_string("/proc/meminfo").unwrap_or_default();
        if !reports_errors(&probe::release()) || !has_little_dirty_data(&meminfo) {
            return Ok(false);
        }
        let Some(first) = files.first() else {
            return Ok(false);
        };

        // All files must be on the same file system, and its type must be supported. Some other
        // file systems, such as FUSE, ignore syncfs.
        let first = fs::File::open(first)?;
        if !is_ext4_or_xfs(&first)? {
            return Ok(false);
        }
        let device = first.metadata()?.dev();
        for path in &files {
            if fs::metadata(path)?.dev() != device {
                return Ok(false);
            }
        }

        match rustix::fs::syncfs(&first) {
            // A seccomp profile has denied the call, so it has consumed no write error.
            Err(Errno::PERM | Errno::NOSYS) => return Ok(false),
            synced => synced?,
        }
        // Without a journal, ext4 writes some metadata after the device flush that syncfs issues.
        first.sync_all()?;
        Ok(true)
    })
    .await
}

/// Returns whether syncfs reports a failed journal commit on this kernel release.
fn reports_errors(release: &str) -> bool {
    probe::version(release).is_some_and(|version| version >= KERNEL_MIN)
}

/// Returns whether dirty pages and pages under writeback, as listed in `/proc/meminfo`, total at
/// most [`DIRTY_KIB_MAX`].
fn has_little_dirty_data(meminfo: &str) -> bool {
    let kib = |name: &str| {
        let rest = meminfo.lines().find_map(|line| line.strip_prefix(name))?;
        rest.split_whitespace().next()?.parse::<u64>().ok()
    };
    let Some(dirty) = kib("Dirty:") else {
        return false;
    };
    let Some(writeback) = kib("Writeback:") else {
        return false;
    };
    dirty.saturating_add(writeback) <= DIRTY_KIB_MAX
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requires_kernel_that_reports_errors() {
        for release in ["5.17.0", "5.19-rc1", "6.8.0-41-generic"] {
            assert!(reports_errors(release), "{release}");
        }
        for release in ["5.14.0-427.el9.x86_64", "5.4.0", "4.19.0", "6", ""] {
            assert!(!reports_errors(release), "{release}");
        }
    }

    #[test]
    fn requires_little_dirty_data() {
        let meminfo = |dirty: u64, writeback: u64| {
            format!("Dirty:   {dirty} kB\nWriteback:   {writeback} kB\nWritebackTmp: 0 kB\n")
        };
        assert!(has_little_dirty_data(&meminfo(DIRTY_KIB_MAX, 0)));
        assert!(!has_little_dirty_data(&meminfo(DIRTY_KIB_MAX, 1)));
        assert!(!has_little_dirty_data(""));
    }
}
