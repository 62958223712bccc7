//! Converts quarantine pages and record IDs to and from their `Internode` messages.

use super::region_id;
use bytes::Bytes;
use tidemark_base::{Hlc, Result};
use tidemark_proto::internal as wire;
use tidemark_tablet::{QuarantineEntry, QuarantinePage, StreamId};

/// Encodes a quarantine page.
pub(crate) fn wire_page(page: QuarantinePage) -> wire::QuarantineResponse {
    let record = |entry: QuarantineEntry| wire::QuarantinedRecord {
        id: Some(wire_record_id(entry.stream, entry.seq)),
        rows: entry.rows,
        oldest_hlc: entry.oldest_hlc.0,
        unreadable: entry.unreadable,
        cause: entry.cause,
        bytes: entry.bytes,
        sample_rows: entry.sample_rows,
    };
    wire::QuarantineResponse {
        records: page.entries.into_iter().map(record).collect(),
        more: page.more,
    }
}

/// The inverse of [`wire_page`].
pub(crate) fn page_from(response: wire::QuarantineResponse) -> Result<QuarantinePage> {
    let entry = |record: wire::QuarantinedRecord| {
        let (stream, seq) = record_id_from(record.id.unwrap_or_default())?;
        Ok(QuarantineEntry {
            stream,
            seq,
            rows: record.rows,
            oldest_hlc: Hlc(record.oldest_hlc),
            unreadable: record.unreadable,
            cause: record.cause,
            bytes: record.bytes,
            sample_rows: record.sample_rows.into_iter().collect::<Vec<Bytes>>(),
        })
    };
    Ok(QuarantinePage {
        entries: response.records.into_iter().map(entry).collect::<Result<_>>()?,
        more: response.more,
    })
}

/// Encodes the origin stream and sequence number of a record.
pub(crate) fn wire_record_id(stream: StreamId, seq: u64) -> wire::RecordId {
    wire::RecordId {
        region: u32::from(stream.region.0),
        tablet: stream.tablet,
        seq,
    }
}

/// The inverse of [`wire_record_id`].
pub(crate) fn record_id_from(id: wire::RecordId) -> Result<(StreamId, u64)> {
    let region = region_id(id.region)?;
    let tablet = id.tablet;
    Ok((StreamId { region, tablet }, id.seq))
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidemark_base::{Reason, RegionId};

    #[test]
    fn pages_round_trip() {
        let stream = StreamId {
            region: RegionId(2),
            tablet: 9,
        };
        let page = QuarantinePage {
            entries: vec![QuarantineEntry {
                stream,
                seq: 7,
                rows: 3,
                oldest_hlc: Hlc::from_ms(5),
                unreadable: false,
                cause: Reason::FamilyNotFound.to_string(),
                bytes: 99,
                sample_rows: vec![Bytes::from_static(b"r")],
            }],
            more: true,
        };
        assert_eq!(page_from(wire_page(page.clone())).unwrap(), page);
    }
}
