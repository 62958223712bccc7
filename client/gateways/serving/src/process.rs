//! The log of a gateway, and how it stops.

use std::fmt::Display;
use std::io::{Result, Write, stderr};
use tidemark_base::terminal::{log_line, printable};
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;
use tracing_subscriber::EnvFilter;

/// Logs at the level in `RUST_LOG`, or else with the filter `default`, such as `info`.
pub fn log_to_stderr(default: &str) {
    tracing_subscriber::fmt()
        .with_env_filter(EnvFilter::try_from_default_env().unwrap_or_else(|_| EnvFilter::new(default)))
        .with_writer(|| Log)
        .with_ansi(false)
        .with_target(false)
        .init();
}

/// Takes one event in each write.
struct Log;

impl Write for Log {
    fn write(&mut self, event: &[u8]) -> Result<usize> {
        stderr().write_all(log_line(event).as_bytes())?;
        Ok(event.len())
    }

    fn flush(&mut self) -> Result<()> {
        Ok(())
    }
}

/// Prints a message to standard error, with its control characters escaped.
pub fn say(message: impl Display) {
    // There is no other place to report a failure to.
    let _ = writeln!(stderr(), "{}", printable(&message.to_string()));
}

/// A token that SIGTERM or SIGINT cancels. A second signal ends the process.
pub fn stop_on_signal() -> Result<CancellationToken> {
    let (mut terminate, mut interrupt) = (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?);
    let stop = CancellationToken::new();
    let trigger = stop.clone();
    tokio::spawn(async move {
        loop {
            tokio::select! {
                _ = terminate.recv() => {}
                _ = interrupt.recv() => {}
            }
            if trigger.is_cancelled() {
                std::process::exit(1);
            }
            tracing::info!("stopping; a second signal ends the process without finishing the open calls");
            trigger.cancel();
        }
    });
    Ok(stop)
}
