//! Tests of `tidemark_control::TabletRegistry` inside a running node, with faulty storage.

use crate::config::validate;
use crate::env::{Env, Space, Storage, SystemStorage};
use crate::identity::DataDir;
use crate::serve::Node;
use crate::settings::Settings;
use bytes::Bytes;
use parking_lot::Condvar;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::TabletId;
use tidemark_catalog::{Command, RequestId};
use tidemark_consensus::testing::FaultyDisk;
use tidemark_consensus::{FileLogOptions, LogDisk};
use tidemark_control::TabletRegistry;
use tidemark_engine::{Engine, EngineError, OnVerified};
use tidemark_runtime::RngSource;
use tidemark_runtime::SharedClock;
use tidemark_tablet::MemoryFactory;
use tidemark_tablet::{EngineFactory, Note, Tablet};

/// A generous deadline, against hanging.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Storage that opens no tablet until two opens are pending, reports the memtable budget as exhausted, and leaves
/// the log without disk space once a tablet's files are removed.
#[derive(Clone, Default)]
struct PairedStorage {
    engines: MemoryFactory,
    log: FaultyDisk,
    destroyed: Arc<Mutex<BTreeSet<TabletId>>>,
    opens: Arc<(Mutex<usize>, Condvar)>,
}

impl EngineFactory for PairedStorage {
    fn open(&self, tablet: TabletId) -> Result<Arc<dyn Engine>, EngineError> {
        let (opens, more) = &*self.opens;
        let mut opens = opens.lock();
        *opens += 1;
        more.notify_all();
        // Bounded so that a failing test ends, but longer than the test's own deadline.
        more.wait_while_for(&mut opens, |opens| *opens < 2, 2 * TIMEOUT);
        self.engines.open(tablet)
    }

    fn verify_checkpoint(&self, dir: &Path, on_verified: OnVerified<'_>) -> Result<(), EngineError> {
        self.engines.verify_checkpoint(dir, on_verified)
    }

    fn checkpoint_state(&self, dir: &Path, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        self.engines.checkpoint_state(dir, key)
    }

    fn has_engine(&self, tablet: TabletId) -> bool {
        self.engines.has_engine(tablet)
    }

    fn stored(&self) -> Result<BTreeSet<TabletId>, EngineError> {
        self.engines.stored()
    }

    fn clone_engine(&self, parent: TabletId, child: TabletId) -> Result<(), EngineError> {
        self.engines.clone_engine(parent, child)
    }

    fn install(&self, tablet: TabletId, from: &Path) -> Result<Arc<dyn Engine>, EngineError> {
        self.engines.install(tablet, from)
    }

    fn read_note(&self, tablet: TabletId, note: Note) -> Result<Option<String>, EngineError> {
        self.engines.read_note(tablet, note)
    }

    fn write_note(&self, tablet: TabletId, note: Note, text: Option<&str>) -> Result<(), EngineError> {
        self.engines.write_note(tablet, note, text)
    }

    fn destroy(&self, tablet: TabletId) -> Result<(), EngineError> {
        self.log.set_no_space(true);
        self.destroyed.lock().insert(tablet);
        self.engines.destroy(tablet)
    }

    fn write_memory(&self) -> (u64, u64) {
        (8, 8)
    }
}

impl Storage for PairedStorage {
    fn log_disk(&self) -> Arc<dyn LogDisk> {
        Arc::new(self.log.clone())
    }

    fn log_options(&self, settings: &Settings) -> FileLogOptions {
        FileLogOptions {
            disk: self.log_disk(),
            ..SystemStorage.log_options(settings)
        }
    }

    fn engines(&self, _: &Settings, _: &DataDir, _: &SharedClock) -> anyhow::Result<Arc<dyn EngineFactory>> {
        Ok(Arc::new(self.clone()))
    }

    fn space(&self, path: &Path) -> Option<Space> {
        SystemStorage.space(path)
    }
}

/// Starts a node and creates a table with two tablets.
async fn node_with_two(dir: &Path) -> (Node, PairedStorage) {
    let storage = PairedStorage::default();
    let settings = validate::single_node(dir);
    let env = Env {
        storage: Arc::new(storage.clone()),
        ..Env::system(&settings)
    };
    let node = Node::start_in(settings, env).await.unwrap();
    let create = Command::CreateTable {
        request_id: RequestId::random(&RngSource::from_os()),
        name: "t".into(),
        families: Vec::new(),
        split_at: vec![Bytes::from_static(b"m")],
        max_future_micros: None,
        precision: None,
        if_not_exists: false,
        is_restore: false,
        settings: Default::default(),
    };
    node.catalog().execute(create).await.unwrap();
    (node, storage)
}

