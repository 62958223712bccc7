//! Finds the Parquet files that an argument of `import` stands for.

use crate::error::{ParquetError, Result};
use crate::export::INCOMPLETE;
use crate::location::{Location, wait};
use bytes::{Buf, Bytes};
use object_store::ObjectStoreExt;
use std::io::Read;
use std::path::Path;

/// The most files of one directory tree.
const FILES_MAX: usize = 200_000;
const DOWNLOAD_PART_BYTES: u64 = 8 << 20;
/// The value of a partition whose key is null.
const NULL_PARTITION: &str = "__HIVE_DEFAULT_PARTITION__";

/// A file to import.
#[derive(Clone, Debug)]
pub struct ParquetFile {
    pub(crate) location: Location,
    /// The size in bytes.
    pub size: u64,
    /// Whether it was found in a directory.
    pub is_part: bool,
    /// The `KEY=VALUE` directories between the listed directory and the file. A null value is empty.
    pub partitions: Vec<(String, String)>,
}

impl ParquetFile {
    /// The path or URL, for messages.
    pub fn url(&self) -> &str {
        &self.location.url
    }

    /// The path of a local file.
    pub fn path(&self) -> Option<&Path> {
        self.location.local.as_deref()
    }

    /// The bytes of the file, for one that turns out to have another format. Reads block.
    pub fn bytes(&self) -> impl Read + use<> {
        Download {
            file: self.clone(),
            offset: 0,
            part: Bytes::new(),
        }
    }
}

/// Reads a file in parts, each of which the store retries by itself.
struct Download {
    file: ParquetFile,
    offset: u64,
    part: Bytes,
}

impl Read for Download {
    fn read(&mut self, buffer: &mut [u8]) -> std::io::Result<usize> {
        let (location, end) = (
            &self.file.location,
            self.file.size.min(self.offset + DOWNLOAD_PART_BYTES),
        );
        if self.part.is_empty() && self.offset < end {
            let part = wait(location.objects.get_range(&location.path, self.offset..end));
            self.part = part.map_err(|error| std::io::Error::other(location.failed(error)))?;
            self.offset = end;
        }
        (&mut self.part).reader().read(buffer)
    }
}

/// Whether an argument is a URL, a directory, or a regular file that is named or starts like a Parquet file.
pub fn is_parquet(argument: &Path) -> bool {
    let has_magic = || {
        let mut head = [0; 5];
        let read = std::fs::File::open(argument).and_then(|mut file| file.read_exact(&mut head));
        // The fifth byte starts a Thrift structure, which tells the file from text that starts with these letters.
        read.is_ok() && head.starts_with(b"PAR1") && !matches!(head[4], b' '..=b'~' | b'\t' | b'\n' | b'\r')
    };
    if argument.is_file() {
        argument.extension().is_some_and(|extension| extension == "parquet") || has_magic()
    } else {
        argument.is_dir() || argument.to_string_lossy().contains("://")
    }
}

/// The file at a path or URL, or else the files in and below that directory, in name order. As in Spark and Arrow,
/// names that start with `_` or `.` are left out.
///
/// Fails if there are no files or more than 200,000, and for an incomplete export or a table with a transaction log.
pub fn list(url: &str) -> Result<Vec<ParquetFile>> {
    let location = Location::open(url)?;
    let size = if url.ends_with('/') { None } else { location.size()? };
    if let Some(size) = size {
        return Ok(vec![ParquetFile {
            location,
            size,
            is_part: false,
            partitions: Vec::new(),
        }]);
    }
    let mut names = location.files(FILES_MAX + 1)?;
    check_directory(url, &names)?;
    let is_hidden = |part: &str| part.starts_with('.') || (part.starts_with('_') && !part.contains('='));
    // Empty objects stand for directories, unless their name says otherwise.
    names.retain(|(name, size)| !name.split('/').any(is_hidden) && (*size > 0 || name.ends_with(".parquet")));
    if names.is_empty() {
        return Err(ParquetError::rejected(
            format!("{url} does not exist or has no files"),
            "check the location",
        ));
    }
    names.sort();
    let file = |(name, size): &(String, u64)| {
        Ok(ParquetFile {
            location: location.join(name)?,
            size: *size,
            is_part: true,
            partitions: partitions(name),
        })
    };
    names.iter().map(file).collect()
}

fn check_directory(url: &str, files: &[(String, u64)]) -> Result<()> {
    let has = |wanted: &str| files.iter().any(|(name, _)| name.split('/').any(|part| part == wanted));
    let is_iceberg = files.iter().any(|(name, _)| name.ends_with(".metadata.json"));
    let (problem, action) = if files.len() > FILES_MAX {
        ("has too many files", "import its subdirectories one by one")
    } else if has(INCOMPLETE) {
        ("holds an incomplete export", "wait for the export, or repeat it")
    } else if has("_delta_log") || has(".hoodie") || is_iceberg {
        (
            "holds a table with a transaction log, whose files include deleted records",
            "write the table's current records to plain Parquet files, and import those",
        )
    } else {
        return Ok(());
    };
    Err(ParquetError::rejected(format!("{url} {problem}"), action))
}

fn partitions(name: &str) -> Vec<(String, String)> {
    let directories = name.rsplit_once('/').map_or("", |(directories, _)| directories);
    let pairs = directories.split('/').filter_map(|part| part.split_once('='));
    let decoded = |(key, value)| match value {
        NULL_PARTITION => (percent_decoded(key), String::new()),
        _ => (percent_decoded(key), percent_decoded(value)),
    };
    pairs.map(decoded).collect()
}

fn percent_decoded(text: &str) -> String {
    let digit = |byte: &u8| char::from(*byte).to_digit(16);
    let (mut bytes, mut rest) = (Vec::new(), text.as_bytes());
    while let [first, tail @ ..] = rest {
        match (first, tail.first().and_then(digit), tail.get(1).and_then(digit)) {
            (b'%', Some(high), Some(low)) => {
                bytes.push((high * 16 + low) as u8);
                rest = &tail[2..];
            }
            _ => {
                bytes.push(*first);
                rest = tail;
            }
        }
    }
    String::from_utf8(bytes).unwrap_or_else(|_| text.to_owned())
}
