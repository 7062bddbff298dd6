//! Checks of the kernel and the data directories that run before any executor starts.
//!
//! [`check_io_uring`] creates a throwaway io_uring and [`check_direct_io`] opens a throwaway file.
//! Each turns a failure into a [`BootError`] that names the cause, so that startup can explain it
//! or fall back to another engine.

use std::fs;
use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;

use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;
use rustix::io_uring::{io_uring_params, io_uring_setup};

use super::memlock;
use crate::boot::{BootError, Engine, Release};

/// The temporary name of a probe file on file systems without O_TMPFILE.
const PROBE_NAME: &str = ".probe";

/// The minimum kernel version that glommio supports.
const KERNEL_MIN: Release = Release::new(5, 8);

/// The queue size of the ring that is created only to test io_uring.
const PROBE_RING_ENTRIES: u32 = 8;

/// Checks that this process can create the io_uring instances of `engine` for `shards` shards.
/// Raises the locked memory limit if necessary, unless the shards are embedded in another program.
pub(crate) fn check_io_uring(
    engine: Engine,
    shards: usize,
    is_embedded: bool,
) -> Result<(), BootError> {
    let needed_bytes = memlock::needed_bytes(engine, shards);
    if is_embedded {
        memlock::check(needed_bytes)?;
    } else {
        memlock::ensure(needed_bytes)?;
    }

    let mut params = io_uring_params::default();
    // SAFETY: `params` is valid and all zeros, so it passes no pointers or descriptors to the
    // kernel, which only fills it in. No memory is mapped.
    let ring = unsafe { io_uring_setup(PROBE_RING_ENTRIES, &mut params) };
    match ring {
        Ok(ring) => drop::<OwnedFd>(ring),
        Err(errno) => return Err(startup_error(errno)),
    }

    check_kernel_release(&release())
}

/// Determines why `io_uring_setup` failed with `errno`.
fn startup_error(errno: Errno) -> BootError {
    // A permission error comes from this sysctl if the sysctl is set, and otherwise from a seccomp
    // filter.
    let disabled = fs::read_to_string("/proc/sys/kernel/io_uring_disabled").unwrap_or_default();
    match (errno, disabled.trim()) {
        (Errno::PERM | Errno::ACCESS, "" | "0") => BootError::IoUringForbidden,
        (Errno::PERM | Errno::ACCESS, value) => BootError::IoUringDisabled {
            value: value.to_owned(),
        },
        // Some seccomp filters return ENOSYS, as if the kernel lacked io_uring.
        (Errno::NOSYS, _) if is_filtered() => BootError::IoUringForbidden,
        (Errno::NOSYS, _) => BootError::NoIoUring,
        (Errno::NOMEM, _) => BootError::LockedMemoryUsedUp,
        _ => BootError::IoUringFails(errno.into()),
    }
}

/// Returns whether this thread runs under a seccomp filter (`Seccomp: 2` in its status).
fn is_filtered() -> bool {
    let status = fs::read_to_string("/proc/thread-self/status").unwrap_or_default();
    let mode = status
        .lines()
        .find_map(|line| line.strip_prefix("Seccomp:"));
    mode.is_some_and(|mode| mode.trim() == "2")
}

/// Returns the kernel release as printed by `uname -r`, or an empty string if it cannot be read.
pub(crate) fn release() -> String {
    let release = fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    release.trim().to_owned()
}

/// Parses the major and minor version of a kernel release.
pub(super) fn version(release: &str) -> Option<Release> {
    let mut numbers = release
        .split(|c: char| !c.is_ascii_digit())
        .map_while(|number| number.parse::<u32>().ok());
    let major = numbers.next()?;
    let minor = numbers.next()?;
    Some(Release { major, minor })
}

/// Returns an error for a kernel that is too old, on which glommio would terminate the process. An
/// unparsable release is accepted.
fn check_kernel_release(release: &str) -> Result<(), BootError> {
    match version(release) {
        Some(version) if version < KERNEL_MIN => Err(BootError::KernelTooOld {
            release: release.to_owned(),
        }),
        _ => Ok(()),
    }
}

