//! The receiving side of a snapshot transfer: accepts offers, and writes and syncs the files.
//!
//! A group has one incoming transfer at a time. Chunks arrive in any order and are written concurrently. A `begin` for
//! the same files resumes the transfer, even if its sender no longer leads. Any other `begin` replaces the transfer,
//! and must come from the current leader.

use crate::codec;
use crate::settings::ConsensusSettings;
use crate::snapshot::incoming::{self, Incoming};
use crate::snapshot::reservation::Reservation;
use crate::snapshot::{
    NodeSnapshots, SnapshotError, SnapshotFiles, TransferId, decode_begin, decode_chunk, decode_offer, io_error,
};
use crate::types::Vote;
use bytes::Bytes;
use parking_lot::Mutex;
use std::fs::{self, File};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::codec::Reader;
use tidemark_base::{GroupId, NodeId};

/// A snapshot up to this size needs no reservation. It is cheap, and the node's other groups may depend on it.
const SMALL_BYTES_MAX: u64 = 4 << 20;
/// Housekeeping rounds without a message (about 10 s) after which a reservation is released for other groups.
const RESERVATION_ROUNDS: u32 = 20;
/// How long a new leader waits for a silent sender, in addition to the time that its progress is worth.
const SENDER_GRACE: Duration = Duration::from_secs(10);
/// The longest such wait. With two of three replicas missing, the group takes no writes meanwhile.
const PATIENCE_MAX: Duration = Duration::from_secs(30);

/// A group's incoming transfer, if any. Its methods block on the disk.
pub(crate) struct Receiver {
    group: GroupId,
    node: Arc<NodeSnapshots>,
    /// `None` for a small snapshot.
    reservation: Option<Reservation>,
    /// Housekeeping rounds since the holder of the reservation has sent a message.
    reservation_idle_rounds: u32,
    state: State,
}

enum State {
    Idle,
    Receiving(Incoming),
    /// The snapshot is complete, and is being verified or installed.
    Installing(Incoming),
}

/// A complete snapshot that is not yet synced or verified.
pub(crate) struct Received {
    pub(crate) sender: NodeId,
    /// The vote under which the sender began the transfer.
    pub(crate) vote: Vote,
    pub(crate) files: SnapshotFiles,
    pub(crate) bytes: u64,
    /// Held until the snapshot is installed, which is expensive too.
    _reservation: Option<Reservation>,
}

impl Receiver {
    /// Continues with the transfer that the group had when it last stopped, if any.
    pub(crate) fn new(group: GroupId, node: Arc<NodeSnapshots>) -> Receiver {
        Receiver {
            group,
            state: node.parked.take(group).map_or(State::Idle, State::Receiving),
            node,
            reservation: None,
            reservation_idle_rounds: 0,
        }
    }

    /// Accepts a transfer if the node has the space and is not receiving too many others. Returns the index of a
    /// competing snapshot instead, if the sender should wait for that one.
    pub(crate) fn offer(&mut self, body: Bytes) -> Result<Option<u64>, SnapshotError> {
        let offer = decode_offer(&body)?;
        let mut written = 0;
        let mut is_resumption = false;
        match &self.state {
            State::Idle => {}
            State::Installing(incoming) => return Ok(Some(incoming.index())),
            State::Receiving(incoming) => {
                let is_own = incoming.begin.id.sender == offer.id.sender;
                if !is_own && incoming.idle < patience(incoming, &self.node.settings) {
                    return Ok(Some(incoming.index()));
                }
                written = incoming.written;
                is_resumption = is_own && written > 0;
            }
        }
        // Every attempt competes for a reservation again, so that one that always fails cannot starve the others.
        self.reservation = None;
        self.reservation_idle_rounds = 0;
        self.check_space(offer.estimated_bytes.saturating_sub(written))?;
        if offer.estimated_bytes > SMALL_BYTES_MAX {
            self.reservation = self.node.reservations.reserve(self.group);
            // The sender would give up before two other large transfers had ended, so a resumption does not wait.
            if self.reservation.is_none() && !is_resumption {
                return Err(rejected("too many incoming snapshots on this node; retry later"));
            }
        }
        Ok(None)
    }

