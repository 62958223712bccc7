//! The clock lead: how far a local commit timestamp was ahead of the leader's clock when it was proposed.
//!
//! ```text
//! with lead := 0x0a | lead_ms varint | command, or feed record
//! ```
//! The HLC follows a peer whose clock is ahead (R7), so the age of a write cannot be computed from its commit timestamp
//! alone (INV-43). The proposer prefixes a command with the lead, and apply copies the prefix to the command's feed
//! records. Without a lead there is no prefix.

use bytes::Bytes;
use tidemark_base::ClusterVersion;
use tidemark_base::codec::{Malformed, Reader, put_varint};
use tidemark_runtime::release;

const KIND: u8 = 0x0a;
/// In [`release::TEST_VERSION`], every write and every feed record has a prefix of this kind instead.
const TEST_KIND: u8 = 0x7e;

/// Prefixes a command or a feed record with its lead, unless that is 0.
pub(crate) fn prefix(lead_ms: u64, bytes: Bytes) -> Bytes {
    prefixed(ClusterVersion::FIRST, lead_ms, &bytes).unwrap_or(bytes)
}

/// Prefixes `bytes` like [`prefix`], in the format of `version`. Returns `None` if no prefix is needed.
pub(crate) fn prefixed(version: ClusterVersion, lead_ms: u64, bytes: &[u8]) -> Option<Bytes> {
    let kind = match lead_ms {
        _ if release::has_test_formats(version) => TEST_KIND,
        0 => return None,
        _ => KIND,
    };
    let mut out = Vec::with_capacity(bytes.len() + 11);
    out.push(kind);
    put_varint(&mut out, lead_ms);
    out.extend_from_slice(bytes);
    Some(out.into())
}

/// The inverse of [`prefix`].
pub(crate) fn split(bytes: &[u8]) -> Result<(u64, &[u8]), Malformed> {
    let rest = match bytes.split_first() {
        Some((&KIND, rest)) => rest,
        Some((&TEST_KIND, rest)) if release::is_next() => rest,
        _ => return Ok((0, bytes)),
    };
    let mut r = Reader::new(rest);
    let lead_ms = r.varint()?;
    Ok((lead_ms, r.take(r.remaining())?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lead_has_the_documented_bytes() {
        let inner = Bytes::from_static(&[2, 7]);
        assert_eq!(prefix(0, inner.clone()), inner);
        assert_eq!(split(&inner).unwrap(), (0, &inner[..]));
        let golden = [0x0a, 0xac, 0x02, 2, 7];
        assert_eq!(prefix(300, inner.clone()), &golden[..]);
        assert_eq!(split(&golden).unwrap(), (300, &inner[..]));
        assert!(split(&golden[..2]).is_err());
    }
}
