//! Status reports: those that nodes exchange (report.proto), and the merged ones that operators see (admin.proto).
//!
//! Lag is never underestimated (R23, INV-43). Where it is unknown, a report carries an upper bound and marks it as
//! inexact (see [`crate::status::lag`]). A node reports only the streams that it runs; [`crate::status`] shows the
//! others as BLOCKED.

pub use tidemark_proto::replication::{
    BacklogReport, CopyReport, IncomingReport, LinkCounters, NodeReport, RpoReport, SalvageReport,
};
pub use tidemark_proto::v1::{LinkStatus, StreamState, StreamStatus, SyncStatus};

/// All of something, in parts per million.
pub const WHOLE_PPM: u32 = 1_000_000;
