//! The statements that are allowed.

use super::rows::CopyFormat;
use crate::binder::normalized;
use crate::error::{Error, Result, code};
use datafusion::sql::sqlparser::ast::{
    CloseCursor, ContextModifier, CopySource, CopyTarget, Expr, FetchDirection, Ident, Query, Reset, Set, Statement,
    TransactionIsolationLevel as Isolation, TransactionMode, Value,
};
use datafusion::sql::sqlparser::dialect::PostgreSqlDialect;
use datafusion::sql::sqlparser::parser::Parser;
use pgwire::messages::response::TransactionStatus::{self, Idle, Transaction};

#[derive(Clone)]
pub(super) enum Command {
    Empty,
    Query(Box<Query>, Delivery),
    /// A cursor, and the most records.
    Fetch(String, usize),
    /// `None` is all cursors.
    Close(Option<String>),
    /// A setting and its value. `None` is the value at login.
    Set(String, Option<String>),
    ResetAll,
    /// Has a tag, and may change the status. Drivers expect transactions, and nothing is written or locked.
    Acknowledge(&'static str, Option<TransactionStatus>),
    Deallocate(String),
}

/// What becomes of a query's records.
#[derive(Clone)]
pub(super) enum Delivery {
    Rows,
    Explain {
        verbose: bool,
        analyze: bool,
    },
    Copy(CopyFormat),
    Cursor {
        name: String,
        is_held: bool,
        is_binary: bool,
    },
}

pub(super) fn parse(text: &str) -> Result<Vec<Statement>> {
    tracing::debug!(text, "a statement");
    Ok(Parser::parse_sql(&PostgreSqlDialect {}, text)?)
}

impl Command {
    pub(super) fn of(statement: Option<Statement>) -> Result<Command> {
        let Some(statement) = statement else {
            return Ok(Command::Empty);
        };
        Ok(match statement {
            Statement::Query(query) => Command::Query(query, Delivery::Rows),
            Statement::Explain {
                statement,
                verbose,
                analyze,
                options: None,
                format: None,
                ..
            } => match *statement {
                Statement::Query(query) => Command::Query(query, Delivery::Explain { verbose, analyze }),
                _ => return Err(read_only()),
            },
            Statement::Copy {
                source,
                to: true,
                target: CopyTarget::Stdout,
                options,
                legacy_options,
                ..
            } => {
                let delivery = Delivery::Copy(CopyFormat::of(&options, &legacy_options)?);
                Command::Query(copied(source)?, delivery)
            }
            Statement::Declare { mut stmts } if stmts.len() == 1 => {
                let declared = stmts.remove(0);
                let (Some(query), [name]) = (declared.for_query, &declared.names[..]) else {
                    return Err(read_only());
                };
                let (is_held, is_binary) = (declared.hold == Some(true), declared.binary == Some(true));
                Command::Query(
                    query,
                    Delivery::Cursor {
                        name: normalized(name),
                        is_held,
                        is_binary,
                    },
                )
            }
            Statement::Fetch {
                name,
                direction,
                into: None,
                ..
            } => Command::Fetch(normalized(&name), fetched(&direction)?),
            Statement::Close {
                cursor: CloseCursor::All,
            } => Command::Close(None),
            Statement::Close {
                cursor: CloseCursor::Specific { name },
            } => Command::Close(Some(normalized(&name))),
            Statement::ShowVariable { variable } => show(&variable)?,
            Statement::Deallocate { name, .. } => Command::Deallocate(name.value),
            other => Command::of_session(other)?,
        })
    }

    fn of_session(statement: Statement) -> Result<Command> {
        Ok(match statement {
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
                // A session never has another user than the one who logged in.
                Reset::SessionAuthorization => Command::Acknowledge("RESET", None),
            },
            Statement::Discard { .. } => Command::ResetAll,
            Statement::StartTransaction { modes, .. } => transaction("BEGIN", Some(Transaction), &modes)?,
            Statement::Commit { .. } => Command::Acknowledge("COMMIT", Some(Idle)),
            Statement::Rollback { savepoint: None, .. } => Command::Acknowledge("ROLLBACK", Some(Idle)),
            Statement::Rollback { .. } => Command::Acknowledge("ROLLBACK", Some(Transaction)),
            Statement::Savepoint { .. } => Command::Acknowledge("SAVEPOINT", None),
            Statement::ReleaseSavepoint { .. } => Command::Acknowledge("RELEASE", None),
            Statement::UNLISTEN { .. } => Command::Acknowledge("UNLISTEN", None),
            Statement::Set(_) | Statement::Prepare { .. } | Statement::Explain { .. } => {
                let hint = "use a plain SET, EXPLAIN or EXPLAIN ANALYZE, and the driver's parameters";
                return Err(Error::unsupported("this statement").hint(hint));
            }
            _ => return Err(read_only()),
        })
    }

    fn set(name: String, values: &[Expr]) -> Command {
        let text = |value: &Expr| value.to_string().trim_matches(['\'', '"']).to_owned();
        let value = values.iter().map(text).collect::<Vec<_>>().join(", ");
        Command::Set(name, Some(value).filter(|value| !value.eq_ignore_ascii_case("default")))
    }
}

fn read_only() -> Error {
    let error = Error::new(code::READ_ONLY_SQL_TRANSACTION, "tidemark-sql runs only queries");
    error.hint("change tables and cells with `tidemark`; save a result with `psql --csv`")
}

fn query(text: &str) -> Result<Box<Query>> {
    Ok(Parser::new(&PostgreSqlDialect {}).try_with_sql(text)?.parse_query()?)
}

fn copied(source: CopySource) -> Result<Box<Query>> {
    match source {
        CopySource::Query(query) => Ok(query),
        CopySource::Table { table_name, columns } => {
            let names = Vec::from_iter(columns.iter().map(Ident::to_string)).join(", ");
            query(&format!(
                "SELECT {} FROM {table_name}",
                if names.is_empty() { "*" } else { &names }
            ))
        }
    }
}

fn fetched(direction: &FetchDirection) -> Result<usize> {
    let count = match direction {
        FetchDirection::Next | FetchDirection::Forward { limit: None } => Some(1),
        FetchDirection::All | FetchDirection::ForwardAll => Some(usize::MAX),
        FetchDirection::Count { limit } | FetchDirection::Forward { limit: Some(limit) } => {
            limit.to_string().parse().ok()
        }
        _ => None,
    };
    count
        .filter(|count| *count > 0)
        .ok_or_else(|| Error::unsupported(format_args!("FETCH {direction}")).hint("fetch forward"))
}

/// `SHOW` and these words.
fn show(words: &[Ident]) -> Result<Command> {
    let name = Vec::from_iter(words.iter().map(|word| word.value.to_lowercase())).join(".");
    let name = match &*name {
        "time.zone" => "timezone",
        "transaction.isolation.level" => "transaction_isolation",
        name => name,
    };
    let text = format!(
        "SELECT current_setting({}) AS {}",
        Value::SingleQuotedString(name.to_owned()),
        Ident::with_quote('"', name)
    );
    Ok(Command::Query(query(&text)?, Delivery::Rows))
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
    Ok(Command::Acknowledge(tag, status))
}
