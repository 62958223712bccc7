//! Lossless column codecs for series blocks.
//!
//! ```text
//! values  chooses the smallest coding for a column
//! ints    integer sequences: predictors with bit-packed or Rice-coded residuals
//! fixed   8-byte floats: scaled decimals or XOR
//! text    decimal numbers stored as text
//! bits    bit packing and zigzag encoding
//! ```

pub(super) mod bits;
pub(super) mod fixed;
pub(super) mod ints;
mod text;
pub(super) mod values;
