//! A global allocator that caches freed I/O buffers per shard thread.
//!
//! WAL writes, segment writes and large frames each need a buffer of a few hundred KiB. glibc maps
//! fresh memory for each, and the kernel zeroes it one page fault at a time, which takes a third of
//! a shard's time with large batches. So each shard thread caches some freed buffers, and prefaults
//! new ones in one call.
//!
//! Buffers for small WAL writes are page-aligned. glibc rarely reuses such memory: it searches for
//! one page more than requested, and by then small allocations have taken the adjacent space.
//! Nearly every WAL write would grow the heap, so these buffers are cached too.
//!
//! The layout of an allocation decides how [`CachingAllocator`] serves it:
//!
//! | Allocation | Served by |
//! |---|---|
//! | *small*: up to 2 KiB | the free lists in small.rs |
//! | *buffer*: up to 2 MiB, and page-aligned or at least 128 KiB | this cache |
//! | *large buffer*: above 2 MiB, up to 16 MiB | this cache, but never prefaulted |
//! | any other | the system allocator |
//!
//! Invariants:
//! - A cached buffer comes from the C library's allocator, is page-aligned, and belongs to one
//!   thread's cache.
//! - A thread caches at most [its limit](set_buffer_cache_limit) in at most [`CACHE_COUNT_MAX`]
//!   buffers. At the limit the oldest is freed.
//! - A cached buffer is reused only for an allocation at most an eighth smaller, so memory
//!   accounting by requested size is accurate to within an eighth.
//!
//! A higher mmap threshold in glibc would keep the memory indefinitely after one use. mimalloc
//! keeps more memory after a burst, in places that `--memory` cannot limit.

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::UnsafeCell;
use std::ffi::c_void;
use std::ptr;

use super::small;

/// The range of allocation sizes that are cached. From [`MAPPED_BYTES`] up, all allocations
/// qualify, because the C library would map each one afresh. Below that, only page-aligned ones do.
const BUFFER_BYTES: std::ops::RangeInclusive<usize> = PAGE_BYTES..=2 << 20;

/// The size from which the C library maps fresh memory for an allocation.
const MAPPED_BYTES: usize = 128 << 10;

/// Buffers above [`BUFFER_BYTES`] are cached up to this size. Prefaulting, zeroing or copying one
/// at once would stall the shard, so that is left to the kernel and the C library.
const LARGE_BUFFER_BYTES_MAX: usize = 16 << 20;

/// The maximum number of buffers in a thread's cache.
const CACHE_COUNT_MAX: usize = 256;

const PAGE_BYTES: usize = 4096;

/// The bytes of freed buffers that a shard caches unless [`set_buffer_cache_limit`] is called.
pub const BUFFER_CACHE_BYTES_DEFAULT: usize = 5 << 20;

/// The allocator to declare as `#[global_allocator]`. Wraps the system allocator with per-thread
/// caches for I/O buffers and small allocations on shard threads.
#[derive(Debug, Default, Clone, Copy)]
pub struct CachingAllocator;

/// One thread's cache of freed buffers, oldest first.
struct FreeList {
    is_enabled: bool,
    bytes_max: usize,
    /// The total usable size of the cached buffers.
    bytes: usize,
    /// The number of cached buffers, which are the first entries of `blocks`.
    count: usize,
    blocks: [CachedBuffer; CACHE_COUNT_MAX],
}

/// A freed buffer in a [`FreeList`].
#[derive(Clone, Copy)]
struct CachedBuffer {
    block: *mut u8,
    usable_bytes: usize,
}

thread_local! {
    // The cache has no destructor, so it stays usable during thread exit.
    static CACHE: UnsafeCell<FreeList> = const {
        UnsafeCell::new(FreeList {
            is_enabled: false,
            bytes_max: 0,
            bytes: 0,
            count: 0,
            blocks: [CachedBuffer { block: ptr::null_mut(), usable_bytes: 0 }; CACHE_COUNT_MAX],
        })
    };
}

/// Enables caching on this thread until the guard is dropped, which frees the cached memory.
pub(crate) fn enable_thread_cache() -> ThreadCacheGuard {
    with_cache(|cache| {
        cache.is_enabled = true;
        cache.bytes_max = BUFFER_CACHE_BYTES_DEFAULT;
    });
    small::set_enabled(true);
    ThreadCacheGuard(())
}

