//! Import checkpoints: a small file next to the input that records where `--resume` continues.
//!
//! ```text
//! FILE.tidemark-import := one line of JSON:
//!   {"format": 1,
//!    "records": number of leading records that were written or skipped,
//!    "bytes": offset in FILE of the end of those records,
//!    "skipped": how many of them were skipped; absent if none,
//!    "xxh3": hash of those bytes, 16 hexadecimal digits,
//!    "import": {NAME: VALUE, …}}     the parameters that determine the cells and their destination
//! ```
//! The checkpoint is written through a temporary file and a rename. It is removed when the import completes or
//! restarts. It is valid only if the imported prefix of FILE and all parameters are unchanged. The rest of FILE may
//! change, because users fix a bad record before they resume.

use crate::failure::{ExitStatus, Failure, Result};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use std::fs::File;
use std::io::{self, ErrorKind, Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};
use xxhash_rust::xxh3::Xxh3;

/// The checkpoint format version.
const FORMAT: u64 = 1;
/// The read buffer size for hashing.
const CHUNK_BYTES: usize = 64 << 10;

/// A record boundary in the input file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Position {
    /// The number of records before it.
    pub(crate) records: u64,
    /// Its byte offset.
    pub(crate) bytes: u64,
    /// How many of those records were skipped.
    pub(crate) skipped: u64,
}

/// The parameters that must match on resume, keyed by flag name where there is one.
pub(crate) type ImportParams = Map<String, Value>;

#[derive(Deserialize)]
struct Format {
    format: u64,
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct State {
    format: u64,
    records: u64,
    bytes: u64,
    #[serde(default, skip_serializing_if = "is_zero")]
    skipped: u64,
    xxh3: String,
    import: ImportParams,
}

fn is_zero(number: &u64) -> bool {
    *number == 0
}

/// The checkpoint of one input file.
pub(crate) struct ImportCheckpoint {
    file: PathBuf,
    params: ImportParams,
    prefix: Prefix,
}

/// A running hash of the file's prefix. The file is reopened for each update, because an import may have more files
/// than the process has descriptors.
#[derive(Default)]
struct Prefix {
    bytes: u64,
    sum: Xxh3,
}

impl Prefix {
    /// Extends the hash to offset `end`. Returns the next byte, if there is one.
    fn advance(&mut self, file: &Path, end: u64) -> io::Result<Option<u8>> {
        let mut file = File::open(file)?;
        file.seek(SeekFrom::Start(self.bytes))?;
        let mut chunk = vec![0; CHUNK_BYTES];
        while self.bytes < end {
            let want = usize::try_from(end - self.bytes).map_or(CHUNK_BYTES, |left| left.min(CHUNK_BYTES));
            let read = file.read(&mut chunk[..want])?;
            if read == 0 {
                return Err(ErrorKind::UnexpectedEof.into());
            }
            self.sum.update(&chunk[..read]);
            self.bytes += read as u64;
        }
        let read = file.read(&mut chunk[..1])?;
        Ok((read == 1).then(|| chunk[0]))
    }

    fn hex(&self) -> String {
        format!("{:016x}", self.sum.digest())
    }
}

impl ImportCheckpoint {
    /// Starts an import from the beginning of the file, and immediately removes any earlier checkpoint.
    pub(crate) fn begin(file: &Path, params: ImportParams) -> Result<ImportCheckpoint> {
        let checkpoint = ImportCheckpoint::new(file, params);
        checkpoint.clear()?;
        Ok(checkpoint)
    }

    /// Loads the checkpoint and returns the position to resume from, which is the start if there is none. If the
    /// checkpoint does not match, the error lists the differences.
    pub(crate) fn resume(file: &Path, params: ImportParams) -> Result<(ImportCheckpoint, Position)> {
        let mut checkpoint = ImportCheckpoint::new(file, params);
        let text = match std::fs::read(checkpoint_path(file)) {
            Ok(text) => text,
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok((checkpoint, Position::default())),
            Err(error) => return Err(error.into()),
        };
        let state = checkpoint.parse(&text)?;
        checkpoint.check_params(&state.import)?;
        checkpoint.check_prefix(&state)?;
        let position = Position {
            records: state.records,
            bytes: state.bytes,
            skipped: state.skipped,
        };
        Ok((checkpoint, position))
    }

    fn new(file: &Path, params: ImportParams) -> ImportCheckpoint {
        ImportCheckpoint {
            file: file.to_owned(),
            params,
            prefix: Prefix::default(),
        }
    }

    fn parse(&self, text: &[u8]) -> Result<State> {
        let unreadable = |e: serde_json::Error| self.rejected(&format!("cannot be read: {e}"));
        let Format { format } = serde_json::from_slice(text).map_err(unreadable)?;
        if format != FORMAT {
            return Err(self.rejected(&format!("has format {format}, but this version reads {FORMAT}")));
        }
        serde_json::from_slice(text).map_err(unreadable)
    }

