//! Fuzzing support: fixes the checksums of mutated files so that the fuzzer reaches the code behind
//! the checksum checks. Not compiled into the broker.
//!
//! The fuzzer mutates the files of a data directory, calls [`forge`] on each, and runs recovery on
//! them. The files are those of the write-ahead log (WAL), end markers, checkpoints, indexes and
//! the root file. Fields are patched at fixed byte positions, which must match the formats'
//! encoders. An *LSN* is a byte position in a shard's WAL.

use std::collections::BTreeSet;
use std::path::Path;

use tailwater_codec::disk::{Reader, Writer};
use tailwater_record::crc32c;
use tailwater_shards::BLOCK_BYTES;
use uuid::Uuid;

use crate::checkpoint::format::{CHECKPOINT_HEADER_BYTES, CheckpointHeader};
use crate::checkpoint::reader::parse_name;
use crate::config::BLOCK;
use crate::file_header::{FileHeader, FileKind};
use crate::ids::{Generation, WalId};
use crate::wal::end_marker;
use crate::wal::file::{WalFileHeader, WalName};
use crate::wal::format::{
    DecodedHeader, ENTRY_HEADER_BYTES, EntryHeader, WAL_BATCH_HEADER_BYTES, WalBatchHeader,
};

/// Options for fixing up a mutated file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Forgery {
    /// Cluster ID to write into the file headers.
    pub cluster_id: Uuid,
    /// Whether to also fix the LSNs and back links of WAL batches and the sequence numbers of
    /// checkpoints.
    pub chain: bool,
}

/// Rewrites a file's header to match its `name`, which is relative to the data directory, and
/// recomputes all checksums.
pub fn forge(name: &Path, bytes: &mut [u8], forgery: Forgery) {
    let file = name.file_name().and_then(|name| name.to_str());
    let file = file.unwrap_or_default();
    if file == "root" {
        forge_header(FileKind::DataDirMeta, None, None, bytes);
    } else if file.ends_with(".index") {
        forge_header(FileKind::Index, None, None, bytes);
        forge_index(bytes);
    } else if let Some(name) = WalName::parse(file) {
        let id = Some(forgery.cluster_id);
        forge_header(FileKind::Wal, id, Some(name.generation), bytes);
        forge_wal(name, bytes, forgery);
    } else if let Some(key) = end_marker::parse_name(file) {
        let id = Some(forgery.cluster_id);
        forge_header(FileKind::EndMarkerFile, id, Some(key.generation), bytes);
        let slots = bytes.get_mut(BLOCK_BYTES..).unwrap_or_default();
        for slot in slots.chunks_mut(end_marker::SLOT_BYTES) {
            end_marker::forge_slot(slot, forgery.cluster_id, key);
        }
    } else if let Some(WalId { generation, shard }) = parse_name(file) {
        let id = Some(forgery.cluster_id);
        forge_header(FileKind::Checkpoint, id, Some(generation), bytes);
        forge_checkpoint(generation, shard, bytes, forgery);
    }
}

/// Returns up to `count_max` topic IDs referenced by the batches of a WAL file.
pub fn topics(bytes: &[u8], count_max: usize) -> BTreeSet<Uuid> {
    let mut found = BTreeSet::new();
    for wal_batch in (BLOCK_BYTES..bytes.len()).step_by(BLOCK_BYTES) {
        let wal_batch = bytes.get(wal_batch..).unwrap_or_default();
        let Some(DecodedHeader { header, .. }) = WalBatchHeader::decode(wal_batch) else {
            continue;
        };
        let entries = crate::wal::format::entry_headers(&header, wal_batch).flatten();
        for entry in entries.filter(|entry| entry.kind.is_extent()) {
            if found.len() < count_max {
                found.insert(entry.tp.topic);
            }
        }
    }
    found
}

/// Overwrites the bytes at position `at` with `field`, unless it does not fit.
fn put(bytes: &mut [u8], at: usize, field: &[u8]) {
    if let Some(target) = bytes.get_mut(at..at + field.len()) {
        target.copy_from_slice(field);
    }
}

