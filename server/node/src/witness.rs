//! Connects automatic failover to object storage, and to the health of the region (R27).

use async_trait::async_trait;
use object_store::aws::AmazonS3Builder;
use object_store::azure::MicrosoftAzureBuilder;
use object_store::gcp::GoogleCloudStorageBuilder;
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::{Error, ObjectStore, ObjectStoreExt, PutMode, RetryConfig, UpdateVersion};
use std::fs::{File, TryLockError};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tidemark_control::health::unwritable_tables;
use tidemark_replication::{WitnessObject, WitnessStore};
use tidemark_runtime::{CancellationToken, next_tick};
use tidemark_services::ServiceContext;
use tokio::sync::Semaphore;
use url::Url;

/// The requests to one store at a time. Those to a directory that hangs keep a thread each.
const REQUESTS_MAX: usize = 64;
/// A larger object was not written by Tidemark.
const OBJECT_BYTES_MAX: u64 = 16 << 10;
const HEALTH_INTERVAL: Duration = Duration::from_millis(500);

struct Location {
    objects: Arc<dyn ObjectStore>,
    root: Path,
    /// The same as `objects`, if the witness is a directory.
    directory: Option<LocalFileSystem>,
    requests: Arc<Semaphore>,
}

/// See [`tidemark_replication::OpenWitness`]. The credentials come from the environment.
pub(crate) fn open(url: &str) -> Result<Arc<dyn WitnessStore>, String> {
    let invalid = || {
        "its URL must be s3://BUCKET/PREFIX, az://CONTAINER/PREFIX, gs://BUCKET/PREFIX or file:///PATH, \
        without credentials or a query"
            .to_owned()
    };
    let parsed = Url::parse(url)
        .ok()
        .filter(|_| !url.contains(['@', '?', '#']))
        .ok_or_else(invalid)?;
    // The callers retry, and have only seconds.
    let retry = RetryConfig {
        max_retries: 1,
        ..RetryConfig::default()
    };
    let objects: Arc<dyn ObjectStore> = match (parsed.scheme(), parsed.has_host()) {
        ("s3", true) => Arc::new(
            AmazonS3Builder::from_env()
                .with_url(url)
                .with_retry(retry)
                .build()
                .map_err(describe)?,
        ),
        ("az", true) => Arc::new(
            MicrosoftAzureBuilder::from_env()
                .with_url(url)
                .with_retry(retry)
                .build()
                .map_err(describe)?,
        ),
        ("gs", true) => Arc::new(
            GoogleCloudStorageBuilder::from_env()
                .with_url(url)
                .with_retry(retry)
                .build()
                .map_err(describe)?,
        ),
        ("file", false) => Arc::new(LocalFileSystem::new().with_fsync(true)),
        _ => return Err(invalid()),
    };
    Ok(Arc::new(Location {
        objects,
        directory: (parsed.scheme() == "file").then(LocalFileSystem::new),
        root: Path::from_url_path(parsed.path()).map_err(|_| invalid())?,
        requests: Arc::new(Semaphore::new(REQUESTS_MAX)),
    }))
}

/// The message without the queries of URLs, which may hold a signature. Anyone who may describe a table can read it.
fn describe(error: Error) -> String {
    let message = error.to_string();
    let words = message
        .split_whitespace()
        .map(|word| word.split('?').next().unwrap_or_default());
    words.collect::<Vec<_>>().join(" ")
}

impl Location {
    /// Runs a request in a task, which keeps its permit even if the caller gives up.
    async fn request<T: Send + 'static, F>(
        &self,
        name: &str,
        request: impl FnOnce(Arc<dyn ObjectStore>, Path) -> F,
    ) -> Result<T, String>
    where
        F: Future<Output = Result<T, Error>> + Send + 'static,
    {
        let permit = self.requests.clone().acquire_owned().await;
        let request = request(
            self.objects.clone(),
            name.split('/').fold(self.root.clone(), Path::join),
        );
        let task = tokio::spawn(async move {
            let _permit = permit;
            request.await.map_err(describe)
        });
        task.await.map_err(|error| error.to_string())?
    }
}

