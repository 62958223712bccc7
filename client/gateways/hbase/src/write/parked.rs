//! Durable notes of the rows that replication could not store completely. The cells themselves are still in HBase.
//!
//! ```text
//! record key   := "parked/" | 4 hexadecimal digits of the row's hash
//! record value := reason | 0x00 | row key
//! ```
//! The hash bounds the number of records without any coordination between gateways. If two rows collide, the later
//! one is listed; `verify` finds both.

use crate::catalog::Catalog;
use crate::exception::{Exception, Result};
use crate::names::TableName;
use bytes::Bytes;

const PREFIX: &str = "parked/";

/// A row of which some cells were rejected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Parked {
    pub(crate) row: Bytes,
    pub(crate) reason: String,
}

pub(super) async fn park(catalog: &Catalog, table: &TableName, row: &[u8], error: &Exception) -> Result<()> {
    catalog
        .set_record(table, &key(row), Some(to_record(row, &error.message)))
        .await
}

/// Lists the parked rows of a table.
pub(crate) async fn parked_rows(catalog: &Catalog, table: &TableName) -> Result<Vec<Parked>> {
    let records = catalog.records(table, PREFIX).await?;
    Ok(records.iter().map(|(_, record)| from_record(record)).collect())
}

/// Removes the record of a row, unless that of another row has replaced it.
pub(crate) async fn unpark(catalog: &Catalog, table: &TableName, row: &[u8]) -> Result<()> {
    match catalog.record(table, &key(row)).await? {
        Some(record) if from_record(&record).row == row => catalog.set_record(table, &key(row), None).await,
        _ => Ok(()),
    }
}

fn key(row: &[u8]) -> String {
    format!("{PREFIX}{:04x}", xxhash_rust::xxh3::xxh3_64(row) as u16)
}

fn to_record(row: &[u8], reason: &str) -> Bytes {
    [reason.replace('\0', " ").as_bytes(), &[0], row].concat().into()
}

fn from_record(record: &[u8]) -> Parked {
    let mut parts = record.splitn(2, |byte| *byte == 0);
    Parked {
        reason: String::from_utf8_lossy(parts.next().unwrap_or_default()).into_owned(),
        row: Bytes::copy_from_slice(parts.next().unwrap_or_default()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_holds_any_row_key() {
        let record = to_record(b"\0r\0", "too\0large");
        assert_eq!(record, b"too large\0\0r\0"[..]);
        let (row, reason) = (Bytes::from("\0r\0"), "too large".to_owned());
        assert_eq!(from_record(&record), Parked { row, reason });
    }
}
