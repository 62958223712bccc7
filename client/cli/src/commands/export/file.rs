//! Writes a text export under a temporary name, and renames it when it is complete. A truncated export would look like
//! a complete one, and the former file may be the only good copy.

use crate::failure::{Failure, Result};
use flate2::Compression;
use flate2::write::GzEncoder;
use std::fs::File;
use std::io::{self, Write};
use std::path::Path;
use tempfile::NamedTempFile;

/// Creates or replaces the file only if `write` succeeds. A pipe or a device is written directly.
pub(crate) async fn write_file(
    to: &Path,
    gzip: bool,
    write: impl AsyncFnOnce(&mut dyn Write) -> Result<()>,
) -> Result<()> {
    // Resolve symlinks, or the rename would replace the link itself.
    let path = std::fs::canonicalize(to).unwrap_or_else(|_| to.to_owned());
    let failed = |error: io::Error| Failure::from(error).context(&to.display().to_string());
    if path.exists() && !path.is_file() {
        return encode(&File::create(&path).map_err(failed)?, gzip, write).await;
    }
    let draft = create_draft(&path).map_err(|error| {
        failed(error).hint("choose a directory that you can write to: the export is first written beside the file")
    })?;
    encode(draft.as_file(), gzip, write).await?;
    draft.as_file().sync_all().map_err(failed)?;
    // A bind-mounted file cannot be replaced by a rename. Copying over it could fail halfway, and destroy it.
    if let Err(refused) = draft.persist(&path) {
        let (_, kept) = refused.file.keep().map_err(|error| failed(error.error))?;
        let hint = format!("the complete export is in {}; move it into place", kept.display());
        return Err(failed(refused.error).hint(hint));
    }
    Ok(())
}

/// A file beside `path`, which is removed when it is dropped. Its name is unique, so that two exports never mix.
fn create_draft(path: &Path) -> io::Result<NamedTempFile> {
    let directory = path.parent().filter(|parent| !parent.as_os_str().is_empty());
    // Unlike the library's private files, a new export gets the permissions that the umask allows.
    let draft = tempfile::Builder::new()
        .prefix(".tidemark-export-draft-")
        .make_in(directory.unwrap_or(Path::new(".")), |name| File::create_new(name))?;
    if let Ok(former) = path.metadata() {
        draft.as_file().set_permissions(former.permissions())?;
    }
    Ok(draft)
}

async fn encode(mut file: &File, gzip: bool, write: impl AsyncFnOnce(&mut dyn Write) -> Result<()>) -> Result<()> {
    if !gzip {
        return write(&mut file).await;
    }
    let mut encoder = GzEncoder::new(file, Compression::default());
    write(&mut encoder).await?;
    encoder.finish()?;
    Ok(())
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;
    use futures::FutureExt;
    use std::os::unix::fs::PermissionsExt;

    async fn write_new(out: &mut dyn Write) -> Result<()> {
        Ok(out.write_all(b"new")?)
    }

    #[tokio::test]
    async fn only_a_complete_export_replaces_the_former_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("t.csv");
        std::fs::write(&path, "old").unwrap();
        std::fs::set_permissions(&path, PermissionsExt::from_mode(0o640)).unwrap();
        for gzip in [false, true] {
            let fail = async |out: &mut dyn Write| write_new(out).await.and(Err(Failure::usage("refused")));
            assert!(write_file(&path, gzip, fail).await.is_err());
            let hang = async |out: &mut dyn Write| write_new(out).await.and(std::future::pending().await);
            assert!(write_file(&path, gzip, hang).now_or_never().is_none());
            assert_eq!(std::fs::read(&path).unwrap(), b"old");
            assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1);
        }
        write_file(&path, false, write_new).await.unwrap();
        assert_eq!(std::fs::read(&path).unwrap(), b"new");
        assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o640);
    }

    #[tokio::test]
    async fn a_file_is_never_overwritten_in_place() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("t.csv");
        std::fs::write(&path, "old").unwrap();
        let former = File::open(&path).unwrap();
        std::fs::set_permissions(dir.path(), PermissionsExt::from_mode(0o500)).unwrap();
        // root may write to any directory.
        let is_writable = tempfile::tempfile_in(dir.path()).is_ok();
        let outcome = write_file(&path, false, write_new).await;
        std::fs::set_permissions(dir.path(), PermissionsExt::from_mode(0o700)).unwrap();
        assert_eq!(outcome.is_ok(), is_writable);
        assert_eq!(io::read_to_string(former).unwrap(), "old");
    }

    #[tokio::test]
    async fn a_complete_export_is_kept_if_it_cannot_be_moved_into_place() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("t.csv");
        let obstruct = async |out: &mut dyn Write| {
            std::fs::create_dir(&path)?;
            write_new(out).await
        };
        let error = write_file(&path, false, obstruct).await.unwrap_err().with_next_step();
        let mut entries = std::fs::read_dir(dir.path())
            .unwrap()
            .map(|entry| entry.unwrap().path());
        let kept = entries.find(|entry| entry.is_file()).unwrap();
        assert!(error.contains(kept.to_str().unwrap()), "{error}");
        assert_eq!(std::fs::read(kept).unwrap(), b"new");
    }
}
