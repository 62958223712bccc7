//! The simple and the extended query protocol.
//!
//! pgwire's own handlers collect a portal's whole result in memory, and cannot cancel a result that is being sent. So
//! this loop dispatches the messages itself. A statement is planned at each `Bind`, with the parameters as literals.

use super::parameters;
use super::statements::{Command, Portal, Prepared};
use super::{Login, Watchdog};
use crate::arguments::Arguments;
use crate::error::{Error, Result, code};
use crate::limits::IDLE_TIMEOUT;
use crate::query::{Planner, Settings, syntax};
use futures::{SinkExt, TryStreamExt};
use pgwire::api::auth::finish_authentication;
use pgwire::api::portal::Format;
use pgwire::api::query::send_ready_for_query;
use pgwire::api::results::FieldInfo;
use pgwire::api::{ClientInfo, DefaultClient, PgWireConnectionState as State, Type};
use pgwire::messages::data::{NoData, ParameterDescription, RowDescription};
use pgwire::messages::extendedquery::{
    Bind, BindComplete, CloseComplete, Parse, ParseComplete, TARGET_TYPE_BYTE_STATEMENT as STATEMENT,
};
use pgwire::messages::response::TransactionStatus;
use pgwire::messages::startup::SecretKey;
use pgwire::messages::{PgWireBackendMessage as Response, PgWireFrontendMessage as Request};
use pgwire::tokio::server::{PgWireMessageServerCodec, process_error};
use std::collections::HashMap;
use std::sync::Arc;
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

pub(super) async fn serve(
    socket: std::os::unix::net::UnixStream,
    arguments: Arguments,
    watchdog: Arc<Watchdog>,
) -> Result<()> {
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
    .run(&watchdog)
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
    async fn run(mut self, watchdog: &Watchdog) -> Result<()> {
        while let Ok(request) = timeout(IDLE_TIMEOUT, self.socket.try_next()).await {
            let request = match (request?, self.socket.state()) {
                (None | Some(Request::Terminate(_)), _) => return Ok(()),
                (Some(request @ Request::Sync(_)), _) | (Some(request), State::ReadyForQuery) => request,
                // After an error, the requests until the next Sync are discarded.
                _ => continue,
            };
            let awaits_sync = !matches!(request, Request::Query(_) | Request::Sync(_));
            if let Err(error) = watchdog.guard(self.settings.timeout(), self.handle(request)).await {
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
                self.execute(&mut portal, execute.max_rows.max(0) as usize).await?;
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
        let statements = syntax::statements(text)?;
        let empty = statements.is_empty().then_some(None);
        for statement in statements.into_iter().map(Some).chain(empty) {
            let mut portal = self.open(Command::of(statement)?, &Format::UnifiedText).await?;
            if !portal.fields.is_empty() {
                self.socket.feed(description(&portal.fields)).await?;
            }
            self.execute(&mut portal, 0).await?;
        }
        self.ready().await
    }

    async fn ready(&mut self) -> Result<()> {
        let status = self.socket.transaction_status();
        if status == TransactionStatus::Idle {
            self.portals.clear();
        }
        self.socket.set_state(State::ReadyForQuery);
        Ok(send_ready_for_query(&mut self.socket, status).await?)
    }

    fn prepare(&mut self, parse: Parse) -> Result<Response> {
        let mut statements = syntax::statements(&parse.query)?;
        if statements.len() > 1 {
            return Err(Error::new(
                code::SYNTAX_ERROR,
                "a prepared statement cannot have several commands",
            ));
        }
        let types = parse
            .type_oids
            .iter()
            .map(|oid| Type::from_oid(*oid).unwrap_or(Type::UNKNOWN));
        let prepared = Prepared {
            command: Command::of(statements.pop())?,
            parameter_types: types.collect(),
            columns: None,
        };
        self.statements.insert(parse.name, prepared);
        Ok(Response::ParseComplete(ParseComplete::new()))
    }

    async fn bind(&mut self, bind: Bind) -> Result<Response> {
        let prepared = self.prepared(&bind.statement_name)?;
        let mut command = prepared.command.clone();
        if let Command::Query(statement) = &mut command {
            parameters::bind(statement, &prepared.parameter_types, &bind)?;
        }
        let portal = self
            .open(command, &parameters::format(&bind.result_column_format_codes))
            .await?;
        self.prepared(&bind.statement_name)?.pin_columns(&portal.fields)?;
        self.portals.insert(bind.portal_name, portal);
        Ok(Response::BindComplete(BindComplete::new()))
    }

    async fn describe(&mut self, name: &Name) -> Result<Response> {
        let prepared = self.prepared(name)?;
        let (mut command, mut types) = (prepared.command.clone(), prepared.parameter_types.clone());
        if let Command::Query(statement) = &mut command {
            parameters::declare(statement, &types)?;
        }
        let portal = self.open(command, &Format::UnifiedText).await?;
        if let Some(plan) = portal.plan() {
            parameters::infer(plan, &mut types)?;
        }
        let parameters = ParameterDescription::new(types.iter().map(Type::oid).collect());
        let prepared = self.prepared(name)?;
        prepared.parameter_types = types;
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

fn description(fields: &[FieldInfo]) -> Response {
    if fields.is_empty() {
        return Response::NoData(NoData::new());
    }
    Response::RowDescription(RowDescription::new(fields.iter().map(Into::into).collect()))
}

fn no_portal() -> Error {
    Error::new(code::INVALID_CURSOR_NAME, "the portal does not exist")
}
