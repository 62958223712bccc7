//! A thread for the few tasks that must not wait behind requests or background work, such as a node's heartbeats.
//!
//! tokio has no priorities, so these tasks get an executor of their own. It sleeps most of the time, which makes the
//! kernel prefer it to busy threads. A process that has not called [`start`], such as a simulation, runs them as
//! ordinary tasks.

use std::sync::OnceLock;
use tokio::runtime::{Builder, Runtime};

static EXECUTOR: OnceLock<Runtime> = OnceLock::new();

/// Starts the thread, which runs until the process ends.
pub fn start() -> std::io::Result<()> {
    let executor = Builder::new_multi_thread()
        .worker_threads(1)
        .thread_name("urgent")
        .enable_all()
        .build()?;
    EXECUTOR.get_or_init(|| executor);
    Ok(())
}

/// Runs `task` on that thread, together with the tasks and connections that it creates. It must never block.
pub fn spawn(task: impl Future<Output = ()> + Send + 'static) {
    match EXECUTOR.get() {
        Some(executor) => executor.spawn(task),
        None => tokio::spawn(task),
    };
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn a_task_runs_while_the_callers_executor_is_blocked() {
        start().unwrap();
        let busy = Builder::new_current_thread().build().unwrap();
        busy.block_on(async {
            let (sender, receiver) = std::sync::mpsc::sync_channel(1);
            spawn(async move { sender.send(()).unwrap() });
            receiver.recv_timeout(Duration::from_secs(60)).unwrap();
        });
    }
}
