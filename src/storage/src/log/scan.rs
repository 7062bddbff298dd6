//! Reads for the broker's own *scans*, which walk through a log to look up a timestamp or to replay
//! producer state.
//!
//! A scan calls [`Log::scan_step`] repeatedly, and gets the next few batches in one contiguous
//! buffer. All scans of a shard share a memory budget, so a step waits while others have used it
//! up.

use bytes::Bytes;
use tailwater_shards::DmaBuf;
use tailwater_shards::sync::Permit;

use super::Log;
use crate::error::ReadError;

/// The bytes read in each step, unless one batch is larger.
const STEP_BYTES: usize = 256 << 10;

/// The batches of one step of a scan. They count against the shard's memory for scans until this is
/// dropped.
#[derive(Debug)]
pub struct ScanStep {
    /// Whole batches, or nothing at the end of the scan.
    pub bytes: Bytes,
    /// The offset at which the next step starts.
    pub next: i64,
    _memory: Permit,
}

impl Log {
    /// Reads the next few batches like [`Log::read`], at least one, into a contiguous buffer.
    ///
    /// Waits for the shard's memory for scans. A large batch takes all of that memory, so the
    /// caller must have dropped its previous step.
    ///
    /// # Errors
    /// Fails like [`Log::read`].
    pub async fn scan_step(&self, from: i64, upto: i64) -> Result<ScanStep, ReadError> {
        let shared = self.shared().map_err(|_| ReadError::Dropped)?;

        // Read one step. If the first batch is too large, repeat with enough memory for it.
        let mut bytes_max = STEP_BYTES;
        let (read, memory) = loop {
            // The records exist twice while they are copied.
            let memory = shared.scan_memory.acquire(2 * bytes_max as u64).await;
            let read = self.read(from, upto, STEP_BYTES, bytes_max).await?;
            match read.oversized_batch_bytes {
                0 => break (read, memory),
                bytes => bytes_max = bytes,
            }
        };

        // Even a single slice is copied, because it may keep a much larger buffer alive.
        let pieces = read.slices.iter().map(|piece| &piece[..]);
        let bytes = match read.bytes {
            0 => Bytes::new(),
            len => DmaBuf::gathered_in_steps(len, pieces)
                .await
                .freeze()
                .bytes(),
        };
        Ok(ScanStep {
            bytes,
            next: read.next,
            _memory: memory,
        })
    }
}
