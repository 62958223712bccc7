//! The gRPC server of a node: assembles the services and their layers, and serves them on one listener.

use crate::context::ServiceContext;
use crate::data::DataService;
use crate::internode::service::InternodeService;
use crate::region::service::RegionService;
use crate::rpc::HttpService;
use crate::rpc::http2::Http2;
use crate::sized;
use futures::future::BoxFuture;
use std::net::SocketAddr;
use tidemark_listener::{Listener, Socket, tcp_connections};
use tidemark_proto::internal::internode_server::InternodeServer;
use tidemark_proto::region::region_server::RegionServer;
use tidemark_proto::v1;
use tidemark_proto::v1::data_server::DataServer;
use tidemark_runtime::CancellationToken;
use tokio::net::TcpListener;
use tokio_stream::Stream;
use tonic::service::{Routes, RoutesBuilder};
use tonic_health::ServingStatus;
use tonic_health::server::HealthReporter;

/// Maximum size of a request to the health and reflection services, which is little more than a name.
const NAME_MESSAGE_BYTES_MAX: usize = 4 << 10;

/// Serves until `shutdown` is cancelled, then drains in-flight requests with a timeout.
///
/// `extra` has the services of other crates. They pass the same layers, so their methods need access rules.
pub fn serve(
    socket: TcpListener,
    listener: Listener,
    context: ServiceContext,
    extra: Routes,
    shutdown: CancellationToken,
) -> BoxFuture<'static, ()> {
    // An `async fn` would be compiled in its caller, which is less optimized (ADR 83).
    Box::pin(serve_connections(
        tcp_connections(socket),
        listener,
        context,
        extra,
        shutdown,
    ))
}

/// Serves like [`serve`], from any stream of accepted connections, such as a simulated network's.
pub async fn serve_connections<S: Socket>(
    accepted: impl Stream<Item = std::io::Result<(S, Option<SocketAddr>)>>,
    listener: Listener,
    context: ServiceContext,
    extra: Routes,
    shutdown: CancellationToken,
) {
    let (routes, health) = match routes(context.clone(), extra, shutdown.clone()) {
        Ok(assembled) => assembled,
        Err(error) => {
            tracing::error!(%error, "cannot set up the gRPC services");
            return;
        }
    };
    set_health(&health, ServingStatus::Serving).await;
    let serving = listener.serve(accepted, Http2(stack(&context, routes)), shutdown.clone());
    let reporting = async {
        shutdown.cancelled().await;
        set_health(&health, ServingStatus::NotServing).await;
    };
    tokio::join!(reporting, serving);
    tracing::debug!("the gRPC server has stopped");
}

/// Wraps the routes in the layers that every request passes, from the innermost to the outermost.
fn stack(context: &ServiceContext, routes: Routes) -> HttpService {
    let service = HttpService::new(routes.prepare());
    let service = crate::rpc::running::layer(context, service);
    let service = crate::access::layer(context, service);
    let service = crate::rpc::expectation::layer(context, service);
    let service = crate::rpc::memory::layer(context, service);
    // Metrics, which also count the requests that the other layers reject.
    crate::rpc::metrics::layer(context.calls.clone(), context.clock.clone(), service)
}

/// Adds this crate's services, including health and reflection, to `extra`.
fn routes(
    context: ServiceContext,
    extra: Routes,
    shutdown: CancellationToken,
) -> Result<(Routes, HealthReporter), tonic_reflection::server::Error> {
    let reflection = tonic_reflection::server::Builder::configure()
        .register_encoded_file_descriptor_set(tidemark_proto::DESCRIPTORS)
        .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
        // The details of errors, without which grpcurl prints a reason as base64.
        .register_encoded_file_descriptor_set(tonic_types::pb::FILE_DESCRIPTOR_SET)
        .build_v1()?;
    let (health, health_server) = tonic_health::server::health_reporter();
    let mut routes = RoutesBuilder::from(extra);
    routes
        .add_service(health_server.max_decoding_message_size(NAME_MESSAGE_BYTES_MAX))
        .add_service(reflection.max_decoding_message_size(NAME_MESSAGE_BYTES_MAX))
        .add_service(sized!(DataServer::new(DataService::new(context.clone()))))
        .add_service(sized!(InternodeServer::new(InternodeService::new(
            context.clone(),
            shutdown
        ))))
        .add_service(sized!(RegionServer::new(RegionService::new(context))));
    Ok((routes.routes(), health))
}

/// Sets the health status of the server and of each public service.
async fn set_health(health: &HealthReporter, status: ServingStatus) {
    let public = [
        "",
        v1::data_server::SERVICE_NAME,
        v1::tables_server::SERVICE_NAME,
        v1::replication_server::SERVICE_NAME,
        v1::disaster_recovery_server::SERVICE_NAME,
        v1::review_server::SERVICE_NAME,
        v1::cluster_server::SERVICE_NAME,
        v1::access_server::SERVICE_NAME,
    ];
    for service in public {
        health.set_service_status(service, status).await;
    }
}
