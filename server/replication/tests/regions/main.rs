//! Replication tests with in-process regions and faulty links. One binary, so that it links once.

#![allow(clippy::unwrap_used)] // Test code, including its support functions.

mod admin;
mod backlog;
mod convergence;
mod copy;
mod identity;
mod links;
mod outages;
mod ownership;
mod raises;
mod receiving;
mod recovery;
mod rounds;
mod schema;
mod splits;
mod status;
mod support;
mod verify;
mod witness;
