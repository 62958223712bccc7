//! Maps JSON and line protocol to cells, for import, Kafka and HTTP (ADR 56).
//!
//! ```text
//! json, line_protocol ──records──▶ schema ──cells──▶
//!          │                         │
//!    time, row_key                 number
//! ```
//! [`Mapper`] runs these stages on one message at a time. It converts line protocol where it lies in the message,
//! and `column_cache` resolves each name once. `tidemark import` combines the stages itself, because it detects
//! notations from the start of a file and has further formats.

mod column_cache;
mod column_filter;
mod error;
pub mod export;
pub mod json;
pub mod line_protocol;
mod mapper;
pub mod number;
mod options;
mod payload;
pub mod record;
pub mod row_key;
pub mod schema;
#[cfg(test)]
mod tests;
pub mod time;

pub use self::column_filter::ColumnFilter;
pub use self::error::{MappingError, NextStep, excerpt, quote};
pub use self::mapper::{Defaults, Mapper, MessageFormat, Point, Rejected};
pub use self::options::{Options, split_lists};
pub use self::row_key::Template;
pub use self::schema::Cell;
pub use self::time::TimeUnit;
