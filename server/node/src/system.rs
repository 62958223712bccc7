//! What `tidemarkd` needs from C: its allocators, mimalloc for Rust and the C library's for RocksDB, and an immediate
//! exit. Only the binary has this module.

#![allow(unsafe_code)]

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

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
/// mimalloc would keep it for a second. glibc would adapt to the largest buffer so far, after which each thread's arena
/// keeps several of that size: with cells of 8 MiB, that was 280 MiB.
pub(crate) fn limit_free_memory() {
    const MI_OPTION_PURGE_DELAY: std::ffi::c_int = 15;
    mi_option_set(MI_OPTION_PURGE_DELAY, 50);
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
