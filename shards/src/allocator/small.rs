//! A per-thread cache of small allocations, with one free list per size class.
//!
//! A request makes about ten small allocations. glibc's thread cache holds only seven per size and
//! none over 1 KiB. With many requests in flight, nearly every malloc and free went to the heap,
//! which cost a tenth of all instructions.
//!
//! Invariants: an allocation has the full size of its class, whichever thread allocated it. A
//! cached allocation belongs to one thread's cache. A thread caches at most [`CACHE_BYTES_MAX`] in
//! total and [`CLASS_CACHE_BYTES_MAX`] per class; beyond that, allocations are freed.

use std::cell::UnsafeCell;
use std::ffi::c_void;
use std::ptr;

/// The size class granularity: sizes are rounded up to a multiple of this.
const CLASS_BYTES: usize = 32;

/// The largest allocation that is cached here.
const SMALL_BYTES_MAX: usize = 2048;
const CLASSES: usize = SMALL_BYTES_MAX / CLASS_BYTES;

/// The maximum bytes in one thread's cache, over all classes.
const CACHE_BYTES_MAX: usize = 1 << 20;

/// The maximum bytes of one class in one thread's cache.
const CLASS_CACHE_BYTES_MAX: usize = 256 << 10;

/// The alignment that malloc guarantees.
const ALIGN: usize = 16;

/// One thread's free lists. Each cached allocation starts with a pointer to the next one in its
/// class.
struct FreeList {
    /// Remaining cache capacity, in bytes.
    capacity_left: usize,
    /// The head of each class's list, or null if the list is empty.
    first: [*mut u8; CLASSES],
    bytes_by_class: [usize; CLASSES],
}

thread_local! {
    // The cache has no destructor, so it stays usable during thread exit.
    static CACHE: UnsafeCell<FreeList> = const {
        UnsafeCell::new(FreeList {
            capacity_left: 0,
            first: [ptr::null_mut(); CLASSES],
            bytes_by_class: [0; CLASSES],
        })
    };
}

fn with_cache<T>(work: impl FnOnce(&mut FreeList) -> T) -> T {
    // SAFETY: the cache is thread-local, and no `work` closure in this file allocates, so there is
    // no reentrant second reference.
    CACHE.with(|cache| work(unsafe { &mut *cache.get() }))
}

/// Returns the size class of an allocation, or `None` if it is too large or overaligned. `bytes`
/// must be nonzero.
pub(super) fn class_of(bytes: usize, align: usize) -> Option<usize> {
    if bytes > SMALL_BYTES_MAX || align > ALIGN {
        return None;
    }
    Some((bytes - 1) / CLASS_BYTES)
}

fn bytes_of(class: usize) -> usize {
    (class + 1) * CLASS_BYTES
}

/// Empties this thread's cache, then enables or disables it.
pub(super) fn set_enabled(is_enabled: bool) {
    with_cache(|cache| {
        while let Some(class) = cache.first.iter().position(|block| !block.is_null()) {
            let block = cache.take(class);
            // SAFETY: the pointer came from the C library's allocator and is no longer referenced.
            unsafe { libc::free(block.cast::<c_void>()) };
        }
        cache.capacity_left = if is_enabled { CACHE_BYTES_MAX } else { 0 };
    });
}

/// Allocates from size class `class`. Returns null if out of memory.
pub(super) fn alloc(class: usize) -> *mut u8 {
    let block = with_cache(|cache| cache.take(class));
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
    if !with_cache(|cache| cache.put(block, class)) {
        // SAFETY: the pointer came from the C library's allocator.
        unsafe { libc::free(block.cast::<c_void>()) };
    }
}

impl FreeList {
    /// Pops a cached allocation, or returns null if the class has none.
    fn take(&mut self, class: usize) -> *mut u8 {
        let block = self.first[class];
        if !block.is_null() {
            // SAFETY: a cached allocation starts with an aligned pointer to the next one.
            self.first[class] = unsafe { block.cast::<*mut u8>().read() };
            self.bytes_by_class[class] -= bytes_of(class);
            self.capacity_left += bytes_of(class);
        }
        block
    }

    /// Caches an allocation. Returns false if the caller must free it instead.
    fn put(&mut self, block: *mut u8, class: usize) -> bool {
        let bytes = bytes_of(class);
        if bytes > self.capacity_left || self.bytes_by_class[class] + bytes > CLASS_CACHE_BYTES_MAX
        {
            return false;
        }

        // SAFETY: the allocation is unused, and is large and aligned enough for a pointer.
        unsafe { block.cast::<*mut u8>().write(self.first[class]) };
        self.first[class] = block;
        self.bytes_by_class[class] += bytes;
        self.capacity_left -= bytes;
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cache() -> usize {
        with_cache(|cache| cache.bytes_by_class.iter().sum())
    }

    fn free(block: *mut u8, class: usize) {
        // SAFETY: each test frees each of its allocations once.
        unsafe { dealloc(block, class) };
    }

    #[test]
    fn reuses_allocations_by_size_class_within_limits() {
        set_enabled(true);
        assert_eq!(class_of(1, 1), class_of(32, 16));
        assert_eq!((class_of(2049, 1), class_of(8, 32)), (None, None));
        let class = class_of(1100, 8).unwrap();
        let first = alloc(class);
        let second = alloc(class);
        free(first, class);
        free(second, class);
        assert_eq!(cache(), 2 * 1120);
        assert_ne!(alloc(class - 1), second);
        assert_eq!([alloc(class), alloc(class)], [second, first]);
        let all: Vec<_> = (0..CLASSES)
            .flat_map(|class| (0..4000).map(move |_| (alloc(class), class)))
            .collect();
        for (block, class) in all {
            free(block, class);
        }
        assert!(cache() <= CACHE_BYTES_MAX && cache() > CACHE_BYTES_MAX / 2);
        with_cache(|cache| {
            let most = cache.bytes_by_class.iter().max().unwrap();
            assert!(*most <= CLASS_CACHE_BYTES_MAX);
        });
        set_enabled(false);
        assert_eq!(cache(), 0);
        free(alloc(0), 0);
        assert_eq!(cache(), 0, "a disabled cache stays empty");
    }
}
