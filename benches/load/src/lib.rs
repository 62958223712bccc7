//! # tidemark-bench: a load generator
//!
//! Runs a workload against a running cluster and reports throughput, latency, CPU and memory. `tidemark bench` is its
//! command line. `./x compare` reuses its data generator and meters for other stores.
//!
//! **May not know:** server internals. It sees only what a client sees, plus process statistics from /proc.
//!
//! ```text
//!  workload ── one worker per client ──▶ drive ── op ──▶ client ──▶ cluster
//!     │                                    ▲    └─ time since the op was due ─▶ latency
//!   fleet (rows, from a seed)          schedule (due times, independent of earlier ops)
//!
//!  drive + meter (CPU and memory of processes) ──▶ report ──▶ a table, or JSON
//! ```
//!
//! **Open loop.** With a fixed rate, op n is due at `start + n / rate` and its latency counts from then, so time spent
//! queued behind a slow op is measured (no coordinated omission). With `--rate max` each client sends its next op when
//! the previous one completes. That measures throughput, and its latencies are service times only. A `Writer` accepts
//! ops until its buffer is full, so its latencies include the time in the buffer.
//!
//! | module | contents |
//! |---|---|
//! | [`fleet`], [`rng`] | deterministic sensor readings, and their random number generator |
//! | [`schedule`], [`drive`], [`latency`] | due times, running the workers, histograms |
//! | [`meter`], [`report`] | CPU and memory usage, and the final report |
//! | [`table`] | creating the benchmark table |
//! | [`workload`] | one module per workload, with its options and workers |
//!
//! To add a workload, add a file in `workload`, a variant of [`workload::Workload`] and a row in docs/PERFORMANCE.md.

pub mod drive;
pub mod fleet;
pub mod latency;
pub mod meter;
pub mod report;
pub mod rng;
pub mod schedule;
pub mod table;
pub mod workload;

pub use report::Report;
pub use workload::{Target, Workload};
