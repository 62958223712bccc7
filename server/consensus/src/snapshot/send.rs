//! The sending side of a snapshot transfer: streams a checkpoint's files to a follower, one chunk at a time.

use crate::adapter::network::Connection;
use crate::adapter::types::{self, RaftVote, Types};
use crate::codec;
use crate::settings::ConsensusSettings;
use crate::snapshot::{
    FILES_MAX, FileEntry, SnapshotError, SnapshotFiles, TransferId, encode_begin, encode_chunk, io_error, is_safe_name,
};
use crate::transport::{MessageKind, TransportError};
use openraft::raft::SnapshotResponse;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::codec::Reader;

/// Delay after a follower rejects a transfer. openraft alone would retry within half a second, for each of hundreds of
/// groups.
const REJECTED_BACKOFF: Duration = Duration::from_secs(1);

/// Sends `files` to the connection's target and waits until the snapshot is installed there.
pub(crate) async fn send(
    connection: &Connection,
    settings: &ConsensusSettings,
    session: u64,
    vote: RaftVote,
    files: SnapshotFiles,
) -> Result<SnapshotResponse<Types>, SnapshotError> {
    let dir = files
        .dir
        .clone()
        .ok_or_else(|| SnapshotError::Rejected("a snapshot without files".to_string()))?;
    let listing = dir.clone();
    let list = blocking(move || list_files(listing.path())).await?;
    let id = TransferId {
        session,
        sender: connection.sender(),
    };
    let timeout = Duration::from_millis(settings.snapshot_chunk_timeout_ms);
    let begin = encode_begin(id, &types::vote(&vote), &files.state, &list);
    let started = connection.send(MessageKind::SnapshotBegin, begin, timeout).await;
    if matches!(started, Err(TransportError::Rejected(_))) {
        tokio::time::sleep(REJECTED_BACKOFF).await;
    }
    started?;
    let transfer = dir.retention().start_transfer();
    for (number, entry) in list.iter().enumerate() {
        let path = dir.path().join(&entry.name);
        let file = Arc::new(blocking(move || File::open(&path).map_err(|e| io_error(&path, e))).await?);
        let mut offset = 0;
        while offset < entry.bytes {
            let len = (entry.bytes - offset).min(settings.snapshot_chunk_bytes as u64) as usize;
            let (file, name) = (file.clone(), entry.name.clone());
            let chunk = blocking(move || {
                let mut data = vec![0; len];
                file.read_exact_at(&mut data, offset)
                    .map_err(|e| io_error(Path::new(&name), e))?;
                Ok(encode_chunk(id, number as u32, offset, &data))
            })
            .await?;
            connection.send(MessageKind::SnapshotChunk, chunk, timeout).await?;
            offset += len as u64;
        }
    }
    let install = Duration::from_millis(settings.snapshot_install_timeout_ms);
    let mut body = Vec::with_capacity(16);
    id.put(&mut body);
    let response = connection.send(MessageKind::SnapshotEnd, body.into(), install).await?;
    let mut reader = Reader::new(&response);
    let vote = codec::read_vote(&mut reader)?;
    transfer.complete();
    Ok(SnapshotResponse::new(types::raft_vote(&vote)))
}

async fn blocking<T: Send + 'static>(
    f: impl FnOnce() -> Result<T, SnapshotError> + Send + 'static,
) -> Result<T, SnapshotError> {
    tidemark_runtime::spawn_blocking(f)
        .await
        .map_err(|error| SnapshotError::Io(error.to_string()))?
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
