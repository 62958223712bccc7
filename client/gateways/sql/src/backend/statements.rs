//! Prepared statements, portals, and their execution.

use super::command::{Command, Delivery};
use super::protocol::{Connection, no_portal};
use super::rows::{CopyFormat, Field, Rows, data_row};
use crate::binder::Parameter;
use crate::error::{Error, Result, code};
use crate::query::explain;
use bytes::BytesMut;
use datafusion::logical_expr::LogicalPlan;
use futures::SinkExt;
use pgwire::api::ClientInfo;
use pgwire::api::query::send_execution_response;
use pgwire::api::results::Tag;
use pgwire::messages::PgWireBackendMessage as Response;
use pgwire::messages::copy::{CopyData, CopyDone, CopyOutResponse};
use pgwire::messages::extendedquery::PortalSuspended;
use pgwire::messages::response::EmptyQueryResponse;
use pgwire::messages::startup::ParameterStatus;

pub(super) struct Prepared {
    pub(super) command: Command,
    /// The OIDs of the parameters' types, as the client has declared them or as a description has inferred them. 0
    /// means that the type is unknown.
    pub(super) parameter_oids: Vec<u32>,
    /// The names and types of the first result.
    pub(super) columns: Option<Vec<(String, u32)>>,
}

/// A statement with its parameters.
pub(super) struct Portal {
    /// The fields of the rows that the portal returns.
    pub(super) fields: Vec<Field>,
    /// Whether the portal is a cursor that outlives its transaction.
    pub(super) is_held: bool,
    stage: Stage,
}

enum Stage {
    Command(Command),
    Planned(Box<LogicalPlan>),
    Running(Rows),
    Copy(Box<Portal>, CopyFormat),
    Declare(Box<Portal>, String),
}

impl Prepared {
    /// Drivers remember the columns of a prepared statement, and would decode any others wrongly.
    pub(super) fn pin_columns(&mut self, fields: &[Field]) -> Result<()> {
        let columns = Vec::from_iter(fields.iter().map(|field| (field.name.clone(), field.of.oid())));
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
    fn new(fields: Vec<Field>, stage: Stage) -> Portal {
        Portal {
            fields,
            is_held: false,
            stage,
        }
    }
}

/// Whether a parameter or a column is binary. One code stands for all, and none for text.
pub(super) fn is_binary(codes: &[i16], at: usize) -> bool {
    codes.get(at).or(codes.last()).is_some_and(|code| *code == 1)
}

impl Connection {
    /// `formats` are the codes of the result's columns.
    pub(super) async fn open(
        &mut self,
        command: Command,
        parameters: &mut Vec<Parameter>,
        formats: &[i16],
    ) -> Result<Portal> {
        let (query, delivery) = match command {
            Command::Query(query, delivery) => (query, delivery),
            Command::Fetch(ref cursor, _) => {
                let mut fields = self
                    .portals
                    .get(&Some(cursor.clone()))
                    .ok_or_else(no_portal)?
                    .fields
                    .clone();
                for (at, field) in fields.iter_mut().enumerate() {
                    field.is_binary |= is_binary(formats, at);
                }
                return Ok(Portal::new(fields, Stage::Command(command)));
            }
            _ => return Ok(Portal::new(Vec::new(), Stage::Command(command))),
        };
        let mut bound = self.planner.plan(&query, &self.settings, parameters).await?;
        if let Delivery::Explain { verbose, analyze } = delivery {
            bound = explain(bound, verbose, analyze)?;
        }
        let fields = bound.columns.into_iter().enumerate().map(|(at, (name, of))| Field {
            name,
            of,
            is_binary: is_binary(formats, at),
        });
        let mut portal = Portal::new(fields.collect(), Stage::Planned(bound.plan.into()));
        Ok(match delivery {
            Delivery::Rows | Delivery::Explain { .. } => portal,
            Delivery::Copy(format) => Portal::new(Vec::new(), Stage::Copy(portal.into(), format)),
            Delivery::Cursor {
                name,
                is_held,
                is_binary,
            } => {
                portal.is_held = is_held;
                portal.fields.iter_mut().for_each(|field| field.is_binary = is_binary);
                Portal::new(Vec::new(), Stage::Declare(portal.into(), name))
            }
        })
    }