/// Sets the bytes of freed buffers that the current shard keeps for reuse. To avoid page faults,
/// this must cover the buffers that are in flight at once. A buffer above half of the limit is not
/// cached.
pub fn set_buffer_cache_limit(bytes_max: usize) {
    with_cache(|cache| {
        cache.bytes_max = bytes_max;
        while cache.bytes > bytes_max {
            cache.evict_oldest();
        }
    });
}

/// The guard that [`enable_thread_cache`] returns.
pub(crate) struct ThreadCacheGuard(());

impl Drop for ThreadCacheGuard {
    fn drop(&mut self) {
        small::set_enabled(false);
        with_cache(|cache| {
            cache.is_enabled = false;
            while cache.count > 0 {
                cache.evict_oldest();
            }
        });
    }
}

fn with_cache<T>(work: impl FnOnce(&mut FreeList) -> T) -> T {
    // SAFETY: the cache is thread-local, and no `work` closure in this file allocates, so there is
    // no reentrant second reference.
    CACHE.with(|cache| work(unsafe { &mut *cache.get() }))
}

/// Returns the usable size of an allocation from the C library's allocator.
fn usable(block: *mut u8) -> usize {
    // SAFETY: `block` came from that allocator and has not been freed.
    unsafe { libc::malloc_usable_size(block.cast::<c_void>()) }
}

impl FreeList {
    /// Removes and returns the most recently freed buffer that holds `bytes` and is not much
    /// larger.
    fn take(&mut self, bytes: usize) -> Option<*mut u8> {
        let fits = bytes..=bytes + bytes / 8 + PAGE_BYTES;
        let mut cached = self.blocks[..self.count].iter();
        let index = cached.rposition(|buffer| fits.contains(&buffer.usable_bytes))?;
        Some(self.remove(index))
    }

    /// Caches a freed buffer. Returns false if the caller must free it instead.
    fn put(&mut self, block: *mut u8) -> bool {
        if !self.is_enabled || !block.addr().is_multiple_of(PAGE_BYTES) {
            return false;
        }
        let usable_bytes = usable(block);
        if usable_bytes > self.bytes_max / 2 {
            return false;
        }

        while self.count == CACHE_COUNT_MAX || self.bytes + usable_bytes > self.bytes_max {
            self.evict_oldest();
        }

        self.blocks[self.count] = CachedBuffer {
            block,
            usable_bytes,
        };
        self.count += 1;
        self.bytes += usable_bytes;
        true
    }

    fn evict_oldest(&mut self) {
        let block = self.remove(0);
        // SAFETY: the buffer came from the C library's allocator and is no longer referenced.
        unsafe { libc::free(block.cast::<c_void>()) };
    }

    fn remove(&mut self, index: usize) -> *mut u8 {
        let CachedBuffer {
            block,
            usable_bytes,
        } = self.blocks[index];
        self.bytes -= usable_bytes;
        self.blocks.copy_within(index + 1..self.count, index);
        self.count -= 1;
        block
    }
}

/// Prefaults all pages of a new buffer in one call. The buffer is about to be filled, which takes
/// 50% longer with one fault per page. Has no effect before Linux 5.14.
fn prefault(block: *mut c_void, bytes: usize) {
    // SAFETY: the pages belong to the allocation, and their contents do not change.
    let _ = unsafe { libc::madvise(block, bytes, libc::MADV_POPULATE_WRITE) };
}

fn is_small(layout: Layout) -> bool {
    small::class_of(layout.size(), layout.align()).is_some()
}

/// Returns whether a freed allocation with this layout may be cached.
fn is_cacheable(layout: Layout) -> bool {
    let is_aligned = layout.align() == PAGE_BYTES;
    let is_mapped = layout.size() >= MAPPED_BYTES && layout.align() < PAGE_BYTES;
    (*BUFFER_BYTES.start()..=LARGE_BUFFER_BYTES_MAX).contains(&layout.size())
        && (is_aligned || is_mapped)
}

/// Returns whether the layout is cacheable, and small enough to be prefaulted, zeroed or copied at
/// once.
fn is_buffer(layout: Layout) -> bool {
    is_cacheable(layout) && layout.size() <= *BUFFER_BYTES.end()
}

