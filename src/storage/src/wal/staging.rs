//! The staging buffer: copies of built but unwritten WAL batches, in memory that survives a process
//! crash. That memory is the page cache of a file in the data directory or on tmpfs.
//!
//! A *WAL batch* is one write to the shard's write-ahead log (WAL), and its *LSN* is its byte
//! position in that log. Each shard's buffer is a *ring*: new batches overwrite the oldest ones. A
//! *generation* is one run of the broker.
//!
//! Staged data survives `kill -9` without a disk write, because the next startup writes each batch
//! to its position in the WAL (`recovery::staging_replay`) and continues as if the writes had
//! completed. `acks=1` and topics with `write.caching` therefore wait for a memory copy, not for
//! the disk.
//!
//! A batch is stored at its LSN modulo the ring size. A table after the ring has one word per block
//! that marks whether a batch starts there. Block contents are not trusted for this, because record
//! data can imitate a batch header. An interrupted copy is detected by its checksums.
//!
//! An [open batch](super::open_batch) is copied piece by piece as it grows, in a layout of its own.
//! It keeps that layout here after it is closed, and recovery converts it.
//!
//! Invariants: an unwritten batch is never overwritten, and no table word refers to an overwritten
//! block.
//!
//! After power loss, a ring in the data directory holds an arbitrary mix of old and new pages,
//! which is equivalent to only some of the writes having completed.
//!
//! Batches are copied instead of being built in the mapped file, because a slow reader's slice
//! would block the ring, and glommio writes only from its own buffers. A separate log of single
//! appends would add a second order to keep consistent with the WAL. Only tmpfs, ext4 and XFS are
//! accepted, because a copy-on-write file system could run out of space during a copy and kill the
//! process.
//!
//! The `mutant::` calls inject deliberate bugs, which only the simulator's self-test enables.

use std::cell::Cell;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use tailwater_codec::disk::{Reader, Writer};
use tailwater_encryption::FileCipher;
use tailwater_shards::mutant::{self, Mutant};
use tailwater_shards::{BLOCK_BYTES, Instant, StagingMemory, staging};
use uuid::Uuid;

use super::file::usize_of;
use super::format::{DecodedHeader, WalBatchHeader, entry_headers};
use super::open_batch::{EntryMask, close_staged};
use crate::encryption::staging_cipher;
use crate::ids::WalId;

/// Location of a generation's staging buffers, identified by a random ID chosen at startup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct StagingLocation {
    pub(crate) dir: PathBuf,
    pub(crate) id: Uuid,
    /// Identity of the data directory that owns the staging buffers. A broker started on a copy of
    /// that directory may also replay the rings, but does not delete them.
    pub(crate) owner: u128,
}

impl StagingLocation {
    pub(crate) fn new(dir: &Path, owner: u128) -> Self {
        Self {
            dir: dir.to_owned(),
            id: Uuid::from_bytes(tailwater_shards::random_uuid()),
            owner,
        }
    }

    /// Returns whether the rings are inside the data directory, and so are moved or copied with it.
    pub(crate) fn is_in(&self, data_dir: &Path) -> bool {
        self.dir.starts_with(data_dir)
    }

    pub(crate) fn encode(&self, data_dir: &Path, into: &mut Writer) {
        into.uuid(self.id);
        into.uuid(Uuid::from_u128(self.owner));
        let dir = self.dir.strip_prefix(data_dir).unwrap_or(&self.dir);
        into.bytes(dir.as_os_str().as_bytes());
    }

    /// Decodes the location. Returns `None` if the root file was written without staging.
    pub(crate) fn decode(data_dir: &Path, from: &mut Reader<'_>) -> Option<Self> {
        let id = from.uuid().ok()?;
        let owner = from.uuid().ok()?.as_u128();
        let dir = data_dir.join(OsStr::from_bytes(from.bytes().ok()?));
        Some(Self { dir, id, owner })
    }

    pub(crate) fn path(&self, shard: u16) -> PathBuf {
        self.dir.join(format!("tailwater-{}-{shard:05}", self.id))
    }

    /// Deletes all rings of the generation. A ring that cannot be deleted is left behind unused; on
    /// tmpfs a reboot removes it.
    pub(crate) async fn remove(&self, shards: u16) {
        for shard in 0..shards {
            let path = self.path(shard);
            match staging::remove(&path).await {
                Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                    tracing::warn!(
                        %error,
                        path = %path.display(),
                        "failed to delete staging buffer"
                    );
                }
                _ => {}
            }
        }
    }
}

