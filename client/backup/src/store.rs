//! The location of backups: a directory, or a prefix in S3, Azure Blob Storage or Google Cloud Storage.
//!
//! Taking and restoring a backup must work where a file can only be created (ADR 99).

use crate::error::{BackupError, Result};
use crate::id::{BackupId, random_suffix};
use crate::lease::LEASE_MS;
use crate::manifest::{FileRef, encode_checked, open};
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt};
use object_store::path::Path;
use object_store::{ObjectStore, ObjectStoreExt, PutPayload};
use std::collections::BTreeMap;
use std::ops::Range;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::sync::Arc;
use tidemark_location::{Location, OpenError, describe, is_immutable};
use xxhash_rust::xxh3::xxh3_128;

/// Appended to the name of a file that has failed its checksum, for a note beside it.
const DAMAGE_NOTE: &str = ".damaged";
const WRONG_CHECKSUM: &str = "does not match its checksum";
const CLOCK_PREFIX: &str = "clock-";

/// The files of a backup, by name.
pub(crate) type Files = BTreeMap<String, Listed>;

pub(crate) struct Listed {
    pub(crate) bytes: u64,
    pub(crate) modified_ms: i64,
}

/// A location. Each backup is a directory in it, and other contents are ignored.
#[derive(Clone, Debug)]
pub struct Store {
    objects: Arc<dyn ObjectStore>,
    root: Path,
    /// The URL as the user wrote it, without a trailing slash.
    url: String,
    /// The directory, if the location is local.
    directory: Option<PathBuf>,
}

pub(crate) fn checksum(bytes: &[u8]) -> String {
    format!("{:032x}", xxh3_128(bytes))
}

pub(crate) fn sizes_of(files: &Files) -> BTreeMap<String, u64> {
    files.iter().map(|(name, file)| (name.clone(), file.bytes)).collect()
}

fn failed_at(file: String, cause: &dyn std::error::Error) -> BackupError {
    if is_immutable(cause) {
        return BackupError::Immutable { file };
    }
    let cause = describe(cause);
    BackupError::Store { file, cause }
}

/// Whether a read was refused for good. For an archive tier, Azure responds with 409 and S3 with 403.
fn is_refusal(error: &object_store::Error) -> bool {
    let mut cause = std::error::Error::source(error);
    while let Some(next) = cause {
        if let Some(local) = next.downcast_ref::<std::io::Error>() {
            return local.kind() == std::io::ErrorKind::PermissionDenied;
        }
        cause = next.source();
    }
    matches!(
        error,
        object_store::Error::AlreadyExists { .. } | object_store::Error::PermissionDenied { .. }
    )
}

