//! Typed columns validate writes, compare as numbers and print as values.
