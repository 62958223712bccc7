//! Readings as serde structs: [`ReadingFormat`].

mod decode;
mod encode;
#[cfg(test)]
mod tests;

use crate::error::{ClientError, Result};
use crate::model::mutation::RowMutation;
use crate::model::row::{Cell, Row};
use crate::table::Table;
use crate::table::scan::ScanRequest;
use futures::stream::{self, BoxStream, StreamExt};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde::de::value::Error;
use std::marker::PhantomData;
use tidemark_base::value::excerpt;
use tidemark_base::{ErrorKind, Reason};

/// How a struct is stored: one field is the row key, one the timestamp, and each of the others a column of one family.
///
/// ```
/// use tidemark_client::{ReadingFormat, Timestamp};
///
/// #[derive(Debug, PartialEq, serde::Serialize, serde::Deserialize)]
/// struct Reading { device: String, time: Timestamp, celsius: f64, battery: Option<u8> }
/// const READINGS: ReadingFormat<Reading> = ReadingFormat::new("m").key("device").time("time");
///
/// let reading = Reading { device: "pump-1".into(), time: Timestamp::now(), celsius: 21.5, battery: None };
/// let mutation = READINGS.encode(&reading)?;
/// assert_eq!(READINGS.decode(&mutation.puts())?, [reading]);
/// # Ok::<(), tidemark_client::ClientError>(())
/// ```
///
/// | Field | Types |
/// |---|---|
/// | The key | Text, bytes, or an integer, which is stored as decimal text |
/// | The time | [`Timestamp`](crate::Timestamp), or a type that serializes as RFC 3339. A number has no unit. |
/// | A column | A number, `bool`, text, bytes, an enum without data, or an `Option` of these. `None` is no cell. |
///
/// serde's `rename`, `skip`, `default` and `flatten` work, the last also with a map for columns that vary. To serde, a
/// `Vec<u8>` is a list: use `bytes::Bytes` or the crate `serde_bytes`.
#[derive(Debug)]
pub struct ReadingFormat<T> {
    names: Names,
    reading: PhantomData<fn() -> T>,
}

#[derive(Clone, Copy, Debug)]
struct Names {
    family: &'static str,
    key: &'static str,
    time: &'static str,
}

impl<T> Clone for ReadingFormat<T> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<T> Copy for ReadingFormat<T> {}

impl<T> ReadingFormat<T> {
    /// For columns of this family, and the fields `row` and `timestamp`.
    pub const fn new(family: &'static str) -> Self {
        ReadingFormat {
            names: Names {
                family,
                key: "row",
                time: "timestamp",
            },
            reading: PhantomData,
        }
    }

    /// Names the field with the row key.
    pub const fn key(mut self, field: &'static str) -> Self {
        self.names.key = field;
        self
    }

    /// Names the field with the timestamp.
    pub const fn time(mut self, field: &'static str) -> Self {
        self.names.time = field;
        self
    }
}

impl<T: Serialize> ReadingFormat<T> {
    /// The mutation that stores a reading. Fails with `TYPE_MISMATCH` if a field is missing or cannot be stored.
    pub fn encode(&self, reading: &T) -> Result<RowMutation> {
        reading.serialize(encode::Reading(self.names)).map_err(|error| {
            mismatch(format!("the reading cannot be stored: {error}"))
                .with_action("see ReadingFormat for the types that a field can have")
        })
    }
}

impl<T: DeserializeOwned> ReadingFormat<T> {
    /// One reading for each timestamp that the row has in the family, oldest first. Columns without a field are
    /// ignored. Fails with `TYPE_MISMATCH` if a field has no cell or cannot hold its value.
    pub fn decode(&self, row: &Row) -> Result<Vec<T>> {
        self.decode_each(row).into_iter().collect()
    }

    /// Streams the readings of a scan, by row and then by time. It goes on after one that cannot be decoded.
    pub fn scan(self, table: &Table, request: ScanRequest) -> BoxStream<'static, Result<T>>
    where
        T: Send + 'static,
    {
        let readings = move |row: Result<Row>| match row {
            Ok(row) => stream::iter(self.decode_each(&row)),
            Err(error) => stream::iter(vec![Err(error)]),
        };
        table.scan(request).flat_map(readings).boxed()
    }

    fn decode_each(&self, row: &Row) -> Vec<Result<T>> {
        let mut cells: Vec<&Cell> = row
            .cells
            .iter()
            .filter(|cell| *cell.family == *self.names.family)
            .collect();
        cells.sort_by_key(|cell| cell.timestamp);
        let decode = |cells: &[&Cell]| {
            decode::reading(self.names, &row.key, cells).map_err(|error| {
                mismatch(format!(
                    "the reading of {} at {}: {error}",
                    excerpt(&row.key),
                    cells[0].timestamp
                ))
                .with_action("give the field its column's type, and make it an Option if some readings lack it")
            })
        };
        cells.chunk_by(|a, b| a.timestamp == b.timestamp).map(decode).collect()
    }
}

fn mismatch(message: String) -> ClientError {
    ClientError::new(ErrorKind::InvalidArgument, Reason::TypeMismatch, message)
}

#[cold]
fn in_field(name: &str, error: Error) -> Error {
    serde::de::Error::custom(format_args!("field `{name}`: {error}"))
}
