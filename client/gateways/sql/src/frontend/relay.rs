//! Starts a connection's backend, and copies bytes in both directions. If either side ends, so does the other.

use super::Frontend;
use super::backends::Backend;
use crate::backend::{Login, UNINTERRUPTIBLE};
use crate::error::{Error, LESS_MEMORY, code};
use crate::limits::CANCEL_GRACE;
use bytes::BytesMut;
use rustix::process::{Pid, Signal, kill_process};
use std::io;
use std::os::fd::OwnedFd;
use std::process::ExitStatus;
use tidemark_serving::Accepted;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::process::{Child, Command};
use tokio::time::timeout;

const BUFFER_BYTES: usize = 64 << 10;

/// Follows the messages of a stream. An error may be added only between two of them.
#[derive(Default)]
struct Framing {
    /// The part that has arrived of a message's type and length.
    header: Vec<u8>,
    body_left: usize,
}

impl Frontend {
    pub(super) async fn relay(
        &self,
        login: &Login,
        mut reader: impl AsyncRead + Unpin,
        mut writer: impl AsyncWrite + Unpin,
        place: &Backend,
        accepted: &Accepted,
    ) -> io::Result<()> {
        let started = start_backend().inspect_err(|error| tracing::error!(%error, "cannot start a backend"));
        let (mut backend, mut socket) = started?;
        place.pid.get_or_init(|| backend.id().unwrap_or_default());
        login.write(&mut socket).await?;
        let (responses, mut requests) = socket.split();
        let pid = backend.id().and_then(|id| Pid::from_raw(id.cast_signed()));
        let signal = async |signal| pid.map(|pid| kill_process(pid, signal));
        let forwarding = async {
            let _ = tokio::io::copy(&mut reader, &mut requests).await;
        };
        let cancelling = async {
            loop {
                place.cancel.notified().await;
                signal(Signal::INT).await;
            }
        };
        let stopping = async {
            tokio::select! {
                _ = accepted.stop.run_until_cancelled(cancelling) => {}
                error = place.eviction.wait() => {
                    tracing::warn!(remote = %accepted.remote, token = place.caller, %error, "ending a connection");
                }
            }
            signal(Signal::KILL).await;
            // A client that does not read cannot keep its place.
            tokio::time::sleep(CANCEL_GRACE).await;
        };
        let is_between_messages = tokio::select! {
            biased;
            ended = self.respond(responses, &mut writer) => ended?,
            // Killing the backend closes its streams, which stops the nodes' work.
            () = forwarding => return Ok(()),
            () = stopping => return Ok(()),
        };
        let status = timeout(CANCEL_GRACE, backend.wait()).await??;
        let mut last = BytesMut::new();
        if let Some(error) = self.explain(status, place, accepted)
            && is_between_messages
        {
            error.fatal().encode(&mut last)?;
        }
        timeout(CANCEL_GRACE, writer.write_all(&last)).await??;
        timeout(CANCEL_GRACE, writer.shutdown()).await?
    }

    /// Returns whether the backend has ended between two messages.
    async fn respond(&self, mut from: impl AsyncRead + Unpin, to: &mut (impl AsyncWrite + Unpin)) -> io::Result<bool> {
        let (mut buffer, mut framing) = (vec![0; BUFFER_BYTES], Framing::default());
        while let Ok(length @ 1..) = from.read(&mut buffer).await {
            framing.advance(&buffer[..length]);
            let sending = async {
                to.write_all(&buffer[..length]).await?;
                to.flush().await
            };
            timeout(self.arguments.query_timeout, sending).await??;
        }
        Ok(framing.header.is_empty() && framing.body_left == 0)
    }

    fn explain(&self, status: ExitStatus, place: &Backend, accepted: &Accepted) -> Option<Error> {
        if status.success() {
            return None;
        }
        if accepted.stop.is_cancelled() {
            return Some(Error::new(code::ADMIN_SHUTDOWN, "the gateway is stopping").hint("connect again"));
        }
        if let Some(error) = place.eviction.get() {
            self.refused_connections.inc();
            return Some(error.clone());
        }
        self.failed_backends.inc();
        tracing::warn!(remote = %accepted.remote, %status, "a backend failed");
        Some(match status.code() {
            Some(UNINTERRUPTIBLE) => {
                let message = "the statement was cancelled or timed out, and only closing its connection stopped it";
                Error::new(code::QUERY_CANCELED, message).hint("connect again")
            }
            Some(_) => {
                Error::new(code::INTERNAL_ERROR, "the connection's process failed").hint("see the gateway's log")
            }
            None => {
                let message = format!("the connection's process ended with {status}, probably for lack of memory");
                Error::new(code::OUT_OF_MEMORY, message).hint(LESS_MEMORY)
            }
        })
    }
}

impl Framing {
    fn advance(&mut self, mut bytes: &[u8]) {
        while let Some((byte, rest)) = bytes.get(self.body_left..).and_then(<[u8]>::split_first) {
            (self.body_left, bytes) = (0, rest);
            self.header.push(*byte);
            if let [_, a, b, c, d] = self.header[..] {
                self.body_left = u32::from_be_bytes([a, b, c, d]).saturating_sub(4) as usize;
                self.header.clear();
            }
        }
        self.body_left -= bytes.len();
    }
}

fn start_backend() -> io::Result<(Child, UnixStream)> {
    let (ours, theirs) = UnixStream::pair()?;
    // This path still names the running program after an upgrade has replaced its file.
    let program = if cfg!(target_os = "linux") {
        "/proc/self/exe".into()
    } else {
        std::env::current_exe()?
    };
    let mut command = Command::new(program);
    command
        .arg0("tidemark-sql")
        .arg("--backend")
        .args(std::env::args_os().skip(1));
    command.stdin(OwnedFd::from(theirs.into_std()?)).kill_on_drop(true);
    Ok((command.spawn()?, ours))
}
