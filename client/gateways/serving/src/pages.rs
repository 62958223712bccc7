//! `/metrics`, `/healthz` and `/readyz`, one request per connection.

use crate::limits::{HTTP_REQUEST_BYTES_MAX, HTTP_TIMEOUT};
use std::io;
use std::sync::Arc;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio_util::sync::CancellationToken;

const METRICS_TYPE: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";
const TEXT_TYPE: &str = "text/plain; charset=utf-8";

/// What the pages show.
pub struct Pages {
    /// The text for Prometheus.
    pub metrics: Box<dyn Fn() -> Result<String, std::fmt::Error> + Send + Sync>,
    /// Why the process is not ready.
    pub problem: Box<dyn Fn() -> Option<String> + Send + Sync>,
    /// Whether a problem also fails `/healthz`, so that a supervisor restarts the process.
    pub problem_is_unhealthy: bool,
    /// A process that is stopping is not ready either.
    pub stop: CancellationToken,
}

impl Pages {
    /// Answers one request.
    pub async fn serve(self: Arc<Self>, socket: TcpStream) -> io::Result<()> {
        tokio::time::timeout(HTTP_TIMEOUT, self.respond(socket)).await?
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
        let problem = match path {
            Some("/readyz") if self.stop.is_cancelled() => Some("stopping".to_owned()),
            Some("/readyz") => (self.problem)(),
            Some("/healthz") if self.problem_is_unhealthy => (self.problem)(),
            _ => None,
        };
        Ok(match (path, problem) {
            (Some("/metrics"), _) => ("200 OK", METRICS_TYPE, (self.metrics)().map_err(io::Error::other)?),
            (Some("/healthz" | "/readyz"), None) => ("200 OK", TEXT_TYPE, "ok\n".to_owned()),
            (_, Some(problem)) => ("503 Service Unavailable", TEXT_TYPE, problem + "\n"),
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

    #[test]
    fn a_gateway_is_ready_only_while_it_has_no_problem_and_is_not_stopping() {
        let mut pages = Pages {
            metrics: Box::new(|| Ok(String::new())),
            problem: Box::new(|| Some("no quorum".to_owned())),
            problem_is_unhealthy: false,
            stop: CancellationToken::new(),
        };
        let paths = ["/readyz", "/healthz", "/metrics", "/"];
        let codes = |pages: &Pages| paths.map(|path| &pages.page(&format!("GET {path} HTTP/1.1")).unwrap().0[..3]);
        assert_eq!(codes(&pages), ["503", "200", "200", "404"]);
        pages.problem_is_unhealthy = true;
        assert_eq!(codes(&pages), ["503", "503", "200", "404"]);
        pages.problem = Box::new(|| None);
        assert_eq!(codes(&pages)[0], "200");
        pages.stop.cancel();
        assert_eq!(codes(&pages), ["503", "200", "200", "404"]);
    }
}
