//! The layer of the gRPC server that applies the [rules](super::rules).

use super::authorization::{Authorization, UNCHECKED};
use super::{rules, serve_until};
use crate::context::ServiceContext;
use crate::rpc::HttpService;
use crate::rpc::call::FORWARDED;
use crate::rpc::errors::{from_status, to_status};
use http::header::AUTHORIZATION;
use http::request::Parts;
use http::{HeaderMap, HeaderValue, Request, Response};
use http_body_util::{BodyExt, Limited};
use std::convert::Infallible;
use tidemark_access::{AccessControl, Need};
use tidemark_base::{Error, ErrorKind, Reason, Result};
use tidemark_runtime::SharedClock;
use tidemark_tls::ConnectionInfo;
use tonic::Status;
use tonic::body::Body;
use tower::ServiceExt;

/// The request of a caller without any grant is read this far, so that the denial can name the missing one.
const UNGRANTED_BYTES_MAX: usize = 64 << 10;

/// Adds nothing on a node without access control.
pub(crate) fn layer(context: &ServiceContext, inner: HttpService) -> HttpService {
    if !context.access.is_enforced() {
        return inner;
    }
    let (access, clock) = (context.access.clone(), context.clock.clone());
    HttpService::new(tower::service_fn(move |request: Request<Body>| {
        let (access, clock, inner) = (access.clone(), clock.clone(), inner.clone());
        async move { Ok::<_, Infallible>(serve(access, clock, inner, request).await) }
    }))
}

async fn serve(
    access: AccessControl,
    clock: SharedClock,
    inner: HttpService,
    request: Request<Body>,
) -> Response<Body> {
    let (mut head, mut body) = request.into_parts();
    let (authorization, is_watched) = match admit(access, clock, &mut head, &mut body).await {
        Ok(admitted) => admitted,
        Err(error) => return to_status(&error, None).into_http(),
    };
    head.extensions.insert(authorization.clone());
    let request = Request::from_parts(head, body);
    let Ok(mut response) = if is_watched {
        Ok(serve_until_revoked(authorization.clone(), inner, request).await)
    } else {
        inner.oneshot(request).await
    };
    redact(&authorization, response.headers_mut());
    let failure = response.headers().contains_key(Status::GRPC_STATUS);
    let failure = failure.then(|| Status::from_header_map(response.headers())).flatten();
    let outcome = || {
        failure
            .map_or("OK", |status| from_status(&status).error.reason().name())
            .to_owned()
    };
    authorization.finish(outcome).await;
    response
}

/// Decides on the headers alone. Returns the call's authorization, and whether a revocation must end the call.
async fn admit(
    access: AccessControl,
    clock: SharedClock,
    head: &mut Parts,
    body: &mut Body,
) -> Result<(Authorization, bool)> {
    // No handler needs the secret, so none can log or forward it.
    let header = head.headers.remove(AUTHORIZATION);
    let header = header.as_ref().map(|header| header.to_str().unwrap_or_default());
    let found = rules::find(head.uri.path());
    if found.is_some_and(|(_, rule)| rule.entry.is_none()) {
        return Ok((Authorization::default(), false));
    }
    let Some(connection) = head.extensions.get::<ConnectionInfo>() else {
        return Err(Error::internal("the listener did not describe the connection"));
    };
    let method = found.map_or(head.uri.path(), |(method, _)| method);
    let caller = access.authenticate_for(connection, header, method).await?;
    let Some((name, rule)) = found else {
        let error = Error::new(
            ErrorKind::Unsupported,
            Reason::Unsupported,
            "this server has no such method",
        );
        let error = error.action("check its name, and that the server's release has it");
        return Err(access.deny(&caller, None, method, error));
    };
    if let Some(need) = rule.entry {
        access.require(&caller, need, None, name).await?;
    }
    let lacks_grants = || !access.meets(&caller, Need::AnyGrant, None);
    if matches!(rule.entry, Some(Need::Credentials)) && !rule.table.is_empty() && lacks_grants() {
        let _ = access.refresh().await;
        if let Err(denial) = access.check(&caller, Need::AnyGrant, None) {
            let (access, caller) = (access.clone(), caller.clone());
            let deny = move |_| to_status(&access.deny(&caller, None, name, denial.clone()), None);
            *body = Body::new(Limited::new(std::mem::take(body), UNGRANTED_BYTES_MAX).map_err(deny));
        }
    }
    if !caller.is_node() {
        head.headers.remove(FORWARDED);
    }
    if rule.is_inspected {
        head.headers.insert(UNCHECKED, HeaderValue::from_static("1"));
    }
    Ok((Authorization::new(access, clock, caller, name, rule), rule.is_watched))
}

async fn serve_until_revoked(
    authorization: Authorization,
    inner: HttpService,
    request: Request<Body>,
) -> Response<Body> {
    let watched = authorization.clone();
    let response = serve_until(async move { watched.revoked().await }, false, inner, request).await;
    if response.headers().contains_key(Status::GRPC_STATUS) {
        return response;
    }
    response.map(|body| {
        Body::new(body.map_frame(move |mut frame| {
            if let Some(trailers) = frame.trailers_mut() {
                redact(&authorization, trailers);
            }
            frame
        }))
    })
}

/// Applies [`Authorization::redact`] to the status in `headers`.
fn redact(authorization: &Authorization, headers: &mut HeaderMap) {
    const NOT_FOUND: &str = "5";
    if headers.get(Status::GRPC_STATUS).is_some_and(|code| code == NOT_FOUND)
        && let Some(status) = Status::from_header_map(headers)
        && let failure = from_status(&status)
        && failure.error.reason() == Reason::TableNotFound
    {
        let redacted = to_status(&authorization.redact(failure.error), failure.hint.as_ref());
        if redacted.add_header(headers).is_err() {
            headers.remove(Status::GRPC_STATUS_DETAILS);
        }
    }
}
