//! Snapshots of the state derived from a log, so that loading only replays the records after the
//! snapshot.
//!
//! For example, a group coordinator stores its groups here, and need not read its whole log after a
//! restart. The owner writes with [`Log::begin_snapshot`], and reads with [`Log::open_snapshot`].
//!
//! This module manages and validates one file in the partition's directory. Its contents are an
//! ordered sequence of opaque pieces defined by the log's owner. A snapshot is only an
//! optimization: the log remains the source of truth, whatever happens to the file.
//!
//! The owner may keep appending while it writes a snapshot, so a snapshot has two offsets. Replay
//! starts at `from`, the log end offset when the snapshot began. The snapshot may include the
//! effects of records below `upto`, the log end offset when its last piece was written.
//!
//! Invariants:
//!
//! - The file gets its final name only after both it and the log up to `upto` are durable.
//! - A snapshot is used only if all checksums match, the log covers `from..upto` with the same
//!   leader epochs, and none of those records has been compacted since.
//!
//! A snapshot is not part of the shard's checkpoint, which is written often and read whole at
//! startup, and so must stay small.
//!
//! The `mutant::` calls inject deliberate bugs, which only the simulator's self-test enables.
#![deny(clippy::indexing_slicing)]

use std::path::{Path, PathBuf};
use std::rc::Rc;

use bytes::Bytes;
use futures_util::future::LocalBoxFuture;
use tailwater_codec::DecodeError;
use tailwater_codec::disk::{Reader, Writer};
use tailwater_record::crc32c;
use tailwater_shards::mutant::{self, Mutant};
use tailwater_shards::{BLOCK_BYTES, DmaBuf, File, IoClass, OpenOptions, dir};
use uuid::Uuid;

use crate::config::blocks;
use crate::error::StorageError;
use crate::file_header::{FileHeader, FileKind};
use crate::ids::TopicPartition;
use crate::log::Log;
use crate::segment::writer::{create_all, sync_upwards};
use crate::storage::StorageShard;

const NAME: &str = "snapshot";
/// Name of a snapshot that is being written. A leftover from an earlier process is replaced.
const NEW_NAME: &str = "snapshot.new";
/// Size of a piece's header: its number, length and checksum.
const PIECE_HEADER_BYTES: usize = 16;
/// Maximum size of a piece. A larger length indicates corruption.
const PIECE_BYTES_MAX: usize = 64 << 20;

const READ_ONLY: OpenOptions = OpenOptions::READ;

/// The log range that a snapshot was taken over.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct SnapshotRange {
    from: i64,
    upto: i64,
    /// Leader epoch of the record just before `from`; -1 if there is no such record.
    epoch_before_from: i32,
    /// Leader epoch of the record just before `upto`; -1 if there is no such record.
    epoch_before_upto: i32,
}

/// Writer of a snapshot. If it is dropped before it is finished, no snapshot is created.
pub struct SnapshotWriter {
    shared: Rc<StorageShard>,
    log: Log,
    file: File,
    /// The offset at which replay will start.
    from: i64,
    /// The number of pieces written so far.
    pieces: u64,
    /// The bytes written so far, including the header block. The next piece starts there.
    file_bytes: u64,
    /// Running checksum over the checksums of all pieces so far.
    chain: u32,
}

/// Reader of a snapshot.
#[derive(Debug)]
pub struct SnapshotReader {
    file: File,
    path: PathBuf,
    /// The offset at which replay starts.
    from: i64,
    /// The number of pieces in the file.
    pieces: u64,
    /// The number of pieces read so far.
    pieces_read: u64,
    /// The file position of the next piece.
    position: u64,
    file_bytes: u64,
    /// Running checksum over the checksums of the pieces read so far.
    chain: u32,
    /// The value that `chain` must have after the last piece.
    expected_chain: u32,
}

/// Verifies all checksums of a partition's snapshot, and returns whether a snapshot exists. Does
/// not check that the log still covers the snapshot's range: loading checks that, and replays the
/// log without the snapshot if necessary.
pub(crate) async fn verify(data_dir: &Path, tp: TopicPartition) -> Result<bool, StorageError> {
    let path = tp.directory(data_dir).join(NAME);
    if !dir::exists(&path).await.unwrap_or(false) {
        return Ok(false);
    }

    let file = File::open(&path, READ_ONLY)
        .await
        .map_err(StorageError::io("cannot open", &path))?;
    let read = read_pieces(&file, &path, tp).await;
    file.close().await;
    read.map(|()| true)
}

