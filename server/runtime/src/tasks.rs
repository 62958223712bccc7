//! Named tasks with panic reporting, and a shutdown that lists the tasks that did not finish.
//!
//! A bare `tokio::spawn` stores a panic in a handle that may never be read. The process would then keep running without
//! its feed reader or log writer, which is worse than stopping. Here a panic is logged at ERROR with the task's name
//! and passed to a hook. The server's hook stops the process, because the task may have left its state half-updated.

use parking_lot::Mutex;
use std::any::Any;
use std::collections::BTreeMap;
use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::task::AbortHandle;

/// Called with a task's name and the panic's message, on the thread that ran the task. Must not block.
pub type FatalHook = Arc<dyn Fn(&str, &str) + Send + Sync>;

type BoxedTask = Pin<Box<dyn Future<Output = ()> + Send>>;

/// A set of named tasks. Clones share the set.
#[derive(Clone)]
pub struct Tasks {
    shared: Arc<Shared>,
}

struct Shared {
    running: Mutex<Running>,
    /// Woken whenever a task leaves `running`.
    left: Notify,
    fatal: FatalHook,
}

#[derive(Default)]
struct Running {
    next: u64,
    tasks: BTreeMap<u64, Task>,
}

struct Task {
    name: String,
    /// None for the instant between registration and spawn.
    abort: Option<AbortHandle>,
}

impl Tasks {
    /// Creates a set that only logs panics. For tests and tools; a server installs a hook.
    pub fn new() -> Tasks {
        Tasks::with_fatal_hook(Arc::new(|_, _| {}))
    }

    /// Creates a set that logs panics and then reports them to `fatal`.
    pub fn with_fatal_hook(fatal: FatalHook) -> Tasks {
        let shared = Shared {
            running: Mutex::default(),
            left: Notify::new(),
            fatal,
        };
        Tasks {
            shared: Arc::new(shared),
        }
    }

    /// Spawns a task on the current tokio runtime. The name (`feed-reader tablet-7`) is for logs and need not be
    /// unique. A task that produces a result must send it over a channel.
    pub fn spawn<F>(&self, name: impl Into<String>, future: F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        self.spawn_boxed(name.into(), Box::pin(future));
    }

    /// Spawns a boxed task. The function is not generic, so that tokio's task code is compiled once instead of for
    /// every caller.
    fn spawn_boxed(&self, name: String, future: BoxedTask) {
        let id = self.register(&name);
        // Removes the task from the set however it ends: completion, panic, abort or runtime shutdown.
        let guard = TaskGuard {
            shared: self.shared.clone(),
            id,
        };
        let shared = self.shared.clone();
        let handle = tokio::spawn(async move {
            let _guard = guard;
            if let Err(message) = catch_panic(future).await {
                tracing::error!(task = %name, panic = %message, "a task panicked");
                (shared.fatal)(&name, &message);
            }
        });
        // The task may have ended already; then there is nothing left to abort.
        if let Some(task) = self.shared.running.lock().tasks.get_mut(&id) {
            task.abort = Some(handle.abort_handle());
        }
    }

    /// Waits up to `deadline` for all tasks to finish, and returns the names of those still running. `abort_all`
    /// cancels them.
    pub async fn join_all(&self, deadline: Duration) -> Vec<String> {
        let all_ended = async {
            loop {
                // Register before checking, so that a task that finishes in between still wakes this loop.
                let left = self.shared.left.notified();
                if self.shared.running.lock().tasks.is_empty() {
                    return;
                }
                left.await;
            }
        };
        match tokio::time::timeout(deadline, all_ended).await {
            Ok(()) => Vec::new(),
            Err(_) => self.names(),
        }
    }

    /// Cancels every task at its next await, dropping what it owns. Use it after `join_all`, for tasks that ignored the
    /// shutdown signal.
    pub fn abort_all(&self) {
        let running = self.shared.running.lock();
        for abort in running.tasks.values().filter_map(|task| task.abort.as_ref()) {
            abort.abort();
        }
    }

