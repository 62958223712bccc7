//! The Arrow Flight service: typed columnar scans, aggregates and writes.
