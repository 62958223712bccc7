//! FOLDER-DOC.

pub mod feed_reader;
pub(crate) mod shipper;
pub mod stream;
pub mod stream_core;
pub mod window;
