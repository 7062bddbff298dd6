//! A simulated file's contents in two versions: as programs see them, and as they would be after a
//! power loss.
//!
//! A change (a completed write or a truncation) is visible immediately, and stays in `unsynced`
//! until a later-submitted sync covers it. Each change carries the disk's sequence number, and each
//! durable block records the number of its change. So an older change that survives a power loss
//! never overwrites a newer durable one.
//!
//! On a power loss, each unsynced change is independently lost, kept, or torn at block or sector
//! granularity. Overlapping changes are applied in completion order, because the device cache is
//! coherent. A block torn between sectors may become unreadable until it is rewritten. It may also
//! become readable again, with the written data, after another power loss.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::sim::rng::Rng;

/// The direct I/O alignment, and the unit in which files are stored.
pub(crate) const BLOCK_BYTES: usize = 4096;
/// The unit that a device writes atomically.
const SECTOR_BYTES: usize = 512;
/// The probability, in thousandths, that a block torn between sectors becomes unreadable.
const UNREADABLE_OF_1000: u64 = 125;

/// 4 KiB of a file. A block that is in no map is a hole and reads as zeros.
#[derive(Clone, Debug)]
pub(crate) enum Block {
    /// A block written with zeros. Stored without memory, because WAL files are zero-filled.
    Zero,
    Data(Arc<[u8]>),
    /// A block whose reads fail until it is rewritten.
    Unreadable,
}

impl Block {
    pub(crate) fn new(bytes: &[u8]) -> Block {
        assert_eq!(bytes.len(), BLOCK_BYTES, "a block is written whole");
        if bytes == [0; BLOCK_BYTES] {
            Block::Zero
        } else {
            Block::Data(Arc::from(bytes))
        }
    }

    /// Returns the block's bytes, or `None` if it is unreadable.
    fn to_bytes(block: Option<&Block>) -> Option<Vec<u8>> {
        match block {
            None | Some(Block::Zero) => Some(vec![0; BLOCK_BYTES]),
            Some(Block::Data(bytes)) => Some(bytes.to_vec()),
            Some(Block::Unreadable) => None,
        }
    }
}

/// A change of a file's contents or length.
#[derive(Clone, Debug)]
enum Change {
    Write {
        /// The index of the first block.
        first: u64,
        blocks: Vec<Block>,
        /// The file's new length, if the write extends the file.
        grows_to: Option<u64>,
    },
    Truncate {
        bytes: u64,
    },
}

/// A change that is visible but not durable.
#[derive(Clone, Debug)]
struct Unsynced {
    seq: u64,
    /// Whether a sync that covered this change failed. The kernel has then dropped the pages, and
    /// no later sync covers it.
    abandoned: bool,
    change: Change,
}

/// A durable block, with the sequence number of the change that wrote it.
#[derive(Clone, Debug)]
struct Durable {
    block: Block,
    seq: u64,
}

/// The visible and the durable contents of one file.
#[derive(Clone, Debug, Default)]
pub(crate) struct FileImage {
    /// The visible blocks, by index.
    view: BTreeMap<u64, Block>,
    /// The visible length.
    view_bytes: u64,
    /// The durable blocks, by index.
    durable: BTreeMap<u64, Durable>,
    /// The durable length, and the sequence number of the change that set it.
    durable_bytes: u64,
    durable_bytes_seq: u64,
    /// The changes that are not durable yet, oldest first.
    unsynced: Vec<Unsynced>,
    /// Torn, unreadable blocks, with the data that they hold if they become readable again.
    recoverable: BTreeMap<u64, Block>,
    /// Number of blocks allocated by `preallocate`, from the start of the file.
    reserved_blocks: u64,
    allocated_blocks: u64,
}

/// The cause of a new file length.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Resize {
    /// A write has extended the file.
    Growth,
    /// A truncation has set the length, which may be shorter or longer than before.
    Truncation,
}

/// The effect of a power loss on one unsynced change.
#[derive(Clone, Copy)]
enum CrashOutcome {
    /// The change does not reach the disk.
    Lost,
    /// The whole change reaches the disk.
    Kept,
    /// Each block of a write is kept or lost as a whole.
    TornByBlock,
    /// Each sector of a write is kept or lost as a whole.
    TornBySector,
}

