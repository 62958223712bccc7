//! Serves HBase's client protocol on top of Tidemark, and migrates data from HBase (ADR 73). docs/guides/hbase.md
//! describes its use.
//!
//! ```text
//! HBase client ─▶ zookeeper ─▶ "the master and hbase:meta are on this gateway"
//!              └▶ rpc ─▶ access ─▶ read | write | master ─▶ catalog ─▶ tidemark-client
//! ```
//! A gateway claims to be the master and the only region server. It stores nothing, so a client may use any gateway;
//! only open scanners end with the process. Here a *region* is HBase's key range, and ours is a *Tidemark region*.
//!
//! **Must not depend on:** server crates. Whatever is unsupported fails, and is never ignored.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `arguments`, `service` | The command line; start-up and shutdown |
//! | `health` | Whether Tidemark can be used |
//! | `access`, `gateway` | Which token a connection uses, and the state that the connections of one token share |
//! | `rpc` | Frames, cell blocks, connections, dispatch and the client registry |
//! | `bulkheads` | Each table's share of the calls |
//! | `zookeeper` | The read-only znodes through which older clients and replication find the gateway |
//! | `call`, `cell`, `exception`, `pb` | Requests, cells and errors as HBase sees them, and the messages of proto/ |
//! | `names`, `catalog` | Tables as HBase tables: names, families, regions and `hbase:meta` |
//! | `master` | Table DDL, namespaces and cluster status |
//! | `read`, `filter` | Gets and scanners; filters and comparators |
//! | `write`, `locks` | Mutations, batches, conditions, counters and the replication sink; row locks |
//! | `migrate` | `check`, `copy` and `verify` |
//! | `limits`, `metrics` | Every bound, and what is exported |
//!
//! When you add an RPC, declare all fields of its request in proto/, and list the request in `decoders`.

mod access;
mod arguments;
mod bulkheads;
mod call;
mod catalog;
mod cell;
#[cfg(any(test, feature = "testing"))]
pub mod decoders;
mod exception;
mod filter;
mod gateway;
mod health;
mod limits;
mod locks;
mod master;
mod metrics;
mod migrate;
mod names;
mod pb;
mod read;
mod rpc;
mod service;
mod write;
mod zookeeper;

pub use arguments::Arguments;
pub use service::run;
