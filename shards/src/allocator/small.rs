//! Small blocks that a shard's thread has freed, within reach for its next ones of their size.
//!
//! A request takes some ten of them. glibc keeps seven of a size at hand, and none over a KiB: with many
//! requests on their way nearly each allocation and each end of one went to its heap, a tenth of all
//! instructions.
//!
//! Invariants: a block holds what its class says, whichever thread allocated it; what is kept belongs to the
//! thread that keeps it alone; a thread keeps [`KEPT_BYTES`] at most, and [`KEPT_BYTES_OF_CLASS`] of a class.
//! At the bound a block is freed.

use std::cell::UnsafeCell;
use std::ffi::c_void;
use std::ptr;

/// Sizes are rounded up to a multiple of this.
const CLASS_BYTES: usize = 32;

/// The largest block that is kept here.
const SMALL_BYTES_MAX: usize = 2048;
const CLASSES: usize = SMALL_BYTES_MAX / CLASS_BYTES;

const KEPT_BYTES: usize = 1 << 20;
const KEPT_BYTES_OF_CLASS: usize = 256 << 10;

/// What the C library aligns each block to.
const ALIGN: usize = 16;

/// One thread's. Each kept block begins with the address of the next of its class.
struct Kept {
    /// What it may keep beyond what it has.
    room: usize,
    first: [*mut u8; CLASSES],
    of_class: [usize; CLASSES],
}

thread_local! {
    // Without a destructor, so that it may be used while a thread ends.
    static KEPT: UnsafeCell<Kept> = const {
        UnsafeCell::new(Kept {
            room: 0,
            first: [ptr::null_mut(); CLASSES],
            of_class: [0; CLASSES],
        })
    };
}

fn with_kept<T>(work: impl FnOnce(&mut Kept) -> T) -> T {
    // SAFETY: of this thread alone; nothing that `work` does in this file allocates, so no second
    // reference exists meanwhile.
    KEPT.with(|kept| work(unsafe { &mut *kept.get() }))
}

/// The class of a block, if it is one of these. No block is empty.
pub(super) fn class_of(bytes: usize, align: usize) -> Option<usize> {
    (bytes <= SMALL_BYTES_MAX && align <= ALIGN).then(|| (bytes - 1) / CLASS_BYTES)
}

fn bytes_of(class: usize) -> usize {
    (class + 1) * CLASS_BYTES
}

/// Keeps what is freed on this thread, or gives all of it back and keeps no more.
pub(super) fn keep(is_on: bool) {
    with_kept(|kept| {
        while let Some(class) = kept.first.iter().position(|block| !block.is_null()) {
            let block = kept.take(class);
            // SAFETY: it came from the C library's allocator, and nobody has it any more.
            unsafe { libc::free(block.cast::<c_void>()) };
        }
        kept.room = if is_on { KEPT_BYTES } else { 0 };
    });
}

/// A block of that class; null if there is no memory.
pub(super) fn alloc(class: usize) -> *mut u8 {
    let block = with_kept(|kept| kept.take(class));
    if !block.is_null() {
        return block;
    }
    // SAFETY: it takes any number.
    unsafe { libc::malloc(bytes_of(class)) }.cast()
}

/// Takes back a block of that class.
///
/// # Safety
/// It came from [`alloc`] with the same class, and nobody uses it any more.
pub(super) unsafe fn dealloc(block: *mut u8, class: usize) {
    if !with_kept(|kept| kept.put(block, class)) {
        // SAFETY: it came from the C library's allocator.
        unsafe { libc::free(block.cast::<c_void>()) };
    }
}

impl Kept {
    /// Null if there is none.
    fn take(&mut self, class: usize) -> *mut u8 {
        let block = self.first[class];
        if !block.is_null() {
            // SAFETY: a kept block begins with the next one's address, and is aligned for it.
            self.first[class] = unsafe { block.cast::<*mut u8>().read() };
            self.of_class[class] -= bytes_of(class);
            self.room += bytes_of(class);
        }
        block
    }

    /// False if it is to be freed instead.
    fn put(&mut self, block: *mut u8, class: usize) -> bool {
        let bytes = bytes_of(class);
        if bytes > self.room || self.of_class[class] + bytes > KEPT_BYTES_OF_CLASS {
            return false;
        }
        // SAFETY: nobody uses the block; it holds an address, and is aligned for one.
        unsafe { block.cast::<*mut u8>().write(self.first[class]) };
        self.first[class] = block;
        self.of_class[class] += bytes;
        self.room -= bytes;
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn kept() -> usize {
        with_kept(|kept| kept.of_class.iter().sum())
    }

    fn free(block: *mut u8, class: usize) {
        // SAFETY: each test gives back what it was given, once.
        unsafe { dealloc(block, class) };
    }

    #[test]
    fn what_was_freed_is_given_out_again_to_its_class_and_no_more_is_kept_than_allowed() {
        keep(true);
        assert_eq!(class_of(1, 1), class_of(32, 16));
        assert_eq!((class_of(2049, 1), class_of(8, 32)), (None, None));
        let class = class_of(1100, 8).unwrap();
        let (first, second) = (alloc(class), alloc(class));
        free(first, class);
        free(second, class);
        assert_eq!(kept(), 2 * 1120);
        assert_ne!(alloc(class - 1), second);
        assert_eq!([alloc(class), alloc(class)], [second, first]);
        let all: Vec<_> = (0..CLASSES)
            .flat_map(|class| (0..4000).map(move |_| (alloc(class), class)))
            .collect();
        for (block, class) in all {
            free(block, class);
        }
        assert!(kept() <= KEPT_BYTES && kept() > KEPT_BYTES / 2);
        with_kept(|kept| {
            let most = kept.of_class.iter().max().unwrap();
            assert!(*most <= KEPT_BYTES_OF_CLASS);
        });
        keep(false);
        assert_eq!(kept(), 0);
        free(alloc(0), 0);
        assert_eq!(kept(), 0, "nothing is kept any more");
    }
}
