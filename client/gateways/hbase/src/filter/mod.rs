//! Decides which cells a Get or Scan returns, as a region server would. Nothing here waits or knows about tables.
//!
//! ```text
//! query       a request's columns, time ranges, versions and per-family limits
//! matcher     applies a query and its filter to a stream of cells
//! pushdown    the part of that work that Tidemark can do without changing the result
//! build       turns an encoded filter into a tree, within limits
//! tree        the filters; `list` has AND and OR, `rows` those that seek among row keys
//! code        what a filter answers for a cell
//! comparator  the tests of a value; `decimal`, `regex` and `syntax` have the larger ones
//! budget      bounds on work and memory
//! ```
//!
//! Many filters have state, so their results depend on exactly which cells they are shown, and in which order. That is
//! why this code follows HBase 2.6 in details that look arbitrary. It departs only where HBase computes a wrong seek
//! and so loses cells that match; the guide lists those cases.

mod budget;
mod build;
mod code;
mod comparator;
mod decimal;
mod list;
mod matcher;
mod pushdown;
mod query;
mod regex;
mod rows;
mod syntax;
#[cfg(test)]
mod tests;
mod tree;

pub(crate) use budget::memory_of;
pub(crate) use comparator::condition_holds;
pub(crate) use matcher::{Matcher, Skip};
pub(crate) use pushdown::Pushdown;
pub(crate) use regex::Regex;
pub(crate) use rows::successor;