/// Reads every piece, which verifies its checksum.
async fn read_pieces(file: &File, path: &Path, tp: TopicPartition) -> Result<(), StorageError> {
    let OpenedSnapshot { mut reader, .. } = SnapshotReader::open(file, path, tp).await?;
    while reader.next().await?.is_some() {}
    Ok(())
}

fn directory(shared: &StorageShard, tp: TopicPartition) -> PathBuf {
    tp.directory(&shared.config.data_dir)
}

/// Returns the checksum of a piece. It covers the piece's number, so that a misplaced piece is
/// detected.
fn piece_crc(number: u64, data: &[u8]) -> u32 {
    let mut w = Writer::with_capacity(12);
    w.u64(number);
    w.u32(crc32c(data));
    crc32c(w.as_slice())
}

/// Extends the running checksum `chain` with the checksum of the next piece.
fn chained(chain: u32, piece: u32) -> u32 {
    let mut w = Writer::with_capacity(8);
    w.u32(chain);
    w.u32(piece);
    crc32c(w.as_slice())
}

impl Log {
    /// Returns the leader epoch of the record before `offset`, or -1 if there is none.
    fn epoch_before(&self, offset: i64) -> i32 {
        let before = offset.checked_sub(1).filter(|before| *before >= 0);
        before.and_then(|at| self.epoch_at(at)).unwrap_or(-1)
    }

    /// Starts a snapshot of the state derived from the records below `from`. The snapshot may or
    /// may not include records appended while it is written.
    ///
    /// # Errors
    /// Fails on an I/O error, a full disk, a dropped log or shutdown. No snapshot is created, and
    /// the log is unaffected.
    pub fn begin_snapshot(
        &self,
        from: i64,
    ) -> LocalBoxFuture<'_, Result<SnapshotWriter, StorageError>> {
        Box::pin(async move {
            let shared = self.shared()?;
            if self.is_dropped() {
                return Err(StorageError::Dropped);
            }
            if shared.stopping.get() {
                return Err(StorageError::ShuttingDown);
            }
            if shared.is_full() {
                return Err(StorageError::DiskFull);
            }

            let file = self.create_snapshot_file(&shared).await?;
            Ok(SnapshotWriter {
                shared,
                log: self.clone(),
                file,
                from,
                pieces: 0,
                file_bytes: BLOCK_BYTES as u64,
                chain: 0,
            })
        })
    }

    /// Creates an empty file for a new snapshot.
    async fn create_snapshot_file(&self, shared: &StorageShard) -> Result<File, StorageError> {
        let directory = directory(shared, self.topic_partition());
        // Nothing is flushed here. Dropping the log waits for this permit before it removes the
        // directory, so holding it keeps this function from creating the directory again.
        let _writing = shared.lock_all_flushes().await;
        if self.is_dropped() {
            return Err(StorageError::Dropped);
        }

        create_all(&directory)
            .await
            .map_err(StorageError::io("cannot create", &directory))?;

        let path = directory.join(NEW_NAME);
        match dir::remove_file(&path).await {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                return Err(StorageError::io("cannot remove", &path)(error));
            }
            _ => {}
        }

        File::open(&path, OpenOptions::CREATE)
            .await
            .map_err(StorageError::io("cannot create", &path))
    }

    /// Opens the log's snapshot, if there is a valid one.
    pub fn open_snapshot(&self) -> LocalBoxFuture<'_, Option<SnapshotReader>> {
        Box::pin(async move {
            let shared = self.shared().ok()?;
            let partition = self.topic_partition();
            let path = directory(&shared, partition).join(NAME);
            let file = File::open(&path, READ_ONLY).await.ok()?;

            match self.read_header(&shared, &file, &path).await {
                Ok(Some(reader)) => return Some(reader),
                Ok(None) => tracing::debug!(%partition, "ignoring outdated snapshot"),
                Err(error) => {
                    let what = error.to_string();
                    tracing::warn!(%partition, what, "ignoring invalid snapshot");
                }
            }
            file.close().await;
            None
        })
    }

    /// Reads a snapshot's header and checks it against the log. Returns `None` if retention or
    /// compaction has passed the snapshot's start, which is normal on a follower. The error says
    /// why the snapshot is invalid.
    async fn read_header(
        &self,
        shared: &StorageShard,
        file: &File,
        path: &Path,
    ) -> Result<Option<SnapshotReader>, SnapshotError> {
        let opened = SnapshotReader::open(file, path, self.topic_partition()).await;
        let OpenedSnapshot {
            cluster_id,
            range,
            reader,
        } = opened.map_err(SnapshotError::Unreadable)?;
        if cluster_id != shared.cluster_id {
            return Err(SnapshotError::OtherCluster);
        }

        // Replay must see every record from `range.from` on. Retention may have deleted some, and
        // compaction may have removed a tombstone for a key that the snapshot still contains.
        if range.from < self.log_start().max(self.cleaned_end()) {
            return Ok(None);
        }
        self.check_snapshot_range(range)?;
        Ok(Some(reader))
    }

    /// Checks that the log still matches the snapshot's range.
    fn check_snapshot_range(&self, range: SnapshotRange) -> Result<(), SnapshotError> {
        if mutant::is_injected(Mutant::SnapshotAheadOfLog) {
            return Ok(());
        }
        if range.upto > self.durable_offset().0 || range.from > range.upto {
            return Err(SnapshotError::AheadOfLog);
        }

        // Another epoch means that the log was truncated, and now has other records at these
        // offsets than those that the snapshot reflects.
        if self.epoch_before(range.from) != range.epoch_before_from
            || self.epoch_before(range.upto) != range.epoch_before_upto
        {
            return Err(SnapshotError::EpochMismatch);
        }
        Ok(())
    }
}

