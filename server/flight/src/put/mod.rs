//! `DoPut`.

use arrow_flight::{FlightData, PutResult};
use futures::stream::BoxStream;
use tidemark_services::ServiceContext;
use tidemark_services::rpc::call::RpcResult;
use tonic::{Request, Status, Streaming};

pub(crate) async fn do_put(
    _: &ServiceContext,
    _: Request<Streaming<FlightData>>,
) -> RpcResult<BoxStream<'static, Result<PutResult, Status>>> {
    Err(Status::unimplemented("DoPut is not implemented"))
}
