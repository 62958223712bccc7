//! The Delta table of an archive.
//!
//! ```text
//! _delta_log/                                  commits and checkpoints
//! _tidemark/NUMBER.json                        a progress object: see `progress`
//! _tidemark/lost/NUMBER.json                   what a RESTORE has removed for good: see `loss`
//! kind=readings/day=2026-03-01/NAME.parquet    the puts with timestamps of that day
//! kind=deletes/day=.../NAME.parquet            all other records; their day is null
//! ```
//!
//! The kernel's calls block the thread.

mod columns;
mod encode;
mod history;
mod loss;
mod maintain;
mod progress;
mod read;
mod sort;
mod vacuum;
mod write;

pub use loss::Loss;
pub use progress::{Conversion, Job, PermanentGap, Progress};
pub use write::{Outcome, PendingFile};

use crate::error::{ArchiveError, Result, cannot};
use crate::record::table_schema;
use delta_kernel::committer::FileSystemCommitter;
use delta_kernel::schema::DataType;
use delta_kernel::transaction::create_table::create_table;
use delta_kernel::transaction::data_layout::DataLayout;
use delta_kernel::{Engine, Snapshot, SnapshotRef};
use delta_kernel_default_engine::DefaultEngineBuilder;
use delta_kernel_default_engine::executor::tokio::TokioMultiThreadExecutor;
use futures::StreamExt;
use object_store::ListResult;
use object_store::path::Path;
use std::sync::Arc;
use tidemark_client::TableInfo;
use tidemark_location::Location;
use url::Url;

const ENGINE_INFO: &str = concat!("tidemark-archive/", env!("CARGO_PKG_VERSION"));
/// The table properties. Only the history identifies the table, because a table can be renamed.
const FORMAT_PROPERTY: &str = "tidemark.format";
const HISTORY_PROPERTY: &str = "tidemark.history";
const TABLE_PROPERTY: &str = "tidemark.table";
/// The version of the old archive that the first round of `convert` copies.
const CONVERTED_PROPERTY: &str = "tidemark.converted_version";

const KIND_COLUMN: &str = "kind";
const DAY_COLUMN: &str = "day";
const COMMIT_DAY_COLUMN: &str = "commit_day";

/// How the files of an archive are partitioned. Both formats have the same columns in their files.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Format {
    /// Release 0.2.0 created these archives.
    ByCommitDay,
    /// The files are partitioned by kind, and by the day of the reading.
    ByDay,
}

impl Format {
    fn property(self) -> &'static str {
        match self {
            Format::ByCommitDay => "1",
            Format::ByDay => "2",
        }
    }

    fn partition_columns(self) -> Vec<(&'static str, DataType)> {
        match self {
            Format::ByCommitDay => vec![(COMMIT_DAY_COLUMN, DataType::DATE)],
            Format::ByDay => vec![(KIND_COLUMN, DataType::STRING), (DAY_COLUMN, DataType::DATE)],
        }
    }
}

/// The table properties that say what an archive contains.
#[derive(PartialEq)]
pub struct Origin {
    pub history: String,
    pub table: String,
    /// The version of the old archive, if this archive is the result of `convert`.
    pub converted_version: Option<u64>,
}

impl From<&TableInfo> for Origin {
    fn from(table: &TableInfo) -> Origin {
        Origin {
            history: table.history.clone(),
            table: table.name.clone(),
            converted_version: None,
        }
    }
}

/// A location that has an archive, or is going to have one.
pub struct Archive {
    location: Location,
    /// The location for the kernel, which uses only the path.
    root: Url,
    engine: Arc<dyn Engine>,
}

/// One version of an archive, as one job sees it.
pub struct Version {
    snapshot: SnapshotRef,
    pub format: Format,
    job: Job,
    /// The job's transaction ID, which rises with each of the job's commits.
    pub transaction: Option<i64>,
    /// `None` before the job's first commit.
    pub progress: Option<Progress>,
}

