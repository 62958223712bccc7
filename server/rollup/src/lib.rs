//! Keeps rollup tables equal to the statistics of their sources (ADR 96).
//!
//! The leader of a rollup's first tablet does the work, in one region. A bucket is computed from the source whenever it
//! is needed, and never adjusted, so every step can be repeated:
//!
//! ```text
//! the bucket ends           computed
//! during the window         computed again if its totals differ from the source's, or the metadata has changed
//! the window ends           computed again; then it is final
//! until readings expire     computed again if it has only gained readings; another difference is reported
//! ```
//!
//! | Module | Responsibility |
//! |---|---|
//! | `supervisor` | Starts and ends this node's workers, and exports their lag |
//! | `worker` | One rollup's loop |
//! | `progress` | Decides what is due, and what the status may claim |
//! | `audit` | Decides what to do about the final buckets that differ from the source |
//! | `survey` | The totals of each bucket, which plan the steps and reveal changes |
//! | `compute` | Computes some buckets, and writes the cells that differ |
//! | `takeover` | Waits for the buckets of a former owner |
//! | `metadata` | The group of each row, from a column |
//! | `job` | The catalog's part, the reads, and the writes that a former leader cannot make |
//!
//! **Must not depend on:** storage and consensus. Reads and writes take the path of the `Data` service.

mod audit;
mod compute;
mod job;
mod metadata;
mod progress;
mod supervisor;
mod survey;
mod takeover;
mod worker;

pub use supervisor::{Holes, run};
