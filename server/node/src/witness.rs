//! Connects automatic failover to object storage, and to the health of the region (R27).

use async_trait::async_trait;
use object_store::aws::AmazonS3Builder;
use object_store::azure::MicrosoftAzureBuilder;
use object_store::gcp::GoogleCloudStorageBuilder;
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::{Error, ObjectStore, ObjectStoreExt, PutMode, RetryConfig};
use std::sync::Arc;
use std::time::Duration;
use tidemark_control::health::unwritable_tables;
use tidemark_replication::WitnessStore;
use tidemark_runtime::{CancellationToken, next_tick};
use tidemark_services::ServiceContext;
use tokio::sync::Semaphore;
use url::Url;

/// The requests to one store at a time. Those to a directory that hangs keep a thread each.
const REQUESTS_MAX: usize = 64;
/// A larger object was not written by Tidemark.
const OBJECT_BYTES_MAX: u64 = 1_024;
const HEALTH_INTERVAL: Duration = Duration::from_millis(500);

struct Location {
    objects: Arc<dyn ObjectStore>,
    root: Path,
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
    async fn get(&self, name: &str) -> Result<Option<String>, String> {
        let get = |objects: Arc<dyn ObjectStore>, path| async move {
            match objects.get(&path).await {
                Ok(found) if found.meta.size > OBJECT_BYTES_MAX => Ok(None),
                Ok(found) => Ok(Some(String::from_utf8_lossy(&found.bytes().await?).into_owned())),
                Err(Error::NotFound { .. }) => Ok(None),
                Err(error) => Err(error),
            }
        };
        self.request(name, get).await
    }

    async fn create(&self, name: &str, content: &str) -> Result<bool, String> {
        let content = content.to_owned();
        let create = |objects: Arc<dyn ObjectStore>, path| async move {
            match objects.put_opts(&path, content.into(), PutMode::Create.into()).await {
                Ok(_) => Ok(true),
                Err(Error::AlreadyExists { .. }) => Ok(false),
                Err(error) => Err(error),
            }
        };
        self.request(name, create).await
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
    async fn a_directory_keeps_the_first_content() {
        let dir = tempfile::tempdir().unwrap();
        let store = open(&format!("file://{}/a b/", dir.path().display())).unwrap();
        assert_eq!(store.get("t/1").await, Ok(None));
        assert_eq!(store.create("t/1", "east").await, Ok(true));
        assert_eq!(store.create("t/1", "west").await, Ok(false));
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
