//! The most expensive legal requests of the RPCs that read or write cells.

use super::MIB;
use anyhow::{Context, Result};
use arrow_array::types::Int32Type;
use arrow_array::{ArrayRef, DictionaryArray, Int32Array, RecordBatch, StringArray, TimestampMicrosecondArray};
use arrow_flight::encode::{DictionaryHandling, FlightDataEncoderBuilder};
use arrow_flight::{Action, Criteria, FlightDescriptor, Ticket};
use futures::{FutureExt, TryStreamExt};
use prost::Message;
use serde_json::json;
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::cells::{CellsBuilder, PackedCell};
use tidemark_base::limits::*;
use tidemark_base::{FamilyId, RowRange, ValueType};
use tidemark_client::{
    BackupPageOptions, Client, Family, Layout, RowMutation, TableChange, TableInfo, TableSpec, Timestamp,
    TimestampRange,
};
use tidemark_integration::expiring::fixed_timestamp;
use tidemark_proto::v1;

pub const COSTLY: &str = "costly";
/// Four cells of the greatest size.
const WIDE: &str = "wide";
/// Many cells under the longest key, which each result repeats.
const COLUMNS: usize = 7_000;
const VALUE_BYTES: usize = VALUE_BYTES_MAX - RESPONSE_ENVELOPE_BYTES;

/// Creates the table and the rows that the reads need. Returns the table and the ID of its family `m`.
pub async fn prepare(client: &Client) -> Result<(TableInfo, u32)> {
    let series = Family::typed("n", ValueType::Float64).layout(Layout::Series { block: None });
    let families = vec![
        Family::typed("m", ValueType::Bytes),
        Family::typed("s", ValueType::String),
        series,
    ];
    let spec = TableSpec::new(COSTLY, families).if_not_exists(true);
    let (info, table, now) = (
        client.admin().create_table(spec).await?,
        client.table(COSTLY),
        Timestamp::now().as_micros(),
    );
    for column in 0..4 {
        table
            .put(
                WIDE,
                "m",
                column.to_string(),
                Timestamp::from_micros(now),
                vec![b'a'; VALUE_BYTES],
            )
            .await?;
    }
    for key in ["d", "e"] {
        let row = RowMutation::new(key.repeat(ROW_BYTES_MAX));
        let add = |row: RowMutation, column: usize| row.put("n", column.to_string(), Timestamp::from_micros(now), 1.5);
        table.mutate_row((0..COLUMNS).fold(row, add)).await?;
    }
    let page = table
        .read_backup_page(&info, &RowRange::row(b"a"), BackupPageOptions::default())
        .await?;
    let (id, _) = page
        .families
        .iter()
        .find(|(_, family)| family.name == "m")
        .context("no family m")?;
    Ok((info, *id))
}

/// Deletes the largest cells, and many under the longest key. Returns the requests that undo that. They need a table of
/// their own, because a table that has had a delete refuses `Load`.
pub async fn undos(client: &Client) -> Result<Vec<Vec<u8>>> {
    let (admin, table, now) = (client.admin(), client.table("undone"), Timestamp::now());
    admin
        .create_table(TableSpec::new(table.name(), [Family::new("m")]).if_not_exists(true))
        .await?;
    admin
        .alter_table(table.name(), TableChange::default().history(Duration::from_secs(3_600)))
        .await?;
    let (long_key, mut requests) = ("d".repeat(ROW_BYTES_MAX), Vec::new());
    for (key, columns, bytes) in [(WIDE, 2, VALUE_BYTES), (&long_key, COLUMNS, 0)] {
        let add = |row: RowMutation, column: usize| row.put("m", column.to_string(), now, vec![b'a'; bytes]);
        table.mutate_row((0..columns).fold(RowMutation::new(key), add)).await?;
        let deleted = table
            .delete_range(RowRange::prefix(&key.as_bytes()[..1]), TimestampRange::ALL)
            .await?;
        let committed = deleted.committed.context("the delete has no interval")?;
        requests.push(v1::UndoRequest {
            table: table.name().to_owned(),
            from_micros: committed.start.as_micros(),
            to_micros: committed.end.as_micros(),
            ..Default::default()
        });
    }
    Ok(requests.iter().map(Message::encode_to_vec).collect())
}

fn put(qualifier: usize, value_bytes: usize) -> v1::Mutation {
    let put = v1::Put {
        family: "m".into(),
        qualifier: qualifier.to_string().into(),
        timestamp: Some(fixed_timestamp()),
        data: Some(v1::put::Data::Value(vec![b'v'; value_bytes].into())),
    };
    v1::Mutation {
        mutation: Some(v1::mutation::Mutation::Put(put)),
    }
}

