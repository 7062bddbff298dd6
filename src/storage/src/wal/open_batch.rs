//! The *open batch*: a WAL batch that still accepts small write-cached appends.
//!
//! A *WAL batch* is one write to the shard's write-ahead log (WAL), padded to whole blocks. A
//! *write-cached* append (`write.caching`) is acknowledged once it is in the [staging
//! buffer](super::staging), a memory-mapped file that survives a process crash. Such appends need
//! not wait for each other to share a batch: each is added to the open batch, staged and
//! acknowledged at once. The batch is *closed*, and then written like any other, when it is full,
//! when another batch must follow it, when an fsync is due, or after a linger time.
//!
//! The number of entries is unknown until then, so an open batch has a layout of its own, in which
//! no byte ever changes:
//!
//! ```text
//!   open     | batch header | header 1 | body 1 | header 2 | body 2 |
//!   closed   | batch header | header 1 | header 2 | body 1 | body 2 | padding |
//! ```
//!
//! Only the staging buffer has the open layout. The WAL and recovery both derive the closed one
//! with [`encode_closed`], so they get the same bytes from the same entries.
//!
//! Nothing in the staging buffer says where an open batch ends. The bytes after its last entry are
//! left from earlier batches, and may be a client's imitation of an entry. Each entry header's
//! checksum is therefore combined with an [`EntryMask`], which clients cannot know.
//!
//! Unaligned WAL batches would avoid the padding too, but after a corrupt header, recovery could no
//! longer find the next batch by trying each block.

use tailwater_encryption::CIPHER_BLOCK_BYTES;
use tailwater_record::crc32c;
use tailwater_shards::{DmaBuf, Instant};
use uuid::Uuid;

use super::batch::{
    BatchChain, BatchLayout, EncodedBatch, PlannedEntry, head_bytes, in_body_order,
};
use super::format::{ENTRY_HEADER_BYTES, EntryHeader, WAL_BATCH_HEADER_BYTES, WalBatchHeader};
use super::listener::WalListener;
use super::ring::Placement;
use super::write_queue::PendingEntry;
use crate::config::blocks;

/// A secret value that is XORed into the checksums of one open batch's entry headers.
#[derive(Clone, Copy)]
pub(super) struct EntryMask([u8; 4]);

impl EntryMask {
    /// Derives the mask of the batch at `lsn` from the random ID of the staging buffers.
    pub(super) fn new(staging_id: Uuid, lsn: u64) -> Self {
        let seed = [&staging_id.as_bytes()[..], &lsn.to_le_bytes()].concat();
        Self(crc32c(&seed).to_le_bytes())
    }

    /// Masks an encoded entry header, or unmasks a masked one.
    fn toggle(self, header: &mut [u8; ENTRY_HEADER_BYTES]) {
        let checksum = &mut header[ENTRY_HEADER_BYTES - self.0.len()..];
        for (byte, mask) in checksum.iter_mut().zip(self.0) {
            *byte ^= mask;
        }
    }
}

/// Returns the space that an entry's body takes. Entries start at cipher blocks, so that adding one
/// to an encrypted staging buffer rewrites no part of the previous one.
fn body_space(entry: &EntryHeader) -> usize {
    (entry.body_len as usize).next_multiple_of(CIPHER_BLOCK_BYTES)
}

/// Returns the size of these entries in an open batch.
pub(super) fn entries_bytes(plan: &BatchLayout) -> usize {
    let bytes = |entry: &PlannedEntry| ENTRY_HEADER_BYTES + body_space(&entry.header);
    plan.entries.iter().map(bytes).sum()
}

/// The last batch of the WAL, while appends can be added to it.
pub(super) struct OpenBatch {
    /// The batch's number among all built batches.
    pub(super) id: u64,
    pub(super) placement: Placement,
    pub(super) opened_at: Instant,
    /// The batch header, whose length and entry count are placeholders.
    header: WalBatchHeader,
    mask: EntryMask,
    /// The batch in the open layout.
    bytes: Vec<u8>,
    /// The entries, with the positions of their bodies in `bytes`.
    entries: Vec<PlannedEntry>,
}