/// Table word for a block at which no batch starts. Otherwise the word is the batch's block-aligned
/// LSN with [`BEGINS`] set, or with [`BEGINS_OPEN`] if it has the layout of an open batch.
const NONE: u64 = 0;
const BEGINS: u64 = 1;
const BEGINS_OPEN: u64 = 2;
const WORD_BYTES: usize = size_of::<u64>();

/// Returns the size of the table for a ring of `ring_bytes`.
const fn table_bytes(ring_bytes: usize) -> usize {
    ring_bytes / BLOCK_BYTES * WORD_BYTES
}

/// What a block of the ring holds, for the [erasure](crate::erasure) of deleted records.
#[derive(Clone, Copy, Default)]
struct BlockState {
    /// The LSN of the last batch that was copied to the block. `None` if the block is all zeros.
    lsn: Option<u64>,
    /// Whether the block may have deleted records.
    is_marked: bool,
}

/// One shard's staging buffer.
pub(crate) struct Staging {
    memory: StagingMemory,
    /// The cipher of the ring. The table holds only LSNs, and is not encrypted.
    cipher: Option<Box<FileCipher>>,
    ring_bytes: usize,
    path: PathBuf,
    /// The [`StagingLocation::id`].
    id: Uuid,
    blocks: Vec<Cell<BlockState>>,
    /// Whether a block was written since the last [`Self::mark_deleted`].
    has_unmarked_blocks: Cell<bool>,
    /// The time by which the marked blocks must be erased.
    erasure_deadline: Cell<Option<Instant>>,
}

impl Staging {
    /// Creates a shard's ring. Logs a warning and returns `None` on failure.
    pub(crate) async fn create(
        location: &StagingLocation,
        shard: u16,
        bytes: usize,
    ) -> Option<Self> {
        let path = location.path(shard);
        match StagingMemory::create(&path, bytes + table_bytes(bytes)).await {
            Ok(memory) => Some(Self {
                memory,
                cipher: staging_cipher(&path),
                ring_bytes: bytes,
                path,
                id: location.id,
                blocks: vec![Cell::default(); bytes / BLOCK_BYTES],
                has_unmarked_blocks: Cell::new(false),
                erasure_deadline: Cell::new(None),
            }),
            Err(error) => {
                tracing::warn!(
                    %error,
                    path = %path.display(),
                    "failed to create staging buffer; acks=1 requests will wait for the disk write"
                );
                None
            }
        }
    }

    /// Returns whether this many bytes of unwritten batches fit in the ring at once.
    pub(crate) fn holds(&self, unwritten_bytes: u64) -> bool {
        if mutant::is_injected(Mutant::StagingOverwritten) {
            return true;
        }
        unwritten_bytes <= self.ring_bytes as u64
    }

    /// Copies a batch into the ring. Returns `false` if that would overwrite a batch at or after
    /// `unwritten_lsn`.
    pub(crate) fn put(&self, unwritten_lsn: u64, lsn: u64, wal_batch: &[u8]) -> bool {
        let end_lsn = lsn + wal_batch.len() as u64;
        if !self.holds(end_lsn - unwritten_lsn) || wal_batch.len() > self.ring_bytes {
            return false;
        }

        // Clear the table words of the blocks that are overwritten, copy the batch, which may wrap
        // around, and only then mark its start.
        let at = usize_of(lsn % self.ring_bytes as u64);
        for covered in (0..wal_batch.len()).step_by(BLOCK_BYTES) {
            let position = (at + covered) % self.ring_bytes;
            self.set_table_word(position, NONE);
            self.blocks[position / BLOCK_BYTES].take();
            self.record_copy(position, lsn);
        }
        let (first, wrapped) = wal_batch.split_at(wal_batch.len().min(self.ring_bytes - at));
        self.write_blocks(at, first);
        self.write_blocks(0, wrapped);
        self.set_table_word(at, lsn | BEGINS);
        true
    }

    /// Returns the mask for the entries of an open batch at `lsn`.
    pub(super) fn entry_mask(&self, lsn: u64) -> EntryMask {
        EntryMask::new(self.id, lsn)
    }

