//! Measures the raw disk with blocking O_DIRECT writes and reads, as a baseline for the broker's
//! results.
//!
//! O_DIRECT needs aligned memory, so every buffer is one block too large, and only its aligned part
//! is used.

use std::fs::{File, OpenOptions};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use anyhow::Context;
use rustix::fs::{FallocateFlags, fallocate};

use super::{WARM_UP, time_after_warm_up, with_spinning_client};
use crate::clock;
use crate::histogram::LatencyHistogram;
use crate::load::Schedule;
use crate::load::frames::SplitMix64;
use crate::machine;

const BLOCK: usize = 4096;
const FILE_BYTES: u64 = 64 << 20;
/// Record size in [`RawDisk::run_at`].
const RECORD: usize = 1024;
/// Largest single write, equal to the broker's maximum WAL batch size.
const WRITE_MAX: usize = 512 << 10;

/// A zero-filled file that a blocking thread overwrites block by block with O_DIRECT writes and
/// fdatasync. Removed on drop.
pub(crate) struct RawDisk {
    path: PathBuf,
}

impl RawDisk {
    /// Creates the file in `dir`, which should be on the same file system as the broker's log.
    pub(crate) fn new(dir: &Path) -> anyhow::Result<Self> {
        let path = dir.join(format!("raw-disk-{}", std::process::id()));
        let disk = Self { path };
        let file = direct(&disk.path, true)?;
        let zeros = vec![0; (1 << 20) + BLOCK];
        let zeros = aligned(&zeros, 1 << 20);
        for position in (0..FILE_BYTES).step_by(zeros.len()) {
            file.write_all_at(zeros, position)?;
        }
        file.sync_all()?;
        Ok(disk)
    }

    /// Returns the file's path, for benchmarks that write to it through another I/O path.
    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Measures 4 KiB writes on core `cpu` for `duration_ns`. `client_cpu` busy-polls meanwhile if
    /// it is a different core.
    pub(crate) fn run(
        &self,
        cpu: usize,
        client_cpu: usize,
        duration_ns: u64,
    ) -> anyhow::Result<LatencyHistogram> {
        let writes = || self.write_blocks(duration_ns);
        with_spinning_client(cpu, client_cpu, || machine::on_cpu(cpu, writes))
    }

    fn write_blocks(&self, duration_ns: u64) -> anyhow::Result<LatencyHistogram> {
        let file = direct(&self.path, true)?;
        let buffer = vec![7; 2 * BLOCK];
        let buffer = aligned(&buffer, BLOCK);
        time_after_warm_up(duration_ns, |index| {
            let position = (index * BLOCK) as u64 % FILE_BYTES;
            file.write_all_at(buffer, position)?;
            Ok(file.sync_data()?)
        })
    }
}

impl RawDisk {
    /// Measures an open loop of `rate` 1 KiB records per second with group commit: all records that
    /// are due when the disk becomes free are written together in whole blocks, then synced.
    /// Latency is measured from each record's scheduled time. Runs on core `cpu` while `client_cpu`
    /// busy-polls like a benchmark client.
    pub(crate) fn run_at(
        &self,
        rate: u64,
        cpu: usize,
        client_cpu: usize,
        duration_ns: u64,
    ) -> anyhow::Result<LatencyHistogram> {
        let writes = || self.write_what_is_due(rate, duration_ns);
        with_spinning_client(cpu, client_cpu, || machine::on_cpu(cpu, writes))
    }

    fn write_what_is_due(&self, rate: u64, duration_ns: u64) -> anyhow::Result<LatencyHistogram> {
        let file = direct(&self.path, true)?;
        let buffer = vec![7; WRITE_MAX + BLOCK];
        let schedule = Schedule {
            start_ns: clock::now_ns(),
            rate,
            first: 0,
            step: 1,
        };
        let end_ns = schedule.due_ns(WARM_UP as u64) + duration_ns;

        let mut times = LatencyHistogram::default();
        let mut next = 0_u64;
        let mut position = 0_u64;
        while schedule.due_ns(next) < end_ns {
            // Count the records that are due, up to the size of one write.
            let mut due = 0;
            while due * RECORD < WRITE_MAX && schedule.due_ns(next + due as u64) <= clock::now_ns()
            {
                due += 1;
            }
            if due == 0 {
                std::hint::spin_loop();
                continue;
            }

            // Write and sync them together, wrapping around at the end of the file.
            let bytes = (due * RECORD).next_multiple_of(BLOCK);
            if position + bytes as u64 > FILE_BYTES {
                position = 0;
            }
            file.write_all_at(aligned(&buffer, bytes), position)?;
            file.sync_data()?;
            position += bytes as u64;

            let now_ns = clock::now_ns();
            for index in next..next + due as u64 {
                let due_ns = schedule.due_ns(index);
                if index >= WARM_UP as u64 && due_ns < end_ns {
                    times.record(now_ns - due_ns);
                }
            }
            next += due as u64;
        }
        Ok(times)
    }

