//! The change stream of a table: [`Table::changes`].

use crate::error::{ClientError, Result};
use crate::model::change::{Change, ChangeGap, ChangePage, Checkpoint, Operation};
use crate::model::filter::wire_range;
use crate::model::row::Cell;
use crate::model::timestamp::Timestamp;
use crate::model::timestamp_range::TimestampRange;
use crate::rpc::target::Target;
use crate::table::Table;
use crate::table::query::{Query, QueryRequest};
use crate::table::scan::ScanRequest;
use bytes::Bytes;
use futures::StreamExt;
use futures::stream::BoxStream;
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::value::Value;
use tidemark_base::{CommitTs, ErrorKind, Hlc, Reason, RegionId, RowRange};
use tidemark_proto::v1::{self, read_changes_request::Start};
use tokio::time::Instant;
use tonic::{Response, Status, Streaming};

/// A server ends a stream after a day, with an error.
const STREAM_AGE_MAX: Duration = Duration::from_secs(3_600);

/// Where a change stream starts, and what it does at a gap.
#[derive(Clone, Debug)]
pub struct ChangesRequest(v1::ReadChangesRequest);

impl ChangesRequest {
    /// The changes from now on. "Now" is the moment of the first checkpoint.
    pub fn now() -> ChangesRequest {
        ChangesRequest(v1::ReadChangesRequest::default())
    }

    /// The changes that were committed from this time on, rounded down to a millisecond.
    pub fn from_time(time: Timestamp) -> ChangesRequest {
        ChangesRequest::starting(Start::FromMicros(time.as_micros()))
    }

    /// A snapshot of the table, mixed with the changes from now on.
    pub fn snapshot() -> ChangesRequest {
        ChangesRequest::starting(Start::Snapshot(true))
    }

    /// A snapshot of the cells with these timestamps, without any changes from the log. The snapshot is complete at the
    /// first [`Checkpoint`] that has no pending snapshot. All regions of the table must be finalized on release 0.3.
    pub fn backfill(timestamps: impl Into<TimestampRange>) -> ChangesRequest {
        ChangesRequest::starting(Start::Backfill(timestamps.into().to_wire().unwrap_or_default()))
    }

    /// Continues after the [`Checkpoint`] that had this token, in any region of the table.
    pub fn resume(token: impl Into<Bytes>) -> ChangesRequest {
        ChangesRequest::starting(Start::Token(token.into()))
    }

    /// At a gap, reports it in [`ChangePage::gaps`] and delivers the cells that were written during the gap, instead of
    /// failing.
    pub fn heal_gaps(mut self, heal: bool) -> ChangesRequest {
        self.0.heal_gaps = heal;
        self
    }

    /// Restricts the stream to these rows, so that several readers can share a table. A resume token has its own rows.
    pub fn rows(mut self, rows: RowRange) -> ChangesRequest {
        self.0.range = Some(wire_range(&rows));
        self
    }

    fn starting(start: Start) -> ChangesRequest {
        ChangesRequest(v1::ReadChangesRequest {
            start: Some(start),
            ..v1::ReadChangesRequest::default()
        })
    }
}

/// The pages of a change stream. It ends only after an error. Dropping a call of `next` loses nothing.
pub type Changes = BoxStream<'static, Result<ChangePage>>;

impl Table {
    /// Follows the table's puts and deletes, local and replicated, at least once. The table needs a change log
    /// (`tidemark table alter --changes`), and the caller the permissions `read` and `history`.
    ///
    /// After a failure, the stream continues from its last checkpoint, in another region if necessary.
    ///
    /// ```no_run
    /// # async fn example(table: tidemark_client::Table) -> Result<(), tidemark_client::ClientError> {
    /// use futures::TryStreamExt;
    /// let mut pages = table.changes(tidemark_client::ChangesRequest::now());
    /// while let Some(page) = pages.try_next().await? {
    ///     page.changes.iter().for_each(|change| println!("{change:?}"));
    ///     if let Some(checkpoint) = page.checkpoint {
    ///         std::fs::write("token", &checkpoint.token).expect("the directory is writable");
    ///     }
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// `CHANGES_GAP` if the log lacks changes, unless [`ChangesRequest::heal_gaps`] is set. `CHANGES_OFF` if the table
    /// has no log. If no region responds until the retry deadline, resume with the last token.
    pub fn changes(&self, request: ChangesRequest) -> Changes {
        let request = v1::ReadChangesRequest {
            table: self.name.to_string(),
            ..request.0
        };
        let query = Query::new(self, &ScanRequest::all().failover(true), request);
        let next = |(mut query, mut opened): (Query<v1::ReadChangesRequest>, Instant)| async move {
            let page = query.next().await?.map(page_of).transpose()?;
            // Reconnecting at a checkpoint repeats nothing.
            let is_checkpoint = page.as_ref().is_some_and(|page| page.checkpoint.is_some());
            if is_checkpoint && (opened.elapsed() >= STREAM_AGE_MAX || query.has_other_region()) {
                query.close();
                opened = Instant::now();
            }
            Ok(page.map(|page| (page, (query, opened))))
        };
        futures::stream::try_unfold((query, Instant::now()), next).boxed()
    }
}

