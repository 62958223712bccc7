//! Shorthand constructors for test requests, and functions to inspect responses.

#![allow(dead_code)] // Not every test uses every item.

use tidemark_proto::v1;

/// A family with default settings.
pub fn family(name: &str) -> v1::Family {
    v1::Family {
        name: name.into(),
        ..v1::Family::default()
    }
}

/// Creates a table with family `m` and the given split keys.
pub fn create(name: &str, split_at: &[&str]) -> v1::CreateTableRequest {
    v1::CreateTableRequest {
        rollup: None,
        name: name.into(),
        families: vec![family("m")],
        split_at: split_at.iter().map(|row| (*row).to_owned().into()).collect(),
        max_future_ms: 0,
        is_restore: false,
        history_ms: None,
        changes_ms: None,
        is_local: false,
        is_benchmark: false,
        precision: None,
        if_not_exists: false,
    }
}

/// A row mutation with one put.
pub fn put(row: &str, family: &str, qualifier: &str, timestamp: i64, value: &str) -> v1::RowMutation {
    v1::RowMutation {
        row: row.to_owned().into(),
        mutations: vec![put_cell(family, qualifier, Some(timestamp), value)],
        delete_range: None,
    }
}

/// A put mutation.
pub fn put_cell(family: &str, qualifier: &str, timestamp: Option<i64>, value: &str) -> v1::Mutation {
    v1::Mutation {
        mutation: Some(v1::mutation::Mutation::Put(v1::Put {
            family: family.into(),
            qualifier: qualifier.to_owned().into(),
            timestamp,
            data: Some(v1::put::Data::Value(value.to_owned().into())),
        })),
    }
}

/// A range delete.
pub fn delete_range(start: &str, end: Option<&str>) -> v1::RowMutation {
    v1::RowMutation {
        delete_range: Some(v1::RangeDelete {
            all_rows: false,
            range: Some(range(start, end)),
            timestamps: None,
        }),
        ..v1::RowMutation::default()
    }
}

/// A range of rows.
pub fn range(start: &str, end: Option<&str>) -> v1::RowRange {
    v1::RowRange {
        start: start.to_owned().into(),
        end: end.map(|end| end.to_owned().into()),
    }
}

/// A write of protobuf rows.
pub fn write(table: &str, rows: Vec<v1::RowMutation>) -> v1::WriteRequest {
    v1::WriteRequest {
        table: table.into(),
        rows,
        ..v1::WriteRequest::default()
    }
}

/// A full table scan.
pub fn scan(table: &str) -> v1::ScanRequest {
    v1::ScanRequest {
        table: table.into(),
        ..v1::ScanRequest::default()
    }
}

/// A point read.
pub fn read(table: &str, rows: &[&str]) -> v1::ReadRequest {
    v1::ReadRequest {
        table: table.into(),
        rows: rows.iter().map(|row| (*row).to_owned().into()).collect(),
        ..v1::ReadRequest::default()
    }
}

/// Formats each cell as `row=value`.
pub fn format_cells(rows: &[v1::Row]) -> Vec<String> {
    let cell = |row: &v1::Row, cell: &v1::Cell| {
        format!(
            "{}={}",
            String::from_utf8_lossy(&row.key),
            String::from_utf8_lossy(&stored(cell))
        )
    };
    rows.iter()
        .flat_map(|row| row.cells.iter().map(move |c| cell(row, c)))
        .collect()
}

/// Reads a scan to its end.
pub async fn drain(mut stream: tonic::Streaming<v1::ScanResponse>) -> Result<Vec<v1::ScanResponse>, tonic::Status> {
    let mut messages = Vec::new();
    while let Some(message) = stream.message().await? {
        messages.push(message);
    }
    Ok(messages)
}

/// Adds up the messages of a `DigestRanges` response, which must be complete unless it fails.
pub async fn digest_total(
    response: Result<tonic::Response<tonic::Streaming<v1::DigestResponse>>, tonic::Status>,
) -> Result<v1::DigestResponse, tonic::Status> {
    let number = |hash: &[u8]| hash.try_into().map_or(0, u128::from_le_bytes);
    let sum = |a: &[u8], b: &[u8]| number(a).wrapping_add(number(b)).to_le_bytes().to_vec();
    let (mut stream, mut total) = (response?.into_inner(), v1::DigestResponse::default());
    while let Some(message) = stream.message().await? {
        total.rows += message.rows;
        total.cells += message.cells;
        total.content_hash = sum(&total.content_hash, &message.content_hash).into();
        total.commit_ts_hash = sum(&total.commit_ts_hash, &message.commit_ts_hash).into();
        total.complete |= message.complete;
    }
    assert!(total.complete);
    Ok(total)
}

/// All rows of a scan's messages.
pub fn rows_of(messages: Vec<v1::ScanResponse>) -> Vec<v1::Row> {
    messages.into_iter().flat_map(|message| message.rows).collect()
}

/// The value of a cell of an untyped column.
pub fn stored(cell: &v1::Cell) -> Vec<u8> {
    match &cell.data {
        Some(v1::cell::Data::Value(bytes)) => bytes.to_vec(),
        other => panic!("{other:?} is not an untyped value"),
    }
}
