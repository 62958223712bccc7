//! Test doubles for this crate and the layers above: an in-memory network with partitions, an in-memory state machine
//! that models crashes, and a log disk with fault injection.

use crate::codec;
use crate::error::HandleError;
use crate::host::Host;
use crate::log::{LogDisk, LogFile, SystemDisk};
use crate::state_machine::{
    ApplyError, CheckpointError, CheckpointVerifier, CheckpointWriter, StateMachine, StateMachineFault, VerifyError,
};
use crate::transport::{RaftMessage, Transport, TransportError};
use crate::types::{AppliedState, Entry, LogPosition, Payload};
use bytes::Bytes;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use tidemark_base::NodeId;
use tidemark_base::codec::{Malformed, Reader};

/// An in-memory network that delivers each message directly to the target's [`Host::handle`].
#[derive(Default)]
pub struct MemoryNetwork {
    hosts: Mutex<BTreeMap<NodeId, Host>>,
    cut: Mutex<BTreeSet<(NodeId, NodeId)>>,
    round_trip: Mutex<Duration>,
    delivered: AtomicU64,
}

impl MemoryNetwork {
    /// Creates a network without nodes.
    pub fn new() -> Arc<MemoryNetwork> {
        Arc::default()
    }

    /// The transport of one node.
    pub fn transport(self: &Arc<Self>, node: NodeId) -> Arc<dyn Transport> {
        Arc::new(MemoryTransport {
            network: self.clone(),
            node,
        })
    }

    /// Makes a node reachable, replacing any earlier host of that node.
    pub fn attach(&self, node: NodeId, host: Host) {
        self.hosts.lock().insert(node, host);
    }

    /// Simulates a dead process: messages to the node fail immediately.
    pub fn detach(&self, node: NodeId) {
        self.hosts.lock().remove(&node);
    }

    /// Partitions one direction: messages are dropped. Their senders time out, at the latest when it heals.
    pub fn cut(&self, from: NodeId, to: NodeId) {
        self.cut.lock().insert((from, to));
    }

    /// Partitions a node from all others, in both directions.
    pub fn isolate(&self, node: NodeId, others: impl IntoIterator<Item = NodeId>) {
        for other in others.into_iter().filter(|other| *other != node) {
            self.cut(node, other);
            self.cut(other, node);
        }
    }

    /// Heals all partitions.
    pub fn heal(&self) {
        self.cut.lock().clear();
    }

    /// Delays every request and every response by half of `round_trip`.
    pub fn set_round_trip(&self, round_trip: Duration) {
        *self.round_trip.lock() = round_trip;
    }

    /// Number of messages delivered so far.
    pub fn delivered(&self) -> u64 {
        self.delivered.load(Ordering::Relaxed)
    }

    fn is_cut(&self, from: NodeId, to: NodeId) -> bool {
        self.cut.lock().contains(&(from, to))
    }

    /// Takes a message from one node to another. A lost one fails when the partition heals, like a broken connection.
    async fn carry(&self, from: NodeId, to: NodeId) -> Result<(), TransportError> {
        if self.is_cut(from, to) {
            while self.is_cut(from, to) {
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
            return Err(TransportError::Timeout);
        }
        let delay = *self.round_trip.lock() / 2;
        if !delay.is_zero() {
            tokio::time::sleep(delay).await;
        }
        Ok(())
    }
}

struct MemoryTransport {
    network: Arc<MemoryNetwork>,
    node: NodeId,
}

impl Transport for MemoryTransport {
    fn send(
        &self,
        target: NodeId,
        message: RaftMessage,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<Bytes, TransportError>> {
        let (network, node) = (self.network.clone(), self.node);
        Box::pin(async move {
            let exchange = async {
                network.carry(node, target).await?;
                let host = network.hosts.lock().get(&target).cloned();
                let host = host.ok_or_else(|| TransportError::Unreachable(format!("{target} is down")))?;
                network.delivered.fetch_add(1, Ordering::Relaxed);
                let response = host.handle(message).await;
                network.carry(target, node).await?;
                response.map_err(|error: HandleError| TransportError::Rejected(error.to_string()))
            };
            tokio::time::timeout(timeout, exchange)
                .await
                .unwrap_or(Err(TransportError::Timeout))
        })
    }

    fn slack(&self) -> Duration {
        3 * *self.network.round_trip.lock()
    }
}

/// The state of a [`MemoryMachine`]: every applied command with its position, in order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MachineContent {
    /// Applied position and membership.
    pub applied: AppliedState,
    /// The commands.
    pub commands: Vec<(LogPosition, Bytes)>,
}

#[derive(Default)]
struct MachineState {
    live: MachineContent,
    flushed: MachineContent,
    flush_every: u64,
    fail_apply: Option<String>,
    allow_gaps: bool,
    full: bool,
    rejections: u64,
    checkpoints: u64,
    installs: u64,
    corrupt: bool,
    damage: Option<String>,
}

/// The simulated disk of a [`MemoryMachine`]. Keep it across restarts of a replica. Opening it with
/// [`MachineDisk::machine`] discards unflushed state.
#[derive(Clone, Default)]
pub struct MachineDisk {
    state: Arc<Mutex<MachineState>>,
}

impl MachineDisk {
    /// Creates an empty disk that flushes only on request.
    pub fn new() -> MachineDisk {
        MachineDisk::default()
    }

