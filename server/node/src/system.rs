//! What `tidemarkd` needs from C: its allocators, and an immediate exit. Only the binary has this module.
//!
//! RocksDB uses the C library's allocator. Rust uses mimalloc, except for buffers of medium size.

#![allow(unsafe_code)]

use mimalloc::MiMalloc;
use std::alloc::{GlobalAlloc, Layout, System};
use std::ops::RangeInclusive;

/// The sizes of the buffers that come from glibc instead of mimalloc, such as those of gRPC messages.
///
/// For each size and thread, mimalloc puts such buffers into shared pages, and returns a page to the kernel only
/// when the whole page is free. One long-lived buffer thus keeps the memory of an earlier burst, and the process grows
/// for hours. glibc can return the memory of each free buffer.
const MEDIUM_BYTES: RangeInclusive<usize> = (16 << 10) + 1..=512 << 10;

#[global_allocator]
static ALLOCATOR: BySize = BySize;

/// Chooses the allocator of a block by the block's size.
struct BySize;

fn is_medium(bytes: usize) -> bool {
    cfg!(target_env = "gnu") && MEDIUM_BYTES.contains(&bytes)
}

// SAFETY: a caller frees or resizes a block with the size that the block has, so each block returns to the allocator
// that it came from. Both allocators have the same contract as this one.
unsafe impl GlobalAlloc for BySize {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        if is_medium(layout.size()) {
            unsafe { System.alloc(layout) }
        } else {
            unsafe { MiMalloc.alloc(layout) }
        }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        if is_medium(layout.size()) {
            unsafe { System.alloc_zeroed(layout) }
        } else {
            unsafe { MiMalloc.alloc_zeroed(layout) }
        }
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        if is_medium(layout.size()) {
            unsafe { System.dealloc(block, layout) }
        } else {
            unsafe { MiMalloc.dealloc(block, layout) }
        }
    }

    unsafe fn realloc(&self, block: *mut u8, layout: Layout, new_size: usize) -> *mut u8 {
        match (is_medium(layout.size()), is_medium(new_size)) {
            (true, true) => unsafe { System.realloc(block, layout, new_size) },
            (false, false) => unsafe { MiMalloc.realloc(block, layout, new_size) },
            // The block moves to the other allocator.
            _ => unsafe {
                let moved = self.alloc(Layout::from_size_align_unchecked(new_size, layout.align()));
                if !moved.is_null() {
                    moved.copy_from_nonoverlapping(block, layout.size().min(new_size));
                    self.dealloc(block, layout);
                }
                moved
            },
        }
    }
}

// SAFETY: these are the libraries' signatures. The functions are thread-safe and have no preconditions.
unsafe extern "C" {
    safe fn mi_collect(force: bool);
    safe fn mi_option_set(option: std::ffi::c_int, value: std::ffi::c_long);
    safe fn _exit(status: std::ffi::c_int) -> !;
    #[cfg(target_env = "gnu")]
    safe fn malloc_trim(pad: usize) -> std::ffi::c_int;
    #[cfg(target_env = "gnu")]
    safe fn mallopt(parameter: std::ffi::c_int, value: std::ffi::c_int) -> std::ffi::c_int;
}

/// Makes the allocators return freed memory soon, so that one burst of large requests does not add to the last.
///
/// mimalloc would keep it for four seconds. glibc would adapt to the largest buffer so far, after which each thread's
/// arena keeps several of that size: with cells of 8 MiB, that was 280 MiB.
pub(crate) fn limit_free_memory() {
    const MI_OPTION_PURGE_DELAY: std::ffi::c_int = 15;
    const MI_OPTION_ARENA_PURGE_MULT: std::ffi::c_int = 24;
    mi_option_set(MI_OPTION_PURGE_DELAY, 50);
    mi_option_set(MI_OPTION_ARENA_PURGE_MULT, 1);
    #[cfg(target_env = "gnu")]
    {
        const M_TRIM_THRESHOLD: std::ffi::c_int = -1;
        const M_MMAP_THRESHOLD: std::ffi::c_int = -3;
        mallopt(M_MMAP_THRESHOLD, 2 << 20);
        mallopt(M_TRIM_THRESHOLD, 4 << 20);
    }
}

/// Returns free pages to the kernel. glibc keeps those in the middle of each thread's arena for ever.
pub(crate) fn release_free_pages() {
    mi_collect(true);
    #[cfg(target_env = "gnu")]
    malloc_trim(0);
}

/// Fails without running exit handlers. RocksDB's wait for its threads, which may be waiting for a hung disk.
pub(crate) fn exit_now() -> ! {
    _exit(1)
}
