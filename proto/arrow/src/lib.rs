//! The Arrow form of tables: schemas, and conversion between cells and record batches.

pub mod decode;
pub mod layout;
pub mod page;
