//! Undoes the deletes or all writes of an interval, in a table that keeps history.

use super::Table;
use crate::error::{ClientError, Result};
use crate::model::filter::{Filter, wire_range};
use crate::model::timestamp::Timestamp;
use crate::rpc::call::Call;
use crate::rpc::retry::Idempotency;
use crate::rpc::target::Target;
use bytes::Bytes;
use futures::stream::{self, BoxStream};
use std::ops::Range;
use tidemark_base::RowRange;
use tidemark_proto::v1;

/// What [`Table::undo`] undoes.
#[derive(Clone, Debug)]
pub struct Undo(v1::UndoRequest);

impl Undo {
    /// The deletes that were committed in this interval, to the millisecond, in all rows.
    pub fn new(committed: Range<Timestamp>) -> Undo {
        Undo(v1::UndoRequest {
            from_micros: committed.start.as_micros(),
            to_micros: committed.end.as_micros(),
            ..v1::UndoRequest::default()
        })
    }

    /// Restricts the undo to these rows.
    pub fn rows(mut self, rows: &RowRange) -> Undo {
        self.0.range = Some(wire_range(rows));
        self
    }

    /// Restricts the undo to the filter's families, columns and timestamps. A filter with other conditions is refused.
    pub fn filter(mut self, filter: &Filter) -> Undo {
        self.0.filter = Some(filter.to_wire());
        self
    }

    /// Undoes the puts of the interval too, whoever made them: deletes the cells that they added, and restores those
    /// that they replaced.
    pub fn writes(mut self, writes: bool) -> Undo {
        self.0.writes = writes;
        self
    }

    /// Reports the cells, and writes nothing.
    pub fn dry_run(mut self, dry_run: bool) -> Undo {
        self.0.dry_run = dry_run;
        self
    }

    /// Proceeds although writes of another region may be missing. Its cells then stay deleted until the undo is
    /// repeated, and its corrections of restored cells are lost.
    pub fn force(mut self, force: bool) -> Undo {
        self.0.force = force;
        self
    }
}

/// A step of an undo.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct UndoPage {
    /// The rows with changed cells, ascending. A row may continue in the next page.
    pub rows: Vec<Bytes>,
    /// The number of those cells. It omits those of an attempt whose response was lost.
    pub cells: u64,
    /// The reason why another region may not have all restored cells yet. Only the last page has a reason. The cells
    /// are still being replicated.
    pub peer_pending: Option<String>,
    /// The span of the changed cells' timestamps. A server of release 0.2.0 does not report it.
    pub timestamps: Option<Range<Timestamp>>,
}

impl Table {
    /// Writes the cells again that only these deletes hide, with their timestamps. Later puts and deletes stay in
    /// force. The history stays while it runs. It is complete when the stream ends without an error, and it is safe
    /// to repeat.
    ///
    /// # Errors
    ///
    /// Those of a write, and those of a read [as of](crate::Filter::as_of) the start of the interval.
    pub fn undo(&self, undo: Undo) -> BoxStream<'_, Result<UndoPage>> {
        let mut request = undo.0;
        request.table = self.name.to_string();
        Box::pin(stream::try_unfold(Some(request), move |request| async move {
            let Some(request) = request else {
                return Ok::<_, ClientError>(None);
            };
            let v1::UndoResponse {
                rows,
                cells,
                resume_token,
                peer_pending,
                timestamps,
            } = self.undo_page(&request).await?;
            let peer_pending = Some(peer_pending).filter(|cause| !cause.is_empty());
            let timestamps = timestamps
                .and_then(|span| Some(Timestamp::from_micros(span.start?)..Timestamp::from_micros(span.end?)));
            let next = (!resume_token.is_empty()).then_some(v1::UndoRequest {
                resume_token,
                ..request
            });
            Ok(Some((
                UndoPage {
                    rows,
                    cells,
                    peer_pending,
                    timestamps,
                },
                next,
            )))
        }))
    }

    async fn undo_page(&self, request: &v1::UndoRequest) -> Result<v1::UndoResponse> {
        let (options, first) = (
            &self.shared.options,
            request.range.as_ref().map_or(&[][..], |range| &range.start),
        );
        let idempotency = if request.dry_run {
            Idempotency::ReadOnly
        } else {
            Idempotency::Idempotent
        };
        let call = Call {
            timeout: options.request_timeout.max(options.retry.deadline / 2),
            ..self.call(Some(first), idempotency)
        };
        let attempt = |target: Target| {
            let request = target.request(v1::UndoRequest {
                epoch: target.epoch,
                ..request.clone()
            });
            async move { Ok(target.data().undo(request).await?.into_inner()) }
        };
        self.shared.call(call, attempt).await
    }
}