impl CrashOutcome {
    fn draw(rng: &mut Rng) -> CrashOutcome {
        match rng.range(0..8) {
            0..3 => CrashOutcome::Lost,
            3..5 => CrashOutcome::Kept,
            5 => CrashOutcome::TornByBlock,
            _ => CrashOutcome::TornBySector,
        }
    }
}

impl FileImage {
    pub(crate) fn bytes(&self) -> u64 {
        self.view_bytes
    }

    pub(crate) fn allocated_bytes(&self) -> u64 {
        self.allocated_blocks * BLOCK_BYTES as u64
    }

    /// Returns the additional space that a write of `len` bytes at `pos` would allocate.
    pub(crate) fn missing_bytes(&self, pos: u64, len: u64) -> u64 {
        let first = pos / BLOCK_BYTES as u64;
        let end = (pos + len).div_ceil(BLOCK_BYTES as u64);
        let from = first.max(self.reserved_blocks);
        if from >= end {
            return 0;
        }
        let present = self.view.range(from..end).count() as u64;
        (end - from - present) * BLOCK_BYTES as u64
    }

    /// Reads the visible contents. The result is short only at the end of the file, and `None` if a
    /// block is unreadable.
    pub(crate) fn read(&self, pos: u64, len: usize) -> Option<Vec<u8>> {
        let end = self.view_bytes.min(pos.saturating_add(len as u64));
        if pos >= end {
            return Some(Vec::new());
        }

        // Start with zeros, which is what holes read as, and copy the blocks that exist.
        let wanted = usize::try_from(end - pos).expect("bounded by len");
        let mut out = vec![0; wanted];
        let first = pos / BLOCK_BYTES as u64;
        for (index, block) in self.view.range(first..end.div_ceil(BLOCK_BYTES as u64)) {
            let at = usize::try_from((index - first) * BLOCK_BYTES as u64).expect("within len");
            let upto = wanted.min(at + BLOCK_BYTES);
            match block {
                Block::Zero => {}
                Block::Data(bytes) => out[at..upto].copy_from_slice(&bytes[..upto - at]),
                Block::Unreadable => return None,
            }
        }
        Some(out)
    }

    /// Applies a completed write of whole blocks.
    pub(crate) fn write(&mut self, seq: u64, pos: u64, data: &[u8]) {
        self.allocated_blocks += self.missing_bytes(pos, data.len() as u64) / BLOCK_BYTES as u64;

        let first = pos / BLOCK_BYTES as u64;
        let (chunks, _) = data.as_chunks::<BLOCK_BYTES>();
        let blocks: Vec<Block> = chunks.iter().map(|chunk| Block::new(chunk)).collect();
        for (index, block) in (first..).zip(&blocks) {
            self.view.insert(index, block.clone());
        }

        let end = pos + data.len() as u64;
        let grows_to = (end > self.view_bytes).then_some(end);
        self.view_bytes = self.view_bytes.max(end);
        self.push(
            seq,
            Change::Write {
                first,
                blocks,
                grows_to,
            },
        );
    }

    /// Sets the file's length. Shrinking frees the blocks beyond the new end.
    pub(crate) fn truncate(&mut self, seq: u64, bytes: u64) {
        let kept = bytes.div_ceil(BLOCK_BYTES as u64);
        if bytes < self.view_bytes {
            self.view.split_off(&kept);
            zero_tail(&mut self.view, bytes, |block| block, |block| block);
            self.release_space_beyond(kept);
        }
        self.view_bytes = bytes;
        self.push(seq, Change::Truncate { bytes });
    }

    /// Recomputes the allocated space after the visible contents have been cut to `blocks` blocks.
    fn release_space_beyond(&mut self, blocks: u64) {
        self.reserved_blocks = self.reserved_blocks.min(blocks);
        let unreserved = self.view.range(self.reserved_blocks..).count() as u64;
        self.allocated_blocks = self.reserved_blocks + unreserved;
    }

    /// Allocates space up to `bytes` without changing the file's length.
    pub(crate) fn preallocate(&mut self, bytes: u64) {
        let upto = bytes.div_ceil(BLOCK_BYTES as u64);
        if upto > self.reserved_blocks {
            self.allocated_blocks += self.missing_bytes(0, bytes) / BLOCK_BYTES as u64;
            self.reserved_blocks = upto;
        }
    }