/// The reason why a snapshot cannot be used with its log.
#[derive(Debug, thiserror::Error)]
enum SnapshotError {
    #[error("{0}")]
    Unreadable(StorageError),
    #[error("snapshot belongs to another cluster")]
    OtherCluster,
    #[error("snapshot is ahead of the log")]
    AheadOfLog,
    #[error("snapshot's leader epochs do not match the log")]
    EpochMismatch,
}

/// The body of a snapshot's file header.
#[derive(Debug, PartialEq, Eq)]
struct HeaderBody {
    tp: TopicPartition,
    range: SnapshotRange,
    pieces: u64,
    file_bytes: u64,
    /// The running checksum after the last piece.
    chain: u32,
}

fn decode_body(body: &[u8]) -> Result<HeaderBody, DecodeError> {
    let mut r = Reader::new(body);
    Ok(HeaderBody {
        tp: TopicPartition::new(r.uuid()?, r.i32()?),
        range: SnapshotRange {
            from: r.i64()?,
            upto: r.i64()?,
            epoch_before_from: r.i32()?,
            epoch_before_upto: r.i32()?,
        },
        pieces: r.u62()?,
        file_bytes: r.u62()?,
        chain: r.u32()?,
    })
}

/// A snapshot whose header is valid, but has not been checked against the log.
struct OpenedSnapshot {
    cluster_id: Uuid,
    range: SnapshotRange,
    reader: SnapshotReader,
}

impl std::fmt::Debug for SnapshotWriter {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SnapshotWriter")
            .field("partition", &self.log.topic_partition())
            .field("from", &self.from)
            .field("pieces", &self.pieces)
            .finish_non_exhaustive()
    }
}

impl SnapshotWriter {
    /// Returns the offset at which replay will start.
    #[must_use]
    pub fn from(&self) -> i64 {
        self.from
    }

