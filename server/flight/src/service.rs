//! The gRPC service: authorizes and parses each request, and dispatches it.

use crate::command::{Command, table_of};
use crate::stream::DO_GET;
use crate::{action, aggregate, columns, info, list, put, scan};
use arrow_flight::flight_service_server::{FlightService, FlightServiceServer};
use arrow_flight::{
    Action, ActionType, Criteria, Empty, FlightData, FlightDescriptor, FlightInfo, HandshakeRequest, HandshakeResponse,
    PollInfo, PutResult, SchemaResult, Ticket,
};
use bytes::Bytes;
use futures::stream::{self, BoxStream, Stream, StreamExt, TryStreamExt};
use tidemark_admin::tables::TablesService;
use tidemark_base::{Error, Reason};
use tidemark_services::access::{Authorization, authorize_later};
use tidemark_services::readable::{Extent, admit, handle_read};
use tidemark_services::rpc::call::{ADMIN_TIMEOUT, DATA_TIMEOUT, FORWARDED, QUERY_TIMEOUT, RpcResult, handle};
use tidemark_services::rpc::channel::MESSAGE_BYTES_MAX;
use tidemark_services::rpc::errors::from_status;
use tidemark_services::{Failure, ServiceContext};
use tonic::service::Routes;
use tonic::{Request, Response, Status, Streaming};

type Messages<T> = BoxStream<'static, Result<T, Status>>;

/// The Flight service, for [`tidemark_services::serve`].
pub fn routes(context: ServiceContext) -> Routes {
    let server = FlightServiceServer::new(Service { context })
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX);
    Routes::new(server)
}

struct Service {
    context: ServiceContext,
}

tidemark_services::service!(
    #[async_trait]
    impl FlightService for Service {
        type HandshakeStream = Messages<HandshakeResponse>;
        type ListFlightsStream = Messages<FlightInfo>;
        type DoGetStream = Messages<FlightData>;
        type DoPutStream = Messages<PutResult>;
        type DoExchangeStream = Messages<FlightData>;
        type DoActionStream = Messages<arrow_flight::Result>;
        type ListActionsStream = Messages<ActionType>;

        async fn list_flights(&self, request: Request<Criteria>) -> RpcResult<Messages<FlightInfo>> {
            let (context, (metadata, authorization, criteria)) = (&self.context, authorize_later(request));
            let work =
                |call| async move { list::list_flights(context, call, &authorization, &criteria.expression).await };
            explained(handle(context, "FlightService.ListFlights", &metadata, DATA_TIMEOUT, work).await)
        }

        async fn get_flight_info(&self, request: Request<FlightDescriptor>) -> RpcResult<FlightInfo> {
            let (context, (metadata, authorization, descriptor)) = (&self.context, authorize_later(request));
            let metadata = &metadata;
            let work = |call| async move {
                let command = authorized(&authorization, &descriptor.cmd, || Command::of(&descriptor)).await?;
                let stale = admit(context, &call, metadata, &command.table, extent(&command)).await?;
                Ok((stale, info::get_flight_info(context, &call, descriptor, command).await?))
            };
            let response = handle_read(context, "FlightService.GetFlightInfo", metadata, QUERY_TIMEOUT, work).await;
            response.map_err(explain)
        }

        async fn get_schema(&self, request: Request<FlightDescriptor>) -> RpcResult<SchemaResult> {
            let (context, (metadata, authorization, descriptor)) = (&self.context, authorize_later(request));
            let metadata = &metadata;
            let work = |call| async move {
                let command = authorized(&authorization, &descriptor.cmd, || Command::of(&descriptor)).await?;
                let stale = admit(context, &call, metadata, &command.table, extent(&command)).await?;
                Ok((stale, info::get_schema(context, &call, command).await?))
            };
            let response = handle_read(context, "FlightService.GetSchema", metadata, QUERY_TIMEOUT, work).await;
            response.map_err(explain)
        }

        async fn do_get(&self, request: Request<Ticket>) -> RpcResult<Messages<FlightData>> {
            let (context, (metadata, authorization, ticket)) = (&self.context, authorize_later(request));
            let metadata = &metadata;
            let work = |call| async move {
                let command = authorized(&authorization, &ticket.ticket, || Command::parse(&ticket.ticket)).await?;
                let stale = admit(context, &call, metadata, &command.table, extent(&command)).await?;
                let command = columns::resolve(context, &call, command).await?;
                if let Some(spec) = &command.aggregate {
                    return Ok((stale, aggregate::do_get(context, &call, &command, spec).await?));
                }
                Ok((stale, scan::do_get(context, &call, command).await?))
            };
            let response = handle_read(context, DO_GET, metadata, QUERY_TIMEOUT, work).await;
            // The node that has forwarded the request explains the error.
            if metadata.contains_key(FORWARDED) {
                Ok(response?.map(StreamExt::boxed))
            } else {
                explained(response)
            }
        }

        async fn do_put(&self, request: Request<Streaming<FlightData>>) -> RpcResult<Messages<PutResult>> {
            explained(put::do_put(&self.context, request).await)
        }

        async fn do_action(&self, request: Request<Action>) -> RpcResult<Messages<arrow_flight::Result>> {
            let (context, (metadata, authorization, message)) = (&self.context, authorize_later(request));
            let work = |call| async move {
                if let Some(table) = table_of(&message.body) {
                    authorization.check_table(&table).await?;
                }
                let result = match action::parse(&message)? {
                    action::Parsed::Status(table) => {
                        authorization.check_table(&table).await?;
                        action::status(context, &table).await?
                    }
                    action::Parsed::CreateTable(request) => {
                        TablesService::new(context.clone())
                            .create_for(&authorization, &call, *request)
                            .await?;
                        arrow_flight::Result::new("{}")
                    }
                };
                Ok::<_, Failure>(stream::iter([Ok::<_, Status>(result)]))
            };
            explained(handle(context, "FlightService.DoAction", &metadata, ADMIN_TIMEOUT, work).await)
        }

        async fn list_actions(&self, _: Request<Empty>) -> RpcResult<Messages<ActionType>> {
            Ok(Response::new(stream::iter(action::types().map(Ok)).boxed()))
        }

        async fn handshake(&self, _: Request<Streaming<HandshakeRequest>>) -> RpcResult<Messages<HandshakeResponse>> {
            Err(Status::unimplemented(
                "there is no handshake; send the header `authorization: Bearer TOKEN` instead",
            ))
        }

        async fn poll_flight_info(&self, _: Request<FlightDescriptor>) -> RpcResult<PollInfo> {
            Err(Status::unimplemented(
                "PollFlightInfo is not supported; use GetFlightInfo",
            ))
        }

        async fn do_exchange(&self, _: Request<Streaming<FlightData>>) -> RpcResult<Messages<FlightData>> {
            Err(Status::unimplemented("DoExchange is not supported; use DoGet or DoPut"))
        }
    }
);

