//! The command line, `tidemarkd config check`, and the tests that generate the reference pages.

pub(crate) mod access;
pub mod args;
pub mod check;
#[cfg(test)]
mod reference_tests;
pub(crate) mod tls;
