//! The catalog's state file: one checksummed JSON document, replaced atomically.
//!
//! ```text
//! catalog.json := "tidemark-catalog 1 crc32c=" <8 hex digits> " bytes=" <decimal> "\n" | the JSON of `codec::state`
//! ```
//!
//! The checksum and length cover only the JSON. After a crash at any point, either the old or the new document is
//! intact. A document that does not match its header is reported as corrupt, never repaired. Files are 0600,
//! directories 0700.

use crate::codec::Stored;
use crate::state::CatalogState;
use std::fs::{DirBuilder, File};
use std::io::{self, Read};
use std::num::NonZeroU32;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use tidemark_base::version::newer_data;
use tidemark_base::{Error, ErrorKind, Reason, Result};
use tidemark_consensus::AppliedState;
use tidemark_runtime::fs::{ReplaceError, replace_file};
use tidemark_runtime::release;

/// The document's name in its directory.
const FILE: &str = "catalog.json";
/// Maximum file size that is read, in bytes; far above what the catalog's limits allow.
const DOCUMENT_BYTES_MAX: u64 = 1 << 30;
/// Maximum length of the header line.
const HEADER_BYTES_MAX: usize = 80;

/// Creates the directory if it is missing, accessible only to its owner.
pub(crate) fn prepare(dir: &Path) -> Result<()> {
    let made = DirBuilder::new().recursive(true).mode(0o700).create(dir);
    made.map_err(|error| io_error(dir, "create the directory", &error))
}

/// Loads the stored state; `None` if there is no file yet.
pub(crate) fn load(dir: &Path) -> Result<Option<Stored>> {
    let path = dir.join(FILE);
    let mut file = match File::open(&path) {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(io_error(&path, "open", &error)),
    };
    let length = file.metadata().map_err(|error| io_error(&path, "stat", &error))?.len();
    if length > DOCUMENT_BYTES_MAX {
        return Err(corrupt(&path, format!("it is too large ({length} bytes)")));
    }
    let mut bytes = Vec::new();
    file.read_to_end(&mut bytes)
        .map_err(|error| io_error(&path, "read", &error))?;
    let (format, json) = checked(&bytes).map_err(|message| corrupt(&path, message.to_owned()))?;
    let newer = |why: String| newer_data(format!("{} is from a newer release: {why}", path.display()));
    if format.get() > 1 {
        return Err(newer(format!("it has format {format}")));
    }
    let stored = match Stored::decode(json) {
        Err(malformed) if malformed.is_newer() => return Err(newer(malformed.0)),
        stored => stored.map_err(|malformed| corrupt(&path, malformed.0))?,
    };
    release::supported().check(path.display(), stored.state.view.version)?;
    Ok(Some(stored))
}

/// Fails with `VERSION_UNSUPPORTED` if the catalog in `dir` needs another release. Changes no file, and leaves other
/// problems to [`crate::Catalog::start`].
pub fn check_format(dir: &Path) -> Result<()> {
    match load(dir) {
        Err(error) if error.reason() == Reason::VersionUnsupported => Err(error),
        _ => Ok(()),
    }
}

/// Fails if the file is missing. Once the log has been purged, it cannot rebuild the state (INV-05).
pub(crate) fn check_present(dir: &Path) -> Result<()> {
    let path = path(dir);
    if path.try_exists().map_err(|error| io_error(&path, "stat", &error))? {
        Ok(())
    } else {
        Err(corrupt(&path, "it is missing".to_owned()))
    }
}

/// Replaces the document; durable when it returns.
pub(crate) fn save(dir: &Path, applied: &AppliedState, state: &CatalogState) -> std::result::Result<(), ReplaceError> {
    replace_file(&path(dir), &document(&Stored::encode(applied, state)))
}

/// Writes a copy of the state into a directory that does not exist yet.
pub(crate) fn save_copy(dir: &Path, applied: &AppliedState, state: &CatalogState) -> io::Result<()> {
    DirBuilder::new().mode(0o700).create(dir)?;
    save(dir, applied, state).map_err(io::Error::other)
}

/// The document's path, for messages.
pub(crate) fn path(dir: &Path) -> PathBuf {
    dir.join(FILE)
}

fn document(json: &[u8]) -> Vec<u8> {
    let mut bytes = format!(
        "tidemark-catalog 1 crc32c={:08x} bytes={}\n",
        crc32c::crc32c(json),
        json.len()
    )
    .into_bytes();
    bytes.extend_from_slice(json);
    bytes
}

