//! Server-side counting: [`Table::count`].

use crate::error::Result;
use crate::model::filter::wire_range;
use crate::rpc::target::Target;
use crate::table::Table;
use crate::table::query::{Query, QueryRequest};
use crate::table::scan::ScanRequest;
use tidemark_proto::v1;
use tonic::{Response, Status, Streaming};

/// The result of [`Table::count`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct Count {
    /// The number of rows with at least one matching cell.
    pub rows: u64,
    /// The number of matching cells.
    pub cells: u64,
}

impl Table {
    /// Counts, on the servers, the rows and cells that a scan would return. It may take longer than the retry deadline,
    /// and starts again if it is interrupted. Dropping the future stops the servers' work.
    pub async fn count(&self, scan: ScanRequest) -> Result<Count> {
        let request = v1::CountRequest {
            table: self.name.to_string(),
            ranges: scan.ranges.iter().map(wire_range).collect(),
            filter: Some(scan.filter.to_wire()),
            rows_limit: scan.limit,
            reverse: scan.reverse,
            now_micros: 0,
            consistency: self.wire_consistency(&scan),
        };
        let mut query = Query::new(self, &scan, request);
        let mut count = Count::default();
        while let Some(v1::CountResponse { rows, cells, .. }) = query.next().await? {
            count = Count { rows, cells };
        }
        Ok(count)
    }
}

impl QueryRequest for v1::CountRequest {
    type Message = v1::CountResponse;

    async fn send(&self, target: &Target) -> std::result::Result<Response<Streaming<Self::Message>>, Status> {
        target.data().count(self.clone()).await
    }

    fn advance(&mut self, message: &Self::Message) -> bool {
        message.complete
    }
}
