//! # tidemark-location: directories and object stores by URL
//!
//! The one opener of backups, export, import and the witness (ADR 99). docs/operations/object-storage.md lists the URLs
//! and the credentials.
//!
//! **Must not know:** what is stored.
//!
//! | Module | Contents |
//! |---|---|
//! | `azure` | the `AZURE_*` variables, including the connection string |
//! | `message` | the errors of a store as text without secrets |
//! | `retry` | when a request is repeated, and when it times out |

mod azure;
mod message;
mod retry;

pub use azure::azure_signature_expiry;
pub use message::{describe, is_immutable};

use object_store::aws::AmazonS3Builder;
use object_store::client::{HttpConnector, ReqwestConnector};
use object_store::gcp::GoogleCloudStorageBuilder;
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::{ObjectStore, ObjectStoreScheme, RetryConfig};
use std::path::PathBuf;
use std::sync::Arc;
use url::Url;

/// A directory, or a prefix in S3, Azure Blob Storage or Google Cloud Storage.
#[derive(Clone, Debug)]
pub struct Location {
    /// The store that contains it.
    pub objects: Arc<dyn ObjectStore>,
    /// The location's path in `objects`.
    pub root: Path,
    /// The absolute path of a local location.
    pub directory: Option<PathBuf>,
}

/// Why a location cannot be opened. No variant has a secret.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// The URL may hold a secret, so the caller must not repeat it.
    #[error("the location has a key, a password or a query, which Tidemark does not use")]
    Secret,
    /// The URL is malformed, or has another scheme.
    #[error("{0}")]
    Url(String),
    /// The variables of the store are incomplete or malformed.
    #[error("{0}")]
    Settings(String),
}

/// A name with one of these endings is a file, and not a host.
const FILE_ENDINGS: [&str; 8] = [".parquet", ".csv", ".tsv", ".txt", ".json", ".jsonl", ".ndjson", ".gz"];

/// The next step after a request to a store has failed.
pub const ACCESS_ACTION: &str =
    "check the location, its free space, and the AWS_*, AZURE_* or GOOGLE_* environment variables";

impl OpenError {
    /// The next step.
    pub fn action(&self) -> &'static str {
        match self {
            OpenError::Secret => {
                "remove it, and set credentials in the environment, such as AWS_SECRET_ACCESS_KEY or \
                 AZURE_STORAGE_SAS_KEY"
            }
            OpenError::Url(_) => {
                "use /PATH, ./PATH, file:///PATH, s3://BUCKET/PREFIX, az://CONTAINER/PREFIX or gs://BUCKET/PREFIX"
            }
            OpenError::Settings(_) => ACCESS_ACTION,
        }
    }

    fn url(cause: impl ToString) -> OpenError {
        OpenError::Url(cause.to_string())
    }
}

impl From<object_store::Error> for OpenError {
    fn from(error: object_store::Error) -> OpenError {
        OpenError::Settings(describe(&error))
    }
}

impl Location {
    /// Opens a URL or a path, with the credentials in the environment. Sends no request, and touches the file system
    /// only for a path.
    ///
    /// A request is retried for four minutes, and times out after 30 s of silence. If the store has never responded,
    /// the request fails after a few attempts.
    pub fn open(url: &str) -> Result<Location, OpenError> {
        Location::open_with(url, retry::config(), retry::Connector::default())
    }

    /// Like [`Location::open`], but a request is retried only once: the witness's callers retry, and have only seconds.
    pub fn open_witness(url: &str) -> Result<Location, OpenError> {
        let retry = RetryConfig {
            max_retries: 1,
            ..RetryConfig::default()
        };
        Location::open_with(url, retry, ReqwestConnector::default())
    }

    fn open_with(url: &str, retry: RetryConfig, http: impl HttpConnector) -> Result<Location, OpenError> {
        check_location(url)?;
        if !url.contains("://") {
            return Location::local(&resolved(url.as_ref()));
        }
        let parsed = Url::parse(url).map_err(OpenError::url)?;
        if parsed.scheme() == "file" {
            return Location::local(&parsed.to_file_path().map_err(|()| OpenError::url("it names a host"))?);
        }
        let unsupported = || OpenError::url("the scheme or the path is not supported");
        let (scheme, root) = ObjectStoreScheme::parse(&parsed).map_err(|_| unsupported())?;
        let objects: Arc<dyn ObjectStore> = match scheme {
            // Only Azure has a use for the part before an `@`: the container.
            ObjectStoreScheme::MicrosoftAzure => {
                let builder = azure::builder(&parsed, &azure::variables())?.with_http_connector(http);
                Arc::new(builder.with_url(url).with_retry(retry).build()?)
            }
            _ if !parsed.username().is_empty() => return Err(OpenError::Secret),
            ObjectStoreScheme::AmazonS3 => {
                let builder = AmazonS3Builder::from_env().with_http_connector(http);
                Arc::new(builder.with_url(url).with_retry(retry).build()?)
            }
            ObjectStoreScheme::GoogleCloudStorage => {
                let builder = GoogleCloudStorageBuilder::from_env().with_http_connector(http);
                Arc::new(builder.with_url(url).with_retry(retry).build()?)
            }
            _ => return Err(unsupported()),
        };
        Ok(Location {
            objects,
            root,
            directory: None,
        })
    }

