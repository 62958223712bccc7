//! The encoding of a [`ResumeToken`] (read.proto). Clients treat a token as opaque, but it is not secret: a forged one
//! reads nothing that its request could not read anyway.

use crate::field::ensure;
use crate::generated::{self, resume_token::Cell};
use bytes::Bytes;
use tidemark_base::codec::Malformed;
use tidemark_base::limits;
use tidemark_base::resume::{CellPosition, ResumeToken};

/// The message of a token, followed by its checksum.
pub fn encode(token: &ResumeToken) -> Bytes {
    let mut out = crate::encode(&generated::ResumeToken::from(token));
    out.extend(crc32c::crc32c(&out).to_le_bytes());
    out.into()
}

/// The inverse of [`encode`].
///
/// # Errors
///
/// Fails if the token is damaged or exceeds a limit.
pub fn decode(bytes: &[u8]) -> Result<ResumeToken, Malformed> {
    let (content, sum) = bytes.split_last_chunk().ok_or(Malformed("the token is too short"))?;
    ensure(
        crc32c::crc32c(content).to_le_bytes() == *sum,
        "the token's checksum does not match",
    )?;
    crate::decode::<generated::ResumeToken>(content)?.try_into()
}

impl From<&ResumeToken> for generated::ResumeToken {
    fn from(token: &ResumeToken) -> generated::ResumeToken {
        generated::ResumeToken {
            request: token.request,
            rows: token.rows,
            row: token.row.clone(),
            inside: token.inside.clone().map(|cell| Cell {
                family: cell.family,
                qualifier: cell.qualifier,
                timestamp: cell.timestamp,
                versions: cell.versions,
                cells: cell.cells,
            }),
        }
    }
}

impl TryFrom<generated::ResumeToken> for ResumeToken {
    type Error = Malformed;

    fn try_from(token: generated::ResumeToken) -> Result<ResumeToken, Malformed> {
        ensure(token.rows > 0, "the token does not count its own row")?;
        ensure(token.row.len() <= limits::ROW_BYTES_MAX, "row key too long")?;
        if let Some(cell) = &token.inside {
            ensure(cell.family.len() <= limits::NAME_BYTES_MAX, "family name too long")?;
            ensure(
                cell.qualifier.len() <= limits::QUALIFIER_BYTES_MAX,
                "qualifier too long",
            )?;
        }
        Ok(ResumeToken {
            request: token.request,
            rows: token.rows,
            row: token.row,
            inside: token.inside.map(|cell| CellPosition {
                family: cell.family,
                qualifier: cell.qualifier,
                timestamp: cell.timestamp,
                versions: cell.versions,
                cells: cell.cells,
            }),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tokens_round_trip_and_damage_is_detected() {
        let cell = CellPosition {
            family: "m".into(),
            qualifier: "q".into(),
            timestamp: -5,
            versions: 2,
            cells: 9,
        };
        for inside in [None, Some(CellPosition::default()), Some(cell)] {
            let token = ResumeToken {
                request: 7,
                rows: 3,
                row: "b".into(),
                inside,
            };
            let bytes = encode(&token);
            assert_eq!(decode(&bytes), Ok(token));
            for at in 0..bytes.len() {
                let mut damaged = bytes.to_vec();
                damaged[at] ^= 1;
                assert!(decode(&damaged).is_err() && decode(&bytes[..at]).is_err());
            }
        }
    }
}
