//! `DoGet` of cells.

use crate::command::Command;
use arrow_flight::FlightData;
use arrow_schema::SchemaRef;
use tidemark_base::{Error, Result};
use tidemark_services::context::TableView;
use tidemark_services::data::query::Responses;
use tidemark_services::rpc::call::Call;
use tidemark_services::{Failure, ServiceContext};

pub(crate) fn schema(_: &TableView, _: &Command) -> Result<SchemaRef> {
    Err(Error::internal("scans are not implemented"))
}

pub(crate) async fn do_get(
    _: &ServiceContext,
    _: &Call,
    _: Command,
) -> std::result::Result<Responses<FlightData>, Failure> {
    Err(Error::internal("scans are not implemented").into())
}
