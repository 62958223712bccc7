//! A file or directory, local or in an object store.

use crate::error::{ParquetError, Result};
use futures::{StreamExt, TryStreamExt};
use object_store::path::Path;
use object_store::{ObjectMeta, ObjectStore, ObjectStoreExt};
use std::path::PathBuf;
use std::sync::Arc;
use tidemark_location::{OpenError, describe, is_immutable};

/// Waits for a request, while the runtime's other tasks continue.
pub(crate) fn wait<F: Future>(future: F) -> F::Output {
    tokio::task::block_in_place(|| tokio::runtime::Handle::current().block_on(future))
}

#[derive(Clone, Debug)]
pub(crate) struct Location {
    pub(crate) objects: Arc<dyn ObjectStore>,
    pub(crate) path: Path,
    /// The location's URL, for use in messages.
    pub(crate) url: String,
    /// The path in the file system, if the location is local.
    pub(crate) local: Option<PathBuf>,
}

/// Fails unless `text` is a URL without a secret, or clearly a path. The error does not repeat `text`.
pub fn check_location(text: &str) -> Result<()> {
    let rejected =
        |error: OpenError| ParquetError::rejected(format!("cannot use the location: {error}"), error.action());
    tidemark_location::check_location(text).map_err(rejected)
}

impl Location {
    /// Opens a path or a URL. Sends no request.
    pub(crate) fn open(url: &str) -> Result<Location> {
        let opened = tidemark_location::Location::open(url);
        let opened = opened.map_err(|error| match &error {
            OpenError::Secret => ParquetError::rejected(error.to_string(), error.action()),
            OpenError::Url(_) => ParquetError::rejected(format!("cannot use the location: {error}"), error.action()),
            OpenError::Settings(_) => ParquetError::store(url, error),
        })?;
        Ok(Location {
            objects: opened.objects,
            path: opened.root,
            url: url.trim_end_matches('/').to_owned(),
            local: opened.directory,
        })
    }

    /// The entry `name` of this directory. `name` may contain slashes, and is not escaped.
    pub(crate) fn join(&self, name: &str) -> Result<Location> {
        let path = Path::parse(format!("{}/{name}", self.path)).map_err(|error| self.failed(error))?;
        Ok(Location {
            objects: self.objects.clone(),
            path,
            url: format!("{}/{name}", self.url),
            local: self.local.as_ref().map(|local| local.join(name)),
        })
    }

    pub(crate) fn failed(&self, cause: impl std::error::Error) -> ParquetError {
        if is_immutable(&cause) {
            return ParquetError::rejected(
                format!("cannot replace or delete {}: its container is immutable", self.url),
                "export to one new file, with a name that ends in .parquet, or to another container",
            );
        }
        ParquetError::store(&self.url, describe(&cause))
    }

    /// The size in bytes, or `None` if this is not a file.
    pub(crate) fn size(&self) -> Result<Option<u64>> {
        if self.path.is_root() || self.local.as_ref().is_some_and(|local| local.is_dir()) {
            return Ok(None);
        }
        match wait(self.objects.head(&self.path)) {
            Ok(file) => Ok(Some(file.size)),
            Err(object_store::Error::NotFound { .. }) => Ok(None),
            Err(error) => Err(self.failed(error)),
        }
    }

    /// The relative names and the sizes of up to `limit` files in and below this directory, in any order.
    pub(crate) fn files(&self, limit: usize) -> Result<Vec<(String, u64)>> {
        let relative = |file: ObjectMeta| {
            let (path, directory): (&str, &str) = (file.location.as_ref(), self.path.as_ref());
            let name = path.strip_prefix(directory).unwrap_or_default().trim_start_matches('/');
            (name.to_owned(), file.size)
        };
        let listed = self.objects.list(Some(&self.path)).map_ok(relative);
        // Some tools create an empty object for the directory itself.
        let files = listed.try_filter(|(name, _)| std::future::ready(!name.is_empty()));
        wait(files.take(limit).try_collect::<Vec<_>>()).map_err(|error| self.failed(error))
    }

    pub(crate) fn put(&self, text: &'static str) -> Result<()> {
        let written = wait(self.objects.put(&self.path, text.into()));
        written.map(|_| ()).map_err(|error| self.failed(error))
    }

    pub(crate) fn delete(&self) -> Result<()> {
        wait(self.objects.delete(&self.path)).map_err(|error| self.failed(error))
    }
}
