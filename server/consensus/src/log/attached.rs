//! Stores the files that are attached to entries beside the segments, as `file-<number>-<position>` (ADR 90).
//!
//! ```text
//! append ──> the file thread: write or link, sync, sync the directory ──> the writer: the record with their number
//!                             on any error, remove them               ──> the writer: the whole entry
//! ```
//! The writer holds back that group's operations meanwhile, and serves the others. INV-132: the files are durable
//! before their record is written, and are removed only once the record's removal is durable.

use super::LogError;
use super::disk::LogDisk;
use super::file::{Shared, payload_bytes};
use crate::attachments::{Attachment, Header};
use crate::types::{Entry, Payload};
use std::borrow::Cow;
use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use xxhash_rust::xxh3::xxh3_128;

/// The files of one entry.
#[derive(Debug)]
pub(crate) struct FileSet {
    number: u64,
    count: usize,
    /// Unset while they are being written. False if that has failed, so that the record must have the contents.
    is_stored: OnceLock<bool>,
}

/// Work for the file thread.
pub(super) type Job = (Arc<FileSet>, Vec<Attachment>);

impl FileSet {
    pub(super) fn unwritten(number: u64, count: usize) -> Arc<FileSet> {
        Arc::new(FileSet {
            number,
            count,
            is_stored: OnceLock::new(),
        })
    }

    /// The files that the payload of a record names, and the size of the entry with them.
    pub(super) fn named_by(payload: &Payload) -> Option<(Arc<FileSet>, usize)> {
        let Payload::Command(bytes) = payload else { return None };
        let header = Header::parse(bytes).ok()?.filter(|header| header.number != 0)?;
        let files = FileSet {
            number: header.number,
            count: header.files.len(),
            is_stored: OnceLock::from(true),
        };
        Some((Arc::new(files), header.entry_bytes()))
    }

    pub(super) fn is_being_written(&self) -> bool {
        self.is_stored.get().is_none()
    }

    pub(super) fn is_stored(&self) -> bool {
        self.is_stored.get() == Some(&true)
    }

    pub(super) fn paths(&self, dir: &Path) -> Vec<PathBuf> {
        let path = |at| dir.join(format!("file-{:016x}-{at}", self.number));
        (0..self.count).map(path).collect()
    }

    pub(super) fn store(&self, shared: &Shared, files: &[Attachment]) {
        let written = self.write(shared, files);
        if let Err(error) = &written {
            tracing::warn!(%error, "cannot store the files of a log entry; its record will hold them");
            self.remove(shared);
        }
        let _ = self.is_stored.set(written.is_ok());
    }

    fn write(&self, shared: &Shared, files: &[Attachment]) -> io::Result<()> {
        let disk = &shared.options.disk;
        for (path, file) in self.paths(&shared.dir).iter().zip(files) {
            let offered = shared.offered.lock().remove(&file.hash);
            let stored = match offered {
                Some(source) if disk.link(&source, path).is_ok() => disk.open(path)?,
                _ => {
                    let created = disk.create(path)?;
                    created.write_all_at(&file.bytes, 0)?;
                    created
                }
            };
            stored.sync_data()?;
        }
        disk.sync_dir(&shared.dir)
    }

    /// The next open removes what this leaves.
    pub(super) fn remove(&self, shared: &Shared) {
        for path in self.paths(&shared.dir) {
            let _ = shared.options.disk.remove(&path);
        }
    }

    /// Completes an entry that was read from its record.
    pub(super) fn read(&self, shared: &Shared, entry: Entry) -> Result<Entry, LogError> {
        let Ok(Some(header)) = Header::parse(payload_bytes(&entry)) else {
            return Ok(entry);
        };
        let mut whole = header.with_number(0);
        for (path, &(length, hash)) in self.paths(&shared.dir).iter().zip(&header.files) {
            let start = whole.len();
            whole.resize(start + length, 0);
            let file = shared.options.disk.open(path);
            let detail = match file.and_then(|file| file.read_exact_at(&mut whole[start..], 0)) {
                Ok(()) if xxh3_128(&whole[start..]) == hash => continue,
                Ok(()) => "the file does not match its hash".to_owned(),
                Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::UnexpectedEof) => {
                    error.to_string()
                }
                Err(error) => return Err(LogError::Io(format!("{}: {error}", path.display()))),
            };
            return Err(LogError::Corrupt {
                path: path.display().to_string(),
                offset: 0,
                detail,
            });
        }
        Ok(Entry {
            position: entry.position,
            payload: Payload::Command(whole.into()),
        })
    }
}

/// What the record of an entry holds.
pub(super) fn record_payload<'a>(entry: &'a Entry, files: Option<&FileSet>) -> Cow<'a, [u8]> {
    let payload = payload_bytes(entry);
    match (files, Header::parse(payload)) {
        (Some(files), Ok(Some(header))) if files.is_stored() => header.with_number(files.number).into(),
        _ => payload.into(),
    }
}

/// Removes the files that no entry names, and returns an unused number.
pub(super) fn remove_orphans<'a>(
    disk: &dyn LogDisk,
    dir: &Path,
    live: impl Iterator<Item = &'a Arc<FileSet>>,
) -> io::Result<u64> {
    let live: BTreeSet<u64> = live.map(|files| files.number).collect();
    for path in disk.list(dir)? {
        if file_number(&path).is_some_and(|number| !live.contains(&number)) {
            disk.remove(&path)?;
        }
    }
    Ok(live.last().map_or(1, |last| last + 1))
}

pub(super) fn file_number(path: &Path) -> Option<u64> {
    let (hex, _) = path.file_name()?.to_str()?.strip_prefix("file-")?.split_once('-')?;
    u64::from_str_radix(hex, 16).ok()
}

/// The file thread's main loop. It ends when the log is closed and all files are written.
pub(super) fn run(shared: &Shared, jobs: std::sync::mpsc::Receiver<Job>) {
    for (set, files) in jobs {
        set.store(shared, &files);
        shared.wake_writer(&mut shared.queue.lock());
    }
}

#[cfg(test)]
#[path = "attached_tests.rs"]
mod tests;