/// Verifies the header and returns its format and the JSON after it.
fn checked(bytes: &[u8]) -> std::result::Result<(NonZeroU32, &[u8]), &'static str> {
    let head = &bytes[..bytes.len().min(HEADER_BYTES_MAX)];
    let end = head.iter().position(|byte| *byte == b'\n').ok_or("it has no header")?;
    let header = std::str::from_utf8(&bytes[..end]).map_err(|_| "its header is not text")?;
    let rest = header.strip_prefix("tidemark-catalog ").ok_or("it is not a catalog")?;
    let (format, rest) = rest.split_once(" crc32c=").ok_or("its header has no checksum")?;
    let format = format.parse().map_err(|_| "its format is not a number")?;
    let (sum, length) = rest.split_once(" bytes=").ok_or("its header is truncated")?;
    let sum = u32::from_str_radix(sum, 16).map_err(|_| "its checksum is not a number")?;
    let length: usize = length.parse().map_err(|_| "its length is not a number")?;
    let json = &bytes[end + 1..];
    if json.len() != length {
        return Err("its length does not match its header");
    }
    if crc32c::crc32c(json) != sum {
        return Err("its checksum does not match");
    }
    Ok((format, json))
}

fn corrupt(path: &Path, message: String) -> Error {
    Error::corruption(Reason::DataCorrupt, format!("{} is corrupt: {message}", path.display()))
        .object(path.display().to_string())
        .action(crate::REJOIN_ACTION)
}

fn io_error(path: &Path, what: &str, error: &io::Error) -> Error {
    let kind = match error.kind() {
        io::ErrorKind::StorageFull => ErrorKind::StorageFull,
        _ => ErrorKind::Unavailable,
    };
    Error::new(
        kind,
        Reason::ReplicaFailed,
        format!("cannot {what} {}: {error}", path.display()),
    )
    .object(path.display().to_string())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::Identity;
    use std::os::unix::fs::PermissionsExt;
    use tidemark_base::RegionId;

    fn state() -> CatalogState {
        CatalogState::new(&Identity {
            cluster: "c".into(),
            region_name: "east".into(),
            region: RegionId(1),
        })
    }

    #[test]
    fn a_saved_state_loads_and_is_private() {
        let dir = tempfile::tempdir().unwrap();
        let home = dir.path().join("catalog");
        prepare(&home).unwrap();
        assert_eq!(load(&home).unwrap(), None);
        save(&home, &AppliedState::default(), &state()).unwrap();
        save(&home, &AppliedState::default(), &state()).unwrap();
        assert_eq!(load(&home).unwrap().unwrap().state, state());
        let mode = |path: &Path| std::fs::metadata(path).unwrap().permissions().mode() & 0o777;
        assert_eq!((mode(&home), mode(&path(&home))), (0o700, 0o600));
        save_copy(&dir.path().join("copy"), &AppliedState::default(), &state()).unwrap();
        assert_eq!(load(&dir.path().join("copy")).unwrap().unwrap().state, state());
    }

    #[test]
    fn every_corrupt_byte_is_detected_and_the_file_named() {
        let dir = tempfile::tempdir().unwrap();
        save(dir.path(), &AppliedState::default(), &state()).unwrap();
        let good = std::fs::read(path(dir.path())).unwrap();
        for at in 0..good.len() {
            let mut bad = good.clone();
            bad[at] ^= 1;
            std::fs::write(path(dir.path()), &bad).unwrap();
            // The case of a hex digit in the first line carries no information.
            let Err(error) = load(dir.path()) else {
                panic!("byte {at} was changed but the file loaded")
            };
            assert_eq!(error.kind(), ErrorKind::Corruption);
            assert!(error.to_string().contains("catalog.json"), "{error}");
        }
        for length in 0..good.len() {
            std::fs::write(path(dir.path()), &good[..length]).unwrap();
            assert!(load(dir.path()).is_err(), "cut to {length} bytes");
        }
    }

    #[test]
    fn a_leftover_temporary_file_is_ignored() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(tidemark_runtime::fs::temporary_path(&path(dir.path())), b"half").unwrap();
        assert_eq!(load(dir.path()).unwrap(), None);
        save(dir.path(), &AppliedState::default(), &state()).unwrap();
        assert!(
            load(dir.path()).unwrap().is_some() && !tidemark_runtime::fs::temporary_path(&path(dir.path())).exists()
        );
    }
}
