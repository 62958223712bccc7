//! A connection until its backend starts: TLS, the startup message, and the password or a request to cancel.

use super::Frontend;
use super::backends::Backend;
use crate::backend::Login;
use crate::error::{Error, Result, code};
use crate::limits::{
    KEEPALIVE_IDLE, KEEPALIVE_INTERVAL, KEEPALIVE_PROBES, LOGIN_BYTES_MAX, LOGIN_TIMEOUT, REFUSALS_LOGGED_MAX,
    TOKEN_CHECK_INTERVAL,
};
use futures::{SinkExt, TryStreamExt};
use pgwire::api::auth::protocol_negotiation;
use pgwire::api::{ClientInfo, DefaultClient, PgWireConnectionState as State};
use pgwire::messages::startup::{Authentication, GssEncRequest, SslRequest};
use pgwire::messages::{PgWireBackendMessage, PgWireFrontendMessage as Message};
use pgwire::tokio::server::PgWireMessageServerCodec;
use socket2::{SockRef, TcpKeepalive};
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tidemark_client::{Client, Permission};
use tidemark_serving::Accepted;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, Join, Take};
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout_at};
use tokio_util::codec::Framed;

type Reader = Box<dyn AsyncRead + Send + Unpin>;
type Writer = Box<dyn AsyncWrite + Send + Unpin>;
type Socket = Framed<Join<Take<Reader>, Writer>, PgWireMessageServerCodec<()>>;

impl Frontend {
    /// Serves one connection.
    pub(super) async fn serve(self: Arc<Self>, stream: TcpStream, accepted: Accepted) -> io::Result<()> {
        let keepalive = TcpKeepalive::new()
            .with_time(KEEPALIVE_IDLE)
            .with_interval(KEEPALIVE_INTERVAL);
        SockRef::from(&stream).set_tcp_keepalive(&keepalive.with_retries(KEEPALIVE_PROBES))?;
        let deadline = Instant::now() + LOGIN_TIMEOUT;
        let (reader, writer, is_secure) = timeout_at(deadline, self.negotiate_tls(stream)).await??;
        let codec = PgWireMessageServerCodec::new(DefaultClient::new(accepted.remote, is_secure));
        let mut socket = Framed::new(tokio::io::join(reader.take(LOGIN_BYTES_MAX), writer), codec);
        let (login, backend, client) = match timeout_at(deadline, self.log_in(&mut socket)).await? {
            Ok(Some(admitted)) => admitted,
            Ok(None) => return timeout_at(deadline, socket.close()).await?,
            Err(error) => {
                self.refused_connections.inc();
                if self.refusals.fetch_add(1, Ordering::Relaxed) < REFUSALS_LOGGED_MAX {
                    tracing::warn!(remote = %accepted.remote, %error, "refused a login");
                }
                return timeout_at(deadline, socket.send(error.fatal())).await?;
            }
        };
        accepted.protect();
        let parts = socket.into_parts();
        let (reader, writer) = parts.io.into_inner();
        let reader = io::Cursor::new(parts.read_buf).chain(reader.into_inner());
        tokio::select! {
            ended = self.relay(&login, reader, writer, &backend, &accepted) => ended,
            never = watch_token(client, &backend) => match never {},
        }
    }

    /// Reads no byte beyond the request for TLS, so that nothing in plaintext can pass for encrypted.
    async fn negotiate_tls(&self, mut stream: TcpStream) -> io::Result<(Reader, Writer, bool)> {
        let mut start = [0; 8];
        loop {
            stream.read_exact(&mut start).await?;
            let wants_tls = SslRequest::is_ssl_request_packet(&start);
            if let (true, Some(tls)) = (wants_tls, &self.tls) {
                stream.write_all(b"S").await?;
                let (reader, writer) = tokio::io::split(tls.accept(stream).await?.0);
                return Ok((Box::new(reader), Box::new(writer), true));
            }
            if !wants_tls && !GssEncRequest::is_gss_enc_request_packet(&start) {
                let (reader, writer) = stream.into_split();
                return Ok((Box::new(io::Cursor::new(start).chain(reader)), Box::new(writer), false));
            }
            stream.write_all(b"N").await?;
        }
    }

    /// `None` if the client wants no backend. With passwords, it also returns a client with the token.
    async fn log_in(&self, socket: &mut Socket) -> Result<Option<(Login, Arc<Backend>, Option<Client>)>> {
        socket.set_state(State::AwaitingStartup);
        let startup = match socket.try_next().await? {
            Some(Message::Startup(startup)) => startup,
            Some(Message::CancelRequest(request)) => {
                let key = [request.pid, request.secret_key.as_i32().unwrap_or_default()];
                self.backends.cancel(key);
                return Ok(None);
            }
            _ => return Ok(None),
        };
        if self.tls.is_some() && !socket.is_secure() {
            let error = Error::new(code::INVALID_AUTHORIZATION, "this gateway requires TLS");
            return Err(error.hint("connect with sslmode=verify-full"));
        }
        protocol_negotiation(socket, &startup).await?;
        let (mut token, mut caller, mut client) = (None, None, None);
        if self.arguments.needs_password() {
            socket.set_state(State::AuthenticationInProgress);
            socket
                .send(PgWireBackendMessage::Authentication(Authentication::CleartextPassword))
                .await?;
            let Some(Message::PasswordMessageFamily(message)) = socket.try_next().await? else {
                return Ok(None);
            };
            token = Some(message.into_password()?.password);
            // The nodes check every request. This check keeps strangers from starting processes.
            let options = self.arguments.client_options(token.as_deref());
            let options = options.map_err(|error| Error::new(code::INVALID_PASSWORD, error))?;
            caller = Some(reader_name(client.insert(Client::connect(options).await?)).await?);
        }
        let backend = self.backends.admit(caller, &self.arguments)?;
        let login = Login {
            token,
            parameters: startup.parameters,
            cancel_key: backend.key,
        };
        Ok(Some((login, backend, client)))
    }
}

/// Fails unless the token is valid and may read some table.
async fn reader_name(client: &Client) -> Result<String> {
    let caller = client.admin().who_am_i().await?;
    let may_read = caller
        .privileges
        .iter()
        .any(|it| matches!(it.permission, Permission::Read | Permission::Admin));
    if caller.is_enforced && !may_read {
        let error = Error::new(
            code::INSUFFICIENT_PRIVILEGE,
            format!("the token {} may not read any table", caller.caller),
        );
        return Err(error.hint("use one from `tidemark token create NAME --grant read:TABLE`"));
    }
    Ok(caller.caller)
}

/// Ends the connection once its token has expired or been revoked. While Tidemark is down, it stays.
async fn watch_token(client: Option<Client>, backend: &Backend) -> std::convert::Infallible {
    while let Some(client) = &client {
        tokio::time::sleep(TOKEN_CHECK_INTERVAL).await;
        if let Err(error) = reader_name(client).await
            && error.code != code::SYSTEM_ERROR
        {
            let _ = backend.eviction.set(error);
            break;
        }
    }
    std::future::pending().await
}
