//! The sending side of a snapshot transfer: offers it, creates a checkpoint, and streams its files to the follower.

use crate::adapter::network::Connection;
use crate::settings::ConsensusSettings;
use crate::snapshot::{
    FILES_MAX, FileEntry, OfferResponse, Outcome, SnapshotDir, SnapshotError, SnapshotFiles, TransferId, blocking,
    encode_begin, encode_chunk, encode_offer, io_error, is_safe_name,
};
use crate::state_machine::VerifyError;
use crate::transport::MessageKind;
use crate::types::Vote;
use bytes::Bytes;
use futures::stream::{FuturesOrdered, StreamExt};
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tidemark_base::codec::Reader;

/// The chunks in flight cover the round trip and the receiver's syncs. An interruption may repeat all of them, so a
/// slow transfer has only as many in flight as it sends in this time.
const WINDOW_MS: u64 = 250;
const WINDOW_CHUNKS_MIN: u64 = 2;
const WINDOW_CHUNKS_MAX: u64 = 16;
/// The slowest rate at which a receiver is expected to verify a snapshot, in bytes per second.
const VERIFY_RATE_MIN: u64 = 16 << 20;
/// Delay after this replica's own checkpoint proved corrupt. Another replica should lead by then.
const CORRUPT_BACKOFF: Duration = Duration::from_secs(5);
/// Delay between the offers to a target that has become unavailable during a transfer.
const RESUME_INTERVAL: Duration = Duration::from_millis(500);
/// A transfer ends after this many accepted attempts in a row in which no chunk has arrived.
const FRUITLESS_ATTEMPTS_MAX: u32 = 8;

/// The transfer of one checkpoint to one replica, in one or more attempts.
pub(crate) struct Transfer {
    connection: Connection,
    /// This replica's vote when it began the transfer as the leader.
    vote: Vote,
    /// Each attempt has a session of its own, so that the receiver can ignore the delayed chunks of an earlier attempt.
    id: TransferId,
    /// The target has acknowledged a chunk in the current attempt.
    has_progressed: AtomicBool,
    /// The transfer is waiting for its target to return.
    pub(super) is_interrupted: Arc<AtomicBool>,
}

impl Transfer {
    pub(crate) fn new(connection: Connection, vote: Vote) -> Transfer {
        let id = TransferId {
            session: connection.network.snapshots.next_id(),
            sender: connection.network.node,
        };
        Transfer {
            connection,
            vote,
            id,
            has_progressed: AtomicBool::new(false),
            is_interrupted: Arc::default(),
        }
    }

    /// Sends a snapshot unless the target can do without it. Success means only that nothing is left to send: the
    /// leader asks the target what it has afterwards.
    ///
    /// The checkpoint is created once the target has accepted. It may be newer than `index`; the target then ignores
    /// the entries that it is sent again.
    pub(super) async fn run(mut self, index: u64) -> Result<(), SnapshotError> {
        let needs = self.connection.network.needs.clone();
        let target = self.connection.target;
        let offered = self.offer().await;
        if let Some(response) = offered.inspect_err(|_| needs.lock().record_failed_offer(target))? {
            let purged = self.purged_index().max(1);
            if response.durable_index >= purged {
                needs.lock().start_snapshot(target, response.durable_index);
                return Ok(());
            }
            if let Some(competing) = response.competing_index.filter(|competing| *competing >= purged) {
                needs.lock().start_snapshot(target, competing);
                let reason = "it is still waiting for the rest of an earlier leader's snapshot";
                return Err(SnapshotError::NotAccepted(reason.to_owned()));
            }
        }
        needs.lock().start_snapshot(target, index);
        let sent = self.send_new_checkpoint().await;
        sent.inspect_err(|_| needs.lock().await_snapshot(target))
    }

    async fn send_new_checkpoint(&mut self) -> Result<(), SnapshotError> {
        let files = self.create_checkpoint().await?;
        let mut fruitless_attempts = 0;
        loop {
            let error = match self.send(&files).await {
                Err(SnapshotError::Transport(error)) if fruitless_attempts < FRUITLESS_ATTEMPTS_MAX => error,
                Err(error @ (SnapshotError::Corrupt(_) | SnapshotError::Io(_))) => {
                    self.verify_own(&files).await?;
                    return Err(error);
                }
                ended => return ended,
            };
            let network = &self.connection.network;
            network.snapshots.metrics.failed_transfers.inc();
            if fruitless_attempts == 0 {
                let target = self.connection.target;
                tracing::warn!(group = %network.group, %target, %error, "snapshot transfer interrupted; will resume");
            }
            if self.has_progressed.swap(false, Ordering::Relaxed) {
                fruitless_attempts = 0;
            } else {
                fruitless_attempts += 1;
            }
            self.is_interrupted.store(true, Ordering::Relaxed);
            let is_needed = self.await_target(&files).await?;
            self.is_interrupted.store(false, Ordering::Relaxed);
            if !is_needed {
                return Ok(());
            }
        }
    }

