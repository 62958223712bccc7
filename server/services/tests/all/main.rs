//! Integration tests of the gRPC services with in-process nodes. They share one binary to link only once.

#![allow(clippy::unwrap_used)] // Test support code may unwrap too.

mod access;
mod admission;
mod aggregates;
mod console;
mod joining;
mod local_reads;
mod long_rows;
mod many_tablets;
mod metrics;
mod one_node;
mod partial_outage;
mod ranges;
mod rpo;
mod splits;
mod three_nodes;
mod two_regions;
mod unreachable_nodes;
mod world;
