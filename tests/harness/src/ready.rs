//! Polling with a deadline, and a minimal HTTP client for the admin endpoints.

use anyhow::{Context, Result, bail};
use std::future::Future;
use std::time::{Duration, Instant};
use tidemark_tls::{ExpectedServer, Protocol, Tls, TlsFiles};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;

/// Deadline for one HTTP request. It exceeds the server's own, whose error is more specific.
const HTTP_TIMEOUT: Duration = Duration::from_secs(20);

/// Polls `check` until it returns `Some`. After `limit`, fails with `what` and the result of the last attempt.
pub async fn wait_for<T, F>(what: &str, limit: Duration, mut check: impl FnMut() -> F) -> Result<T>
where
    F: Future<Output = Result<Option<T>>>,
{
    let deadline = Instant::now() + limit;
    let mut last = String::from("not yet");
    let mut pause = Duration::from_millis(5);
    loop {
        match tokio::time::timeout(limit, check()).await {
            Ok(Ok(Some(value))) => return Ok(value),
            Ok(Ok(None)) => last = "not yet".into(),
            Ok(Err(e)) => last = format!("{e:#}"),
            Err(_) => last = format!("one check took over {limit:?}; before that: {last}"),
        }
        if Instant::now() >= deadline {
            bail!("waited {limit:?} for {what}: {last}");
        }
        tokio::time::sleep(pause).await;
        pause = (pause * 2).min(Duration::from_millis(100));
    }
}

/// Sends an HTTP/1.1 GET and returns the status code and body.
pub async fn http_get(address: &str, path: &str) -> Result<(u16, String)> {
    with_timeout(async { get(TcpStream::connect(address).await?, address, path, None).await }).await
}

/// Like [`http_get`], over TLS and with an optional bearer token.
pub async fn https_get(files: &TlsFiles, address: &str, path: &str, token: Option<&str>) -> Result<(u16, String)> {
    let connector = Tls::load(files.clone())?.connector(ExpectedServer::default(), Protocol::Http1);
    with_timeout(async {
        let stream = connector.connect(address, TcpStream::connect(address).await?).await?;
        get(stream, address, path, token).await
    })
    .await
}

async fn with_timeout<T>(work: impl Future<Output = Result<T>>) -> Result<T> {
    let response = tokio::time::timeout(HTTP_TIMEOUT, work).await;
    response.with_context(|| format!("no HTTP response within {HTTP_TIMEOUT:?}"))?
}

async fn get(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    host: &str,
    path: &str,
    token: Option<&str>,
) -> Result<(u16, String)> {
    let authorization = token.map_or(String::new(), |token| format!("Authorization: Bearer {token}\r\n"));
    let request = format!("GET {path} HTTP/1.1\r\nHost: {host}\r\n{authorization}Connection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await?;
    stream.flush().await?;
    let mut bytes = Vec::new();
    stream.take(16 << 20).read_to_end(&mut bytes).await?;
    let text = String::from_utf8_lossy(&bytes);
    let code = text.split(' ').nth(1).and_then(|code| code.parse().ok());
    let body = text.split_once("\r\n\r\n").map_or("", |(_, body)| body);
    Ok((code.context("not an HTTP response")?, body.to_owned()))
}
