//! HBase's RPC: its formats, and the server's side of a connection.
//!
//! ```text
//! handshake ─▶ connection ─▶ a task per call: dispatch ─▶ read | write | master | registry
//! ```

pub(crate) mod budget;
pub(crate) mod cell_block;
mod connection;
mod dispatch;
pub(crate) mod frame;
pub(crate) mod handshake;
pub(crate) mod registry;
mod response;
pub(crate) mod server;
mod stalls;
