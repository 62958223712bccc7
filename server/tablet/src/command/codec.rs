//! Encodings shared by this crate's formats: commit timestamps, row ranges, packed batches and texts.
//!
//! ```text
//! commit_ts := 14 bytes (tidemark_base::commit_ts)
//! slice     := length varint | bytes
//! range     := start slice | bounded u8 (0, 1) | [end slice]
//! ```
//! Integers are little endian, except within a commit timestamp.

use bytes::Bytes;
use tidemark_base::codec::{Malformed, Reader, put_slice};
use tidemark_base::commit_ts::COMMIT_TS_BYTES;
use tidemark_base::{CommitTs, PackedBatch, RowRange, limits};
use tidemark_engine::entry_batch::EntryBatch;

/// Maximum length of a text field. Longer texts are truncated.
const TEXT_BYTES_MAX: usize = 64 << 10;

pub(crate) fn put_commit_ts(out: &mut Vec<u8>, commit_ts: CommitTs) {
    out.extend_from_slice(&commit_ts.encode());
}

pub(crate) fn get_commit_ts(r: &mut Reader<'_>) -> Result<CommitTs, Malformed> {
    Ok(CommitTs::decode(&r.array::<COMMIT_TS_BYTES>()?))
}

pub(crate) fn put_range(out: &mut Vec<u8>, range: &RowRange) {
    put_slice(out, &range.start);
    out.push(u8::from(range.end.is_some()));
    if let Some(end) = &range.end {
        put_slice(out, end);
    }
}

pub(crate) fn get_range(r: &mut Reader<'_>) -> Result<RowRange, Malformed> {
    let row = |r: &mut Reader<'_>| {
        r.slice(limits::ROW_BYTES_MAX + 1, "row key too long")
            .map(Bytes::copy_from_slice)
    };
    let start = row(r)?;
    let end = match r.u8()? {
        0 => None,
        1 => Some(row(r)?),
        _ => return Err(Malformed("the bounded flag must be 0 or 1")),
    };
    Ok(RowRange { start, end })
}

/// A slice of `whole` that shares its memory. Panics if `part` lies outside `whole`.
pub(crate) fn share(whole: &Bytes, part: &[u8]) -> Bytes {
    whole.slice_ref(part)
}

/// Reads and validates a length-prefixed packed batch without copying it.
pub(crate) fn get_batch(whole: &Bytes, r: &mut Reader<'_>) -> Result<PackedBatch, Malformed> {
    let bytes = r.slice(limits::BATCH_BYTES_MAX, "packed batch too long")?;
    PackedBatch::parse(share(whole, bytes)).map_err(|error| match error.kind() {
        tidemark_base::ErrorKind::Unsupported => Malformed::NEWER,
        _ => Malformed("packed batch does not parse"),
    })
}

/// Reads a length-prefixed entry batch and verifies its checksum, without copying it.
pub(crate) fn get_entry_batch(whole: &Bytes, r: &mut Reader<'_>) -> Result<EntryBatch, Malformed> {
    EntryBatch::decode(share(whole, r.slice(whole.len(), "entry batch too long")?))
}

pub(crate) fn get_text<'a>(r: &mut Reader<'a>) -> Result<&'a str, Malformed> {
    let bytes = r.slice(TEXT_BYTES_MAX, "text too long")?;
    std::str::from_utf8(bytes).map_err(|_| Malformed("text is not UTF-8"))
}

/// Truncates `text` to [`TEXT_BYTES_MAX`] at a character boundary.
pub(crate) fn truncate(text: &str) -> &str {
    let mut end = text.len().min(TEXT_BYTES_MAX);
    while !text.is_char_boundary(end) {
        end -= 1;
    }
    &text[..end]
}

pub(crate) fn expect_end(r: &Reader<'_>) -> Result<(), Malformed> {
    if r.is_empty() {
        Ok(())
    } else {
        Err(Malformed("trailing bytes"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_text_is_cut_at_a_character() {
        let text = format!("a{}", "é".repeat(TEXT_BYTES_MAX));
        assert_eq!(truncate(&text).len(), TEXT_BYTES_MAX - 1);
    }

    #[test]
    fn ranges_round_trip() {
        for range in [RowRange::all(), RowRange::row(b"a"), RowRange::prefix(b"x")] {
            let mut out = Vec::new();
            put_range(&mut out, &range);
            let mut r = Reader::new(&out);
            assert_eq!(get_range(&mut r).unwrap(), range);
            expect_end(&r).unwrap();
        }
    }
}
