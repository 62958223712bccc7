//! The signals that ask a command to stop: Ctrl-C, and SIGTERM or, on Windows, Ctrl-Break.

use futures::stream::{Stream, poll_fn, select};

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