    fn check_params(&self, was: &ImportParams) -> Result<()> {
        let mut names: Vec<&String> = was.keys().chain(self.params.keys()).collect();
        names.sort();
        names.dedup();
        let value = |of: &ImportParams, name: &str| of.get(name).cloned().unwrap_or(Value::Null);
        let shown = |value: Value| match value {
            Value::Null => "not given".to_owned(),
            value => value.to_string(),
        };
        let different = names.into_iter().filter_map(|name| {
            let (was, is) = (value(was, name), value(&self.params, name));
            (was != is).then(|| format!("{name} was {} and is {}", shown(was), shown(is)))
        });
        let different: Vec<String> = different.collect();
        if different.is_empty() {
            return Ok(());
        }
        Err(self.rejected(&format!("belongs to another import: {}", different.join("; "))))
    }

    fn check_prefix(&mut self, state: &State) -> Result<()> {
        let State { records, bytes, .. } = state;
        let imported = format!("{records} records ({bytes} bytes) were imported");
        let next = match self.prefix.advance(&self.file, *bytes) {
            Ok(next) => next,
            Err(error) if error.kind() == ErrorKind::UnexpectedEof => {
                return Err(self.rejected(&format!("does not match the file: {imported}, but the file is shorter")));
            }
            Err(error) => return Err(error.into()),
        };
        if self.prefix.hex() != state.xxh3 {
            return Err(self.rejected(&format!(
                "does not match the file: {imported}, but they have changed since"
            )));
        }
        self.check_end(*bytes, next)
    }

    /// Detects a last record that had no line terminator and has since been extended.
    fn check_end(&self, bytes: u64, next: Option<u8>) -> Result<()> {
        let ends_line = |byte: u8| byte == b'\n' || byte == b'\r';
        if bytes == 0 || next.is_none_or(ends_line) {
            return Ok(());
        }
        let mut last = [0];
        let mut file = File::open(&self.file)?;
        file.seek(SeekFrom::Start(bytes - 1))?;
        file.read_exact(&mut last)?;
        if ends_line(last[0]) {
            return Ok(());
        }
        Err(self.record_extended_error())
    }

    /// The error for a file whose last imported record has been extended.
    pub(crate) fn record_extended_error(&self) -> Failure {
        self.rejected("does not match the file: the last imported record has been extended")
    }

    /// Records that everything before `position` is complete. Positions must not decrease.
    pub(crate) fn save(&mut self, position: Position) -> Result<()> {
        self.prefix.advance(&self.file, position.bytes)?;
        let state = State {
            format: FORMAT,
            records: position.records,
            bytes: position.bytes,
            skipped: position.skipped,
            xxh3: self.prefix.hex(),
            import: self.params.clone(),
        };
        let text = serde_json::to_vec(&state).map_err(|e| Failure::new(ExitStatus::Rejected, e.to_string()))?;
        let temporary = with_suffix(&self.file, ".tidemark-import-draft");
        std::fs::write(&temporary, text)?;
        std::fs::rename(&temporary, checkpoint_path(&self.file))?;
        Ok(())
    }

    /// Removes the checkpoint file.
    pub(crate) fn clear(&self) -> Result<()> {
        let state = checkpoint_path(&self.file);
        match std::fs::remove_file(&state) {
            // Ignore errors if there is no checkpoint: a read-only file system fails before it reports "not found".
            Err(error) if state.exists() => Err(Failure::from(error).context(&state.display().to_string())),
            _ => Ok(()),
        }
    }