fn row(key: impl Into<bytes::Bytes>, mutations: Vec<v1::Mutation>) -> v1::RowMutation {
    v1::RowMutation {
        row: key.into(),
        mutations,
        delete_range: None,
    }
}

/// The longest key, and as many mutations as may repeat it.
fn long_key() -> (String, Vec<v1::Mutation>) {
    let count = BATCH_EXPANDED_BYTES_MAX / (ROW_BYTES_MAX + MUTATION_OVERHEAD_BYTES + 8);
    (
        "x".repeat(ROW_BYTES_MAX),
        (0..count).map(|column| put(column, 0)).collect(),
    )
}

fn writes() -> Vec<v1::WriteRequest> {
    let (key, mutations) = long_key();
    let cases = [
        vec![row(key, mutations)],
        vec![row("y", vec![put(0, VALUE_BYTES), put(1, VALUE_BYTES)])],
        (0..BATCH_ROWS_MAX)
            .map(|key| row(format!("z{key}"), vec![put(0, 0)]))
            .collect(),
    ];
    let request = |rows| v1::WriteRequest {
        table: COSTLY.into(),
        rows,
        ..Default::default()
    };
    cases.map(request).into()
}

/// As many packed cells as may repeat the longest key.
fn loaded_cells(family_id: u32) -> bytes::Bytes {
    let ((key, mutations), mut cells) = (long_key(), CellsBuilder::new());
    // Half of a write's, because the two count the overhead of a cell differently.
    for column in 0..mutations.len() / 2 {
        cells.push(PackedCell {
            row: key.as_bytes(),
            family: FamilyId(family_id),
            qualifier: format!("{column:06}").as_bytes(),
            timestamp: fixed_timestamp(),
            value: &[],
        });
    }
    cells.finish()
}

/// An expression whose automaton is near the limit, and which has to read every byte of a value.
fn value_regex() -> Option<v1::Filter> {
    let filter = Some(v1::value_filter::Filter::Regex("(?s).*b.{1000}".into()));
    Some(v1::Filter {
        value: Some(v1::ValueFilter { filter }),
        ..Default::default()
    })
}

/// The most ranges, which together contain the prepared rows.
fn ranges() -> Vec<v1::RowRange> {
    let range = |start: String, end: String| v1::RowRange {
        start: start.into(),
        end: Some(end.into()),
    };
    let others = (1..READ_RANGES_MAX).map(|at| range(format!("a{at:01000}"), format!("a{at:01000}0")));
    others.chain([range("b".into(), "x".into())]).collect()
}

/// A request to the table, with these other fields.
macro_rules! request {
    ($type:ident { $($field:ident: $value:expr),* }) => {
        v1::$type { table: COSTLY.into(), $($field: $value,)* ..Default::default() }.encode_to_vec()
    };
}

/// The requests for an RPC of the `Data` service; `None` if it is unknown.
pub fn data(name: &str, table: &TableInfo, family_id: u32) -> Option<Vec<Vec<u8>>> {
    let streamed = |write| v1::WriteStreamRequest {
        write: Some(write),
        ..Default::default()
    };
    let rule = |column: usize, bytes: usize| v1::ReadModifyWriteRule {
        family: "m".into(),
        qualifier: column.to_string().into(),
        rule: Some(v1::read_modify_write_rule::Rule::Append(vec![b'a'; bytes].into())),
    };
    let (key, mutations) = long_key();
    let half = || mutations[..mutations.len() / 2].to_vec();
    let keys = |count| (0..count).map(|key| format!("z{key}").into()).collect();
    Some(match name {
        "Write" => writes().iter().map(Message::encode_to_vec).collect(),
        "WriteStream" => writes()
            .into_iter()
            .map(|write| streamed(write).encode_to_vec())
            .collect(),
        "Read" => vec![
            request!(ReadRequest {
                rows: vec!["y".into()],
                response_bytes_max: RESPONSE_BYTES_MAX as u32
            }),
            request!(ReadRequest {
                rows: keys(READ_RANGES_MAX)
            }),
            request!(ReadRequest {
                rows: vec![WIDE.into()],
                filter: value_regex()
            }),
        ],
        "Scan" => vec![
            request!(ScanRequest { ranges: ranges() }),
            request!(ScanRequest {
                ranges: ranges().split_off(READ_RANGES_MAX - 1),
                reverse: true,
                packed: true
            }),
            request!(ScanRequest { filter: value_regex() }),
        ],
        "CheckAndMutate" => vec![
            request!(CheckAndMutateRequest {
                row: key.into(),
                on_match: half(),
                on_mismatch: half()
            }),
            request!(CheckAndMutateRequest {
                row: WIDE.into(),
                predicate: value_regex(),
                on_match: vec![put(9, 0)]
            }),
        ],
        "ReadModifyWrite" => vec![
            request!(ReadModifyWriteRequest {
                row: WIDE.into(),
                rules: vec![rule(0, 1), rule(1, 1)]
            }),
            request!(ReadModifyWriteRequest {
                row: key.into(),
                rules: (0..1_000).map(|at| rule(at, 1)).collect()
            }),
        ],
        "Aggregate" => vec![request!(AggregateRequest {
            ranges: ranges(),
            by_row: true
        })],
        "Count" => vec![request!(CountRequest {
            ranges: ranges(),
            filter: value_regex()
        })],
        // Each range is a read of its own, so the most ranges would only take long.
        "DigestRanges" => vec![request!(DigestRequest {
            ranges: ranges().split_off(READ_RANGES_MAX - 20)
        })],
        "ReadBackupPage" => vec![request!(ReadBackupPageRequest {
            table_id: table.id,
            revision: table.revision,
            full: true
        })],
        "Load" => vec![request!(LoadRequest {
            table_id: table.id,
            cells: loaded_cells(family_id)
        })],
        "RecordBackup" => vec![request!(RecordBackupRequest {
            history: table.history.clone(),
            backup: "b".repeat(512),
            location: "l".repeat(512)
        })],
        // They have no lists, and a page has a fixed size.
        "ReadChanges" | "ReadChangesPage" => Vec::new(),
        // It only waits.
        "WaitForPeer" | "Resend" | "TrackWrites" => Vec::new(),
        _ => return None,
    })
}

