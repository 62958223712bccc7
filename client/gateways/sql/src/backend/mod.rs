//! The process of one connection.
//!
//! DataFusion accounts for the memory of sorts, joins and groups, and stops between batches. It can bound neither
//! `repeat('x', 2000000000)` nor the planning of a huge statement. The operating system can, and then only this process
//! ends.

mod parameters;
mod protocol;
mod rows;
mod statements;

use crate::arguments::Arguments;
use crate::error::{Error, Result, code};
use crate::limits::{BACKEND_BYTES, CANCEL_GRACE, STACK_BYTES, WATCHDOG_INTERVAL};
use futures::FutureExt;
use parking_lot::Mutex;
use rustix::process::{Resource, Rlimit, getppid, getrlimit, setrlimit};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io;
use std::os::fd::AsFd;
use std::panic::AssertUnwindSafe;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::runtime::Builder;
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;

/// The exit code after a statement that did not stop in time.
pub const UNINTERRUPTIBLE: i32 = 3;

/// What the frontend sends first. The client's messages follow.
#[derive(Serialize, Deserialize)]
pub struct Login {
    pub token: Option<String>,
    /// Those of the startup message.
    pub parameters: BTreeMap<String, String>,
    pub cancel_key: [i32; 2],
}

/// What cancels the work in progress, and when the process ends if that work has not.
#[derive(Default)]
struct Watchdog(Mutex<Option<(CancellationToken, Instant)>>);

/// Serves the connection on standard input. This thread is the watchdog, so that no statement can hold it up.
#[tokio::main(flavor = "current_thread")]
pub async fn run(arguments: Arguments) -> anyhow::Result<ExitCode> {
    limit_memory(
        arguments
            .query_memory
            .as_u64()
            .saturating_mul(2)
            .saturating_add(BACKEND_BYTES),
    )?;
    let (mut cancels, frontend) = (signal(SignalKind::interrupt())?, getppid());
    let (watchdog, socket) = (Arc::<Watchdog>::default(), io::stdin().as_fd().try_clone_to_owned()?);
    // One thread for the query, and one for its connections to Tidemark.
    let workers = Builder::new_multi_thread()
        .worker_threads(2)
        .thread_stack_size(STACK_BYTES)
        .enable_all()
        .build()?;
    let mut serving = workers.spawn(protocol::serve(socket.into(), arguments, watchdog.clone()));
    let code = loop {
        tokio::select! {
            ended = &mut serving => break i32::from(ended.is_err()),
            _ = cancels.recv() => watchdog.cancel(),
            () = tokio::time::sleep(WATCHDOG_INTERVAL) => {}
        }
        if watchdog.is_overdue() || getppid() != frontend {
            break UNINTERRUPTIBLE;
        }
    };
    std::process::exit(code)
}

impl Login {
    pub async fn write(&self, socket: &mut UnixStream) -> io::Result<()> {
        let json = serde_json::to_vec(self)?;
        socket.write_u32(json.len() as u32).await?;
        socket.write_all(&json).await
    }

    async fn read(socket: &mut UnixStream) -> io::Result<Login> {
        let mut json = vec![0; socket.read_u32().await? as usize];
        socket.read_exact(&mut json).await?;
        Ok(serde_json::from_slice(&json)?)
    }
}

impl Watchdog {
    /// Runs `work` until it is cancelled or times out.
    async fn guard(&self, limit: Duration, work: impl Future<Output = Result<()>>) -> Result<()> {
        let cancel = CancellationToken::new();
        *self.0.lock() = Some((cancel.clone(), Instant::now() + limit + CANCEL_GRACE));
        let result = tokio::select! {
            biased;
            () = cancel.cancelled() => Err(Error::new(code::QUERY_CANCELED, "the statement was cancelled")),
            () = tokio::time::sleep(limit) => {
                let error = Error::new(code::QUERY_CANCELED, format!("the statement timed out after {limit:?}"));
                Err(error.hint("select fewer rows or a shorter time, or raise statement_timeout and --query-timeout"))
            }
            ended = AssertUnwindSafe(work).catch_unwind() => ended.unwrap_or_else(|_| {
                Err(Error::new(code::INTERNAL_ERROR, "the statement failed internally").hint("see the gateway's log"))
            }),
        };
        *self.0.lock() = None;
        result
    }

    fn cancel(&self) {
        if let Some((cancel, ends_at)) = &mut *self.0.lock() {
            cancel.cancel();
            *ends_at = (Instant::now() + CANCEL_GRACE).min(*ends_at);
        }
    }

    fn is_overdue(&self) -> bool {
        self.0
            .lock()
            .as_ref()
            .is_some_and(|(_, ends_at)| Instant::now() > *ends_at)
    }
}

fn limit_memory(bytes: u64) -> io::Result<()> {
    // If the machine runs out first, Linux should choose a backend.
    let _ = std::fs::write("/proc/self/oom_score_adj", "1000");
    // A failed allocation aborts, and a core dump would contain the token.
    for (resource, limit) in [(Resource::Data, bytes), (Resource::Core, 0)] {
        let limit = Some(limit.min(getrlimit(resource).current.unwrap_or(u64::MAX)));
        setrlimit(
            resource,
            Rlimit {
                current: limit,
                maximum: limit,
            },
        )?;
    }
    Ok(())
}
