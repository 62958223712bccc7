//! The location of backups: a directory, or a prefix in S3, Azure Blob Storage or Google Cloud Storage.

use crate::error::{BackupError, Result};
use crate::id::{BackupId, random_suffix};
use crate::manifest::{FileRef, encode_checked, open};
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt};
use object_store::aws::AmazonS3Builder;
use object_store::azure::MicrosoftAzureBuilder;
use object_store::gcp::GoogleCloudStorageBuilder;
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::{ObjectStore, ObjectStoreExt, ObjectStoreScheme};
use std::collections::BTreeMap;
use std::fmt::Display;
use std::ops::Range;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::sync::Arc;
use url::Url;
use xxhash_rust::xxh3::xxh3_128;

/// Appended to the name of a file that has failed its checksum, for a note beside it.
const DAMAGE_NOTE: &str = ".damaged";
const WRONG_CHECKSUM: &str = "does not match its checksum";

/// A location. Each backup is a directory in it, and other contents are ignored.
#[derive(Clone, Debug)]
pub struct Store {
    objects: Arc<dyn ObjectStore>,
    root: Path,
    /// As the user wrote it, without a trailing slash.
    url: String,
    /// Set for a local location.
    directory: Option<PathBuf>,
}

pub(crate) fn checksum(bytes: &[u8]) -> String {
    format!("{:032x}", xxh3_128(bytes))
}

fn invalid_url(url: &str, cause: impl Display) -> BackupError {
    BackupError::rejected(
        format!("cannot use {url} as a location: {cause}"),
        "use a directory, file:///PATH, s3://BUCKET/PREFIX, az://CONTAINER/PREFIX or gs://BUCKET/PREFIX",
    )
}

/// True for `s3://KEY:SECRET@bucket` and for a query or a fragment such as `?sig=`. It reads the text, because a secret
/// with a slash is no valid URL.
fn may_hold_secret(url: &str) -> bool {
    let rest = url
        .split_once(":/")
        .map_or("", |(_, rest)| rest.trim_start_matches('/'));
    let user = rest.split_once('@').map_or("", |(user, _)| user);
    rest.contains(['?', '#']) || user.split('/').next().is_some_and(|name| name.contains(':'))
}

impl Store {
    /// Opens a URL or a directory path, with the credentials in the environment. Sends no request. A URL with a
    /// password or a query is rejected, so that no message can repeat a secret.
    pub fn open(url: &str) -> Result<Store> {
        if may_hold_secret(url) {
            return Err(BackupError::rejected(
                "the URL has a password or a query, which Tidemark does not use",
                "remove it, and set credentials in the environment, such as AWS_SECRET_ACCESS_KEY or \
                 AZURE_STORAGE_SAS_KEY",
            ));
        }
        if !url.contains("://") {
            if ["s3:/", "az:/", "gs:/"].iter().any(|typo| url.starts_with(typo)) {
                return Err(invalid_url(url, "the scheme needs two slashes"));
            }
            return Store::local(url, PathBuf::from(url));
        }
        let parsed = Url::parse(url).map_err(|error| invalid_url(url, error))?;
        if parsed.scheme() == "file" {
            let directory = parsed.to_file_path();
            return Store::local(url, directory.map_err(|()| invalid_url(url, "it names a host"))?);
        }
        let (scheme, root) = ObjectStoreScheme::parse(&parsed).map_err(|error| invalid_url(url, error))?;
        let failed = |error: object_store::Error| BackupError::Store {
            file: url.to_owned(),
            cause: error.to_string(),
        };
        let objects: Arc<dyn ObjectStore> = match scheme {
            ObjectStoreScheme::AmazonS3 => Arc::new(AmazonS3Builder::from_env().with_url(url).build().map_err(failed)?),
            ObjectStoreScheme::MicrosoftAzure => Arc::new(
                MicrosoftAzureBuilder::from_env()
                    .with_url(url)
                    .build()
                    .map_err(failed)?,
            ),
            ObjectStoreScheme::GoogleCloudStorage => Arc::new(
                GoogleCloudStorageBuilder::from_env()
                    .with_url(url)
                    .build()
                    .map_err(failed)?,
            ),
            _ => return Err(invalid_url(url, "the scheme is not supported")),
        };
        Ok(Store::new(objects, root, url))
    }

    fn local(url: &str, directory: PathBuf) -> Result<Store> {
        let directory = directory.canonicalize().or_else(|_| std::path::absolute(&directory));
        let directory = directory.map_err(|error| invalid_url(url, error))?;
        let root = Path::from_absolute_path(&directory).map_err(|error| invalid_url(url, error))?;
        Ok(Store {
            directory: Some(directory),
            ..Store::new(Arc::new(LocalFileSystem::new().with_fsync(true)), root, url)
        })
    }