/// The RPCs of Flight, whose protocol is fixed: a name, whether the request is served, and its messages.
pub fn flight() -> Vec<(&'static str, bool, Vec<Vec<u8>>)> {
    let rows: Vec<String> = (0..READ_RANGES_MAX).map(|at| format!("z{at:0300}")).collect();
    let many_rows = json!({"table": COSTLY, "form": "long", "rows": rows}).to_string();
    let large_rows = json!({"table": COSTLY, "form": "long", "start": "b", "end": "x"}).to_string();
    let nested = format!(
        r#"{{"table":"{COSTLY}","after":[{}0]}}"#,
        r#"{"":0},"#.repeat(4 * MIB / 8)
    );
    let descriptor = || vec![FlightDescriptor::new_cmd(many_rows.clone()).encode_to_vec()];
    let ticket = |json: &str| vec![Ticket::new(json.to_owned()).encode_to_vec()];
    let expression = vec![b'x'; 23 * MIB].into();
    vec![
        ("Handshake", false, ticket(&nested)),
        ("ListFlights", false, vec![Criteria { expression }.encode_to_vec()]),
        ("GetFlightInfo", true, descriptor()),
        ("PollFlightInfo", false, descriptor()),
        ("GetSchema", true, descriptor()),
        ("DoGet", true, ticket(&many_rows)),
        ("DoGet", true, ticket(&large_rows)),
        ("DoGet", false, ticket(&nested)),
        ("DoPut", true, dictionaries(2, VALUE_BYTES)),
        ("DoPut", true, dictionaries(4_000, 1_000)),
        ("DoExchange", false, dictionaries(2, VALUE_BYTES)),
        ("DoAction", false, vec![Action::new("status", nested).encode_to_vec()]),
        ("ListActions", true, vec![Vec::new()]),
    ]
}

/// One record, each of whose fields has a dictionary.
fn dictionaries(fields: usize, text_bytes: usize) -> Vec<Vec<u8>> {
    let text = StringArray::from(vec!["t".repeat(text_bytes)]);
    let text = DictionaryArray::<Int32Type>::new(Int32Array::from(vec![0]), Arc::new(text));
    let mut columns: Vec<(String, ArrayRef)> = vec![
        ("row".into(), Arc::new(StringArray::from(vec!["y-put"]))),
        (
            "timestamp".into(),
            Arc::new(TimestampMicrosecondArray::from(vec![Timestamp::now().as_micros()]).with_timezone("UTC")),
        ),
    ];
    columns.extend((0..fields).map(|at| (format!("s:{at}"), Arc::new(text.clone()) as ArrayRef)));
    let encoder = FlightDataEncoderBuilder::new()
        .with_dictionary_handling(DictionaryHandling::Resend)
        .with_flight_descriptor(Some(FlightDescriptor::new_path(vec![COSTLY.into()])));
    let batch = RecordBatch::try_from_iter(columns).expect("the columns have one length");
    let batches = futures::stream::iter([Ok(batch)]);
    let messages = encoder.build(batches).map_ok(|message| message.encode_to_vec());
    let encoded = messages.try_collect().now_or_never().and_then(Result::ok);
    encoded.expect("a batch in memory is encoded at once")
}
