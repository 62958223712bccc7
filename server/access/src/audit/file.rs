//! The audit log's files, each of a bounded size.
//!
//! ```text
//! audit.log --full--> audit.log.1 --replaced, actions only--> audit.log.actions --full--> audit.log.actions.1
//! ```
//! Only later actions displace an action, however many denials there are. The file is opened for each batch, so another
//! program may also move it away.

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Write};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

/// How the line of an admin action begins.
const ACTION_PREFIX: &[u8] = br#"{"event":"action""#;

pub(super) struct AuditFile {
    path: PathBuf,
    size: u64,
}

impl AuditFile {
    pub(super) fn open(path: &Path, size: u64) -> io::Result<AuditFile> {
        open_for_append(path)?;
        let path = path.to_owned();
        Ok(AuditFile { path, size })
    }

    /// Appends whole lines, and syncs them if `is_durable`.
    pub(super) fn append<'a>(&self, lines: impl Iterator<Item = &'a str>, is_durable: bool) -> io::Result<()> {
        let text: String = lines.collect();
        if text.is_empty() {
            return Ok(());
        }
        if self.is_full(&self.path, text.len()) {
            self.keep_actions(&with_suffix(&self.path, ".1"))?;
            fs::rename(&self.path, with_suffix(&self.path, ".1"))?;
        }
        append(&self.path, text.as_bytes(), is_durable)
    }

    /// Copies the actions out of a file that is about to be replaced.
    fn keep_actions(&self, from: &Path) -> io::Result<()> {
        let file = match File::open(from) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            opened => opened?,
        };
        let mut actions = Vec::new();
        for line in BufReader::new(file).split(b'\n') {
            let line = line?;
            if line.starts_with(ACTION_PREFIX) {
                actions.extend(line);
                actions.push(b'\n');
            }
        }
        if actions.is_empty() {
            return Ok(());
        }
        let archive = with_suffix(&self.path, ".actions");
        if self.is_full(&archive, actions.len()) {
            fs::rename(&archive, with_suffix(&archive, ".1"))?;
        }
        append(&archive, &actions, true)
    }

    /// Returns true if `more` bytes would take the file beyond its size limit. A link or a device, such as /dev/stdout,
    /// is never full.
    fn is_full(&self, path: &Path, more: usize) -> bool {
        fs::symlink_metadata(path).is_ok_and(|file| file.is_file() && file.len() + more as u64 > self.size)
    }
}

fn open_for_append(path: &Path) -> io::Result<File> {
    File::options()
        .read(true)
        .append(true)
        .create(true)
        .mode(0o600)
        .open(path)
}

fn append(path: &Path, bytes: &[u8], is_durable: bool) -> io::Result<()> {
    let mut file = open_for_append(path)?;
    let metadata = file.metadata()?;
    // A crash or a full disk may have left half a line, which must not swallow the next record.
    let mut last = *b"\n";
    if metadata.is_file() && metadata.len() > 0 {
        file.read_exact_at(&mut last, metadata.len() - 1)?;
    }
    if last != *b"\n" {
        file.write_all(b"\n")?;
    }
    file.write_all(bytes)?;
    if is_durable && metadata.is_file() {
        file.sync_data()
    } else {
        Ok(())
    }
}

pub(super) fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(suffix);
    name.into()
}
