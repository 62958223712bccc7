//! The simple and the extended query protocol.
//!
//! pgwire's own handlers collect a portal's whole result in memory, and cannot cancel a result that is being sent. So
//! this loop dispatches the messages itself. A statement is planned at each `Bind`, with the parameters as literals.

use super::Login;
use super::command::{Command, parse};
use super::rows::Field;
use super::statements::{Portal, Prepared, is_binary};
use crate::arguments::Arguments;
use crate::binder::Parameter;
use crate::error::{Error, Result, code};
use crate::limits::IDLE_TIMEOUT;
use crate::query::{Planner, Settings};
use crate::types::Type;
use crate::watchdog::WATCHDOG;
use futures::{SinkExt, TryStreamExt};
use pgwire::api::auth::finish_authentication;
use pgwire::api::query::send_ready_for_query;
use pgwire::api::{ClientInfo, DefaultClient, PgWireConnectionState as State};
use pgwire::messages::data::{NoData, ParameterDescription, RowDescription};
use pgwire::messages::extendedquery::{
    Bind, BindComplete, CloseComplete, Parse, ParseComplete, TARGET_TYPE_BYTE_STATEMENT as STATEMENT,
};
use pgwire::messages::response::TransactionStatus;
use pgwire::messages::startup::SecretKey;
use pgwire::messages::{PgWireBackendMessage as Response, PgWireFrontendMessage as Request};
use pgwire::tokio::server::{PgWireMessageServerCodec, process_error};
use std::collections::HashMap;
use tidemark_client::Client;
use tokio::net::UnixStream;
use tokio::time::timeout;
use tokio_util::codec::Framed;

/// The name of a statement or portal. `None` is the unnamed one.
type Name = Option<String>;

const WRITE_BUFFER_BYTES: usize = 64 << 10;

/// The state of a connection. The memory limit of the process bounds its statements and portals.
pub(super) struct Connection {
    pub(super) socket: Framed<UnixStream, PgWireMessageServerCodec<()>>,
    pub(super) planner: Planner,
    pub(super) settings: Settings,
    pub(super) statements: HashMap<Name, Prepared>,
    pub(super) portals: HashMap<Name, Portal>,
}

pub(super) async fn serve(socket: std::os::unix::net::UnixStream, arguments: Arguments) -> Result<()> {
    let mut socket = UnixStream::from_std(socket)?;
    let login = Login::read(&mut socket).await?;
    let client = DefaultClient::new(([0; 4], 0).into(), false);
    let mut socket = Framed::new(socket, PgWireMessageServerCodec::new(client));
    socket.set_backpressure_boundary(WRITE_BUFFER_BYTES);
    let (planner, settings) = match start(&login, &arguments).await {
        Ok(started) => started,
        Err(error) => return Ok(socket.send(error.fatal()).await?),
    };
    socket.set_pid_and_secret_key(login.cancel_key[0], SecretKey::I32(login.cancel_key[1]));
    finish_authentication(&mut socket, &settings).await?;
    let (statements, portals) = Default::default();
    Connection {
        socket,
        planner,
        settings,
        statements,
        portals,
    }
    .run()
    .await
}

async fn start(login: &Login, arguments: &Arguments) -> Result<(Planner, Settings)> {
    let settings = Settings::new(&login.parameters, arguments.query_timeout)?;
    let options = arguments.client_options(login.token.as_deref());
    let client = Client::connect(options.map_err(|error| Error::new(code::SYSTEM_ERROR, error))?).await?;
    Ok((
        Planner::new(client, arguments.query_memory.as_u64() as usize)?,
        settings,
    ))
}

impl Connection {
    async fn run(mut self) -> Result<()> {
        while let Ok(request) = timeout(IDLE_TIMEOUT, self.socket.try_next()).await {
            let request = match (request?, self.socket.state()) {
                (None | Some(Request::Terminate(_)), _) => return Ok(()),
                (Some(request @ Request::Sync(_)), _) | (Some(request), State::ReadyForQuery) => request,
                // After an error, the requests until the next Sync are discarded.
                _ => continue,
            };
            let awaits_sync = !matches!(request, Request::Query(_) | Request::Sync(_));
            if let Err(error) = WATCHDOG.guard(self.settings.timeout(), self.handle(request)).await {
                // A portal that has failed must not continue, or its result would seem complete.
                self.portals.clear();
                process_error(&mut self.socket, error.into(), awaits_sync).await?;
            }
        }
        let error = Error::new(code::ADMIN_SHUTDOWN, "the connection was idle for too long");
        Ok(self.socket.send(error.hint("connect again").fatal()).await?)
    }