/// Stores the checksum of `bytes[..at]` at position `at`.
fn put_checksum(bytes: &mut [u8], at: usize) {
    let sum = bytes.get(..at).map(crc32c).unwrap_or_default();
    put(bytes, at, &sum.to_le_bytes());
}

/// Fixes the magic, cluster ID, generation and checksum, leaving the kind-specific body unchanged.
fn forge_header(
    kind: FileKind,
    cluster_id: Option<Uuid>,
    generation: Option<Generation>,
    bytes: &mut [u8],
) {
    let Some(block) = bytes.get_mut(..BLOCK_BYTES) else {
        return;
    };

    // Encode a valid header, and copy the wanted fields from it.
    let plain = FileHeader {
        kind,
        cluster_id: cluster_id.unwrap_or_default(),
        generation: generation.unwrap_or_default(),
        body: Vec::new(),
    };
    let plain = plain.encode();
    let (magic, rest) = plain.split_at(8);
    put(block, 0, magic);
    // Skip the version and feature bits, which stay under the fuzzer's control.
    let (_, rest) = rest.split_at(12);
    let (id, rest) = rest.split_at(16);

    // The cluster ID is at byte 20, and the generation (broker run) at byte 36.
    if cluster_id.is_some() {
        put(block, 20, id);
    }
    if generation.is_some() {
        put(block, 36, rest.split_at(8).0);
    }
    put_checksum(block, BLOCK_BYTES - 4);
}

/// Byte position of the kind-specific body in a file header.
const BODY_POSITION: usize = 48;

/// Makes a WAL file's header match its name, and fixes the checksums of its batches.
fn forge_wal(name: WalName, bytes: &mut [u8], forgery: Forgery) {
    let wal_header = bytes.get(BODY_POSITION..).and_then(WalFileHeader::decode);
    let Some(wal_header) = wal_header else { return };

    // Rewrite the body's length (26 bytes: the shard and three `u64` fields), the shard and the
    // sequence number.
    let mut fields = Writer::default();
    fields.u32(26);
    fields.u16(name.shard);
    fields.u64(name.seq);
    put(bytes, BODY_POSITION - 4, fields.as_slice());
    if let Some(block) = bytes.get_mut(..BLOCK_BYTES) {
        put_checksum(block, BLOCK_BYTES - 4);
    }

    // Try every block as the start of a batch. With `chain`, link each batch to the one before it.
    let mut previous = None;
    let mut at = BLOCK_BYTES;
    while let Some(wal_batch) = bytes.get_mut(at..) {
        if wal_batch.len() < WAL_BATCH_HEADER_BYTES {
            break;
        }
        let lsn = wal_header
            .start_lsn
            .wrapping_add(at as u64)
            .wrapping_sub(BLOCK);
        let found = forge_wal_batch(name, wal_batch, lsn, previous, forgery.chain);
        at += BLOCK_BYTES;
        if forgery.chain
            && let Some(DecodedHeader { header, crc }) = found
        {
            previous = Some(PreviousBatch { lsn, crc });
            at += (header.length as usize).saturating_sub(BLOCK_BYTES);
        }
    }
}

/// The WAL batch that a forged batch links to.
#[derive(Clone, Copy)]
struct PreviousBatch {
    /// Its LSN.
    lsn: u64,
    /// The checksum of its header.
    crc: u32,
}

