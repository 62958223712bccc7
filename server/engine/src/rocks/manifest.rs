//! Reads the list of live SST files, with their sizes and checksums, from RocksDB's MANIFEST.
//!
//! RocksDB computes a CRC32C of each file while it writes it. Its own verification cannot be throttled, cancelled or
//! resumed, and the Rust bindings expose neither that nor the checksums.
//!
//! ```text
//! manifest := 32 KiB blocks of fragments; fewer than 7 bytes at the end of a block are padding
//! fragment := masked crc32c u32 | length u16 | type u8 | data        type: 1 whole, 2 first, 3 middle, 4 last
//! edit     := (tag varint | field)*                                   see db/version_edit.cc in RocksDB
//! ```

use std::collections::BTreeMap;
use tidemark_base::codec::{Malformed, Reader};

const BLOCK_BYTES: usize = 32 << 10;
const HEADER_BYTES: usize = 7;

const DELETED_FILE: u64 = 6;
const NEW_FILE: u64 = 103;
/// A tag with this bit is followed by one length-prefixed field.
const IGNORABLE: u64 = 1 << 13;
const FILE_FIELDS_END: u64 = 1;
const FILE_CHECKSUM: u64 = 7;

/// What RocksDB recorded when it wrote an SST file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SstFile {
    pub(super) bytes: u64,
    pub(super) crc32c: u32,
}

/// The content of a manifest.
#[derive(Debug, Default)]
pub(super) struct Manifest {
    /// The live files by number.
    pub(super) files: BTreeMap<u64, SstFile>,
    /// False if the last record is incomplete, as it is while RocksDB appends it.
    pub(super) complete: bool,
}

impl Manifest {
    pub(super) fn decode(bytes: &[u8]) -> Result<Manifest, Malformed> {
        let mut manifest = Manifest::default();
        let mut edit = Vec::new();
        for block in bytes.chunks(BLOCK_BYTES) {
            let mut reader = Reader::new(block);
            while reader.remaining() >= HEADER_BYTES {
                let (masked, length) = (reader.u32()?, usize::from(reader.u16()?));
                let record = match reader.take(1 + length) {
                    Ok(record) => record,
                    Err(_) if block.len() < BLOCK_BYTES => return Ok(manifest),
                    Err(_) => return Err(Malformed("a record crosses a block boundary")),
                };
                if crc32c::crc32c(record).rotate_right(15).wrapping_add(0xa282_ead8) != masked {
                    return Err(Malformed("record checksum mismatch"));
                }
                edit.extend_from_slice(&record[1..]);
                match record[0] {
                    1 | 4 => manifest.apply(&std::mem::take(&mut edit))?,
                    2 | 3 => {}
                    _ => return Err(Malformed("unknown record type")),
                }
            }
        }
        manifest.complete = edit.is_empty() && !bytes.is_empty();
        Ok(manifest)
    }

    fn apply(&mut self, edit: &[u8]) -> Result<(), Malformed> {
        let reader = &mut Reader::new(edit);
        while !reader.is_empty() {
            match reader.varint()? {
                DELETED_FILE => {
                    let _level = reader.varint()?;
                    self.files.remove(&reader.varint()?);
                }
                NEW_FILE => {
                    let (number, file) = read_new_file(reader)?;
                    self.files.insert(number, file);
                }
                // Log, file and sequence numbers, column family IDs, and the size of an atomic group.
                2 | 3 | 4 | 9 | 10 | 200 | 203 | 300 => skip(reader, 1, 0)?,
                // The names of the comparator and of a column family.
                1 | 201 => skip(reader, 0, 1)?,
                // A compaction cursor.
                5 => skip(reader, 1, 1)?,
                tag if tag & IGNORABLE != 0 => skip(reader, 0, 1)?,
                _ => return Err(Malformed::NEWER),
            }
        }
        Ok(())
    }
}

fn read_new_file(reader: &mut Reader<'_>) -> Result<(u64, SstFile), Malformed> {
    let (_level, number, bytes) = (reader.varint()?, reader.varint()?, reader.varint()?);
    // The smallest and the largest key, then their sequence numbers.
    skip(reader, 0, 2)?;
    skip(reader, 2, 0)?;
    let mut checksum = None;
    loop {
        match reader.varint()? {
            FILE_FIELDS_END => break,
            FILE_CHECKSUM => checksum = read_field(reader)?.try_into().ok(),
            _ => skip(reader, 0, 1)?,
        }
    }
    let crc32c = u32::from_be_bytes(checksum.ok_or(Malformed("a file has no checksum"))?);
    Ok((number, SstFile { bytes, crc32c }))
}

fn read_field<'a>(reader: &mut Reader<'a>) -> Result<&'a [u8], Malformed> {
    reader.slice(usize::MAX, "field too long")
}

/// Skips some varints, then some length-prefixed fields.
fn skip(reader: &mut Reader<'_>, varints: usize, fields: usize) -> Result<(), Malformed> {
    (0..varints).try_for_each(|_| reader.varint().map(drop))?;
    (0..fields).try_for_each(|_| read_field(reader).map(drop))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn arbitrary_bytes_never_panic(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
            let _ = Manifest::decode(&bytes);
            let _ = Manifest::default().apply(&[&[NEW_FILE as u8], &bytes[..]].concat());
        }
    }
}
