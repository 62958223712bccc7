//! A connection until its backend starts: TLS, the startup message, and the password or a request to cancel.

use super::Frontend;
use crate::backend::Login;
use crate::error::{Error, Result, code};
use crate::limits::{LOGIN_BYTES_MAX, LOGIN_TIMEOUT};
use futures::{SinkExt, TryStreamExt};
use pgwire::api::auth::protocol_negotiation;
use pgwire::api::{ClientInfo, DefaultClient, PgWireConnectionState as State};
use pgwire::messages::startup::{Authentication, GssEncRequest, SslRequest};
use pgwire::messages::{PgWireBackendMessage, PgWireFrontendMessage as Message};
use pgwire::tokio::server::PgWireMessageServerCodec;
use std::io;
use std::sync::{Arc, Weak};
use tidemark_client::Client;
use tidemark_serving::Accepted;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, Join, Take};
use tokio::net::TcpStream;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};
use tokio_util::codec::Framed;

type Reader = Box<dyn AsyncRead + Send + Unpin>;
type Writer = Box<dyn AsyncWrite + Send + Unpin>;
type Socket = Framed<Join<Take<Reader>, Writer>, PgWireMessageServerCodec<()>>;

impl Frontend {
    /// Serves one connection.
    pub(super) async fn serve(self: Arc<Self>, stream: TcpStream, accepted: Accepted) -> io::Result<()> {
        let deadline = Instant::now() + LOGIN_TIMEOUT;
        let (reader, writer, is_secure) = timeout_at(deadline, self.negotiate_tls(stream)).await??;
        let codec = PgWireMessageServerCodec::new(DefaultClient::new(accepted.remote, is_secure));
        let mut socket = Framed::new(tokio::io::join(reader.take(LOGIN_BYTES_MAX), writer), codec);
        let cancel = Arc::new(Notify::new());
        let login = match timeout_at(deadline, self.log_in(&mut socket, &cancel)).await? {
            Ok(Some(login)) => login,
            Ok(None) => return timeout_at(deadline, socket.close()).await?,
            Err(error) => {
                self.refused_connections.inc();
                return timeout_at(deadline, socket.send(error.fatal())).await?;
            }
        };
        accepted.protect();
        let parts = socket.into_parts();
        let (reader, writer) = parts.io.into_inner();
        let reader = io::Cursor::new(parts.read_buf).chain(reader.into_inner());
        self.relay(&login, (reader, writer), &cancel, &accepted).await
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

    /// `None` if the client wants no backend. Otherwise it has a place for as long as `cancel` lives.
    async fn log_in(&self, socket: &mut Socket, cancel: &Arc<Notify>) -> Result<Option<Login>> {
        socket.set_state(State::AwaitingStartup);
        let startup = match socket.try_next().await? {
            Some(Message::Startup(startup)) => startup,
            Some(Message::CancelRequest(request)) => {
                let key = [request.pid, request.secret_key.as_i32().unwrap_or_default()];
                let backend = self.backends.lock().get(&key).and_then(Weak::upgrade);
                backend.inspect(|cancel| cancel.notify_one());
                return Ok(None);
            }
            _ => return Ok(None),
        };
        if self.tls.is_some() && !socket.is_secure() {
            let error = Error::new(code::INVALID_AUTHORIZATION, "this gateway requires TLS");
            return Err(error.hint("connect with sslmode=verify-full"));
        }
        protocol_negotiation(socket, &startup).await?;
        let mut token = None;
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
            Client::connect(options).await?.admin().who_am_i().await?;
        }
        let (cancel_key, parameters) = (self.admit(cancel)?, startup.parameters);
        Ok(Some(Login {
            token,
            parameters,
            cancel_key,
        }))
    }

    fn admit(&self, cancel: &Arc<Notify>) -> Result<[i32; 2]> {
        let (mut backends, max) = (self.backends.lock(), self.arguments.max_connections);
        backends.retain(|_, backend| backend.strong_count() > 0);
        if backends.len() >= usize::from(max) {
            let error = Error::new(code::TOO_MANY_CONNECTIONS, format!("the gateway has {max} connections"));
            return Err(error.hint("close some, or raise --max-connections"));
        }
        let key = [rand::random_range(1..i32::MAX), rand::random()];
        backends.insert(key, Arc::downgrade(cancel));
        Ok(key)
    }
}
