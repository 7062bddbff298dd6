//! The end marker: a small file beside a shard's write-ahead log (WAL), away from the WAL's own
//! blocks. It records how far the WAL is durable, and each log's end offset at that point. It is
//! similar to Kafka's recovery point checkpoint.
//!
//! When recovery finds an invalid *WAL batch* (one write to the WAL), it must decide whether a
//! crash tore that write, or whether durable data was damaged. Later batches prove that a batch was
//! durable, because each header records how far the WAL was durable. For the last batches the only
//! such proof is the empty *no-op batch* that an idle WAL writes in the next block, and one bad
//! disk region can destroy both. The end marker is a second proof, and also identifies the
//! partitions whose records a lost batch held.
//!
//! The WAL reports each durable batch to [`EndMarkerFile::note`], and a task calls
//! [`EndMarkerFile::persist`]. Recovery calls [`read_all`]. No acknowledgement waits for the
//! marker, so it lags. An idle WAL writes it durably along with the no-op batch; a busy WAL writes
//! it every `end_marker_interval_ms` without an fsync.
//!
//! Each *generation* (run of the broker) has one file per shard. The file has two *slots*, each
//! with a whole marker: a *row* per log, and *LSNs*, which are byte positions in the WAL.
//!
//! Two slots are written alternately, so that a torn write leaves the other intact. Invariant: a
//! slot describes only data that was durable before the slot was written, so any readable slot is
//! correct, whatever happened to later ones. A slot lists at most [`ROWS_MAX`] logs, the most
//! recently changed, and `complete_from` gives the first LSN that it fully covers.
//!
//! Writing the marker before every acknowledgement would detect every loss, but double a single
//! producer's latency. A second no-op batch or a trailer would be lost with the WAL file, and
//! describing each batch in the next one would not cover the last.
//!
//! The `mutant::` calls inject deliberate bugs, which only the simulator's self-test enables.
#![deny(clippy::indexing_slicing)]

use std::cell::{Cell, RefCell};
use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::ops::Range;
use std::path::{Path, PathBuf};

use tailwater_codec::disk::{Reader, Writer};
use tailwater_codec::{DecodeError, MalformedReason};
use tailwater_record::crc32c;
use tailwater_shards::mutant::{self, Mutant};
use tailwater_shards::sync::{Notify, Semaphore};
use tailwater_shards::{BLOCK_BYTES, DmaBuf, File, Instant, IoClass, OpenOptions, dir, fatal, now};
use uuid::Uuid;

use super::progress::InFlightBatch;
use crate::config::blocks;
use crate::error::StorageError;
use crate::file_header::{FileHeader, FileKind, HeaderProblem};
use crate::ids::{Generation, Timeline, TopicPartition, WalId};
use crate::read_retry::read_whole;

/// Maximum number of logs in a slot.
const ROWS_MAX: usize = 680;
/// Size of a log's row without its timeline (truncation count). Timelines are stored after all
/// rows, and are absent in files from early versions.
const ROW_BYTES: usize = 44;
pub(crate) const SLOT_BYTES: usize = 32 << 10;
/// Size of a slot's prefix, which holds the length and checksum of the rest.
const SLOT_PREFIX_BYTES: usize = 8;
const SLOT_MAGIC: u32 = 0x5457_6e64;

/// A log's offsets, and the LSN of the last WAL batch that changed it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct LogEndEntry {
    pub(crate) tp: TopicPartition,
    pub(crate) timeline: Timeline,
    pub(crate) end: i64,
    pub(crate) log_start: i64,
    pub(crate) lsn: u64,
}

/// The contents of one end marker slot.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct WalEndMarker {
    /// The number of slots written so far. The slot with the higher number is the newer one.
    seq: u64,
    /// Every WAL batch that starts below this LSN was durable, and so were the records of its
    /// [unconfirmed entries](super::unconfirmed).
    pub(crate) durable_lsn: u64,
    /// The per-log rows and `metadata_end` reflect every WAL batch from this LSN up to
    /// `durable_lsn`.
    pub(crate) complete_from: u64,
    /// Metadata entries below this number were durable.
    pub(crate) metadata_end: u64,
    pub(crate) rows: Vec<LogEndEntry>,
}

