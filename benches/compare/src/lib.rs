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
//!     start ─▶ load ─▶ wait until idle ─▶ checked queries during writes ─▶ force a flush ─▶ measure disk ─▶ stop
//!  then: the median of the runs, one row per store
//! ```
//!
//! | module | contents |
//! |---|---|
//! | [`stores`] | the `Store` trait, and its implementation for each store |
//! | [`dataset`] | the shapes of the data, and their generators |
//! | [`arrivals`] | the generator of a fleet with late points, which `./x floors` uses too |
//! | [`query`], [`oracle`] | the twelve queries, and their correct answers |
//! | [`load`] | clients that send batches and record latencies |
//! | [`live`] | the writes that arrive while the queries run |
//! | [`fleet_run`] | the load and the three queries of the `fleet` shape |
//! | [`java_loader`] | Java client processes, for stores that only have a Java library |
//! | [`package`] | downloading and unpacking packages |
//! | [`process`], [`spin`] | child processes, and busy loops that keep virtual CPUs awake |
//! | [`http_client`] | a minimal HTTP client |
//! | [`options`], [`run`] | the command line, and the main loop |
//! | [`report`], [`chart`], [`statistics`] | the results as tables, JSON and SVG |

pub mod arrivals;
pub mod chart;
pub mod dataset;
pub mod fleet_run;
pub mod http_client;
pub mod java_loader;
pub mod live;
pub mod load;
pub mod options;
pub mod oracle;
pub mod package;
pub mod process;
pub mod query;
pub mod report;
pub mod run;
pub mod spin;
pub mod statistics;
pub mod stores;