    /// Starts or resumes a transfer. Returns the number of bytes that need not be sent again.
    pub(crate) fn begin(&mut self, body: Bytes, own_vote: Option<Vote>) -> Result<u64, SnapshotError> {
        let begin = decode_begin(body.clone())?;
        // The sender was deposed and applied a successor's entries before it created the checkpoint. openraft would
        // panic.
        let leader = (begin.vote.term, begin.vote.node);
        if begin.state.position.is_some_and(|at| (at.term, at.leader) > leader) {
            return Err(rejected("the snapshot is newer than its sender's term"));
        }
        self.reservation_idle_rounds = 0;
        match &mut self.state {
            State::Installing(_) => return Err(rejected("another snapshot is being installed")),
            State::Receiving(incoming) if incoming.is_resumed_by(&begin) => {
                incoming.resume(begin);
                return Ok(incoming.written);
            }
            State::Idle | State::Receiving(_) => {}
        }
        if own_vote.is_some_and(|own| (own.term, own.node) > leader) {
            return Err(rejected("the sender no longer leads"));
        }
        self.state = State::Idle;
        let sizes = begin.files.iter().map(|file| file.bytes);
        self.check_space(sizes.fold(0, u64::saturating_add))?;
        let root = self.node.new_path("in", self.group);
        self.state = State::Receiving(Incoming::create(root, begin, &body)?);
        Ok(0)
    }

    /// A snapshot that does not fit would fill the disk, fail, and be sent again.
    fn check_space(&self, bytes: u64) -> Result<(), SnapshotError> {
        let Some(free) = free_bytes(&self.node.root).filter(|free| bytes > *free) else {
            self.node.too_large.lock().remove(&self.group);
            return Ok(());
        };
        self.node.too_large.lock().insert(self.group, bytes);
        let message = format!("a snapshot of {bytes} bytes does not fit: {free} are free");
        Err(rejected(&message))
    }

    fn incoming(&mut self, id: TransferId) -> Result<&mut Incoming, SnapshotError> {
        match &mut self.state {
            State::Receiving(incoming) if incoming.accepts(id) => Ok(incoming),
            _ => Err(rejected("no such transfer")),
        }
    }

    /// Hands out a complete snapshot for installation. Other transfers are refused until [`Receiver::discard`].
    pub(crate) fn end(&mut self, body: Bytes) -> Result<Received, SnapshotError> {
        let mut reader = Reader::new(&body);
        let id = TransferId::read(&mut reader)?;
        codec::finish(reader)?;
        let Incoming { written, bytes, .. } = *self.incoming(id)?;
        if written != bytes {
            return Err(rejected(&format!("received only {written} of {bytes} bytes")));
        }
        let incoming = self.take().expect("the transfer was found above");
        let received = Received {
            sender: id.sender,
            vote: incoming.begin.vote,
            files: SnapshotFiles {
                dir: Some(incoming.dir.clone()),
                state: incoming.begin.state.clone(),
            },
            bytes,
            _reservation: self.reservation.take(),
        };
        self.state = State::Installing(incoming);
        Ok(received)
    }

    fn take(&mut self) -> Option<Incoming> {
        match std::mem::replace(&mut self.state, State::Idle) {
            State::Idle => None,
            State::Receiving(incoming) | State::Installing(incoming) => Some(incoming),
        }
    }

    /// Ends the transfer and removes its files.
    pub(crate) fn discard(&mut self) {
        self.state = State::Idle;
        self.reservation = None;
    }

    /// Keeps the transfer for the group's next start.
    pub(crate) fn park(&mut self) {
        self.reservation = None;
        if let Some(incoming) = self.take() {
            self.node.parked.put(self.group, incoming);
        }
    }

