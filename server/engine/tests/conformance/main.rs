//! The conformance suite: tests every guarantee of [`Engine`](tidemark_engine::Engine) on each implementation, and
//! compares read semantics with the oracle.
//!
//! ```text
//! world        the fixture: an engine of any kind that can be compacted, crashed and reopened
//! contract     each guarantee of the trait
//! reads        every filter, order and limit against the oracle, on generated entries
//! selector     row selectors and groups by attribute, over many batches of rows
//! layouts      aggregates over families of both layouts
//! neutral      O1, O2, O15: schedules of writes, flushes, seals, compactions, expiry, GCs, crashes, schema changes
//! replay       version limits: histories that simpler rules get wrong; the cost of many tombstones
//! trims        frequent and large feed trims
//! ties         commit timestamps that differ only in their region
//! copy         reading and importing between all layouts
//! settle       settling, lowering the purge horizon, the GC of large tablets, reads as of a commit timestamp
//! blocks       reads of blocks, fingerprints and loading a backup
//! narrow       removing the other rows after a split
//! disk         crash consistency, corruption, checkpoints, compression
//! metamorphic  one list of operations gives identical results under many options and schedules
//! ```

#![allow(clippy::unwrap_used)] // Everything here is a test, helpers included.

mod blocks;
mod contract;
mod copy;
mod disk;
mod layouts;
mod metamorphic;
mod narrow;
mod neutral;
mod reads;
mod replay;
mod resume;
mod selector;
mod settle;
mod ties;
mod trims;
mod world;
