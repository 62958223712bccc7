//! The gRPC server of a node: serves every service on one listener, with explicit HTTP/2 limits.
//!
//! tonic's defaults are unsuitable: unlimited streams per connection, 4 MiB messages, and no keepalive, which lets a
//! dead client hold its connection for hours.

use crate::admin::access::AccessService;
use crate::admin::cluster::ClusterService;
use crate::admin::replication::ReplicationService;
use crate::admin::tables::TablesService;
use crate::context::ServiceContext;
use crate::data::DataService;
use crate::internode::service::InternodeService;
use crate::region::service::RegionService;
use crate::rpc::HttpService;
use crate::rpc::channel::{HEADER_BYTES_MAX, MESSAGE_BYTES_MAX};
use std::time::Duration;
use tidemark_proto::internal::internode_server::InternodeServer;
use tidemark_proto::region::region_server::RegionServer;
use tidemark_proto::v1::access_server::AccessServer;
use tidemark_proto::v1::cluster_server::ClusterServer;
use tidemark_proto::v1::data_server::DataServer;
use tidemark_proto::v1::replication_server::ReplicationServer;
use tidemark_proto::v1::tables_server::TablesServer;
use tidemark_runtime::CancellationToken;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpListener;
use tokio_stream::wrappers::TcpListenerStream;
use tokio_stream::{Stream, StreamExt};
use tonic::server::NamedService;
use tonic::service::Routes;
use tonic::transport::Server;
use tonic::transport::server::Connected;
use tonic_health::ServingStatus;
use tonic_health::server::HealthReporter;

/// Maximum number of concurrent requests per connection; the rest queue in the caller's library. Another node forwards
/// all its requests over one connection. A tablet that cannot commit holds up to 8,192 of them (its queue capacity)
/// until they time out, and requests for other tablets must not queue behind those.
const STREAMS_MAX: u32 = 1 << 16;
/// HTTP/2 receive windows, per stream and per connection.
const STREAM_WINDOW_BYTES: u32 = 4 << 20;
const CONNECTION_WINDOW_BYTES: u32 = 16 << 20;
/// The largest frame that clients may send. A 330 KB batch takes 3 frames instead of 21 at HTTP/2's default size, and
/// each frame costs a write and a read. A small request waits a fraction of a millisecond behind one frame.
const FRAME_BYTES_MAX: u32 = 128 << 10;
/// Maximum number of streams per connection that were reset before being accepted. Guards against reset floods.
const RESETS_MAX: usize = 256;
/// Interval and timeout of HTTP/2 keepalive pings on an idle connection.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long in-flight requests may take to finish at shutdown.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(4);
/// Pause after a failed `accept`, for example because of too many open files.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(50);

/// Serves until `shutdown` is cancelled, then drains in-flight requests with a timeout.
pub async fn serve(listener: TcpListener, context: ServiceContext, shutdown: CancellationToken) {
    let accepted = TcpListenerStream::new(listener).then(|accepted| async {
        if let Ok(connection) = &accepted {
            // Set it here, because tonic sets it only on listeners that it creates.
            let _ = connection.set_nodelay(true);
        } else {
            tokio::time::sleep(ACCEPT_BACKOFF).await;
        }
        accepted
    });
    serve_connections(accepted, context, shutdown).await;
}

/// Like [`serve`], for any stream of accepted connections, such as a simulated network's.
pub async fn serve_connections<S, C>(accepted: S, context: ServiceContext, shutdown: CancellationToken)
where
    S: Stream<Item = std::io::Result<C>>,
    C: AsyncRead + AsyncWrite + Connected + Unpin + Send + 'static,
{
    let (routes, health) = match routes(context.clone(), shutdown.clone()).await {
        Ok(assembled) => assembled,
        Err(error) => {
            tracing::error!(%error, "cannot set up the gRPC services");
            return;
        }
    };
    let server = Server::builder()
        .max_concurrent_streams(STREAMS_MAX)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_frame_size(FRAME_BYTES_MAX)
        .http2_keepalive_interval(Some(KEEPALIVE_INTERVAL))
        .http2_keepalive_timeout(Some(KEEPALIVE_TIMEOUT))
        .http2_max_pending_accept_reset_streams(Some(RESETS_MAX))
        .http2_max_local_error_reset_streams(Some(RESETS_MAX))
        .http2_max_header_list_size(HEADER_BYTES_MAX)
        .tcp_nodelay(true)
        .tcp_keepalive(Some(Duration::from_secs(30)));
    let service = stack(&context, routes);
    let serving = server.serve_with_incoming_shutdown(service, accepted, shutdown.clone().cancelled_owned());
    let drain_timeout = async {
        shutdown.cancelled().await;
        set_health(&health, ServingStatus::NotServing).await;
        tokio::time::sleep(DRAIN_TIMEOUT).await;
    };
    tokio::select! {
        served = serving => match served {
            Ok(()) => tracing::debug!("the gRPC server has stopped"),
            Err(error) => tracing::error!(%error, "the gRPC server failed"),
        },
        () = drain_timeout => tracing::info!("drain timeout expired; aborting in-flight requests"),
    }
}

/// Wraps the routes in the layers that every request passes, from the innermost to the outermost.
#[allow(clippy::let_and_return, unused_variables)]
fn stack(context: &ServiceContext, routes: Routes) -> HttpService {
    let service = HttpService::new(routes.prepare());
    // Access control.
    // Metrics, which also count the requests that the other layers reject.
    crate::rpc::metrics::layer(context, service)
}

/// Builds the routes for all services, including health and reflection.
async fn routes(
    context: ServiceContext,
    shutdown: CancellationToken,
) -> Result<(Routes, HealthReporter), tonic_reflection::server::Error> {
    let reflection = tonic_reflection::server::Builder::configure()
        .register_encoded_file_descriptor_set(tidemark_proto::DESCRIPTORS)
        .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
        .build_v1()?;
    let (health, health_server) = tonic_health::server::health_reporter();
    set_health(&health, ServingStatus::Serving).await;
    let mut routes = Routes::builder();
    routes
        .add_service(health_server)
        .add_service(reflection)
        .add_service(sized!(DataServer::new(DataService::new(context.clone()))))
        .add_service(sized!(TablesServer::new(TablesService::new(context.clone()))))
        .add_service(sized!(ReplicationServer::new(ReplicationService::new(context.clone()))))
        .add_service(sized!(AccessServer::new(AccessService::new(context.clone()))))
        .add_service(sized!(ClusterServer::new(ClusterService::new(context.clone()))))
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
        DataServer::<DataService>::NAME,
        TablesServer::<TablesService>::NAME,
        ReplicationServer::<ReplicationService>::NAME,
        ClusterServer::<ClusterService>::NAME,
        AccessServer::<AccessService>::NAME,
    ];
    for service in public {
        health.set_service_status(service, status).await;
    }
}

/// Sets the message size limits of a generated server. A macro, because these servers share no trait.
macro_rules! sized {
    ($server:expr) => {
        $server
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX)
    };
}
use sized;
