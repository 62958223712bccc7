//! The node's memory (ADR 48).
//!
//! ```text
//! size      a size setting that may be `auto`
//! machine   the memory of the machine or cgroup, and the process's resident size
//! budget    divides `node.memory` among memtables, caches and buffers
//! control   the loop that flushes, throttles writers and shrinks the block cache
//! ```

mod budget;
pub(crate) mod control;
mod machine;
mod size;

pub use budget::MemoryBudget;
pub use machine::set_page_releaser;
pub(crate) use machine::sysctl;
pub use size::AutoSize;
