//! The position at which a read of entries continues. It names the first entry that is still to be sent.
//!
//! ```text
//! cursor := empty                                                                  the start
//!         | 0x00 | 0x00 | range tombstone key  |  0x00 | 0x01 | limit entry key    see `range_entry`
//!         | 0x01 | key                                                             of an entry or a time block
//!         | 0x02 | timestamp i64 | commit_ts (14) | qualifier slice | key          inside that time block
//! ```
//! It names no record number, segment or operand, because those differ between replicas. `pass` may add a prefix.

use super::pass::Pass;
use crate::series::Point;
use crate::series::transfer::Position;
use bytes::Bytes;
use tidemark_base::CommitTs;
use tidemark_base::codec::{Malformed, Reader, put_slice};

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Cursor {
    /// Among the range entries.
    Ranges(Vec<u8>),
    /// Among the rows, and possibly inside the time block with this key.
    Rows(Vec<u8>, Option<Position>),
}

/// The cursor at which a read of entries continues after [`crate::Engine::narrow`]. Clipping reorders the range
/// entries, so they are sent again.
pub fn narrowed_cursor(cursor: &Bytes) -> Bytes {
    match Pass::split(cursor) {
        Ok((pass, within)) if matches!(Cursor::decode(within), Ok(Cursor::Ranges(_))) => pass.cursor(&[]),
        _ => cursor.clone(),
    }
}

/// The row in which a read by row continues; `None` among the range entries.
pub fn cursor_row(cursor: &[u8]) -> Option<Bytes> {
    let Ok(Cursor::Rows(key, _)) = Cursor::decode(Pass::split(cursor).ok()?.1) else {
        return None;
    };
    Some(crate::key::unescaped(&key[..crate::key::escaped_len(&key).ok()?]))
}

impl Cursor {
    pub(super) fn encode(&self) -> Bytes {
        match self {
            Cursor::Ranges(key) => [&[0], &key[..]].concat().into(),
            Cursor::Rows(key, None) => [&[1], &key[..]].concat().into(),
            Cursor::Rows(key, Some((point, qualifier))) => {
                let mut out = vec![2];
                out.extend_from_slice(&point.timestamp.to_le_bytes());
                out.extend_from_slice(&point.commit_ts.encode());
                put_slice(&mut out, qualifier);
                out.extend_from_slice(key);
                out.into()
            }
        }
    }

    pub(super) fn decode(bytes: &[u8]) -> Result<Cursor, Malformed> {
        match bytes {
            [] => Ok(Cursor::Ranges(Vec::new())),
            [0, key @ ..] => Ok(Cursor::Ranges(key.to_vec())),
            [1, key @ ..] => Ok(Cursor::Rows(key.to_vec(), None)),
            [2, rest @ ..] => {
                let mut r = Reader::new(rest);
                let point = Point {
                    timestamp: r.i64()?,
                    commit_ts: CommitTs::decode(&r.array()?),
                };
                let qualifier = r.slice(rest.len(), "qualifier too long")?.to_vec();
                Ok(Cursor::Rows(r.take(r.remaining())?.to_vec(), Some((point, qualifier))))
            }
            _ => Err(Malformed("unknown kind of entry cursor")),
        }
    }
}