    async fn handle(&mut self, request: Request) -> Result<()> {
        let response = match request {
            Request::Query(query) => return self.simple_query(&query.query).await,
            Request::Parse(parse) => self.prepare(parse)?,
            Request::Bind(bind) => self.bind(bind).await?,
            Request::Describe(it) if it.target_type == STATEMENT => self.describe(&it.name).await?,
            Request::Describe(it) => description(&self.portals.get(&it.name).ok_or_else(no_portal)?.fields),
            Request::Execute(execute) => {
                let mut portal = self.portals.remove(&execute.name).ok_or_else(no_portal)?;
                self.execute(
                    &mut portal,
                    if execute.max_rows > 0 {
                        execute.max_rows as usize
                    } else {
                        usize::MAX
                    },
                )
                .await?;
                self.portals.insert(execute.name, portal);
                return Ok(());
            }
            Request::Close(close) => {
                if close.target_type == STATEMENT {
                    self.statements.remove(&close.name);
                } else {
                    self.portals.remove(&close.name);
                }
                Response::CloseComplete(CloseComplete::new())
            }
            Request::Flush(_) => return Ok(self.socket.flush().await?),
            Request::Sync(_) => return self.ready().await,
            _ => return Err(Error::new(code::PROTOCOL_VIOLATION, "unexpected message")),
        };
        Ok(self.socket.feed(response).await?)
    }

    async fn simple_query(&mut self, text: &str) -> Result<()> {
        let statements = parse(text)?;
        let empty = statements.is_empty().then_some(None);
        for statement in statements.into_iter().map(Some).chain(empty) {
            let mut parameters = Vec::new();
            let mut portal = self.open(Command::of(statement)?, &mut parameters, &[]).await?;
            all_have_values(&parameters, 0)?;
            if !portal.fields.is_empty() {
                self.socket.feed(description(&portal.fields)).await?;
            }
            self.execute(&mut portal, usize::MAX).await?;
        }
        self.ready().await
    }

    async fn ready(&mut self) -> Result<()> {
        let status = self.socket.transaction_status();
        if status == TransactionStatus::Idle {
            self.portals.retain(|_, portal| portal.is_held);
        }
        self.socket.set_state(State::ReadyForQuery);
        Ok(send_ready_for_query(&mut self.socket, status).await?)
    }

    fn prepare(&mut self, request: Parse) -> Result<Response> {
        let mut statements = parse(&request.query)?;
        if statements.len() > 1 {
            return Err(Error::new(
                code::SYNTAX_ERROR,
                "a prepared statement cannot have several commands",
            ));
        }
        let prepared = Prepared {
            command: Command::of(statements.pop())?,
            parameter_oids: request.type_oids,
            columns: None,
        };
        self.statements.insert(request.name, prepared);
        Ok(Response::ParseComplete(ParseComplete::new()))
    }

    async fn bind(&mut self, bind: Bind) -> Result<Response> {
        let prepared = self.prepared(&bind.statement_name)?;
        let (command, mut parameters) = (prepared.command.clone(), declared(&prepared.parameter_oids));
        parameters.resize(bind.parameters.len(), Parameter::unbound(Type::Unknown));
        for (at, (parameter, bytes)) in parameters.iter_mut().zip(&bind.parameters).enumerate() {
            parameter.bytes = bytes.clone();
            parameter.is_binary = is_binary(&bind.parameter_format_codes, at);
        }
        let portal = self
            .open(command, &mut parameters, &bind.result_column_format_codes)
            .await?;
        all_have_values(&parameters, bind.parameters.len())?;
        self.prepared(&bind.statement_name)?.pin_columns(&portal.fields)?;
        self.portals.insert(bind.portal_name, portal);
        Ok(Response::BindComplete(BindComplete::new()))
    }

    async fn describe(&mut self, name: &Name) -> Result<Response> {
        let prepared = self.prepared(name)?;
        let (command, mut parameters) = (prepared.command.clone(), declared(&prepared.parameter_oids));
        let portal = self.open(command, &mut parameters, &[]).await?;
        let prepared = self.prepared(name)?;
        prepared.parameter_oids.resize(parameters.len(), 0);
        for (oid, parameter) in prepared.parameter_oids.iter_mut().zip(parameters) {
            if Type::with_oid(*oid).is_none() {
                *oid = parameter.of.oid();
            }
        }
        let parameters = ParameterDescription::new(prepared.parameter_oids.clone());
        prepared.pin_columns(&portal.fields)?;
        self.socket.feed(Response::ParameterDescription(parameters)).await?;
        Ok(description(&portal.fields))
    }

    fn prepared(&mut self, name: &Name) -> Result<&mut Prepared> {
        let missing = || {
            Error::new(
                code::INVALID_SQL_STATEMENT_NAME,
                "the prepared statement does not exist",
            )
        };
        self.statements.get_mut(name).ok_or_else(missing)
    }
}

fn declared(oids: &[u32]) -> Vec<Parameter> {
    oids.iter()
        .map(|oid| Parameter::unbound(Type::with_oid(*oid).unwrap_or(Type::Unknown)))
        .collect()
}

fn all_have_values(parameters: &[Parameter], values: usize) -> Result<()> {
    if parameters.len() > values {
        return Err(Error::new(
            code::PROTOCOL_VIOLATION,
            format!("parameter ${} has no value", parameters.len()),
        ));
    }
    Ok(())
}

fn description(fields: &[Field]) -> Response {
    if fields.is_empty() {
        return Response::NoData(NoData::new());
    }
    Response::RowDescription(RowDescription::new(fields.iter().map(Field::description).collect()))
}

pub(super) fn no_portal() -> Error {
    Error::new(code::INVALID_CURSOR_NAME, "the cursor or portal does not exist")
}
