//! Runs openraft's storage test suite against both log stores and the state machine adapter.

use crate::adapter::log_storage::RaftLog;
use crate::adapter::state_machine::{Machine, MachineShared, MetadataSnapshotBuilder};
use crate::adapter::types::{LeaderId, LogId, Membership, SnapshotMeta, StoredMembership, Types};
use crate::log::{FileLog, FileLogOptions, LogStore, MemoryLog};
use crate::snapshot::{SnapshotDir, SnapshotFiles};
use crate::testing::MachineDisk;
use futures::Stream;
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::testing::log::{StoreBuilder, Suite};
use openraft::{OptionalSend, Snapshot, StorageError};
use std::io;
use std::sync::Arc;
use tempfile::TempDir;
use tidemark_base::GroupId;

struct MemoryStores;
struct FileStores;

/// Adds the files to a snapshot, as `snapshot::send` does. The suite installs snapshots without a transfer.
struct Sender {
    machine: Machine,
    dir: TempDir,
    checkpoints: u32,
}

impl RaftStateMachine<Types> for Sender {
    type SnapshotData = SnapshotFiles;
    type SnapshotBuilder = MetadataSnapshotBuilder;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        self.machine.applied_state().await
    }

    async fn apply<Strm>(&mut self, entries: Strm) -> io::Result<()>
    where
        Strm: Stream<Item = io::Result<EntryResponder<Types>>> + Unpin + OptionalSend,
    {
        self.machine.apply(entries).await
    }

    async fn get_snapshot_builder(&mut self) -> MetadataSnapshotBuilder {
        self.machine.get_snapshot_builder().await
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, snapshot: SnapshotFiles) -> io::Result<()> {
        self.machine.install_snapshot(meta, snapshot).await
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot<LeaderId, Membership, SnapshotFiles>>> {
        let Some(mut current) = self.machine.get_current_snapshot().await? else {
            return Ok(None);
        };
        self.checkpoints += 1;
        let dir = SnapshotDir::new(self.dir.path().join(self.checkpoints.to_string()));
        current.snapshot = self.machine.shared.checkpoint(dir).map_err(io::Error::other)?;
        Ok(Some(current))
    }
}

fn stores(dir: TempDir, store: Arc<dyn LogStore>) -> (TempDir, RaftLog, Sender) {
    let group = GroupId(9);
    let log = RaftLog {
        store,
        group,
        read_bytes_max: 1 << 20,
        durable: None,
        members_changed: Arc::default(),
        vote_pause: Arc::default(),
    };
    let disk = MachineDisk::new();
    disk.allow_gaps();
    disk.flush_every(1);
    let shared = MachineShared::open(group, disk.machine()).unwrap();
    shared.set_running();
    let sender = Sender {
        machine: Machine {
            budget: tidemark_runtime::ByteBudget::new(1 << 20),
            shared,
            log: log.clone(),
            needs: Arc::default(),
        },
        dir: tempfile::tempdir().unwrap(),
        checkpoints: 0,
    };
    (dir, log, sender)
}

impl StoreBuilder<Types, RaftLog, Sender, TempDir> for MemoryStores {
    async fn build(&self) -> Result<(TempDir, RaftLog, Sender), StorageError<Types>> {
        Ok(stores(tempfile::tempdir().unwrap(), MemoryLog::new()))
    }
}

impl StoreBuilder<Types, RaftLog, Sender, TempDir> for FileStores {
    async fn build(&self) -> Result<(TempDir, RaftLog, Sender), StorageError<Types>> {
        let dir = tempfile::tempdir().unwrap();
        let log = FileLog::open(&dir.path().join("log"), FileLogOptions::default()).unwrap();
        Ok(stores(dir, log))
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_memory_log_passes_openrafts_storage_suite() {
    Suite::test_all(MemoryStores).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_file_log_passes_openrafts_storage_suite() {
    Suite::test_all(FileStores).await.unwrap();
}

#[tokio::test]
async fn replication_reads_nothing_after_a_gap() {
    use crate::types::{Entry, LogPosition, Payload};
    use openraft::storage::RaftLogReader;

    let (_dir, mut log, _) = stores(TempDir::new().unwrap(), MemoryLog::new());
    let at = |index| LogPosition {
        term: 1,
        leader: tidemark_base::NodeId(1),
        index,
    };
    let entry = |index| Entry {
        position: at(index),
        payload: Payload::Command("x".into()),
    };
    let entries = (0..6).map(entry).collect();
    log.store.append(log.group, entries, Box::new(drop)).unwrap();
    log.store.purge(log.group, at(2)).unwrap();
    assert!(log.limited_get_log_entries(2, 6).await.unwrap().is_empty());
    assert_eq!(log.limited_get_log_entries(3, 6).await.unwrap().len(), 3);
}
