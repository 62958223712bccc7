//! [`Credentials`]: the client's certificate and token, which follow changes of their files.

use crate::error::{ClientError, Result};
use crate::options::{ClientOptions, TokenSource};
use parking_lot::Mutex;
use std::io::Read;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::{ErrorKind, Reason};
#[cfg(feature = "tls")]
use tidemark_tls::Tls;
use tokio::time::Instant;
use tonic::metadata::AsciiMetadataValue;

/// How long the contents of the files are used before they are read again.
const RELOAD_INTERVAL: Duration = Duration::from_secs(1);
/// The longest token. With the other headers it must fit into a server's limit of 16 KiB.
const TOKEN_BYTES_MAX: usize = 12 << 10;

/// What the client presents to servers at one time.
#[derive(Debug, PartialEq)]
pub(crate) struct Presented {
    /// The value of the `authorization` header. It is marked as sensitive, which hides it from `Debug`.
    pub(crate) bearer: Option<AsciiMetadataValue>,
    /// Increases when the TLS files change.
    pub(crate) certificates: u64,
}

/// The credentials for all regions.
#[derive(Debug)]
pub(crate) struct Credentials {
    #[cfg(feature = "tls")]
    pub(crate) tls: Option<Tls>,
    token_file: Option<PathBuf>,
    /// When the files were last read, and the result.
    current: Mutex<(Instant, Arc<Presented>)>,
}

impl Credentials {
    pub(crate) fn load(options: &ClientOptions) -> Result<Credentials> {
        #[cfg(feature = "tls")]
        let tls = options.tls.clone().map(Tls::load).transpose();
        #[cfg(feature = "tls")]
        let tls = tls.map_err(|error| invalid(error.to_string()).with_action(error.next_step()))?;
        let (bearer, token_file) = match &options.token {
            None => (None, None),
            Some(TokenSource::Fixed(token)) => (Some(bearer(token.expose(), "the token")?), None),
            Some(TokenSource::File(path)) => (Some(read_bearer(path)?), Some(path.clone())),
        };
        #[cfg(feature = "tls")]
        let certificates = tls.as_ref().map_or(0, Tls::revision);
        #[cfg(not(feature = "tls"))]
        let certificates = 0;
        Ok(Credentials {
            #[cfg(feature = "tls")]
            tls,
            token_file,
            current: Mutex::new((Instant::now(), Arc::new(Presented { bearer, certificates }))),
        })
    }

    /// The credentials for the next request.
    pub(crate) fn current(&self) -> Arc<Presented> {
        let mut current = self.current.lock();
        if current.0.elapsed() < RELOAD_INTERVAL {
            return current.1.clone();
        }
        // Other requests go on with the old credentials meanwhile.
        current.0 = Instant::now();
        drop(current);
        self.reload()
    }

    /// Reads the files. One that is missing or half-written leaves its credential unchanged.
    pub(crate) fn reload(&self) -> Arc<Presented> {
        #[cfg(feature = "tls")]
        if let Some(Err(error)) = self.tls.as_ref().map(Tls::reload) {
            tracing::debug!(%error, "cannot reload the certificates");
        }
        let read = self.token_file.as_deref().map(read_bearer);
        if let Some(Err(error)) = &read {
            tracing::debug!(%error, "cannot reload the token");
        }
        #[cfg(feature = "tls")]
        let certificates = self.tls.as_ref().map_or(0, Tls::revision);
        #[cfg(not(feature = "tls"))]
        let certificates = 0;
        let mut current = self.current.lock();
        let presented = Arc::new(Presented {
            bearer: read.and_then(Result::ok).or_else(|| current.1.bearer.clone()),
            certificates,
        });
        *current = (Instant::now(), presented.clone());
        presented
    }
}

/// Fails if a token would cross a network in plaintext on its way to `address`.
pub(crate) fn check_token_is_protected(options: &ClientOptions, address: &str) -> Result<()> {
    #[cfg(feature = "tls")]
    if options.tls.is_some() {
        return Ok(());
    }
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    let ip = host.trim_matches(['[', ']']).parse::<IpAddr>();
    if options.token.is_none() || host == "localhost" || ip.is_ok_and(|ip| ip.is_loopback()) {
        return Ok(());
    }
    Err(invalid(format!("a token is not sent to {address} without TLS"))
        .with_action("configure the cluster's CA certificate (--ca), or remove the token"))
}

fn read_bearer(path: &Path) -> Result<AsciiMetadataValue> {
    // Someone may have given the token itself in place of its file.
    let shown = path.display().to_string();
    let what = if shown.starts_with("tmk_") || shown.starts_with("eyJ") {
        "the token file, whose name looks like a token".to_owned()
    } else {
        format!("the token file {shown}")
    };
    let mut text = String::new();
    std::fs::File::open(path)
        .and_then(|file| file.take(TOKEN_BYTES_MAX as u64 + 2).read_to_string(&mut text))
        .map_err(|error| {
            invalid(format!("cannot read {what}: {error}")).with_action("give the path of a file that holds the token")
        })?;
    bearer(&text, &what)
}

/// The `authorization` header for a token. An error names `what`, and never shows the token.
fn bearer(token: &str, what: &str) -> Result<AsciiMetadataValue> {
    let token = token.trim();
    let is_valid = (1..=TOKEN_BYTES_MAX).contains(&token.len()) && token.bytes().all(|byte| byte.is_ascii_graphic());
    let value = AsciiMetadataValue::try_from(format!("Bearer {token}")).ok();
    let mut value = value.filter(|_| is_valid).ok_or_else(|| {
        invalid(format!("{what} is empty, too long or more than one word"))
            .with_action("supply only the output of `tidemark token create`, or a JWT")
    })?;
    value.set_sensitive(true);
    Ok(value)
}

fn invalid(message: String) -> ClientError {
    ClientError::new(ErrorKind::InvalidArgument, Reason::OptionsInvalid, message)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_needs_tls_beyond_loopback() {
        let options = |address: &str| ClientOptions::builder().region("east", [address]).token("tmk_x");
        for local in ["127.0.0.1:1", "127.3.0.9:1", "[::1]:1", "localhost:1"] {
            assert!(options(local).build().is_ok(), "{local}");
        }
        for remote in [
            "10.0.0.1:1",
            "db:1",
            "localhost.example.com:1",
            "127.0.0.1.example.com:1",
        ] {
            assert!(options(remote).build().is_err(), "{remote}");
            let (ca, cert, key) = ("ca.crt".into(), None, None);
            assert!(options(remote).tls(crate::TlsFiles { ca, cert, key }).build().is_ok());
        }
    }

    #[test]
    fn no_output_shows_a_token() {
        let builder = || ClientOptions::builder().region("east", ["localhost:1"]);
        let load = |builder: crate::ClientOptionsBuilder| {
            let options = builder.build().unwrap();
            format!("{options:?} {:?}", Credentials::load(&options))
        };
        assert!(!load(builder().token("tmk_hush")).contains("hush"));
        assert!(!load(builder().token("tmk_hush two")).contains("hush"));
        let mistaken = read_bearer(Path::new("tmk_hush")).unwrap_err();
        assert!(!mistaken.to_string().contains("hush"), "{mistaken}");
    }
}
