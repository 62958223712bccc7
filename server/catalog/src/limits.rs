//! Size limits of the catalog. Those of the data model are in `tidemark_base::limits`.
//!
//! The catalog is one JSON document, held in memory on every node and rewritten as a whole. At these limits and with
//! typical row keys (about 40 bytes) it is about 10 MiB.

/// Tables of one region.
pub const TABLES_MAX: usize = 1_024;
/// Tablets of one region, all tables together.
pub const TABLETS_MAX: usize = 32_768;
/// Nodes of one region.
pub const NODES_MAX: usize = 1_024;
/// Peers of one region.
pub const PEERS_MAX: usize = 64;
/// Addresses of one peer.
pub const PEER_ADDRESSES_MAX: usize = 64;
/// One address, in bytes: a DNS name (253), a colon, a port (5).
pub const ADDRESS_BYTES_MAX: usize = 259;
/// A node's incarnation, in bytes: it is 32 hex digits.
pub const INCARNATION_BYTES_MAX: usize = 64;
/// A node's version text, in bytes.
pub const VERSION_BYTES_MAX: usize = 128;
/// Responses cached for deduplicating retries. A retry arrives within seconds; this many commands take minutes.
pub const REQUESTS_MAX: usize = 1_024;
/// An encoded command, in bytes: 1,023 split keys of 4 KiB in base64 are 5.6 MiB.
pub const COMMAND_BYTES_MAX: usize = 8 << 20;
/// Replicas of a tablet where there are enough nodes.
pub const REPLICAS: usize = 3;
/// The shortest time to live, in microseconds. Timestamps are microseconds, but clocks agree to milliseconds at best.
pub const TTL_MICROS_MIN: i64 = 1_000;
/// The shortest time block of a series family, in microseconds. It suits sampling at kilohertz rates, and benchmarks
/// in accelerated time.
pub const SERIES_BLOCK_MICROS_MIN: i64 = 10_000;
/// The longest time block (31 days): reading one point decodes its column's whole block.
pub const SERIES_BLOCK_MICROS_MAX: i64 = 31 * 24 * 3600 * 1_000_000;
/// The greatest `max_future_micros` (a hundred years), so that adding it to a clock never overflows.
pub const MAX_FUTURE_MICROS_MAX: i64 = 100 * 366 * 24 * 3600 * 1_000_000;
/// Bytes of a peer's cluster id.
pub const CLUSTER_ID_BYTES_MAX: usize = 64;
/// Grants that a region can make, revoked ones included. The same limit applies to tokens and to revoked certificates,
/// and separately to each peer's own entries and to those that it relays.
pub const ACCESS_ENTRIES_MAX: usize = 10_000;
/// Entries of a peer's access policy in one command; an entry has less than 1 KiB.
pub const ACCESS_IMPORT_MAX: usize = 4_096;
/// The name of a certificate, or a JWT's subject or group, in bytes.
pub const SUBJECT_BYTES_MAX: usize = 255;
