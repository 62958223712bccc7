//! Pages through a table's review list: kind by kind, and within a kind tablet by tablet in key order.

use super::{entries, quarantine};
use bytes::Bytes;
use prost::Message;
use std::sync::Arc;
use tidemark_base::{Error, Reason, Result, TabletId};
use tidemark_catalog::CatalogView;
use tidemark_proto::replication::ListPosition;
use tidemark_proto::v1::{self, ReviewKind};
use tidemark_replication::call::across_splits;
use tidemark_services::context::ServiceContext;
use tidemark_services::rpc::errors::Failure;

const KINDS: [ReviewKind; 3] = [ReviewKind::Quarantine, ReviewKind::Late, ReviewKind::Salvage];
/// A page ends with the first read that finds entries, or after this many that found none.
const READS_MAX: usize = 16;

/// Where a read starts. As a page token it is one byte for the kind, followed by the encoded `in_tablet`.
#[derive(Debug, PartialEq)]
struct Position {
    kind: ReviewKind,
    in_tablet: ListPosition,
}

impl Position {
    fn start_of(kind: ReviewKind, tablet: TabletId) -> Position {
        let in_tablet = ListPosition {
            tablet: tablet.0,
            ..ListPosition::default()
        };
        Position { kind, in_tablet }
    }

    fn token(&self) -> Bytes {
        [vec![self.kind as u8], self.in_tablet.encode_to_vec()].concat().into()
    }

    fn of_token(token: &[u8]) -> Option<Position> {
        let (kind, in_tablet) = token.split_first()?;
        Some(Position {
            kind: ReviewKind::try_from(i32::from(*kind)).ok()?,
            in_tablet: ListPosition::decode(in_tablet).ok()?,
        })
    }
}

/// Handles `ListReview`.
pub(super) async fn list(
    context: &ServiceContext,
    request: &v1::ListReviewRequest,
) -> std::result::Result<v1::ListReviewResponse, Failure> {
    match ReviewKind::try_from(request.kind) {
        Err(_) => return Err(Error::invalid(Reason::RequestInvalid, "the request has an unknown kind").into()),
        // Any replica can list its quarantine, so this must not need the catalog's leader either.
        Ok(ReviewKind::Quarantine) => {
            quarantine::tablets_and_peer(context, &request.table, &request.peer).await?;
        }
        Ok(_) => {
            context.refresh_catalog(0).await?;
            entries::check_origin(&context.catalog.view(), &request.peer)?;
        }
    }
    let attempt = |view: Arc<CatalogView>| async move { page(context, &view, request).await };
    Ok(across_splits(&context.catalog, attempt).await?)
}

async fn page(
    context: &ServiceContext,
    view: &CatalogView,
    request: &v1::ListReviewRequest,
) -> Result<v1::ListReviewResponse> {
    let parts = parts(view, request)?;
    let mut response = v1::ListReviewResponse::default();
    let mut next = if request.page_token.is_empty() {
        if request.kind() != ReviewKind::Quarantine {
            let (late, salvaged) = context.replicator.list_totals(view, &request.table).await?;
            response.late_totals = is_requested(request, ReviewKind::Late).then(|| entries::wire_totals(late));
            response.salvaged = is_requested(request, ReviewKind::Salvage).then_some(salvaged);
        }
        parts.first().map(|&(kind, tablet)| Position::start_of(kind, tablet))
    } else {
        Some(Position::of_token(&request.page_token).ok_or_else(foreign_token)?)
    };
    for _ in 0..READS_MAX {
        let Some(position) = next.take_if(|_| response.entries.is_empty()) else {
            break;
        };
        let part = (position.kind, TabletId(position.in_tablet.tablet));
        let index = parts
            .iter()
            .position(|other| *other == part)
            .ok_or_else(foreign_token)?;
        let in_same_part = read(context, view, request, position, &mut response).await?;
        next = in_same_part.or_else(|| {
            parts
                .get(index + 1)
                .map(|&(kind, tablet)| Position::start_of(kind, tablet))
        });
    }
    response.next_page_token = next.map(|position| position.token()).unwrap_or_default();
    Ok(response)
}

/// The parts of the requested list, in order.
fn parts(view: &CatalogView, request: &v1::ListReviewRequest) -> Result<Vec<(ReviewKind, TabletId)>> {
    let table = view.table_or_error(&request.table)?.id;
    let kinds = KINDS.into_iter().filter(|kind| is_requested(request, *kind));
    let parts_of = |kind: ReviewKind| view.tablets_of(table).map(move |tablet| (kind, tablet.id));
    Ok(kinds.flat_map(parts_of).collect())
}

fn is_requested(request: &v1::ListReviewRequest, kind: ReviewKind) -> bool {
    request.kind() == ReviewKind::Unspecified || request.kind() == kind
}

/// Adds the entries at `position` to the response. Returns where their part continues, if it does.
async fn read(
    context: &ServiceContext,
    view: &CatalogView,
    request: &v1::ListReviewRequest,
    Position { kind, in_tablet }: Position,
    response: &mut v1::ListReviewResponse,
) -> Result<Option<Position>> {
    if kind == ReviewKind::Quarantine {
        quarantine::read(context, view, request, TabletId(in_tablet.tablet), response).await?;
        return Ok(None);
    }
    let page = if kind == ReviewKind::Late {
        context.replicator.read_late_writes(in_tablet).await?
    } else {
        context.replicator.read_salvage(in_tablet).await?
    };
    if !page.entries.is_empty() {
        // A stale view could lack the family of a cell.
        context.refresh_catalog(0).await?;
        let (view, now_micros) = (context.catalog.view(), context.clock.now_micros());
        let table = view.table_or_error(&request.table)?;
        let wire = |listed| entries::wire(&view, table, kind, listed, now_micros);
        let is_selected = |entry: &v1::ReviewEntry| request.peer.is_empty() || entry.origin == request.peer;
        let selected = page.entries.into_iter().filter_map(wire).filter(is_selected);
        response.entries.extend(selected);
    }
    Ok(page.next.map(|in_tablet| Position { kind, in_tablet }))
}

fn foreign_token() -> Error {
    let why = "the page token is not of this list, or its tablet has split since";
    Error::invalid(Reason::RequestInvalid, why).action("start again without a token")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_position_survives_as_a_token() {
        let mut position = Position::start_of(ReviewKind::Salvage, TabletId(7));
        position.in_tablet.from = Bytes::from_static(b"s1");
        position.in_tablet.skip = 3;
        assert_eq!(Position::of_token(&position.token()), Some(position));
        assert_eq!(Position::of_token(b"\x09"), None, "an unknown kind");
        assert_eq!(Position::of_token(b"\x01\xff"), None, "a truncated position");
    }
}
