//! The signals that ask a command to stop: Ctrl-C, and SIGTERM or, on Windows, Ctrl-Break.

use crate::failure::ExitStatus;
use futures::stream::{Stream, StreamExt, poll_fn, select};

/// Runs `work`, or drops it at the first signal and returns `None`. A second signal ends the process, because `work`
/// may be blocked in a write.
pub(crate) async fn unless_stopped<T>(work: impl Future<Output = T>) -> std::io::Result<Option<T>> {
    let mut first = stop_requests()?;
    let mut second = stop_requests()?.skip(1);
    tokio::spawn(async move {
        if second.next().await.is_some() {
            std::process::exit(ExitStatus::Rejected as i32);
        }
    });
    tokio::select! {
        biased;
        _ = first.next() => Ok(None),
        outcome = work => Ok(Some(outcome)),
    }
}

/// Yields once per signal. From this call on, they no longer end the process.
pub(crate) fn stop_requests() -> std::io::Result<impl Stream<Item = ()> + Unpin> {
    #[cfg(unix)]
    let (mut interrupt, mut terminate) = {
        use tokio::signal::unix::{SignalKind, signal};
        (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?)
    };
    #[cfg(windows)]
    let (mut interrupt, mut terminate) = (tokio::signal::windows::ctrl_c()?, tokio::signal::windows::ctrl_break()?);
    Ok(select(
        poll_fn(move |cx| interrupt.poll_recv(cx)),
        poll_fn(move |cx| terminate.poll_recv(cx)),
    ))
}

/// Yields like [`stop_requests`], and also for SIGHUP and SIGQUIT. Use this function in a command that must undo its
/// work before it exits.
pub(crate) fn stop_requests_and_hangups() -> std::io::Result<impl Stream<Item = ()> + Unpin> {
    #[cfg(unix)]
    let (mut hangup, mut quit) = {
        use tokio::signal::unix::{SignalKind, signal};
        (signal(SignalKind::hangup())?, signal(SignalKind::quit())?)
    };
    #[cfg(windows)]
    let (mut hangup, mut quit) = (
        tokio::signal::windows::ctrl_close()?,
        tokio::signal::windows::ctrl_logoff()?,
    );
    let others = select(
        poll_fn(move |cx| hangup.poll_recv(cx)),
        poll_fn(move |cx| quit.poll_recv(cx)),
    );
    Ok(select(stop_requests()?, others))
}
