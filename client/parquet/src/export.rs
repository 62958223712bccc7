//! The files of an export.
//!
//! An object store cannot publish several files at once, and query engines ignore `_SUCCESS`. So while an export runs,
//! each of its directories holds a marker that is named like a Parquet file but is none, on which readers fail.

use crate::batch::{BatchBuilder, Shape};
use crate::error::{ParquetError, Result};
use crate::location::Location;
use crate::writer::FileWriter;
use jiff::Timestamp;
use jiff::tz::Offset;
use tidemark_arrow::layout::RowType;
use tidemark_client::Cell;

/// The length of a partition.
pub const DAY_MICROS: i64 = 86_400_000_000;
/// The name of the marker. It sorts before the other files, so that readers meet it first.
pub(crate) const INCOMPLETE: &str = "EXPORT-INCOMPLETE.parquet";
const INCOMPLETE_TEXT: &str = "This export is still running, or was interrupted. Its files do not hold all the data.\n";
/// The file that schedulers wait for.
const SUCCESS: &str = "_SUCCESS";
/// The key of a partition's directory.
const DATE: &str = "date";
/// In a directory, the next file starts after this many bytes.
const FILE_BYTES: usize = 256 << 20;

/// Where an export goes.
#[derive(Debug)]
pub struct Target {
    location: Location,
    is_directory: bool,
    by_day: bool,
    pub(crate) file_bytes: usize,
}

impl Target {
    /// Checks a path or URL, and writes nothing. It is a directory if it ends in a slash, is an existing directory, or
    /// is a URL that does not end in `.parquet`, and always with `by_day`. A directory must be empty.
    pub fn open(url: &str, by_day: bool) -> Result<Target> {
        let location = Location::open(url)?;
        let is_named_file = url.to_ascii_lowercase().ends_with(".parquet");
        let is_directory = match &location.local {
            Some(path) if path.exists() && !path.is_dir() && !path.is_file() => {
                let message = format!("{url} is not a regular file");
                return Err(ParquetError::rejected(
                    message,
                    "write Parquet to a file or a directory",
                ));
            }
            Some(path) => url.ends_with('/') || path.is_dir(),
            None => !is_named_file,
        };
        if by_day && !is_directory && is_named_file {
            let message = format!("a partitioned export is a directory, but {url} names a file");
            return Err(ParquetError::rejected(message, "end --to with a slash"));
        }
        let target = Target {
            location,
            is_directory: is_directory || by_day,
            by_day,
            file_bytes: FILE_BYTES,
        };
        target.check_empty()?;
        Ok(target)
    }

    fn check_empty(&self) -> Result<()> {
        if !self.is_directory {
            return Ok(());
        }
        let Some((name, _)) = self.location.files(1)?.pop() else {
            return Ok(());
        };
        let message = format!("{} is not empty: it contains {name}", self.location.url);
        let action = "choose a new directory, or delete this one first; readers would mix the old and the new files";
        Err(ParquetError::rejected(message, action))
    }
}

/// The counters of an export.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Exported {
    /// Parquet files.
    pub files: u64,
    /// The total size of the files.
    pub bytes: u64,
    /// The number of records in the files.
    pub records: u64,
    /// The cells in the records.
    pub cells: u64,
}

/// A running export. If it is dropped before [`Export::finish`], a file does not appear, and a directory is emptied
/// again. If the process is killed or the store fails, the directory stays marked as incomplete.
pub struct Export {
    target: Target,
    batch: BatchBuilder,
    /// The day since 1970 of the records in `batch` and `file`, if the export is partitioned.
    day: Option<i64>,
    /// The directory of the next file.
    directory: Location,
    file: Option<FileWriter>,
    markers: Vec<Location>,
    /// The finished files of a directory that is still incomplete.
    parts: Vec<Location>,
    totals: Exported,
}

impl Export {
    /// Starts an export. Fails if the target directory is no longer empty.
    pub fn start(target: Target, mut shape: Shape, row_type: RowType) -> Result<Export> {
        if let (Shape::Wide(columns), true) = (&mut shape, target.by_day) {
            // Readers would replace the field's values with the partition's.
            for column in columns.iter_mut().filter(|c| c.name.eq_ignore_ascii_case(DATE)) {
                column.name = column.full_name();
            }
        }
        target.check_empty()?;
        let mut export = Export {
            batch: BatchBuilder::new(shape, row_type)?,
            day: None,
            directory: target.location.clone(),
            file: None,
            markers: Vec::new(),
            parts: Vec::new(),
            totals: Exported::default(),
            target,
        };
        if export.target.is_directory {
            export.mark()?;
            // The end of the export deletes the marker, so learn now whether the location allows that.
            export.unmark()?;
            export.mark()?;
        }
        Ok(export)
    }