pub(crate) fn file_name(generation: Generation, shard: u16) -> String {
    format!("{:010}-{shard:05}.ends", generation.0)
}

/// Returns the generation and shard of an end marker file name.
pub(crate) fn parse_name(name: &str) -> Option<WalId> {
    let (generation, shard) = name.strip_suffix(".ends")?.split_once('-')?;
    let generation = Generation(generation.parse().ok()?);
    let shard = shard.parse().ok()?;
    (file_name(generation, shard) == name).then_some(WalId { generation, shard })
}

/// The LSN range whose WAL batches an end marker fully covers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct LsnRange {
    from: u64,
    upto: u64,
}

impl LsnRange {
    /// Returns whether this range contains all of `from..upto`.
    pub(crate) fn accounts_for(&self, from: u64, upto: u64) -> bool {
        self.from <= from && upto <= self.upto
    }
}

impl WalEndMarker {
    pub(crate) fn lsn_range(&self) -> LsnRange {
        LsnRange {
            from: self.complete_from,
            upto: self.durable_lsn,
        }
    }

    /// Encodes a slot of the file of this generation and shard.
    fn encode(&self, cluster_id: Uuid, WalId { generation, shard }: WalId) -> DmaBuf {
        let mut w = Writer::default();
        w.u32(SLOT_MAGIC);
        w.uuid(cluster_id);
        w.u64(generation.0);
        w.u16(shard);
        w.u64(self.seq);
        w.u64(self.durable_lsn);
        w.u64(self.complete_from);
        w.u64(self.metadata_end);

        w.count(self.rows.len());
        for row in &self.rows {
            w.uuid(row.tp.topic);
            w.i32(row.tp.partition);
            w.i64(row.end);
            w.i64(row.log_start);
            w.u64(row.lsn);
        }
        for row in &self.rows {
            w.u32(row.timeline.0);
        }
        assert!(
            SLOT_PREFIX_BYTES + w.len() <= SLOT_BYTES,
            "rows must fit in a slot"
        );

        // Put the length and the checksum before the contents.
        let mut buf = DmaBuf::zeroed(blocks(SLOT_PREFIX_BYTES + w.len()));
        let (prefix, rest) = buf.split_at_mut(SLOT_PREFIX_BYTES);
        let len = u32::try_from(w.len()).expect("slot size fits in u32");
        let len_and_crc = u64::from(crc32c(w.as_slice())) << 32 | u64::from(len);
        prefix.copy_from_slice(&len_and_crc.to_le_bytes());
        let (contents, _) = rest.split_at_mut(w.len());
        contents.copy_from_slice(w.as_slice());
        buf
    }

    /// Decodes a slot. Returns `None` if it is invalid or belongs to another file.
    fn decode(slot: &[u8], cluster_id: Uuid, key: WalId) -> Option<Self> {
        let mut r = Reader::new(slot);
        let len = r.u32().ok()?;
        let sum = r.u32().ok()?;
        let covered = r.take(usize::try_from(len).ok()?).ok()?;
        if crc32c(covered) != sum {
            return None;
        }
        Self::read(&mut Reader::new(covered), cluster_id, key).ok()
    }

    fn read(
        r: &mut Reader<'_>,
        cluster_id: Uuid,
        WalId { generation, shard }: WalId,
    ) -> Result<Self, DecodeError> {
        let belongs_to_file = r.u32()? == SLOT_MAGIC
            && r.uuid()? == cluster_id
            && Generation(r.u62()?) == generation
            && r.u16()? == shard;
        if !belongs_to_file {
            return Err(r.error(MalformedReason::Invalid("end marker identity")));
        }

        let mut found = Self {
            seq: r.u62()?,
            durable_lsn: r.u62()?,
            complete_from: r.u62()?,
            metadata_end: r.u62()?,
            rows: Vec::new(),
        };

        for _ in 0..r.count(ROW_BYTES)? {
            let row = LogEndEntry {
                tp: TopicPartition::new(r.uuid()?, r.i32()?),
                timeline: Timeline::FIRST,
                end: r.i64()?,
                log_start: r.i64()?,
                lsn: r.u62()?,
            };
            // The checksum matches, but the broker never writes such a row.
            if row.log_start < 0 || row.log_start > row.end {
                return Err(r.error(MalformedReason::Invalid("log offsets")));
            }
            found.rows.push(row);
        }

        // The timelines follow the rows, except in files from early versions.
        for row in &mut found.rows {
            row.timeline = Timeline(r.u32().unwrap_or(0));
        }
        Ok(found)
    }
}