impl QueryRequest for v1::ReadChangesRequest {
    type Message = v1::ReadChangesResponse;

    const FIRST_IS_PROGRESS: bool = false;

    async fn send(&self, target: &Target) -> std::result::Result<Response<Streaming<Self::Message>>, Status> {
        target.data().read_changes(self.clone()).await
    }

    fn advance(&mut self, message: &Self::Message) -> bool {
        if let Some(checkpoint) = &message.checkpoint {
            self.start = Some(Start::Token(checkpoint.token.clone()));
            self.range = None;
        }
        false
    }
}

fn page_of(message: v1::ReadChangesResponse) -> Result<ChangePage> {
    let mut changes = Vec::new();
    let mut family = Arc::from("");
    for row in message.rows {
        add_row(row, &mut family, &mut changes)?;
    }
    for end in message.snapshot_ends {
        let rows = rows_of(end.range);
        changes.push(Change {
            row: rows.start,
            commit: commit_of(end.through)?,
            snapshot: end.snapshot,
            operation: Operation::SnapshotEnd {
                end: rows.end,
                family: end.family.into(),
                timestamps: timestamps_of(end.timestamps),
            },
        });
    }
    let gaps = message.gaps.into_iter().map(|gap| ChangeGap {
        rows: rows_of(gap.range),
        timestamps: timestamps_of(gap.timestamps),
        cause: gap.cause,
        permanent: gap.permanent,
    });
    Ok(ChangePage {
        changes,
        gaps: gaps.collect(),
        checkpoint: message.checkpoint.map(|checkpoint| Checkpoint {
            token: checkpoint.token,
            read_through: Timestamp::from_micros(checkpoint.read_through_micros),
            complete_through: Timestamp::from_micros(checkpoint.complete_through_micros),
            snapshots_pending: checkpoint.snapshots_pending,
            region: checkpoint.region,
        }),
    })
}

/// `family` is that of the previous put, whose name most puts can share.
fn add_row(row: v1::RowChange, family: &mut Arc<str>, changes: &mut Vec<Change>) -> Result<()> {
    use v1::mutation::Mutation;
    let (commit, snapshot) = (commit_of(row.commit)?, row.snapshot);
    let mutation = row.mutation.ok_or_else(malformed)?;
    let mut add = |row, operation| {
        changes.push(Change {
            row,
            commit,
            snapshot,
            operation,
        })
    };
    if let Some(delete) = mutation.delete_range {
        let RowRange { start, end } = rows_of(delete.range);
        let timestamps = timestamps_of(delete.timestamps);
        add(start, Operation::DeleteRange { end, timestamps });
    }
    let delete = |family: Option<String>, qualifier, timestamps| Operation::Delete {
        family: family.map(Arc::from),
        qualifier,
        timestamps: timestamps_of(timestamps),
    };
    for each in mutation.mutations {
        let operation = match each.mutation.ok_or_else(malformed)? {
            Mutation::Put(put) => Operation::Put(cell_of(put, family)?),
            Mutation::DeleteFromColumn(it) => delete(Some(it.family), Some(it.qualifier), it.timestamps),
            Mutation::DeleteFromFamily(it) => delete(Some(it.family), None, it.timestamps),
            Mutation::DeleteFromRow(it) => delete(None, None, it.timestamps),
        };
        add(mutation.row.clone(), operation);
    }
    Ok(())
}

fn cell_of(put: v1::Put, family: &mut Arc<str>) -> Result<Cell> {
    use v1::put::Data;
    if **family != *put.family {
        *family = put.family.into();
    }
    let value = match put.data.ok_or_else(malformed)? {
        Data::Value(bytes) => Value::Bytes(bytes),
        Data::Float64Value(number) => number.into(),
        Data::Int64Value(number) => number.into(),
        Data::BoolValue(flag) => flag.into(),
        Data::StringValue(text) => text.into(),
    };
    let timestamp = Timestamp::from_micros(put.timestamp.ok_or_else(malformed)?);
    Ok(Cell::new(family.clone(), put.qualifier, timestamp, value))
}

fn commit_of(commit: Option<v1::CommitTimestamp>) -> Result<CommitTs> {
    let commit = commit.ok_or_else(malformed)?;
    Ok(CommitTs {
        epoch: commit.epoch,
        hlc: Hlc(commit.hlc),
        region: RegionId(commit.origin.try_into().map_err(|_| malformed())?),
    })
}

fn rows_of(range: Option<v1::RowRange>) -> RowRange {
    let v1::RowRange { start, end } = range.unwrap_or_default();
    RowRange { start, end }
}

fn timestamps_of(range: Option<v1::TimestampRange>) -> TimestampRange {
    let range = range.unwrap_or_default();
    TimestampRange {
        start: range.start.map(Timestamp::from_micros),
        end: range.end.map(Timestamp::from_micros),
    }
}

fn malformed() -> ClientError {
    let message = "the server sent a change that this client cannot read; use a client of the server's release";
    ClientError::new(ErrorKind::Internal, Reason::MessageMalformed, message)
}
