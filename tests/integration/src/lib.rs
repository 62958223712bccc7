//! Support code for end-to-end tests with real servers, the client library and the CLI.
//!
//! The tests are one binary (`tests/all`), so that they link once. Most run one at a time, because each starts several
//! servers.
//!
//! | Module | Responsibility |
//! |---|---|
//! | [`cluster`] | Running regions with clients; serial test execution |
//! | [`command`] | Runs the `tidemark` CLI |
//! | [`load`] | Background writers that record acknowledgements |
//! | [`nodes`] | Adds and removes nodes, and waits for the replicas to settle |
//! | [`scan`] | Collects a table's cells |
//! | [`history`] | Last-writer-wins checker |
//! | [`proxy`] | A TCP proxy that limits bandwidth and can be redirected |
//! | [`mount`] | A small tmpfs for disk-full tests |
//!
//! **Must not depend on** server internals, except where a test corrupts files deliberately.

pub mod cluster;
pub mod command;
pub mod history;
pub mod load;
pub mod mount;
pub mod nodes;
pub mod proxy;
pub mod scan;
