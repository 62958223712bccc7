//! # tidemark-parquet: Parquet files of a table
//!
//! Writes cells to Parquet files in the layout of `tidemark-arrow`, and reads any flat Parquet file, in a directory or
//! an object store (ADR 58). `tidemark export` and `tidemark import` do the scanning and the writing to the cluster.
//!
//! The interface is synchronous, like the CLI's other formats. Its I/O panics outside a multi-threaded Tokio runtime.
//!
//! **Must not depend on:** server internals.
//!
//! | Module | Contents |
//! |---|---|
//! | `location` | a file or directory, and the blocking calls to its store |
//! | `batch` | turns cells into record batches |
//! | `writer` | writes one file |
//! | `export` | the files of an export, and the markers of an incomplete one |
//! | `dataset` | finds the files of an import |
//! | `footer` | checks the size of a schema before it is decoded |
//! | `reader` | reads one file, record by record |

mod batch;
mod dataset;
mod error;
mod export;
mod footer;
mod location;
mod reader;
#[cfg(test)]
mod tests;
mod writer;

pub use batch::Shape;
pub use dataset::{ParquetFile, is_parquet, list};
pub use error::{ParquetError, Result};
pub use export::{DAY_MICROS, Export, Exported, Target};
pub use location::check_location;
pub use reader::{Field, Kind, Reader};
pub use tidemark_arrow::layout;
pub use tidemark_location::may_hold_secret;