impl Store {
    /// Opens a URL or a directory path, with the credentials in the environment. Sends no request. A URL with a
    /// password or a query is rejected, so that no message can repeat a secret.
    pub fn open(url: &str) -> Result<Store> {
        let opened = Location::open(url).map_err(|error| match &error {
            OpenError::Secret => BackupError::rejected(error.to_string(), error.action()),
            OpenError::Url(_) => BackupError::rejected(format!("cannot use the location: {error}"), error.action()),
            OpenError::Settings(_) => failed_at(url.to_owned(), &error),
        })?;
        Ok(Store {
            directory: opened.directory,
            ..Store::new(opened.objects, opened.root, url)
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

    /// Reads a small file that belongs to no backup; `None` if it does not exist.
    pub async fn read_loose(&self, name: &str) -> Result<Option<Bytes>> {
        let read = async { self.objects.get(&self.root.clone().join(name)).await?.bytes().await };
        match read.await {
            Ok(bytes) => Ok(Some(bytes)),
            Err(object_store::Error::NotFound { .. }) => Ok(None),
            Err(error) => Err(failed_at(format!("{}/{name}", self.url), &error)),
        }
    }

    /// Replaces a file that belongs to no backup atomically, or deletes it if `content` is `None`.
    pub async fn replace_loose(&self, name: &str, content: Option<Vec<u8>>) -> Result<()> {
        let path = self.root.clone().join(name);
        let outcome = match content {
            Some(bytes) => self.objects.put(&path, bytes.into()).await.map(drop),
            None => match self.objects.delete(&path).await {
                Err(object_store::Error::NotFound { .. }) => Ok(()),
                deleted => deleted,
            },
        };
        outcome.map_err(|error| failed_at(format!("{}/{name}", self.url), &error))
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

    fn failed(&self, id: &BackupId, name: &str, cause: impl std::error::Error) -> BackupError {
        failed_at(format!("{}/{id}/{name}", self.url), &cause)
    }

    fn read_failed(&self, id: &BackupId, name: &str, error: object_store::Error) -> BackupError {
        if !is_refusal(&error) {
            return self.failed(id, name, error);
        }
        // The library words every 409 as "already exists".
        let cause = std::error::Error::source(&error).unwrap_or(&error);
        BackupError::Offline {
            file: format!("{}/{id}/{name}", self.url),
            cause: describe(cause),
        }
    }

    /// Fails if the largest file of a backup is offline. An archive tier may leave the small files, as S3's does.
    pub(crate) async fn check_online(&self, id: &BackupId, files: &Files) -> Result<()> {
        let Some((name, _)) = files.iter().max_by_key(|(_, file)| file.bytes) else {
            return Ok(());
        };
        match self.objects.get_range(&self.prefix(id).join(name.as_str()), 0..1).await {
            Ok(_) | Err(object_store::Error::NotFound { .. }) => Ok(()),
            Err(error) => Err(self.read_failed(id, name, error)),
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
        let payload: PutPayload = pages.into_iter().collect();
        if let Err(error) = self.objects.put(&self.prefix(id).join(name), payload.clone()).await {
            // The library repeats a put whose response was lost, and an immutable container refuses the repetition.
            let stored = if is_immutable(&error) {
                self.get(id, name).await?
            } else {
                None
            };
            if stored.is_none_or(|(bytes, _)| bytes != Bytes::from(payload)) {
                return Err(self.failed(id, name, error));
            }
        }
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

    pub(crate) async fn size(&self, id: &BackupId, name: &str) -> Result<Option<u64>> {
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
            Err(error) => return Err(self.read_failed(id, name, error)),
        };
        let modified_ms = found.meta.last_modified.timestamp_millis();
        let bytes = found.bytes().await.map_err(|error| self.failed(id, name, error))?;
        Ok(Some((bytes, modified_ms)))
    }

    /// The time by the store's own clock, which is the one that dates leases. Briefly adds a file to the location. It
    /// is not in a backup's directory, which it would outlast in an immutable container.
    pub(crate) async fn now_ms(&self) -> Result<i64> {
        let name = format!("{CLOCK_PREFIX}{:x}-{:06x}", crate::now_ms(), random_suffix());
        let path = self.root.clone().join(name);
        let failed = |error: object_store::Error| failed_at(self.url.clone(), &error);
        self.objects.put(&path, PutPayload::new()).await.map_err(failed)?;
        let written = self.objects.head(&path).await.map_err(failed)?;
        let now_ms = written.last_modified.timestamp_millis();
        let listed = self.objects.list_with_delimiter(Some(&self.root)).await;
        let left_over = listed.map_err(failed)?.objects.into_iter().filter(|file| {
            let is_clock = file.location.filename().is_some_and(|it| it.starts_with(CLOCK_PREFIX));
            is_clock && file.size == 0 && now_ms - file.last_modified.timestamp_millis() > LEASE_MS
        });
        let paths: Vec<Path> = left_over.map(|file| file.location).chain([path]).collect();
        let paths = futures::stream::iter(paths).map(Ok).boxed();
        // A later prune deletes those that are still protected.
        self.objects.delete_stream(paths).count().await;
        Ok(now_ms)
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

    /// Reads a file like [`Store::read`], but writes no note of damage.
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
        if read.as_ref().is_err_and(is_refusal) {
            return read.map(Some).map_err(|error| self.read_failed(id, name, error));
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
        let listed = listed.map_err(|error| failed_at(self.url.clone(), &error))?;
        let names = listed.common_prefixes.iter().filter_map(Path::filename);
        let mut ids: Vec<BackupId> = names.filter_map(|name| name.parse().ok()).collect();
        ids.sort();
        Ok(ids)
    }

    /// The size of each file of a backup, by name.
    pub(crate) async fn sizes(&self, id: &BackupId) -> Result<BTreeMap<String, u64>> {
        Ok(sizes_of(&self.files(id).await?))
    }

    pub(crate) async fn files(&self, id: &BackupId) -> Result<Files> {
        let files = self.objects.list(Some(&self.prefix(id))).map_ok(|file| {
            let (bytes, modified_ms) = (file.size, file.last_modified.timestamp_millis());
            let name = file.location.filename().unwrap_or_default().to_owned();
            (name, Listed { bytes, modified_ms })
        });
        files
            .try_collect()
            .await
            .map_err(|error| self.read_failed(id, "", error))
    }

    /// Deletes files. Missing ones are skipped, and an immutable one does not keep the others.
    pub(crate) async fn delete(&self, id: &BackupId, names: Vec<String>) -> Result<()> {
        let prefix = self.prefix(id);
        let paths = names.into_iter().map(move |name| Ok(prefix.clone().join(name)));
        let mut results = self.objects.delete_stream(futures::stream::iter(paths).boxed());
        let mut outcome = Ok(());
        while let Some(result) = results.next().await {
            match result {
                Ok(_) | Err(object_store::Error::NotFound { .. }) => {}
                Err(error) if is_immutable(&error) => outcome = Err(self.failed(id, "", error)),
                Err(error) => return Err(self.failed(id, "", error)),
            }
        }
        outcome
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
