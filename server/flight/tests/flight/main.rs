//! Tests of the Flight service, most of them against real `tidemarkd` processes.

mod access;
mod aggregate;
mod cluster;
mod failures;
mod info;
mod pages;
mod put;
mod scan;
