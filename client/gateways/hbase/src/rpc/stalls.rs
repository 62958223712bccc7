//! Keeps a request from being applied long after its client has given up on it (INV-112).
//!
//! ```text
//! client      put x=1 ── timeout ── put x=1, put x=2 through gateway B
//! gateway A   frozen ────────────────────────────────────────────────── thaws and reads put x=1: 2 would be lost
//! ```
//! A request has a timeout, but not the time at which it was sent. So the gateway closes any connection on which a
//! request could have waited unseen, and the client repeats the calls that it still wants:
//!
//! | It waited | Noticed by |
//! |---|---|
//! | In the socket of a frozen process | [`Stalls`] |
//! | In the client's socket, during a network partition | The kernel, after [`close_when_cut_off`] |
//! | Behind a request for which there was no room | The connection's reader |

use crate::limits::{KEEPALIVE_INTERVAL, SILENCE_MAX, STALL_MAX, UPKEEP_INTERVAL};
use parking_lot::Mutex;
use socket2::{SockRef, TcpKeepalive};
use std::io;
use std::sync::Arc;
use tokio::net::TcpStream;
use tokio::time::Instant;

/// Notices when the process has not run for [`STALL_MAX`].
pub(super) struct Stalls(Mutex<State>);

struct State {
    ran_at: Instant,
    resumed_at: Option<Instant>,
}

impl Stalls {
    pub(super) fn watch() -> Arc<Stalls> {
        let (ran_at, resumed_at) = (Instant::now(), None);
        let stalls = Arc::new(Stalls(Mutex::new(State { ran_at, resumed_at })));
        let watched = Arc::downgrade(&stalls);
        tokio::spawn(async move {
            while watched.upgrade().map(|stalls| stalls.resumed_at()).is_some() {
                tokio::time::sleep(UPKEEP_INTERVAL).await;
            }
        });
        stalls
    }

    /// Whether a connection may have been open during a stall. One that was accepted just after it counts too, because
    /// the kernel takes connections and their data for a frozen process.
    pub(super) fn affect(&self, accepted_at: Instant) -> bool {
        self.resumed_at().is_some_and(|at| accepted_at < at + STALL_MAX)
    }

    /// The end of the last stall. Every caller checks, because any task may be the first to run after one.
    fn resumed_at(&self) -> Option<Instant> {
        let mut state = self.0.lock();
        let now = Instant::now();
        let gap = now - std::mem::replace(&mut state.ran_at, now);
        if gap > STALL_MAX {
            tracing::warn!(?gap, "the gateway was stalled; its clients have to connect again");
            state.resumed_at = Some(now);
        }
        state.resumed_at
    }
}

/// Makes the kernel reset the connection when the client's host has not responded for [`SILENCE_MAX`].
pub(super) fn close_when_cut_off(stream: &TcpStream) -> io::Result<()> {
    let socket = SockRef::from(stream);
    // Keepalive probes pause while a response is unacknowledged.
    #[cfg(target_os = "linux")]
    socket.set_tcp_user_timeout(Some(SILENCE_MAX))?;
    let probes = SILENCE_MAX.as_secs() / KEEPALIVE_INTERVAL.as_secs() - 1;
    let keepalive = TcpKeepalive::new().with_time(KEEPALIVE_INTERVAL);
    socket.set_tcp_keepalive(&keepalive.with_interval(KEEPALIVE_INTERVAL).with_retries(probes as u32))
}
