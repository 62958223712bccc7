//! The receiving side of a snapshot transfer: writes, verifies and syncs the files before they are installed.
//!
//! Each transfer gets its own directory, which is removed on any error. The receiver checks every length and checksum,
//! and syncs every file and directory. A group has one incoming transfer at a time, and a new `begin` replaces the
//! previous one. Large snapshots need a reservation (see `reservation`).

use crate::adapter::types::{self, RaftVote};
use crate::codec;
use crate::log::Vote;
use crate::snapshot::reservation::{Reservation, Reservations};
use crate::snapshot::{
    Chunk, FileEntry, SnapshotDir, SnapshotError, SnapshotFiles, TransferId, decode_begin, decode_chunk, io_error,
};
use crate::types::AppliedState;
use bytes::Bytes;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tidemark_base::GroupId;
use tidemark_base::codec::Reader;

/// A snapshot up to this size needs no reservation. It is cheap, and the node's other groups may depend on it.
const SMALL_BYTES_MAX: u64 = 4 << 20;

/// A group's incoming transfer, if any. It is used under the group's lock, and all its methods block on the disk.
#[derive(Default)]
pub(crate) struct Receiver {
    current: Option<Incoming>,
    reservations: Arc<Reservations>,
}

struct Incoming {
    id: TransferId,
    vote: Vote,
    state: AppliedState,
    files: Vec<FileEntry>,
    dir: Arc<SnapshotDir>,
    /// Index of the file being written. `written` counts its bytes so far.
    file: usize,
    written: u64,
    open: Option<File>,
    /// Housekeeping rounds since the last message.
    idle: u32,
    /// `None` for a small snapshot.
    reservation: Option<Reservation>,
}

/// A complete, verified and synced snapshot, ready to be installed.
pub(crate) struct Received {
    pub(crate) vote: RaftVote,
    pub(crate) files: SnapshotFiles,
    /// Held until the snapshot is installed, which is expensive too.
    pub(crate) _reservation: Option<Reservation>,
}

impl Receiver {
    pub(crate) fn new(reservations: Arc<Reservations>) -> Receiver {
        Receiver {
            current: None,
            reservations,
        }
    }

    pub(crate) fn begin(&mut self, root: &Path, group: GroupId, body: Bytes) -> Result<(), SnapshotError> {
        let begin = decode_begin(body)?;
        // Drop any previous transfer, with its directory and its reservation. The new one must compete for a
        // reservation again, so that a transfer that always fails cannot starve the others.
        self.current = None;
        let bytes = begin
            .files
            .iter()
            .fold(0, |sum: u64, file| sum.saturating_add(file.bytes));
        let reservation = match bytes > SMALL_BYTES_MAX {
            true => Some(self.reservations.reserve(group).ok_or_else(busy)?),
            false => None,
        };
        // A snapshot that does not fit would fill the disk, fail, and be sent again.
        if let Some(free) = free_bytes(root).filter(|free| bytes > *free) {
            let reason = format!("a snapshot of {bytes} bytes does not fit: {free} are free");
            return Err(SnapshotError::Rejected(reason));
        }
        let path = root.join(format!("in-{}-{}-{}", group.0, begin.id.sender.0, begin.id.session));
        let dir = SnapshotDir::new(path);
        match fs::remove_dir_all(dir.path()) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(io_error(dir.path(), error)),
            _ => {}
        }
        make_dir(dir.path())?;
        for file in &begin.files {
            if let Some((parent, _)) = file.name.rsplit_once('/') {
                make_dir(&dir.path().join(parent))?;
            }
        }
        let mut incoming = Incoming {
            id: begin.id,
            vote: begin.vote,
            state: begin.state,
            files: begin.files,
            dir: Arc::new(dir),
            file: 0,
            written: 0,
            open: None,
            idle: 0,
            reservation,
        };
        incoming.open_next()?;
        self.current = Some(incoming);
        Ok(())
    }

    pub(crate) fn chunk(&mut self, body: Bytes) -> Result<(), SnapshotError> {
        let chunk = decode_chunk(body)?;
        let result = match &mut self.current {
            Some(incoming) if incoming.id == chunk.id => incoming.write(&chunk),
            _ => return Err(SnapshotError::Rejected("no such transfer".to_string())),
        };
        if result.is_err() {
            self.current = None;
        }
        result
    }

    pub(crate) fn end(&mut self, body: Bytes) -> Result<Received, SnapshotError> {
        let mut reader = Reader::new(&body);
        let id = TransferId::read(&mut reader)?;
        codec::finish(reader)?;
        match self.current.take() {
            Some(incoming) if incoming.id == id => incoming.complete(),
            other => {
                self.current = other;
                Err(SnapshotError::Rejected("no such transfer".to_string()))
            }
        }
    }

    /// Drops the transfer because the group is stopping.
    pub(crate) fn abandon(&mut self) {
        self.current = None;
    }

    /// Drops a transfer that has received no message for more than `rounds` housekeeping rounds.
    pub(crate) fn expire(&mut self, rounds: u32) {
        if let Some(incoming) = &mut self.current {
            incoming.idle += 1;
            if incoming.idle > rounds {
                self.current = None;
            }
        }
    }
}