#[async_trait]
impl WitnessStore for Location {
    async fn get(&self, name: &str) -> Result<Option<WitnessObject>, String> {
        let is_directory = self.directory.is_some();
        let get = |objects: Arc<dyn ObjectStore>, path| async move {
            let found = match objects.get(&path).await {
                Ok(found) if found.meta.size <= OBJECT_BYTES_MAX => found,
                Ok(_) | Err(Error::NotFound { .. }) => return Ok(None),
                Err(error) => return Err(error),
            };
            // Google Cloud Storage takes the version as the condition, and the others take the ETag.
            let tags = [&found.meta.e_tag, &found.meta.version].map(|tag| tag.clone().unwrap_or_default());
            let content = String::from_utf8_lossy(&found.bytes().await?).into_owned();
            // The ETag of a file can repeat, because it comes from the inode, the time and the size.
            let version = if is_directory { content.clone() } else { tags.join("\n") };
            Ok(Some(WitnessObject { content, version }))
        };
        self.request(name, get).await
    }

    async fn put(&self, name: &str, content: &str, version: Option<&str>) -> Result<bool, String> {
        let (content, version) = (content.to_owned(), version.map(str::to_owned));
        let directory = self.directory.clone();
        let put = |objects: Arc<dyn ObjectStore>, path: Path| async move {
            let mut lock = None;
            let mode = match (version, directory) {
                (None, _) => PutMode::Create,
                (Some(version), None) => {
                    let mut tags = version.split('\n').map(|tag| (!tag.is_empty()).then(|| tag.to_owned()));
                    PutMode::Update(UpdateVersion {
                        e_tag: tags.next().flatten(),
                        version: tags.next().flatten(),
                    })
                }
                (Some(version), Some(directory)) => {
                    lock = try_lock(directory.path_to_filesystem(&path)?).await?;
                    if lock.is_none() || objects.get(&path).await?.bytes().await? != version {
                        return Ok(false);
                    }
                    PutMode::Overwrite
                }
            };
            let result = objects.put_opts(&path, content.into(), mode.into()).await;
            drop(lock);
            match result {
                Ok(_) => Ok(true),
                Err(Error::AlreadyExists { .. } | Error::Precondition { .. }) => Ok(false),
                Err(error) => Err(error),
            }
        };
        self.request(name, put).await
    }
}

/// Locks the file beside `object`, because a directory has no conditional put. `None` if another writer holds it.
async fn try_lock(object: PathBuf) -> Result<Option<File>, Error> {
    let failed = |source: std::io::Error| Error::Generic {
        store: "directory",
        source: source.into(),
    };
    let created = tokio::fs::File::create(object.with_extension("lock")).await;
    let file = created.map_err(failed)?.into_std().await;
    match file.try_lock() {
        Ok(()) => Ok(Some(file)),
        Err(TryLockError::WouldBlock) => Ok(None),
        Err(TryLockError::Error(error)) => Err(failed(error)),
    }
}

/// Tells replication which tables the region cannot write, until `shutdown`.
pub(crate) async fn report_unwritable(context: ServiceContext, shutdown: CancellationToken) {
    while shutdown
        .run_until_cancelled(next_tick(&context.clock, HEALTH_INTERVAL))
        .await
        .is_some()
    {
        let (observed, age) = (context.region.get(), context.region.age(context.clock.monotonic()));
        context
            .replicator
            .set_unwritable(unwritable_tables(&context.catalog.view(), &observed, age));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_directory_replaces_only_the_version_that_was_read() {
        let dir = tempfile::tempdir().unwrap();
        let store = open(&format!("file://{}/a b/", dir.path().display())).unwrap();
        assert_eq!(store.get("t/1").await, Ok(None));
        assert_eq!(store.put("t/1", "none", None).await, Ok(true));
        assert_eq!(store.put("t/1", "west", None).await, Ok(false));
        let version = store.get("t/1").await.unwrap().unwrap().version;
        assert_eq!(store.put("t/1", "east", Some(&version)).await, Ok(true));
        assert_eq!(store.put("t/1", "west", Some(&version)).await, Ok(false));
        assert_eq!(std::fs::read_to_string(dir.path().join("a b/t/1")).unwrap(), "east");
    }

    #[test]
    fn a_url_with_a_secret_or_another_scheme_is_rejected() {
        for url in [
            "s3://key:secret@bucket",
            "az://container?sig=secret",
            "http://secret/",
            "secret",
            "s3:/secret",
        ] {
            assert!(!open(url).err().unwrap().contains("secret"));
        }
    }
}
