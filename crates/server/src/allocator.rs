//! The binary's allocator: mimalloc behind a thread cache of small blocks.
//!
//! mimalloc reuses a freed block only after the other free blocks of its page, so short-lived allocations keep touching
//! cold memory. A raft entry makes about a hundred of them. The cache returns the most recently freed block instead.
#![expect(unsafe_code, reason = "`GlobalAlloc` is an unsafe trait")]

use std::alloc::{GlobalAlloc, Layout};
use std::cell::Cell;
use std::ptr::NonNull;

use mimalloc::MiMalloc;

/// Cached blocks are a multiple of this size.
const STEP_BYTES: usize = 16;
/// Number of size classes, which cover blocks of up to 2 KiB.
const CLASSES: usize = 128;
/// Capacity of a size class. A thread therefore caches 512 KiB at most.
const CLASS_BYTES_MAX: usize = 4096;
/// Alignment of cached blocks, and the minimum of all others, so that `realloc` never changes it.
const ALIGN: usize = align_of::<NextBlock>();

/// Stored in the first word of a cached block.
type NextBlock = Option<NonNull<u8>>;

thread_local! {
    static CACHE: Cache = const { Cache([const { FreeList::new() }; CLASSES]) };
}

/// Sets mimalloc's options. Must run before any other thread starts.
pub(crate) fn configure() {
    /// The index of the option, for which the Rust bindings have no constant.
    const PURGE_DELAY: libmimalloc_sys::mi_option_t = 15;
    /// How long freed memory is kept, unless `MIMALLOC_PURGE_DELAY` is set. The next burst reuses it; with the default of
    /// 10 ms, the kernel would have to zero it each time.
    const PURGE_DELAY_MS: std::ffi::c_long = 500;
    // SAFETY: the call stores a number under a valid option index, and no other thread exists yet.
    unsafe { libmimalloc_sys::mi_option_set_default(PURGE_DELAY, PURGE_DELAY_MS) };
}

/// The size class of `layout`, if its blocks are cached.
fn class_of(layout: Layout) -> Option<usize> {
    let class = layout.size().wrapping_sub(1) / STEP_BYTES;
    (class < CLASSES && layout.align() <= ALIGN).then_some(class)
}

const fn class_bytes(class: usize) -> usize {
    (class + 1) * STEP_BYTES
}

/// The layout that mimalloc sees. It is the same for all blocks of a size class.
fn padded(layout: Layout) -> Layout {
    let size = class_of(layout).map_or_else(|| layout.size(), class_bytes);
    // Fails only for a size that no system can allocate.
    Layout::from_size_align(size, layout.align().max(ALIGN)).unwrap_or(layout)
}

/// A stack that owns free blocks of one size class.
struct FreeList {
    head: Cell<NextBlock>,
    len: Cell<usize>,
}

impl FreeList {
    const fn new() -> Self {
        Self {
            head: Cell::new(None),
            len: Cell::new(0),
        }
    }

    fn pop(&self) -> Option<NonNull<u8>> {
        let block = self.head.get()?;
        // SAFETY: the list owns the block, and `push` has written its next pointer.
        self.head.set(unsafe { block.cast().read_unaligned() });
        self.len.set(self.len.get() - 1);
        Some(block)
    }

    /// # Safety
    /// `block` must be an unused block of this list's size class.
    unsafe fn push(&self, block: *mut u8) {
        // SAFETY: every size class has room for a pointer.
        unsafe { block.cast::<NextBlock>().write_unaligned(self.head.get()) };
        self.head.set(NonNull::new(block));
        self.len.set(self.len.get() + 1);
    }
}

struct Cache([FreeList; CLASSES]);

impl Drop for Cache {
    fn drop(&mut self) {
        for list in &self.0 {
            while let Some(block) = list.pop() {
                // SAFETY: the block is from mimalloc, and only the list owned it.
                unsafe { libmimalloc_sys::mi_free(block.as_ptr().cast()) };
            }
        }
    }
}

#[global_allocator]
static ALLOCATOR: CachingAllocator = CachingAllocator;

struct CachingAllocator;

// SAFETY: every block comes from mimalloc with the `padded` layout, so a cached block fits any layout of its class. A
// thread whose cache is already destroyed bypasses it.
unsafe impl GlobalAlloc for CachingAllocator {
    // Inlining would grow the program at every allocation.
    #[inline(never)]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        if let Some(class) = class_of(layout)
            && let Ok(Some(block)) = CACHE.try_with(|cache| cache.0[class].pop())
        {
            return block.as_ptr();
        }
        // SAFETY: the size is at least the caller's, which is not zero.
        unsafe { MiMalloc.alloc(padded(layout)) }
    }

    #[inline(never)]
    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        let keep = |cache: &Cache| {
            let class = class_of(layout)?;
            let list = &cache.0[class];
            let has_room = (list.len.get() + 1) * class_bytes(class) <= CLASS_BYTES_MAX;
            // SAFETY: the caller gives up the block, and `layout` is that of its allocation.
            has_room.then(|| unsafe { list.push(block) })
        };
        if CACHE.try_with(keep) != Ok(Some(())) {
            // SAFETY: the block was allocated with this layout.
            unsafe { MiMalloc.dealloc(block, padded(layout)) };
        }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: as in `alloc`.
        unsafe { MiMalloc.alloc_zeroed(padded(layout)) }
    }

    unsafe fn realloc(&self, block: *mut u8, layout: Layout, new_size: usize) -> *mut u8 {
        let Ok(new) = Layout::from_size_align(new_size, layout.align()) else {
            return std::ptr::null_mut();
        };
        // SAFETY: the block was allocated with the first layout, and the second has the same alignment.
        unsafe { MiMalloc.realloc(block, padded(layout), padded(new).size()) }
    }
}

#[cfg(test)]
mod tests {
    use std::hint::black_box;
    use std::thread;

    use super::*;

    #[test]
    fn the_last_freed_block_is_reused_and_the_cache_is_bounded() {
        let [first, second] = black_box([vec![1_u8; 993], vec![1; 1000]]);
        let address = second.as_ptr();
        drop((first, second));
        let third = black_box(vec![1_u8; 1008]);
        assert_eq!(third.as_ptr(), address);
        assert_eq!(black_box(vec![0_u8; 1008]), [0; 1008]);

        drop(black_box(vec![vec![1_u8; 1024]; 100]));
        let class = class_of(Layout::new::<[u8; 1024]>()).unwrap();
        assert_eq!(
            CACHE.with(|cache| cache.0[class].len.get()),
            CLASS_BYTES_MAX / 1024
        );
    }

    #[test]
    fn blocks_keep_their_content_across_sizes_and_threads() {
        #[repr(align(256))]
        struct Aligned(u8);

        let churn = |mut blocks: Vec<Vec<u8>>, seed: usize| {
            for step in 0..20_000 {
                let (tag, len) = (u8::try_from(step % 251).unwrap(), step * seed % 2311);
                let block = &mut blocks[usize::from(tag)];
                assert_eq!(*block, vec![tag; block.len()]);
                if step % 2 == 0 {
                    block.resize(len, tag);
                    block.shrink_to_fit();
                } else {
                    *block = vec![tag; len];
                }
                let aligned = black_box(Box::new(Aligned(tag)));
                assert_eq!(black_box(&raw const aligned.0).addr() % 256, 0);
            }
            blocks
        };
        let mut blocks = vec![Vec::new(); 251];
        for seed in [1, 97, 1009] {
            blocks = thread::spawn(move || churn(blocks, seed)).join().unwrap();
        }
    }
}
