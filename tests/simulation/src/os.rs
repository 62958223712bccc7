//! Replaces the C library's `clock_gettime` and `getrandom` with simulated ones.
//!
//! Dependencies call them directly: hash maps for their keys, HTTP/2 for stream ages, openraft and the client for
//! random numbers. Defining the symbols here overrides them for the whole binary, so only the simulation thread gets
//! simulated values; other threads reach the kernel.

#![allow(unsafe_code)]

use parking_lot::Mutex;
use rand::Rng;
use rand_chacha::ChaCha8Rng;
use tidemark_simulation::time;

static RNG_SOURCE: Mutex<Option<ChaCha8Rng>> = Mutex::new(None);

/// Switches this thread to simulated time and to entropy from `rng_source`.
pub fn simulate(rng_source: ChaCha8Rng) {
    *RNG_SOURCE.lock() = Some(rng_source);
    time::simulate_this_thread();
}

/// The real CPU time of this process in milliseconds.
pub fn cpu_ms() -> u64 {
    let mut spent = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: the pointer is to a timespec that lives through the call.
    unsafe { libc::syscall(libc::SYS_clock_gettime, libc::CLOCK_PROCESS_CPUTIME_ID, &raw mut spent) };
    spent.tv_sec as u64 * 1_000 + spent.tv_nsec as u64 / 1_000_000
}

/// # Safety
/// As for the C function: `out` points to a timespec.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn clock_gettime(clock: libc::clockid_t, out: *mut libc::timespec) -> libc::c_int {
    let base = match clock {
        libc::CLOCK_REALTIME | libc::CLOCK_REALTIME_COARSE => time::EPOCH_SECONDS,
        // Nonzero, so that instants before the start can be represented.
        libc::CLOCK_MONOTONIC | libc::CLOCK_MONOTONIC_COARSE | libc::CLOCK_MONOTONIC_RAW | libc::CLOCK_BOOTTIME => {
            1_000_000
        }
        _ => 0,
    };
    if base == 0 || !time::is_simulated() {
        // SAFETY: the caller guarantees what the system call requires.
        return unsafe { libc::syscall(libc::SYS_clock_gettime, clock, out) } as libc::c_int;
    }
    let elapsed = time::elapsed();
    let response = libc::timespec {
        tv_sec: (base + elapsed.as_secs()) as libc::time_t,
        tv_nsec: libc::c_long::from(elapsed.subsec_nanos() as i32),
    };
    // SAFETY: the caller guarantees that `out` is valid.
    unsafe { out.write(response) };
    0
}

/// # Safety
/// As for the C function: `buffer` points to `bytes` writable bytes.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn getrandom(buffer: *mut u8, bytes: usize, flags: libc::c_uint) -> libc::ssize_t {
    if time::is_simulated()
        && let Some(rng_source) = &mut *RNG_SOURCE.lock()
        && !buffer.is_null()
    {
        // SAFETY: the caller guarantees that the buffer is valid.
        rng_source.fill_bytes(unsafe { std::slice::from_raw_parts_mut(buffer, bytes) });
        return bytes as libc::ssize_t;
    }
    // SAFETY: the caller guarantees what the system call requires.
    unsafe { libc::syscall(libc::SYS_getrandom, buffer, bytes, flags) as libc::ssize_t }
}
