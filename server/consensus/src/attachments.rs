//! Files that are attached to a command (ADR 90).
//!
//! They travel with their entry, so Raft makes them durable on a quorum. The log stores each as a file of its own,
//! which a state machine can link instead of writing it again. The record has only their name and hashes.
//!
//! ```text
//! entry  := header | the contents of each file       in memory and in messages; the number is 0
//! record := header                                   in the log; the number names the files
//! header := 0xff "FIL" | number u64 | n varint | n x (bytes varint | XXH3-128) | command slice
//! ```
//! The idea is that of CockroachDB's sideloaded Raft entries.

use bytes::Bytes;
use tidemark_base::codec::{Malformed, Reader, put_slice, put_varint};
use xxhash_rust::xxh3::xxh3_128;

/// No other command may start with these bytes.
const MAGIC: &[u8; 4] = b"\xffFIL";
const NUMBER: std::ops::Range<usize> = 4..12;
const FILES_MAX: usize = 1_024;
const FILE_BYTES_MAX: usize = 1 << 30;

/// One attached file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Attachment {
    /// The XXH3-128 of `bytes`.
    pub hash: u128,
    /// The contents.
    pub bytes: Bytes,
}

impl Attachment {
    /// Hashes the contents.
    pub fn new(bytes: Bytes) -> Attachment {
        Attachment {
            hash: xxh3_128(&bytes),
            bytes,
        }
    }

    pub(crate) fn is_intact(&self) -> bool {
        xxh3_128(&self.bytes) == self.hash
    }
}

/// The entry for a command with at most 1,024 files. Without files, it is the command.
pub fn attach(command: Bytes, files: &[Attachment]) -> Bytes {
    if files.is_empty() {
        return command;
    }
    let bytes: usize = files.iter().map(|file| file.bytes.len() + 32).sum();
    let mut out = Vec::with_capacity(bytes + command.len() + 32);
    out.extend_from_slice(MAGIC);
    out.resize(NUMBER.end, 0);
    put_varint(&mut out, files.len() as u64);
    for file in files {
        put_varint(&mut out, file.bytes.len() as u64);
        out.extend_from_slice(&file.hash.to_le_bytes());
    }
    put_slice(&mut out, &command);
    for file in files {
        out.extend_from_slice(&file.bytes);
    }
    out.into()
}

/// The inverse of [`attach`]. The results share the memory of `entry`.
pub fn detach(entry: &Bytes) -> Result<(Bytes, Vec<Attachment>), Malformed> {
    let Some(header) = Header::parse(entry)? else {
        return Ok((entry.clone(), Vec::new()));
    };
    if header.number != 0 || header.entry_bytes() != entry.len() {
        return Err(Malformed("the attached files do not have their sizes"));
    }
    let mut rest = entry.slice(header.bytes.len()..);
    let files = header.files.iter().map(|&(length, hash)| Attachment {
        hash,
        bytes: rest.split_to(length),
    });
    Ok((entry.slice_ref(header.command), files.collect()))
}

/// The start of an entry with files, or its whole record.
pub(crate) struct Header<'a> {
    bytes: &'a [u8],
    pub(crate) number: u64,
    /// The size and hash of each file.
    pub(crate) files: Vec<(usize, u128)>,
    command: &'a [u8],
}

impl<'a> Header<'a> {
    /// `None` for an entry without files.
    pub(crate) fn parse(entry: &'a [u8]) -> Result<Option<Header<'a>>, Malformed> {
        if !entry.starts_with(MAGIC) {
            return Ok(None);
        }
        let mut r = Reader::new(entry);
        r.take(MAGIC.len())?;
        let number = r.u64()?;
        let mut files = Vec::new();
        for _ in 0..r.length(FILES_MAX, "too many attached files")? {
            let length = r.length(FILE_BYTES_MAX, "attached file too long")?;
            files.push((length, u128::from_le_bytes(r.array()?)));
        }
        let command = r.slice(entry.len(), "command too long")?;
        Ok(Some(Header {
            bytes: &entry[..r.position()],
            number,
            files,
            command,
        }))
    }

    /// The size of the entry with its files.
    pub(crate) fn entry_bytes(&self) -> usize {
        self.bytes.len() + self.files.iter().map(|(length, _)| length).sum::<usize>()
    }

    pub(crate) fn with_number(&self, number: u64) -> Vec<u8> {
        let mut out = self.bytes.to_vec();
        out[NUMBER].copy_from_slice(&number.to_le_bytes());
        out
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden() {
        let file = Attachment::new(Bytes::from_static(b"xyz"));
        let entry = attach(Bytes::from_static(b"c"), std::slice::from_ref(&file));
        let header = b"\xffFIL\0\0\0\0\0\0\0\0\x01\x03";
        assert_eq!(entry, [header, &file.hash.to_le_bytes()[..], b"\x01cxyz"].concat());
        assert_eq!(detach(&entry), Ok((Bytes::from_static(b"c"), vec![file])));
        for length in MAGIC.len()..entry.len() {
            assert!(detach(&entry.slice(..length)).is_err(), "{length}");
        }
    }

    proptest::proptest! {
        #[test]
        fn arbitrary_bytes_do_not_panic(count in 0..4u8, rest: Vec<u8>) {
            let _ = detach(&[&MAGIC[..], &[0; 8], &[count], &rest].concat().into());
        }
    }
}