impl Incoming {
    /// Opens the next non-empty file, creating any empty files before it.
    fn open_next(&mut self) -> Result<(), SnapshotError> {
        while let Some(entry) = self.files.get(self.file) {
            let path = self.dir.path().join(&entry.name);
            let file = File::options()
                .write(true)
                .create_new(true)
                .mode(0o600)
                .open(&path)
                .map_err(|error| io_error(&path, error))?;
            self.written = 0;
            if entry.bytes > 0 {
                self.open = Some(file);
                return Ok(());
            }
            file.sync_all().map_err(|error| io_error(&path, error))?;
            self.file += 1;
        }
        self.open = None;
        Ok(())
    }

    fn write(&mut self, chunk: &Chunk) -> Result<(), SnapshotError> {
        self.idle = 0;
        if crc32c::crc32c(&chunk.data) != chunk.crc {
            return Err(SnapshotError::Rejected("chunk checksum mismatch".to_string()));
        }
        let (Some(entry), Some(file)) = (self.files.get(self.file), &mut self.open) else {
            return Err(SnapshotError::Rejected("more chunks than files".to_string()));
        };
        let in_order = chunk.file as usize == self.file && chunk.offset == self.written;
        if !in_order || chunk.data.is_empty() || chunk.data.len() as u64 > entry.bytes - self.written {
            return Err(SnapshotError::Rejected("chunk out of order".to_string()));
        }
        let path = self.dir.path().join(&entry.name);
        file.write_all(&chunk.data).map_err(|error| io_error(&path, error))?;
        self.written += chunk.data.len() as u64;
        if self.written == entry.bytes {
            file.sync_all().map_err(|error| io_error(&path, error))?;
            self.file += 1;
            self.open_next()?;
        }
        Ok(())
    }

    fn complete(self) -> Result<Received, SnapshotError> {
        if self.file != self.files.len() {
            return Err(SnapshotError::Rejected(format!(
                "received only {} of {} files",
                self.file,
                self.files.len()
            )));
        }
        sync_dirs(self.dir.path())?;
        let files = SnapshotFiles {
            dir: Some(self.dir),
            state: self.state,
        };
        Ok(Received {
            vote: types::raft_vote(&self.vote),
            files,
            _reservation: self.reservation,
        })
    }
}

/// Creates the snapshot directory and removes the `in-*` and `out-*` directories left by an earlier process.
pub(crate) fn prepare_root(root: &Path) -> Result<(), String> {
    make_dir(root).map_err(|error| error.to_string())?;
    let describe = |error: io::Error| format!("{}: {error}", root.display());
    for entry in fs::read_dir(root).map_err(describe)? {
        let entry = entry.map_err(describe)?;
        let name = entry.file_name();
        let name = name.to_string_lossy();
        if name.starts_with("in-") || name.starts_with("out-") {
            fs::remove_dir_all(entry.path()).map_err(describe)?;
        }
    }
    Ok(())
}

fn busy() -> SnapshotError {
    SnapshotError::Rejected("too many incoming snapshots on this node; retry later".to_string())
}

/// Free bytes on the file system of `root`, if known.
fn free_bytes(root: &Path) -> Option<u64> {
    let stat = rustix::fs::statvfs(root).ok()?;
    Some(stat.f_bavail.saturating_mul(stat.f_frsize))
}

fn make_dir(path: &Path) -> Result<(), SnapshotError> {
    fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(path)
        .map_err(|error| io_error(path, error))
}

