//! [`RequestId`], which is written as 32 hex digits.

use serde::{Deserialize, Serialize};
use std::fmt;
use tidemark_runtime::RngSource;

/// Identifies one request through all its retries.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RequestId(pub [u8; 16]);

impl RequestId {
    /// Creates a random id. The generator must not repeat after a restart, or the catalog would return cached
    /// responses.
    pub fn random(rng_source: &RngSource) -> RequestId {
        let mut bytes = [0; 16];
        rng_source.fill(&mut bytes);
        RequestId(bytes)
    }
}

impl fmt::Display for RequestId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex::encode(self.0))
    }
}

impl Serialize for RequestId {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for RequestId {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        let id = hex::FromHex::from_hex(text).map(RequestId);
        id.map_err(|_| serde::de::Error::custom("a request id must have 32 hex digits"))
    }
}

impl fmt::Debug for RequestId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}
