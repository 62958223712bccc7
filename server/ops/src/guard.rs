//! Decides whether a request may see a protected page, and turns errors into responses.

use crate::backend::{AccessRequest, Backend};
use axum::http::request::Parts;
use axum::http::uri::Authority;
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use serde_json::json;
use std::net::IpAddr;
use tidemark_base::{Error, ErrorKind, Reason, Result};
use tidemark_tls::ConnectionInfo;

/// The `Host` headers under which the protected pages are served.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Hosts {
    /// Any, because requests carry credentials or the operator trusts the network.
    Any,
    /// IP addresses and `localhost`. Without credentials, only this stops a web site that points its own name at the
    /// loopback address (DNS rebinding) from reading the pages through the operator's browser.
    Local,
}

/// Returns the caller's name if the request may read `table`, or may monitor the region if there is no table.
pub(crate) async fn admit(
    backend: &dyn Backend,
    hosts: Hosts,
    request: &Parts,
    table: Option<&str>,
) -> Result<Option<String>> {
    // An undecodable header counts as an empty one, which no check accepts.
    let text = |name| Some(request.headers.get(name)?.to_str().unwrap_or_default());
    if hosts == Hosts::Local && !text("host").is_none_or(is_local) {
        let message = "without TLS, this page is served only under an IP address or localhost";
        return Err(denied(message).action("use the node's IP address in the URL, or configure [tls]"));
    }
    // A browser attaches its client certificate to the requests of any site. Following a link is harmless.
    let is_foreign = text("sec-fetch-site").is_some_and(|site| !["same-origin", "none"].contains(&site));
    if is_foreign && text("sec-fetch-dest") != Some("document") {
        return Err(denied("another web site may not load this page").action("open the console directly"));
    }
    let anonymous = ConnectionInfo::default();
    let access = AccessRequest {
        connection: request.extensions.get().unwrap_or(&anonymous),
        authorization: text("authorization"),
        table,
        path: request.uri.path(),
    };
    backend.authorize(access).await
}

fn denied(message: &str) -> Error {
    Error::new(ErrorKind::PermissionDenied, Reason::AccessDenied, message)
}

fn is_local(host: &str) -> bool {
    host.parse::<Authority>().is_ok_and(|authority| {
        let name = authority.host();
        name.eq_ignore_ascii_case("localhost") || name.trim_matches(['[', ']']).parse::<IpAddr>().is_ok()
    })
}

/// The error as JSON, under the HTTP status for its kind.
pub(crate) fn error_response(error: &Error) -> Response {
    let status = match error.kind() {
        ErrorKind::Unauthenticated => StatusCode::UNAUTHORIZED,
        ErrorKind::PermissionDenied => StatusCode::FORBIDDEN,
        ErrorKind::NotFound => StatusCode::NOT_FOUND,
        ErrorKind::InvalidArgument | ErrorKind::FailedPrecondition => StatusCode::BAD_REQUEST,
        ErrorKind::Internal | ErrorKind::Corruption => StatusCode::INTERNAL_SERVER_ERROR,
        _ => StatusCode::SERVICE_UNAVAILABLE,
    };
    let body = json!({
        "reason": error.reason().to_string(),
        "message": error.message(),
        "action": error.next_action(),
    });
    let mut response = (
        status,
        [(header::CONTENT_TYPE, "application/json")],
        format!("{body}\n"),
    )
        .into_response();
    if status == StatusCode::UNAUTHORIZED {
        let challenge = HeaderValue::from_static("Bearer");
        response.headers_mut().insert(header::WWW_AUTHENTICATE, challenge);
    }
    response
}
