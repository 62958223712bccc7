//! The sending side of a snapshot transfer: offers it, creates a checkpoint, and streams its files to the follower.

use crate::adapter::network::Connection;
use crate::adapter::types::{self, RaftVote, Types};
use crate::snapshot::{
    FILES_MAX, FileEntry, Outcome, SnapshotDir, SnapshotError, SnapshotFiles, TransferId, blocking, encode_begin,
    encode_chunk, encode_offer, io_error, is_safe_name,
};
use crate::state_machine::VerifyError;
use crate::transport::MessageKind;
use bytes::Bytes;
use futures::stream::{FuturesOrdered, StreamExt};
use openraft::raft::SnapshotResponse;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::codec::Reader;

/// Chunks in flight per transfer. They cover the round trip and the receiver's syncs.
const WINDOW_CHUNKS: usize = 16;
/// The slowest rate at which a receiver is expected to verify a snapshot, in bytes per second.
const VERIFY_RATE_MIN: u64 = 16 << 20;
/// Delay after this replica's own checkpoint proved corrupt. Another replica should lead by then.
const CORRUPT_BACKOFF: Duration = Duration::from_secs(5);

/// Sends a snapshot to the connection's target and waits until it is installed there.
///
/// `snapshot` has files only if an earlier transfer was interrupted. Otherwise a checkpoint is created once the target
/// has accepted. It may be newer than `snapshot`; the target then ignores the entries that it is sent again.
pub(crate) async fn send(
    connection: &Connection,
    vote: RaftVote,
    snapshot: SnapshotFiles,
) -> Result<SnapshotResponse<Types>, SnapshotError> {
    let (network, target) = (&connection.network, connection.target);
    let id = TransferId {
        session: network.snapshots.next_id(),
        sender: network.node,
    };
    let transfer = Transfer { connection, id };
    if snapshot.dir.is_none() {
        network.needs.lock().await_snapshot(target);
    }
    let offer = encode_offer(id, network.machine.size_bytes());
    let accepted = transfer.request(MessageKind::SnapshotOffer, offer).await;
    accepted.map_err(|error| SnapshotError::NotAccepted(error.to_string()))?;
    network.needs.lock().start_snapshot(target, snapshot.index());
    network.machine.interrupted.clear();
    let files = match snapshot.dir {
        Some(_) => snapshot,
        None => transfer.create_checkpoint().await?,
    };
    let sent = transfer.run(vote, &files).await;
    match &sent {
        Ok(_) => {}
        Err(SnapshotError::Corrupt(_) | SnapshotError::Io(_)) => transfer.verify_own(&files).await?,
        Err(_) => network.machine.interrupted.keep(files),
    }
    sent
}

struct Transfer<'a> {
    connection: &'a Connection,
    id: TransferId,
}

