//! Tests the global allocator against a model: a list of the live blocks and their contents.

use std::collections::BTreeMap;
use std::sync::Mutex;

use rand::{RngExt as _, SeedableRng as _};
use rand_xoshiro::Xoshiro256PlusPlus;

use super::*;

/// The end of every live block of any thread, by its address.
static RANGES: Mutex<BTreeMap<usize, usize>> = Mutex::new(BTreeMap::new());

struct Block {
    address: usize,
    layout: Layout,
    /// Repeats throughout the block. Its length is a prime, so that a displaced copy differs.
    pattern: [u8; 251],
}

impl Block {
    fn pointer(&self) -> *mut u8 {
        ptr::with_exposed_provenance_mut(self.address)
    }

    fn memory(&mut self) -> &mut [u8] {
        // SAFETY: the block is live, and only its owner accesses it.
        unsafe { std::slice::from_raw_parts_mut(self.pointer(), self.layout.size()) }
    }

    fn assert_intact(&mut self, bytes: usize) {
        let (pattern, layout) = (self.pattern, self.layout);
        let mut chunks = self.memory()[..bytes].chunks(pattern.len());
        assert!(chunks.all(|chunk| pattern.starts_with(chunk)), "wrong contents in {layout:?}");
    }
}

/// The blocks that one thread holds.
struct Model {
    rng: Xoshiro256PlusPlus,
    blocks: Vec<Block>,
}

impl Model {
    fn new(seed: u64, blocks: Vec<Block>) -> Model {
        Model { rng: Xoshiro256PlusPlus::seed_from_u64(seed), blocks }
    }

    /// Any size, but mostly one next to a boundary. Many are in `class`, to fill its spans.
    fn size(&mut self, class: usize) -> usize {
        let rng = &mut self.rng;
        let size = match rng.random_range(0..5000) {
            0 => MAPPED_BYTES,
            1..500 => PAGE_BYTES * rng.random_range(1..40),
            500..1500 => 2 + (rng.random_range(0..1 << 19) >> rng.random_range(0..19)),
            1500..2500 => limits::heap_class_bytes(rng.random_range(0..limits::HEAP_CLASSES)),
            _ => limits::heap_class_bytes(class),
        };
        size + 1 - rng.random_range(0..3)
    }

    /// Checks a new block, whose first `kept_bytes` must have `pattern`, and fills it.
    fn add(&mut self, pointer: *mut u8, layout: Layout, pattern: [u8; 251], kept_bytes: usize) {
        let (address, end) = (pointer.expose_provenance(), pointer.addr() + layout.size());
        assert!(address != 0 && address.is_multiple_of(layout.align()), "misaligned {layout:?}");
        let mut ranges = RANGES.lock().unwrap();
        let before = ranges.range(..end).next_back();
        assert!(before.is_none_or(|(_, end)| *end <= address), "{layout:?} overlaps {before:?}");
        ranges.insert(address, end);
        drop(ranges);

        let mut block = Block { address, layout, pattern };
        block.assert_intact(kept_bytes);
        self.rng.fill(&mut block.pattern[..]);
        let pattern = block.pattern;
        for chunk in block.memory().chunks_mut(pattern.len()) {
            chunk.copy_from_slice(&pattern[..chunk.len()]);
        }
        self.blocks.push(block);
    }

    fn remove(&mut self) -> Block {
        let mut block = self.blocks.swap_remove(self.rng.random_range(0..self.blocks.len()));
        block.assert_intact(block.layout.size());
        RANGES.lock().unwrap().remove(&block.address);
        block
    }

    fn allocate(&mut self, size: usize) {
        let bits = if self.rng.random_bool(0.8) { 0..5 } else { 5..17 };
        let layout = Layout::from_size_align(size, 1 << self.rng.random_range(bits)).unwrap();
        // SAFETY: the size is not 0.
        let (pointer, zeros) = unsafe {
            match self.rng.random() {
                true => (StorePages.alloc_zeroed(layout), size),
                false => (StorePages.alloc(layout), 0),
            }
        };
        assert_eq!(is_ours(pointer), with_heap(|_| fits(layout)) == Some(true));
        self.add(pointer, layout, [0; 251], zeros);
    }

    fn reallocate(&mut self, size: usize) {
        let old = self.remove();
        // SAFETY: the block is live and has this layout, and the size is not 0.
        let pointer = unsafe { StorePages.realloc(old.pointer(), old.layout, size) };
        let layout = Layout::from_size_align(size, old.layout.align()).unwrap();
        assert!(size < MAPPED_BYTES || !is_ours(pointer));
        self.add(pointer, layout, old.pattern, size.min(old.layout.size()));
    }

    fn free(&mut self) {
        let block = self.remove();
        // SAFETY: the block is live and has this layout.
        unsafe { StorePages.dealloc(block.pointer(), block.layout) };
    }

    /// Runs random operations. The higher `growth` is, up to 70, the more of them allocate.
    fn run(&mut self, steps: usize, growth: u32, class: usize) {
        for _ in 0..steps {
            let size = self.size(class);
            match self.rng.random_range(0..100) {
                kind if kind < growth || self.blocks.is_empty() => self.allocate(size),
                ..70 => self.free(),
                70..95 => self.reallocate(size),
                95 => end_interval(),
                _ => _ = release_slice(),
            }
        }
    }

    fn slots(&self) -> usize {
        let small = self.blocks.iter().filter(|it| it.layout.size() < limits::HEAP_RUN_BYTES);
        small.filter(|block| is_ours(block.pointer())).count()
    }
}

/// One test, because only one thread of a process can own the heap.
#[test]
fn blocks_are_aligned_disjoint_and_intact_on_any_thread_and_all_pages_come_back() {
    StorePages::serve_this_thread();
    let spare_pages = || with_heap(|heap| heap.runs.free_pages() + heap.kept_pages()).unwrap();
    let (all_pages, mut owner) = (spare_pages(), Model::new(1, Vec::new()));
    for class in 0..limits::HEAP_CLASSES {
        let growth = if class % 8 < 4 { 60 } else { 20 };
        let mut others = [(); 2].map(|()| {
            Model::new(owner.rng.random(), owner.blocks.split_off(owner.blocks.len() * 7 / 8))
        });
        std::thread::scope(|scope| {
            others.iter_mut().for_each(|other| _ = scope.spawn(|| other.run(100, 10, class)));
            owner.run(800, growth, class);
        });
        owner.blocks.extend(others.into_iter().flat_map(|other| other.blocks));
        release_slice();
        assert_eq!(with_heap(|heap| heap.used_slots()), Some(owner.slots()));
    }
    (0..owner.blocks.len()).for_each(|_| owner.free());
    (0..2).for_each(|_| end_interval());
    while release_slice() {}
    assert_eq!((spare_pages(), unused_bytes()), (all_pages, 0));
}
