//! Import checkpoints: a small file next to the input that records where `--resume` continues.
//!
//! ```text
//! FILE.tidemark-import := one line of JSON:
//!   {"format": 2,
//!    "records": number of leading records that were written or skipped,
//!    "skipped": how many of them were skipped,
//!    "digest": hash of their cells,
//!    "destination": {NAME: VALUE, …}}     the table and the region
//! ```
//! The checkpoint is written through a temporary file and a rename. It is removed when the import completes or
//! restarts. It is valid as long as the leading records give the same cells. Anything else may change, because users
//! fix a bad record or add a flag before they resume.

use super::options::{counted, fatal};
use crate::failure::{Failure, Result};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

/// The checkpoint format version.
const FORMAT: u64 = 2;

/// A record boundary in the input file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Position {
    /// The number of records before it.
    pub(super) records: u64,
    /// How many of those records were skipped.
    pub(super) skipped: u64,
    /// The hash of their cells.
    pub(super) digest: u64,
}

/// The table's name and ID and the names of its region and cluster, which must match on resume.
pub(super) type Destination = Map<String, Value>;

#[derive(Deserialize)]
struct Format {
    format: u64,
}

#[derive(Serialize, Deserialize)]
struct State {
    format: u64,
    #[serde(flatten)]
    position: Position,
    destination: Destination,
}

/// The checkpoint of one input.
pub(super) struct ImportCheckpoint {
    /// `None` for a stream, which has no checkpoint.
    path: Option<PathBuf>,
    destination: Destination,
    start: Position,
}

impl ImportCheckpoint {
    /// Starts an import from the beginning of the file, and immediately removes any earlier checkpoint.
    pub(super) fn begin(file: Option<&Path>, destination: Destination) -> Result<ImportCheckpoint> {
        let checkpoint = ImportCheckpoint::new(file, destination);
        checkpoint.clear()?;
        Ok(checkpoint)
    }

    /// Loads the checkpoint, if there is one. If it is for another destination, the error lists the differences.
    pub(super) fn resume(file: Option<&Path>, destination: Destination) -> Result<ImportCheckpoint> {
        let mut checkpoint = ImportCheckpoint::new(file, destination);
        let text = match checkpoint.path.as_ref().map(std::fs::read) {
            Some(Ok(text)) => text,
            Some(Err(error)) if error.kind() != ErrorKind::NotFound => return Err(error.into()),
            _ => return Ok(checkpoint),
        };
        let state = checkpoint.parse(&text)?;
        checkpoint.check_destination(&state.destination)?;
        checkpoint.start = state.position;
        Ok(checkpoint)
    }

    fn new(file: Option<&Path>, destination: Destination) -> ImportCheckpoint {
        ImportCheckpoint {
            path: file.map(|file| with_suffix(file, ".tidemark-import")),
            destination,
            start: Position::default(),
        }
    }

    /// The position from which this run continues.
    pub(super) fn start(&self) -> Position {
        self.start
    }

    fn parse(&self, text: &[u8]) -> Result<State> {
        let unreadable = |e: serde_json::Error| self.rejected(&format!("cannot be read: {e}"));
        let Format { format } = serde_json::from_slice(text).map_err(unreadable)?;
        if format != FORMAT {
            return Err(self.rejected(&format!("has format {format}, but this version reads {FORMAT}")));
        }
        serde_json::from_slice(text).map_err(unreadable)
    }

    fn check_destination(&self, old: &Destination) -> Result<()> {
        let different = self.destination.iter().filter_map(|(name, is)| {
            let was = old.get(name).unwrap_or(&Value::Null);
            (was != is).then(|| format!("{name} was {was} and is {is}"))
        });
        let different: Vec<String> = different.collect();
        if different.is_empty() {
            return Ok(());
        }
        Err(self.rejected(&format!("belongs to another import: {}", different.join("; "))))
    }

    /// The error for a file whose completed records no longer give the same cells.
    pub(super) fn changed(&self) -> Failure {
        let records = counted(self.start.records, "record");
        self.rejected(&format!(
            "covers {records}, but the file or the flags now give other cells for them"
        ))
    }

    /// Records that everything before `position` is complete.
    pub(super) fn save(&self, position: Position) -> Result<()> {
        let Some(path) = &self.path else {
            return Ok(());
        };
        let state = State {
            format: FORMAT,
            position,
            destination: self.destination.clone(),
        };
        let temporary = with_suffix(path, "-draft");
        std::fs::write(&temporary, serde_json::to_vec(&state).map_err(std::io::Error::other)?)?;
        Ok(std::fs::rename(&temporary, path)?)
    }

    /// Removes the checkpoint file.
    pub(super) fn clear(&self) -> Result<()> {
        // A read-only file system fails before it reports "not found".
        match self.path.as_ref().filter(|path| path.exists()) {
            Some(path) => std::fs::remove_file(path).map_err(|e| Failure::from(e).context(&path.display().to_string())),
            None => Ok(()),
        }
    }

    fn rejected(&self, reason: &str) -> Failure {
        let path = self.path.clone().unwrap_or_default();
        fatal(format!("{} {reason}", path.display()))
            .hint("rerun with the original flags and file, or omit --resume to import the whole file again")
    }
}

/// The path with `ending` appended to its file name.
pub(crate) fn with_suffix(file: &Path, ending: &str) -> PathBuf {
    let mut name = file.as_os_str().to_owned();
    name.push(ending);
    name.into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const TWO: Position = Position {
        records: 2,
        skipped: 1,
        digest: u64::MAX,
    };

    fn region(name: &str) -> Destination {
        [("region".into(), name.into()), ("table".into(), "t".into())]
            .into_iter()
            .collect()
    }

    #[test]
    fn a_checkpoint_resumes_only_its_own_import() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("f.csv");
        let resume = |name| ImportCheckpoint::resume(Some(&file), region(name)).map(|found| found.start());
        ImportCheckpoint::begin(Some(&file), region("east"))
            .unwrap()
            .save(TWO)
            .unwrap();
        assert_eq!(
            std::fs::read_to_string(directory.path().join("f.csv.tidemark-import")).unwrap(),
            "{\"format\":2,\"records\":2,\"skipped\":1,\"digest\":18446744073709551615,\
             \"destination\":{\"region\":\"east\",\"table\":\"t\"}}"
        );
        assert_eq!(resume("east").unwrap(), TWO);
        let reason = resume("west").unwrap_err().to_string();
        assert!(reason.ends_with("region was \"east\" and is \"west\""), "{reason}");
        ImportCheckpoint::begin(Some(&file), region("east")).unwrap();
        assert_eq!(resume("east").unwrap(), Position::default());
    }

    #[test]
    fn a_file_that_cannot_have_a_checkpoint_is_imported() {
        let file = std::env::temp_dir().join("x".repeat(245));
        assert!(ImportCheckpoint::begin(Some(&file), region("east")).is_ok());
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_are_not_a_checkpoint(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
            prop_assert!(ImportCheckpoint::new(None, region("east")).parse(&bytes).is_err());
        }
    }
}
