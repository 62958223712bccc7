//! Maps JSON and line protocol to cells, for import, Kafka and HTTP (ADR 56).
//!
//! ```text
//! json, line_protocol ──records──▶ column_rules ──▶ schema ──cells──▶ collisions
//!          │                                          │
//! time, row_key, envelope                           number
//! ```
//! [`Options`] is the mapping, and the files in `mappings/` are the shipped ones (ADR 70). [`Mapper`] runs the stages
//! on one message at a time. It converts line protocol where it lies in the message, and `column_cache` resolves each
//! name once. `tidemark import` combines the stages itself, because it detects notations from the start of a file and
//! has further formats.
//!
//! **INV-183** Every message, and every record in it, gives cells, an error or a counted skip. `json` ensures that up
//! to the records, and [`Mapper`] from there on.

mod amqp;
mod collisions;
mod column_cache;
mod column_rules;
mod envelope;
mod error;
pub mod export;
pub mod gzip;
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
mod watch;

pub use self::column_rules::ColumnRules;
pub use self::envelope::Envelope;
pub use self::error::{MappingError, NextStep, excerpt};
pub use self::mapper::{Mapper, Point, Rejected};
pub use self::options::{MessageFormat, Options, SHIPPED, Syntax, split_lists};
pub use self::row_key::Template;
pub use self::schema::Cell;
pub use self::time::TimeUnit;