    /// Flushes automatically after every `entries` applied entries; 0 means never.
    pub fn flush_every(&self, entries: u64) {
        self.state.lock().flush_every = entries;
    }

    /// Makes subsequent applies fail with this fault.
    pub fn fail_apply(&self, fault: Option<&str>) {
        self.state.lock().fail_apply = fault.map(str::to_string);
    }

    /// While set, commands, checkpoints and installs fail with a disk-full error.
    pub fn set_full(&self, full: bool) {
        self.state.lock().full = full;
    }

    /// Number of operations rejected because the disk was full.
    pub fn rejections(&self) -> u64 {
        self.state.lock().rejections
    }

    /// Numbers of checkpoints written and of snapshots installed.
    pub fn snapshots(&self) -> (u64, u64) {
        let state = self.state.lock();
        (state.checkpoints, state.installs)
    }

    /// While set, checkpoints have a flipped bit.
    pub fn set_corrupt(&self, corrupt: bool) {
        self.state.lock().corrupt = corrupt;
    }

    /// The last damage that was reported to the state machine.
    pub fn damage(&self) -> Option<String> {
        self.state.lock().damage.clone()
    }

    fn check_space(&self) -> Result<(), CheckpointError> {
        let mut state = self.state.lock();
        if !state.full {
            return Ok(());
        }
        state.rejections += 1;
        Err(CheckpointError::Retryable("injected disk-full error".to_string()))
    }

    /// Accepts entries with gaps between their indexes, which openraft's storage suite applies.
    pub fn allow_gaps(&self) {
        self.state.lock().allow_gaps = true;
    }

    /// Opens the state machine as after a crash, discarding unflushed state.
    pub fn machine(&self) -> Box<MemoryMachine> {
        let mut state = self.state.lock();
        state.live = state.flushed.clone();
        Box::new(MemoryMachine { disk: self.clone() })
    }

    /// The currently applied state.
    pub fn content(&self) -> MachineContent {
        self.state.lock().live.clone()
    }

    /// The applied commands, without positions.
    pub fn commands(&self) -> Vec<Bytes> {
        self.state
            .lock()
            .live
            .commands
            .iter()
            .map(|(_, command)| command.clone())
            .collect()
    }
}

/// An in-memory state machine backed by a [`MachineDisk`]. It responds to a command with the command itself.
pub struct MemoryMachine {
    disk: MachineDisk,
}

const CONTENT_FILE: &str = "content";

fn encode_content(content: &MachineContent) -> Vec<u8> {
    let mut out = Vec::new();
    codec::put_bytes(&mut out, &content.applied.encode());
    codec::put_u64(&mut out, content.commands.len() as u64);
    for (position, command) in &content.commands {
        codec::put_position(&mut out, position);
        codec::put_bytes(&mut out, command);
    }
    let crc = crc32c::crc32c(&out);
    codec::put_u32(&mut out, crc);
    out
}

fn decode_content(bytes: Bytes) -> Result<MachineContent, Malformed> {
    let mut reader = Reader::new(&bytes);
    let applied = AppliedState::decode(codec::read_bytes(&mut reader)?)?;
    let count = reader.u64()?;
    let mut commands = Vec::new();
    for _ in 0..count {
        commands.push((
            codec::read_position(&mut reader)?,
            bytes.slice_ref(codec::read_bytes(&mut reader)?),
        ));
    }
    if crc32c::crc32c(&bytes[..reader.position()]) != reader.u32()? {
        return Err(Malformed("checksum mismatch"));
    }
    codec::finish(reader)?;
    Ok(MachineContent { applied, commands })
}

fn fault(error: impl std::fmt::Display) -> StateMachineFault {
    StateMachineFault(error.to_string())
}

impl StateMachine for MemoryMachine {
    fn applied(&mut self) -> Result<AppliedState, StateMachineFault> {
        Ok(self.disk.state.lock().live.applied.clone())
    }

