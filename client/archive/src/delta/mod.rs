//! The Delta table of an archive.
//!
//! ```text
//! _delta_log/                            commits and checkpoints
//! _tidemark/NUMBER.json                  a progress object: see `progress`
//! commit_day=2026-03-01/NAME.parquet     records
//! ```
//!
//! The kernel's calls block the thread.

mod progress;
mod read;
mod write;

pub use progress::{PermanentGap, Progress};
pub use write::{Outcome, PendingFile};

use crate::error::{ArchiveError, Result, cannot};
use crate::limits::STORE_RETRY_TIMEOUT;
use crate::record::{PARTITION_COLUMN, TABLE_SCHEMA};
use delta_kernel::committer::FileSystemCommitter;
use delta_kernel::transaction::create_table::create_table;
use delta_kernel::transaction::data_layout::DataLayout;
use delta_kernel::{Engine, Snapshot, SnapshotRef};
use delta_kernel_default_engine::DefaultEngineBuilder;
use delta_kernel_default_engine::executor::tokio::TokioMultiThreadExecutor;
use futures::StreamExt;
use object_store::RetryConfig;
use std::sync::Arc;
use tidemark_client::TableInfo;
use tidemark_location::Location;
use url::Url;

const ENGINE_INFO: &str = concat!("tidemark-archive/", env!("CARGO_PKG_VERSION"));
/// The table properties. Only the history identifies the table, because a table can be renamed.
const FORMAT_PROPERTY: &str = "tidemark.format";
const HISTORY_PROPERTY: &str = "tidemark.history";
const TABLE_PROPERTY: &str = "tidemark.table";
const FORMAT: &str = "1";

/// A location that has an archive, or is going to have one.
pub struct Archive {
    location: Location,
    /// The location for the kernel, which uses only the path.
    root: Url,
    engine: Arc<dyn Engine>,
}

/// One version of an archive.
pub struct Version {
    snapshot: SnapshotRef,
    /// `None` before the first commit of an archiver.
    pub progress: Option<Progress>,
}

impl Archive {
    /// Sends no request.
    pub fn open(url: &str) -> Result<Archive> {
        let retry = RetryConfig {
            retry_timeout: STORE_RETRY_TIMEOUT,
            ..RetryConfig::default()
        };
        let location = Location::open(url, retry)?;
        let base = if location.directory.is_some() {
            "file:///"
        } else {
            "store://archive/"
        };
        let mut root = Url::parse(base).expect("it is a URL");
        let parts = location.root.as_ref().split('/').filter(|part| !part.is_empty());
        root.path_segments_mut()
            .expect("it has a path")
            .pop_if_empty()
            .extend(parts)
            .push("");
        // The default executor has one thread, and deadlocks when it writes a checkpoint.
        let executor = Arc::new(TokioMultiThreadExecutor::new(tokio::runtime::Handle::current()));
        let engine = DefaultEngineBuilder::new(location.objects.clone()).with_task_executor(executor);
        Ok(Archive {
            location,
            root,
            engine: Arc::new(engine.build()),
        })
    }

    /// Whether the location has a Delta table.
    pub async fn exists(&self) -> Result<bool> {
        let log = self.location.root.clone().join("_delta_log");
        let first = self.location.objects.list(Some(&log)).next().await;
        Ok(first.transpose().map_err(cannot("list the archive"))?.is_some())
    }

    /// The newest version of an archive that must exist.
    pub async fn latest(&self) -> Result<Version> {
        if !self.exists().await? {
            let message = "the location has no archive; check the URL, or start one with: tidemark archive run";
            return Err(ArchiveError::Refused(message.to_owned()));
        }
        let snapshot = Snapshot::builder_for(&self.root).build(&*self.engine);
        self.version_of(snapshot.map_err(cannot("read the Delta log"))?).await
    }

    /// Creates this table's archive, unless the location has a Delta table.
    pub async fn create_if_absent(&self, table: &TableInfo) -> Result<()> {
        if self.exists().await? {
            return Ok(());
        }
        let created = self.ensure_empty().await.and_then(|()| self.create(table));
        // Another archiver may create it at the same time.
        if created.is_err() && self.exists().await? {
            return Ok(());
        }
        created?;
        // A volume that is not mounted looks the same as a first start.
        tracing::warn!("beginning a new archive; if you expected an existing one, stop and check the URL or the mount");
        Ok(())
    }

    /// Other files may be an archive that has lost its log, and Delta's VACUUM would delete them.
    async fn ensure_empty(&self) -> Result<()> {
        let root = &self.location.root;
        let listing = self.location.objects.list_with_delimiter(Some(root)).await;
        let listing = listing.map_err(cannot("list the archive"))?;
        let objects = listing.objects.iter().map(|object| &object.location);
        let paths = objects.chain(&listing.common_prefixes).filter(|path| *path != root);
        let is_harmless = |name: &str| name.starts_with('.') || ["lost+found", "_delta_log"].contains(&name);
        match paths.filter_map(|path| path.filename()).find(|name| !is_harmless(name)) {
            None => Ok(()),
            Some(name) => Err(ArchiveError::Refused(format!(
                "the location has {name}, but no Delta log; choose an empty location, or restore its _delta_log"
            ))),
        }
    }

    fn create(&self, table: &TableInfo) -> Result<()> {
        if let Some(directory) = &self.location.directory {
            std::fs::create_dir_all(directory).map_err(cannot("create the archive's directory"))?;
        }
        let properties = [
            (FORMAT_PROPERTY, FORMAT),
            (HISTORY_PROPERTY, &table.history),
            (TABLE_PROPERTY, &table.name),
        ];
        create_table(&self.root, TABLE_SCHEMA.clone(), ENGINE_INFO, true)
            .with_table_properties(properties)
            .with_data_layout(DataLayout::partitioned([PARTITION_COLUMN]))
            .build(&*self.engine, Box::new(FileSystemCommitter::new()))
            .and_then(|transaction| transaction.commit(&*self.engine))
            .map(drop)
            .map_err(cannot("create the Delta table"))
    }

    async fn version_of(&self, snapshot: SnapshotRef) -> Result<Version> {
        let problem = match snapshot.metadata_configuration().get(FORMAT_PROPERTY) {
            None => "the location has a Delta table that is not an archive; choose an empty location",
            Some(format) if format != FORMAT => "a later release wrote this archive; upgrade tidemark-archive",
            Some(_) if snapshot.schema() != *TABLE_SCHEMA => {
                "the archive's columns have been altered; undo that with Delta's RESTORE, or choose an empty location"
            }
            Some(_) => {
                let progress = self.read_progress(&snapshot).await?;
                return Ok(Version { snapshot, progress });
            }
        };
        Err(ArchiveError::Refused(problem.to_owned()))
    }
}

impl Version {
    pub fn number(&self) -> u64 {
        self.snapshot.version()
    }

    /// Fails if it is the archive of another table.
    pub fn ensure_table(&self, table: &TableInfo) -> Result<()> {
        let property = |name| {
            self.snapshot
                .metadata_configuration()
                .get(name)
                .map_or("", String::as_str)
        };
        if property(HISTORY_PROPERTY) == table.history {
            return Ok(());
        }
        Err(ArchiveError::Refused(format!(
            "the archive belongs to another table: {} with history {}, not {} with history {}; give each table a \
             location of its own, also one that was created again or restored",
            property(TABLE_PROPERTY),
            property(HISTORY_PROPERTY),
            table.name,
            table.history
        )))
    }
}
