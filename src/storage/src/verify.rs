//! Offline, read-only verification of all checksums, WAL chains and indexes in a data directory.
//!
//! The write-ahead log (WAL) is a *chain*, because each write's header names the previous one. A
//! segment's newest records may be only in the WAL, so its file is checked up to `durable_len`, the
//! length that is known to be fsynced. A segment is *complete* once it is closed and entirely
//! durable in its file.
//!
//! Verification first runs the read-only part of recovery, which checks the checkpoints and the WAL
//! and yields the state of every log. It then reads each log's snapshot, segments, indexes and
//! aborted transaction files. Problems are collected in a [`VerifyReport`] and do not stop it.
#![deny(clippy::indexing_slicing)]

use std::collections::BTreeMap;
use std::path::Path;

use futures_util::future::LocalBoxFuture;
use tailwater_record::{BatchHeader, HEADER_BYTES, crc_is_valid};
use tailwater_shards::{BLOCK_BYTES, File, IoClass, OpenOptions, dir};
use uuid::Uuid;

use crate::config::StorageConfig;
use crate::error::{Corrupt, MetadataDecodeError, StorageError};
use crate::ids::TopicPartition;
use crate::log::RecoveredLog;
use crate::log::{SegmentMetadata, read_aborted};
use crate::read_retry::read_whole;
use crate::recovery::{KnownTopics, MetadataReplay, RecoveryTopicInfo, inspect};
use crate::segment::index::{CHUNK_CRC_MISMATCH, MemIndex};
use crate::segment::{aborted_path, index_path, log_path};
use crate::snapshot;

/// Size of one segment read.
const READ_BYTES: usize = 1 << 20;

/// Counts of the verified items, and the problems found.
#[derive(Debug, Clone, Default)]
pub struct VerifyReport {
    /// WAL files with a valid header.
    pub wal_files: u64,
    /// Valid WAL batches from the replay start LSN onwards.
    pub wal_batches: u64,
    /// Segment files read.
    pub segments: u64,
    /// Record batches in segments whose checksum, offset and position were verified.
    pub batches: u64,
    /// Index files that match their segment. A missing or invalid index loses no data, because it
    /// is rebuilt.
    pub indexes: u64,
    /// Valid snapshots. An invalid snapshot loses no data, because the log is replayed without it.
    pub snapshots: u64,
    /// Current checkpoint files.
    pub checkpoints: u64,
    /// Partitions referenced by checkpoints and WALs.
    pub partitions: u64,
    /// The corruption found.
    pub problems: Vec<Corrupt>,
}

/// Verifies a data directory without modifying it. No broker may be running on it, or on the
/// calling shard, whose file keys this replaces.
///
/// A torn WAL tail or a missing index is not reported. A partition whose topic directory is missing
/// is assumed to be deleted; callers that can decode the metadata should use [`verify_known`].
pub async fn verify(dir_path: &Path, wal_dir: Option<&Path>) -> VerifyReport {
    verify_directory(&unencrypted(dir_path, wal_dir)).await
}

/// Verifies like [`verify`], with the directories and master keys of `config`.
pub async fn verify_directory(config: &StorageConfig) -> VerifyReport {
    verify_topics(config, None, &|_, _| {}).await
}

fn unencrypted(dir_path: &Path, wal_dir: Option<&Path>) -> StorageConfig {
    StorageConfig {
        wal_dir: wal_dir.map(Path::to_path_buf),
        ..StorageConfig::new(dir_path)
    }
}

/// Verifies like [`verify`], but calls `known_topics` once to get the existing topics. All files of
/// their partitions must be present, and other topics are ignored. For a cluster node, it is not
/// called and all logs are verified.
pub async fn verify_known(
    dir_path: &Path,
    wal_dir: Option<&Path>,
    known_topics: impl FnOnce(
        &MetadataReplay,
    ) -> Result<BTreeMap<Uuid, RecoveryTopicInfo>, MetadataDecodeError>,
) -> VerifyReport {
    verify_with_progress(&unencrypted(dir_path, wal_dir), known_topics, |_, _| {}).await
}

/// Verifies like [`verify_known`]. Before each segment, calls `on_progress` with the segment bytes
/// that are done and their total.
pub async fn verify_with_progress(
    config: &StorageConfig,
    known_topics: impl FnOnce(
        &MetadataReplay,
    ) -> Result<BTreeMap<Uuid, RecoveryTopicInfo>, MetadataDecodeError>,
    on_progress: impl Fn(u64, u64),
) -> VerifyReport {
    verify_topics(config, Some(Box::new(known_topics)), &on_progress).await
}