    /// The names of the running tasks, oldest first.
    pub fn names(&self) -> Vec<String> {
        self.shared
            .running
            .lock()
            .tasks
            .values()
            .map(|task| task.name.clone())
            .collect()
    }

    fn register(&self, name: &str) -> u64 {
        let mut running = self.shared.running.lock();
        let id = running.next;
        running.next += 1;
        running.tasks.insert(
            id,
            Task {
                name: name.to_owned(),
                abort: None,
            },
        );
        id
    }
}

impl Default for Tasks {
    fn default() -> Self {
        Tasks::new()
    }
}

impl fmt::Debug for Tasks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Tasks").field(&self.names()).finish()
    }
}

/// Removes a task from the set on drop.
struct TaskGuard {
    shared: Arc<Shared>,
    id: u64,
}

impl Drop for TaskGuard {
    fn drop(&mut self) {
        self.shared.running.lock().tasks.remove(&self.id);
        self.shared.left.notify_waiters();
    }
}

/// Runs a future and converts a panic into its message. The future is dropped afterwards, so its half-updated state
/// cannot be observed.
async fn catch_panic(mut future: BoxedTask) -> Result<(), String> {
    std::future::poll_fn(
        move |cx| match catch_unwind(AssertUnwindSafe(|| future.as_mut().poll(cx))) {
            Ok(Poll::Pending) => Poll::Pending,
            Ok(Poll::Ready(())) => Poll::Ready(Ok(())),
            Err(payload) => Poll::Ready(Err(panic_message(payload.as_ref()))),
        },
    )
    .await
}

fn panic_message(payload: &(dyn Any + Send)) -> String {
    if let Some(text) = payload.downcast_ref::<&str>() {
        (*text).to_owned()
    } else if let Some(text) = payload.downcast_ref::<String>() {
        text.clone()
    } else {
        "a panic without a message".to_owned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::CancellationToken;

    const LONG: Duration = Duration::from_secs(30);

    #[tokio::test(start_paused = true)]
    async fn join_waits_for_tasks_that_stop_on_the_signal() {
        let (tasks, shutdown) = (Tasks::new(), CancellationToken::new());
        for n in 0..10 {
            let shutdown = shutdown.clone();
            tasks.spawn(format!("waiter {n}"), async move { shutdown.cancelled().await });
        }
        assert_eq!(tasks.names().len(), 10);
        shutdown.cancel();
        assert_eq!(tasks.join_all(LONG).await, Vec::<String>::new());
    }

    #[tokio::test(start_paused = true)]
    async fn join_lists_unfinished_tasks_and_abort_cancels_them() {
        let tasks = Tasks::new();
        tasks.spawn("stuck", std::future::pending());
        assert_eq!(tasks.join_all(Duration::from_millis(50)).await, ["stuck"]);
        tasks.abort_all();
        assert_eq!(tasks.join_all(LONG).await, Vec::<String>::new());
    }

    #[tokio::test(start_paused = true)]
    async fn a_panic_reaches_the_hook_with_name_and_message() {
        let seen = Arc::new(Mutex::new(Vec::new()));
        let hook: FatalHook = {
            let seen = seen.clone();
            Arc::new(move |name, message| seen.lock().push(format!("{name}: {message}")))
        };
        let tasks = Tasks::with_fatal_hook(hook);
        tasks.spawn("feed-reader", async { panic!("record {}", 7) });
        tasks.spawn("shipper", async { panic!("plain") });
        assert_eq!(tasks.join_all(LONG).await, Vec::<String>::new());
        let mut seen = seen.lock().clone();
        seen.sort();
        assert_eq!(seen, ["feed-reader: record 7", "shipper: plain"]);
    }

    #[tokio::test(start_paused = true)]
    async fn an_empty_set_joins_immediately() {
        assert!(Tasks::new().join_all(Duration::ZERO).await.is_empty());
    }
}
