//! `GetSchema` and `GetFlightInfo`: the schema of a command's result, and one or more tickets per tablet.

use crate::aggregate::Plan;
use crate::command::{COMMAND_BYTES_MAX, Command, invalid};
use crate::stream::arrow_error;
use crate::{columns, keys, scan};
use arrow_flight::{FlightDescriptor, FlightEndpoint, FlightInfo, SchemaResult, Ticket};
use arrow_schema::{Schema, SchemaRef};
use serde_json::json;
use std::time::Duration;
use tidemark_base::{Error, Reason, RowRange};
use tidemark_services::context::TableView;
use tidemark_services::rpc::call::Call;
use tidemark_services::rpc::channel::MESSAGE_BYTES_MAX;
use tidemark_services::rpc::forward::hint;
use tidemark_services::{Failure, ServiceContext};
use tokio::time::timeout;

/// The size of all tickets of a response, which leaves space for the schema and the descriptor.
const TICKETS_BYTES_MAX: usize = MESSAGE_BYTES_MAX - 2 * COMMAND_BYTES_MAX;
/// How long the keys of all tablets are sampled. Two million devices take a few seconds.
const SPLITTING_TIMEOUT: Duration = Duration::from_secs(60);

/// Handles `GetSchema`.
pub(crate) async fn get_schema(
    context: &ServiceContext,
    call: &Call,
    command: Command,
) -> Result<SchemaResult, Failure> {
    let (command, schema) = describe(context, call, command).await?;
    command.query(context, call).await?;
    let schema = with_schema(&schema)?.schema;
    Ok(SchemaResult { schema })
}

/// Handles `GetFlightInfo`.
pub(crate) async fn get_flight_info(
    context: &ServiceContext,
    call: &Call,
    descriptor: FlightDescriptor,
    command: Command,
) -> Result<FlightInfo, Failure> {
    let (command, schema) = describe(context, call, command).await?;
    let query = command.query(context, call).await?;
    let (mut endpoints, mut bytes) = (Vec::new(), 0);
    // Clients take the first endpoint for granted, so a selection without rows has one too.
    if command.aggregate.is_some() || query.parts.is_empty() {
        endpoints.push(endpoint(&command)?.with_app_metadata(json!({"tablet": null, "leader": null}).to_string()));
    } else {
        let deadline = context.clock.monotonic() + SPLITTING_TIMEOUT;
        for part in &query.parts {
            let leader = hint(context, part.tablet.id).map(|leader| leader.address);
            let metadata = json!({"tablet": part.tablet.id.0, "leader": leader}).to_string();
            for rows in divide(context, call, &command, &part.tablet.range, deadline).await? {
                let endpoint = endpoint(&command.within(&rows)?)?;
                bytes += endpoint.ticket.as_ref().map_or(0, |ticket| ticket.ticket.len());
                if bytes > TICKETS_BYTES_MAX {
                    let message = format!("the tickets for {} tablets are too large", query.parts.len());
                    let action = "select fewer columns or a shorter key range, or use the long form";
                    return Err(Error::invalid(Reason::ResponseTooLarge, message).action(action).into());
                }
                endpoints.push(endpoint.with_app_metadata(metadata.clone()));
            }
        }
    }
    if command.reverse {
        endpoints.reverse();
    }
    let info = with_schema(&schema)?.with_descriptor(descriptor);
    Ok(info.with_endpoints(endpoints).with_ordered(true))
}

/// Divides a tablet's rows into adjacent ranges, as `parts_per_tablet` asks. After the deadline, the tablet stays
/// whole.
async fn divide(
    context: &ServiceContext,
    call: &Call,
    command: &Command,
    tablet: &RowRange,
    deadline: Duration,
) -> Result<Vec<RowRange>, Failure> {
    let mut ranges = Vec::new();
    let mut rest = tablet.clone();
    if let Some(parts @ 2..) = command.parts_per_tablet {
        let of_tablet = command.within(tablet)?;
        let remaining = deadline.saturating_sub(context.clock.monotonic());
        let keys = timeout(remaining, keys::split_keys(context, call, &of_tablet, parts as usize)).await;
        for key in keys.unwrap_or(Ok(Vec::new()))? {
            let start = std::mem::replace(&mut rest.start, key.clone());
            ranges.push(RowRange { start, end: Some(key) });
        }
    }
    ranges.push(rest);
    Ok(ranges)
}

/// Resolves a command's columns, and returns it with the schema of its result.
async fn describe(context: &ServiceContext, call: &Call, command: Command) -> Result<(Command, SchemaRef), Failure> {
    if command.after.is_some() {
        let error = invalid("\"after\" is valid only in a ticket");
        return Err(error.action("add it to the ticket whose stream you resume").into());
    }
    let command = columns::resolve(context, call, command).await?;
    let schema = |table: &TableView| match &command.aggregate {
        Some(aggregate) => Ok(Plan::new(table, &command, aggregate)?.schema),
        None => Ok(scan::schema(table, &command)?),
    };
    let schema = context.with_table(&command.table, schema).await?;
    Ok((command, schema))
}

/// An endpoint without locations, which any node serves.
pub(crate) fn endpoint(ticket: &Command) -> Result<FlightEndpoint, Error> {
    Ok(FlightEndpoint::new().with_ticket(Ticket::new(ticket.to_json()?)))
}

/// A flight of unknown size.
pub(crate) fn with_schema(schema: &Schema) -> Result<FlightInfo, Error> {
    FlightInfo::new().try_with_schema(schema).map_err(arrow_error)
}
