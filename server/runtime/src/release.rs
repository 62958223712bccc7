//! The release that this process runs.
//!
//! With `TEST_NEXT_RELEASE=1`, a debug build acts as its successor, so that upgrades are tested before there is one.
//! That release supports [`TEST_VERSION`], which adds a kind of tablet command, a kind of feed record and a field of
//! the catalog. Without the variable, the decoders do not know them.

use std::sync::LazyLock;
use tidemark_base::{ClusterVersion, VersionRange};

/// The cluster version that only tests have.
pub const TEST_VERSION: ClusterVersion = VersionRange::RELEASE.newest.next();

static IS_NEXT: LazyLock<bool> = LazyLock::new(|| std::env::var_os("TEST_NEXT_RELEASE").is_some_and(|set| set == "1"));

/// True if this process acts as the next release.
pub fn is_next() -> bool {
    cfg!(debug_assertions) && *IS_NEXT
}

/// True if data of this version has the formats of [`TEST_VERSION`].
pub fn has_test_formats(version: ClusterVersion) -> bool {
    is_next() && version >= TEST_VERSION
}

/// The release's name, such as `0.1.0`.
pub fn name() -> &'static str {
    if is_next() {
        concat!(env!("CARGO_PKG_VERSION"), "+next")
    } else {
        env!("CARGO_PKG_VERSION")
    }
}

/// The cluster versions that it supports.
pub fn supported() -> VersionRange {
    let mut range = VersionRange::RELEASE;
    if is_next() {
        range.newest = TEST_VERSION;
    }
    range
}
