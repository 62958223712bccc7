//! Misbehaving clients, and what they can see of the node that they attack.

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use h2::SendStream;
use h2::client::{ResponseFuture, SendRequest};
use tidemark_harness::ready::{http_get, https_get, wait_for};
use tidemark_integration::cluster::{TIMEOUT, TestCluster};
use tidemark_tls::{ExpectedServer, Protocol, Tls, TlsFiles};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;

pub trait Socket: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Socket for S {}

/// The first node of a cluster. On a secure one the attacker has an administrator's certificate.
pub struct Victim {
    pub grpc: String,
    pub admin: String,
    pub pid: u32,
    pub tls: Option<TlsFiles>,
}

impl Victim {
    pub fn of(cluster: &TestCluster) -> Result<Victim> {
        let node = &cluster.world.regions[0].nodes[0];
        Ok(Victim {
            grpc: node.spec().grpc.clone(),
            admin: node.spec().admin.clone(),
            pid: node.pid().context("the node is not running")?,
            tls: cluster.world.certs().ok().map(|certs| certs.admin()),
        })
    }

    /// Waits until an admin page succeeds, and returns it.
    pub async fn page(&self, path: &str) -> Result<String> {
        wait_for(path, TIMEOUT, || async {
            let (code, body) = match &self.tls {
                Some(files) => https_get(files, &self.admin, path, None).await?,
                None => http_get(&self.admin, path).await?,
            };
            ensure!(code == 200, "{code}: {body}");
            Ok(Some(body))
        })
        .await
    }

    /// The value of a series, such as `tidemark_connections{listener="grpc"}`.
    pub async fn metric(&self, series: &str) -> Result<f64> {
        let page = self.page("/metrics").await?;
        let value = page.lines().find_map(|line| line.strip_prefix(series));
        Ok(value.with_context(|| format!("no {series}"))?.trim().parse()?)
    }

    /// The number of connections that a listener has closed for a reason.
    pub async fn closed(&self, listener: &str, reason: &str) -> Result<f64> {
        let series = format!("tidemark_connections_closed_total{{listener=\"{listener}\",reason=\"{reason}\"}}");
        self.metric(&series).await
    }

    /// The most memory that the process has ever had resident.
    pub fn peak_memory_mib(&self) -> Result<u64> {
        self.status_mib("VmHWM:")
    }

    /// The resident memory that is not backed by a file.
    pub fn anonymous_memory_mib(&self) -> Result<u64> {
        self.status_mib("RssAnon:")
    }

    fn status_mib(&self, name: &str) -> Result<u64> {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.pid))?;
        let line = status.lines().find_map(|line| line.strip_prefix(name));
        let kib = line.with_context(|| format!("no {name}"))?.trim_end_matches("kB");
        Ok(kib.trim().parse::<u64>()? >> 10)
    }

    /// Connects to the port that speaks `protocol`.
    pub async fn connect(&self, protocol: Protocol) -> Result<Box<dyn Socket>> {
        let address = match protocol {
            Protocol::Http1 => &self.admin,
            _ => &self.grpc,
        };
        let socket = TcpStream::connect(address).await?;
        socket.set_nodelay(true)?;
        let Some(files) = &self.tls else {
            return Ok(Box::new(socket));
        };
        let connector = Tls::load(files.clone())?.connector(ExpectedServer::default(), protocol);
        Ok(Box::new(connector.connect(address, socket).await?))
    }

    /// Opens a gRPC connection that accepts the headers of responses, but none of their messages.
    pub async fn caller(&self) -> Result<Caller> {
        self.caller_with_window(0).await
    }

    /// Sends gRPC messages on a new connection, reads all responses, and returns the code and the message of the
    /// status.
    pub async fn exchange(&self, path: &str, messages: Bytes) -> Result<(u8, String)> {
        let (response, mut body) = self.caller_with_window(1 << 20).await?.open(path, "identity").await?;
        // The server may have answered already.
        let _ = body.send_data(messages, true);
        let (head, mut responses) = response.await?.into_parts();
        let mut status = head.headers;
        if !status.contains_key("grpc-status") {
            while let Some(data) = responses.data().await {
                responses.flow_control().release_capacity(data?.len())?;
            }
            status = responses.trailers().await?.unwrap_or_default();
        }
        let text = |name: &str| {
            status
                .get(name)
                .and_then(|value| value.to_str().ok())
                .unwrap_or_default()
        };
        Ok((text("grpc-status").parse()?, text("grpc-message").replace("%20", " ")))
    }

    /// Opens a gRPC connection that accepts this many bytes of a response before the caller has read any.
    pub async fn caller_with_window(&self, bytes: u32) -> Result<Caller> {
        let socket = self.connect(Protocol::Http2).await?;
        let mut builder = h2::client::Builder::new();
        let (requests, connection) = builder.initial_window_size(bytes).handshake(socket).await?;
        tokio::spawn(connection);
        Ok(Caller(requests))
    }
}

pub struct Caller(SendRequest<Bytes>);

impl Caller {
    /// Starts a call, without a message.
    pub async fn open(&self, path: &str, encoding: &str) -> Result<(ResponseFuture, SendStream<Bytes>)> {
        let request = http::Request::post(format!("http://node{path}"))
            .header("content-type", "application/grpc")
            .header("grpc-encoding", encoding)
            .body(())?;
        Ok(self.0.clone().ready().await?.send_request(request, false)?)
    }

    /// Sends a whole request and waits for the response's headers.
    pub async fn call(&self, path: &str, encoding: &str, message: &[u8]) -> Result<http::Response<h2::RecvStream>> {
        let (response, mut body) = self.open(path, encoding).await?;
        // The server may have answered already.
        let _ = body.send_data([&prefix(message.len())[..], message].concat().into(), true);
        Ok(response.await?)
    }
}

/// The prefix of a gRPC message of this length.
pub fn prefix(length: usize) -> Vec<u8> {
    [&[0][..], &(length as u32).to_be_bytes()].concat()
}

/// A short length-delimited protobuf field.
pub fn field(number: u8, value: &str) -> Vec<u8> {
    [&[number << 3 | 2, value.len() as u8][..], value.as_bytes()].concat()
}

/// The gRPC code of a response that failed at once.
pub fn code<B>(response: &http::Response<B>) -> Option<&str> {
    response.headers().get("grpc-status")?.to_str().ok()
}

/// An HTTP/2 frame.
pub fn frame(kind: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let length = (payload.len() as u32).to_be_bytes();
    [&length[1..], &[kind, 0], &stream.to_be_bytes(), payload].concat()
}
