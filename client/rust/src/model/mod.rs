//! The data model of the public API: mutations, rows and filters, with their wire encodings.

pub(crate) mod change;
#[cfg(feature = "json")]
mod change_json;
pub(crate) mod family_view;
pub(crate) mod filter;
pub(crate) mod mutation;
#[cfg_attr(not(feature = "admin"), allow(dead_code))]
pub(crate) mod ownership;
pub(crate) mod row;
pub(crate) mod time_types;
pub(crate) mod timestamp;
pub(crate) mod timestamp_range;
pub(crate) mod value;