/// Parses a command if the caller may use its table. Finding the table in `json` allocates nothing else.
async fn authorized(
    authorization: &Authorization,
    json: &[u8],
    parse: impl FnOnce() -> Result<Command, Error>,
) -> Result<Command, Error> {
    if let Some(table) = table_of(json) {
        authorization.check_table(&table).await?;
    }
    let command = parse()?;
    authorization
        .check_read(&command.table, command.as_of.map(|time| time.0))
        .await?;
    Ok(command)
}

fn extent(command: &Command) -> Extent {
    match &command.rows {
        Some(rows) => Extent::of_keys(rows.len()),
        None => Extent::ManyRows,
    }
}

/// Applies [`explain`] to the error of a call or of its stream.
fn explained<T: 'static, S>(response: RpcResult<S>) -> RpcResult<Messages<T>>
where
    S: Stream<Item = Result<T, Status>> + Send + 'static,
{
    Ok(response
        .map_err(explain)?
        .map(|messages| messages.map_err(explain).boxed()))
}

/// Adds the reason and the next step to the message, because Flight clients do not show a status's details.
fn explain(status: Status) -> Status {
    if status.details().is_empty() {
        return status;
    }
    let mut error = from_status(&status).error;
    // The action may name tables that the caller must not see, and access control redacts only the details.
    if error.reason() == Reason::TableNotFound {
        error = error.action("list the tables: ListFlights, or tidemark table list");
    }
    let message = match error.next_action() {
        "" => format!("{}: {}", error.reason(), error.message()),
        action => format!("{}: {}; {action}", error.reason(), error.message()),
    };
    let details = Bytes::copy_from_slice(status.details());
    Status::with_details_and_metadata(status.code(), message, details, status.metadata().clone())
}