/// Fuzzing support: sets a slot's identity fields to match its file, and recomputes its checksum.
#[cfg(feature = "fuzzing")]
pub(crate) fn forge_slot(
    slot: &mut [u8],
    cluster_id: Uuid,
    WalId { generation, shard }: WalId,
) -> Option<()> {
    let (sum, covered) = slot.split_at_mut_checked(SLOT_PREFIX_BYTES)?;
    let len = usize::try_from(Reader::new(sum).u32().ok()?).ok()?;
    let covered = covered.get_mut(..len)?;

    let mut identity = Writer::default();
    identity.u32(SLOT_MAGIC);
    identity.uuid(cluster_id);
    identity.u64(generation.0);
    identity.u16(shard);
    covered
        .get_mut(..identity.len())?
        .copy_from_slice(identity.as_slice());

    let len_and_crc = u64::from(crc32c(covered)) << 32 | len as u64;
    sum.copy_from_slice(&len_and_crc.to_le_bytes());
    Some(())
}

/// Reads the end markers of all unretired generations, skipping those without a valid slot.
pub(crate) async fn read_all(
    wal_dir: &Path,
    cluster_id: Uuid,
    retired_below: Generation,
) -> Result<BTreeMap<WalId, WalEndMarker>, StorageError> {
    let mut found = BTreeMap::new();
    let exists = dir::exists(wal_dir).await;
    if !exists.map_err(StorageError::io("cannot check the existence of", wal_dir))? {
        return Ok(found);
    }

    let entries = dir::list(wal_dir).await;
    for entry in entries.map_err(StorageError::io("cannot list", wal_dir))? {
        let key = parse_name(&entry.name).filter(|key| key.generation >= retired_below);
        let Some(key) = key else { continue };
        let path = wal_dir.join(&entry.name);
        let bytes = read_whole(&path).await?;
        // Refuse only an unsupported format. A damaged file header does not invalidate the slots,
        // which carry their own identity.
        if let Err(HeaderProblem::Unsupported(error)) =
            FileHeader::decode(FileKind::EndMarkerFile, &path, &bytes)
        {
            return Err(error);
        }

        let slots = bytes.get(BLOCK_BYTES..).unwrap_or_default();
        let newest = slots
            .chunks(SLOT_BYTES)
            .take(2)
            .filter_map(|slot| WalEndMarker::decode(slot, cluster_id, key))
            .max_by_key(|marker| marker.seq);
        if let Some(marker) = newest {
            found.insert(key, marker);
        }
    }
    Ok(found)
}

/// A [`LogEndEntry`] without its partition, which is its key.
#[derive(Debug, Clone, Copy)]
struct LogEnd {
    timeline: Timeline,
    end: i64,
    log_start: i64,
    lsn: u64,
}

/// The log offsets accumulated from this generation's durable WAL batches.
#[derive(Debug, Default)]
struct LogEnds {
    rows: BTreeMap<TopicPartition, LogEnd>,
    complete_from: u64,
    metadata_end: u64,
    durable_lsn: u64,
    seq: u64,
}

impl LogEnds {
    /// Applies a WAL batch that has become durable.
    fn note(&mut self, batch: &InFlightBatch) {
        for update in &batch.log_updates {
            if update.is_unconfirmed {
                continue;
            }
            let tp = update.log.topic_partition();
            self.note_log(
                tp,
                update.log.timeline(),
                update.end,
                update.log_start,
                batch.lsn,
            );
        }
        for relocated in &batch.relocated {
            let tp = relocated.item.log.topic_partition();
            let span = &relocated.item.span;
            self.note_log(tp, span.timeline, Some(span.end), None, batch.lsn);
        }

        self.metadata_end = self.metadata_end.max(batch.metadata_end);
        self.durable_lsn = self.durable_lsn.max(batch.end_lsn);

        // Let rows accumulate beyond a slot's capacity, so that they are not sorted for every
        // batch.
        if self.rows.len() > 2 * ROWS_MAX {
            self.drop_oldest_rows();
        }
    }

