//! Writes a shard's checkpoints, the stored state of its logs from which recovery starts. The shard
//! alternates between two files, so that a crash leaves the previous checkpoint intact.
//!
//! A *full* checkpoint lists every log. It overwrites the file that is not current, which then
//! becomes the current one. *Incremental* checkpoints list only the changed logs, and are appended
//! to the current file until it has grown enough for the next full one:
//!
//! ```text
//!   file counter 1, suffix a:   header | full | incremental | incremental
//!   file counter 2, suffix b:   header | full | incremental
//!   file counter 3, suffix a:   header | full
//! ```
//!
//! Each *generation* (run of the broker) has its own two files per shard.
//!
//! The `mutant::` calls inject deliberate bugs, which only the simulator's self-test enables.

use std::path::{Path, PathBuf};

use bytes::Bytes;
use tailwater_codec::disk::Writer;
use tailwater_shards::mutant::{self, Mutant};
use tailwater_shards::{BLOCK_BYTES, DmaBuf, File, IoClass, dir};
use uuid::Uuid;

use super::format::CheckpointRecord;
use crate::config::blocks;
use crate::error::StorageError;
use crate::file_header::{FileHeader, FileKind};
use crate::ids::Generation;

/// Size below which a checkpoint file is never rewritten, even if most of it is superseded.
const REWRITE_BYTES_MIN: u64 = 256 << 10;
/// The most bytes of a checkpoint that are copied and written at a time.
const WRITE_BYTES_MAX: usize = 1 << 20;

pub(crate) fn directory(data_dir: &Path) -> PathBuf {
    data_dir.join("checkpoint")
}

pub(crate) fn file_name(generation: Generation, shard: u16, slot: char) -> String {
    format!("{:010}-{shard:05}.{slot}", generation.0)
}

/// Returns the checkpoint number, which increases with every checkpoint of one generation and
/// shard. Its upper half is the file counter, and its lower half the number of records in that
/// file.
pub(crate) fn number(counter: u64, checkpoint_records: u64) -> u64 {
    counter << 32 | checkpoint_records
}

/// Returns the file name suffix (`a` or `b`) for this file counter.
pub(crate) fn slot(counter: u64) -> char {
    if counter % 2 == 1 { 'a' } else { 'b' }
}

/// The writer of one shard's checkpoint files in the current generation.
pub(crate) struct CheckpointWriter {
    dir: PathBuf,
    cluster_id: Uuid,
    generation: Generation,
    shard: u16,
    /// Counter of the current file; 0 before the first checkpoint.
    counter: u64,
    /// Index of the last record in the current file.
    seq: u64,
    file: Option<File>,
    /// Size of the current file in bytes.
    end: u64,
    /// Size of the current file when it held only its full checkpoint.
    full_bytes: u64,
}

impl CheckpointWriter {
    pub(crate) fn new(
        data_dir: &Path,
        cluster_id: Uuid,
        generation: Generation,
        shard: u16,
    ) -> Self {
        Self {
            dir: directory(data_dir),
            cluster_id,
            generation,
            shard,
            counter: 0,
            seq: 0,
            file: None,
            end: 0,
            full_bytes: 0,
        }
    }

    /// Returns whether the next checkpoint must be a full one that lists every partition.
    pub(crate) fn needs_full(&self) -> bool {
        self.counter == 0 || self.end > (2 * self.full_bytes).max(REWRITE_BYTES_MIN)
    }

    /// Returns the number of the latest checkpoint, made of the file counter and the file's record
    /// count.
    pub(crate) fn number(&self) -> u64 {
        number(self.counter, self.seq + 1)
    }

    /// Writes a checkpoint durably. With `full`, the checkpoint must list every partition, and it
    /// becomes the first record in the other of the shard's two checkpoint files.
    pub(crate) async fn write(
        &mut self,
        checkpoint_record: &CheckpointRecord,
        full: bool,
    ) -> Result<(), StorageError> {
        assert!(
            full || !self.needs_full(),
            "the first checkpoint of a file must be a full one"
        );
        if full {
            self.write_full(checkpoint_record).await
        } else {
            self.write_incremental(checkpoint_record).await
        }
    }

