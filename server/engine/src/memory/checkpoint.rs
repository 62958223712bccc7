//! The checkpoint file format of the in-memory engine.
//!
//! ```text
//! memory.tidemark := 'M' 0x02 | entries map | range tombstones keys | limit entries keys | newest tombstone slice
//!                    | feed map | changes map | state map | crc32c u32 over all preceding bytes
//! map    := count varint, n x (key slice, value slice)      log keys are sequence numbers, u64 big endian
//! keys   := count varint, n x slice                         as encoded by `range_entry`
//! ```

use super::Content;
use crate::range_entry::{RangeEntries, RangeTombstone, decode_limit, limit_key};
use bytes::Bytes;
use std::collections::BTreeMap;
use std::sync::Arc;
use tidemark_base::CommitTs;
use tidemark_base::codec::{Malformed, Reader, put_slice, put_varint};

const MAGIC: [u8; 2] = [b'M', 2];

impl Content {
    pub(super) fn encode(&self) -> Vec<u8> {
        let mut out = MAGIC.to_vec();
        put_map(
            &mut out,
            self.entries.iter().map(|(k, v)| (&k[..], &v[..])),
            self.entries.len(),
        );
        put_varint(&mut out, self.ranges.tombstones.len() as u64);
        self.ranges
            .tombstones
            .iter()
            .for_each(|range| put_slice(&mut out, &range.key()));
        put_varint(&mut out, self.ranges.limits().len() as u64);
        self.ranges
            .limits()
            .iter()
            .for_each(|limit| put_slice(&mut out, &limit_key(limit)));
        put_slice(&mut out, &self.newest_tombstone.encode());
        for log in [&self.feed, &self.changes] {
            put_varint(&mut out, log.len() as u64);
            for (seq, record) in log.iter() {
                put_slice(&mut out, &seq.to_be_bytes());
                put_slice(&mut out, record);
            }
        }
        put_map(
            &mut out,
            self.state.iter().map(|(k, v)| (&k[..], &v[..])),
            self.state.len(),
        );
        let sum = crc32c::crc32c(&out);
        out.extend_from_slice(&sum.to_le_bytes());
        out
    }

    pub(super) fn decode(bytes: &[u8]) -> Result<Content, Malformed> {
        let (content, sum) = bytes
            .split_last_chunk::<4>()
            .ok_or(Malformed("checkpoint is shorter than its checksum"))?;
        if crc32c::crc32c(content).to_le_bytes() != *sum {
            return Err(Malformed("checkpoint checksum mismatch"));
        }
        let mut r = Reader::new(content);
        if r.take(2)? != MAGIC {
            return Err(Malformed("not a checkpoint of format 2"));
        }
        let entries = Arc::new(read_map(&mut r)?);
        let mut ranges = RangeEntries::default();
        for _ in 0..r.varint()? {
            ranges
                .tombstones
                .insert(RangeTombstone::decode(r.slice(usize::MAX, "range too long")?)?);
        }
        for _ in 0..r.varint()? {
            ranges.insert_limit(decode_limit(r.slice(usize::MAX, "limit entry too long")?)?);
        }
        let newest_tombstone = r.slice(usize::MAX, "commit timestamp too long")?.try_into();
        let newest_tombstone = newest_tombstone.map_err(|_| Malformed("commit timestamp has the wrong length"))?;
        Ok(Content {
            entries,
            ranges: Arc::new(ranges),
            newest_tombstone: CommitTs::decode(newest_tombstone),
            feed: Arc::new(read_log(&mut r)?),
            changes: Arc::new(read_log(&mut r)?),
            state: Arc::new(read_map(&mut r)?),
        })
    }
}

fn read_log(r: &mut Reader<'_>) -> Result<BTreeMap<u64, Bytes>, Malformed> {
    let mut log = BTreeMap::new();
    for (seq, record) in read_map(r)? {
        let seq = seq[..]
            .try_into()
            .map_err(|_| Malformed("a sequence number is not 8 bytes"))?;
        log.insert(u64::from_be_bytes(seq), record);
    }
    Ok(log)
}

fn put_map<'a>(out: &mut Vec<u8>, entries: impl Iterator<Item = (&'a [u8], &'a [u8])>, count: usize) {
    put_varint(out, count as u64);
    for (key, value) in entries {
        put_slice(out, key);
        put_slice(out, value);
    }
}

fn read_map(r: &mut Reader<'_>) -> Result<BTreeMap<Bytes, Bytes>, Malformed> {
    let mut map = BTreeMap::new();
    for _ in 0..r.varint()? {
        let key = Bytes::copy_from_slice(r.slice(usize::MAX, "key too long")?);
        map.insert(key, Bytes::copy_from_slice(r.slice(usize::MAX, "value too long")?));
    }
    Ok(map)
}
