//! The process of one connection.
//!
//! DataFusion accounts for the memory of sorts, joins and groups, and stops between batches. It can bound neither
//! `repeat('x', 2000000000)` nor the planning of a huge statement. The operating system can, and then only this process
//! ends.

mod command;
mod protocol;
mod rows;
mod statements;

use crate::arguments::Arguments;
use crate::limits::{BACKEND_BYTES, STACK_BYTES, WATCHDOG_INTERVAL};
use crate::watchdog::WATCHDOG;
use rustix::process::{Resource, Rlimit, getppid, getrlimit, setrlimit};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io;
use std::os::fd::AsFd;
use std::process::ExitCode;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::runtime::Builder;
use tokio::signal::unix::{SignalKind, signal};

/// The exit code after a statement that did not stop in time.
pub const UNINTERRUPTIBLE: i32 = 3;

/// What the frontend sends first. The client's messages follow.
#[derive(Serialize, Deserialize)]
pub struct Login {
    pub token: Option<String>,
    /// The parameters of the startup message.
    pub parameters: BTreeMap<String, String>,
    pub cancel_key: [i32; 2],
}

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
    let socket = io::stdin().as_fd().try_clone_to_owned()?;
    // One thread for the query, and one for its connections to Tidemark.
    let workers = Builder::new_multi_thread()
        .worker_threads(2)
        .thread_stack_size(STACK_BYTES)
        .enable_all()
        .build()?;
    let mut serving = workers.spawn(protocol::serve(socket.into(), arguments));
    let code = loop {
        tokio::select! {
            ended = &mut serving => break i32::from(ended.is_err()),
            _ = cancels.recv() => WATCHDOG.cancel(),
            () = tokio::time::sleep(WATCHDOG_INTERVAL) => {}
        }
        if WATCHDOG.is_overdue() || getppid() != frontend {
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
