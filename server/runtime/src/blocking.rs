//! Runs blocking work off the async executor, and streams its results back through a bounded channel.
//!
//! In a server the work runs on tokio's blocking pool, so a slow disk does not stall other tasks. The operating system
//! decides which of those threads finishes first, so a process that must be reproducible from a seed calls
//! [`use_single_thread`] first. Blocking work then runs to completion as an ordinary task. The switch is process-wide
//! because all components of a server need the same mode.

use std::sync::atomic::{AtomicBool, Ordering};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

/// Whether blocking work runs as an ordinary task.
static SINGLE_THREAD: AtomicBool = AtomicBool::new(false);
/// Channel capacity in single-thread mode, where the receiver cannot run until the work has finished.
const SINGLE_THREAD_CAPACITY: usize = 65_536;

/// Makes this process run blocking work as ordinary tasks. For simulations only: a server would stall.
#[cfg(any(test, feature = "testing"))]
pub fn use_single_thread() {
    SINGLE_THREAD.store(true, Ordering::Relaxed);
}

fn is_single_thread() -> bool {
    SINGLE_THREAD.load(Ordering::Relaxed)
}

/// Runs `work` on the blocking pool. The handle yields its result, or an error if it panicked.
pub fn spawn_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> JoinHandle<T> {
    // Tokio's tasks are then compiled once for each type of result, not for each caller.
    spawn_boxed(Box::new(work))
}

fn spawn_boxed<T: Send + 'static>(work: Box<dyn FnOnce() -> T + Send>) -> JoinHandle<T> {
    if is_single_thread() {
        tokio::spawn(async move { work() })
    } else {
        tokio::task::spawn_blocking(work)
    }
}

/// Runs `work` on this thread, after handing the executor's other tasks to another one. Unlike [`spawn_blocking`], the
/// work may borrow.
pub fn block_in_place<T>(work: impl FnOnce() -> T) -> T {
    match tokio::runtime::Handle::current().runtime_flavor() {
        tokio::runtime::RuntimeFlavor::MultiThread => tokio::task::block_in_place(work),
        _ => work(),
    }
}

/// Creates a channel from blocking work to an async receiver that buffers up to `capacity` messages.
pub fn blocking_channel<T: Send>(capacity: usize) -> (BlockingSender<T>, mpsc::Receiver<T>) {
    let capacity = if is_single_thread() {
        SINGLE_THREAD_CAPACITY
    } else {
        capacity
    };
    let (sender, receiver) = mpsc::channel(capacity);
    (BlockingSender(sender), receiver)
}

/// The sending half of [`blocking_channel`].
#[derive(Debug)]
pub struct BlockingSender<T>(mpsc::Sender<T>);

/// The receiver was dropped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReceiverClosed;

impl<T: Send> BlockingSender<T> {
    /// True if the receiver was dropped.
    pub fn is_closed(&self) -> bool {
        self.0.is_closed()
    }

    /// Sends a message, blocking while the channel is full.
    pub fn send(&self, message: T) -> Result<(), ReceiverClosed> {
        if !is_single_thread() {
            return self.0.blocking_send(message).map_err(|_| ReceiverClosed);
        }
        match self.0.try_send(message) {
            Ok(()) => Ok(()),
            Err(mpsc::error::TrySendError::Closed(_)) => Err(ReceiverClosed),
            // Blocking would deadlock, and dropping the message would produce a wrong result.
            Err(mpsc::error::TrySendError::Full(_)) => {
                panic!("blocking work in single-thread mode buffered more than {SINGLE_THREAD_CAPACITY} messages")
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A single test, because the mode is process-wide.
    #[tokio::test]
    async fn work_runs_on_the_pool_until_single_thread_mode_is_set() {
        let here = std::thread::current().id();
        let elsewhere = spawn_blocking(|| std::thread::current().id());
        assert_ne!(elsewhere.await.unwrap(), here);
        let (sender, mut receiver) = blocking_channel(1);
        let sending = spawn_blocking(move || (0..3).try_for_each(|n| sender.send(n)));
        for n in 0..3 {
            assert_eq!(receiver.recv().await, Some(n));
        }
        assert_eq!(sending.await.unwrap(), Ok(()));

        use_single_thread();
        assert_eq!(spawn_blocking(|| std::thread::current().id()).await.unwrap(), here);
        let (sender, mut receiver) = blocking_channel(1);
        assert_eq!((0..3).try_for_each(|n| sender.send(n)), Ok(()));
        for n in 0..3 {
            assert_eq!(receiver.recv().await, Some(n));
        }
        drop(receiver);
        assert_eq!(sender.send(4), Err(ReceiverClosed));
        SINGLE_THREAD.store(false, Ordering::Relaxed);
    }
}
