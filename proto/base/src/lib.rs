//! # tidemark-base: the data model
//!
//! Types shared by the client and every server layer: identifiers, cells and tombstones, commit timestamps, ranges,
//! schemas, limits and errors. It also defines the packed batch, the encoding that carries a mutation from the client
//! to the peer region's disk.
//!
//! **Must not depend on:** async, I/O, serde, protobuf, or any storage engine.
//!
//! | Module | Contents |
//! |---|---|
//! | [`ids`] | node, group, tablet, table, region and family IDs |
//! | [`limits`] | the size limits of the data model |
//! | [`error`], [`reason`] | the error type, its kinds and its machine-readable reasons |
//! | [`backoff`] | the delays between retries |
//! | [`names`] | validation of table, family, region and peer names |
//! | [`version`] | cluster versions, which gate changes of formats |
//! | [`hlc`] | a value of the hybrid logical clock |
//! | [`commit_ts`] | the commit timestamp, which decides conflicts (R2) |
//! | [`range`] | row ranges and timestamp ranges |
//! | [`row_entry`] | cells, tombstones and the visibility rule (R3, R4) |
//! | [`schema`] | table schemas, family settings, TTLs and version limits |
//! | [`value`] | value types, their stored and text forms |
//! | [`column_types`] | the types of a family's columns, and how they change |
//! | [`escape`] | the text form of keys and other bytes |
//! | [`duration`], [`time`] | the text forms of durations and times |
//! | [`terminal`], [`shell`] | text that is safe to print, and words that are safe to paste |
//! | [`codec`] | bounds-checked decoding and varints |
//! | [`batch`] | the packed batch: the encoding of writes |
//! | [`normalize`] | resolves conflicts within one row mutation (R5) |
//! | [`read`] | read specifications and filters |
//! | [`selector`] | the conditions that select rows by their attributes or their silence |
//! | [`resume`] | resume tokens of scans |
//! | [`cells`] | packed cells: the encoding of read results |
//! | [`cells_hash`] | the hash of a read result, for writing only if it is unchanged |
//! | [`aggregate`] | statistics by time bucket, computed in bounded passes; counts |
//! | [`rollup`] | the definition and the status of a table of statistics |
//!
//! When you change the packed batch or packed cells, also update docs/internals/formats, the golden tests and the
//! client. When you change an error kind or reason, regenerate docs/reference/errors.md with `./x docs`.

pub mod aggregate;
pub mod backoff;
pub mod batch;
pub mod blocks;
pub mod cells;
pub mod cells_hash;
pub mod codec;
pub mod column_types;
pub mod commit_ts;
pub mod duration;
pub mod error;
pub mod escape;
pub mod hlc;
pub mod ids;
pub mod limits;
pub mod names;
pub mod normalize;
pub mod range;
pub mod read;
pub mod reason;
pub mod resume;
pub mod rollup;
pub mod row_entry;
pub mod schema;
pub mod selector;
pub mod shell;
pub mod terminal;
pub mod time;
pub mod value;
pub mod version;

pub use backoff::Backoff;
pub use batch::{BatchBuilder, MutationRef, PackedBatch, PointRef, PointShape, RowRef};
pub use cells_hash::CellsHash;
pub use commit_ts::CommitTs;
pub use error::{Error, ErrorKind, Result};
pub use hlc::Hlc;
pub use ids::{FamilyId, GroupId, NodeId, RegionId, TableId, TabletId};
pub use range::{RowRange, TimestampRange};
pub use read::{ReadFilter, ReadSpec};
pub use reason::Reason;
pub use row_entry::{CellRef, Scope, TombstoneRef, VersionLimit};
pub use schema::{
    CopyState, CopyUse, FamilySettings, Precision, ReplicationMode, Restore, SyncRound, TableSchema, WriteKind, Writer,
};
pub use value::{ColumnTypes, Value, ValueType};
pub use version::{ClusterVersion, TableVersions, VersionRange};
