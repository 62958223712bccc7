//! The Rust client for Tidemark, a replicated wide-column time-series store.
//!
//! The client routes each request to the leader of the row's tablet, and retries it when that is safe. If it cannot
//! tell whether a write was applied, it returns [`ErrorKind::UnknownOutcome`]. With several regions configured, it
//! fails over when the active region cannot serve, and fails back once the preferred region has caught up.
//!
//! ```no_run
//! use futures::TryStreamExt;
//! use tidemark_client::{Client, ClientOptions, RowMutation, ScanRequest, Timestamp};
//!
//! # async fn example() -> Result<(), tidemark_client::ClientError> {
//! let options = ClientOptions::builder()
//!     .region("east", ["127.0.0.1:7311", "127.0.0.1:7321"])
//!     .region("west", ["127.0.0.1:8311"])
//!     .build()?;
//! let client = Client::connect(options).await?;
//! let table = client.table("telemetry");
//! table.mutate_row(RowMutation::new("device-17").put("m", "temperature", Timestamp::now(), 21.5)).await?;
//! let mut rows = table.scan(ScanRequest::prefix("device-"));
//! while let Some(row) = rows.try_next().await? {
//!     println!("{:?}", row.key);
//! }
//! # Ok(()) }
//! ```
//!
//! | Task | Start with |
//! |---|---|
//! | Connect; configure timeouts, retries and failover | [`Client`], [`ConnectionString`], [`ClientOptions`] |
//! | Write and read structs | [`ReadingFormat`] |
//! | Read and write single rows | [`Table`], [`RowMutation`], [`Row`] |
//! | Ingest at high throughput | [`Writer`] and `examples/ingest.rs` |
//! | Scan and aggregate | [`ScanRequest`], [`Filter`], [`AggregateRequest`] and `examples/scan.rs` |
//! | Manage tables and replication | `Admin`, with the feature `admin` |
//! | Return tables to their region after a failover | `failback`, with the feature `admin` |
//! | Handle errors | [`ClientError`], [`FailedWrites`] |
//! | Test a service | `testing`, with the feature of that name |
//!
//! The README has a short guide, and lists the features, spans and metrics.
//!
//! # Status reports
//!
//! The reports of `Admin`, such as `LinkStatus` and `ClusterStatus`, are the generated protobuf messages. Any release
//! may add fields and enum values: end a struct literal with `..Default::default()`, a pattern with `..`, and a `match`
//! with `_`. Read an enum field through its method, as in `link.state() == StreamState::Expired`.
//!
//! # Regions
//!
//! A replicated table has an *owner*: the primary of an active-passive table, or the home region of an active-active
//! one. A client that knows several regions follows each table's owner through switchovers and failovers.
//!
//! | Request | Active-active table | Active-passive table |
//! |---|---|---|
//! | Put or delete | The active region, or by [weight](Table::set_region_weights) | The primary |
//! | Increment, append, check-and-mutate | The home region | The primary |
//! | Read | The active region; point reads by weight | The primary, or the active region while it is down |
//!
//! The client never promotes a region. While the owner is down, its writes fail at their deadline with
//! [`Reason::RegionNotServing`], until someone runs `tidemark dr failover`. If the client does not know the owner's
//! addresses, or the handle is [pinned](Table::in_region) elsewhere, they fail at once with [`Reason::NotPrimary`] or
//! [`Reason::NotHome`].
//!
//! A region refuses reads of an incomplete copy with [`Reason::CopyIncomplete`]. It refuses reads of many rows with
//! [`Reason::CopyStale`] while it has not caught up with a peer that responds. The client then uses another region if
//! it can. [`ClientOptionsBuilder::allow_stale`] accepts such a copy, and [`Table::stale_responses`] tells whether a
//! read came from one.
//!
//! # Security
//!
//! ```no_run
//! # use tidemark_client::{ClientOptions, TlsFiles};
//! let options = ClientOptions::builder()
//!     .cluster("prod")
//!     .region("east", ["east-1:7311", "east-2:7311"])
//!     .tls(TlsFiles { ca: "ca.crt".into(), cert: None, key: None })
//!     .token_file("/run/secrets/tidemark-token")
//!     .build();
//! ```
//!
//! Every request names the cluster and region that it is meant for, and other servers reject it with
//! [`Reason::WrongCluster`]. Certificates and token files may be replaced while the client runs. Errors of TLS,
//! authentication and authorization are returned at once and cause no failover. A single node with a wrong certificate
//! or cluster is skipped.
//!
//! # Internals
//!
//! The crate depends on `tidemark-base`, `tidemark-proto` and `tidemark-tls`, and on no other server crate. Protobuf
//! messages stay inside it, except for the status reports.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `client`, `options`, `secret`, `error` | The entry point, its configuration and its errors |
//! | `model`, `readings` | Mutations, rows and filters; their mapping to structs |
//! | `table` | Single-row operations, scans, aggregates, counts and digests |
//! | `writer` | Write batching with bounded memory and per-row ordering; resending after the loss of a region |
//! | `admin` | Table, replication and cluster administration |
//! | `rpc` | Retry loop, routing cache, connection pool, credentials and the cluster check |
//! | `failover` | Region selection, health probes, failback, table owners and weights |
//!
//! `rpc::retry` classifies failures for four retry loops: `rpc::call`, `table::scan`, `table::query` and
//! `writer::batcher`. Check all four when you change it.

