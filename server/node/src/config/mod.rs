//! The command line, loading and validating settings, `tidemarkd config check`, and the generated reference pages.

pub(crate) mod access;
pub mod args;
pub mod check;
pub(crate) mod load;
#[cfg(test)]
mod reference_tests;
pub(crate) mod tls;
pub mod validate;
