//! Tests of the client against fake regions, in one binary so that it links once.

#![allow(clippy::unwrap_used)] // Fixture functions unwrap too.

mod aggregates;
mod balancers;
mod canary;
mod credentials;
mod fake;
mod identity;
mod observed;
mod owners;
mod regions;
mod scans;
mod writes;
