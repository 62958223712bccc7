//! Integration tests with several replicas in one process. They share one binary, because compiling openraft's generics
//! is most of their cost.

// A panic is how a test fails.
#![allow(clippy::unwrap_used)]

mod busy;
mod catch_up;
mod chaos;
mod cluster;
mod freshness;
mod moves;
mod quiesce;
mod slow_links;
mod stalls;
mod support;
