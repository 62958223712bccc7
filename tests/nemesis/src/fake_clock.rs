//! A node's wall clock made wrong by libfaketime, which reads the offset from a file again and again.

use anyhow::{Context, Result};
use std::fs;
use std::path::{Path, PathBuf};

/// One node's wrong time.
#[derive(Debug)]
pub struct WrongTime {
    library: PathBuf,
    file: PathBuf,
    always_ms: i64,
}

impl WrongTime {
    /// A clock that is ahead by so much when nobody touches it, steered by `file`.
    pub fn new(library: &Path, file: &Path, always_ms: i64) -> Result<WrongTime> {
        let clock = WrongTime {
            library: library.to_owned(),
            file: file.to_owned(),
            always_ms,
        };
        clock.set(0)?;
        Ok(clock)
    }

    /// What the node's process needs in its environment. The monotonic clock stays true: a wrong one is a broken
    /// machine, not a wrong clock.
    pub fn environment(&self) -> [(String, String); 4] {
        [
            ("LD_PRELOAD".into(), self.library.display().to_string()),
            ("FAKETIME_TIMESTAMP_FILE".into(), self.file.display().to_string()),
            ("FAKETIME_NO_CACHE".into(), "1".into()),
            ("FAKETIME_DONT_FAKE_MONOTONIC".into(), "1".into()),
        ]
    }

    /// From now on the clock is that many milliseconds ahead of what it says when nobody touches it; negative = behind.
    pub fn set(&self, offset_ms: i64) -> Result<()> {
        let offset_ms = self.always_ms + offset_ms;
        // Written beside and renamed: the node reads at any moment.
        let beside = self.file.with_extension("next");
        fs::write(&beside, format!("{}\n", offset_text(offset_ms)))?;
        fs::rename(&beside, &self.file).with_context(|| format!("cannot set {}", self.file.display()))
    }
}

/// The library, if it is installed.
pub fn library() -> Option<PathBuf> {
    let places = ["x86_64-linux-gnu", "aarch64-linux-gnu"];
    places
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
    fn a_clock_that_is_set_right_is_as_wrong_as_ever() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("clock");
        let clock = WrongTime::new(Path::new("library"), &file, -70).unwrap();
        let said = || fs::read_to_string(&file).unwrap();
        assert_eq!(said(), "-0.070\n");
        clock.set(1_000).unwrap();
        assert_eq!(said(), "+0.930\n");
        clock.set(0).unwrap();
        assert_eq!(said(), "-0.070\n");
    }

    #[test]
    fn offsets_are_signed_seconds() {
        let texts = [0, 300, -300, 3_600_000, -1].map(offset_text);
        assert_eq!(texts, ["+0.000", "+0.300", "-0.300", "+3600.000", "-0.001"]);
    }
}