    /// Copies the part of an open batch that follows its first `staged_bytes`. The caller must have
    /// checked that the ring [holds](Self::holds) it.
    pub(super) fn put_open(&self, lsn: u64, open_batch: &[u8], staged_bytes: usize) {
        if staged_bytes > 0 && mutant::is_injected(Mutant::OpenBatchNotStaged) {
            return;
        }

        let start = usize_of(lsn % self.ring_bytes as u64);
        let mut from = staged_bytes;
        while from < open_batch.len() {
            let block_start = from - from % BLOCK_BYTES;
            let block_end = open_batch.len().min(block_start + BLOCK_BYTES);
            let at = (start + block_start) % self.ring_bytes;
            if from == block_start {
                self.set_table_word(at, NONE);
            }
            self.record_copy(at, lsn);
            self.write_block(at, &open_batch[block_start..block_end], from - block_start);
            from = block_end;
        }

        if staged_bytes == 0 {
            self.set_table_word(start, lsn | BEGINS_OPEN);
        }
    }

    /// Records that the block at `position` has data of the batch at `lsn`. The block stays marked,
    /// because an open batch may overwrite only a part of it.
    fn record_copy(&self, position: usize, lsn: u64) {
        self.blocks[position / BLOCK_BYTES].update(|state| BlockState {
            lsn: Some(lsn),
            ..state
        });
        self.has_unmarked_blocks.set(true);
    }

    /// Marks all blocks that have data. The ring does not know whose records they are.
    pub(super) fn mark_deleted(&self, deadline: Instant) {
        if !self.has_unmarked_blocks.take() {
            return;
        }
        for block in &self.blocks {
            block.update(|state| BlockState {
                is_marked: state.lsn.is_some(),
                ..state
            });
        }
        self.erasure_deadline
            .update(|earlier| earlier.or(Some(deadline)));
    }

    pub(super) fn erasure_deadline(&self) -> Option<Instant> {
        self.erasure_deadline.get()
    }

    pub(super) fn block_count(&self) -> usize {
        self.blocks.len()
    }

    /// Zeroes a block if it is marked, and its batch starts below `unwritten_lsn`.
    pub(super) fn erase_block(&self, index: usize, unwritten_lsn: u64) {
        let state = self.blocks[index].get();
        if state.is_marked && state.lsn.is_some_and(|lsn| lsn < unwritten_lsn) {
            self.set_table_word(index * BLOCK_BYTES, NONE);
            self.memory.write(index * BLOCK_BYTES, &[0; BLOCK_BYTES]);
            self.blocks[index].take();
        }
    }

    /// Clears the deadline, unless a marked block is left.
    pub(super) fn end_erasure(&self) {
        if !self.blocks.iter().any(|block| block.get().is_marked) {
            self.erasure_deadline.set(None);
        }
    }

    /// Writes whole blocks to the ring.
    fn write_blocks(&self, at: usize, blocks: &[u8]) {
        if self.cipher.is_none() {
            return self.memory.write(at, blocks);
        }
        for (at, block) in (at..).step_by(BLOCK_BYTES).zip(blocks.chunks(BLOCK_BYTES)) {
            self.write_block(at, block, 0);
        }
    }

    /// Writes `block`, which may be incomplete, to the ring's block at `at`, except for its first
    /// `skipped` bytes. It is encrypted first, because the kernel may write a page back at any
    /// time.
    fn write_block(&self, at: usize, block: &[u8], skipped: usize) {
        let Some(cipher) = &self.cipher else {
            return self.memory.write(at + skipped, &block[skipped..]);
        };

        let mut buffer = [0; BLOCK_BYTES];
        let encrypted = &mut buffer[..block.len()];
        cipher.encrypt(at as u64, block, encrypted);
        self.memory.write(at + skipped, &encrypted[skipped..]);
    }

    /// Writes the table word for the block at `position` in the ring.
    fn set_table_word(&self, position: usize, word: u64) {
        let at = self.ring_bytes + position / BLOCK_BYTES * WORD_BYTES;
        self.memory.write(at, &word.to_le_bytes());
    }

    /// Deletes the ring. Call this only when all batches are durable.
    pub(crate) async fn remove(&self) {
        if let Err(error) = staging::remove(&self.path).await {
            tracing::warn!(%error, path = %self.path.display(), "failed to delete staging buffer");
        }
    }
}

/// A complete WAL batch found in a staging buffer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Staged {
    pub(crate) header: WalBatchHeader,
    /// The header's checksum, which the next batch stores as `prev_crc`.
    pub(crate) crc: u32,
    pub(crate) bytes: Vec<u8>,
}