    fn rejected(&self, reason: &str) -> Failure {
        let state = checkpoint_path(&self.file).display().to_string();
        Failure::new(ExitStatus::Rejected, format!("{state} {reason}")).hint(
            "rerun with the original flags and file, or omit --resume to import the whole file again, which writes \
             the same cells",
        )
    }
}

/// The path with `ending` appended to its file name.
pub(crate) fn with_suffix(file: &Path, ending: &str) -> PathBuf {
    let mut name = file.as_os_str().to_owned();
    name.push(ending);
    name.into()
}

fn checkpoint_path(file: &Path) -> PathBuf {
    with_suffix(file, ".tidemark-import")
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = "time,v\n1,2\n3,4\nbad,5\n";
    /// The position after the record `3,4`.
    const TWO: Position = Position {
        records: 2,
        bytes: 15,
        skipped: 0,
    };

    fn params(pairs: &[(&str, &str)]) -> ImportParams {
        pairs.iter().map(|(k, v)| ((*k).into(), (*v).into())).collect()
    }

    fn east() -> ImportParams {
        params(&[("region", "east"), ("table", "t"), ("family", "m")])
    }

    /// A temporary file with a checkpoint after its first two records.
    fn checkpointed() -> (tempfile::TempDir, PathBuf) {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("f.csv");
        std::fs::write(&file, TEXT).unwrap();
        let mut checkpoint = ImportCheckpoint::begin(&file, east()).unwrap();
        let first = Position {
            records: 1,
            bytes: 11,
            skipped: 0,
        };
        checkpoint.save(first).unwrap();
        checkpoint.save(TWO).unwrap();
        (directory, file)
    }

    fn rejection(file: &Path, params: ImportParams) -> String {
        ImportCheckpoint::resume(file, params)
            .map(|_| ())
            .unwrap_err()
            .to_string()
    }

    #[test]
    fn checkpoint_format() {
        let (_directory, file) = checkpointed();
        let text = std::fs::read_to_string(checkpoint_path(&file)).unwrap();
        let sum = format!("{:016x}", xxhash_rust::xxh3::xxh3_64(&TEXT.as_bytes()[..15]));
        let expected = format!(
            "{{\"format\":1,\"records\":2,\"bytes\":15,\"xxh3\":\"{sum}\",\
             \"import\":{{\"family\":\"m\",\"region\":\"east\",\"table\":\"t\"}}}}"
        );
        assert_eq!(text, expected);
        for (other, expected_text) in [
            ("{\"format\":2}", "has format 2"),
            ("{\"table\":\"t\",\"bytes\":22,\"records\":2}", "cannot be read"),
            ("", "cannot be read"),
        ] {
            std::fs::write(checkpoint_path(&file), other).unwrap();
            let reason = rejection(&file, east());
            assert!(reason.contains(expected_text), "{reason}");
        }
    }

    #[test]
    fn the_file_may_change_after_the_checkpoint() {
        let (_directory, file) = checkpointed();
        for rest in ["bad,5\n", "5,5\n", "5,5000\n6,6\n", ""] {
            std::fs::write(&file, format!("time,v\n1,2\n3,4\n{rest}")).unwrap();
            assert_eq!(ImportCheckpoint::resume(&file, east()).unwrap().1, TWO, "{rest:?}");
        }
        let (mut checkpoint, _) = ImportCheckpoint::resume(&file, east()).unwrap();
        checkpoint.save(TWO).unwrap();
        assert_eq!(ImportCheckpoint::resume(&file, east()).unwrap().1, TWO);
    }

    #[test]
    fn the_imported_prefix_must_not_change() {
        let (_directory, file) = checkpointed();
        for (text, expected_text) in [
            ("time,v\n1,9\n3,4\nbad,5\n", "changed"),
            ("time,w\n1,2\n3,4\n", "changed"),
            ("time,v\n1,2\n", "shorter"),
        ] {
            std::fs::write(&file, text).unwrap();
            let reason = rejection(&file, east());
            assert!(
                reason.contains(expected_text) && reason.contains("2 records"),
                "{text:?}: {reason}"
            );
        }
    }

    #[test]
    fn an_unterminated_last_line_may_be_terminated_but_not_extended() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("f.csv");
        std::fs::write(&file, "time,v\n1,2").unwrap();
        let end = Position {
            records: 1,
            bytes: 10,
            skipped: 0,
        };
        ImportCheckpoint::begin(&file, east()).unwrap().save(end).unwrap();
        for more in ["", "\n", "\r\n3,4\n"] {
            std::fs::write(&file, format!("time,v\n1,2{more}")).unwrap();
            assert_eq!(ImportCheckpoint::resume(&file, east()).unwrap().1, end, "{more:?}");
        }
        std::fs::write(&file, "time,v\n1,25\n").unwrap();
        assert!(rejection(&file, east()).contains("extended"));
    }

    #[test]
    fn every_difference_of_the_import_is_named() {
        let (_directory, file) = checkpointed();
        let reason = rejection(&file, params(&[("region", "west"), ("table", "t"), ("row", "r-{id}")]));
        assert!(reason.contains("region was \"east\" and is \"west\""), "{reason}");
        assert!(reason.contains("family was \"m\" and is not given"), "{reason}");
        assert!(reason.contains("row was not given and is \"r-{id}\""), "{reason}");
        assert!(!reason.contains("table was"), "{reason}");
    }

    #[test]
    fn the_skipped_count_survives_a_resume() {
        let (_directory, file) = checkpointed();
        let (mut checkpoint, _) = ImportCheckpoint::resume(&file, east()).unwrap();
        let with_one = Position { skipped: 1, ..TWO };
        checkpoint.save(with_one).unwrap();
        assert_eq!(ImportCheckpoint::resume(&file, east()).unwrap().1, with_one);
    }

    /// As on a read-only mount, removing the missing checkpoint fails with an error other than "not found".
    #[test]
    fn a_file_that_cannot_have_a_checkpoint_is_imported() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("x".repeat(245));
        std::fs::write(&file, TEXT).unwrap();
        assert!(ImportCheckpoint::begin(&file, east()).is_ok());
    }

    #[test]
    fn a_new_import_removes_the_old_checkpoint() {
        let (_directory, file) = checkpointed();
        let checkpoint = ImportCheckpoint::begin(&file, east()).unwrap();
        assert_eq!(ImportCheckpoint::resume(&file, east()).unwrap().1, Position::default());
        checkpoint.clear().unwrap();
    }
}
