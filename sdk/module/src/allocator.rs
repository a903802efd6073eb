//! The global allocator of modules: the standard one, behind a cache of small freed blocks.
//!
//! Each record allocates and frees the same few blocks. Without the cache, that takes a quarter of a
//! small module's time.

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;
use std::ptr;

/// Small sizes are rounded up to a multiple of this, which is also the alignment of their blocks.
const STEP: usize = 8;
/// The largest block that is cached.
const SMALL_BYTES_MAX: usize = 1024;
/// The most bytes in the cache.
const CACHED_BYTES_MAX: usize = 128 << 10;
/// An allocation of this size first empties the cache, whose blocks may divide the free memory.
const LARGE_BYTES_MIN: usize = 64 << 10;

#[cfg_attr(target_arch = "wasm32", global_allocator)]
static ALLOCATOR: Allocator = Allocator;

thread_local! {
    static CACHE: Cache = const {
        Cache { lists: [const { Cell::new(ptr::null_mut()) }; _], bytes: Cell::new(0) }
    };
}

/// Unused blocks that [`System`] has allocated with a layout from [`small`].
struct Cache {
    /// The first block of each size, or null. A block begins with a pointer to the next.
    lists: [Cell<*mut u8>; SMALL_BYTES_MAX / STEP + 1],
    bytes: Cell<usize>,
}

impl Cache {
    #[inline]
    fn take(&self, size: usize) -> Option<*mut u8> {
        let list = &self.lists[size / STEP];
        let block = Some(list.get()).filter(|block| !block.is_null())?;
        // SAFETY: The cache owns the block, and `put` has written this pointer.
        list.set(unsafe { block.cast::<*mut u8>().read() });
        self.bytes.set(self.bytes.get() - size);
        Some(block)
    }

    /// # Safety
    /// The block must be unused, and from [`System`] with the [`small`] layout of this size.
    #[inline]
    unsafe fn put(&self, block: *mut u8, size: usize) {
        if self.bytes.get() + size > CACHED_BYTES_MAX {
            self.clear();
        }
        // SAFETY: A small block has at least the size and the alignment of a pointer.
        unsafe { block.cast::<*mut u8>().write(self.lists[size / STEP].replace(block)) };
        self.bytes.set(self.bytes.get() + size);
    }

    #[cold]
    #[inline(never)]
    fn clear(&self) {
        for size in (STEP..=SMALL_BYTES_MAX).step_by(STEP) {
            while let Some(block) = self.take(size) {
                // SAFETY: All blocks of the list were allocated with this layout.
                unsafe { System.dealloc(block, Layout::from_size_align_unchecked(size, STEP)) };
            }
        }
    }
}

/// The layout of the block for a small allocation; None for any other.
#[inline]
fn small(size: usize, align: usize) -> Option<Layout> {
    if size > SMALL_BYTES_MAX || align > STEP {
        return None;
    }
    Layout::from_size_align(size.next_multiple_of(STEP), STEP).ok()
}

/// Prepares an allocation by [`System`].
fn make_room(size: usize) {
    if size >= LARGE_BYTES_MIN {
        CACHE.with(Cache::clear);
    }
}

struct Allocator;

// SAFETY: Each block is from `System`, with the `small` layout if there is one, and otherwise with the
// caller's. The former is at least as large and as aligned. A block is in use or cached, never both.
unsafe impl GlobalAlloc for Allocator {
    // Inlining these would make a module up to a third larger.
    #[inline(never)]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        let small = small(layout.size(), layout.align());
        small.and_then(|small| CACHE.with(|cache| cache.take(small.size()))).unwrap_or_else(|| {
            make_room(layout.size());
            // SAFETY: The caller guarantees that the size is not zero.
            unsafe { System.alloc(small.unwrap_or(layout)) }
        })
    }

    #[inline(never)]
    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        // SAFETY: The caller gives up a block that it got for this layout.
        unsafe {
            match small(layout.size(), layout.align()) {
                Some(small) => CACHE.with(|cache| cache.put(block, small.size())),
                None => System.dealloc(block, layout),
            }
        }
    }

    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        // SAFETY: The caller got the block for this layout, and guarantees that the new size is valid.
        unsafe {
            if small(layout.size().min(size), layout.align()).is_none() {
                make_room(size);
                return System.realloc(block, layout, size);
            }
            let new = self.alloc(Layout::from_size_align_unchecked(size, layout.align()));
            if !new.is_null() {
                ptr::copy_nonoverlapping(block, new, layout.size().min(size));
                self.dealloc(block, layout);
            }
            new
        }
    }
}

#[cfg(test)]
mod tests {
    use std::slice;

    use super::*;

    #[test]
    fn blocks_keep_their_bytes_and_the_cache_is_bounded() {
        let _host = crate::testing::TestHost::new();
        let below = |bound: usize| crate::random::number() as usize % bound;
        let size = || 1 + below([24, SMALL_BYTES_MAX + 100][below(2)]);
        let cached = || CACHE.with(|cache| cache.bytes.get());
        // SAFETY: No size is zero, and each block is used within its layout until it is freed.
        unsafe {
            let allocate = |index: usize| {
                let old = Layout::from_size_align(size(), 1 << below(6)).unwrap();
                let new = Layout::from_size_align(size(), old.align()).unwrap();
                let block = ALLOCATOR.alloc(old);
                block.write_bytes(index as u8, old.size());
                let block = ALLOCATOR.realloc(block, old, new.size());
                let kept = old.size().min(new.size());
                block.add(kept).write_bytes(index as u8, new.size() - kept);
                (block, new, index as u8)
            };
            for (block, layout, byte) in (0..3000).map(allocate).collect::<Vec<_>>() {
                assert_eq!(block.addr() % layout.align(), 0);
                assert_eq!(slice::from_raw_parts(block, layout.size()), vec![byte; layout.size()]);
                ALLOCATOR.dealloc(block, layout);
                assert!(cached() <= CACHED_BYTES_MAX);
            }
            assert_ne!(cached(), 0);
            let large = Layout::new::<[u8; LARGE_BYTES_MIN]>();
            ALLOCATOR.dealloc(ALLOCATOR.alloc(large), large);
            assert_eq!(cached(), 0);
        }
    }
}
