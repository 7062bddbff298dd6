//! The state through which peers tell a shard that they have sent it messages. The messages
//! themselves are in *rings*: bounded queues, one from each peer. The shard's *drain task* reads
//! them.
//!
//! A shard polls only the rings of its *active* senders, so receiving a message costs the same with
//! any number of shards. A sender activates itself after each push, and the receiver deactivates it
//! when its ring is empty. While a sender stays active, neither side writes to the set.
//!
//! No message is missed. The sender has a `SeqCst` fence between its push and its load of the set,
//! and the receiver has one between clearing the bit and checking the ring again. So either the
//! sender sees the cleared bit, or the receiver sees the message, and whichever does sets the bit.

use super::cache_line::CacheLine;
use super::sync::{AtomicU64, Ordering, fence};
use super::wake_cell::WakeCell;
use crate::ShardId;

/// One shard's set of active senders, and the cell that wakes its drain task.
pub(super) struct Inbox {
    pub(super) wake_cell: CacheLine<WakeCell>,
    /// A bit set with one bit per shard.
    active: Box<[CacheLine<AtomicU64>]>,
}

/// The place of one sender's bit in the bitmap of active senders.
struct SenderBit<'a> {
    /// The word that holds the bit.
    word: &'a AtomicU64,
    /// The mask of the bit within that word.
    bit: u64,
}

impl Inbox {
    /// Creates an inbox without active senders, for a mesh of `shards` shards.
    pub(super) fn new(shards: u16) -> Inbox {
        let word = |_| CacheLine(AtomicU64::new(0));
        Inbox {
            wake_cell: CacheLine(WakeCell::new()),
            active: (0..shards.div_ceil(64)).map(word).collect(),
        }
    }

    /// Activates `sender` and wakes the receiver if it is asleep. Returns true if this call woke
    /// it. Call this after pushing to the ring or closing it.
    pub(super) fn notify(&self, sender: ShardId) -> bool {
        let SenderBit { word, bit } = self.bit_of(sender);
        fence(Ordering::SeqCst);
        if word.load(Ordering::Relaxed) & bit == 0 {
            word.fetch_or(bit, Ordering::Relaxed);
            // A receiver that is about to sleep must see the bit, or else be seen as asleep.
            fence(Ordering::SeqCst);
        }
        self.wake_cell.notify_after_fence()
    }

    /// Deactivates `sender`, unless `has_work` then finds something in its ring. Only the receiver
    /// may call this.
    pub(super) fn deactivate(&self, sender: ShardId, has_work: impl FnOnce() -> bool) {
        let SenderBit { word, bit } = self.bit_of(sender);
        word.fetch_and(!bit, Ordering::Relaxed);
        fence(Ordering::SeqCst);
        if has_work() {
            word.fetch_or(bit, Ordering::Relaxed);
        }
    }

    /// Returns the active senders in shard order.
    pub(super) fn active_senders(&self) -> impl Iterator<Item = ShardId> {
        self.active.iter().enumerate().flat_map(|(index, word)| {
            let mut bits = word.load(Ordering::Relaxed);
            std::iter::from_fn(move || {
                if bits == 0 {
                    return None;
                }
                let lowest = bits.trailing_zeros() as usize;
                bits &= bits - 1; // Clear the lowest set bit.
                Some(ShardId((index * 64 + lowest) as u16))
            })
        })
    }

    /// Returns the number of active senders.
    pub(super) fn active_count(&self) -> u32 {
        let words = self.active.iter().map(|word| word.load(Ordering::Relaxed));
        words.map(u64::count_ones).sum()
    }

    /// Returns the word that holds the sender's bit, and the mask of that bit.
    fn bit_of(&self, sender: ShardId) -> SenderBit<'_> {
        let word = &self.active[usize::from(sender.0 / 64)];
        SenderBit {
            word,
            bit: 1 << (sender.0 % 64),
        }
    }
}