    /// Raises a log's offsets for a change in the WAL batch at `lsn`. A newer timeline means that
    /// the log was truncated, and resets the offsets. A change in an older timeline is ignored.
    fn note_log(
        &mut self,
        tp: TopicPartition,
        timeline: Timeline,
        end: Option<i64>,
        log_start: Option<i64>,
        lsn: u64,
    ) {
        let empty_row = LogEnd {
            timeline,
            end: 0,
            log_start: 0,
            lsn,
        };
        let row = self.rows.entry(tp).or_insert(empty_row);
        match timeline.cmp(&row.timeline) {
            Ordering::Less => return,
            Ordering::Equal => {}
            Ordering::Greater => *row = empty_row,
        }

        row.log_start = row.log_start.max(log_start.unwrap_or(0));
        // Records below the log start offset must have been appended earlier, so the log end offset
        // is at least the log start offset.
        row.end = row.end.max(end.unwrap_or(0)).max(row.log_start);
        row.lsn = row.lsn.max(lsn);
    }

    /// Keeps only the most recently changed rows that fit in a slot.
    fn drop_oldest_rows(&mut self) {
        if self.rows.len() <= ROWS_MAX {
            return;
        }

        // Drop all rows of a WAL batch together. The marker then covers only later batches.
        let mut lsns: Vec<u64> = self.rows.values().map(|row| row.lsn).collect();
        lsns.sort_unstable_by(|a, b| b.cmp(a));
        let Some(&newest_dropped_lsn) = lsns.get(ROWS_MAX) else {
            return;
        };
        self.rows.retain(|_, row| row.lsn > newest_dropped_lsn);
        self.complete_from = self.complete_from.max(newest_dropped_lsn + 1);
    }

    /// Builds the next end marker, and gives it the next `seq`. `covered` starts where recovery
    /// starts to replay the WAL, and ends at the confirmed LSN. Drops the rows below it, because
    /// the checkpoint covers them.
    fn next_marker(&mut self, covered: Range<u64>) -> WalEndMarker {
        self.rows.retain(|_, row| row.lsn >= covered.start);
        self.drop_oldest_rows();
        self.seq += 1;

        let row = |(tp, row): (&TopicPartition, &LogEnd)| LogEndEntry {
            tp: *tp,
            timeline: row.timeline,
            end: row.end,
            log_start: row.log_start,
            lsn: row.lsn,
        };
        WalEndMarker {
            seq: self.seq,
            durable_lsn: self.durable_lsn.min(covered.end),
            complete_from: self.complete_from,
            metadata_end: self.metadata_end,
            rows: self.rows.iter().map(row).collect(),
        }
    }
}

/// Writer of a shard's end marker file for this generation.
pub(super) struct EndMarkerFile {
    generation: Generation,
    shard: u16,
    cluster_id: Uuid,
    dir: PathBuf,
    /// Created on the first write.
    file: RefCell<Option<File>>,
    ends: RefCell<LogEnds>,
    /// Time of the oldest change that is not yet in the file.
    pub(super) changed_at: Cell<Option<Instant>>,
    /// Whether the last slot was written without an fsync.
    unsynced: Cell<bool>,
    /// Whether an immediate durable write has been requested.
    pub(super) is_durable_write_requested: Cell<bool>,
    /// Wakes the task that writes the marker.
    pub(super) writer_work: Notify,
    /// Serializes writes and the closing of the file.
    writing: Semaphore,
}

impl EndMarkerFile {
    pub(super) fn new(
        wal_dir: &Path,
        cluster_id: Uuid,
        WalId { generation, shard }: WalId,
        durable_lsn: u64,
    ) -> Self {
        let ends = LogEnds {
            durable_lsn,
            complete_from: durable_lsn,
            ..LogEnds::default()
        };
        Self {
            generation,
            shard,
            cluster_id,
            dir: wal_dir.into(),
            file: RefCell::new(None),
            ends: RefCell::new(ends),
            changed_at: Cell::new(None),
            unsynced: Cell::new(false),
            is_durable_write_requested: Cell::new(false),
            writer_work: Notify::new(),
            writing: Semaphore::new(1),
        }
    }