/// Verifies the directory. Without `known_topics`, the existing topics are inferred from their
/// directories.
fn verify_topics<'a>(
    config: &'a StorageConfig,
    known_topics: Option<KnownTopics<'a>>,
    on_progress: &'a dyn Fn(u64, u64),
) -> LocalBoxFuture<'a, VerifyReport> {
    Box::pin(async move {
        let dir_path = config.data_dir.as_path();
        let mut report = VerifyReport::default();

        // Check the checkpoints and the WAL, and reconstruct the logs from them.
        let found = match Box::pin(inspect(config, known_topics)).await {
            Ok(found) => found,
            Err(error) => {
                report.problems.push(to_corruption(dir_path, error));
                return report;
            }
        };

        report.wal_files = found.wal_files as u64;
        report.wal_batches = found.wal_batches;
        report.checkpoints = found.checkpoints as u64;
        report.problems.extend(found.corruption);

        let segments = found.logs.iter().flat_map(|(_, log)| &log.segments);
        let total_bytes = segments.fold(0, |sum: u64, next| sum.saturating_add(next.durable_len));
        let mut done_bytes = 0_u64;
        let mut on_segment = |bytes| {
            on_progress(done_bytes, total_bytes);
            done_bytes = done_bytes.saturating_add(bytes);
        };

        // Check each log's files.
        for (tp, log) in found.logs {
            let topic_dir = tp.directory(dir_path).parent().map(Path::to_path_buf);
            let topic_dir_exists = match &topic_dir {
                Some(topic_dir) => dir::exists(topic_dir).await.unwrap_or(false),
                None => false,
            };
            let expects_segment_files = log.segments.iter().any(|segment| segment.durable_len > 0);

            // Without the metadata, a missing topic directory is taken to mean a deleted topic. A
            // log whose records are all still in the WAL may never have had a directory.
            if expects_segment_files && !topic_dir_exists && !found.topics_known {
                continue;
            }
            report.partitions += 1;
            Box::pin(verify_log(dir_path, tp, log, &mut report, &mut on_segment)).await;
        }
        report
    })
}

/// Converts any error to a problem for the report. Errors without a location are attributed to
/// `path`.
fn to_corruption(path: &Path, error: StorageError) -> Corrupt {
    match error {
        StorageError::Corrupt(corruption) => corruption,
        error => Corrupt {
            file: path.into(),
            position: 0,
            what: error.to_string(),
        },
    }
}

/// Verifies a log's files, and adds the results to `report`. Calls `on_segment` with the size of
/// each segment before reading it.
async fn verify_log(
    dir_path: &Path,
    tp: TopicPartition,
    log: RecoveredLog,
    report: &mut VerifyReport,
    on_segment: &mut impl FnMut(u64),
) {
    report.problems.extend_from_slice(&log.harmless_corruption);
    report.problems.extend(log.corruption.clone());

    match Box::pin(snapshot::verify(dir_path, tp)).await {
        Ok(exists) => report.snapshots += u64::from(exists),
        Err(error) => {
            let path = tp.directory(dir_path);
            report.problems.push(to_corruption(&path, error));
        }
    }

    // Each segment ends where the next one begins.
    let end_offsets = log.segments.iter().skip(1).map(|next| next.base);
    for (segment, end_offset) in log.segments.iter().zip(end_offsets.chain([log.end])) {
        on_segment(segment.durable_len);
        // A segment without durable bytes may have no file yet, and segments below the local log
        // start offset may already be deleted.
        if segment.durable_len == 0 || end_offset <= log.local_start() {
            continue;
        }
        report.segments += 1;

        let has_aborted_file = log.aborted.filed.contains_key(&segment.base);
        if has_aborted_file {
            let path = aborted_path(dir_path, tp, segment.name());
            if let Err(error) = Box::pin(read_aborted(&path, segment.base)).await {
                report.problems.push(Corrupt {
                    file: path,
                    position: 0,
                    what: error.to_string(),
                });
            }
        }

        let path = log_path(dir_path, tp, segment.name());
        let batches = match Box::pin(verify_segment(&path, segment, &log, report)).await {
            Ok(batches) => batches,
            Err(corruption) => {
                report.problems.push(corruption);
                continue;
            }
        };

        // Only a closed, fully flushed segment has an index file.
        if segment.closed && segment.durable_len == segment.len {
            let path = index_path(dir_path, tp, segment.name());
            match verify_index(&path, segment, &batches).await {
                Ok(exists) => report.indexes += u64::from(exists),
                Err(corruption) => report.problems.push(corruption),
            }
        }
    }
}

