//! # tidemark-compare: loads the same data into Tidemark and other stores and compares the results
//!
//! Run it with `./x compare`. Each store is unpacked from its public package into its own directory and started on
//! loopback with fresh data and default settings. Nothing is installed and no system service is touched. A store that
//! is unavailable is reported as skipped.
//!
//! **May not know:** server internals. It implements each store's protocol, and may use the client libraries for them.
//!
//! ```text
//!  for each run, for each store:         (interleaved as A B C A B C, so background noise affects all alike)
//!     start ─▶ load (fleet ─▶ batches ─▶ one sender per client) ─▶ settle ─▶ measure disk ─▶ stop, remove
//!  then: the median of the runs, one row per store
//! ```
//!
//! | module | contents |
//! |---|---|
//! | [`stores`] | the `Store` trait, and one file per store |
//! | [`load`] | clients that send batches and record latencies |
//! | [`java_loader`] | Java client processes, for stores that only have a Java library |
//! | [`package`] | downloading and unpacking packages |
//! | [`process`], [`spin`] | child processes, and busy loops that keep virtual CPUs awake |
//! | [`http_client`] | a minimal HTTP client |
//! | [`run`], [`report`] | the main loop, and the result table |

pub mod http_client;
pub mod java_loader;
pub mod load;
pub mod package;
pub mod process;
pub mod report;
pub mod run;
pub mod spin;
pub mod stores;
