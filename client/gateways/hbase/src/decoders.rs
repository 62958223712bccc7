//! The decoders of what clients send, and of what HBase sends during a migration, for tests/decoders.

use crate::cell::Cell;
use crate::exception::{Exception, Result};
use crate::filter::Matcher;
use crate::pb;
use crate::rpc::{budget, cell_block, frame, handshake};
use crate::write::decoders::plan;
use crate::zookeeper::wire;
use bytes::Bytes;
use prost::Message;

/// A target, a decoder name, and a function that returns whether the bytes were valid.
pub type Decoder = (&'static str, &'static str, fn(&[u8]) -> bool);

/// The decoders of this crate.
pub const DECODERS: &[Decoder] = &[
    ("hbase-rpc", "connection header", |bytes| {
        handshake::decode_terms(Bytes::copy_from_slice(bytes)).is_ok()
    }),
    ("hbase-rpc", "request", |bytes| request(bytes).is_ok()),
    ("hbase-rpc", "response", |bytes| response(bytes).is_ok()),
    ("hbase-filter", "filter", |bytes| filter(bytes).is_ok()),
    ("hbase-zookeeper", "connect", |bytes| {
        wire::decode_connect(bytes).is_some()
    }),
    ("hbase-zookeeper", "request", |bytes| {
        wire::decode_request(bytes).is_some()
    }),
];

/// A frame without its length, with its cell block and the message of its method.
fn request(bytes: &[u8]) -> Result<()> {
    let bytes = Bytes::copy_from_slice(bytes);
    let header: pb::RequestHeader = frame::decode_header(&mut bytes.clone())?;
    let frame = frame::decode_request(bytes)?;
    std::hint::black_box(budget::decoded_bytes(&frame.message, &frame.cell_block));
    let cells = cells(frame.cell_block)?;
    let message = frame.message;
    match header.method_name() {
        "Get" => run(Matcher::for_get(&pb::GetRequest::decode(message)?.get)?),
        "Scan" => run(Matcher::for_scan(
            &pb::ScanRequest::decode(message)?.scan.unwrap_or_default(),
        )?),
        "Mutate" => plan(&as_multi(pb::MutateRequest::decode(message)?), &cells, &row("r")),
        "Multi" => plan(&pb::MultiRequest::decode(message)?, &cells, &row("r")),
        "ReplicateWALEntry" => Ok(pb::ReplicateWalEntryRequest::decode(message).map(drop)?),
        "CreateTable" => {
            let schema = pb::CreateTableRequest::decode(message)?.table_schema;
            std::hint::black_box(crate::catalog::check_schema(&schema));
            Ok(())
        }
        method => Err(Exception::unsupported(method)),
    }
}

fn response(bytes: &[u8]) -> Result<()> {
    let frame = frame::decode_response(Bytes::copy_from_slice(bytes))?;
    pb::ScanResponse::decode(frame.message)?;
    cells(frame.cell_block).map(drop)
}

/// Decoded cells must round-trip, apart from their tags.
fn cells(block: Bytes) -> Result<Vec<Cell>> {
    let cells = cell_block::decode(block, true)?;
    let (mut untagged, mut encoded) = (cells.clone(), Vec::new());
    untagged.iter_mut().for_each(|cell| cell.tags.clear());
    cell_block::encode(&cells, &mut encoded);
    assert_eq!(cell_block::decode(encoded.into(), false), Ok(untagged));
    Ok(cells)
}

/// A filter, in a scan in each direction.
fn filter(bytes: &[u8]) -> Result<()> {
    let mut scan = pb::Scan {
        filter: Some(pb::Filter::decode(bytes)?),
        max_versions: Some(2),
        ..Default::default()
    };
    run(Matcher::for_scan(&scan)?)?;
    scan.reversed = Some(true);
    let _ = Matcher::for_scan(&scan).and_then(run);
    Ok(())
}

/// A batch reaches the same checks as a single mutation.
fn as_multi(request: pb::MutateRequest) -> pb::MultiRequest {
    let mut actions = pb::RegionAction::default();
    actions.action.push(pb::Action {
        mutation: Some(request.mutation),
        ..Default::default()
    });
    pb::MultiRequest {
        region_action: vec![actions],
        nonce_group: request.nonce_group,
        condition: request.condition,
    }
}

fn run(mut matcher: Matcher) -> Result<()> {
    std::hint::black_box(matcher.pushdown());
    for key in ["a", "row-1", "z"] {
        matcher.match_row(row(key))?;
    }
    Ok(())
}

fn row(key: &'static str) -> Vec<Cell> {
    let cells = [("f", "a", 2), ("f", "a", 1), ("f", "q", 1), ("g", "", 1)];
    let cell = |(family, qualifier, timestamp_ms): (&'static str, &'static str, i64)| {
        Cell::put(
            key.into(),
            family.into(),
            qualifier.into(),
            timestamp_ms,
            "8 bytes.".into(),
        )
    };
    cells.map(cell).into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::path::Path;

    /// tests/decoders checks this too, but only in a build of the whole workspace.
    #[test]
    fn the_corpus_is_accepted_and_no_changed_byte_causes_a_panic() {
        let corpus = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../tests/decoders/corpus");
        for target in ["hbase-rpc", "hbase-filter", "hbase-zookeeper"] {
            let decoders = DECODERS.iter().filter(|decoder| decoder.0 == target);
            let accepts = |bytes: &[u8]| decoders.clone().filter(|decoder| decoder.2(bytes)).count() > 0;
            for file in std::fs::read_dir(corpus.join(target)).unwrap() {
                let path = file.unwrap().path();
                let bytes = std::fs::read(&path).unwrap();
                let is_good = path.file_name().unwrap().as_encoded_bytes().starts_with(b"good-");
                assert!(accepts(&bytes) || !is_good, "{}", path.display());
                for (at, byte) in (0..bytes.len()).flat_map(|at| [(at, 0), (at, 0x7f), (at, 0xff)]) {
                    accepts(&[&bytes[..at], &[byte], &bytes[at + 1..]].concat());
                }
            }
        }
    }
}