    /// Records that this WAL batch and all earlier ones are durable.
    pub(super) fn note(&self, batch: &InFlightBatch) {
        if batch.log_updates.is_empty() && batch.relocated.is_empty() && batch.metadata_end == 0 {
            // No-op batches need no proof of durability.
            return;
        }
        self.ends.borrow_mut().note(batch);
        self.mark_changed();
    }

    /// Records the end of a log whose [unconfirmed entry](super::unconfirmed) is now confirmed.
    pub(super) fn note_confirmed(&self, row: &LogEndEntry) {
        let mut ends = self.ends.borrow_mut();
        ends.note_log(row.tp, row.timeline, Some(row.end), None, row.lsn);
        self.mark_changed();
    }

    fn mark_changed(&self) {
        if self.changed_at.get().is_none() {
            self.changed_at.set(Some(now()));
            self.writer_work.notify_one();
        }
    }

    /// Requests an immediate durable write, because the WAL has become idle.
    pub(super) fn request_durable_write(&self) {
        if self.changed_at.get().is_some() || self.unsynced.get() {
            self.is_durable_write_requested.set(true);
            self.writer_work.notify_one();
        }
    }

    /// Writes the end marker if it has changed, with an fsync if `durably` is set. `covered` returns
    /// the LSNs from where recovery starts to replay the WAL up to the confirmed LSN.
    pub(super) async fn persist(&self, covered: impl FnOnce() -> Range<u64>, durably: bool) {
        let _writing = self.writing.acquire(1).await;
        self.is_durable_write_requested.set(false);

        // An unchanged marker is written again if it must be durable and its last write was not.
        let has_changed = self.changed_at.take().is_some();
        let needs_write = has_changed || (durably && self.unsynced.get());
        if !needs_write || mutant::is_injected(Mutant::EndMarkerNotWritten) {
            return;
        }

        self.unsynced.set(!durably);
        if let Err(error) = self.write(covered(), durably).await {
            if !error.is_no_space() {
                fatal(&format!("failed to write the WAL end marker: {error}"));
            }
            tracing::warn!(%error, "not enough disk space for the WAL end marker file");

            // Count the marker as changed again, so that the write is retried after the interval.
            self.changed_at.set(Some(now()));
        }
    }

    /// Writes the current marker to the older of the two slots.
    async fn write(&self, covered: Range<u64>, durably: bool) -> Result<(), StorageError> {
        let opened = self.file.borrow().clone();
        let file = match opened {
            Some(file) => file,
            None => self.create().await?,
        };

        let marker = self.ends.borrow_mut().next_marker(covered);
        let slot_index = marker.seq % 2;
        let position = BLOCK_BYTES as u64 + slot_index * SLOT_BYTES as u64;
        let buf = marker
            .encode(self.cluster_id, WalId::new(self.generation, self.shard))
            .freeze();
        let written = if durably {
            file.write_durable(IoClass::Maintenance, position, &buf)
                .await
        } else {
            file.write(IoClass::Maintenance, position, &buf).await
        };
        written.map_err(StorageError::io(
            "cannot write the WAL end marker in",
            &self.dir,
        ))
    }

    /// Durably creates the file. This is deferred to the first write, so that startup on a full
    /// disk works without it.
    async fn create(&self) -> Result<File, StorageError> {
        let path = self.dir.join(file_name(self.generation, self.shard));
        let file = File::open(&path, OpenOptions::CREATE)
            .await
            .map_err(StorageError::io("cannot create", &path))?;

        let mut body = Writer::default();
        body.u16(self.shard);
        let header = FileHeader {
            kind: FileKind::EndMarkerFile,
            cluster_id: self.cluster_id,
            generation: self.generation,
            body: body.into_vec(),
        };
        // Write the whole file now, so that later fsyncs do not have to allocate blocks.
        let mut buf = DmaBuf::zeroed(BLOCK_BYTES + 2 * SLOT_BYTES);
        header.encode_into(&mut buf);
        let buf = buf.freeze();
        let written = file.write_durable(IoClass::Maintenance, 0, &buf).await;
        if let Err(error) = written {
            file.close().await;
            // Remove the partial file, so that a retry can create it once space is available.
            let removed = dir::remove_file(&path).await;
            removed.map_err(StorageError::io("cannot remove", &path))?;
            return Err(StorageError::io("cannot write", &path)(error));
        }

        dir::sync(&self.dir)
            .await
            .map_err(StorageError::io("cannot sync", &self.dir))?;
        *self.file.borrow_mut() = Some(file.clone());
        Ok(file)
    }