impl Transfer<'_> {
    async fn request(&self, kind: MessageKind, body: Bytes) -> Result<Bytes, SnapshotError> {
        let timeout = Duration::from_millis(self.connection.network.settings.snapshot_chunk_timeout_ms);
        Ok(self.connection.send(kind, body, timeout).await?)
    }

    async fn create_checkpoint(&self) -> Result<SnapshotFiles, SnapshotError> {
        let network = &self.connection.network;
        let (machine, dir) = (network.machine.clone(), network.snapshots.new_dir("out", network.group));
        let files = blocking(move || machine.checkpoint(dir).map_err(SnapshotError::Io)).await?;
        // Reading the files here is cheaper than sending them in vain again.
        if network.machine.sent_corrupt_files() {
            self.verify_own(&files).await?;
        }
        Ok(files)
    }

    /// Finds out whether the damage is on this node, and if so reports it to the state machine.
    async fn verify_own(&self, files: &SnapshotFiles) -> Result<(), SnapshotError> {
        let (machine, files) = (self.connection.network.machine.clone(), files.clone());
        match blocking(move || Ok(machine.verify_own(&files))).await? {
            Ok(()) => Ok(()),
            Err(VerifyError::Failed(reason)) => Err(SnapshotError::Io(reason)),
            Err(VerifyError::Corrupt(reason)) => {
                tracing::warn!(group = %self.connection.network.group, %reason, "this replica's files are corrupt");
                tokio::time::sleep(CORRUPT_BACKOFF).await;
                Err(SnapshotError::Corrupt(reason))
            }
        }
    }

    async fn run(&self, vote: RaftVote, files: &SnapshotFiles) -> Result<SnapshotResponse<Types>, SnapshotError> {
        let network = &self.connection.network;
        let (group, target, index) = (network.group, self.connection.target, files.index());
        let dir = files.dir.clone().expect("the checkpoint was created or kept");
        let listing = dir.clone();
        let list = blocking(move || list_files(listing.path())).await?;
        let begin = encode_begin(self.id, &types::vote(&vote), &files.state, &list);
        let resumed_at = Reader::new(&self.request(MessageKind::SnapshotBegin, begin).await?).u64()?;
        let bytes: u64 = list.iter().map(|file| file.bytes).sum();
        tracing::info!(%group, %target, index, files = list.len(), bytes, resumed_at, "sending a snapshot");
        let began = network.snapshots.clock.monotonic();
        self.send_files(&dir, &list, resumed_at).await?;
        let timeout = Duration::from_millis(network.settings.snapshot_install_timeout_ms)
            + Duration::from_secs(bytes / VERIFY_RATE_MIN);
        let mut end = Vec::with_capacity(16);
        self.id.put(&mut end);
        let response = self
            .connection
            .send(MessageKind::SnapshotEnd, end.into(), timeout)
            .await?;
        let vote = match Outcome::decode(&response)? {
            Outcome::Installed(vote) => vote,
            Outcome::Corrupt(reason) => return Err(SnapshotError::Corrupt(reason)),
        };
        network.snapshots.metrics.sent.completed.inc();
        let elapsed = network.snapshots.clock.monotonic().saturating_sub(began);
        let elapsed_ms = u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX);
        let bytes_per_second = bytes.saturating_sub(resumed_at) * 1_000 / elapsed_ms.max(1);
        tracing::info!(%group, %target, index, bytes, elapsed_ms, bytes_per_second, "snapshot sent");
        Ok(SnapshotResponse::new(types::raft_vote(&vote)))
    }

    /// Sends the concatenation of the files, without its first `skip` bytes.
    async fn send_files(&self, dir: &Arc<SnapshotDir>, list: &[FileEntry], mut skip: u64) -> Result<(), SnapshotError> {
        let chunk_bytes = self.connection.network.settings.snapshot_chunk_bytes as u64;
        let mut window = FuturesOrdered::new();
        for (number, file) in list.iter().enumerate() {
            let mut offset = skip.min(file.bytes);
            skip -= offset;
            while offset < file.bytes {
                if window.len() >= WINDOW_CHUNKS {
                    window.next().await.transpose()?;
                }
                let len = chunk_bytes.min(file.bytes - offset);
                window.push_back(self.send_chunk(dir, &file.name, number as u32, offset, len));
                offset += len;
            }
        }
        while window.next().await.transpose()?.is_some() {}
        Ok(())
    }

    async fn send_chunk(
        &self,
        dir: &SnapshotDir,
        name: &str,
        file: u32,
        offset: u64,
        len: u64,
    ) -> Result<(), SnapshotError> {
        let snapshots = &self.connection.network.snapshots;
        snapshots.throttle(len).await;
        let (id, path) = (self.id, dir.path().join(name));
        let chunk = blocking(move || {
            let mut data = vec![0; len as usize];
            let read = File::open(&path).and_then(|file| file.read_exact_at(&mut data, offset));
            read.map_err(|e| io_error(&path, e))?;
            Ok(encode_chunk(id, file, offset, &data))
        });
        self.request(MessageKind::SnapshotChunk, chunk.await?).await?;
        snapshots.metrics.sent.bytes.add(len);
        Ok(())
    }
}

/// Lists every file under `root` by relative name, sorted.
fn list_files(root: &Path) -> Result<Vec<FileEntry>, SnapshotError> {
    let mut files = Vec::new();
    let mut waiting = vec![(root.to_path_buf(), String::new())];
    while let Some((dir, prefix)) = waiting.pop() {
        for entry in fs::read_dir(&dir).map_err(|e| io_error(&dir, e))? {
            let entry = entry.map_err(|e| io_error(&dir, e))?;
            let path = entry.path();
            let name = format!("{prefix}{}", entry.file_name().to_string_lossy());
            let metadata = entry.metadata().map_err(|e| io_error(&path, e))?;
            if !is_safe_name(&name) || files.len() >= FILES_MAX {
                return Err(SnapshotError::Rejected(format!(
                    "{}: invalid snapshot file name, or too many files",
                    path.display()
                )));
            }
            if metadata.is_dir() {
                waiting.push((path, format!("{name}/")));
            } else {
                files.push(FileEntry {
                    name,
                    bytes: metadata.len(),
                });
            }
        }
    }
    files.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(files)
}
