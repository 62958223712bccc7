//! Accepts connections within limits, for the gRPC and the admin listener (INV-66, ADR 40).
//!
//! | Module | Contents |
//! |---|---|
//! | `listener` | The accept loop, which owns the table of connections |
//! | `session` | One connection's task: TLS, and the handshake and idle timeouts |
//! | `connection` | The state that a connection's requests share: their number and their memory |
//! | `socket` | Counts a socket's bytes and notices a client that does not read |
//! | `eviction` | Decides which connection to close at the cap, or when memory is short |
//! | `report` | Metrics and rate-limited warnings |
//!
//! **Must not depend on:** the protocol on a connection. The caller serves each [`Accepted`] connection, and reports
//! its requests and buffers to the [`Connection`].

mod connection;
mod eviction;
mod limits;
mod listener;
mod report;
mod session;
mod socket;

pub use connection::{Charge, Connection, Rank, Request};
pub use limits::Limits;
pub use listener::{Listener, Protocol, bind, tcp_connections};
pub use session::Accepted;
pub use socket::Socket;

#[cfg(test)]
mod tests;
