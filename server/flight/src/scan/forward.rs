//! One page from another node, as a forwarded `DoGet`.
//!
//! ```text
//! request    the command, limited to the tablet's key range, with the page's position as `after`
//! response   batch*     passed on to the caller without decoding
//!            end        only metadata: the next position, or null
//! ```
//! There is no schema, and a keepalive is an empty message.

use super::memory::PageMemory;
use super::position::PositionJson;
use super::{EncodedPage, Scan};
use arrow_flight::flight_service_client::FlightServiceClient;
use arrow_flight::{FlightData, Ticket};
use tidemark_arrow::page::Position;
use tidemark_base::Error;
use tidemark_catalog::TabletRecord;
use tidemark_services::Failure;
use tidemark_services::data::query::{Sink, truncated};
use tidemark_services::rpc::channel::MESSAGE_BYTES_MAX;
use tidemark_services::rpc::forward::{Hop, forwarded_request};
use tonic::Status;
use tonic::transport::Channel;

/// Responds to [`request`].
pub(super) async fn serve(scan: Scan, start: Position, out: Sink<FlightData>) -> Result<(), Failure> {
    let page = scan.page(start).await?;
    for batch in page.batches {
        out.send(batch).await?;
    }
    if page.memory.is_large() {
        out.drain().await?;
    }
    let next = serde_json::to_vec(&page.next.map(PositionJson::from)).map_err(json_error)?;
    Ok(out.send(FlightData::new().with_app_metadata(next)).await?)
}

/// Reads the page at `start`. It has no next position at the end of the tablet.
pub(super) async fn request(
    scan: &Scan,
    tablet: &TabletRecord,
    start: &Position,
    channel: Channel,
    hop: Hop,
) -> Result<EncodedPage, Status> {
    let mut memory = PageMemory::reserve(scan).await.map_err(Failure::from)?;
    let ticket = ticket(scan, tablet, start).map_err(Failure::from)?;
    let request = forwarded_request(&scan.query.context, ticket, hop);
    let mut client = FlightServiceClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX);
    let mut messages = client.do_get(request).await?.into_inner();
    let (mut batches, mut bytes) = (Vec::new(), 0);
    loop {
        let message = messages.message().await?.ok_or_else(truncated)?;
        if !message.data_header.is_empty() {
            bytes += message.data_body.len();
            memory.cover(scan, bytes).await.map_err(Failure::from)?;
            batches.push(message);
        } else if !message.app_metadata.is_empty() {
            let next: Option<PositionJson> = serde_json::from_slice(&message.app_metadata)
                .map_err(|e| Status::internal(format!("another node sent an invalid position: {e}")))?;
            // Dropping an open stream would reset it, and the server limits resets.
            let _ = messages.message().await;
            let next = next.map(Position::from);
            return Ok(EncodedPage::new(batches, next, memory));
        }
    }
}

fn ticket(scan: &Scan, tablet: &TabletRecord, start: &Position) -> Result<Ticket, Error> {
    let mut after = PositionJson::from(start.clone());
    after.table = Some(scan.query.table.id.0);
    let mut command = scan.command.within(&tablet.range)?;
    command.after = Some(serde_json::to_value(after).map_err(json_error)?);
    Ok(Ticket::new(command.to_json()?))
}

fn json_error(error: serde_json::Error) -> Error {
    Error::internal(format!("cannot encode a position: {error}"))
}
