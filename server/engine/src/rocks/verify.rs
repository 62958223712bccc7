//! Verifies the files of an engine or a checkpoint against the checksums that RocksDB recorded when it wrote them.
//!
//! A file's checksum covers every byte, so this finds any damaged block without decompressing or decoding it.

use super::batch::state_key;
use super::error::{self, io};
use super::manifest::{Manifest, SstFile};
use super::tablet::RocksEngine;
use crate::api::{EngineError, OnVerified, Verified};
use bytes::Bytes;
use rocksdb::{DB, Options};
use std::fs::{self, File};
use std::io::ErrorKind;
use std::os::unix::fs::FileExt;
use std::path::Path;

const READ_BYTES: usize = 1 << 20;
/// Direct I/O needs a buffer that is aligned to the device's block size.
const ALIGNMENT: usize = 4096;

/// Reads a key of a database that is not open, and changes no file.
pub(super) fn read_closed(dir: &Path, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
    let mut options = Options::default();
    options.set_skip_stats_update_on_db_open(true);
    options.set_max_file_opening_threads(1);
    // Opens only the default column family, which holds the state records.
    let db = DB::open_for_read_only(&options, dir, false).map_err(|e| error::map(dir, &e))?;
    let found = db.get(key).map_err(|e| error::map(dir, &e))?;
    Ok(found.map(Bytes::from))
}

impl RocksEngine {
    /// Verifies every file of the checkpoint in `dir`. Fails with [`EngineError::Corruption`] if one is damaged or
    /// missing.
    pub fn verify_checkpoint(dir: &Path, on_verified: OnVerified<'_>) -> Result<(), EngineError> {
        let manifest = read_manifest(dir)?;
        if !manifest.complete {
            return Err(corruption(dir, "the manifest is truncated"));
        }
        for (number, expected) in manifest.files {
            let path = dir.join(sst_name(number));
            let file = File::open(&path).map_err(|e| unreadable(&path, &e))?;
            verify_file(&file, &path, number, expected, on_verified)?;
        }
        Ok(())
    }

    /// Reads a state record of the checkpoint in `dir`, without changing its files.
    pub fn checkpoint_state(dir: &Path, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        read_closed(dir, &state_key(key))
    }

    pub(super) fn verify_live_files(&self, from: u64, on_verified: OnVerified<'_>) -> Result<(), EngineError> {
        for (&number, &expected) in self.live_manifest()?.files.range(from..) {
            let path = self.db.dir.join(sst_name(number));
            match open_uncached(&path) {
                Ok(file) => verify_file(&file, &path, number, expected, on_verified)?,
                // A compaction has replaced it.
                Err(_) if !self.live_manifest()?.files.contains_key(&number) => {}
                Err(e) => return Err(unreadable(&path, &e)),
            }
        }
        Ok(())
    }

    /// Tries twice, because RocksDB may replace the manifest right after `CURRENT` was read.
    fn live_manifest(&self) -> Result<Manifest, EngineError> {
        read_manifest(&self.db.dir).or_else(|_| read_manifest(&self.db.dir))
    }
}

fn sst_name(number: u64) -> String {
    format!("{number:06}.sst")
}

pub(super) fn read_manifest(dir: &Path) -> Result<Manifest, EngineError> {
    let read = |path: &Path| fs::read(path).map_err(|e| unreadable(path, &e));
    let current = dir.join("CURRENT");
    let content = String::from_utf8_lossy(&read(&current)?).into_owned();
    let is_manifest = |name: &&str| name.strip_prefix("MANIFEST-").is_some_and(|n| n.parse::<u64>().is_ok());
    let name = content.strip_suffix('\n').filter(is_manifest);
    let path = dir.join(name.ok_or_else(|| corruption(&current, "names no manifest"))?);
    Manifest::decode(&read(&path)?).map_err(|e| match e {
        tidemark_base::codec::Malformed::NEWER => EngineError::Unsupported(format!("{}: {}", path.display(), e.0)),
        _ => corruption(&path, &e.to_string()),
    })
}

/// Bypasses the page cache where the file system allows it. A cached page would hide damage on the disk, and cold
/// files would evict hot ones.
#[cfg(not(target_os = "macos"))]
fn open_uncached(path: &Path) -> std::io::Result<File> {
    use std::os::unix::fs::OpenOptionsExt;
    let direct = rustix::fs::OFlags::DIRECT.bits().cast_signed();
    let opened = File::options().read(true).custom_flags(direct).open(path);
    opened.or_else(|_| File::open(path))
}

/// macOS has no `O_DIRECT`. `F_NOCACHE` keeps new pages out of the cache, but still reads those that are in it.
#[cfg(target_os = "macos")]
fn open_uncached(path: &Path) -> std::io::Result<File> {
    File::open(path).inspect(|file| _ = rustix::fs::fcntl_nocache(file, true))
}

fn verify_file(
    file: &File,
    path: &Path,
    number: u64,
    expected: SstFile,
    on_verified: OnVerified<'_>,
) -> Result<(), EngineError> {
    let length = file.metadata().map_err(|e| io(path, &e))?.len();
    if length != expected.bytes {
        return Err(corruption(path, &format!("has {length} bytes, not {}", expected.bytes)));
    }
    let size = length.next_multiple_of(ALIGNMENT as u64).min(READ_BYTES as u64) as usize;
    let mut buffer = vec![0; size + ALIGNMENT];
    let start = buffer.as_ptr().align_offset(ALIGNMENT);
    let buffer = &mut buffer[start..start + size];
    let (mut offset, mut crc) = (0, 0);
    while offset < length {
        let read = match file.read_at(buffer, offset) {
            Ok(0) => break,
            Ok(read) => read,
            Err(e) if e.kind() == ErrorKind::Interrupted => continue,
            Err(e) => return Err(unreadable(path, &e)),
        };
        crc = crc32c::crc32c_append(crc, &buffer[..read]);
        let bytes = read as u64;
        offset += bytes;
        if !on_verified(Verified { file: number, bytes }) {
            return Err(EngineError::Cancelled);
        }
    }
    if crc == expected.crc32c {
        Ok(())
    } else {
        Err(corruption(path, "file checksum mismatch"))
    }
}

/// A missing file and an unreadable sector are damage. Other errors, such as too many open files, are not.
fn unreadable(path: &Path, error: &std::io::Error) -> EngineError {
    let bad_sector = error.raw_os_error() == Some(rustix::io::Errno::IO.raw_os_error());
    if bad_sector || error.kind() == ErrorKind::NotFound {
        corruption(path, &error.to_string())
    } else {
        io(path, error)
    }
}

fn corruption(path: &Path, problem: &str) -> EngineError {
    EngineError::Corruption(format!("{}: {problem}", path.display()))
}

#[cfg(test)]
#[path = "verify_tests.rs"]
mod tests;