    /// Adds cells of one row. In the wide form they are all cells of one timestamp, in column order. A partitioned
    /// export starts a file whenever the day changes, so add one day after the other.
    ///
    /// Returns the number of cells that were added. The wide form has no field for the others.
    pub fn push(&mut self, row: &[u8], cells: &[Cell]) -> Result<usize> {
        let mut added = 0;
        let per_record = if self.batch.is_wide() { cells.len().max(1) } else { 1 };
        for record in cells.chunks(per_record) {
            let day = record[0].timestamp.as_micros().div_euclid(DAY_MICROS);
            if self.target.by_day && self.day != Some(day) {
                self.start_day(day)?;
            }
            let found = self.batch.push(row, record)?;
            self.totals.records += u64::from(found > 0);
            self.totals.cells += found as u64;
            added += found;
            if self.batch.is_full() {
                self.write_batch()?;
            }
        }
        Ok(added)
    }

    /// Completes the export. Without records it writes one empty file, from which readers take the schema.
    pub fn finish(mut self) -> Result<Exported> {
        self.finish_file()?;
        if self.totals.files == 0 {
            self.write_batch()?;
            self.finish_file()?;
        }
        self.parts.clear();
        self.unmark()?;
        if self.target.is_directory {
            self.target.location.join(SUCCESS)?.put("")?;
        }
        Ok(self.totals)
    }

    fn mark(&mut self) -> Result<()> {
        let marker = self.directory.join(INCOMPLETE)?;
        if self.markers.iter().all(|other| other.path != marker.path) {
            marker.put(INCOMPLETE_TEXT)?;
            self.markers.push(marker);
        }
        Ok(())
    }

    /// The top directory's marker goes last.
    fn unmark(&mut self) -> Result<()> {
        let markers = std::mem::take(&mut self.markers);
        markers.iter().rev().try_for_each(Location::delete)
    }

    fn start_day(&mut self, day: i64) -> Result<()> {
        self.finish_file()?;
        let start = Timestamp::from_second(day * (DAY_MICROS / 1_000_000)).map_err(|_| {
            let message = "a cell's timestamp is not in the years -9999 to 9999, and has no date";
            ParquetError::rejected(message, "omit --partition-by, or exclude the cell with --until")
        })?;
        let date = Offset::UTC.to_datetime(start).date();
        self.directory = self.target.location.join(&format!("{DATE}={date}"))?;
        self.day = Some(day);
        self.mark()
    }

    fn write_batch(&mut self) -> Result<()> {
        let mut file = match self.file.take() {
            Some(file) => file,
            None if self.target.is_directory => {
                let name = format!("part-{:05}.parquet", self.totals.files);
                FileWriter::new(self.directory.join(&name)?, self.batch.schema.clone())?
            }
            None => FileWriter::new(self.target.location.clone(), self.batch.schema.clone())?,
        };
        file.write(&self.batch.take()?)?;
        let is_full = self.target.is_directory && file.bytes() >= self.target.file_bytes;
        self.file = Some(file);
        if is_full { self.finish_file() } else { Ok(()) }
    }

    fn finish_file(&mut self) -> Result<()> {
        if !self.batch.is_empty() {
            self.write_batch()?;
        }
        if let Some(file) = self.file.take() {
            // It is listed first, because a request that fails may have created it all the same.
            if self.target.is_directory {
                self.parts.push(file.location.clone());
            }
            self.totals.bytes += file.finish()? as u64;
            self.totals.files += 1;
        }
        Ok(())
    }
}

impl Drop for Export {
    /// Empties the directory, so that a scheduled export can be repeated. The markers stay while any file does.
    fn drop(&mut self) {
        self.file = None;
        if self.parts.iter().try_for_each(Location::delete).is_ok() {
            // The export's own error matters more than this one.
            let _ = self.unmark();
        }
    }
}
