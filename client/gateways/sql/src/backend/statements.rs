//! The statements that are allowed, and their execution. Only queries reach DataFusion.

use super::protocol::Connection;
use super::rows;
use crate::error::{Error, Result, code};
use crate::query::{Query, syntax};
use arrow_pg::datatypes::arrow_schema_to_pg_fields;
use datafusion::logical_expr::LogicalPlan;
use datafusion::sql::sqlparser::ast::{
    ContextModifier, Expr, Reset, Set, Statement, TransactionIsolationLevel as Isolation, TransactionMode,
};
use futures::{SinkExt, StreamExt, TryStreamExt, stream};
use pgwire::api::portal::Format;
use pgwire::api::query::{send_execution_response, send_partial_query_response};
use pgwire::api::results::{FieldInfo, QueryResponse, Tag};
use pgwire::api::{ClientInfo, Type};
use pgwire::error::PgWireError;
use pgwire::messages::PgWireBackendMessage as Response;
use pgwire::messages::response::{EmptyQueryResponse, TransactionStatus};
use pgwire::messages::startup::ParameterStatus;
use std::sync::Arc;

#[derive(Clone)]
pub(super) enum Command {
    Empty,
    Query(Box<Statement>),
    /// A setting and its value. `None` is the value at login.
    Set(String, Option<String>),
    ResetAll,
    /// Has a tag, and may change the status. Drivers expect transactions, and nothing is written or locked.
    Transaction(&'static str, Option<TransactionStatus>),
    Deallocate(String),
}

pub(super) struct Prepared {
    pub(super) command: Command,
    pub(super) parameter_types: Vec<Type>,
    /// The names and types of the first result.
    pub(super) columns: Option<Vec<(String, Type)>>,
}

/// A statement with its parameters.
pub(super) struct Portal {
    pub(super) fields: Arc<Vec<FieldInfo>>,
    stage: Stage,
}

enum Stage {
    Command(Command),
    Planned(Box<Query>),
    Running(QueryResponse),
}

impl Command {
    pub(super) fn of(statement: Option<Statement>) -> Result<Command> {
        use TransactionStatus::{Idle, Transaction};
        let Some(statement) = statement else {
            return Ok(Command::Empty);
        };
        Ok(match statement {
            Statement::Query(_) => Command::Query(statement.into()),
            Statement::Explain {
                statement: ref inner, ..
            } if matches!(**inner, Statement::Query(_)) => Command::Query(statement.into()),
            Statement::ShowVariable { variable } => return Command::of(syntax::show(&variable)?),
            Statement::Set(Set::SingleAssignment {
                scope,
                variable,
                values,
                ..
            }) if scope != Some(ContextModifier::Local) => Command::set(variable.to_string(), &values),
            Statement::Set(Set::SetTimeZone { local: false, value }) => Command::set("timezone".to_owned(), &[value]),
            Statement::Set(Set::SetTransaction {
                modes, snapshot: None, ..
            }) => transaction("SET", None, &modes)?,
            Statement::Reset(reset) => match reset.reset {
                Reset::ConfigurationParameter(name) => Command::Set(name.to_string(), None),
                Reset::ALL => Command::ResetAll,
            },
            Statement::Discard { .. } => Command::ResetAll,
            Statement::StartTransaction { modes, .. } => transaction("BEGIN", Some(Transaction), &modes)?,
            Statement::Commit { .. } => Command::Transaction("COMMIT", Some(Idle)),
            Statement::Rollback { savepoint: None, .. } => Command::Transaction("ROLLBACK", Some(Idle)),
            Statement::Rollback { .. } => Command::Transaction("ROLLBACK", Some(Transaction)),
            Statement::Savepoint { .. } => Command::Transaction("SAVEPOINT", None),
            Statement::ReleaseSavepoint { .. } => Command::Transaction("RELEASE", None),
            Statement::Deallocate { name, .. } => Command::Deallocate(name.value),
            Statement::Set(_) | Statement::Declare { .. } | Statement::Prepare { .. } => {
                let error = Error::new(code::FEATURE_NOT_SUPPORTED, "this statement is not supported");
                return Err(error.hint("use a plain SET, and the driver's parameters and fetch size"));
            }
            _ => {
                let error = Error::new(code::READ_ONLY_SQL_TRANSACTION, "tidemark-sql runs only queries");
                return Err(error.hint("change tables and cells with `tidemark`; save a result with `psql --csv`"));
            }
        })
    }