async fn both_run(node: &Node) {
    while node.tablets().all().len() < 2 {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dropped_tablets_free_space_while_the_log_is_out_of_space() {
    let dir = tempfile::tempdir().unwrap();
    let (node, storage) = node_with_two(dir.path()).await;
    both_run(&node).await;
    let drop = Command::DropTable { name: "t".into() };
    node.catalog().execute(drop).await.unwrap();
    let all_gone = async {
        while storage.destroyed.lock().len() < 2 {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    let waited = tokio::time::timeout(TIMEOUT, all_gone).await;
    assert!(
        waited.is_ok(),
        "the second tablet is waiting for the disk space that its removal would free"
    );
    storage.log.set_no_space(false);
    node.stop("the test is over").await.unwrap();
}

/// A crash between a clone and its first start leaves files without a log.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_files_of_a_dropped_tablet_are_deleted_although_it_has_no_log() {
    let dir = tempfile::tempdir().unwrap();
    let (node, _) = node_with_two(dir.path()).await;
    both_run(&node).await;
    let id = node.tablets().all()[0].descriptor().tablet;
    let drop = Command::DropTable { name: "t".into() };
    node.catalog().execute(drop).await.unwrap();
    node.stop("restart").await.unwrap();
    // Completes the drop, which the first storage's full disk has interrupted.
    for has_leftover in [false, true] {
        let storage = PairedStorage::default();
        if has_leftover {
            storage.engines.open(id).unwrap();
        }
        let settings = validate::single_node(dir.path());
        let env = Env {
            storage: Arc::new(storage.clone()),
            ..Env::system(&settings)
        };
        let node = Node::start_in(settings, env).await.unwrap();
        let gone = async {
            while storage.engines.has_engine(id) || node.host().log().groups().contains(&id.group()) {
                storage.log.set_no_space(false);
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        tokio::time::timeout(TIMEOUT, gone).await.unwrap();
        node.stop("the test is over").await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_slow_tablet_start_does_not_block_others() {
    let dir = tempfile::tempdir().unwrap();
    let (node, _) = node_with_two(dir.path()).await;
    let waited = tokio::time::timeout(TIMEOUT, both_run(&node)).await;
    assert!(waited.is_ok(), "the tablets are not started concurrently");
    node.stop("the test is over").await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_engine_is_reopened_on_a_poisoned_log() {
    let dir = tempfile::tempdir().unwrap();
    let (node, storage) = node_with_two(dir.path()).await;
    both_run(&node).await;
    storage.log.fail_next_sync();
    let poisoned = async {
        while node.host().log().poisoned().is_none() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    let rejected = node.catalog().execute(Command::DropTable { name: "t".into() });
    let both = async { tokio::join!(rejected, poisoned) };
    let (rejected, ()) = tokio::time::timeout(TIMEOUT, both).await.unwrap();
    assert!(rejected.is_err(), "the log is poisoned");
    let opened = || *storage.opens.0.lock();
    let before = opened();
    tokio::time::sleep(4 * TabletRegistry::RECONCILE_INTERVAL).await;
    assert_eq!(opened(), before);
    let _ = node.stop("the test is over").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn memtables_are_flushed_while_their_budget_is_exceeded() {
    let dir = tempfile::tempdir().unwrap();
    let (node, _) = node_with_two(dir.path()).await;
    let registry = node.tablets();
    let flushed = |tablet: &Tablet| tablet.schema().is_some() && tablet.unflushed_bytes() == 0;
    let all_flushed = async || {
        while registry.all().len() < 2 || !registry.all().iter().all(flushed) {
            registry.relieve_memory().await;
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    let waited = tokio::time::timeout(TIMEOUT, all_flushed()).await;
    assert!(waited.is_ok(), "a new tablet's initial writes are flushed");
    let engine = registry.all()[0].engine().unwrap();
    let mut batch = engine.write_batch();
    batch.put_state(b"test", b"written");
    batch.commit().unwrap();
    let waited = tokio::time::timeout(TIMEOUT, all_flushed()).await;
    assert!(waited.is_ok(), "the tablet with the largest memtable is flushed");
    node.stop("the test is over").await.unwrap();
}