    /// Records a change as unsynced.
    fn push(&mut self, seq: u64, change: Change) {
        debug_assert!(
            self.unsynced.last().is_none_or(|last| last.seq < seq),
            "changes are in order"
        );
        self.unsynced.push(Unsynced {
            seq,
            abandoned: false,
            change,
        });
    }

    /// Makes durable every change with a sequence number up to and including `covered`.
    pub(crate) fn sync(&mut self, covered: u64) {
        let changes = std::mem::take(&mut self.unsynced);
        for unsynced in changes {
            if unsynced.seq > covered || unsynced.abandoned {
                self.unsynced.push(unsynced);
            } else {
                self.persist(&unsynced);
            }
        }
    }

    /// Makes only the write `seq` durable, like `RWF_DSYNC`. A write that does not just overwrite
    /// durable blocks stays unsynced, because it depends on metadata that may be lost.
    pub(crate) fn sync_only(&mut self, seq: u64) {
        let is_overwrite = |change: &Change| match change {
            Change::Write { first, blocks, .. } => {
                let range = *first..first + blocks.len() as u64;
                self.durable.range(range).count() == blocks.len()
            }
            Change::Truncate { .. } => false,
        };
        let is_covered =
            |unsynced: &Unsynced| unsynced.seq == seq && is_overwrite(&unsynced.change);

        if let Some(at) = self.unsynced.iter().position(is_covered) {
            let unsynced = self.unsynced.remove(at);
            self.persist(&unsynced);
        }
    }

    /// Simulates a failed sync. The changes that it covered may survive a power loss, but can never
    /// be made durable.
    pub(crate) fn abandon(&mut self, covered: u64) {
        for unsynced in &mut self.unsynced {
            unsynced.abandoned |= unsynced.seq <= covered;
        }
    }

    /// Applies a change to the durable contents.
    fn persist(&mut self, unsynced: &Unsynced) {
        let seq = unsynced.seq;
        match &unsynced.change {
            Change::Write {
                first,
                blocks,
                grows_to,
            } => {
                for (index, block) in (*first..).zip(blocks) {
                    self.persist_block(index, block.clone(), seq);
                }
                if let Some(bytes) = grows_to {
                    self.persist_size(*bytes, seq, Resize::Growth);
                }
            }
            Change::Truncate { bytes } => self.persist_size(*bytes, seq, Resize::Truncation),
        }
    }

    /// Makes a block durable, unless a newer change has already written it.
    fn persist_block(&mut self, index: u64, block: Block, seq: u64) {
        if self
            .durable
            .get(&index)
            .is_none_or(|durable| durable.seq < seq)
        {
            self.durable.insert(index, Durable { block, seq });
        }
    }

    /// Makes a length durable, unless a newer change has already set it. Only a truncation may
    /// shorten the file.
    fn persist_size(&mut self, bytes: u64, seq: u64, cause: Resize) {
        if seq < self.durable_bytes_seq {
            return;
        }

        let is_truncation = cause == Resize::Truncation;

        // Drop the blocks beyond the new end, except those that a newer change has written.
        if is_truncation && bytes < self.durable_bytes {
            let beyond = bytes.div_ceil(BLOCK_BYTES as u64);
            self.durable
                .retain(|index, durable| *index < beyond || durable.seq > seq);
            let wrap = |block| Durable { block, seq };
            zero_tail(&mut self.durable, bytes, |durable| &durable.block, wrap);
            self.durable_bytes = bytes;
        }

        self.durable_bytes = if is_truncation {
            bytes
        } else {
            self.durable_bytes.max(bytes)
        };
        self.durable_bytes_seq = seq;
    }