    /// Counts a housekeeping round. Gives up on a silent sender, and on a snapshot that the replica has overtaken.
    pub(crate) fn count_round(&mut self, durable_index: Option<u64>) {
        self.reservation_idle_rounds = self.reservation_idle_rounds.saturating_add(1);
        if self.reservation_idle_rounds > RESERVATION_ROUNDS {
            self.reservation = None;
        }
        if let State::Receiving(incoming) = &mut self.state {
            let is_expired = incoming.count_round(&self.node.settings);
            // A sender of 0.2.0 insists on finishing even a snapshot that is no longer needed.
            let is_obsolete = durable_index >= Some(incoming.index()) && incoming.idle > SENDER_GRACE;
            if is_expired || is_obsolete {
                self.state = State::Idle;
            }
        }
    }
}

/// How long a new leader waits for a silent sender. The sender may be gone for good, so the wait is in proportion to
/// the time that repeating its work would take.
fn patience(incoming: &Incoming, settings: &ConsensusSettings) -> Duration {
    let rate_bytes = match settings.snapshot_rate_bytes {
        0 => ConsensusSettings::default().snapshot_rate_bytes,
        rate_bytes => rate_bytes,
    };
    let repetition = Duration::from_millis(incoming.written.saturating_mul(1_000) / rate_bytes);
    let mut patience = 2 * repetition;
    if incoming.bytes > SMALL_BYTES_MAX {
        patience += SENDER_GRACE;
    }
    patience.min(PATIENCE_MAX)
}

/// Writes a chunk. The receiver is unlocked meanwhile, so that a sync does not hold up the other chunks.
pub(crate) fn write_chunk(receiver: &Mutex<Receiver>, body: Bytes) -> Result<(), SnapshotError> {
    let chunk = decode_chunk(body)?;
    if crc32c::crc32c(&chunk.data) != chunk.crc {
        return Err(rejected("chunk checksum mismatch"));
    }
    let place = receiver.lock().incoming(chunk.id)?.locate(&chunk)?;
    // A failed sync may have lost earlier chunks, and a full disk needs the space back.
    let discard = |_: &SnapshotError| {
        let mut receiver = receiver.lock();
        if matches!(&receiver.state, State::Receiving(incoming) if place.path.starts_with(incoming.dir.path())) {
            receiver.discard();
        }
    };
    incoming::write_at(&place.path, &chunk.data, chunk.offset).inspect_err(discard)?;
    let len = chunk.data.len() as u64;
    let sync = {
        let mut receiver = receiver.lock();
        let sync = receiver.incoming(chunk.id)?.record(place.start, place.start + len);
        receiver.reservation_idle_rounds = 0;
        receiver.node.metrics.received.bytes.add(len);
        sync
    };
    if let Some(sync) = sync {
        let through = sync.run().inspect_err(discard)?;
        receiver.lock().incoming(chunk.id)?.record_sync(through);
    }
    Ok(())
}

impl Received {
    /// Makes every file and its name durable.
    pub(crate) fn sync(&self) -> Result<(), SnapshotError> {
        let Some(root) = &self.files.dir else { return Ok(()) };
        let sync = |path: &Path| {
            let synced = File::open(path).and_then(|file| file.sync_all());
            synced.map_err(|e| io_error(path, e))
        };
        let mut waiting = vec![root.path().to_path_buf()];
        while let Some(path) = waiting.pop() {
            if path.is_dir() {
                for entry in fs::read_dir(&path).map_err(|e| io_error(&path, e))? {
                    waiting.push(entry.map_err(|e| io_error(&path, e))?.path());
                }
            }
            sync(&path)?;
        }
        root.path().parent().map_or(Ok(()), sync)
    }
}

fn rejected(reason: &str) -> SnapshotError {
    SnapshotError::Rejected(reason.to_owned())
}

/// Free bytes on the file system of `root`, if known.
fn free_bytes(root: &Path) -> Option<u64> {
    let stat = rustix::fs::statvfs(root).ok()?;
    Some(stat.f_bavail.saturating_mul(stat.f_frsize))
}

#[cfg(test)]
#[path = "receive_tests.rs"]
mod tests;
