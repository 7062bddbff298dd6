//! A *run*: an immutable temporary file of index entries, sorted by the hashes of their keys. The
//! functions here block.

use std::fs::File;
use std::io::{self, BufWriter, Write as _};
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use super::{FileId, KeyHash};
use crate::merge::Origin;

const ENTRY_BYTES: usize = 40;
/// The number of entries that a lookup reads, unless a run has too many blocks for that.
const BLOCK_ENTRIES_MIN: u64 = 64;
/// The number of blocks of one run. It limits the run's memory to 2 MiB.
const BLOCKS_MAX: u64 = 1 << 17;
/// The number of entries in one sequential read or write.
const BUFFERED_ENTRIES: usize = 4096;
/// The partition that stands for a row without an origin.
const NO_PARTITION: i32 = i32::MIN;

/// The place of one row.
#[derive(Debug, Clone, Copy)]
pub(super) struct Entry {
    pub hash: KeyHash,
    pub file: FileId,
    pub position: u32,
    pub origin: Option<Origin>,
}

type EncodedEntry = [u8; ENTRY_BYTES];

/// Returns `N` bytes of an entry, from `start` on.
fn field<const N: usize>(entry: &EncodedEntry, start: usize) -> [u8; N] {
    let mut bytes = [0; N];
    bytes.copy_from_slice(&entry[start..start + N]);
    bytes
}

fn hash_of(entry: &EncodedEntry) -> KeyHash {
    KeyHash(u128::from_ne_bytes(field(entry, 0)))
}

impl Entry {
    fn encode(&self) -> EncodedEntry {
        let origin = self.origin.unwrap_or(Origin {
            partition: NO_PARTITION,
            timestamp_ms: 0,
        });
        let mut bytes = [0; ENTRY_BYTES];
        bytes[..16].copy_from_slice(&self.hash.0.to_ne_bytes());
        bytes[16..24].copy_from_slice(&self.file.0.to_ne_bytes());
        bytes[24..28].copy_from_slice(&self.position.to_ne_bytes());
        bytes[28..32].copy_from_slice(&origin.partition.to_ne_bytes());
        bytes[32..].copy_from_slice(&origin.timestamp_ms.to_ne_bytes());
        bytes
    }

    fn decode(bytes: &EncodedEntry) -> Self {
        let origin = Origin {
            partition: i32::from_ne_bytes(field(bytes, 28)),
            timestamp_ms: i64::from_ne_bytes(field(bytes, 32)),
        };
        Self {
            hash: hash_of(bytes),
            file: FileId(u64::from_ne_bytes(field(bytes, 16))),
            position: u32::from_ne_bytes(field(bytes, 24)),
            origin: (origin.partition != NO_PARTITION).then_some(origin),
        }
    }
}

pub(super) struct Run {
    file: File,
    pub entry_count: u64,
    block_entries: u64,
    /// The hash of each block's first entry.
    block_starts: Vec<KeyHash>,
}

impl Run {
    /// Writes a run with the `new` entries and those of the `old` runs, as far as `is_live` accepts
    /// them.
    pub(super) fn write(
        directory: &Path,
        mut new: Vec<Entry>,
        old: &[&Self],
        is_live: impl Fn(&Entry) -> bool,
    ) -> io::Result<Self> {
        let entries_max = new.len() as u64 + old.iter().map(|run| run.entry_count).sum::<u64>();
        let block_entries = entries_max.div_ceil(BLOCKS_MAX).max(BLOCK_ENTRIES_MIN);
        std::fs::create_dir_all(directory)?;
        let file = tempfile::tempfile_in(directory)?;
        let mut writer = BufWriter::with_capacity(BUFFERED_ENTRIES * ENTRY_BYTES, file);

        new.sort_unstable_by_key(|entry| std::cmp::Reverse(entry.hash));
        let mut cursors = vec![Cursor::in_memory(new)];
        for run in old {
            cursors.push(Cursor::open(run)?);
        }

        // There are few cursors, so a linear search finds the one with the lowest hash.
        let mut entry_count = 0;
        let mut block_starts = Vec::new();
        while let Some(cursor) = cursors
            .iter_mut()
            .filter(|cursor| cursor.next_hash().is_some())
            .min_by_key(|cursor| cursor.next_hash())
            && let Some(entry) = cursor.pop()?
        {
            if !is_live(&entry) {
                continue;
            }
            if entry_count % block_entries == 0 {
                block_starts.push(entry.hash);
            }
            writer.write_all(&entry.encode())?;
            entry_count += 1;
        }

        Ok(Self {
            file: writer.into_inner()?,
            entry_count,
            block_entries,
            block_starts,
        })
    }