    pub(crate) fn new(objects: Arc<dyn ObjectStore>, root: Path, url: &str) -> Store {
        Store {
            objects,
            root,
            url: url.trim_end_matches('/').to_owned(),
            directory: None,
        }
    }

    /// The location as it was given.
    pub fn url(&self) -> &str {
        &self.url
    }

    /// The store that contains the location.
    pub fn objects(&self) -> &Arc<dyn ObjectStore> {
        &self.objects
    }

    /// The location's path in [`Store::objects`].
    pub fn root(&self) -> &Path {
        &self.root
    }

    /// The absolute path of a local location.
    pub fn local_path(&self) -> Option<&std::path::Path> {
        self.directory.as_deref()
    }

    fn prefix(&self, id: &BackupId) -> Path {
        self.root.clone().join(id.to_string())
    }

    pub(crate) fn damaged(&self, id: &BackupId, name: &str, problem: impl Into<String>) -> BackupError {
        BackupError::Damaged {
            file: format!("{}/{id}/{name}", self.url),
            problem: problem.into(),
        }
    }

    fn failed(&self, id: &BackupId, name: &str, cause: impl Display) -> BackupError {
        BackupError::Store {
            file: format!("{}/{id}/{name}", self.url),
            cause: cause.to_string(),
        }
    }

    /// Writes a file atomically and durably.
    pub(crate) async fn put(&self, id: &BackupId, name: &str, bytes: Vec<u8>) -> Result<FileRef> {
        let file = FileRef {
            name: name.to_owned(),
            offset: None,
            bytes: bytes.len() as u64,
            checksum: checksum(&bytes),
        };
        self.put_object(id, name, vec![bytes.into()]).await?;
        Ok(file)
    }

    /// Writes pages as one file, like [`Store::put`]. Each page has its own checksum.
    pub(crate) async fn put_object(&self, id: &BackupId, name: &str, pages: Vec<Bytes>) -> Result<()> {
        let written = self
            .objects
            .put(&self.prefix(id).join(name), pages.into_iter().collect())
            .await;
        written.map_err(|error| self.failed(id, name, error))?;
        self.set_mode(id, name, 0o600).await;
        Ok(())
    }

    /// Copies a file of this size to another backup, within the store. A directory gets a hard link.
    pub(crate) async fn copy(&self, from: &BackupId, to: &BackupId, name: &str, bytes: u64) -> Result<()> {
        let (source, target) = (self.prefix(from).join(name), self.prefix(to).join(name));
        let copied = self.objects.copy(&source, &target).await;
        copied.map_err(|error| self.failed(from, name, error))?;
        self.check_size(to, name, bytes, self.size(to, name).await?)
    }

    async fn size(&self, id: &BackupId, name: &str) -> Result<Option<u64>> {
        match self.objects.head(&self.prefix(id).join(name)).await {
            Ok(found) => Ok(Some(found.size)),
            Err(object_store::Error::NotFound { .. }) => Ok(None),
            Err(error) => Err(self.failed(id, name, error)),
        }
    }

    /// Closes the directory of a local backup to other users, as a data directory is. Call it before writing cells.
    pub(crate) async fn make_private(&self, id: &BackupId) {
        self.set_mode(id, "", 0o700).await;
    }

    /// Some network file systems have no modes, so a failure is ignored.
    async fn set_mode(&self, id: &BackupId, name: &str, mode: u32) {
        if let Some(directory) = &self.directory {
            let path = directory.join(id.to_string()).join(name);
            let _ = tokio::fs::set_permissions(path, PermissionsExt::from_mode(mode)).await;
        }
    }

    /// A file and the time of its last change in milliseconds, or `None` if it does not exist.
    pub(crate) async fn get(&self, id: &BackupId, name: &str) -> Result<Option<(Bytes, i64)>> {
        let found = match self.objects.get(&self.prefix(id).join(name)).await {
            Ok(found) => found,
            Err(object_store::Error::NotFound { .. }) => return Ok(None),
            Err(error) => return Err(self.failed(id, name, error)),
        };
        let modified_ms = found.meta.last_modified.timestamp_millis();
        let bytes = found.bytes().await.map_err(|error| self.failed(id, name, error))?;
        Ok(Some((bytes, modified_ms)))
    }

    /// The time by the store's own clock, which is the one that dates leases. Briefly adds a file to a backup.
    pub(crate) async fn now_ms(&self, id: &BackupId) -> Result<i64> {
        let name = format!("clock-{:06x}", random_suffix());
        self.put(id, &name, Vec::new()).await?;
        let found = self.get(id, &name).await?;
        self.delete(id, vec![name.clone()]).await?;
        let (_, modified_ms) = found.ok_or_else(|| self.failed(id, &name, "another prune has removed it"))?;
        Ok(modified_ms)
    }