    /// Returns the contiguous ranges of durable blocks that no later unsynced change touches. Holes
    /// and zero blocks end a range.
    pub(crate) fn durable_extents(&self) -> Vec<Vec<u8>> {
        // An unsynced truncation may remove everything beyond its length.
        let mut end = self.durable_bytes.div_ceil(BLOCK_BYTES as u64);
        for unsynced in &self.unsynced {
            if let Change::Truncate { bytes } = unsynced.change
                && unsynced.seq >= self.durable_bytes_seq
            {
                end = end.min(bytes / BLOCK_BYTES as u64);
            }
        }

        // Join adjacent data blocks into runs.
        let mut runs: Vec<Vec<u8>> = Vec::new();
        let mut next_index = None;
        for (&index, durable) in self.durable.range(..end) {
            let Block::Data(bytes) = &durable.block else {
                continue;
            };
            if self.has_unsynced_write(index, durable.seq) {
                continue;
            }

            if next_index != Some(index) {
                runs.push(Vec::new());
            }
            next_index = Some(index + 1);
            if let Some(run) = runs.last_mut() {
                run.extend_from_slice(bytes);
            }
        }
        runs
    }

    /// Returns whether an unsynced write that is newer than the change `seq` covers the block at
    /// `index`.
    fn has_unsynced_write(&self, index: u64, seq: u64) -> bool {
        self.unsynced.iter().any(|unsynced| match &unsynced.change {
            Change::Write { first, blocks, .. } => {
                unsynced.seq > seq && (*first..*first + blocks.len() as u64).contains(&index)
            }
            Change::Truncate { .. } => false,
        })
    }

    /// Applies a power loss (a *cut*). Each unsynced change gets a random outcome, and the
    /// resulting durable contents become the visible ones.
    pub(crate) fn cut(&mut self, rng: &mut Rng) {
        self.recover_torn_blocks(rng);

        for unsynced in std::mem::take(&mut self.unsynced) {
            let outcome = CrashOutcome::draw(rng);
            match unsynced.change {
                Change::Write {
                    first,
                    blocks,
                    grows_to,
                } => {
                    for (index, block) in (first..).zip(blocks) {
                        self.cut_block(index, block, unsynced.seq, outcome, rng);
                    }
                    if let Some(bytes) = grows_to {
                        self.cut_growth(bytes, unsynced.seq, rng);
                    }
                }
                Change::Truncate { bytes } => {
                    if rng.coin() {
                        self.persist_size(bytes, unsynced.seq, Resize::Truncation);
                    }
                }
            }
        }

        // Only the durable contents remain, up to the durable length.
        let blocks = self.durable_bytes.div_ceil(BLOCK_BYTES as u64);
        self.durable.split_off(&blocks);
        self.view_bytes = self.durable_bytes;
        self.view = self
            .durable
            .iter()
            .map(|(at, durable)| (*at, durable.block.clone()))
            .collect();
        self.release_space_beyond(blocks);
    }

    /// Applies the `outcome` of a power loss to one block of an unsynced write.
    fn cut_block(
        &mut self,
        index: u64,
        block: Block,
        seq: u64,
        outcome: CrashOutcome,
        rng: &mut Rng,
    ) {
        match outcome {
            CrashOutcome::Lost => {}
            CrashOutcome::Kept => self.persist_block(index, block, seq),
            CrashOutcome::TornByBlock => {
                if rng.coin() {
                    self.persist_block(index, block, seq);
                }
            }
            CrashOutcome::TornBySector => {
                // Mix the sectors of the old and the new block, unless a newer change is already
                // durable there.
                let old = self.durable.get(&index);
                if old.is_some_and(|durable| durable.seq > seq) {
                    return;
                }

                let torn = tear(old.map(|durable| &durable.block), &block, rng);
                if matches!(torn, Block::Unreadable) {
                    self.recoverable.insert(index, block);
                }
                self.persist_block(index, torn, seq);
            }
        }
    }

    /// Makes a random subset of the torn, unreadable blocks readable again.
    fn recover_torn_blocks(&mut self, rng: &mut Rng) {
        for (index, block) in std::mem::take(&mut self.recoverable) {
            let Some(durable) = self.durable.get_mut(&index) else {
                continue;
            };
            if !matches!(durable.block, Block::Unreadable) {
                continue;
            }
            if rng.coin() {
                durable.block = block;
            } else {
                self.recoverable.insert(index, block);
            }
        }
    }

