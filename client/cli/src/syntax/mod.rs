//! The text syntax of arguments and output: bytes, times, column families, selections and split points.

pub(crate) mod bytes;
pub(crate) mod command_line;
pub(crate) mod consistency;
pub(crate) mod family;
pub(crate) mod interval;
pub(crate) mod selection;
pub(crate) mod size;
pub(crate) mod splits;
pub(crate) mod time;
pub(crate) mod value;
