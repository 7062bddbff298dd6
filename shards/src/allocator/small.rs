//! A per-thread cache of small allocations, with one free list per size class.
//!
//! A request makes about ten small allocations. glibc's thread cache holds only seven per size and none over 1 KiB.
//! With many requests in flight, nearly every malloc and free went to the heap, which cost a tenth of all instructions.
//!
//! Invariants: an allocation has the full size of its class, whichever thread allocated it. A cached allocation belongs
//! to one thread's cache. A thread caches at most [`KEPT_BYTES`] in total and [`KEPT_BYTES_OF_CLASS`] per class; beyond
//! that, allocations are freed.

use std::cell::UnsafeCell;
use std::ffi::c_void;
use std::ptr;

/// The size class granularity: sizes are rounded up to a multiple of this.
const CLASS_BYTES: usize = 32;

/// The largest allocation that is cached here.
const SMALL_BYTES_MAX: usize = 2048;
const CLASSES: usize = SMALL_BYTES_MAX / CLASS_BYTES;

const KEPT_BYTES: usize = 1 << 20;
const KEPT_BYTES_OF_CLASS: usize = 256 << 10;

/// The alignment that malloc guarantees.
const ALIGN: usize = 16;

/// One thread's free lists. Each cached allocation starts with a pointer to the next one in its class.
struct Kept {
    /// Remaining cache capacity, in bytes.
    room: usize,
    first: [*mut u8; CLASSES],
    of_class: [usize; CLASSES],
}

thread_local! {
    // Has no destructor, so it stays usable during thread exit.
    static KEPT: UnsafeCell<Kept> = const {
        UnsafeCell::new(Kept {
            room: 0,
            first: [ptr::null_mut(); CLASSES],
            of_class: [0; CLASSES],
        })
    };
}

fn with_kept<T>(work: impl FnOnce(&mut Kept) -> T) -> T {
    // SAFETY: the cache is thread-local, and no `work` closure in this file allocates, so there is no reentrant second
    // reference.
    KEPT.with(|kept| work(unsafe { &mut *kept.get() }))
}

/// Returns the size class of an allocation, or `None` if it is too large or overaligned. `bytes` must be nonzero.
pub(super) fn class_of(bytes: usize, align: usize) -> Option<usize> {
    (bytes <= SMALL_BYTES_MAX && align <= ALIGN).then(|| (bytes - 1) / CLASS_BYTES)
}

fn bytes_of(class: usize) -> usize {
    (class + 1) * CLASS_BYTES
}

/// Empties this thread's cache, then enables or disables it.
pub(super) fn keep(is_on: bool) {
    with_kept(|kept| {
        while let Some(class) = kept.first.iter().position(|block| !block.is_null()) {
            let block = kept.take(class);
            // SAFETY: the pointer came from the C library's allocator and is no longer referenced.
            unsafe { libc::free(block.cast::<c_void>()) };
        }
        kept.room = if is_on { KEPT_BYTES } else { 0 };
    });
}

/// Allocates from size class `class`. Returns null if out of memory.
pub(super) fn alloc(class: usize) -> *mut u8 {
    let block = with_kept(|kept| kept.take(class));
    if !block.is_null() {
        return block;
    }
    // SAFETY: `malloc` accepts any size.
    unsafe { libc::malloc(bytes_of(class)) }.cast()
}

/// Caches or frees an allocation of size class `class`.
///
/// # Safety
/// `block` must come from [`alloc`] with the same class and must no longer be used.
pub(super) unsafe fn dealloc(block: *mut u8, class: usize) {
    if !with_kept(|kept| kept.put(block, class)) {
        // SAFETY: the pointer came from the C library's allocator.
        unsafe { libc::free(block.cast::<c_void>()) };
    }
}

impl Kept {
    /// Pops a cached allocation, or returns null if the class has none.
    fn take(&mut self, class: usize) -> *mut u8 {
        let block = self.first[class];
        if !block.is_null() {
            // SAFETY: a cached allocation starts with an aligned pointer to the next one.
            self.first[class] = unsafe { block.cast::<*mut u8>().read() };
            self.of_class[class] -= bytes_of(class);
            self.room += bytes_of(class);
        }
        block
    }

    /// Caches an allocation. Returns false if the caller must free it instead.
    fn put(&mut self, block: *mut u8, class: usize) -> bool {
        let bytes = bytes_of(class);
        if bytes > self.room || self.of_class[class] + bytes > KEPT_BYTES_OF_CLASS {
            return false;
        }
        // SAFETY: the allocation is unused, and is large and aligned enough for a pointer.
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
        // SAFETY: each test frees each of its allocations once.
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
        assert_eq!(kept(), 0, "a disabled cache stays empty");
    }
}
