//! The layer that registers the requests which can run for long, so that an operator can list and cancel them. It also
//! names their principal, by which they share the node's slots.

use crate::access::{Authorization, serve_until};
use crate::context::ServiceContext;
use crate::rpc::call::{FORWARDED, PRINCIPAL};
use crate::rpc::registry::{Registration, Running};
use crate::rpc::{FLIGHT_PATH, HttpService};
use futures::future::Either;
use http::{HeaderValue, Request, Response};
use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use tidemark_access::Caller;
use tidemark_base::{Error, ErrorKind, Reason};
use tidemark_tls::ConnectionInfo;
use tokio::sync::Notify;
use tonic::body::Body;
use tower::ServiceExt;

const DATA_PATH: &str = "/tidemark.v1.Data/";

/// The name of a method whose requests are registered. Single writes are not: they end within their deadline, and
/// cancelling one would only leave its outcome unknown.
fn method(path: &str) -> Option<&'static str> {
    const DATA: [&str; 8] = [
        "Data.Read",
        "Data.Scan",
        "Data.Aggregate",
        "Data.Count",
        "Data.DigestRanges",
        "Data.ReadBackupPage",
        "Data.ReadChanges",
        "Data.WriteStream",
    ];
    const FLIGHT: [&str; 5] = [
        "FlightService.DoGet",
        "FlightService.DoPut",
        "FlightService.GetFlightInfo",
        "FlightService.GetSchema",
        "FlightService.ListFlights",
    ];
    let (names, name) = match path.strip_prefix(DATA_PATH) {
        Some(name) => (&DATA[..], name),
        None => (&FLIGHT[..], path.strip_prefix(FLIGHT_PATH)?),
    };
    let is_named = |full: &&str| full.split_once('.').is_some_and(|(_, short)| short == name);
    names.iter().copied().find(is_named)
}

/// Wraps `inner`. It must lie inside the access layer, which leaves the header of a forwarded request only to nodes.
pub(crate) fn layer(context: &ServiceContext, inner: HttpService) -> HttpService {
    let (registry, clock) = (context.admission.running.clone(), context.clock.clone());
    HttpService::new(tower::service_fn(move |mut request: Request<Body>| {
        let path = request.uri().path();
        let is_for_data = path.starts_with(DATA_PATH) || path.starts_with(FLIGHT_PATH);
        if !is_for_data || request.headers().contains_key(FORWARDED) {
            return Either::Left(inner.clone().oneshot(request));
        }
        let method = method(path);
        let address = request
            .extensions()
            .get::<ConnectionInfo>()
            .and_then(|info| info.remote);
        let caller = request.extensions().get::<Authorization>().map(Authorization::caller);
        let principal = principal_of(caller.as_ref(), address);
        let header = HeaderValue::from_str(&principal).unwrap_or(HeaderValue::from_static("unknown"));
        request.headers_mut().insert(PRINCIPAL, header);
        let Some(method) = method else {
            return Either::Left(inner.clone().oneshot(request));
        };
        let running = Arc::new(Running {
            method,
            principal,
            address,
            started_at: clock.monotonic(),
            table: OnceLock::new(),
            cancelled: Notify::new(),
        });
        let extensions = request.extensions_mut();
        let authorization: Authorization = extensions.remove().unwrap_or_default();
        extensions.insert(authorization.of_running(running.clone()));
        let registration = registry.add(running.clone(), &clock);
        Either::Right(serve(inner.clone(), request, running, registration))
    }))
}

/// The name by which a client shares the node. `caller` is `None` on a node without access control.
pub fn principal_of(caller: Option<&Caller>, address: Option<SocketAddr>) -> String {
    match (caller, address) {
        (Some(caller), _) => caller.to_string().escape_default().to_string(),
        (None, Some(address)) => format!("anonymous@{}", address.ip()),
        (None, None) => "anonymous".to_owned(),
    }
}

async fn serve(
    inner: HttpService,
    request: Request<Body>,
    running: Arc<Running>,
    registration: Registration,
) -> Result<Response<Body>, Infallible> {
    // Clients resume a read after most errors, but not after this kind.
    let kind = match running.method {
        "Data.WriteStream" | "FlightService.DoPut" => ErrorKind::UnknownOutcome,
        _ => ErrorKind::FailedPrecondition,
    };
    let is_unary = running.method == "Data.Read";
    let cancelled = async move {
        let _registration = registration;
        running.cancelled.notified().await;
        Error::new(kind, Reason::RequestCancelled, "an operator has cancelled the request")
            .action("ask the operator before you repeat it, or select fewer rows or a shorter time range")
    };
    Ok(serve_until(cancelled, is_unary, inner, request).await)
}