    fn local(path: &std::path::Path) -> Result<Location, OpenError> {
        let directory = std::path::absolute(path).map_err(OpenError::url)?;
        Ok(Location {
            objects: Arc::new(LocalFileSystem::new().with_fsync(true)),
            root: Path::from_absolute_path(&directory).map_err(OpenError::url)?,
            directory: Some(directory),
        })
    }
}

/// Fails if `text` may hold a secret, or is neither a URL nor clearly a path. Otherwise a connection string or a host
/// name would become a local directory. The caller must not repeat a text that fails.
pub fn check_location(text: &str) -> Result<(), OpenError> {
    if may_hold_secret(text) {
        return Err(OpenError::Secret);
    }
    if ["s3:/", "az:/", "gs:/"].iter().any(|typo| text.starts_with(typo)) && !text.contains("://") {
        return Err(OpenError::url("the scheme needs two slashes"));
    }
    if text.contains("://") || text.starts_with(['/', '.']) {
        return Ok(());
    }
    let first = text.split('/').next().unwrap_or_default();
    let is_file = first == text && FILE_ENDINGS.iter().any(|end| text.to_ascii_lowercase().ends_with(end));
    let may_be_host = first.contains('.') && !is_file && !std::path::Path::new(first).exists();
    let may_be_url = text.contains(['?', ';']) || text.contains("//") || first.contains([':', '=', '@']);
    if may_be_host || may_be_url || first.contains('$') || first.starts_with(['~', '\\']) {
        return Err(OpenError::url(
            "it is no URL, and a local path of this form must begin with / or ./",
        ));
    }
    Ok(())
}

/// Resolves `..` and links in the part of a path that exists, because the path of an object cannot contain `..`.
fn resolved(path: &std::path::Path) -> PathBuf {
    let resolve = |start: &std::path::Path| {
        let mut resolved = start.canonicalize().ok()?;
        resolved.extend(path.strip_prefix(start).ok()?);
        Some(resolved)
    };
    path.ancestors().find_map(resolve).unwrap_or_else(|| path.to_owned())
}

/// True for `s3://KEY:SECRET@bucket`, for a query or a fragment such as `?sig=`, and for Azure's connection strings. It
/// reads the text, because a secret with a slash is no valid URL.
pub fn may_hold_secret(url: &str) -> bool {
    let lowercase = url.to_ascii_lowercase();
    if ["accountkey=", "sharedaccesssignature=", "?sig=", "&sig="]
        .iter()
        .any(|key| lowercase.contains(key))
    {
        return true;
    }
    let rest = url
        .split_once(":/")
        .map_or("", |(_, rest)| rest.trim_start_matches('/'));
    let user = rest.split_once('@').map_or("", |(user, _)| user);
    rest.contains(['?', '#']) || user.split('/').next().is_some_and(|name| name.contains(':'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_file_may_be_in_the_parent_directory() {
        let location = Location::open("../new/x.parquet").unwrap();
        let parent = std::fs::canonicalize("..").unwrap();
        assert_eq!(location.directory, Some(parent.join("new/x.parquet")));
    }

    #[test]
    fn a_location_is_local_only_if_it_clearly_is_a_path() {
        for path in [
            "backups",
            "lake/day=1",
            "a.parquet",
            "./a.b/c",
            "/a=b",
            "../x",
            "Cargo.toml",
        ] {
            assert!(check_location(path).is_ok(), "{path}");
        }
        for text in [
            "DefaultEndpointsProtocol=https;AccountName=a;AccountKey=SECRET==",
            "BlobEndpoint=https://a.blob.core.windows.net/;SharedAccessSignature=SECRET",
            "./AccountKey=SECRET",
            "a.blob.core.windows.net/backups?sv=1&sig=SECRET",
            "a.blob.core.windows.net/backups",
            "a.blob.core.windows.net",
            "s3:bucket",
            "s3//bucket/x",
            "bucket/x?KEY=SECRET",
            r"\\nas\share",
            "user@host:backups",
            "~/backups",
            "$URL/backups",
        ] {
            let error = Location::open(text).unwrap_err();
            assert!(!error.to_string().contains("SECRET"), "{text}");
        }
    }

    #[test]
    fn every_form_of_an_azure_url_has_the_same_root() {
        for url in [
            "abfss://lake@plant.dfs.core.windows.net/a/b",
            "az://lake@plant.blob.core.windows.net/a/b/",
            "https://plant.blob.core.windows.net/lake/a/b",
        ] {
            let location = Location::open(url).unwrap();
            assert_eq!(location.root.as_ref(), "a/b", "{url}");
        }
    }
}
