//! The decoders of Flight requests, for tests/decoders.

use crate::command::{Command, table_of};
use crate::put::incoming::{Incoming, Payload};
use arrow_flight::FlightData;
use tidemark_arrow::layout::Families;
use tidemark_base::codec::Reader;
use tidemark_base::{ColumnTypes, ValueType};

/// A target, a decoder name, and a function that returns whether the bytes were valid.
pub type Decoder = (&'static str, &'static str, fn(&[u8]) -> bool);

/// The decoders of this crate.
pub const DECODERS: &[Decoder] = &[
    ("flight-command", "command", command),
    ("flight-put", "stream", |bytes| {
        put(bytes).is_some_and(|records| records > 0)
    }),
];

fn command(json: &[u8]) -> bool {
    let Ok(command) = Command::parse(json) else {
        return false;
    };
    assert_eq!(
        table_of(json).as_ref(),
        Some(&command.table),
        "the authorized table is read"
    );
    std::hint::black_box((command.ranges().is_ok(), command.base_filter().is_ok()));
    true
}

/// Counts the records of a stream, in which each message is a header and a body, each with a varint length.
fn put(bytes: &[u8]) -> Option<usize> {
    let types = [("m", ValueType::Float64), ("s", ValueType::String)];
    let families = Families::new(
        types
            .map(|(name, kind)| (name.to_owned(), ColumnTypes::all(kind)))
            .into(),
    );
    let (mut reader, mut incoming, mut decoder, mut count) = (Reader::new(bytes), Incoming::default(), None, 0);
    while reader.position() < bytes.len() {
        let mut next = || Some(reader.slice(bytes.len(), "too long").ok()?.to_vec());
        let message = FlightData {
            data_header: next()?.into(),
            data_body: next()?.into(),
            ..FlightData::default()
        };
        match incoming.decode(&message).ok()? {
            Payload::Schema(schema) => {
                decoder = Some(tidemark_arrow::decode::Decoder::new(&schema, &families, Some("m")).ok()?);
            }
            Payload::Batch(batch) => {
                let (records, mut cells) = (decoder.as_ref()?.records(&batch).ok()?, Vec::new());
                for index in 0..records.len() {
                    std::hint::black_box(records.text_bytes(index));
                    records.get(index, &mut cells).ok()?;
                    count += 1;
                }
            }
            Payload::Other => {}
        }
    }
    Some(count)
}
