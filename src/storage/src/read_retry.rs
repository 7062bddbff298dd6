//! Retries failed reads during recovery.
//!
//! Recovery treats an unreadable block as corruption or as a torn tail, and loses the block's data
//! either way. A transient error must not cause such a loss.
#![deny(clippy::indexing_slicing)]

use std::io;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use tailwater_shards::{BLOCK_BYTES, File, IoClass, OpenOptions, sleep};

use crate::config::blocks;
use crate::error::StorageError;

/// Delays before the second and third attempts.
const PAUSES: [Duration; 2] = [Duration::from_millis(5), Duration::from_millis(50)];

/// The number of retries that all reads of one file share.
const RETRIES_PER_FILE: u32 = 32;

/// Remaining retry budget for one file. Once it is used up, failed reads are not retried, so a file
/// full of bad blocks delays startup by only about a second.
pub(crate) struct ReadRetry {
    retries_left: u32,
}

impl Default for ReadRetry {
    fn default() -> Self {
        Self {
            retries_left: RETRIES_PER_FILE,
        }
    }
}

impl ReadRetry {
    /// Reads aligned blocks, making up to three attempts.
    pub(crate) async fn read(
        &mut self,
        file: &File,
        path: &Path,
        position: u64,
        len: usize,
    ) -> io::Result<Bytes> {
        let mut pauses = PAUSES.into_iter();
        loop {
            let error = match file.read(IoClass::Maintenance, position, len).await {
                Ok(bytes) => return Ok(bytes),
                Err(error) => error,
            };
            tracing::warn!(%error, path = %path.display(), position, "file read failed");

            let Some(pause) = pauses.next() else {
                return Err(error);
            };
            if self.retries_left == 0 {
                return Err(error);
            }
            self.retries_left -= 1;
            sleep(pause).await;
        }
    }
}

/// Reads a whole small file. Blocks that are still unreadable after retries are returned as zeros.
pub(crate) async fn read_whole(path: &Path) -> Result<Bytes, StorageError> {
    let file = File::open(path, OpenOptions::READ)
        .await
        .map_err(StorageError::io("cannot open", path))?;
    let size = file
        .size()
        .await
        .map_err(StorageError::io("cannot get the size of", path))?;
    let size = usize::try_from(size).expect("usize is 64 bits wide");

    let whole = if size == 0 {
        Ok(Bytes::new())
    } else {
        file.read(IoClass::Maintenance, 0, blocks(size)).await
    };
    let bytes = match whole {
        Ok(bytes) => bytes,
        Err(_) => {
            // Read block by block, so that a bad block does not lose the others.
            let mut read_retry = ReadRetry::default();
            let mut bytes = Vec::with_capacity(size);
            while bytes.len() < size {
                let at = bytes.len();
                let block = read_retry.read(&file, path, at as u64, BLOCK_BYTES).await;
                bytes.extend_from_slice(&block.unwrap_or_default());
                bytes.resize((at + BLOCK_BYTES).min(size), 0);
            }
            bytes.into()
        }
    };

    file.close().await;
    Ok(bytes)
}
