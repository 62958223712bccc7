//! The secret with which the two regions of a link sign the commits that clients may resend (ADR 82).

use serde::{Deserialize, Serialize};
use std::fmt;

/// Every key has this prefix since release 0.3.0; see [`crate::RoundPlan::is_from_earlier_release`].
const PREFIX: &str = "k3-";

/// A key for HMAC. Only the catalogs of a table's regions have it, and it is never shown.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SigningKey(String);

impl SigningKey {
    /// A new key of 256 bits.
    pub fn random() -> SigningKey {
        SigningKey(format!("{PREFIX}{}", hex::encode(tidemark_runtime::random_secret())))
    }

    pub(crate) fn has_prefix(&self) -> bool {
        self.0.starts_with(PREFIX)
    }

    /// The key material.
    pub fn as_bytes(&self) -> &[u8] {
        self.0.as_bytes()
    }
}

impl fmt::Debug for SigningKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SigningKey(..)")
    }
}