#[cfg(feature = "admin")]
mod admin;
mod client;
mod connection_string;
mod error;
mod failover;
mod model;
mod options;
mod readings;
mod rpc;
mod secret;
mod table;
#[cfg(feature = "testing")]
pub mod testing;
mod writer;

#[cfg(feature = "admin")]
pub use admin::review::{
    ClearReviewRequest, ClearReviewResponse, LateDelete, LateTotals, QuarantinedRecord, ReviewContent, ReviewEntry,
    ReviewKind, ReviewList,
};
#[cfg(feature = "admin")]
pub use admin::{
    AccessList, DroppedGrants, GrantEffect, GrantInfo, ImportedGrants, NewToken, Permission, Privilege,
    RevokedCertificate, TokenInfo, WhoAmI,
};
#[cfg(feature = "admin")]
pub use admin::{
    Admin, Compression, DisableOutcome, Erasure, Family, FamilyChange, Layout, LinkOptions, Peer, RecoveredTablet,
    Recovery, ScrubFinding, ScrubReport, TableChange, TableInfo, TableSpec, TtlChange, Verification, VerifyPage,
    VerifyRun,
};
#[cfg(feature = "admin")]
pub use admin::{Failback, FailoverOptions, FailoverOutcome, Ownership, SwitchoverOutcome, Witness};
#[cfg(feature = "admin")]
pub use admin::{ProcedureError, ProcedureErrorKind, failback};
pub use client::Client;
pub use connection_string::ConnectionString;
pub use error::{ClientError, FailedWrite, FailedWrites, FailureCount, Result};
pub use model::change::{Change, ChangeGap, ChangePage, Checkpoint, Operation};
pub use model::filter::{CompareOp, Filter};
pub use model::mutation::{RowMutation, Written};
pub use model::row::{Cell, Row};
pub use model::timestamp::{SERVER_TIMESTAMP, Timestamp};
pub use model::timestamp_range::TimestampRange;
pub use options::{ClientOptions, ClientOptionsBuilder, RegionEndpoints, RetryPolicy};
pub use readings::ReadingFormat;
pub use rpc::request_id::RequestId;
pub use rpc::stale_responses::StaleResponses;
pub use secret::Secret;
pub use table::Table;
pub use table::aggregate::{AggregateGroup, AggregateRequest, Aggregation};
#[cfg(feature = "backup")]
pub use table::backup::{BackupMark, BackupPage, BackupPageOptions, BackupPosition, LoadBatch};
pub use table::changes::{Changes, ChangesRequest};
pub use table::conditional::{Rule, Unchanged};
pub use table::count::Count;
pub use table::digest::Digest;
#[cfg(feature = "flight")]
pub use table::flight::FlightBatch;
pub use table::mutate_rows::RowResults;
pub use table::peer_wait::{Durable, Receipts};
pub use table::scan::{Consistency, ScanRequest};
pub use table::scan_stream::{ChunkScan, RowChunk, Scan};
pub use table::tracker::{Replicated, WriteTracker};
pub use table::undo::{Undo, UndoPage};
pub use tidemark_base::aggregate::{Interval, Number, NumberForm, Sample, SampleValue, Stats, Sum};
pub use tidemark_base::column_types::{AddedType, Encoding};
#[cfg(feature = "admin")]
pub use tidemark_base::rollup::{Grouping, Rollup, Status as RollupStatus};
pub use tidemark_base::schema::{CopyState, CopyUse, Precision, ReplicationMode};
pub use tidemark_base::value::{ColumnTypes, Value, ValueType};
pub use tidemark_base::{CommitTs, ErrorKind, Hlc, Reason, RegionId, RowRange};
#[cfg(feature = "admin")]
pub use tidemark_proto::v1::{
    Candidate, ClusterHealthResponse as Health, ClusterStatusResponse as ClusterStatus, Difference,
    DrStatusResponse as DrStatus, EnableReplicationResponse as EnableOutcome, EraseRowsResponse, EraseStage,
    FailoverReport, Finding, LinkStatus, ListNodesResponse as NodeList, ListRequestsResponse as RequestList,
    NodeLiveness, NodePlacement, NodeState, NodeStatus, OutageBudget, Protection, RegionBackups, RegionLoad,
    ResyncReplicationResponse as ResyncPlan, RunningRequest, StreamState, StreamStatus, SyncPhase, SyncStatus,
    TableDrStatus, TabletStatus, VerifyTotals,
};
#[cfg(feature = "dialer")]
pub use tidemark_proto::{ByteStream, Dial, Dialer};
#[cfg(feature = "tls")]
pub use tidemark_tls::TlsFiles;
pub use writer::{WhenFull, WriteTicket, Writer, WriterOptions, WriterStats};

/// Compiles the examples of the README.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;
