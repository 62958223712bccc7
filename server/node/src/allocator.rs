//! The allocators of `tidemarkd`: mimalloc for Rust, and the C library's for RocksDB. Only the binary has this module.

#![allow(unsafe_code)]

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

// SAFETY: these are the libraries' signatures. Both functions are thread-safe and have no preconditions.
unsafe extern "C" {
    safe fn mi_collect(force: bool);
    #[cfg(target_env = "gnu")]
    safe fn malloc_trim(pad: usize) -> std::ffi::c_int;
}

/// Returns free pages to the kernel. mimalloc keeps them for a second, and glibc keeps those in the middle of each
/// thread's arena for ever.
pub(crate) fn release_free_pages() {
    mi_collect(true);
    #[cfg(target_env = "gnu")]
    malloc_trim(0);
}
