//! Measures a disk for `tailwater tune`, with direct I/O on an unnamed file.
//!
//! [`DiskSpeed::measure`] times single durable writes, and then saturates the disk four times: with
//! small and large writes, and with small and large reads. It uses plain threads, because the
//! broker's own I/O scheduler would limit the rates.

use std::fs::File;
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::{Duration, Instant};

use rustix::fs::{Mode, OFlags};
use tailwater_shards::{BLOCK_BYTES, IoResource, PerResource, space_of};

const FILE_BYTES: u64 = 128 << 20;

/// The size of the operations that measure bandwidth.
const LARGE_BYTES: usize = 256 << 10;

/// The number of threads, each of which keeps one operation in flight.
const THREADS: usize = 64;

/// The measured speed of a disk.
#[derive(Debug, Clone, Copy)]
pub(super) struct DiskSpeed {
    /// Small operations per second, and the bytes per second of large ones.
    pub(super) writes: PerResource<u64>,
    pub(super) reads: PerResource<u64>,
    /// The median time to write and fsync one block.
    pub(super) durable_write: Duration,
}

impl DiskSpeed {
    /// Saturates the disk of `dir` for about `duration`.
    pub(super) fn measure(dir: &Path, duration: Duration) -> io::Result<Self> {
        if space_of(dir)?.free_bytes < 2 * FILE_BYTES {
            return Err(io::Error::other(format!(
                "less than {} MiB are free, which the test file needs",
                (2 * FILE_BYTES) >> 20
            )));
        }

        let flags = OFlags::TMPFILE | OFlags::RDWR | OFlags::DIRECT | OFlags::CLOEXEC;
        let file = File::from(rustix::fs::open(dir, flags, Mode::RUSR | Mode::WUSR)?);

        // Fill the file with random data, because some devices compress what they store.
        let random = RandomState::new();
        let mut data: Vec<u8> = (0..(LARGE_BYTES + BLOCK_BYTES) / 8)
            .flat_map(|index| random.hash_one(index).to_le_bytes())
            .collect();
        for position in (0..FILE_BYTES).step_by(LARGE_BYTES) {
            file.write_all_at(aligned(&mut data, LARGE_BYTES), position)?;
        }
        file.sync_all()?;

        // The durable writes get a ninth of the time, and each of the four rates gets two ninths.
        let durable_write = durable_write(&file, aligned(&mut data, BLOCK_BYTES), duration / 9)?;
        let rates = |operation: &Operation<'_>| {
            io::Result::Ok(PerResource {
                operations: rate(&data, BLOCK_BYTES, duration * 2 / 9, operation)?,
                bytes: rate(&data, LARGE_BYTES, duration * 2 / 9, operation)? * LARGE_BYTES as u64,
            })
        };

        Ok(Self {
            writes: rates(&|buf, position| file.write_all_at(buf, position))?,
            reads: rates(&|buf, position| file.read_exact_at(buf, position))?,
            durable_write,
        })
    }

    /// Returns the provisioned limit on IOPS or bandwidth, or `None` if the disk shows none.
    ///
    /// A provisioned volume, as in a cloud, caps reads and writes at the same rate. Rates within 2%
    /// of each other therefore count as a limit. Unthrottled hardware reads faster than it writes,
    /// so no single limit describes it.
    pub(super) fn limit(&self, resource: IoResource) -> Option<u64> {
        let writes = self.writes[resource];
        let reads = self.reads[resource];
        let limit = writes.min(reads);

        let are_similar = writes.abs_diff(reads) <= limit / 50;
        (are_similar && limit >= resource.limit_min()).then_some(limit)
    }
}

/// A read or a write of a buffer at a position.
type Operation<'a> = dyn Fn(&mut [u8], u64) -> io::Result<()> + Sync + 'a;

/// Returns `len` bytes of `data` that are aligned for direct I/O. `data` needs one block to spare.
fn aligned(data: &mut [u8], len: usize) -> &mut [u8] {
    let offset = data.as_ptr().align_offset(BLOCK_BYTES);
    &mut data[offset..offset + len]
}

/// Returns the median time to write and sync one block, measured for about `duration`.
fn durable_write(file: &File, block: &[u8], duration: Duration) -> io::Result<Duration> {
    let mut times = Vec::new();
    let end = Instant::now() + duration;
    for position in (0..FILE_BYTES).step_by(BLOCK_BYTES) {
        let began = Instant::now();
        file.write_all_at(block, position)?;
        file.sync_data()?;
        times.push(began.elapsed());
        if began >= end {
            break;
        }
    }

    times.sort_unstable();
    Ok(times[times.len() / 2])
}

/// Returns how many operations of `len` bytes at random positions complete per second. The first
/// half of the time is not counted, because a cloud volume may exceed its limit until its burst
/// credit is used up.
fn rate(data: &[u8], len: usize, duration: Duration, operation: &Operation<'_>) -> io::Result<u64> {
    let began = Instant::now();
    let counted = began + duration / 2..began + duration;
    let work = || {
        let mut data = data.to_vec();
        let random = RandomState::new();
        let mut count = 0;
        for index in (0_u64..).take_while(|_| Instant::now() < counted.end) {
            let position = random.hash_one(index) % FILE_BYTES / len as u64 * len as u64;
            operation(aligned(&mut data, len), position)?;
            if counted.contains(&Instant::now()) {
                count += 1;
            }
        }
        Ok(count)
    };

    let total: io::Result<u64> = std::thread::scope(|scope| {
        let threads: Vec<_> = (0..THREADS).map(|_| scope.spawn(work)).collect();
        threads
            .into_iter()
            .map(|thread| thread.join().expect("a measuring thread does not panic"))
            .sum()
    });
    Ok((total? as f64 / (duration / 2).as_secs_f64()) as u64)
}