    pub(super) async fn close(&self) {
        let _writing = self.writing.acquire(1).await;
        let file = self.file.borrow_mut().take();
        if let Some(file) = file {
            file.close().await;
        }
    }
}

#[cfg(test)]
#[allow(clippy::indexing_slicing, reason = "tests")]
mod tests {
    use super::*;

    const KEY: WalId = WalId::new(Generation(3), 1);

    fn tp(partition: i32) -> TopicPartition {
        TopicPartition::new(Uuid::from_u128(5), partition)
    }

    fn ends(logs: i32) -> LogEnds {
        let mut ends = LogEnds::default();
        for partition in 0..logs {
            let lsn = u64::try_from(partition).unwrap() * 4096;
            ends.note_log(tp(partition), Timeline(2), Some(7), None, lsn);
            ends.durable_lsn = lsn + 4096;
        }
        ends
    }

    #[test]
    fn slot_round_trips_and_detects_bit_flips() {
        let id = Uuid::from_u128(9);
        let marker = ends(2).next_marker(0..u64::MAX);
        let slot = marker.encode(id, KEY);
        assert_eq!(WalEndMarker::decode(&slot, id, KEY), Some(marker));
        assert_eq!(WalEndMarker::decode(&slot, Uuid::nil(), KEY), None);
        assert_eq!(
            WalEndMarker::decode(&slot, id, WalId::new(Generation(4), 1)),
            None
        );
        for at in 0..166 {
            let mut corrupted = slot.to_vec();
            corrupted[at] ^= 1;
            assert_eq!(WalEndMarker::decode(&corrupted, id, KEY), None, "byte {at}");
        }
    }

    #[test]
    fn full_slot_keeps_most_recently_changed_logs() {
        let most = i32::try_from(ROWS_MAX).unwrap();
        let all = ends(most).next_marker(0..u64::MAX);
        assert!(all.rows.len() == ROWS_MAX && all.lsn_range().accounts_for(0, all.durable_lsn));
        let marker = ends(most + 1).next_marker(0..u64::MAX);
        assert_eq!(marker.rows.len(), ROWS_MAX);
        assert!(!marker.lsn_range().accounts_for(0, marker.durable_lsn));
        assert!(marker.lsn_range().accounts_for(4096, marker.durable_lsn));
        assert!(
            !marker
                .lsn_range()
                .accounts_for(4096, marker.durable_lsn + 1)
        );
        assert!(marker.encode(Uuid::nil(), KEY).len() <= SLOT_BYTES);
    }

    #[test]
    fn omits_rows_below_replay_lsn() {
        let marker = ends(3).next_marker(4096..u64::MAX);
        assert_eq!(marker.rows.len(), 2);
        assert_eq!(marker.complete_from, 0);
    }

    #[test]
    fn batch_with_too_many_logs_is_not_covered() {
        let mut ends = LogEnds::default();
        for partition in 0..i32::try_from(2 * ROWS_MAX).unwrap() {
            ends.note_log(tp(partition), Timeline(2), Some(1), None, 8192);
        }
        ends.durable_lsn = 1 << 20;
        let marker = ends.next_marker(0..u64::MAX);
        assert!(marker.rows.is_empty() && !marker.lsn_range().accounts_for(8192, 1 << 20));
    }

    #[test]
    fn slot_format_is_stable() {
        let row = LogEndEntry {
            tp: tp(5),
            timeline: Timeline(6),
            end: 8,
            log_start: 7,
            lsn: 9,
        };
        let marker = WalEndMarker {
            seq: 1,
            durable_lsn: 2,
            complete_from: 3,
            metadata_end: 4,
            rows: vec![row],
        };
        crate::golden::assert_golden("end-marker-slot", &marker.encode(Uuid::from_u128(7), KEY));
    }
}