    /// Calls `visit` for each entry that has one of the sorted `hashes`, with the index of that
    /// hash. Neighboring hashes share a read.
    pub(super) fn find(
        &self,
        hashes: &[KeyHash],
        mut visit: impl FnMut(usize, Entry),
    ) -> io::Result<()> {
        let mut buffer = Vec::new();
        let mut buffered = 0..0;
        for (index, &hash) in hashes.iter().enumerate() {
            let candidates = self.candidates(hash);
            if candidates != buffered {
                self.read(&candidates, &mut buffer)?;
                buffered = candidates;
            }

            let first = buffer.partition_point(|entry| hash_of(entry) < hash);
            let matches = buffer[first..]
                .iter()
                .take_while(|entry| hash_of(entry) == hash);
            for entry in matches {
                visit(index, Entry::decode(entry));
            }
        }
        Ok(())
    }

    /// Returns the entries of the blocks that can have `hash`. That is nearly always one block.
    fn candidates(&self, hash: KeyHash) -> Range<u64> {
        let lower = self.block_starts.partition_point(|start| *start < hash);
        let equal = self.block_starts[lower..]
            .iter()
            .take_while(|start| **start == hash);
        let first_block = lower.saturating_sub(1) as u64;
        let end_block = (lower + equal.count()) as u64;
        first_block * self.block_entries..self.entry_count.min(end_block * self.block_entries)
    }

    fn read(&self, entries: &Range<u64>, buffer: &mut Vec<EncodedEntry>) -> io::Result<()> {
        buffer.resize((entries.end - entries.start) as usize, [0; ENTRY_BYTES]);
        let offset = entries.start * ENTRY_BYTES as u64;
        self.file.read_exact_at(buffer.as_flattened_mut(), offset)
    }
}

/// A sequential reader of sorted entries.
struct Cursor<'a> {
    /// The next entries, in descending order. It is empty only at the end.
    buffer: Vec<Entry>,
    run: Option<&'a Run>,
    /// The number of the run's entries that have been read.
    read_count: u64,
}

impl<'a> Cursor<'a> {
    fn in_memory(descending: Vec<Entry>) -> Self {
        Self {
            buffer: descending,
            run: None,
            read_count: 0,
        }
    }

    fn open(run: &'a Run) -> io::Result<Self> {
        let mut cursor = Self {
            buffer: Vec::new(),
            run: Some(run),
            read_count: 0,
        };
        cursor.refill()?;
        Ok(cursor)
    }

    fn next_hash(&self) -> Option<KeyHash> {
        self.buffer.last().map(|entry| entry.hash)
    }

    fn pop(&mut self) -> io::Result<Option<Entry>> {
        let entry = self.buffer.pop();
        if self.buffer.is_empty() {
            self.refill()?;
        }
        Ok(entry)
    }

    fn refill(&mut self) -> io::Result<()> {
        let Some(run) = self.run else {
            return Ok(());
        };
        let end = run
            .entry_count
            .min(self.read_count + BUFFERED_ENTRIES as u64);
        let mut encoded = Vec::new();
        run.read(&(self.read_count..end), &mut encoded)?;
        self.buffer.extend(encoded.iter().rev().map(Entry::decode));
        self.read_count = end;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(hash: u128, position: u32) -> Entry {
        Entry {
            hash: KeyHash(hash),
            file: FileId(7),
            position,
            origin: None,
        }
    }

    #[test]
    fn merged_run_finds_live_entries_across_blocks_and_buffers() {
        // Each even hash has 100 entries, which is more than a block.
        let directory = std::env::temp_dir();
        let entries = |positions: Range<u32>| {
            let hash = |position| u128::from(position % 100 * 2 + 2);
            Vec::from_iter(positions.map(|position| entry(hash(position), position)))
        };
        let old = Run::write(&directory, entries(0..9000), &[], |_| true).unwrap();
        let is_live = |entry: &Entry| entry.position != 0;
        let run = Run::write(&directory, entries(9000..10_000), &[&old], is_live).unwrap();

        let hashes = Vec::from_iter((0..205).map(KeyHash));
        let mut counts = [0; 205];
        run.find(&hashes, |index, found| {
            assert_eq!(found.hash, hashes[index]);
            counts[index] += 1;
        })
        .unwrap();
        let expected = std::array::from_fn(|hash| match hash {
            2 => 99,
            4..=200 if hash % 2 == 0 => 100,
            _ => 0,
        });
        assert_eq!(counts, expected);
    }
}
