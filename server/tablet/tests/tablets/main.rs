//! Tablets on real consensus. The tests are one binary, so that they link once.
// Tests fail by panicking.
#![allow(clippy::unwrap_used)]

mod backup;
mod cluster;
mod damage;
mod deadlines;
mod feed_end;
mod precision;
mod rocks;
mod split;
mod support;