    /// Reads a file or a page and compares it with its checksum. Damage is noted beside the file if the location is
    /// writable, so that no later backup builds on it and no prune relies on it (INV-93).
    pub(crate) async fn read(&self, id: &BackupId, file: &FileRef) -> Result<Bytes> {
        let read = self.read_checked(id, file).await;
        if matches!(&read, Err(BackupError::Damaged { problem, .. }) if problem == WRONG_CHECKSUM) {
            let _ = self
                .put(id, &format!("{}{DAMAGE_NOTE}", file.name), encode_checked(file)?)
                .await;
        }
        read
    }

    /// Reads those files again for which `names` has a note of damage. A note does not outlive a repair that way.
    pub(crate) async fn check_noted(&self, id: &BackupId, names: impl Iterator<Item = &String>) -> Result<()> {
        for name in names.filter(|name| name.ends_with(DAMAGE_NOTE)) {
            if let Some(file) = self.get(id, name).await?.and_then(|(bytes, _)| open(&bytes).ok()) {
                self.read_checked(id, &file).await?;
            }
        }
        Ok(())
    }

    /// Like [`Store::read`], without the note.
    pub(crate) async fn read_checked(&self, id: &BackupId, file: &FileRef) -> Result<Bytes> {
        let found = match file.offset {
            Some(offset) => {
                self.get_range(id, &file.name, offset..offset.saturating_add(file.bytes))
                    .await?
            }
            None => self.get(id, &file.name).await?.map(|(bytes, _)| bytes),
        };
        self.check_size(
            id,
            &file.name,
            file.bytes,
            found.as_ref().map(|bytes| bytes.len() as u64),
        )?;
        let intact = found.filter(|bytes| checksum(bytes) == file.checksum);
        intact.ok_or_else(|| self.damaged(id, &file.name, WRONG_CHECKSUM))
    }

    async fn get_range(&self, id: &BackupId, name: &str, range: Range<u64>) -> Result<Option<Bytes>> {
        let read = self.objects.get_range(&self.prefix(id).join(name), range.clone()).await;
        if matches!(&read, Ok(bytes) if bytes.len() as u64 == range.end - range.start) {
            return Ok(read.ok());
        }
        // Stores differ in how they report a range beyond the end, so the size tells damage from a failure.
        match self.size(id, name).await? {
            Some(size) if size < range.end => Err(self.damaged(id, name, "is too short")),
            Some(_) => read.map(Some).map_err(|error| self.failed(id, name, error)),
            None => Ok(None),
        }
    }

    pub(crate) fn check_size(&self, id: &BackupId, name: &str, expected: u64, found: Option<u64>) -> Result<()> {
        match found {
            Some(bytes) if bytes == expected => Ok(()),
            Some(bytes) => Err(self.damaged(id, name, format!("has {bytes} bytes instead of {expected}"))),
            None => Err(self.damaged(id, name, "is missing")),
        }
    }

    /// The backups' directories, in the order of their IDs.
    pub(crate) async fn ids(&self) -> Result<Vec<BackupId>> {
        let listed = self.objects.list_with_delimiter(Some(&self.root)).await;
        let listed = listed.map_err(|error| BackupError::Store {
            file: self.url.clone(),
            cause: error.to_string(),
        })?;
        let names = listed.common_prefixes.iter().filter_map(Path::filename);
        let mut ids: Vec<BackupId> = names.filter_map(|name| name.parse().ok()).collect();
        ids.sort();
        Ok(ids)
    }

    /// The size of each file of a backup, by name.
    pub(crate) async fn sizes(&self, id: &BackupId) -> Result<BTreeMap<String, u64>> {
        let files = self.objects.list(Some(&self.prefix(id)));
        let sizes = files.map_ok(|file| (file.location.filename().unwrap_or_default().to_owned(), file.size));
        sizes.try_collect().await.map_err(|error| self.failed(id, "", error))
    }

    /// Deletes files. Missing ones are skipped.
    pub(crate) async fn delete(&self, id: &BackupId, names: Vec<String>) -> Result<()> {
        let prefix = self.prefix(id);
        let paths = names.into_iter().map(move |name| Ok(prefix.clone().join(name)));
        let mut results = self.objects.delete_stream(futures::stream::iter(paths).boxed());
        while let Some(result) = results.next().await {
            match result {
                Ok(_) | Err(object_store::Error::NotFound { .. }) => {}
                Err(error) => return Err(self.failed(id, "", error)),
            }
        }
        Ok(())
    }

    /// Deletes a backup's directory.
    pub(crate) async fn delete_all(&self, id: &BackupId) -> Result<()> {
        self.delete(id, self.sizes(id).await?.into_keys().collect()).await?;
        // Listings omit the temporary files of an interrupted local write.
        let Some(directory) = &self.directory else {
            return Ok(());
        };
        match tokio::fs::remove_dir_all(directory.join(id.to_string())).await {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(self.failed(id, "", error)),
            _ => Ok(()),
        }
    }
}
