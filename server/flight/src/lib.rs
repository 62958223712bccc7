//! # tidemark-flight: the Arrow Flight service
//!
//! Typed columnar scans, aggregates and writes on the gRPC port (ADR 55). docs/reference/flight.md is the protocol.
//! Requests pass the same layers as those of `tidemark-services`: TLS, grants, memory limits and metrics.
//!
//! **Must not depend on:** RocksDB or openraft.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `service` | Parses and authorizes each request, and dispatches it |
//! | [`command`] | The JSON of descriptors and tickets |
//! | `columns` | Finds the columns of a selection, and checks their types |
//! | `info` | Schemas, endpoints and tickets |
//! | `keys` | The keys of the selected rows, for `limit` and `reverse` |
//! | `list` | The list of tables |
//! | `scan` | `DoGet` of cells |
//! | `aggregate` | `DoGet` of aggregates |
//! | `stream` | Record batches as a response stream with keepalives |
//! | `put` | `DoPut` |
//! | `action` | The actions `status` and `create_table` |

mod action;
mod aggregate;
mod columns;
pub mod command;
#[cfg(any(test, feature = "testing"))]
pub mod decoders;
mod info;
mod keys;
mod list;
mod put;
mod scan;
mod selector;
mod service;
mod stream;

pub use service::routes;