    /// Sends up to `rows_max` further rows.
    pub(super) async fn execute(&mut self, portal: &mut Portal, rows_max: usize) -> Result<()> {
        let tag = match std::mem::replace(&mut portal.stage, Stage::Command(Command::Empty)) {
            Stage::Command(Command::Empty) => {
                return Ok(self
                    .socket
                    .feed(Response::EmptyQueryResponse(EmptyQueryResponse::new()))
                    .await?);
            }
            Stage::Command(Command::Fetch(name, count)) => {
                let mut cursor = self.portals.remove(&Some(name.clone())).ok_or_else(no_portal)?;
                let sent = self.send_rows(&mut cursor.stage, &portal.fields, count).await?;
                self.portals.insert(Some(name), cursor);
                Tag::new("FETCH").with_rows(sent)
            }
            Stage::Command(command) => Tag::new(self.apply(command).await?),
            Stage::Copy(query, format) => Tag::new("COPY").with_rows(self.copy(*query, format).await?),
            Stage::Declare(cursor, name) => {
                self.portals.insert(Some(name), *cursor);
                Tag::new("DECLARE CURSOR")
            }
            query => {
                portal.stage = query;
                let sent = self.send_rows(&mut portal.stage, &portal.fields, rows_max).await?;
                if sent == rows_max {
                    return Ok(self
                        .socket
                        .send(Response::PortalSuspended(PortalSuspended::new()))
                        .await?);
                }
                Tag::new("SELECT").with_rows(sent)
            }
        };
        Ok(send_execution_response(&mut self.socket, tag).await?)
    }

    async fn rows<'a>(&mut self, stage: &'a mut Stage, is_drained: bool) -> Result<&'a mut Rows> {
        if let Stage::Planned(plan) = stage {
            *stage = Stage::Running(Rows::new(self.planner.execute(plan, is_drained).await?));
        }
        match stage {
            Stage::Running(rows) => Ok(rows),
            _ => Err(no_portal()),
        }
    }

    async fn send_rows(&mut self, stage: &mut Stage, fields: &[Field], count: usize) -> Result<usize> {
        let (rows, mut sent) = (self.rows(stage, count == usize::MAX).await?, 0);
        while sent < count
            && let Some(values) = rows.next(fields).await?
        {
            self.socket
                .feed(Response::DataRow(data_row(&values, fields, self.settings.zone())?))
                .await?;
            sent += 1;
        }
        self.warn_of_stale_reads().await?;
        Ok(sent)
    }

    /// The warnings follow the rows, because only the nodes' responses say whether their copy was current.
    async fn warn_of_stale_reads(&mut self) -> Result<()> {
        for message in self.planner.take_stale_warnings() {
            self.socket.feed(Error::warning(message)).await?;
        }
        Ok(())
    }

    /// Drivers expect one record in each message, and the header in the first.
    async fn copy(&mut self, Portal { fields, mut stage, .. }: Portal, format: CopyFormat) -> Result<usize> {
        let (rows, mut sent, mut out) = (self.rows(&mut stage, true).await?, 0, BytesMut::new());
        let code = i8::from(format == CopyFormat::Binary);
        let start = CopyOutResponse::new(code, fields.len() as i16, vec![code.into(); fields.len()]);
        self.socket.feed(Response::CopyOutResponse(start)).await?;
        format.start(&fields, &mut out);
        while let Some(values) = rows.next(&fields).await? {
            format.record(&values, &fields, self.settings.zone(), &mut out)?;
            self.socket
                .feed(Response::CopyData(CopyData::new(out.split().freeze())))
                .await?;
            sent += 1;
        }
        format.end(&mut out);
        if !out.is_empty() {
            self.socket
                .feed(Response::CopyData(CopyData::new(out.freeze())))
                .await?;
        }
        self.socket.feed(Response::CopyDone(CopyDone::new())).await?;
        self.warn_of_stale_reads().await?;
        Ok(sent)
    }

    /// Returns the tag.
    async fn apply(&mut self, command: Command) -> Result<&'static str> {
        let zone = self.settings.zone();
        let tag = match command {
            Command::Empty | Command::Query(..) | Command::Fetch(..) => unreachable!("they are executed, not applied"),
            Command::Set(name, value) => self.settings.set(&name, value).map(|()| "SET")?,
            Command::ResetAll => {
                self.settings.reset();
                "RESET"
            }
            Command::Acknowledge(tag, status) => {
                status.inspect(|status| self.socket.set_transaction_status(*status));
                tag
            }
            Command::Close(name) => {
                self.portals.retain(|kept, _| name.is_some() && *kept != name);
                "CLOSE CURSOR"
            }
            Command::Deallocate(name) => {
                let is_all = name.eq_ignore_ascii_case("all");
                self.statements
                    .retain(|kept, _| !is_all && kept.as_ref() != Some(&name));
                "DEALLOCATE"
            }
        };
        if self.settings.zone() != zone {
            let status = ParameterStatus::new("TimeZone".to_owned(), self.settings.zone().name().to_owned());
            self.socket.feed(Response::ParameterStatus(status)).await?;
        }
        Ok(tag)
    }
}
