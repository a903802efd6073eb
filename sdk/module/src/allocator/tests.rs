//! Tests of the allocator. They run on [`CheckedSystem`], since a native allocator would tolerate
//! wrong layouts and provide more alignment than was requested.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::{env, slice};

use super::*;

/// The bytes after each block of [`CheckedSystem`], which detect a write past its end.
const GUARD: [u8; 16] = [0xa5; 16];

thread_local! {
    /// The layouts of the blocks that [`CheckedSystem`] has allocated, by address.
    static SYSTEM_BLOCKS: RefCell<BTreeMap<usize, Layout>> = const { RefCell::new(BTreeMap::new()) };
    /// Makes the allocations of [`CheckedSystem`] fail.
    static IS_EXHAUSTED: Cell<bool> = const { Cell::new(false) };
}

/// An allocator that gives a block exactly the requested alignment, and panics unless the block is
/// freed once, with its own layout and an intact guard.
pub(super) struct CheckedSystem;

/// The layout of the memory around a block, which begins `layout.align()` bytes into that memory.
fn enclosing(layout: Layout) -> Layout {
    let size = layout.align() + layout.size() + GUARD.len();
    Layout::from_size_align(size, 2 * layout.align()).unwrap()
}

// SAFETY: Each block lies within its own allocation of the real allocator. Only these tests call
// the methods, so a panic unwinds through nothing that forbids it.
unsafe impl GlobalAlloc for CheckedSystem {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        if IS_EXHAUSTED.get() {
            return ptr::null_mut();
        }
        // SAFETY: The enclosing memory has room for the offset, the block and the guard.
        let block = unsafe {
            let memory = std::alloc::alloc(enclosing(layout));
            assert!(!memory.is_null());
            let block = memory.add(layout.align());
            block.write_bytes(0xee, layout.size());
            block.add(layout.size()).cast::<[u8; 16]>().write(GUARD);
            block
        };
        SYSTEM_BLOCKS.with_borrow_mut(|blocks| blocks.insert(block.addr(), layout));
        block
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        let allocated = SYSTEM_BLOCKS.with_borrow_mut(|blocks| blocks.remove(&block.addr()));
        assert_eq!(allocated, Some(layout), "a block is freed once, with its layout");
        // SAFETY: `alloc` has returned this block for this layout.
        unsafe {
            assert_eq!(block.add(layout.size()).cast::<[u8; 16]>().read(), GUARD);
            std::alloc::dealloc(block.sub(layout.align()), enclosing(layout));
        }
    }
}

fn below(bound: usize) -> usize {
    crate::random::number() as usize % bound
}

/// Returns a size that is tiny, small, near the limit of small sizes, or rarely large.
fn random_size() -> usize {
    match below(2000) {
        0 => LARGE_BYTES_MIN - 1 + below(3),
        1..500 => 1 + below(3 * STEP),
        500..1000 => SMALL_BYTES_MAX - 2 * STEP + below(4 * STEP),
        _ => 1 + below(SMALL_BYTES_MAX + 200),
    }
}

/// A block in use, and the bytes that it must contain.
struct Block {
    start: *mut u8,
    layout: Layout,
    expected: Vec<u8>,
}

impl Block {
    fn assert_contents(&self) {
        // SAFETY: The block is in use, and `Model::add` has checked that it is large enough.
        let actual = unsafe { slice::from_raw_parts(self.start, self.expected.len()) };
        assert!(actual == self.expected, "a block of {:?} has changed", self.layout);
    }
}

/// The blocks in use.
#[derive(Default)]
struct Model {
    blocks: Vec<Block>,
    /// The end of each block, by its start.
    ranges: BTreeMap<usize, usize>,
}

impl Model {
    /// Checks a block that the allocator has returned, and fills it with new bytes.
    fn add(&mut self, mut block: Block) {
        let start = block.start.addr();
        let end = start + block.layout.size();
        assert_eq!(start % block.layout.align(), 0, "misaligned for {:?}", block.layout);
        let allocated = SYSTEM_BLOCKS.with_borrow(|blocks| blocks.get(&start).copied());
        let is_large_enough = allocated.is_some_and(|layout| layout.size() >= block.layout.size());
        assert!(is_large_enough, "{allocated:?} serves {:?}", block.layout);
        let previous = self.ranges.range(..end).next_back();
        assert!(previous.is_none_or(|(_, previous_end)| *previous_end <= start), "blocks overlap");
        block.assert_contents();

        // The period is a prime, so that bytes that are copied to a wrong offset differ.
        block.expected = crate::random::bytes(7).repeat(block.layout.size().div_ceil(7));
        block.expected.truncate(block.layout.size());
        // SAFETY: The block has this size, as checked above.
        unsafe { block.start.copy_from(block.expected.as_ptr(), block.expected.len()) };
        self.ranges.insert(start, end);
        self.blocks.push(block);
    }

    fn remove_any(&mut self) -> Block {
        let block = self.blocks.swap_remove(below(self.blocks.len()));
        self.ranges.remove(&block.start.addr());
        block.assert_contents();
        block
    }

    fn allocate(&mut self) {
        let layout = Layout::from_size_align(random_size(), 1 << below(6)).unwrap();
        // SAFETY: The size is not zero.
        let start = unsafe { ALLOCATOR.alloc(layout) };
        if start.is_null() {
            assert!(IS_EXHAUSTED.get());
        } else {
            self.add(Block { start, layout, expected: Vec::new() });
        }
    }

    fn reallocate(&mut self) {
        let mut block = self.remove_any();
        let size = random_size();
        // SAFETY: The block is in use with this layout, and the size is not zero.
        let start = unsafe { ALLOCATOR.realloc(block.start, block.layout, size) };
        if start.is_null() {
            // The old block stays valid.
            assert!(IS_EXHAUSTED.get());
        } else {
            block.start = start;
            block.layout = Layout::from_size_align(size, block.layout.align()).unwrap();
            block.expected.truncate(size);
        }
        self.add(block);
    }

    fn free(&mut self) {
        let block = self.remove_any();
        // SAFETY: The block is in use with this layout.
        unsafe { ALLOCATOR.dealloc(block.start, block.layout) };
    }
}

#[test]
fn random_operations_keep_blocks_aligned_disjoint_and_intact() {
    let seed = env::var("LOGMILL_SEED").map_or(1, |seed| seed.parse().unwrap());
    let _host = crate::testing::TestHost::new().with_seed(seed);
    let mut model = Model::default();

    for step in 0..40_000 {
        // Phases of growth alternate with phases that free enough to fill the cache.
        let allocations_in_ten = if step / 2000 % 2 == 0 { 7 } else { 1 };
        IS_EXHAUSTED.set(below(50) == 0);
        match below(10) {
            _ if model.blocks.is_empty() => model.allocate(),
            choice if choice < allocations_in_ten => model.allocate(),
            8 | 9 => model.reallocate(),
            _ => model.free(),
        }
        assert!(CACHE.with(|cache| cache.bytes.get()) <= CACHED_BYTES_MAX);
    }

    IS_EXHAUSTED.set(false);
    while !model.blocks.is_empty() {
        model.free();
    }
    CACHE.with(Cache::clear);
    assert_eq!(CACHE.with(|cache| cache.bytes.get()), 0);
    assert_eq!(SYSTEM_BLOCKS.with_borrow(BTreeMap::len), 0, "blocks have leaked");
}

#[test]
fn blocks_keep_their_bytes_and_the_cache_is_bounded() {
    let _host = crate::testing::TestHost::new();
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
