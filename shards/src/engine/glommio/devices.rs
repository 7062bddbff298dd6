//! Prepares glommio for the block devices that hold a shard's files. To *prepare* a device is to
//! open the executor's first file on it in a controlled way, in [`Devices::prepare`].
//!
//! When an executor opens its first file on a device, glommio does two things that need care:
//!
//! - It reads the device's limits from sysfs, and panics if they are missing or no descriptor is
//!   free. So the devices of the data directories are prepared at startup, after a check of sysfs.
//! - It tries a polled read (`IORING_SETUP_IOPOLL`). If that succeeds, it busy-polls during every
//!   later read and write, even on a shard that should sleep when idle. Some kernels accept polled
//!   I/O for any device. So the first file is opened write-only, which makes that read fail.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use glommio::io::OpenOptions;
use rustix::fs::Dev;

use super::parker::{Parker, StayAwake};
use super::to_io_error;

/// How glommio learns that a read or a write has completed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Completions {
    /// The kernel reports completions, so the shard may sleep.
    Reported,
    /// glommio may have to poll the device, so the shard must stay awake.
    MaybePolled,
}

impl Completions {
    /// Returns the guard to hold during an operation, if one is needed.
    pub(super) fn stay_awake_if_polled(self, parker: &Parker) -> Option<StayAwake<'_>> {
        (self == Completions::MaybePolled).then(|| parker.stay_awake())
    }
}

/// The devices on which a shard has opened files.
#[derive(Default)]
pub(super) struct Devices {
    known: RefCell<BTreeMap<Dev, Completions>>,
}

impl Devices {
    /// Prepares `device`, unless it is known already. `file` is the path of any file on it.
    pub(super) async fn prepare(
        &self,
        device: Dev,
        file: &Path,
        parker: &Parker,
    ) -> io::Result<Completions> {
        if let Some(completions) = self.known.borrow().get(&device) {
            return Ok(*completions);
        }
        check_sysfs(Path::new("/sys"), device)?;

        // Open the first file for writing only. glommio's polled read then fails, and it uses
        // interrupts for this device from now on. On a read-only file system, glommio decides.
        let _awake = parker.stay_awake();
        let opened = OpenOptions::new().write(true).dma_open(file).await;
        let completions = match opened.map_err(to_io_error) {
            Ok(probed) => {
                probed.close().await.map_err(to_io_error)?;
                Completions::Reported
            }
            Err(error) if is_read_only(&error) => Completions::MaybePolled,
            Err(error) => return Err(error),
        };

        // Keep the existing entry if another task has prepared the device meanwhile.
        Ok(*self.known.borrow_mut().entry(device).or_insert(completions))
    }
}

/// Returns whether `error` means that a file may not be written.
fn is_read_only(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::ReadOnlyFilesystem | io::ErrorKind::PermissionDenied
    )
}

/// Checks that glommio can read the limits of `device` from the sysfs at `sysfs`.
///
/// glommio assumes that the device with minor number 0 is the whole disk. With the dynamic numbers
/// of major 259, that device can be a partition of another disk, and a partition has no limits.
pub(super) fn check_sysfs(sysfs: &Path, device: Dev) -> io::Result<()> {
    let disk = sysfs.join(format!("dev/block/{}:0", rustix::fs::major(device)));
    // glommio uses defaults for a device that sysfs does not list.
    if !disk.try_exists()? {
        return Ok(());
    }

    for needed in ["queue/rotational", "queue/write_cache", "slaves"] {
        let path = disk.join(needed);
        if !path.try_exists()? {
            let message = format!("glommio needs {}, which is missing", path.display());
            return Err(io::Error::other(message));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn rejects_a_major_number_whose_first_device_is_a_partition() {
        let sysfs = tempfile::tempdir().unwrap();
        let device = rustix::fs::makedev(259, 3);
        assert!(check_sysfs(sysfs.path(), device).is_ok(), "not listed");

        let first = sysfs.path().join("dev/block/259:0");
        fs::create_dir_all(&first).unwrap();
        let error = check_sysfs(sysfs.path(), device).unwrap_err().to_string();
        assert!(error.contains("259:0/queue/rotational"), "{error}");

        for needed in ["queue/rotational", "queue/write_cache", "slaves"] {
            fs::create_dir_all(first.join(needed)).unwrap();
        }
        assert!(check_sysfs(sysfs.path(), device).is_ok(), "a whole disk");
    }
}
