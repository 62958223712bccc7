//! Finds threads that hang in a read of the disk, for the watchdog (INV-102).
//!
//! One call into a storage library may take long because it has much to do, so it hangs only if its thread also uses
//! next to no CPU time. The list is process-wide, as the threads are.

use parking_lot::Mutex;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Weak};

/// The CPU time that counts as progress.
const STEP_NANOS: u64 = 50_000_000;

static THREADS: Mutex<Vec<Weak<Thread>>> = Mutex::new(Vec::new());

thread_local! {
    static THREAD: Arc<Thread> = register();
}

/// Aligned, so that two threads never write to one cache line.
#[repr(align(128))]
struct Thread {
    /// A file that starts with its CPU time in nanoseconds. Only Linux has it.
    statistics: Option<PathBuf>,
    /// Counts the starts and ends of its calls, so it is odd during one.
    edges: AtomicU64,
}

fn register() -> Arc<Thread> {
    let task = std::fs::read_link("/proc/thread-self").ok();
    let thread = Arc::new(Thread {
        statistics: task.map(|task| Path::new("/proc").join(task).join("schedstat")),
        edges: AtomicU64::new(0),
    });
    let mut threads = THREADS.lock();
    threads.retain(|thread| thread.strong_count() > 0);
    threads.push(Arc::downgrade(&thread));
    thread
}

/// Runs a call that waits for nothing but the disk.
#[inline]
pub fn watch(call: impl FnOnce()) {
    THREAD.with(|thread| {
        let before = thread.edges.load(Relaxed);
        thread.edges.store(before + 1, Relaxed);
        call();
        thread.edges.store(before + 2, Relaxed);
    });
}

/// A number for each thread that is in such a call. It stays the same only while that call makes no progress.
pub fn pending() -> Vec<u64> {
    let threads: Vec<Arc<Thread>> = THREADS.lock().iter().filter_map(Weak::upgrade).collect();
    let fingerprint = |thread: &Arc<Thread>| {
        let edges = Some(thread.edges.load(Relaxed)).filter(|edges| edges % 2 == 1)?;
        let path = thread.statistics.as_ref()?;
        let nanos: u64 = std::fs::read_to_string(path).ok()?.split(' ').next()?.parse().ok()?;
        let mut hasher = DefaultHasher::new();
        (path, edges, nanos / STEP_NANOS).hash(&mut hasher);
        // A kernel that does not count prints 0.
        (nanos > 0).then(|| hasher.finish())
    };
    threads.iter().filter_map(fingerprint).collect()
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;
    use std::sync::mpsc::sync_channel;
    use std::time::{Duration, Instant};

    /// Waits until two samples, 20 ms apart, satisfy `holds`.
    fn until(holds: impl Fn(Vec<u64>, Vec<u64>) -> bool) {
        let deadline = Instant::now() + Duration::from_secs(30);
        loop {
            let before = pending();
            std::thread::sleep(Duration::from_millis(20));
            if holds(before, pending()) {
                return;
            }
            assert!(Instant::now() < deadline);
        }
    }

    #[test]
    fn a_call_keeps_its_number_until_it_works() {
        let (wake, woken) = sync_channel::<()>(1);
        let caller = std::thread::spawn(move || {
            watch(|| {
                woken.recv().unwrap();
                while woken.try_recv() == Err(std::sync::mpsc::TryRecvError::Empty) {}
            });
        });
        until(|before, after| before.len() == 1 && before == after);
        let hung = pending();
        wake.send(()).unwrap();
        until(|_, after| after.len() == 1 && after != hung);
        drop(wake);
        caller.join().unwrap();
        assert!(pending().is_empty());
    }
}