// SAFETY: buffers come from the C library, are page-aligned (which satisfies the layout) and are at
// least as large as the layout. They are either freed to the C library or held by exactly one
// thread's cache until reused. The same holds for small allocations, which have malloc's default
// alignment. Everything else goes to the system allocator. The category depends only on the layout,
// so allocation and deallocation agree on it. A large buffer may also come from, or be resized by,
// the system allocator. That is the C library's too, and the cache accepts only page-aligned
// blocks.
unsafe impl GlobalAlloc for CachingAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        if let Some(class) = small::class_of(layout.size(), layout.align()) {
            return small::alloc(class);
        }
        if !is_cacheable(layout) {
            // SAFETY: the caller upholds the `GlobalAlloc` contract.
            return unsafe { System.alloc(layout) };
        }

        // Reuse a cached buffer if one fits. The same access to the thread-local tells whether this
        // thread is a shard.
        let (cached, is_shard) = with_cache(|cache| (cache.take(layout.size()), cache.is_enabled));
        if let Some(block) = cached {
            return block;
        }

        // Allocate a new buffer. It is page-aligned, so that the cache accepts it when it is freed.
        let mut block = ptr::null_mut();
        // SAFETY: the output pointer is valid, and the alignment is a power of two.
        let failed = unsafe { libc::posix_memalign(&raw mut block, PAGE_BYTES, layout.size()) };
        if failed != 0 {
            return ptr::null_mut();
        }

        if is_shard && layout.size() >= MAPPED_BYTES && is_buffer(layout) {
            prefault(block, layout.size());
        }
        block.cast()
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        if let Some(class) = small::class_of(layout.size(), layout.align()) {
            // SAFETY: the caller upholds the `GlobalAlloc` contract, and the size class follows
            // from the layout.
            unsafe { small::dealloc(block, class) }
        } else if !is_cacheable(layout) {
            // SAFETY: the caller upholds the `GlobalAlloc` contract.
            unsafe { System.dealloc(block, layout) }
        } else if !with_cache(|cache| cache.put(block)) {
            // SAFETY: all buffers come from the C library's allocator.
            unsafe { libc::free(block.cast::<c_void>()) };
        }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        if !is_buffer(layout) && !is_small(layout) {
            // SAFETY: the caller upholds the `GlobalAlloc` contract.
            return unsafe { System.alloc_zeroed(layout) };
        }

        // SAFETY: the caller upholds the `GlobalAlloc` contract.
        let block = unsafe { self.alloc(layout) };
        if !block.is_null() {
            // SAFETY: the allocation holds `layout.size()` bytes.
            unsafe { ptr::write_bytes(block, 0, layout.size()) };
        }
        block
    }

    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        // SAFETY: the caller guarantees that `size` is nonzero and does not overflow.
        let new = unsafe { Layout::from_size_align_unchecked(size, layout.align()) };
        let class = |layout: Layout| small::class_of(layout.size(), layout.align());
        match (class(layout), class(new)) {
            // Neither size is a small allocation or a buffer, so the system allocator can resize
            // the block.
            (None, None) if !is_buffer(layout) && !is_buffer(new) => {
                // SAFETY: the caller upholds the `GlobalAlloc` contract.
                return unsafe { System.realloc(block, layout, size) };
            }
            // The block already has the full size of its class.
            (Some(old), Some(new)) if old == new => return block,
            _ => {}
        }

        // Otherwise, move the contents to a new allocation.
        // SAFETY: the caller upholds the `GlobalAlloc` contract.
        let moved = unsafe { self.alloc(new) };
        if !moved.is_null() {
            // SAFETY: both allocations hold the copied length, and they are distinct.
            unsafe { ptr::copy_nonoverlapping(block, moved, layout.size().min(size)) };
            // SAFETY: the caller owns `block` with this layout, and uses the new allocation from
            // now on.
            unsafe { self.dealloc(block, layout) };
        }
        moved
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;

    fn layout(bytes: usize, align: usize) -> Layout {
        Layout::from_size_align(bytes, align).unwrap()
    }

    fn new(bytes: usize) -> *mut u8 {
        // SAFETY: the size is nonzero.
        let block = unsafe { CachingAllocator.alloc(layout(bytes, 1)) };
        assert!(!block.is_null());
        // SAFETY: the allocation holds `bytes` bytes.
        unsafe { block.write_bytes(7, bytes) };
        block
    }

    fn free(block: *mut u8, bytes: usize) {
        // SAFETY: `new` allocated it with the same size.
        unsafe { CachingAllocator.dealloc(block, layout(bytes, 1)) };
    }

    fn cache() -> (usize, usize) {
        with_cache(|cache| (cache.count, cache.bytes))
    }

    #[test]
    fn reuses_freed_buffer_for_similar_size() {
        let keeps = enable_thread_cache();
        let first = new(MIB);
        free(first, MIB);
        assert_eq!(cache().0, 1);
        let smaller = new(MIB / 2);
        assert_ne!(smaller, first, "reuse would waste half of the buffer");
        let second = new(MIB - 50_000);
        assert_eq!(second, first);
        assert_eq!(cache(), (0, 0));
        free(second, MIB - 50_000);
        free(smaller, MIB / 2);
        // SAFETY: the size is nonzero, and the allocation is freed below.
        let zeroed = unsafe { CachingAllocator.alloc_zeroed(layout(MIB, 4096)) };
        assert_eq!(zeroed, first);
        // SAFETY: the allocation holds 1 MiB, all initialized.
        let bytes = unsafe { std::slice::from_raw_parts(zeroed, MIB) };
        assert!(bytes.iter().all(|byte| *byte == 0));
        // SAFETY: it was allocated with this layout.
        unsafe { CachingAllocator.dealloc(zeroed, layout(MIB, 4096)) };
        drop(keeps);
        assert_eq!(cache(), (0, 0), "dropping the guard empties the cache");
    }

    #[test]
    fn evicts_oldest_buffers_at_limit() {
        let _keeps = enable_thread_cache();
        let blocks: Vec<_> = (0..6).map(|_| new(MIB)).collect();
        for block in &blocks {
            free(*block, MIB);
        }
        let (count, bytes) = cache();
        assert!(
            bytes <= BUFFER_CACHE_BYTES_DEFAULT && count == 4,
            "{count} of {bytes}"
        );
        let again = new(MIB);
        assert!(blocks[2..].contains(&again));
        free(again, MIB);
        let small: Vec<_> = (0..2 * CACHE_COUNT_MAX).map(|_| new(128 << 10)).collect();
        for block in small {
            free(block, 128 << 10);
        }
        let (count, bytes) = cache();
        assert!(
            bytes <= BUFFER_CACHE_BYTES_DEFAULT && count <= CACHE_COUNT_MAX,
            "{count} of {bytes}"
        );
    }

    #[test]
    fn limit_decides_how_many_and_how_large_buffers_are_cached() {
        let _keeps = enable_thread_cache();
        free(new(8 * MIB), 8 * MIB);
        assert_eq!(cache(), (0, 0), "above half of the default limit");
        set_buffer_cache_limit(32 * MIB);
        let sizes = [[8 * MIB].as_slice(), &[256 << 10; 64]].concat();
        let blocks: Vec<_> = sizes.iter().map(|bytes| new(*bytes)).collect();
        for (block, bytes) in blocks.iter().zip(&sizes) {
            free(*block, *bytes);
        }
        assert_eq!(cache().0, sizes.len());
        assert_eq!(new(8 * MIB), blocks[0]);
        free(blocks[0], 8 * MIB);
        set_buffer_cache_limit(MIB);
        assert_eq!(cache(), (0, 0), "the newest buffer exceeds the limit");
    }

    #[test]
    fn realloc_preserves_contents() {
        let _keeps = enable_thread_cache();
        let mut bytes = 1000;
        let mut block = new(bytes);
        for next in [
            100_000,
            128 << 10,
            MIB,
            3 * MIB,
            8 * MIB,
            2 * MIB,
            200_000,
            500,
        ] {
            // SAFETY: `block` was allocated with size `bytes`.
            block = unsafe { CachingAllocator.realloc(block, layout(bytes, 1), next) };
            // SAFETY: both the old and the new allocation hold this many bytes.
            let same = unsafe { std::slice::from_raw_parts(block, bytes.min(next)) };
            assert!(same.iter().all(|byte| *byte == 7));
            // SAFETY: the allocation holds `next` bytes.
            unsafe { block.write_bytes(7, next) };
            bytes = next;
        }
        free(block, bytes);
    }

    #[test]
    fn non_shard_threads_free_without_caching() {
        let _keeps = enable_thread_cache();
        let block = new(MIB).expose_provenance();
        let elsewhere = std::thread::spawn(move || {
            free(std::ptr::with_exposed_provenance_mut(block), MIB);
            free(new(MIB), MIB);
            assert_eq!(cache(), (0, 0));
        });
        elsewhere.join().unwrap();
        assert_eq!(cache(), (0, 0));
    }
}