/// Syncs a directory, its subdirectories and its parent, so that every file name is durable.
fn sync_dirs(root: &Path) -> Result<(), SnapshotError> {
    let sync = |path: &Path| {
        File::open(path)
            .and_then(|dir| dir.sync_all())
            .map_err(|e| io_error(path, e))
    };
    let mut waiting: Vec<PathBuf> = vec![root.to_path_buf()];
    while let Some(dir) = waiting.pop() {
        for entry in fs::read_dir(&dir).map_err(|e| io_error(&dir, e))? {
            let entry = entry.map_err(|e| io_error(&dir, e))?;
            if entry.file_type().map_err(|e| io_error(&dir, e))?.is_dir() {
                waiting.push(entry.path());
            }
        }
        sync(&dir)?;
    }
    root.parent().map_or(Ok(()), sync)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::snapshot::{encode_begin, encode_chunk, is_safe_name};
    use proptest::prelude::*;
    use tidemark_base::NodeId;

    #[test]
    fn names_cannot_leave_the_directory() {
        for good in ["CURRENT", "000012.sst", "sub/MANIFEST-000004"] {
            assert!(is_safe_name(good), "{good}");
        }
        for bad in [
            "",
            "/etc/passwd",
            "../x",
            "a/../../x",
            "a//b",
            "a/.",
            "a\\b",
            "a\0b",
            &"x".repeat(600),
        ] {
            assert!(!is_safe_name(bad), "{bad:?}");
        }
    }

    fn begin_with(files: &[(&str, u64)]) -> (TransferId, Bytes) {
        let id = TransferId {
            session: 7,
            sender: NodeId(1),
        };
        let vote = Vote {
            term: 1,
            node: NodeId(1),
            committed: true,
        };
        let files: Vec<FileEntry> = files
            .iter()
            .map(|(name, bytes)| FileEntry {
                name: name.to_string(),
                bytes: *bytes,
            })
            .collect();
        (id, encode_begin(id, &vote, &AppliedState::default(), &files))
    }

    #[test]
    fn a_snapshot_larger_than_the_free_space_is_rejected() {
        let root = tempfile::tempdir().unwrap();
        let mut receiver = Receiver::default();
        let (_, begin) = begin_with(&[("a", u64::MAX / 2)]);
        for _ in 0..2 {
            let rejected = receiver.begin(root.path(), GroupId(4), begin.clone()).unwrap_err();
            assert!(
                matches!(&rejected, SnapshotError::Rejected(reason) if reason.contains("does not fit")),
                "{rejected}"
            );
        }
        assert_eq!(fs::read_dir(root.path()).unwrap().count(), 0);
    }

    #[test]
    fn a_transfer_completes_and_a_corrupt_one_leaves_nothing() {
        let root = tempfile::tempdir().unwrap();
        let mut receiver = Receiver::default();
        let (id, begin) = begin_with(&[("a", 3), ("empty", 0), ("sub/b", 2)]);
        let mut end = Vec::new();
        id.put(&mut end);
        receiver.begin(root.path(), GroupId(4), begin.clone()).unwrap();
        receiver.chunk(encode_chunk(id, 0, 0, b"he")).unwrap();
        receiver.chunk(encode_chunk(id, 0, 2, b"y")).unwrap();
        receiver.chunk(encode_chunk(id, 2, 0, b"ok")).unwrap();
        let received = receiver.end(end.clone().into()).unwrap();
        let dir = received.files.dir.clone().unwrap();
        assert_eq!(fs::read(dir.path().join("a")).unwrap(), b"hey");
        assert_eq!(fs::read(dir.path().join("empty")).unwrap(), b"");
        assert_eq!(fs::read(dir.path().join("sub/b")).unwrap(), b"ok");
        drop((received, dir));

        receiver.begin(root.path(), GroupId(4), begin).unwrap();
        let mut corrupt = encode_chunk(id, 0, 0, b"he").to_vec();
        *corrupt.last_mut().unwrap() ^= 1;
        assert!(receiver.chunk(corrupt.into()).is_err());
        assert!(receiver.end(end.into()).is_err());
        assert_eq!(fs::read_dir(root.path()).unwrap().count(), 0);
    }

    #[test]
    fn an_incomplete_transfer_is_rejected() {
        let root = tempfile::tempdir().unwrap();
        let mut receiver = Receiver::default();
        let (id, begin) = begin_with(&[("a", 3)]);
        receiver.begin(root.path(), GroupId(4), begin).unwrap();
        receiver.chunk(encode_chunk(id, 0, 0, b"he")).unwrap();
        let mut end = Vec::new();
        id.put(&mut end);
        assert!(receiver.end(end.into()).is_err());
    }

    #[test]
    fn a_third_large_snapshot_waits_until_a_transfer_ends() {
        let root = tempfile::tempdir().unwrap();
        let reservations = Arc::new(Reservations::default());
        let [mut one, mut two, mut three] = [(); 3].map(|()| Receiver::new(reservations.clone()));
        let (id, large) = begin_with(&[("a", SMALL_BYTES_MAX + 1)]);
        let begin = |receiver: &mut Receiver, group: u64| receiver.begin(root.path(), GroupId(group), large.clone());
        begin(&mut one, 1).unwrap();
        begin(&mut two, 2).unwrap();
        assert!(matches!(begin(&mut three, 3), Err(SnapshotError::Rejected(_))));
        let (_, small) = begin_with(&[("a", SMALL_BYTES_MAX)]);
        three.begin(root.path(), GroupId(3), small).unwrap();
        three.abandon();

        begin(&mut one, 1).expect("a restart is allowed while no other group waits");
        assert!(begin(&mut one, 1).is_err(), "a waiting group goes first");
        begin(&mut three, 3).unwrap();
        assert!(begin(&mut one, 1).is_err());
        // Its sender has stopped sending.
        three.expire(0);
        begin(&mut one, 1).unwrap();
        assert!(begin(&mut three, 3).is_err());
        two.chunk(encode_chunk(id, 1, 0, b"of no such file")).unwrap_err();
        begin(&mut one, 1).unwrap();
    }

    proptest! {
        #[test]
        fn decoders_never_panic(bytes in proptest::collection::vec(any::<u8>(), 0..300)) {
            let bytes = Bytes::from(bytes);
            let _ = decode_begin(bytes.clone());
            let _ = decode_chunk(bytes);
        }
    }
}
