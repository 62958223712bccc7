//! The position of a scan: validates resume tokens, and derives what remains to be read. Performs no I/O.

use prost::Message;
use tidemark_base::resume::ResumeToken;
use tidemark_base::{Error, ReadSpec, Reason, Result, RowRange};
use tidemark_proto::v1;
use tidemark_records::resume;

/// How far a scan has come, across tablets.
#[derive(Clone, Debug)]
pub struct ScanPosition {
    /// The fingerprint of the request.
    pub request: u64,
    /// `None` before the first cell.
    pub token: Option<ResumeToken>,
    restart_row: bool,
}

/// What to read from one tablet.
#[derive(Debug, PartialEq, Eq)]
pub struct TabletRead {
    /// The read.
    pub spec: ReadSpec,
    /// The rows that have been returned before, including the one that `spec` resumes.
    pub rows_before: u64,
}

impl ScanPosition {
    /// The position at which a request starts. Fails if its token is damaged or belongs to another scan.
    pub fn of(request: &v1::ScanRequest) -> Result<ScanPosition> {
        // The tablet, the consistency level and the encoding may change between attempts.
        let identity = v1::ScanRequest {
            table: request.table.clone(),
            ranges: request.ranges.clone(),
            filter: request.filter.clone(),
            rows_limit: request.rows_limit,
            reverse: request.reverse,
            ..v1::ScanRequest::default()
        };
        let mut position = ScanPosition {
            request: ResumeToken::fingerprint(&identity.encode_to_vec()),
            token: None,
            restart_row: request.restart_row,
        };
        position.advance(&request.resume_token)?;
        Ok(position)
    }

    /// Moves to an encoded token, unless it is empty.
    pub fn advance(&mut self, token: &[u8]) -> Result<()> {
        if token.is_empty() {
            return Ok(());
        }
        let invalid = |message: String| {
            Error::invalid(Reason::RequestInvalid, message)
                .action("repeat the original table, ranges, filter, limit and direction, or scan without a token")
        };
        let token = resume::decode(token).map_err(|e| invalid(format!("the resume token is damaged: {}", e.0)))?;
        if token.request != self.request {
            return Err(invalid("the resume token belongs to another scan".to_owned()));
        }
        self.token = Some(token);
        Ok(())
    }

    /// What remains of `scan` within a tablet's non-empty list of `ranges`; `None` if nothing does.
    pub fn remaining(&self, scan: &ReadSpec, ranges: &[RowRange]) -> Option<TabletRead> {
        let mut spec = ReadSpec {
            ranges: ranges.to_vec(),
            filter: scan.filter.clone(),
            reverse: scan.reverse,
            ..ReadSpec::default()
        };
        let (mut rows_before, mut rows_complete) = (0, 0);
        if let Some(token) = &self.token {
            let rest = token.remaining(scan.reverse);
            spec.ranges.iter_mut().for_each(|range| *range = range.intersect(&rest));
            spec.ranges.retain(|range| !range.is_empty());
            let is_open = spec.ranges.iter().any(|range| range.contains(&token.row));
            rows_complete = token.rows - u64::from(is_open);
            let cell = token.inside.clone().filter(|_| is_open && !self.restart_row);
            rows_before = rows_complete + u64::from(cell.is_some());
            spec.resume_after = cell.map(|cell| (token.row.clone(), cell));
        }
        spec.rows_limit = scan.rows_limit.map(|limit| limit.saturating_sub(rows_complete));
        (!spec.ranges.is_empty() && spec.rows_limit != Some(0)).then_some(TabletRead { spec, rows_before })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidemark_base::resume::CellPosition;

    fn request() -> v1::ScanRequest {
        v1::ScanRequest {
            table: "t".into(),
            rows_limit: 3,
            ..v1::ScanRequest::default()
        }
    }

    /// The request, resumed at its third row.
    fn resumed(inside: bool) -> v1::ScanRequest {
        let token = ResumeToken {
            request: ScanPosition::of(&request()).unwrap().request,
            rows: 3,
            row: "c".into(),
            inside: inside.then(CellPosition::default),
        };
        v1::ScanRequest {
            resume_token: resume::encode(&token),
            ..request()
        }
    }

    #[test]
    fn a_token_is_valid_only_for_its_own_scan() {
        let changed = |change: fn(&mut v1::ScanRequest)| {
            let mut request = resumed(true);
            change(&mut request);
            ScanPosition::of(&request).err().map(|error| error.reason())
        };
        assert_eq!(changed(|r| (r.tablet, r.packed, r.consistency) = (4, true, 1)), None);
        let changes: [fn(&mut v1::ScanRequest); 6] = [
            |r| r.table = "u".into(),
            |r| r.ranges.push(v1::RowRange::default()),
            |r| r.filter.get_or_insert_default().latest = Some(1),
            |r| r.rows_limit = 4,
            |r| r.reverse = true,
            |r| r.resume_token = "device-17".into(),
        ];
        for change in changes {
            assert_eq!(changed(change), Some(Reason::RequestInvalid));
        }
    }

    #[test]
    fn the_last_row_under_a_limit_is_completed_or_restarted() {
        let scan = ReadSpec {
            rows_limit: Some(3),
            ..ReadSpec::default()
        };
        let remaining = |request: v1::ScanRequest| {
            let position = ScanPosition::of(&request).unwrap();
            let TabletRead { spec, rows_before } = position.remaining(&scan, &[RowRange::all()])?;
            Some((spec.rows_limit, spec.resume_after.is_some(), rows_before))
        };
        assert_eq!(remaining(request()), Some((Some(3), false, 0)));
        assert_eq!(remaining(resumed(true)), Some((Some(1), true, 3)));
        assert_eq!(remaining(resumed(false)), None);
        let restart = v1::ScanRequest {
            restart_row: true,
            ..resumed(true)
        };
        assert_eq!(remaining(restart), Some((Some(1), false, 2)));
    }
}
