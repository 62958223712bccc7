//! Opens a file or standard input as numbered lines of text: decompresses it and decodes its characters.

mod brackets;
mod lines;
mod pipe;

pub(super) use self::brackets::Brackets;
pub(super) use self::lines::{LINE_BYTES_MAX, Line, Lines};

use self::pipe::Pipe;
use super::options::{FileFormat, fatal};
use crate::failure::{Failure, Result};
use encoding_rs::{Encoding, UTF_8};
use encoding_rs_io::DecodeReaderBytesBuilder;
use flate2::read::MultiGzDecoder;
use indicatif::ProgressBar;
use std::fs::File;
use std::io::{self, Cursor, Read};
use std::path::{Path, PathBuf};
use tempfile::NamedTempFile;
use tidemark_parquet::{ParquetFile, is_parquet};

/// The signatures of formats that are not text, each with the command that converts it.
const BINARY_FORMATS: [(&[u8], &str, &str); 4] = [
    (b"PK\x03\x04", "a ZIP archive or a spreadsheet", "unzip -p"),
    (b"\x28\xb5\x2f\xfd", "compressed with zstd", "zstd -dc"),
    (b"\xfd7zXZ\0", "compressed with xz", "xz -dc"),
    (b"BZh91AY", "compressed with bzip2", "bzip2 -dc"),
];

/// The files of a directory or an object store that are not read as Parquet.
const OTHER_EXTENSIONS: [&str; 4] = [".avro", ".json", ".jsonl", ".ndjson"];

/// A file to import.
pub(super) struct Input {
    path: PathBuf,
    /// A copy of a stream that must be read twice.
    copy: Option<NamedTempFile>,
    /// The file as it was listed. The field is set for a file of a directory or an object store, and for any Parquet
    /// file.
    listed: Option<ParquetFile>,
    is_parquet: bool,
}

impl Input {
    /// The file at `path`, standard input for `-`, or the files of a directory or URL. Those are Parquet, unless their
    /// extension or `format` says otherwise.
    pub(super) fn list(path: &Path, format: Option<FileFormat>) -> Result<Vec<Input>> {
        let input = |path: PathBuf, listed, is_parquet| Input {
            path,
            copy: None,
            listed,
            is_parquet,
        };
        // The error for a missing file repeats its name, so that name must not be a connection string.
        if !path.exists() && path.to_string_lossy().contains(['=', '@']) {
            tidemark_parquet::check_location(&path.to_string_lossy())?;
        }
        let is_listed = match format {
            Some(FileFormat::Parquet) => true,
            _ => is_parquet(path) && (format.is_none() || !path.is_file()),
        };
        if !is_listed || path == Path::new("-") {
            return Ok(vec![input(path.to_owned(), None, false)]);
        }
        let files = tidemark_parquet::list(&path.to_string_lossy())?.into_iter();
        let listed = |file: ParquetFile| {
            let has_other_name = OTHER_EXTENSIONS
                .iter()
                .any(|end| file.url().trim_end_matches(".gz").ends_with(end));
            let is_parquet = format.map_or(path.is_file() || !has_other_name, |format| {
                format == FileFormat::Parquet
            });
            input(file.url().into(), Some(file), is_parquet)
        };
        Ok(files.map(listed).collect())
    }

    pub(super) fn parquet(&self) -> Option<&ParquetFile> {
        self.listed.as_ref().filter(|_| self.is_parquet)
    }

    /// The path after which the checkpoint is named. Streams and objects have none. That of a listed file is hidden,
    /// because query engines read every other file of a directory.
    pub(super) fn checkpoint(&self) -> Option<PathBuf> {
        let Some(parquet) = &self.listed else {
            return self.file().map(Path::to_owned);
        };
        let path = parquet.path()?;
        Some(path.with_file_name(format!(".{}", path.file_name()?.display())))
    }

    fn is_stdin(&self) -> bool {
        self.path == Path::new("-")
    }

    /// The name for messages.
    pub(super) fn name(&self) -> String {
        if self.is_stdin() {
            "standard input".to_owned()
        } else {
            self.path.display().to_string()
        }
    }

    /// The path, unless the input is a stream such as a pipe.
    fn file(&self) -> Option<&Path> {
        let is_stream = self.is_stdin() || self.path.starts_with("/dev/fd") || self.path == Path::new("/dev/stdin");
        (!is_stream && (self.path.is_file() || !self.path.exists())).then_some(&self.path)
    }

    /// The file name without `.gz` and its extension. A stream has none.
    pub(super) fn stem(&self) -> Option<String> {
        let name = self.file()?.file_name()?.to_string_lossy();
        let stem = Path::new(name.strip_suffix(".gz").unwrap_or(&name)).file_stem()?;
        Some(stem.to_string_lossy().into_owned())
    }

