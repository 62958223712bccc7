//! The cross-region `Region` service: the server and the clients for peer regions.

pub mod access;
mod addresses;
pub mod client;
pub mod clock;
pub mod service;
mod transport;

#[cfg(test)]
mod balancer_tests;