    /// Repeats the offer until the target accepts. Returns false if the target no longer needs these files.
    async fn await_target(&mut self, files: &SnapshotFiles) -> Result<bool, SnapshotError> {
        let snapshots = self.connection.network.snapshots.clone();
        let deadline = snapshots.clock.monotonic() + Duration::from_millis(snapshots.settings.snapshot_resume_ms);
        self.id.session = snapshots.next_id();
        loop {
            tokio::time::sleep(RESUME_INTERVAL).await;
            if files.index() < self.purged_index() {
                let reason = "the log after the interrupted snapshot has been purged";
                return Err(SnapshotError::Rejected(reason.to_owned()));
            }
            match self.offer().await {
                Ok(Some(response)) => {
                    return Ok(response.durable_index < files.index() && response.competing_index.is_none());
                }
                // A target of 0.2.0 would receive the files of a former leader, and then ignore them.
                Ok(None) => {
                    let network = &self.connection.network;
                    return Ok(network.log.state(network.group).vote == Some(self.vote));
                }
                Err(error) if snapshots.clock.monotonic() >= deadline => return Err(error),
                Err(_) => {}
            }
        }
    }

    /// The index up to which this replica's log is gone, or about to go.
    fn purged_index(&self) -> u64 {
        let network = &self.connection.network;
        let purged = network.log.state(network.group).purged;
        network.needs.lock().purged().max(purged.map_or(0, |at| at.index))
    }

    pub(crate) async fn offer(&self) -> Result<Option<OfferResponse>, SnapshotError> {
        let offer = encode_offer(self.id, self.connection.network.machine.size_bytes());
        let accepted = self.request(MessageKind::SnapshotOffer, offer).await;
        let response = accepted.map_err(|error| SnapshotError::NotAccepted(error.to_string()))?;
        Ok(OfferResponse::decode(&response)?)
    }

    async fn request(&self, kind: MessageKind, body: Bytes) -> Result<Bytes, SnapshotError> {
        let network = &self.connection.network;
        let timeout = Duration::from_millis(network.settings.snapshot_chunk_timeout_ms) + network.transport.slack();
        Ok(self.connection.send(kind, body, timeout).await?)
    }

    async fn create_checkpoint(&self) -> Result<SnapshotFiles, SnapshotError> {
        let network = &self.connection.network;
        let machine = network.machine.clone();
        let dir = SnapshotDir::new(network.snapshots.new_path("out", network.group));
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

    /// One attempt: sends what the target lacks of the files, and waits until the target has installed them.
    pub(crate) async fn send(&self, files: &SnapshotFiles) -> Result<(), SnapshotError> {
        let network = &self.connection.network;
        let (group, target, index) = (network.group, self.connection.target, files.index());
        let dir = files.dir.clone().expect("the checkpoint has files");
        let listing = dir.clone();
        let list = blocking(move || list_files(listing.path())).await?;
        let begin = encode_begin(self.id, &self.vote, &files.state, &list);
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
        if let Outcome::Corrupt(reason) = Outcome::decode(&response)? {
            return Err(SnapshotError::Corrupt(reason));
        }
        network.snapshots.metrics.sent.completed.inc();
        let elapsed = network.snapshots.clock.monotonic().saturating_sub(began);
        let elapsed_ms = u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX);
        let bytes_per_second = bytes.saturating_sub(resumed_at) * 1_000 / elapsed_ms.max(1);
        tracing::info!(%group, %target, index, bytes, elapsed_ms, bytes_per_second, "snapshot sent");
        Ok(())
    }

    /// Sends the concatenation of the files, without its first `skip` bytes.
    async fn send_files(&self, dir: &Arc<SnapshotDir>, list: &[FileEntry], mut skip: u64) -> Result<(), SnapshotError> {
        let settings = &self.connection.network.settings;
        let chunk_bytes = settings.snapshot_chunk_bytes as u64;
        let window_chunks = window_chunks(settings);
        let mut window = FuturesOrdered::new();
        for (number, file) in list.iter().enumerate() {
            let mut offset = skip.min(file.bytes);
            skip -= offset;
            while offset < file.bytes {
                if window.len() as u64 >= window_chunks {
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
        let chunk = chunk.await?;
        // A chunk costs bandwidth even if its acknowledgement never arrives.
        snapshots.metrics.sent.bytes.add(len);
        self.request(MessageKind::SnapshotChunk, chunk).await?;
        self.has_progressed.store(true, Ordering::Relaxed);
        Ok(())
    }
}

/// The number of chunks that a transfer keeps in flight.
fn window_chunks(settings: &ConsensusSettings) -> u64 {
    if settings.snapshot_rate_bytes == 0 {
        return WINDOW_CHUNKS_MAX;
    }
    let window_bytes = settings.snapshot_rate_bytes.saturating_mul(WINDOW_MS) / 1_000;
    (window_bytes / settings.snapshot_chunk_bytes as u64).clamp(WINDOW_CHUNKS_MIN, WINDOW_CHUNKS_MAX)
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