    /// Appends a piece, which must be non-empty and at most 64 MiB.
    ///
    /// # Errors
    /// Fails on an I/O error or a dropped log, and with [`StorageError::DiskFull`] if the piece
    /// would take more than an eighth of the space that is left for appends.
    pub async fn push(&mut self, piece: &[u8]) -> Result<(), StorageError> {
        assert!(
            !piece.is_empty() && piece.len() <= PIECE_BYTES_MAX,
            "snapshot piece must be between 1 byte and 64 MiB"
        );

        let len = blocks(PIECE_HEADER_BYTES + piece.len());
        if self.log.is_dropped() {
            return Err(StorageError::Dropped);
        }
        if !self.shared.disk_budget.try_take_optional(len as u64) {
            return Err(StorageError::DiskFull);
        }

        // Lay out the piece's header and data in whole blocks.
        let crc = piece_crc(self.pieces, piece);
        let mut w = Writer::with_capacity(PIECE_HEADER_BYTES);
        w.u64(self.pieces);
        w.count(piece.len());
        w.u32(crc);
        let mut buf = DmaBuf::zeroed(len);
        let (head, rest) = buf.split_at_mut(PIECE_HEADER_BYTES);
        head.copy_from_slice(w.as_slice());
        let (data, _) = rest.split_at_mut(piece.len());
        data.copy_from_slice(piece);

        self.file
            .write(IoClass::Maintenance, self.file_bytes, &buf.freeze())
            .await
            .map_err(StorageError::io("cannot write", self.path(NEW_NAME)))?;

        self.file_bytes += len as u64;
        self.pieces += 1;
        self.chain = chained(self.chain, crc);
        Ok(())
    }

    fn path(&self, name: &str) -> PathBuf {
        directory(&self.shared, self.log.topic_partition()).join(name)
    }

    /// Completes the snapshot at the current log end offset and makes it the current one. Returns
    /// its size in bytes.
    ///
    /// # Errors
    /// Fails on an I/O error, a dropped log or shutdown, in which case the previous snapshot
    /// remains in use.
    pub fn finish(mut self) -> LocalBoxFuture<'static, Result<u64, StorageError>> {
        Box::pin(async move {
            // The snapshot may reflect any record appended so far, so those must be durable first.
            let upto = self.log.log_end_offset().0;
            if mutant::is_injected(Mutant::SnapshotSkipsRecords) {
                self.from = upto;
            }
            if !mutant::is_injected(Mutant::SnapshotAheadOfLog) {
                self.log.wait_durable(upto).await?;
            }

            // Write the header, which describes the pieces, and make the whole file durable.
            let tp = self.log.topic_partition();
            let mut body = Writer::default();
            body.uuid(tp.topic);
            body.i32(tp.partition);
            body.i64(self.from);
            body.i64(upto);
            body.i32(self.log.epoch_before(self.from));
            body.i32(self.log.epoch_before(upto));
            body.u64(self.pieces);
            body.u64(self.file_bytes);
            body.u32(self.chain);
            let header = FileHeader {
                kind: FileKind::Snapshot,
                cluster_id: self.shared.cluster_id,
                generation: self.shared.generation,
                body: body.into_vec(),
            };

            let new = self.path(NEW_NAME);
            let path = self.path(NAME);
            let header = header.encode().freeze();
            self.file
                .write(IoClass::Maintenance, 0, &header)
                .await
                .map_err(StorageError::io("cannot write", &new))?;
            self.file
                .sync(IoClass::Maintenance)
                .await
                .map_err(StorageError::unsynced(&new))?;
            self.file.close().await;

            // Replace the previous snapshot, and make the rename durable.
            if self.log.is_dropped() {
                return Err(StorageError::Dropped);
            }
            dir::rename(&new, &path)
                .await
                .map_err(StorageError::io("cannot rename", &new))?;
            let directory = directory(&self.shared, tp);
            let synced = sync_upwards(&directory, &self.shared.config.data_dir).await;
            if let Err(error) = synced {
                // A concurrent drop has removed the directory, which explains the error.
                if self.log.is_dropped() && !dir::exists(&path).await.unwrap_or(true) {
                    return Err(StorageError::Dropped);
                }
                // Fatal, because the failed fsync may also have lost the directory entries of
                // segments.
                tailwater_shards::fatal(&format!("directory fsync failed: {error}"));
            }
            Ok(self.file_bytes)
        })
    }
}

