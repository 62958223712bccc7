//! Support code for end-to-end tests with real servers, the client library and the CLI.
//!
//! The tests are one binary (`tests/all`), so that they link once. `tests/nextest.toml` says how many run at a time.
//!
//! | Module | Responsibility |
//! |---|---|
//! | [`cluster`] | Running regions with clients |
//! | [`expiring`] | Old readings that are sealed and expire during a test |
//! | [`command`] | Runs the `tidemark` CLI |
//! | [`load`] | Background writers that record acknowledgements |
//! | [`nodes`] | Adds and removes nodes, and waits for the replicas to settle |
//! | [`scan`] | Collects a table's cells |
//! | [`history`] | Last-writer-wins checker |
//! | [`protected`] | A table with a witness, and clients that outlive its owner |
//! | [`proxy`] | A TCP proxy that limits bandwidth and can be redirected |
//! | [`mount`] | A small tmpfs for disk-full tests |
//!
//! **Must not depend on** server internals, except where a test corrupts files deliberately.

pub mod cluster;
pub mod command;
pub mod expiring;
pub mod history;
pub mod load;
pub mod mount;
pub mod nodes;
pub mod protected;
pub mod proxy;
pub mod scan;
