//! # tidemark-proto: the gRPC protocols
//!
//! Code generated from the `.proto` files in this crate, plus [`dial`], the pluggable transport for channels, and
//! [`tcp`], its default.
//!
//! | Module | Protocol | Compatibility |
//! |---|---|---|
//! | [`v1`] | The public API | Long term |
//! | `internal` | Between the nodes of one region | One release |
//! | `region` | Between regions | Two releases |
//! | `replication` | Messages of the two above | That of the protocol |
//!
//! By default the crate has only the messages and client stubs of [`v1`], from checked-in code that `./x docs` updates.
//! The feature `server` generates everything during the build, and the feature `tls` adds TLS to [`Dialer`].
//!
//! The services and client crates convert the messages of the data path to domain types by hand. Status reports are
//! not converted: the server fills the message, and the client returns it. The module `status` adds their few methods,
//! and the feature `serde` derives their JSON.
//!
//! **Must not depend on:** any other Tidemark crate.

#![allow(missing_docs, clippy::all)]

#[cfg(feature = "server")]
mod accepted;
pub mod dial;
#[doc(hidden)]
pub mod erased;
#[cfg(feature = "tls")]
mod handshake;
#[doc(hidden)]
pub mod outbox;
mod status;
pub mod tcp;

#[cfg(feature = "server")]
pub use accepted::Accepted;
pub use dial::{ByteStream, Dial, Dialer};

/// The response header with the time from which clients compute commit deadlines, in milliseconds since the Unix epoch.
pub const TIME_HEADER: &str = "tidemark-time";
/// The request header with the cluster name that the server must have.
pub const EXPECT_CLUSTER_HEADER: &str = "tidemark-expect-cluster";
/// The request header with the region name that the server must have.
pub const EXPECT_REGION_HEADER: &str = "tidemark-expect-region";
/// The request header with the cluster ID that the server must have.
pub const EXPECT_ID_HEADER: &str = "tidemark-expect-id";
/// The header of a response to `Cluster.Probe` that identifies the server: `CLUSTER/REGION/ID`.
pub const IDENTITY_HEADER: &str = "tidemark-identity";
/// The request header, with the value `true`, by which a read accepts a stale or incomplete copy.
pub const ALLOW_STALE_HEADER: &str = "tidemark-allow-stale";
/// The response header of a read from a copy that may lack writes: `behind` or `incomplete`.
pub const STALE_HEADER: &str = "tidemark-stale";

/// The default of [`v1::CreateTableRequest::history_ms`] for a table with a series family: 24 hours.
pub const HISTORY_MS_DEFAULT: u64 = 24 * 3_600_000;

/// The public API: `tidemark.v1`.
pub mod v1 {
    #[cfg(not(feature = "server"))]
    include!("../generated/tidemark.v1.rs");
    #[cfg(feature = "server")]
    tonic::include_proto!("tidemark.v1");
}

#[cfg(feature = "server")]
pub use packages::{internal::v1 as internal, region::v1 as region, replication::v1 as replication};

/// Generated code refers to another package by a relative path, so these modules are nested like the packages.
#[cfg(feature = "server")]
mod packages {
    use crate::v1;

    pub mod internal {
        /// The protocol between the nodes of one region: `tidemark.internal.v1`.
        pub mod v1 {
            tonic::include_proto!("tidemark.internal.v1");
        }
    }

    pub mod region {
        /// The protocol between regions: `tidemark.region.v1`.
        pub mod v1 {
            tonic::include_proto!("tidemark.region.v1");
        }
    }

    pub mod replication {
        /// The messages of replication in both protocols: `tidemark.replication.v1`.
        pub mod v1 {
            tonic::include_proto!("tidemark.replication.v1");
        }
    }
}

/// Encoded file descriptors of all services, for gRPC reflection.
#[cfg(feature = "server")]
pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));
