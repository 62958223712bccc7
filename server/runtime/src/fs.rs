//! Atomic, durable replacement of a small file: write a temporary file, fsync it, rename it, fsync the directory.
//!
//! After a crash at any point the path holds either the old or the new content in full.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

/// Why [`replace_file`] failed, and what that means for the file on disk.
#[derive(Debug, thiserror::Error)]
pub enum ReplaceError {
    /// The call failed before the rename. The old content is intact, and the call may be retried.
    #[error("the file was not replaced: {0}")]
    NotReplaced(io::Error),
    /// The rename or the directory's fsync failed. Either content may survive a crash, so the caller can rely on
    /// neither.
    #[error("the file may or may not have been replaced: {0}")]
    Uncertain(io::Error),
}

/// Creates or replaces the file at `path`, with mode 0600. The content is durable when this returns `Ok`.
///
/// Calls for the same path must not run concurrently, because they share one [`temporary_path`].
pub fn replace_file(path: &Path, content: &[u8]) -> Result<(), ReplaceError> {
    let temporary = temporary_path(path);
    write_synced(&temporary, content).map_err(ReplaceError::NotReplaced)?;
    // Before the rename, so that a lack of file descriptors leaves no doubt.
    let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty());
    let dir = File::open(dir.unwrap_or(Path::new("."))).map_err(ReplaceError::NotReplaced)?;
    fs::rename(&temporary, path).map_err(ReplaceError::Uncertain)?;
    dir.sync_all().map_err(ReplaceError::Uncertain)
}

/// True if the disk, or the user's quota, is full.
pub fn is_no_space(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// True if the system or the process has no file descriptor left: `ENFILE` or `EMFILE`.
pub fn lacks_descriptors(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(23 | 24))
}

/// The temporary file of [`replace_file`]: `path` with `.tmp` appended. A crash may leave it behind.
pub fn temporary_path(path: &Path) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(".tmp");
    name.into()
}

fn write_synced(path: &Path, content: &[u8]) -> io::Result<()> {
    // Remove the leftover of an earlier attempt: after a failed fsync, a second one on the same file may succeed
    // although the kernel has dropped the pages.
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)?;
    file.write_all(content)?;
    file.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn replaces_the_content_despite_a_leftover_temporary_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("state.json");
        replace_file(&path, b"old").unwrap();
        fs::write(dir.path().join("state.json.tmp"), b"left by a crash").unwrap();
        replace_file(&path, b"new").unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"new");
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        assert!(!temporary_path(&path).exists());
    }

    #[test]
    fn a_failure_before_the_rename_keeps_the_old_content() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("state.json");
        replace_file(&path, b"old").unwrap();
        fs::create_dir(temporary_path(&path)).unwrap();
        assert!(matches!(replace_file(&path, b"new"), Err(ReplaceError::NotReplaced(_))));
        assert_eq!(fs::read(&path).unwrap(), b"old");
    }

    #[test]
    fn a_failed_rename_is_uncertain() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("state.json");
        fs::create_dir(&path).unwrap();
        assert!(matches!(replace_file(&path, b"new"), Err(ReplaceError::Uncertain(_))));
    }
}