    /// The size in bytes, if it is known.
    pub(super) fn size(&self) -> Option<u64> {
        match &self.listed {
            Some(parquet) => Some(parquet.size),
            None => Some(std::fs::metadata(self.stored_at()?).ok()?.len()),
        }
    }

    fn stored_at(&self) -> Option<&Path> {
        self.copy.as_ref().map(NamedTempFile::path).or_else(|| self.file())
    }

    /// Whether the input can be opened more than once.
    pub(super) fn is_repeatable(&self) -> bool {
        self.stored_at().is_some()
    }

    /// Copies a stream to a temporary file, so that it can be opened more than once.
    pub(super) fn make_repeatable(&mut self) -> Result<()> {
        if !self.is_repeatable() {
            let mut copy = NamedTempFile::new()?;
            io::copy(&mut self.bytes()?, &mut copy)?;
            self.copy = Some(copy);
        }
        Ok(())
    }

    fn bytes(&self) -> io::Result<Box<dyn Read>> {
        if let Some(file) = self.listed.as_ref().filter(|file| file.path().is_none()) {
            return Ok(Box::new(file.bytes()));
        }
        Ok(match &self.copy {
            Some(copy) => Box::new(copy.reopen()?),
            None if self.is_stdin() => Box::new(io::stdin()),
            None => Box::new(File::open(
                self.listed.as_ref().and_then(ParquetFile::path).unwrap_or(&self.path),
            )?),
        })
    }

    /// Opens the input. Reading advances `bar` by the bytes consumed.
    pub(super) fn open(&self, encoding: Option<&'static Encoding>, bar: &ProgressBar) -> Result<Lines> {
        if self.is_repeatable() || self.listed.is_some() {
            return open_text(Box::new(bar.wrap_read(self.bytes()?)), encoding);
        }
        let pipe = if self.is_stdin() {
            Pipe::new(io::stdin())
        } else {
            Pipe::new(File::open(&self.path)?)
        };
        let lines = open_text(Box::new(bar.wrap_read(pipe.clone())), encoding)?;
        Ok(lines.of_pipe(pipe))
    }
}

/// Turns bytes into lines; those of an Avro file are its records as JSON. A byte order mark overrides `encoding`.
pub(super) fn open_text(bytes: Box<dyn Read>, encoding: Option<&'static Encoding>) -> Result<Lines> {
    let (mut head, mut bytes) = peek(bytes)?;
    if head.starts_with(b"\x1f\x8b") {
        (head, bytes) = peek(Box::new(Gzip(MultiGzDecoder::new(bytes))))?;
    }
    if head.starts_with(tidemark_avro::FILE_MAGIC) {
        if encoding.is_some() {
            return Err(Failure::usage("--encoding does not apply to Avro").hint("omit it"));
        }
        let records = tidemark_avro::JsonLines::new(bytes).map_err(|error| {
            fatal(format!("cannot read the file as Avro: {error}"))
                .hint("check that it is complete, and uncompressed or compressed with deflate or snappy")
        })?;
        return Ok(Lines::new(Box::new(records), UTF_8));
    }
    if let Some((_, what, tool)) = BINARY_FORMATS.iter().find(|(magic, ..)| head.starts_with(magic)) {
        return Err(fatal(format!("the file is {what}, not text"))
            .hint(format!("pipe its text from {tool} into `tidemark import -`")));
    }
    if head.starts_with(b"PAR1\x15") {
        return Err(fatal("the file is a Parquet file, not text")
            .hint("import it by its name, without --format; Parquet cannot be read from a stream or through gzip"));
    }
    let marked = Encoding::for_bom(&head).map(|(encoding, _)| encoding);
    let encoding = marked.or(encoding).unwrap_or(UTF_8);
    // UTF-8 passes through, so that `Lines` can tell invalid bytes from a replacement character in the file.
    let text = DecodeReaderBytesBuilder::new()
        .encoding(Some(encoding).filter(|encoding| *encoding != UTF_8))
        .utf8_passthru(true)
        .strip_bom(true)
        .build(bytes);
    Ok(Lines::new(Box::new(text), encoding))
}

/// Returns the first bytes, and a reader that still starts with them.
fn peek(mut bytes: Box<dyn Read>) -> io::Result<(Vec<u8>, Box<dyn Read>)> {
    let mut head = Vec::new();
    bytes.by_ref().take(8).read_to_end(&mut head)?;
    Ok((head.clone(), Box::new(Cursor::new(head).chain(bytes))))
}

/// Puts the decompressor's errors into words.
struct Gzip(MultiGzDecoder<Box<dyn Read>>);

impl Read for Gzip {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.read(buffer).map_err(|error| match error.kind() {
            io::ErrorKind::UnexpectedEof => io::Error::other("the gzip data is truncated"),
            io::ErrorKind::InvalidInput | io::ErrorKind::InvalidData => io::Error::other("the gzip data is corrupt"),
            _ => error,
        })
    }
}
