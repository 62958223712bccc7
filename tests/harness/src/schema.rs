//! The README's schema, with time blocks so short that a test of a few seconds sees seals and expiry.

use std::time::Duration;
use tidemark_client::{Family, Layout, ValueType};

/// The `series` family of readings.
pub const FAMILY: &str = "m";
/// The family of device metadata.
pub const META: &str = "meta";
/// The version limit of [`META`].
pub const META_VERSIONS: u32 = 3;
/// The column of [`FAMILY`] that holds counters.
pub const COUNTER: &str = "n";
/// The columns of [`FAMILY`] that hold any bytes, for tests that need large or recognizable values.
const UNTYPED: [&str; 4] = ["a", "b", "q", "v"];
/// A head is sealed every second or two, and a partition covers 2.4 s.
const BLOCK: Duration = Duration::from_millis(100);

/// The families `m:type=float64,layout=series,ttl=TTL` and `meta:type=string,max-versions=3`.
pub fn families(ttl: Duration) -> Vec<Family> {
    let mut readings = Family::typed(FAMILY, ValueType::Float64)
        .ttl(ttl)
        .layout(Layout::Series { block: Some(BLOCK) });
    let overrides = &mut readings.types.overrides;
    overrides.extend(UNTYPED.map(|column| (column.into(), ValueType::Bytes)));
    overrides.insert(COUNTER.into(), ValueType::Int64);
    let meta = Family::typed(META, ValueType::String).max_versions(META_VERSIONS);
    vec![readings, meta]
}
