//! Tests of the chunk format.