/// Checks that files in `dir` can be opened for direct I/O. Leaves no files behind.
pub(crate) fn check_direct_io(dir: &Path) -> Result<(), BootError> {
    let supports_direct_io = match try_open_unnamed(dir) {
        Ok(()) => Ok(true),
        Err(Errno::INVAL) => Ok(false),
        // The file system lacks O_TMPFILE (FUSE, NFS), so use a named file.
        Err(Errno::OPNOTSUPP | Errno::ISDIR) => named_direct_io(dir),
        Err(errno) => Err(errno.into()),
    };

    let dir = dir.to_owned();
    match supports_direct_io {
        Ok(true) => Ok(()),
        Ok(false) => Err(BootError::NoDirectIo { dir }),
        Err(source) => Err(BootError::Directory { dir, source }),
    }
}

/// Returns whether `dir` supports direct I/O, using only an unnamed file. Fails with `Unsupported`
/// without O_TMPFILE.
pub(crate) fn unnamed_direct_io(dir: &Path) -> io::Result<bool> {
    match try_open_unnamed(dir) {
        Ok(()) => Ok(true),
        Err(Errno::INVAL) => Ok(false),
        Err(Errno::OPNOTSUPP | Errno::ISDIR) => Err(io::ErrorKind::Unsupported.into()),
        Err(errno) => Err(errno.into()),
    }
}

/// Opens an unnamed file in `dir` for direct I/O, and closes it again.
fn try_open_unnamed(dir: &Path) -> rustix::io::Result<()> {
    let flags = OFlags::RDWR | OFlags::CLOEXEC | OFlags::DIRECT | OFlags::TMPFILE;
    rustix::fs::open(dir, flags, Mode::RUSR | Mode::WUSR).map(drop)
}

/// Returns whether `dir` supports direct I/O, using a named file that is removed again.
fn named_direct_io(dir: &Path) -> io::Result<bool> {
    let path = dir.join(format!("{PROBE_NAME}-{}", std::process::id()));
    let plain = fs::OpenOptions::new()
        .write(true)
        .create_new(true)
        .open(&path)?;
    drop(plain);

    let flags = OFlags::RDWR | OFlags::CLOEXEC | OFlags::DIRECT;
    let direct = rustix::fs::open(&path, flags, Mode::empty());
    fs::remove_file(&path)?;
    match direct {
        Ok(_) => Ok(true),
        Err(Errno::INVAL) => Ok(false),
        Err(errno) => Err(errno.into()),
    }
}

/// Creates an unnamed file for direct I/O on the file system of `dir`.
pub(crate) fn unnamed_file(dir: &Path) -> io::Result<OwnedFd> {
    let flags = OFlags::RDWR | OFlags::CLOEXEC | OFlags::DIRECT;
    let mode = Mode::RUSR | Mode::WUSR;
    match rustix::fs::open(dir, flags | OFlags::TMPFILE, mode) {
        // The file system lacks O_TMPFILE, so create a named file and unlink it.
        Err(Errno::OPNOTSUPP | Errno::ISDIR) => {
            let path = dir.join(format!("{PROBE_NAME}-{}", std::process::id()));
            let file = rustix::fs::open(&path, flags | OFlags::CREATE | OFlags::EXCL, mode)?;
            fs::remove_file(&path)?;
            Ok(file)
        }
        opened => Ok(opened?),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejects_old_kernels_and_accepts_new_ones() {
        let message = check_kernel_release("5.4.0-42-generic")
            .unwrap_err()
            .to_string();
        assert!(message.contains("5.4.0-42-generic"), "{message}");
        assert!(check_kernel_release("4.19.1").is_err());
        for release in ["5.8.0", "5.10.0-rc1+", "6.1", "10.0.0", "", "weird"] {
            assert!(check_kernel_release(release).is_ok(), "{release}");
        }
    }
}
