//! The encoding of the values that regions exchange, with errors for the operator.

use super::{AccessJson, FamiliesJson, VERSION, decode_access, decode_families, to_bytes};
use crate::access::SharedPolicy;
use crate::families::{TableFamilies, malformed};
use bytes::Bytes;
use tidemark_base::{Error, Reason, Result};

impl TableFamilies {
    /// The form in which another region receives the value.
    pub fn encode(&self) -> Bytes {
        to_bytes(&FamiliesJson {
            v: VERSION,
            families: self,
        })
    }

    /// The inverse of [`TableFamilies::encode`]. Rejects a value that no catalog can hold.
    pub fn decode(bytes: &[u8]) -> Result<TableFamilies> {
        let families = decode_families(bytes).map_err(|error| malformed(&error.0))?;
        families.check()?;
        Ok(families)
    }
}

impl SharedPolicy {
    /// Encodes the entries for another region.
    pub fn encode(&self) -> Bytes {
        to_bytes(&AccessJson {
            v: VERSION,
            access: self,
        })
    }

    /// The inverse of [`SharedPolicy::encode`].
    pub fn decode(bytes: &[u8]) -> Result<SharedPolicy> {
        // The parser's message is left out, because it can quote the peer's input at any length.
        decode_access(bytes).map_err(|_| {
            Error::invalid(Reason::Unsupported, "the peer's access policy is malformed")
                .action("check that the regions run compatible releases")
        })
    }
}