    fn apply(&mut self, entries: Vec<Entry>) -> Result<Vec<Bytes>, ApplyError> {
        let mut state = self.disk.state.lock();
        if let Some(text) = &state.fail_apply {
            return Err(StateMachineFault(text.clone()).into());
        }
        let mut responses = Vec::with_capacity(entries.len());
        for entry in entries {
            if state.full && matches!(entry.payload, Payload::Command(_)) {
                state.rejections += 1;
                let reason = "injected disk-full error".to_string();
                return Err(ApplyError::NoSpace { responses, reason });
            }
            let follows = state.live.applied.position.map_or(0, |before| before.index + 1);
            assert!(
                state.allow_gaps || entry.position.index == follows,
                "entries are applied without gaps"
            );
            state.live.applied.position = Some(entry.position);
            match entry.payload {
                Payload::Blank => responses.push(Bytes::new()),
                Payload::Membership(bytes) => {
                    state.live.applied.membership = Some((entry.position, bytes));
                    responses.push(Bytes::new());
                }
                Payload::Command(command) => {
                    responses.push(command.clone());
                    state.live.commands.push((entry.position, command));
                }
            }
        }
        let flushed = state.flushed.applied.position.map_or(0, |p| p.index);
        let applied = state.live.applied.position.map_or(0, |p| p.index);
        if state.flush_every > 0 && applied >= flushed + state.flush_every {
            state.flushed = state.live.clone();
        }
        Ok(responses)
    }

    fn durable_index(&self) -> u64 {
        self.disk.state.lock().flushed.applied.position.map_or(0, |p| p.index)
    }

    fn request_flush(&mut self) {
        let mut state = self.disk.state.lock();
        state.flushed = state.live.clone();
    }

    fn size_bytes(&self) -> u64 {
        let state = self.disk.state.lock();
        state.live.commands.iter().map(|(_, bytes)| bytes.len() as u64).sum()
    }

    fn checkpoint(&mut self) -> CheckpointWriter {
        let disk = self.disk.clone();
        Box::new(move |dir| {
            disk.check_space()?;
            let content = disk.content();
            let mut bytes = encode_content(&content);
            let middle = bytes.len() / 2;
            bytes[middle] ^= u8::from(disk.state.lock().corrupt);
            std::fs::create_dir(dir).map_err(fault)?;
            std::fs::write(dir.join(CONTENT_FILE), bytes).map_err(fault)?;
            disk.state.lock().checkpoints += 1;
            Ok(content.applied)
        })
    }

    fn verifier(&self) -> CheckpointVerifier {
        Arc::new(|dir, _| {
            let bytes = std::fs::read(dir.join(CONTENT_FILE)).map_err(|e| VerifyError::Failed(e.to_string()))?;
            let content = decode_content(bytes.into()).map_err(|e| VerifyError::Corrupt(e.to_string()))?;
            Ok(content.applied)
        })
    }

    fn report_damage(&self, why: &str) {
        self.disk.state.lock().damage = Some(why.to_owned());
    }

