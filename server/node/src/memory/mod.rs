//! The node's memory (ADR 48, ADR 108).
//!
//! ```text
//! size      a size setting that may be `auto`
//! machine   the memory of the machine or cgroup, and the process's anonymous memory
//! budget    divides `node.memory` among memtables, caches and buffers
//! caches    how the caches give way to the buffers
//! control   the loop that flushes, throttles writers and resizes the caches
//! ```

mod budget;
mod caches;
pub(crate) mod control;
mod machine;
mod size;

pub use budget::MemoryBudget;
pub use machine::set_page_releaser;
pub(crate) use machine::sysctl;
pub use size::AutoSize;