/// Fixes one WAL batch, and returns its header and the header's checksum. Returns `None` if the
/// header is invalid even with a correct checksum.
fn forge_wal_batch(
    name: WalName,
    wal_batch: &mut [u8],
    lsn: u64,
    previous: Option<PreviousBatch>,
    chain: bool,
) -> Option<DecodedHeader> {
    let sum_at = WAL_BATCH_HEADER_BYTES - 4;
    let mut read = wal_batch.to_vec();
    put_checksum(&mut read, sum_at);
    let mut header = WalBatchHeader::decode(&read)?.header;

    header.generation = name.generation;
    header.shard = name.shard;
    if chain {
        header.lsn = lsn;
        header.durable_lsn = header.durable_lsn.min(lsn);
        if let Some(previous) = previous {
            header.prev_lsn = previous.lsn;
            header.prev_crc = previous.crc;
        } else {
            header.prev_lsn = header.prev_lsn.min(lsn);
        }
    }
    let sum = header.encode_into(wal_batch);

    let headers = WAL_BATCH_HEADER_BYTES
        ..WAL_BATCH_HEADER_BYTES + header.entries as usize * ENTRY_HEADER_BYTES;
    for at in headers.step_by(ENTRY_HEADER_BYTES) {
        forge_entry(wal_batch, at);
    }
    Some(DecodedHeader { header, crc: sum })
}

/// Fixes the checksums of an entry's body and header, if the body lies within the WAL batch.
fn forge_entry(wal_batch: &mut [u8], at: usize) -> Option<()> {
    let mut header = wal_batch.get(at..at + ENTRY_HEADER_BYTES)?.to_vec();
    put_checksum(&mut header, ENTRY_HEADER_BYTES - 4);
    let mut entry = EntryHeader::decode(&header)?;
    let body = wal_batch.get(entry.body_offset as usize..)?;
    entry.body_crc = crc32c(body.get(..entry.body_len as usize)?);
    entry.encode_into(wal_batch.get_mut(at..at + ENTRY_HEADER_BYTES)?);
    Some(())
}

/// Makes a checkpoint file's header match its name, and fixes the checksums of its records.
fn forge_checkpoint(
    generation: Generation,
    shard: u16,
    bytes: &mut [u8],
    forgery: Forgery,
) -> Option<()> {
    let mut fields = Reader::new(bytes.get(BODY_POSITION..)?);
    let _shard = fields.u16().ok()?;
    let counter = fields.u62().ok()?;

    // Rewrite the body's length (10 bytes: the shard and the counter) and the shard.
    put(bytes, BODY_POSITION - 4, &10_u32.to_le_bytes());
    put(bytes, BODY_POSITION, &shard.to_le_bytes());
    let id = Some(forgery.cluster_id);
    forge_header(FileKind::Checkpoint, id, Some(generation), bytes);

    // Fix each record. Its header has the file's counter at byte 8, its sequence number at 16, the
    // body's length at 24 and the body's checksum at 28.
    let mut at = BLOCK_BYTES;
    let mut seq = 0_u64;
    while let Some(checkpoint_record) = bytes.get_mut(at..) {
        if checkpoint_record.len() < CHECKPOINT_HEADER_BYTES {
            break;
        }
        if forgery.chain {
            put(checkpoint_record, 8, &counter.to_le_bytes());
            put(checkpoint_record, 16, &seq.to_le_bytes());
        }
        let mut length = Reader::new(checkpoint_record.get(24..)?);
        let body_len = length.u32().ok()? as usize;
        let body = checkpoint_record
            .get(CHECKPOINT_HEADER_BYTES..)?
            .get(..body_len);
        if let Some(sum) = body.map(crc32c) {
            put(checkpoint_record, 28, &sum.to_le_bytes());
        }
        put_checksum(checkpoint_record, CHECKPOINT_HEADER_BYTES - 4);

        at += CheckpointHeader::decode(checkpoint_record)
            .map_or(BLOCK_BYTES, |header| header.total());
        seq += 1;
    }
    Some(())
}

/// Fixes the checksums of an index file's entries and header.
fn forge_index(bytes: &mut [u8]) -> Option<()> {
    // The base offset, length, largest timestamp and interval precede the entry count and checksum.
    let mut count = Reader::new(bytes.get(BODY_POSITION + 32..)?);
    let count = count.u32().ok()? as usize;
    let entries = bytes.get(BLOCK_BYTES..)?.get(..count.checked_mul(16)?)?;
    let sum = crc32c(entries);
    put(bytes, BODY_POSITION + 36, &sum.to_le_bytes());
    put_checksum(bytes.get_mut(..BLOCK_BYTES)?, BLOCK_BYTES - 4);
    Some(())
}