    fn install(&mut self, dir: &Path) -> Result<AppliedState, CheckpointError> {
        self.disk.check_space()?;
        let bytes = std::fs::read(dir.join(CONTENT_FILE)).map_err(fault)?;
        let content = decode_content(bytes.into()).map_err(fault)?;
        let mut state = self.disk.state.lock();
        state.installs += 1;
        state.live = content.clone();
        state.flushed = content.clone();
        Ok(content.applied)
    }
}

/// The active faults of a [`FaultyDisk`], shared by its clones.
#[derive(Default)]
struct Faults {
    /// Writes larger than `free_bytes` fail.
    no_space: AtomicBool,
    free_bytes: AtomicU64,
    fail_sync: AtomicBool,
    fail_write: AtomicBool,
    syncs: AtomicU64,
    sync_ms: AtomicU64,
}

/// The real file system, with fault injection.
#[derive(Clone, Default)]
pub struct FaultyDisk {
    faults: Arc<Faults>,
}

impl FaultyDisk {
    /// Creates a disk without active faults.
    pub fn new() -> FaultyDisk {
        FaultyDisk::default()
    }

    /// While set, a write that grows a file stores half of its bytes and fails with "no space", and no file can be
    /// created.
    pub fn set_no_space(&self, full: bool) {
        self.faults.free_bytes.store(0, Ordering::SeqCst);
        self.faults.no_space.store(full, Ordering::SeqCst);
    }

    /// Makes the disk full like [`FaultyDisk::set_no_space`] with `true`, but a write of at most `bytes` still
    /// succeeds.
    pub fn set_free_bytes(&self, bytes: u64) {
        self.faults.free_bytes.store(bytes, Ordering::SeqCst);
        self.faults.no_space.store(true, Ordering::SeqCst);
    }

    /// Makes each sync of a file take this long.
    pub fn set_sync_ms(&self, ms: u64) {
        self.faults.sync_ms.store(ms, Ordering::SeqCst);
    }

    /// Fails the next sync only.
    pub fn fail_next_sync(&self) {
        self.faults.fail_sync.store(true, Ordering::SeqCst);
    }

    /// Fails the next write with an I/O error.
    pub fn fail_next_write(&self) {
        self.faults.fail_write.store(true, Ordering::SeqCst);
    }

    /// Number of file syncs so far.
    pub fn syncs(&self) -> u64 {
        self.faults.syncs.load(Ordering::SeqCst)
    }
}

fn no_space() -> io::Error {
    io::Error::from(io::ErrorKind::StorageFull)
}

impl LogDisk for FaultyDisk {
    fn create_dir(&self, path: &Path) -> io::Result<()> {
        SystemDisk.create_dir(path)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<PathBuf>> {
        SystemDisk.list(dir)
    }

    fn create(&self, path: &Path) -> io::Result<Arc<dyn LogFile>> {
        if self.faults.no_space.load(Ordering::SeqCst) {
            return Err(no_space());
        }
        Ok(Arc::new(FaultyFile {
            file: SystemDisk.create(path)?,
            faults: self.faults.clone(),
        }))
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn LogFile>> {
        Ok(Arc::new(FaultyFile {
            file: SystemDisk.open(path)?,
            faults: self.faults.clone(),
        }))
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        SystemDisk.remove(path)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        SystemDisk.sync_dir(dir)
    }
}

struct FaultyFile {
    file: Arc<dyn LogFile>,
    faults: Arc<Faults>,
}

impl LogFile for FaultyFile {
    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        let free_bytes = self.faults.free_bytes.load(Ordering::SeqCst);
        // Overwriting needs no free space.
        let grows = offset + bytes.len() as u64 > self.file.len()?;
        if self.faults.no_space.load(Ordering::SeqCst) && grows && bytes.len() as u64 > free_bytes {
            self.file.write_all_at(&bytes[..bytes.len() / 2], offset)?;
            return Err(no_space());
        }
        if self.faults.fail_write.swap(false, Ordering::SeqCst) {
            return Err(io::Error::other("injected write failure"));
        }
        self.file.write_all_at(bytes, offset)
    }

    fn read_exact_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<()> {
        self.file.read_exact_at(bytes, offset)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.faults.syncs.fetch_add(1, Ordering::SeqCst);
        if self.faults.fail_sync.swap(false, Ordering::SeqCst) {
            return Err(io::Error::other("injected sync failure"));
        }
        std::thread::park_timeout(Duration::from_millis(self.faults.sync_ms.load(Ordering::SeqCst)));
        // No test of this disk loses power, and a real sync takes long on a busy machine.
        Ok(())
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.file.set_len(len)
    }

    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }
}