impl OpenBatch {
    /// Creates a batch without entries.
    pub(super) fn new(
        id: u64,
        placement: Placement,
        chain: BatchChain,
        mask: EntryMask,
        opened_at: Instant,
    ) -> Self {
        let header = chain.header(blocks(WAL_BATCH_HEADER_BYTES), 0);
        let mut bytes = vec![0; WAL_BATCH_HEADER_BYTES];
        header.encode_into(&mut bytes);
        Self {
            id,
            placement,
            opened_at,
            header,
            mask,
            bytes,
            entries: Vec::new(),
        }
    }

    /// Returns the batch in the open layout.
    pub(super) fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Adds the record batches `items`, whose layout is `plan`. Afterwards the plan's entries have
    /// the positions of their bodies in [`Self::bytes`].
    pub(super) fn append(&mut self, plan: &mut BatchLayout, items: &[PendingEntry]) {
        let mut items = in_body_order(plan, items).into_iter();
        for entry in &mut plan.entries {
            let header_at = self.bytes.len();
            self.bytes.extend_from_slice(&[0; ENTRY_HEADER_BYTES]);

            // Copy the entry's record batches, and patch their offsets and epochs.
            let body_at = self.bytes.len();
            while self.bytes.len() < body_at + entry.header.body_len as usize {
                let Some(PendingEntry::Batch { body, stamp, .. }) = items.next() else {
                    unreachable!("an open batch takes only record batches");
                };
                let batch_at = self.bytes.len();
                self.bytes.extend_from_slice(body);
                stamp.apply(&mut self.bytes[batch_at..]);
            }
            entry.header.body_offset = u32::try_from(body_at).expect("size is far below 4 GiB");
            entry.header.body_crc = crc32c(&self.bytes[body_at..]);
            self.bytes.resize(body_at + body_space(&entry.header), 0);

            let mut encoded = [0; ENTRY_HEADER_BYTES];
            entry.header.encode_into(&mut encoded);
            self.mask.toggle(&mut encoded);
            self.bytes[header_at..body_at].copy_from_slice(&encoded);
            self.entries.push(entry.clone());
        }
    }

    /// Encodes the batch for the WAL. Calls `placed` with each entry's log and final header.
    pub(super) fn close(&self, placed: impl Fn(&dyn WalListener, &EntryHeader)) -> EncodedBatch {
        let mut headers: Vec<_> = self.entries.iter().map(|entry| entry.header).collect();
        let mut buf = DmaBuf::zeroed(blocks(self.bytes.len()));
        let header_crc = encode_closed(&self.bytes, self.header, &mut headers, &mut buf);

        for (entry, header) in self.entries.iter().zip(&headers) {
            if let Some(log) = &entry.log {
                placed(&**log, header);
            }
        }
        EncodedBatch {
            buf: buf.freeze(),
            header_crc,
        }
    }
}

/// Writes the closed layout of the batch `open` to `into`, which must be zeroed and have the
/// batch's padded length. Updates the body positions in `entries`, and returns the checksum of the
/// batch header.
fn encode_closed(
    open: &[u8],
    header: WalBatchHeader,
    entries: &mut [EntryHeader],
    into: &mut [u8],
) -> u32 {
    let mut body_at = head_bytes(entries.len());
    for (index, entry) in entries.iter_mut().enumerate() {
        let body = &open[entry.body_offset as usize..][..entry.body_len as usize];
        into[body_at..][..body.len()].copy_from_slice(body);
        entry.body_offset = u32::try_from(body_at).expect("size is far below 4 GiB");
        entry.encode_into(&mut into[head_bytes(index)..][..ENTRY_HEADER_BYTES]);
        body_at += body_space(entry);
    }

    let header = WalBatchHeader {
        length: u32::try_from(into.len()).expect("size is far below 4 GiB"),
        entries: u32::try_from(entries.len()).expect("bounded by the size"),
        ..header
    };
    header.encode_into(into)
}

/// Closes the open batch at the start of `staged`, which comes from a staging buffer. The result
/// has the entries up to the first invalid one. Returns `None` if there are none.
pub(super) fn close_staged(staged: &[u8], mask: EntryMask) -> Option<Vec<u8>> {
    let header = WalBatchHeader::decode(staged)?.header;

    let mut entries = Vec::new();
    let mut end = WAL_BATCH_HEADER_BYTES;
    while let Some(entry) = staged_entry_at(staged, end, mask) {
        end += ENTRY_HEADER_BYTES + body_space(&entry);
        entries.push(entry);
    }
    if entries.is_empty() {
        return None;
    }

    let mut closed = vec![0; blocks(end)];
    encode_closed(staged, header, &mut entries, &mut closed);
    Some(closed)
}

