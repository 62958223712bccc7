//! Accepts connections within limits.