    fn set(name: String, values: &[Expr]) -> Command {
        let text = |value: &Expr| value.to_string().trim_matches(['\'', '"']).to_owned();
        let value = values.iter().map(text).collect::<Vec<_>>().join(", ");
        Command::Set(name, Some(value).filter(|value| !value.eq_ignore_ascii_case("default")))
    }
}

impl Prepared {
    /// Drivers remember the columns of a prepared statement, and would decode any others wrongly.
    pub(super) fn pin_columns(&mut self, fields: &[FieldInfo]) -> Result<()> {
        let columns = Vec::from_iter(
            fields
                .iter()
                .map(|field| (field.name().to_owned(), field.datatype().clone())),
        );
        if *self.columns.get_or_insert_with(|| columns.clone()) != columns {
            let error = Error::new(
                code::FEATURE_NOT_SUPPORTED,
                "the columns of the prepared statement have changed",
            );
            return Err(error.hint("prepare it again, or connect again"));
        }
        Ok(())
    }
}

impl Portal {
    pub(super) fn plan(&self) -> Option<&LogicalPlan> {
        match &self.stage {
            Stage::Planned(query) => Some(&query.plan),
            _ => None,
        }
    }
}

impl Connection {
    pub(super) async fn open(&mut self, command: Command, format: &Format) -> Result<Portal> {
        let Command::Query(statement) = command else {
            let (fields, stage) = (Arc::default(), Stage::Command(command));
            return Ok(Portal { fields, stage });
        };
        let query = self.planner.plan(*statement, &self.settings).await?;
        let fields = Arc::new(arrow_schema_to_pg_fields(&query.schema, format, None)?);
        let stage = Stage::Planned(query.into());
        Ok(Portal { fields, stage })
    }

    /// Sends up to `rows_max` further rows; 0 means all.
    pub(super) async fn execute(&mut self, portal: &mut Portal, rows_max: usize) -> Result<()> {
        let mut rows = match std::mem::replace(&mut portal.stage, Stage::Command(Command::Empty)) {
            Stage::Command(command) => return self.apply(command).await,
            Stage::Running(rows) => rows,
            Stage::Planned(query) => {
                let (schema, fields) = (query.schema.clone(), portal.fields.clone());
                let rows = query
                    .execute()
                    .await?
                    .map(move |batch| rows::encode(&batch?, &schema, fields.clone()));
                let rows = rows
                    .map_ok(stream::iter)
                    .map_err(|error| PgWireError::from(Error::from(error)));
                QueryResponse::new(portal.fields.clone(), rows.try_flatten())
            }
        };
        if !send_partial_query_response(&mut self.socket, &mut rows, rows_max).await? {
            rows = QueryResponse::new(portal.fields.clone(), stream::empty());
        }
        portal.stage = Stage::Running(rows);
        Ok(())
    }

    async fn apply(&mut self, command: Command) -> Result<()> {
        let zone = self.settings.zone().to_owned();
        let tag = match command {
            Command::Empty | Command::Query(_) => {
                return Ok(self
                    .socket
                    .feed(Response::EmptyQueryResponse(EmptyQueryResponse::new()))
                    .await?);
            }
            Command::Set(name, value) => self.settings.set(&name, value).map(|()| "SET")?,
            Command::ResetAll => {
                self.settings.reset();
                "RESET"
            }
            Command::Transaction(tag, status) => {
                status.inspect(|status| self.socket.set_transaction_status(*status));
                tag
            }
            Command::Deallocate(name) => {
                let is_all = name.eq_ignore_ascii_case("all");
                self.statements
                    .retain(|kept, _| !is_all && kept.as_ref() != Some(&name));
                "DEALLOCATE"
            }
        };
        if self.settings.zone() != zone {
            let status = ParameterStatus::new("TimeZone".to_owned(), self.settings.zone().to_owned());
            self.socket.feed(Response::ParameterStatus(status)).await?;
        }
        Ok(send_execution_response(&mut self.socket, Tag::new(tag)).await?)
    }
}

fn transaction(tag: &'static str, status: Option<TransactionStatus>, modes: &[TransactionMode]) -> Result<Command> {
    let needs_snapshot = |mode: &TransactionMode| match mode {
        TransactionMode::IsolationLevel(level) => {
            !matches!(level, Isolation::ReadCommitted | Isolation::ReadUncommitted)
        }
        TransactionMode::AccessMode(_) => false,
    };
    if modes.iter().any(needs_snapshot) {
        let error = Error::new(code::FEATURE_NOT_SUPPORTED, "Tidemark has no snapshots across rows");
        return Err(error.hint("use the isolation level READ COMMITTED"));
    }
    Ok(Command::Transaction(tag, status))
}
