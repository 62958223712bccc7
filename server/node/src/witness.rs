//! Connects automatic failover to object storage, and to the health of the region (R27).

use async_trait::async_trait;
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::{Error, ObjectStore, ObjectStoreExt, PutMode, UpdateVersion};
use std::fs::{File, TryLockError};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tidemark_control::health::unwritable_tables;
use tidemark_location::{describe, is_immutable};
use tidemark_replication::{WitnessObject, WitnessStore};
use tidemark_runtime::{CancellationToken, next_tick};
use tidemark_services::ServiceContext;
use tokio::sync::Semaphore;

/// The requests to one store at a time. Those to a directory that hangs keep a thread each.
const REQUESTS_MAX: usize = 64;
/// A larger object was not written by Tidemark.
const OBJECT_BYTES_MAX: u64 = 16 << 10;
const HEALTH_INTERVAL: Duration = Duration::from_millis(500);

struct Location {
    objects: Arc<dyn ObjectStore>,
    root: Path,
    /// The store in `objects` as a file system, if the witness is a directory.
    directory: Option<LocalFileSystem>,
    requests: Arc<Semaphore>,
}

/// See [`tidemark_replication::OpenWitness`]. The credentials come from the environment.
pub(crate) fn open(url: &str) -> Result<Arc<dyn WitnessStore>, String> {
    // A relative path would be another directory on each node.
    if !url.contains("://") {
        return Err("it must be a URL, such as az://CONTAINER/PREFIX, s3://BUCKET/PREFIX or file:///PATH".to_owned());
    }
    let opened = tidemark_location::Location::open_witness(url);
    let opened = opened.map_err(|error| format!("{error}; {}", error.action()))?;
    Ok(Arc::new(Location {
        objects: opened.objects,
        directory: opened.directory.map(|_| LocalFileSystem::new()),
        root: opened.root,
        requests: Arc::new(Semaphore::new(REQUESTS_MAX)),
    }))
}

/// Anyone who may describe a table can read the message.
fn explain(error: Error) -> String {
    if is_immutable(&error) {
        return "its container is immutable, and a witness must replace its objects; use a container without a \
                retention policy or a legal hold"
            .to_owned();
    }
    describe(&error)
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
            request.await.map_err(explain)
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
                // It has the same status as a lost race.
                Err(error) if is_immutable(&error) => Err(error),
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
            "s3://secret@bucket",
            "http://secret/",
            "secret",
            "s3:/secret",
        ] {
            assert!(!open(url).err().unwrap().contains("secret"));
        }
    }
}