    /// Reads the file repeatedly with 1 MiB O_DIRECT reads and returns bytes per second.
    pub(crate) fn reads(&self, cpu: usize, duration_ns: u64) -> anyhow::Result<f64> {
        const STEP: usize = 1 << 20;
        machine::on_cpu(cpu, || {
            let file = direct(&self.path, true)?;
            let mut buffer = vec![0; STEP + BLOCK];
            let skip = buffer.as_ptr().align_offset(BLOCK);
            let mut total = 0_u64;
            let began_ns = clock::now_ns();
            while total == 0 || clock::now_ns() < began_ns + duration_ns {
                let into = &mut buffer[skip..skip + STEP];
                file.read_exact_at(into, total % FILE_BYTES)?;
                total += STEP as u64;
            }
            Ok(total as f64 * 1e9 / (clock::now_ns() - began_ns) as f64)
        })
    }
}

impl Drop for RawDisk {
    fn drop(&mut self) {
        // The file may already have been removed with its directory.
        let _ = std::fs::remove_file(&self.path);
    }
}

/// Returns the bytes per second that eight threads on core `cpu` write to new, preallocated files
/// in `dir`, with O_DIRECT and an fdatasync after every 256 KiB. Stops after `duration_ns` or 4
/// GiB.
pub(crate) fn bulk_writes(dir: &Path, cpu: usize, duration_ns: u64) -> anyhow::Result<f64> {
    const WRITERS: usize = 8;
    const STEP: usize = 256 << 10;
    const BYTES_PER_WRITER: u64 = 512 << 20;
    let dir = tempfile::tempdir_in(dir)?;
    let mut files = Vec::new();
    for index in 0..WRITERS {
        let file = direct(&dir.path().join(index.to_string()), true)?;
        fallocate(&file, FallocateFlags::empty(), 0, BYTES_PER_WRITER)?;
        files.push(file);
    }

    let buffer = SplitMix64::new(0).bytes(STEP + BLOCK);
    let began_ns = clock::now_ns();
    let written = machine::in_parallel(&files, |file| {
        machine::pin(cpu)?;
        let mut position = 0;
        while position < BYTES_PER_WRITER && clock::now_ns() < began_ns + duration_ns {
            file.write_all_at(aligned(&buffer, STEP), position)?;
            file.sync_data()?;
            position += STEP as u64;
        }
        Ok(position)
    })?;
    Ok(written.iter().sum::<u64>() as f64 * 1e9 / (clock::now_ns() - began_ns) as f64)
}

/// Opens a file with O_DIRECT. With `write`, creates the file if it is missing.
fn direct(path: &Path, write: bool) -> anyhow::Result<File> {
    let flags = i32::try_from(rustix::fs::OFlags::DIRECT.bits())?;
    let mut options = OpenOptions::new();
    options
        .read(true)
        .write(write)
        .create(write)
        .truncate(false)
        .custom_flags(flags);
    options
        .open(path)
        .with_context(|| format!("cannot open {} with O_DIRECT", path.display()))
}

/// Returns the first block-aligned slice of `bytes` bytes in `buffer`.
fn aligned(buffer: &[u8], bytes: usize) -> &[u8] {
    let skip = buffer.as_ptr().align_offset(BLOCK);
    &buffer[skip..skip + bytes]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn raw_disk_benchmark_uses_preallocated_file_and_removes_it() {
        let dir = tempfile::tempdir_in(env!("CARGO_MANIFEST_DIR")).unwrap();
        let disk = RawDisk::new(dir.path()).unwrap();
        let cpu = machine::usable_cpus().unwrap()[0];
        let times = disk.run(cpu, cpu, 1_000_000).unwrap();
        assert!(!times.is_empty() && times.ns(0.5) > 0);
        assert_eq!(std::fs::metadata(&disk.path).unwrap().len(), FILE_BYTES);
        assert!(disk.reads(cpu, 1_000_000).unwrap() > 0.0);
        let at = disk.run_at(1000, cpu, cpu, 20_000_000).unwrap();
        assert_eq!(at.len(), 20, "each record counts once");
        let path = disk.path.clone();
        drop(disk);
        assert!(!path.exists());
    }
}