    /// Overwrites the other file with a full checkpoint, and switches to that file once it is
    /// durable.
    async fn write_full(
        &mut self,
        checkpoint_record: &CheckpointRecord,
    ) -> Result<(), StorageError> {
        let counter = self.counter + 1;
        let path = self
            .dir
            .join(file_name(self.generation, self.shard, slot(counter)));

        // Encode the file header, and the record after it.
        let mut header = vec![0; BLOCK_BYTES];
        let mut body = Writer::default();
        body.u16(self.shard);
        body.u64(counter);
        FileHeader {
            kind: FileKind::Checkpoint,
            cluster_id: self.cluster_id,
            generation: self.generation,
            body: body.into_vec(),
        }
        .encode_into(&mut header);
        let mut slices = checkpoint_record.encode(counter, 0).await;
        slices.insert(0, header.into());

        let file = open_or_create(&path).await?;
        // Lock the file. Even after a kill, the kernel holds the lock until in-flight writes
        // complete, so the next startup waits for those writes.
        let locked = file
            .try_lock()
            .map_err(StorageError::io("cannot lock", &path))?;
        if !locked {
            return Err(StorageError::Locked { path });
        }

        // Truncate first: stale data after the new record would look like a corrupt record.
        let written = match file.truncate(0).await {
            Ok(()) => write(&file, 0, &slices).await,
            Err(error) => Err(error),
        };
        if let Err(error) = written {
            // Release the lock so that a retry can take it once disk space is available.
            file.close().await;
            return Err(StorageError::io("cannot write", &path)(error));
        }
        dir::sync(&self.dir)
            .await
            .map_err(StorageError::unsynced(&self.dir))?;

        // The new file is durable. Switch to it.
        if let Some(before) = self.file.replace(file) {
            before.close().await;
        }
        self.counter = counter;
        self.seq = 0;
        self.end = padded_len(&slices) as u64;
        self.full_bytes = self.end;
        Ok(())
    }

    /// Appends an incremental checkpoint to the current file.
    async fn write_incremental(
        &mut self,
        checkpoint_record: &CheckpointRecord,
    ) -> Result<(), StorageError> {
        let slices = checkpoint_record.encode(self.counter, self.seq + 1).await;
        let file = self
            .file
            .clone()
            .expect("a full checkpoint opened the file");
        write(&file, self.end, &slices)
            .await
            .map_err(StorageError::io("cannot write a checkpoint in", &self.dir))?;

        self.seq += 1;
        self.end += padded_len(&slices) as u64;
        Ok(())
    }
}

fn padded_len(slices: &[Bytes]) -> usize {
    blocks(slices.iter().map(Bytes::len).sum())
}

/// Writes an encoded checkpoint, padded to whole blocks, and fsyncs it.
async fn write(file: &File, mut at: u64, slices: &[Bytes]) -> std::io::Result<()> {
    let mut left_bytes = padded_len(slices);
    let mut slices = slices.iter();
    let mut rest: &[u8] = &[];
    while left_bytes > 0 {
        // Fill the next buffer. A slice can continue in the buffer after it.
        let mut buf = DmaBuf::zeroed(left_bytes.min(WRITE_BYTES_MAX));
        let mut filled = 0;
        while filled < buf.len() {
            if rest.is_empty() {
                let Some(slice) = slices.next() else { break };
                rest = slice;
            }
            let (copied, later) = rest.split_at(rest.len().min(buf.len() - filled));
            buf[filled..filled + copied.len()].copy_from_slice(copied);
            filled += copied.len();
            rest = later;
        }
        let buf = buf.freeze();
        left_bytes -= buf.len();

        // The fsync of the last write covers the earlier ones.
        if left_bytes > 0 || mutant::is_injected(Mutant::CheckpointNotSynced) {
            file.write(IoClass::Maintenance, at, &buf).await?;
        } else {
            file.write_durable(IoClass::Maintenance, at, &buf).await?;
        }
        at += buf.len() as u64;
    }
    Ok(())
}

async fn open_or_create(path: &Path) -> Result<File, StorageError> {
    File::open_or_create(path)
        .await
        .map_err(StorageError::io("cannot create", path))
}