/// Returns the entry whose header is at `at`, if it belongs to this batch and is complete.
fn staged_entry_at(staged: &[u8], at: usize, mask: EntryMask) -> Option<EntryHeader> {
    let mut encoded = *staged.get(at..)?.first_chunk()?;
    mask.toggle(&mut encoded);
    let entry = EntryHeader::decode(&encoded)?;

    let is_in_place = entry.body_offset as usize == at + ENTRY_HEADER_BYTES;
    (is_in_place && entry.body(staged).is_some()).then_some(entry)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::{Generation, TopicPartition};
    use crate::wal::format::{EntryKind, entry_headers};

    const STAGING_ID: Uuid = Uuid::from_u128(0x5eed);
    const LSN: u64 = 8192;

    /// Returns an open batch with one entry for each mask, and the position after each body.
    fn staged(masks: &[EntryMask]) -> (Vec<u8>, Vec<usize>) {
        let chain = BatchChain {
            generation: Generation(7),
            shard: 3,
            lsn: LSN,
            prev_lsn: 0,
            prev_crc: 0,
            durable_lsn: 0,
            confirmed_lsn: 0,
            checkpoint: 0,
        };
        let mut bytes = vec![0; WAL_BATCH_HEADER_BYTES];
        chain.header(blocks(1), 0).encode_into(&mut bytes);

        let mut ends = Vec::new();
        for (offset, mask) in (0..).zip(masks) {
            let body = [offset as u8 + 1; 1500];
            let tp = TopicPartition::new(Uuid::from_u128(5), 4);
            let entry = EntryHeader {
                body_offset: (bytes.len() + ENTRY_HEADER_BYTES) as u32,
                body_len: body.len() as u32,
                body_crc: crc32c(&body),
                ..EntryHeader::plain(EntryKind::WalExtent, tp, offset, offset + 1)
            };
            let mut encoded = [0; ENTRY_HEADER_BYTES];
            entry.encode_into(&mut encoded);
            mask.toggle(&mut encoded);

            bytes.extend(encoded);
            bytes.extend(body);
            ends.push(bytes.len());
            bytes.resize(bytes.len().next_multiple_of(CIPHER_BLOCK_BYTES), 0);
        }
        (bytes, ends)
    }

    /// Returns the number of entries that recovery finds, and checks them.
    fn recovered_entries(staged: &[u8]) -> usize {
        let Some(closed) = close_staged(staged, EntryMask::new(STAGING_ID, LSN)) else {
            return 0;
        };

        let header = WalBatchHeader::decode(&closed).unwrap().header;
        assert_eq!(header.length as usize, closed.len());
        for (index, entry) in entry_headers(&header, &closed).enumerate() {
            let body = entry.unwrap().body(&closed).unwrap();
            assert_eq!(body, [index as u8 + 1; 1500]);
        }
        header.entries as usize
    }

    #[test]
    fn interrupted_copy_keeps_complete_entries() {
        let (bytes, ends) = staged(&[EntryMask::new(STAGING_ID, LSN); 3]);
        for copied in (0..bytes.len()).step_by(37).chain(ends.clone()) {
            let mut ring = vec![0xee; 8192];
            ring[..copied].copy_from_slice(&bytes[..copied]);
            let complete = ends.iter().filter(|end| **end <= copied).count();
            assert_eq!(recovered_entries(&ring), complete, "after {copied} bytes");
        }
    }

    #[test]
    fn ignores_imitated_entry_and_entry_of_earlier_batch() {
        let own = EntryMask::new(STAGING_ID, LSN);
        let unmasked = EntryMask([0; 4]);
        let guessed = EntryMask::new(Uuid::nil(), LSN);
        let earlier = EntryMask::new(STAGING_ID, 0);
        for stale in [unmasked, guessed, earlier] {
            assert_eq!(recovered_entries(&staged(&[own, own, stale]).0), 2);
        }
    }
}
