//! InfluxDB's write API: line protocol and JSON over HTTP (ADRs 56 and 70).
//!
//! ```text
//! POST /api/v2/write -> authenticate -> check the grant -> read and expand the body -> map lines to cells -> write
//! ```
//!
//! | Module | Responsibility |
//! |---|---|
//! | `server` | HTTP/1 on the listener's connections; routing and metrics |
//! | `request` | Validates the query and the headers |
//! | `body` | Reads and expands a body within the size limit and the memory budget |
//! | `memory` | Reserves the memory of a request, so that one of too many still completes |
//! | `write` | Maps the lines and writes them |
//! | `response` | Status codes and error bodies |
//!
//! **Must not depend on:** tablets. Writes take the same path as those of the `Data` service.

mod body;
mod memory;
mod request;
mod response;
mod server;
mod write;

pub use server::Influx;
