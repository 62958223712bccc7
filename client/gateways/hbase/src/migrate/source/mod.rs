//! A small HBase client that only reads. It supports neither Kerberos nor TLS.

mod cluster;
mod connection;
mod quorum;
mod region_scan;
mod scan;

pub(crate) use cluster::Source;
pub(crate) use quorum::Quorum;
pub(crate) use scan::SourceScan;
