//! Offsets a node's wall clock with libfaketime, which rereads the offset from a file on every call.

use anyhow::{Context, Result};
use std::fs;
use std::path::{Path, PathBuf};

/// A fake clock, shared by the processes that are started with its environment.
#[derive(Debug)]
pub struct FakeClock {
    library: PathBuf,
    file: PathBuf,
    base_offset_ms: i64,
}

impl FakeClock {
    /// Creates a clock with a constant offset of `base_offset_ms`, controlled through `file`.
    pub fn new(library: &Path, file: &Path, base_offset_ms: i64) -> Result<FakeClock> {
        let clock = FakeClock {
            library: library.to_owned(),
            file: file.to_owned(),
            base_offset_ms,
        };
        clock.set(0)?;
        Ok(clock)
    }

    /// The environment variables that load libfaketime. The monotonic clock is unaffected, because Tidemark assumes
    /// that it works.
    pub fn environment(&self) -> [(String, String); 4] {
        [
            ("LD_PRELOAD".into(), self.library.display().to_string()),
            ("FAKETIME_TIMESTAMP_FILE".into(), self.file.display().to_string()),
            ("FAKETIME_NO_CACHE".into(), "1".into()),
            ("FAKETIME_DONT_FAKE_MONOTONIC".into(), "1".into()),
        ]
    }

    /// Sets an offset in addition to the constant one. A negative offset sets the clock back.
    pub fn set(&self, offset_ms: i64) -> Result<()> {
        let offset_ms = self.base_offset_ms + offset_ms;
        // Write and rename, because the node may read the file at any time.
        let temporary = self.file.with_extension("next");
        fs::write(&temporary, format!("{}\n", offset_text(offset_ms)))?;
        fs::rename(&temporary, &self.file).with_context(|| format!("cannot set {}", self.file.display()))
    }
}

/// The path of libfaketime, if it is installed.
pub fn library() -> Option<PathBuf> {
    let architectures = ["x86_64-linux-gnu", "aarch64-linux-gnu"];
    architectures
        .iter()
        .map(|arch| PathBuf::from(format!("/usr/lib/{arch}/faketime/libfaketimeMT.so.1")))
        .find(|path| path.is_file())
}

fn offset_text(offset_ms: i64) -> String {
    let sign = if offset_ms < 0 { '-' } else { '+' };
    let size = offset_ms.unsigned_abs();
    format!("{sign}{}.{:03}", size / 1000, size % 1000)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resetting_keeps_the_base_offset() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("clock");
        let clock = FakeClock::new(Path::new("library"), &file, -70).unwrap();
        let content = || fs::read_to_string(&file).unwrap();
        assert_eq!(content(), "-0.070\n");
        clock.set(1_000).unwrap();
        assert_eq!(content(), "+0.930\n");
        clock.set(0).unwrap();
        assert_eq!(content(), "-0.070\n");
    }

    #[test]
    fn offsets_are_signed_seconds() {
        let texts = [0, 300, -300, 3_600_000, -1].map(offset_text);
        assert_eq!(texts, ["+0.000", "+0.300", "-0.300", "+3600.000", "-0.001"]);
    }
}
