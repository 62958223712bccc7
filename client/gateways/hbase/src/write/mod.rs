//! Writes: `Mutate`, `Multi`, and the sink for HBase's replication.
//!
//! ```text
//! mutate ────────┐              ┌▶ plain   puts and deletes, in batches
//! multi ─▶ plan ─┴▶ row_write ──┴▶ exact   conditions, counters and deletes of the newest version, at most once
//! sink ──▶ store ─▶ parked                 cells whose timestamps HBase has assigned
//! ```
//! `mutation`, `condition`, `row_write`, `plan` and `encode` decide, and do no I/O.
//!
//! The tablet's leader assigns every timestamp that a client leaves to the server, because the gateways' clocks differ.
//! The gateway's clock only decides which cells have expired.

mod condition;
mod context;
#[cfg(any(test, feature = "testing"))]
pub(crate) mod decoders;
mod encode;
mod exact;
#[cfg(test)]
mod fixtures;
mod multi;
mod mutate;
mod mutation;
mod parked;
mod plain;
mod plan;
#[cfg(test)]
mod plan_tests;
mod row_write;
#[cfg(test)]
mod row_write_tests;
mod sink;
mod store;

pub(crate) use encode::check as check_cell;
pub(crate) use multi::multi;
pub(crate) use mutate::mutate;
pub(crate) use parked::{Parked, parked_rows, unpark};
pub(crate) use sink::{COPYING, replicate};
pub(crate) use store::{Stored, store};