/// The location of a verified record batch in its segment.
struct BatchLocation {
    base_offset: i64,
    position: u64,
}

/// A failed read of a segment file.
struct ReadFailure {
    position: u64,
    what: String,
}

/// Sliding read buffer over a segment file.
struct Window<'a> {
    file: &'a File,
    bytes: Vec<u8>,
    /// Length of the consumed prefix of `bytes`.
    consumed: usize,
    /// The file position up to which bytes have been read.
    read_upto: u64,
    /// End of the verified range. Later data may have been torn by a crash.
    durable_len: u64,
    /// Index with chunk checksums, if the segment is compacted.
    index: Option<MemIndex>,
    /// The bytes after `durable_len`, if the file ends inside a large batch that was written
    /// directly to it. The WAL holds only that batch's last block.
    last_block: Option<&'a [u8]>,
}

impl<'a> Window<'a> {
    fn new(file: &'a File, durable_len: u64, index: Option<MemIndex>) -> Self {
        Self {
            index,
            file,
            bytes: Vec::new(),
            consumed: 0,
            read_upto: 0,
            durable_len,
            last_block: None,
        }
    }

    fn bytes(&self) -> &[u8] {
        self.bytes.get(self.consumed..).unwrap_or_default()
    }

    fn consume(&mut self, count: usize) {
        self.consumed += count;
    }

    /// Reads until `need` bytes are buffered or the durable range ends.
    async fn fill(&mut self, need: usize) -> Result<(), ReadFailure> {
        while self.bytes().len() < need && self.read_upto < self.durable_len {
            self.bytes.drain(..self.consumed);
            self.consumed = 0;

            let at = self.read_upto;
            let rest = usize::try_from(self.durable_len - at).unwrap_or(usize::MAX);
            let len = rest.min(READ_BYTES).next_multiple_of(BLOCK_BYTES);
            let read = self.file.read(IoClass::Maintenance, at, len).await;
            let read = read.map_err(|error| ReadFailure {
                position: at,
                what: error.to_string(),
            })?;

            // Ignore the bytes beyond the durable range.
            let durable = read.get(..read.len().min(rest)).unwrap_or_default();
            if durable.len() < len.min(rest) {
                let end = at + durable.len() as u64;
                return Err(ReadFailure {
                    position: end,
                    what: "segment file is shorter than expected".to_owned(),
                });
            }

            // The index of a compacted segment has a checksum for each chunk of the file.
            let index = self.index.as_ref();
            if let Some(at) = index.and_then(|index| index.first_corrupt_chunk(at, durable)) {
                return Err(ReadFailure {
                    position: at,
                    what: CHUNK_CRC_MISMATCH.to_owned(),
                });
            }

            self.bytes.extend_from_slice(durable);
            self.read_upto += durable.len() as u64;
        }

        // The end of the last batch may exist only in the WAL.
        if self.bytes().len() < need {
            let last_block = self.last_block.take();
            self.bytes.extend(last_block.unwrap_or_default());
        }
        Ok(())
    }
}

/// Loads the segment's index if the segment is compacted.
async fn cleaned_index(path: &Path, segment: &SegmentMetadata) -> Option<MemIndex> {
    // The version counts the segment's compactions.
    if segment.version == 0 {
        return None;
    }
    let path = path.with_extension("index");
    MemIndex::read(&path, IoClass::Maintenance, segment.base, segment.len).await
}