impl Archive {
    /// Sends no request.
    pub fn open(url: &str) -> Result<Archive> {
        let location = Location::open(url)?;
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
    pub async fn latest(&self, job: &Job) -> Result<Version> {
        if !self.exists().await? {
            let message = "the location has no archive; check the URL and the mount, or begin an archive with: \
                           tidemark archive run --create";
            return Err(ArchiveError::Refused(message.to_owned()));
        }
        self.version_of(self.newest_snapshot()?, job).await
    }

    /// An update of an earlier snapshot would not notice that the store has been restored to an earlier time.
    fn newest_snapshot(&self) -> Result<SnapshotRef> {
        let snapshot = Snapshot::builder_for(&self.root).build(&*self.engine);
        snapshot.map_err(cannot("read the Delta log"))
    }

    /// The objects and the directories directly in `directory`.
    async fn children(&self, directory: &Path) -> Result<ListResult> {
        let listing = self.location.objects.list_with_delimiter(Some(directory)).await;
        listing.map_err(cannot("list the archive"))
    }

    /// An earlier version.
    pub async fn at(&self, number: u64, job: &Job) -> Result<Version> {
        let snapshot = Snapshot::builder_for(&self.root)
            .at_version(number)
            .build(&*self.engine);
        self.version_of(snapshot.map_err(cannot("read the Delta log"))?, job)
            .await
    }

    /// Creates an archive, unless the location has a Delta table.
    pub async fn create_if_absent(&self, origin: &Origin) -> Result<()> {
        if self.exists().await? {
            return Ok(());
        }
        let created = self.ensure_empty().await.and_then(|()| self.create(origin));
        // Another archiver may create it at the same time.
        if created.is_err() && self.exists().await? {
            return Ok(());
        }
        created
    }

    /// Other files may be an archive that has lost its log, and Delta's VACUUM would delete them.
    async fn ensure_empty(&self) -> Result<()> {
        let root = &self.location.root;
        let listing = self.children(root).await?;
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

    fn create(&self, origin: &Origin) -> Result<()> {
        if let Some(directory) = &self.location.directory {
            std::fs::create_dir_all(directory).map_err(cannot("create the archive's directory"))?;
        }
        let mut properties = vec![
            (FORMAT_PROPERTY, Format::ByDay.property().to_owned()),
            (HISTORY_PROPERTY, origin.history.clone()),
            (TABLE_PROPERTY, origin.table.clone()),
        ];
        properties.extend(origin.converted_version.map(|it| (CONVERTED_PROPERTY, it.to_string())));
        let mut added = Format::ByDay.partition_columns();
        added.push((columns::ROW_HEX_COLUMN, DataType::STRING));
        create_table(&self.root, table_schema(&added), ENGINE_INFO, true)
            .with_table_properties(properties)
            .with_data_layout(DataLayout::partitioned([KIND_COLUMN, DAY_COLUMN]))
            .build(&*self.engine, Box::new(FileSystemCommitter::new()))
            .and_then(|transaction| transaction.commit(&*self.engine))
            .map(drop)
            .map_err(cannot("create the Delta table"))
    }

    async fn version_of(&self, snapshot: SnapshotRef, job: &Job) -> Result<Version> {
        let format = format_of(&snapshot)?;
        let transaction = self.transaction_id(&snapshot, job)?;
        Ok(Version {
            progress: self.read_progress(job, transaction).await?,
            job: job.clone(),
            snapshot,
            format,
            transaction,
        })
    }
}

/// Fails unless the table is an archive that this release can use.
fn format_of(snapshot: &Snapshot) -> Result<Format> {
    let refused = |problem: &str| Err(ArchiveError::Refused(problem.to_owned()));
    let Some(property) = snapshot.metadata_configuration().get(FORMAT_PROPERTY) else {
        return refused("the location has a Delta table that is not an archive; choose an empty location");
    };
    let formats = [Format::ByCommitDay, Format::ByDay];
    let Some(format) = formats.into_iter().find(|format| format.property() == property) else {
        return refused("a later release wrote this archive; upgrade tidemark-archive");
    };
    columns::check(snapshot, format)?;
    Ok(format)
}

impl Version {
    /// Whether the table has the column `row_hex`.
    pub fn has_row_hex(&self) -> bool {
        columns::has_row_hex(&self.snapshot)
    }

    pub fn number(&self) -> u64 {
        self.snapshot.version()
    }

    pub fn origin(&self) -> Origin {
        let property = |name| self.snapshot.metadata_configuration().get(name).cloned();
        Origin {
            history: property(HISTORY_PROPERTY).unwrap_or_default(),
            table: property(TABLE_PROPERTY).unwrap_or_default(),
            converted_version: property(CONVERTED_PROPERTY).and_then(|text| text.parse().ok()),
        }
    }

    /// Fails if it is the archive of another table.
    pub fn ensure_table(&self, table: &TableInfo) -> Result<()> {
        let origin = self.origin();
        if origin.history == table.history {
            return Ok(());
        }
        Err(ArchiveError::Refused(format!(
            "the archive belongs to another table: {} with history {}, not {} with history {}; give each table a \
             location of its own, also one that was created again or restored",
            origin.table, origin.history, table.name, table.history
        )))
    }
}
