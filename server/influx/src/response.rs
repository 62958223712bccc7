//! Status codes and error bodies.
//!
//! Agents decide by the status whether to keep a batch, so a failure that is not the fault of the lines must have a
//! status after which the [`Sender`] keeps it.

use bytes::Bytes;
use http::header::{CONTENT_TYPE, RETRY_AFTER, USER_AGENT, WWW_AUTHENTICATE};
use http::request::Parts;
use http::{HeaderValue, Response, StatusCode};
use serde_json::{Value, json};
use std::time::Duration;
use tidemark_base::{Error, ErrorKind};

/// The kinds of clients, by the statuses after which they discard a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Sender {
    /// A client of `/write`. Telegraf's `outputs.influxdb` discards a batch after every 4xx.
    Version1,
    /// Telegraf's `outputs.influxdb_v2` splits a batch after 413, keeps it after 401, 403 and 429, and discards it
    /// after any other 4xx.
    Telegraf,
    /// A program that gets the status from its library, and can act on it.
    Other,
}

impl Sender {
    pub(crate) fn of(head: &Parts) -> Sender {
        let agent = head.headers.get(USER_AGENT);
        if head.uri.path() == "/write" {
            Sender::Version1
        } else if agent.is_some_and(|agent| agent.as_bytes().starts_with(b"Telegraf")) {
            Sender::Telegraf
        } else {
            Sender::Other
        }
    }

    /// Replaces a status after which this sender would discard a batch that can succeed later as it is.
    fn status_for(self, status: StatusCode) -> StatusCode {
        match (self, status.as_u16()) {
            (Sender::Version1, 401 | 403 | 404 | 429) | (Sender::Telegraf, 404) => StatusCode::SERVICE_UNAVAILABLE,
            _ => status,
        }
    }
}

/// Why a request did not succeed in full.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct HttpError {
    pub(crate) status: StatusCode,
    pub(crate) message: String,
    /// The first rejected line.
    pub(crate) line: Option<u64>,
    retry_after: Duration,
}

impl HttpError {
    pub(crate) fn new(status: StatusCode, message: impl Into<String>) -> HttpError {
        HttpError {
            status,
            message: message.into(),
            line: None,
            retry_after: Duration::ZERO,
        }
    }

    pub(crate) fn invalid(message: impl Into<String>) -> HttpError {
        HttpError::new(StatusCode::BAD_REQUEST, message)
    }

    /// For an error of the write path, which has reported the invalid lines separately.
    pub(crate) fn of_write(error: Error) -> HttpError {
        let mut converted = HttpError::from(error);
        if converted.status == StatusCode::BAD_REQUEST {
            converted.status = StatusCode::SERVICE_UNAVAILABLE;
        }
        converted
    }

    pub(crate) fn into_response(self, sender: Sender) -> Response<Bytes> {
        let code = match self.status.as_u16() {
            401 => "unauthorized",
            403 => "forbidden",
            404 => "not found",
            405 => "method not allowed",
            411 => "length required",
            413 => "request too large",
            415 => "unsupported media type",
            429 => "too many requests",
            500 => "internal error",
            503 => "unavailable",
            _ => "invalid",
        };
        let mut body = json!({"code": code, "message": tidemark_base::terminal::printable(&self.message)});
        if let Some(line) = self.line {
            body["line"] = line.into();
        }
        if sender == Sender::Version1 {
            body["error"] = body["message"].clone();
        }
        let status = sender.status_for(self.status);
        let mut response = json_response(status, &body);
        let headers = response.headers_mut();
        match status.as_u16() {
            401 => drop(headers.insert(WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"))),
            429 | 503 => drop(headers.insert(RETRY_AFTER, self.retry_after.as_secs().max(1).into())),
            _ => {}
        }
        response
    }
}

impl From<Error> for HttpError {
    fn from(error: Error) -> HttpError {
        let status = match error.kind() {
            ErrorKind::InvalidArgument => StatusCode::BAD_REQUEST,
            ErrorKind::Unauthenticated => StatusCode::UNAUTHORIZED,
            ErrorKind::PermissionDenied => StatusCode::FORBIDDEN,
            ErrorKind::NotFound => StatusCode::NOT_FOUND,
            ErrorKind::Busy => StatusCode::TOO_MANY_REQUESTS,
            // A standby fails a precondition. It may become the primary, or a load balancer may choose another region.
            ErrorKind::FailedPrecondition
            | ErrorKind::Unavailable
            | ErrorKind::NotLeader
            | ErrorKind::UnknownOutcome
            | ErrorKind::DeadlineExceeded
            | ErrorKind::StorageFull => StatusCode::SERVICE_UNAVAILABLE,
            ErrorKind::AlreadyExists | ErrorKind::Corruption | ErrorKind::Unsupported | ErrorKind::Internal => {
                StatusCode::INTERNAL_SERVER_ERROR
            }
        };
        HttpError {
            retry_after: error.delay().unwrap_or_default(),
            ..HttpError::new(status, error.to_string())
        }
    }
}

pub(crate) fn no_content() -> Response<Bytes> {
    let mut response = Response::new(Bytes::new());
    *response.status_mut() = StatusCode::NO_CONTENT;
    response
}

pub(crate) fn json_response(status: StatusCode, body: &Value) -> Response<Bytes> {
    let mut response = Response::new(Bytes::from(body.to_string()));
    *response.status_mut() = status;
    let content_type = HeaderValue::from_static("application/json; charset=utf-8");
    response.headers_mut().insert(CONTENT_TYPE, content_type);
    response
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidemark_base::Reason;

    #[test]
    fn agents_keep_a_batch_whose_lines_are_not_at_fault() {
        for (kind, reason, status, retry_after) in [
            (ErrorKind::FailedPrecondition, Reason::NotPrimary, 503, "1"),
            (ErrorKind::InvalidArgument, Reason::FamilyNotFound, 503, "1"),
            (ErrorKind::UnknownOutcome, Reason::ConnectionLost, 503, "1"),
            (ErrorKind::StorageFull, Reason::DiskFull, 503, "5"),
            (ErrorKind::Busy, Reason::NodeBusy, 429, "1"),
        ] {
            let delay = Duration::from_millis(if retry_after == "5" { 5_000 } else { 100 });
            let response =
                HttpError::of_write(Error::new(kind, reason, "m").retry_after(delay)).into_response(Sender::Other);
            assert_eq!(response.status(), status, "{reason}");
            assert_eq!(response.headers()[RETRY_AFTER], retry_after, "{reason}");
        }
    }

    #[test]
    fn telegraf_gets_a_status_after_which_it_keeps_a_valid_batch() {
        for (path, agent, expected) in [
            ("/write", "curl/8", [400, 503, 503, 503, 413, 503]),
            ("/api/v2/write", "Telegraf/1.40 Go/1.27", [400, 401, 403, 503, 413, 429]),
            ("/api/v2/write", "curl/8", [400, 401, 403, 404, 413, 429]),
        ] {
            let request = http::Request::post(path).header(USER_AGENT, agent).body(());
            let sender = Sender::of(&request.unwrap().into_parts().0);
            for (status, expected) in [400, 401, 403, 404, 413, 429].into_iter().zip(expected) {
                let response = HttpError::new(StatusCode::from_u16(status).unwrap(), "m").into_response(sender);
                assert_eq!(response.status().as_u16(), expected, "{path} {agent} {status}");
                assert_eq!(response.headers().contains_key(RETRY_AFTER), expected >= 429);
            }
        }
    }
}
