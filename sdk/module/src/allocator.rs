//! The global allocator of modules: the standard one, [`System`], behind a cache of freed blocks.
//!
//! Each record allocates and frees the same few blocks. Without the cache, that takes a quarter of a
//! small module's time.
//!
//! An allocation is *small* if it has at most 1 KiB and an alignment of at most 8. Its size is
//! rounded up to a multiple of 8, which is its *size class*. The cache has a linked list of free
//! blocks for each size class. All other allocations go directly to `System`.
//!
//! # Safety argument
//!
//! 1. **Every block comes from `System`, and goes back with the same layout.** That layout is
//!    [`small_layout`] for a small allocation, and otherwise the caller's. It depends only on the
//!    caller's layout, which [`GlobalAlloc`] requires to be the same when the block is freed.
//!    `realloc` passes a block to `System` only if neither the old nor the new size is small.
//! 2. **A block fits its caller's layout,** since `small_layout` only rounds up. So a cached block
//!    fits every allocation of its size class, and also a pointer, which links it into its list.
//! 3. **A block is either in use or in one list, never both.** Only `dealloc` adds a block, which
//!    its caller has given up, and [`Cache::take`] unlinks a block before it returns it.
//! 4. **The cache is never accessed concurrently or reentrantly.** It is a thread-local variable with
//!    a constant initializer and no destructor, so access neither allocates nor fails. A block may
//!    be freed into another thread's cache, since `System` accepts it from any thread.
//! 5. **Nothing unwinds.** The index of a size class is within the lists, and sizes are bounded, so
//!    no arithmetic overflows.

#[cfg(test)]
mod tests;

#[cfg(not(test))]
use std::alloc::System;
use std::alloc::{GlobalAlloc, Layout};
use std::cell::Cell;
use std::ptr;

#[cfg(test)]
use tests::CheckedSystem as System;

/// The distance between two size classes in bytes, and the alignment of all small blocks.
const STEP: usize = 8;
/// The size of the largest block that is cached.
const SMALL_BYTES_MAX: usize = 1024;
/// The limit on the total size of the cached blocks. Reaching it empties the cache.
const CACHED_BYTES_MAX: usize = 128 << 10;
/// An allocation of at least this size first empties the cache, whose blocks may fragment the free
/// memory.
const LARGE_BYTES_MIN: usize = 64 << 10;

// The smallest block must be able to hold the link to the next.
const _: () = assert!(size_of::<*mut u8>() <= STEP && align_of::<*mut u8>() <= STEP);

#[cfg_attr(target_arch = "wasm32", global_allocator)]
static ALLOCATOR: Allocator = Allocator;

thread_local! {
    static CACHE: Cache = const {
        Cache { lists: [const { Cell::new(ptr::null_mut()) }; _], bytes: Cell::new(0) }
    };
}

/// Free blocks that [`System`] has allocated with a [`small_layout`].
struct Cache {
    /// The first free block of each size class, at the index `size / STEP`, or null if the class has
    /// none. Each block begins with a pointer to the next.
    lists: [Cell<*mut u8>; SMALL_BYTES_MAX / STEP + 1],
    /// The total size of the blocks in all lists.
    bytes: Cell<usize>,
}

impl Cache {
    /// Removes a block of the size class `size` from the cache, if it has one.
    #[inline]
    fn take(&self, size: usize) -> Option<*mut u8> {
        let list = &self.lists[size / STEP];
        let block = list.get();
        if block.is_null() {
            return None;
        }

        // SAFETY: The cache owns the block, and `put` has written this pointer.
        list.set(unsafe { block.cast::<*mut u8>().read() });
        self.bytes.set(self.bytes.get() - size);
        Some(block)
    }

    /// Adds a block to the list of the size class `size`.
    ///
    /// # Safety
    /// The block must be unused, and come from [`System`] with the [`small_layout`] of this size.
    #[inline]
    unsafe fn put(&self, block: *mut u8, size: usize) {
        if self.bytes.get() + size > CACHED_BYTES_MAX {
            self.clear();
        }

        let next = self.lists[size / STEP].replace(block);
        // SAFETY: A small block has at least the size and the alignment of a pointer.
        unsafe { block.cast::<*mut u8>().write(next) };
        self.bytes.set(self.bytes.get() + size);
    }

    /// Returns all cached blocks to [`System`].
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

/// Returns the layout of the block that serves a small allocation, or `None` if the allocation is
/// not small.
#[inline]
fn small_layout(size: usize, align: usize) -> Option<Layout> {
    if size > SMALL_BYTES_MAX || align > STEP {
        return None;
    }
    Layout::from_size_align(size.next_multiple_of(STEP), STEP).ok()
}

/// Empties the cache before a large allocation, so that [`System`] can merge the cached blocks with
/// their free neighbors instead of growing the memory.
fn make_room(size: usize) {
    if size >= LARGE_BYTES_MIN {
        CACHE.with(Cache::clear);
    }
}

/// Serves small allocations from the current thread's [`Cache`] if it can, and all others from
/// [`System`].
struct Allocator;

// SAFETY: See the safety argument at the top of this file.
unsafe impl GlobalAlloc for Allocator {
    // Inlining `alloc` and `dealloc` would make a module up to a third larger.
    #[inline(never)]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        let small = small_layout(layout.size(), layout.align());
        if let Some(small) = small
            && let Some(block) = CACHE.with(|cache| cache.take(small.size()))
        {
            return block;
        }

        make_room(layout.size());
        // SAFETY: The caller guarantees that the size is not zero.
        unsafe { System.alloc(small.unwrap_or(layout)) }
    }

    #[inline(never)]
    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        // SAFETY: The caller gives up a block that it got for this layout.
        unsafe {
            match small_layout(layout.size(), layout.align()) {
                Some(small) => CACHE.with(|cache| cache.put(block, small.size())),
                None => System.dealloc(block, layout),
            }
        }
    }

    unsafe fn realloc(&self, block: *mut u8, layout: Layout, new_size: usize) -> *mut u8 {
        let kept_bytes = layout.size().min(new_size);
        if small_layout(kept_bytes, layout.align()).is_none() {
            make_room(new_size);
            // SAFETY: The smaller of the two sizes is not small, so neither is. Therefore `System`
            // allocated the block with the caller's layout, and will get it back with the new one.
            return unsafe { System.realloc(block, layout, new_size) };
        }

        // SAFETY: The caller owns the block, and guarantees that the new size is valid for this
        // alignment. The new block is another one, and both have at least `kept_bytes`.
        unsafe {
            let new_block = self.alloc(Layout::from_size_align_unchecked(new_size, layout.align()));
            if !new_block.is_null() {
                ptr::copy_nonoverlapping(block, new_block, kept_bytes);
                self.dealloc(block, layout);
            }
            new_block
        }
    }
}
