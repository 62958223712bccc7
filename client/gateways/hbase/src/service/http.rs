//! `/metrics`, `/healthz` and `/readyz`, one request per connection.

use crate::health::Health;
use crate::limits::{HANDSHAKE_TIMEOUT, HTTP_REQUEST_BYTES_MAX};
use crate::metrics::Metrics;
use std::io;
use std::sync::Arc;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio_util::sync::CancellationToken;

const METRICS_TYPE: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";
const TEXT_TYPE: &str = "text/plain; charset=utf-8";

/// What the pages show.
pub(super) struct Pages {
    pub(super) metrics: Arc<Metrics>,
    pub(super) health: Health,
    pub(super) stop: CancellationToken,
}

impl Pages {
    pub(super) async fn serve(self: Arc<Self>, socket: TcpStream) -> io::Result<()> {
        tokio::time::timeout(HANDSHAKE_TIMEOUT, self.respond(socket)).await?
    }

    async fn respond(&self, mut socket: TcpStream) -> io::Result<()> {
        let (reader, mut writer) = socket.split();
        let mut lines = BufReader::new(reader.take(HTTP_REQUEST_BYTES_MAX)).lines();
        let request = lines.next_line().await?.unwrap_or_default();
        while lines.next_line().await?.is_some_and(|header| !header.is_empty()) {}
        let (status, content_type, body) = self.page(&request)?;
        let length = body.len();
        let headers = format!("Content-Type: {content_type}\r\nContent-Length: {length}\r\nConnection: close\r\n");
        let response = format!("HTTP/1.1 {status}\r\n{headers}\r\n{body}");
        writer.write_all(response.as_bytes()).await
    }

    /// The status, content type and body for a request line.
    fn page(&self, request: &str) -> io::Result<(&'static str, &'static str, String)> {
        let path = request.strip_prefix("GET ").and_then(|it| it.split([' ', '?']).next());
        let stopping = self.stop.is_cancelled().then(|| "stopping".to_owned());
        Ok(match (path, stopping.or_else(|| self.health.problem())) {
            (Some("/metrics"), _) => ("200 OK", METRICS_TYPE, self.metrics.encode().map_err(io::Error::other)?),
            (Some("/healthz"), _) | (Some("/readyz"), None) => ("200 OK", TEXT_TYPE, "ok\n".to_owned()),
            (Some("/readyz"), Some(problem)) => ("503 Service Unavailable", TEXT_TYPE, problem + "\n"),
            _ => (
                "404 Not Found",
                TEXT_TYPE,
                "use /metrics, /healthz or /readyz\n".to_owned(),
            ),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::health::Status;

    #[test]
    fn the_gateway_is_ready_only_while_it_can_use_tidemark_and_is_not_stopping() {
        let pages = Pages {
            metrics: Arc::default(),
            health: Health::new(),
            stop: CancellationToken::new(),
        };
        let code = |path: &str| &pages.page(&format!("GET {path} HTTP/1.1")).unwrap().0[..3];
        assert_eq!(["/readyz", "/healthz", "/"].map(code), ["503", "200", "404"]);
        let problem = String::new();
        pages.health.set(Status::Denied { problem });
        assert_eq!(code("/readyz"), "503");
        pages.health.set(Status::Ready);
        assert_eq!(code("/readyz"), "200");
        pages.stop.cancel();
        assert_eq!(["/readyz", "/metrics"].map(code), ["503", "200"]);
    }
}