/// Decrypts the contents of the staging buffer at `path`, if the data directory is encrypted.
pub(crate) fn decrypt_ring(path: &Path, mut contents: Vec<u8>) -> Vec<u8> {
    if let Some(cipher) = staging_cipher(path) {
        // The file has one table word for each block of the ring, which gives the number of blocks.
        let blocks = contents.len() / (BLOCK_BYTES + WORD_BYTES);
        let (all_blocks, _) = contents.as_chunks_mut::<BLOCK_BYTES>();
        let ring = all_blocks.iter_mut().take(blocks);
        for (at, block) in (0..).step_by(BLOCK_BYTES).zip(ring) {
            let encrypted = *block;
            cipher.decrypt(at, &encrypted, block);
        }
    }
    contents
}

/// Returns the complete batches of one WAL from the contents of its staging buffer, in LSN order.
/// An open batch is closed after its last complete entry. `id` is the [`StagingLocation::id`].
pub(crate) fn staged_batches(contents: &[u8], id: Uuid, wal: WalId) -> Vec<Staged> {
    // The file has one table word for each block of the ring, which gives the number of blocks.
    let blocks = contents.len() / (BLOCK_BYTES + WORD_BYTES);
    let Some((ring, table)) = contents.split_at_checked(blocks * BLOCK_BYTES) else {
        return Vec::new();
    };

    // Repeat the ring, so that a batch that wraps around is contiguous.
    let repeated = ring.repeat(2);

    // Look for a batch at each block that the table marks as a start.
    let (words, _) = table.as_chunks::<WORD_BYTES>();
    let mut found = Vec::new();
    for (block, word) in words.iter().take(blocks).enumerate() {
        let word = u64::from_le_bytes(*word);
        let lsn = word & !(BEGINS | BEGINS_OPEN);
        let rest = &repeated[block * BLOCK_BYTES..][..ring.len()];
        let staged = match word - lsn {
            BEGINS => whole_batch(rest),
            BEGINS_OPEN => {
                close_staged(rest, EntryMask::new(id, lsn)).and_then(|closed| whole_batch(&closed))
            }
            _ => None,
        };

        if let Some(staged) = staged
            && staged.header.lsn == lsn
            && WalId::new(staged.header.generation, staged.header.shard) == wal
        {
            found.push(staged);
        }
    }

    found.sort_unstable_by_key(|staged| staged.header.lsn);
    found
}

