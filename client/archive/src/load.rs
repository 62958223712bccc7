//! `load`: writes the readings of one day to a table.
//!
//! It resolves a range of timestamps in memory, and halves the range if that does not fit. The statistics of the files
//! let each range skip most of them. A fleet can have too many readings at one timestamp; those are divided by row.

use crate::arguments::Load;
use crate::delta::{Archive, Version};
use crate::error::{ArchiveError, Result};
use crate::limits::{LOAD_BYTES_MAX, LOAD_CELLS_MAX, LOAD_DELETES_MAX};
use crate::readings::{Deletes, Readings};
use crate::record::{DAY_MICROS, DELETE, DELETE_RANGE, PUT, Record, SNAPSHOT_END};
use delta_kernel::expressions::{Expression, Predicate, Scalar, lit};
use jiff::civil::Date;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::io::Write;
use std::ops::{ControlFlow, Range};
use tidemark_client::{Client, ClientOptions, Reason, RowMutation, Table};

/// The rows whose hash has this remainder.
#[derive(Clone, Copy)]
struct Rows {
    divisor: u64,
    remainder: u64,
}

impl Rows {
    const ALL: Rows = Rows {
        divisor: 1,
        remainder: 0,
    };
    /// Beyond this, a part is likely to be a single row.
    const DIVISOR_MAX: u64 = 1 << 16;

    fn contains(self, row: &[u8]) -> bool {
        let hash = || BuildHasherDefault::<DefaultHasher>::default().hash_one(row);
        self.divisor == 1 || hash() % self.divisor == self.remainder
    }

    fn halves(self) -> Result<[Rows; 2]> {
        if self.divisor >= Rows::DIVISOR_MAX {
            let message = "the changes of one row and timestamp do not fit in memory; raise --buffer";
            return Err(ArchiveError::Refused(message.to_owned()));
        }
        let divisor = self.divisor * 2;
        Ok([0, self.divisor].map(|added| Rows {
            divisor,
            remainder: self.remainder + added,
        }))
    }
}

pub async fn load(arguments: &Load, options: ClientOptions) -> Result<()> {
    let archive = Archive::open(&arguments.from)?;
    let version = archive.latest().await?;
    let client = Client::connect(options).await?;
    // A missing table is reported before the day is read.
    let table = client.table(&client.admin().get_table(&arguments.into).await?.name);
    let mut start = arguments.day.duration_since(Date::constant(1970, 1, 1)).as_micros() as i64;
    let end = start + DAY_MICROS;
    if let Some(progress) = &version.progress {
        progress.warn_of_gap();
    }
    match &version.progress {
        Some(progress) if progress.snapshots_pending == 0 && progress.read_through_micros >= end => {}
        _ => tracing::warn!("the archive does not have all of {} yet", arguments.day),
    }
    let mut length = DAY_MICROS;
    let mut count = 0;
    while start < end {
        let timestamps = start..end.min(start + length);
        let Some(readings) = resolve(&archive, &version, (&timestamps, Rows::ALL), arguments.buffer)? else {
            if timestamps.end - start > 1 {
                length = (timestamps.end - start + 1) / 2;
                continue;
            }
            let mut parts = Vec::from(Rows::ALL.halves()?);
            while let Some(rows) = parts.pop() {
                match resolve(&archive, &version, (&timestamps, rows), arguments.buffer)? {
                    Some(readings) => write(&table, readings, &mut count).await?,
                    None => parts.extend(rows.halves()?),
                }
            }
            start = timestamps.end;
            continue;
        };
        if readings.bytes() < arguments.buffer / 4 {
            length = DAY_MICROS.min(length * 2);
        }
        write(&table, readings, &mut count).await?;
        start = timestamps.end;
    }
    let (day, into) = (arguments.day, &arguments.into);
    writeln!(std::io::stdout(), "Loaded {count} readings of {day} into {into}.").map_err(ArchiveError::Output)
}

/// The readings of these timestamps and rows, or `None` if they or their deletes do not fit in memory.
fn resolve(
    archive: &Archive,
    version: &Version,
    (micros, rows): (&Range<i64>, Rows),
    bytes_max: usize,
) -> Result<Option<Readings>> {
    let is = |operation: &str| Expression::column(["operation"]).eq(lit(operation));
    let until_full = |is_full| {
        Ok(if is_full {
            ControlFlow::Break(())
        } else {
            ControlFlow::Continue(())
        })
    };
    let mut deletes = Deletes::default();
    let files = Predicate::or_from([DELETE, DELETE_RANGE, SNAPSHOT_END].map(is));
    let overlaps = |it: &Record| {
        it.operation != PUT
            && (it.operation != DELETE || rows.contains(it.row))
            && it.since.is_none_or(|since| since < micros.end)
            && it.until.is_none_or(|until| until > micros.start)
    };
    let flow = archive.read(version, files, overlaps, |delete| {
        deletes.add(delete);
        until_full(deletes.count() > LOAD_DELETES_MAX)
    })?;
    if flow.is_break() {
        return Ok(None);
    }
    let mut readings = Readings::default();
    let files = Predicate::and_from([
        is(PUT),
        Expression::column(["timestamp"]).ge(lit(Scalar::Timestamp(micros.start))),
        Expression::column(["timestamp"]).lt(lit(Scalar::Timestamp(micros.end))),
    ]);
    let is_inside =
        |it: &Record| it.timestamp.is_some_and(|timestamp| micros.contains(&timestamp)) && rows.contains(it.row);
    let flow = archive.read(version, files, is_inside, |put| {
        readings.add(&put, &deletes);
        until_full(readings.bytes() > bytes_max)
    })?;
    Ok(flow.is_continue().then_some(readings))
}

/// `count` is the number of readings that have been written.
async fn write(table: &Table, readings: Readings, count: &mut usize) -> Result<()> {
    let mut cells = readings.into_cells().peekable();
    while cells.peek().is_some() {
        let mut rows: Vec<RowMutation> = Vec::new();
        let mut bytes = 0;
        for (row, cell) in cells.by_ref().take(LOAD_CELLS_MAX) {
            bytes += row.len() + cell.qualifier.len() + cell.value.len();
            let mutation = rows
                .pop_if(|last| *last.row() == row)
                .unwrap_or_else(|| RowMutation::new(&row));
            rows.push(mutation.put(&cell.family, &cell.qualifier, cell.timestamp, cell.typed()));
            if bytes >= LOAD_BYTES_MAX {
                break;
            }
        }
        match table.mutate_rows(&rows).await.into_result() {
            Ok(()) => *count += rows.iter().map(RowMutation::len).sum::<usize>(),
            Err(error) if error.reason() == Reason::CellExpired => {
                return Err(ArchiveError::Refused(format!(
                    "the TTL of table {} rejects readings of that day, so the load is incomplete: {}; load them into \
                     a table with a longer TTL or none",
                    table.name(),
                    error.message()
                )));
            }
            Err(error) => {
                tracing::warn!("the load is incomplete after {count} readings; it is safe to run it again");
                return Err(error.into());
            }
        }
    }
    Ok(())
}