/// Verifies the batches in a segment's durable range. Returns their base offsets and positions.
async fn verify_segment(
    path: &Path,
    segment: &SegmentMetadata,
    log: &RecoveredLog,
    report: &mut VerifyReport,
) -> Result<Vec<BatchLocation>, Corrupt> {
    let corrupted = |position: u64, what: &str| Corrupt {
        file: path.into(),
        position,
        what: what.to_owned(),
    };
    let file = File::open(path, OpenOptions::READ)
        .await
        .map_err(|error| corrupted(0, &error.to_string()))?;
    let mut window = Window::new(
        &file,
        segment.durable_len,
        cleaned_index(path, segment).await,
    );

    // The data must end with a whole batch if the segment is complete, or if the WAL supplies the
    // rest of its last batch.
    let complete = segment.closed && segment.durable_len == segment.len;
    let last_block = log.last_blocks.get(&segment.base);
    let last_block = last_block
        .filter(|(block_position, _)| !complete && *block_position == segment.durable_len);
    window.last_block = last_block.map(|(_, bytes)| &bytes[..]);
    let ends_with_whole_batch = complete || last_block.is_some();

    let mut batches = Vec::new();
    let mut position = 0;
    let mut expected_offset = segment.base;
    while position < segment.durable_len {
        // Read the next batch: first its header, which gives its length, and then the rest.
        let read_failed = |failure: ReadFailure| corrupted(failure.position, &failure.what);
        window.fill(HEADER_BYTES).await.map_err(read_failed)?;
        let header = BatchHeader::parse(window.bytes());
        if let Ok(header) = &header {
            window
                .fill(header.total_bytes())
                .await
                .map_err(read_failed)?;
        }
        let whole_batch = match &header {
            Ok(header) => window.bytes().get(..header.total_bytes()),
            Err(_) => None,
        };
        let (Some(batch), Ok(header)) = (whole_batch, &header) else {
            // The last batch of an incomplete segment may be only partly flushed.
            let has_invalid_header = window.bytes().len() >= HEADER_BYTES && header.is_err();
            if ends_with_whole_batch || has_invalid_header {
                return Err(corrupted(position, "invalid or incomplete record batch"));
            }
            break;
        };

        // Check the batch's offset, checksum and leader epoch.
        let follows = segment
            .name()
            .follows(expected_offset, header.base_offset, log.gaps_upto);
        if !follows || header.last_offset_delta < 0 {
            return Err(corrupted(
                position,
                "record batch has an unexpected base offset",
            ));
        }
        if !crc_is_valid(batch) {
            return Err(corrupted(position, "record batch CRC mismatch"));
        }
        let epoch = log.epochs.at(header.last_offset());
        if epoch.is_some_and(|epoch| epoch != header.partition_leader_epoch) {
            return Err(corrupted(
                position,
                "record batch leader epoch does not match the log's epoch history",
            ));
        }

        report.batches += 1;
        batches.push(BatchLocation {
            base_offset: header.base_offset,
            position,
        });
        expected_offset = header.next_offset();
        position += batch.len() as u64;
        window.consume(header.total_bytes());
    }

    // The file of a complete segment must have exactly the segment's length.
    let size = file.size().await.unwrap_or_default();
    let expected_size = file.stored_len(segment.len);
    file.close().await;

    // A truncation leaves bytes after the end of the segment that it shortens. The log's timeline
    // (truncation count) is then above the segment's.
    let is_shortened = size > expected_size && segment.timeline < log.timeline;
    if complete && size != expected_size && !is_shortened {
        return Err(corrupted(
            size,
            "size of closed segment does not match the checkpoint",
        ));
    }
    Ok(batches)
}

/// Checks that every index entry points to a batch. Returns whether the index file exists.
async fn verify_index(
    path: &Path,
    segment: &SegmentMetadata,
    batches: &[BatchLocation],
) -> Result<bool, Corrupt> {
    let corrupted = |what: &str| Corrupt {
        file: path.into(),
        position: 0,
        what: what.to_owned(),
    };
    if !dir::exists(path).await.unwrap_or(false) {
        return Ok(false);
    }

    let bytes = read_whole(path)
        .await
        .map_err(|error| to_corruption(path, error))?;
    let index = MemIndex::decode(&bytes, segment.base, segment.len)
        .ok_or_else(|| corrupted("index is invalid; it will be rebuilt on demand"))?;

    for entry in index.entries() {
        let offset = segment.base + i64::from(entry.relative);
        let found = batches.binary_search_by_key(&offset, |batch| batch.base_offset);
        let batch = found.ok().and_then(|index| batches.get(index));
        if batch.is_none_or(|batch| batch.position != u64::from(entry.position)) {
            return Err(corrupted("index entry does not point to a record batch"));
        }
    }
    Ok(true)
}