    /// Applies a power loss to a write that extended the file to `bytes`. The new length is lost,
    /// kept in part, or kept.
    fn cut_growth(&mut self, bytes: u64, seq: u64, rng: &mut Rng) {
        let old = self.durable_bytes;

        // In two of five cases the length is lost, in one it grows by only some of the blocks, and
        // otherwise it is kept.
        match rng.range(0..5) {
            0 | 1 => {}
            2 if bytes > old => {
                let blocks = (bytes - old).div_ceil(BLOCK_BYTES as u64);
                let part = old + rng.range(0..blocks) * BLOCK_BYTES as u64;
                self.persist_size(part.min(bytes), seq, Resize::Growth);
            }
            _ => self.persist_size(bytes, seq, Resize::Growth),
        }
    }

    /// Injects silent corruption by flipping the `mask` bits at `offset`. Returns false if `offset`
    /// is beyond the end of the file.
    pub(crate) fn corrupt(&mut self, offset: u64, mask: u8) -> bool {
        if offset >= self.view_bytes {
            return false;
        }

        let index = offset / BLOCK_BYTES as u64;
        let at = usize::try_from(offset % BLOCK_BYTES as u64).expect("below a block");

        let flip = |block: Option<&Block>| {
            let mut bytes = Block::to_bytes(block)?;
            bytes[at] ^= mask;
            Some(Block::new(&bytes))
        };

        if let Some(block) = flip(self.view.get(&index)) {
            self.view.insert(index, block);
        }
        if let Some(durable) = self.durable.get_mut(&index)
            && let Some(block) = flip(Some(&durable.block))
        {
            durable.block = block;
        }
        true
    }

    /// Injects a fault: reads of the block at `offset` fail until it is rewritten.
    pub(crate) fn make_unreadable(&mut self, offset: u64) {
        let index = offset / BLOCK_BYTES as u64;
        self.view.insert(index, Block::Unreadable);
        if let Some(durable) = self.durable.get_mut(&index) {
            durable.block = Block::Unreadable;
        }
    }

    /// Silently replaces the contents of the block at `offset`. Returns false if that is beyond the
    /// end of the file.
    pub(crate) fn restore(&mut self, offset: u64, bytes: &[u8]) -> bool {
        if offset >= self.view_bytes {
            return false;
        }

        let index = offset / BLOCK_BYTES as u64;
        let mut whole = vec![0; BLOCK_BYTES];
        whole[..bytes.len()].copy_from_slice(bytes);
        let block = Block::new(&whole);

        if let Some(durable) = self.durable.get_mut(&index) {
            durable.block = block.clone();
        }
        self.view.insert(index, block);
        true
    }

    pub(crate) fn is_synced(&self) -> bool {
        self.unsynced.is_empty()
    }
}

/// Simulates a torn write: returns `old` with random sectors replaced from `new`. The result is
/// sometimes unreadable, as torn blocks are on some disks.
fn tear(old: Option<&Block>, new: &Block, rng: &mut Rng) -> Block {
    let Some(mut bytes) = Block::to_bytes(old) else {
        return Block::Unreadable;
    };
    let Some(new_bytes) = Block::to_bytes(Some(new)) else {
        return Block::Unreadable;
    };

    let sectors = BLOCK_BYTES / SECTOR_BYTES;
    let mut kept = 0;
    for sector in 0..sectors {
        if rng.coin() {
            kept += 1;
            let range = sector * SECTOR_BYTES..(sector + 1) * SECTOR_BYTES;
            bytes[range.clone()].copy_from_slice(&new_bytes[range]);
        }
    }

    let is_torn = kept != 0 && kept != sectors;
    if is_torn && rng.chance(UNREADABLE_OF_1000) {
        return Block::Unreadable;
    }
    Block::new(&bytes)
}

/// Zeroes the rest of the last block after a shrinking truncation to `bytes`, so that it reads as
/// zeros if the file grows again. `block_of` and `wrap` convert between the map's values and
/// blocks.
fn zero_tail<T>(
    map: &mut BTreeMap<u64, T>,
    bytes: u64,
    block_of: impl Fn(&T) -> &Block,
    wrap: impl Fn(Block) -> T,
) {
    let at = usize::try_from(bytes % BLOCK_BYTES as u64).expect("below a block");
    let index = bytes / BLOCK_BYTES as u64;
    if at == 0 {
        return;
    }
    if let Some(Block::Data(old)) = map.get(&index).map(block_of) {
        let mut kept = old.to_vec();
        kept[at..].fill(0);
        map.insert(index, wrap(Block::new(&kept)));
    }
}