/// Returns the batch at the start of `bytes`, if all its checksums match.
fn whole_batch(bytes: &[u8]) -> Option<Staged> {
    let DecodedHeader { header, crc } = WalBatchHeader::decode(bytes)?;
    let bytes = bytes.get(..usize::try_from(header.length).ok()?)?;

    let is_whole = entry_headers(&header, bytes)
        .all(|entry| entry.is_some_and(|entry| entry.body(bytes).is_some()));
    is_whole.then(|| Staged {
        header,
        crc,
        bytes: bytes.to_vec(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::{Generation, TopicPartition};
    use crate::wal::format::{EntryHeader, EntryKind, WAL_BATCH_HEADER_BYTES};
    use tailwater_record::crc32c;

    const GENERATION: Generation = Generation(7);
    const RING_BYTES: usize = 8 * BLOCK_BYTES;

    /// Builds a WAL batch of `blocks` blocks with one extent that fills them.
    fn wal_batch(lsn: u64, blocks: usize) -> Vec<u8> {
        let at = 0..blocks * BLOCK_BYTES;
        wal_batch_from(
            lsn,
            at.map(|at| (lsn / 4096) as u8 ^ (at % 251) as u8).collect(),
        )
    }

    /// Builds a WAL batch from `bytes`, overwriting their start with the headers.
    fn wal_batch_from(lsn: u64, mut bytes: Vec<u8>) -> Vec<u8> {
        let len = bytes.len();
        let body = WAL_BATCH_HEADER_BYTES + crate::wal::format::ENTRY_HEADER_BYTES;
        let tp = TopicPartition::new(Uuid::from_u128(5), 4);
        let mut entry = EntryHeader::plain(EntryKind::WalExtent, tp, 10, 20);
        entry.body_offset = u32::try_from(body).unwrap();
        entry.body_len = u32::try_from(len - body).unwrap();
        entry.body_crc = crc32c(&bytes[body..]);
        entry.encode_into(&mut bytes[WAL_BATCH_HEADER_BYTES..body]);
        let header = WalBatchHeader {
            generation: GENERATION,
            shard: 3,
            lsn,
            prev_lsn: lsn,
            prev_crc: 0,
            length: u32::try_from(len).unwrap(),
            durable_lsn: 0,
            confirmed_lsn: 0,
            entries: 1,
            checkpoint: 0,
        };
        header.encode_into(&mut bytes);
        bytes
    }

    fn empty() -> Vec<u8> {
        vec![0; RING_BYTES + table_bytes(RING_BYTES)]
    }

    /// Simulates a [`Staging::put`] that is interrupted after `upto` bytes.
    fn put_upto(left: &mut [u8], lsn: u64, wal_batch: &[u8], upto: usize) {
        let word = |at: usize| {
            let begin = RING_BYTES + at % RING_BYTES / BLOCK_BYTES * WORD_BYTES;
            begin..begin + WORD_BYTES
        };
        for at in (0..wal_batch.len()).step_by(BLOCK_BYTES) {
            left[word(lsn as usize + at)].fill(0);
        }
        for (at, byte) in wal_batch[..upto].iter().enumerate() {
            left[(lsn as usize + at) % RING_BYTES] = *byte;
        }
        if upto == wal_batch.len() {
            left[word(lsn as usize)].copy_from_slice(&(lsn | BEGINS).to_le_bytes());
        }
    }

    fn put(left: &mut [u8], lsn: u64, wal_batch: &[u8]) {
        put_upto(left, lsn, wal_batch, wal_batch.len());
    }

    fn batches_of(ring: &[u8], generation: Generation, shard: u16) -> Vec<Staged> {
        staged_batches(ring, Uuid::nil(), WalId::new(generation, shard))
    }

    fn lsns(ring: &[u8]) -> Vec<u64> {
        let found = batches_of(ring, GENERATION, 3);
        found.iter().map(|staged| staged.header.lsn).collect()
    }

    #[test]
    fn finds_complete_batches_in_order_across_wraparound() {
        let mut ring = empty();
        let mut lsn = 0;
        let mut put_so_far = Vec::new();
        for blocks in [1, 3, 2, 4, 1, 5, 2, 8, 1] {
            let wal_batch = wal_batch(lsn, blocks);
            put(&mut ring, lsn, &wal_batch);
            put_so_far.push((lsn, wal_batch));
            lsn += (blocks * BLOCK_BYTES) as u64;
            let whole = put_so_far
                .iter()
                .filter(|(at, _)| at + RING_BYTES as u64 >= lsn);
            let whole: Vec<_> = whole.collect();
            let found = batches_of(&ring, GENERATION, 3);
            assert_eq!(found.len(), whole.len());
            for (staged, (at, bytes)) in found.iter().zip(whole) {
                assert_eq!((staged.header.lsn, &staged.bytes), (*at, bytes));
            }
        }
        assert!(
            batches_of(&ring, GENERATION, 2).is_empty(),
            "batches of another shard must be ignored"
        );
        assert!(
            batches_of(&ring, Generation(8), 3).is_empty(),
            "batches of another generation must be ignored"
        );
    }

    #[test]
    fn ignores_partial_copy_and_overwritten_batch() {
        let old = wal_batch(0, 3);
        let other = wal_batch(3 * BLOCK_BYTES as u64, 5);
        let new = wal_batch(RING_BYTES as u64, 3);
        for upto in [0, 1, 100, 4095, 4096, 4097, 9000, 3 * BLOCK_BYTES - 1] {
            let mut ring = empty();
            put(&mut ring, 0, &old);
            put(&mut ring, 3 * BLOCK_BYTES as u64, &other);
            put_upto(&mut ring, RING_BYTES as u64, &new, upto);
            assert_eq!(lsns(&ring), [3 * BLOCK_BYTES as u64], "after {upto} bytes");
        }
        assert!(lsns(&[]).is_empty());
    }

    /// Record data from a client may look like a WAL batch, at exactly the position where that
    /// batch would be.
    #[test]
    fn ignores_record_that_mimics_wal_batch() {
        let mut ring = empty();
        let forged = wal_batch(2 * BLOCK_BYTES as u64, 1);
        let mut record = vec![7; 4 * BLOCK_BYTES];
        record[2 * BLOCK_BYTES..3 * BLOCK_BYTES].copy_from_slice(&forged);
        put(
            &mut ring,
            2 * BLOCK_BYTES as u64,
            &wal_batch(2 * BLOCK_BYTES as u64, 1),
        );
        put(&mut ring, 0, &wal_batch_from(0, record));
        assert_eq!(lsns(&ring), [0]);
    }
}