impl SnapshotReader {
    /// Reads a snapshot's header, and checks that it belongs to the partition `tp`.
    async fn open(
        file: &File,
        path: &Path,
        tp: TopicPartition,
    ) -> Result<OpenedSnapshot, StorageError> {
        let block = file.read(IoClass::Maintenance, 0, BLOCK_BYTES).await;
        let block = block.map_err(StorageError::io("cannot read", path))?;
        let header = FileHeader::require(FileKind::Snapshot, path, &block)?;
        let corrupted = |what| StorageError::corrupt(path, 0, what);
        let body = decode_body(&header.body).map_err(|_| corrupted("file header is too short"))?;
        if body.tp != tp {
            return Err(corrupted("snapshot belongs to another partition"));
        }

        let reader = Self {
            file: file.clone(),
            path: path.to_path_buf(),
            from: body.range.from,
            pieces: body.pieces,
            pieces_read: 0,
            position: BLOCK_BYTES as u64,
            file_bytes: body.file_bytes,
            chain: 0,
            expected_chain: body.chain,
        };
        Ok(OpenedSnapshot {
            cluster_id: header.cluster_id,
            range: body.range,
            reader,
        })
    }

    /// Returns the first offset to replay after the snapshot is loaded.
    #[must_use]
    pub fn from(&self) -> i64 {
        self.from
    }

    /// Returns the file size in bytes.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.file_bytes
    }

    /// Returns the next piece, or `None` after the last.
    ///
    /// # Errors
    /// Fails if the snapshot is corrupt. The caller must then discard the earlier pieces too.
    pub async fn next(&mut self) -> Result<Option<Bytes>, StorageError> {
        if self.pieces_read == self.pieces {
            if self.chain != self.expected_chain || self.position != self.file_bytes {
                return Err(self.corrupted("snapshot contents do not match its header"));
            }
            return Ok(None);
        }

        // Read the piece's first block, whose header gives the length.
        let first = self.read_at(self.position, BLOCK_BYTES).await?;
        let mut r = Reader::new(&first);
        let (Ok(number), Ok(len), Ok(crc)) = (r.u62(), r.u32(), r.u32()) else {
            return Err(self.corrupted("unexpected end of file"));
        };
        let len = usize::try_from(len).unwrap_or(usize::MAX);
        if number != self.pieces_read || len == 0 || len > PIECE_BYTES_MAX {
            return Err(self.corrupted("invalid snapshot piece header"));
        }

        // Read the whole piece, unless it fits in that block.
        let padded_len = blocks(PIECE_HEADER_BYTES + len);
        let whole = if padded_len == BLOCK_BYTES {
            first
        } else {
            self.read_at(self.position, padded_len).await?
        };
        let data_end = PIECE_HEADER_BYTES + len;
        if whole.len() < data_end {
            return Err(self.corrupted("unexpected end of file"));
        }

        let piece = whole.slice(PIECE_HEADER_BYTES..data_end);
        let skips_crc_check = mutant::is_injected(Mutant::CorruptSnapshotTrusted);
        if piece_crc(number, &piece) != crc && !skips_crc_check {
            return Err(self.corrupted("snapshot piece checksum mismatch"));
        }

        self.chain = chained(self.chain, crc);
        self.position += padded_len as u64;
        self.pieces_read += 1;
        Ok(Some(piece))
    }

    async fn read_at(&self, at: u64, len: usize) -> Result<Bytes, StorageError> {
        self.file
            .read(IoClass::Maintenance, at, len)
            .await
            .map_err(StorageError::io("cannot read", &self.path))
    }

    fn corrupted(&self, what: &str) -> StorageError {
        StorageError::corrupt(&self.path, self.position, what)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::golden::assert_golden;

    #[test]
    fn checksums_are_stable() {
        let piece = piece_crc(1, b"piece");
        let checksums = [piece, chained(2, piece)].map(u32::to_le_bytes);
        assert_golden("snapshot-checksums", checksums.as_flattened());
    }

    #[test]
    fn header_layout_is_stable() {
        let mut body = Uuid::from_u128(1).as_bytes().to_vec();
        for (value, bytes) in (2_u64..).zip([4, 8, 8, 4, 4, 8, 8, 4]) {
            body.extend(value.to_le_bytes().iter().take(bytes));
        }
        let range = SnapshotRange {
            from: 3,
            upto: 4,
            epoch_before_from: 5,
            epoch_before_upto: 6,
        };
        let expected = HeaderBody {
            tp: TopicPartition::new(Uuid::from_u128(1), 2),
            range,
            pieces: 7,
            file_bytes: 8,
            chain: 9,
        };
        assert_eq!(decode_body(&body).unwrap(), expected);
    }
}
