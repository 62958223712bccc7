//! What the gateways need in order to connect to Tidemark and to serve clients (ADR 74).
//!
//! **Must not depend on:** server crates, or the protocol on a connection.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `endpoints` | The flags that say where Tidemark is, and as whom to connect |
//! | `listener` | The accept loop |
//! | `pages` | `/metrics`, `/healthz` and `/readyz` |
//! | `process` | The log and other messages, and signals |
//! | `rows` | The flags with which several readers of changes share a table |
//! | `time` | The parsers of flags that are durations or times |

mod endpoints;
mod limits;
mod listener;
mod pages;
mod process;
mod rows;
mod time;

pub use endpoints::{Endpoints, Login, ensure_paths};
pub use limits::HTTP_CONNECTIONS_MAX;
pub use listener::{Accepted, Listener, bind};
pub use pages::Pages;
pub use process::{log_to_stderr, say, stop_on_signal};
pub use rows::Rows;
pub use time::{duration_arg, time_arg};
