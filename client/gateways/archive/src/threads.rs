//! Encoding and the kernel's calls block, so each parallel job gets a thread.

use std::num::NonZeroUsize;

/// Runs `work` once on each of `count` threads, and waits for all of them.
pub fn in_threads<T: Send, F: Future<Output = T>>(count: NonZeroUsize, work: impl Fn() -> F + Sync) -> Vec<T> {
    let runtime = tokio::runtime::Handle::current();
    std::thread::scope(|scope| {
        let mut threads = Vec::new();
        for _ in 0..count.get() {
            threads.push(scope.spawn(|| runtime.block_on(work())));
        }
        let mut results = Vec::new();
        for thread in threads {
            results.push(thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)));
        }
        results
    })
}
