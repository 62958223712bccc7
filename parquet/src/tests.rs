//! Tests of the files that are written and read.
