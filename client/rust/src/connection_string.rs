//! [`ConnectionString`]: the regions and credentials as one line of text. The Python client has the same grammar.

use crate::error::{ClientError, Result};
use crate::options::{ClientOptions, ClientOptionsBuilder, RegionEndpoints, check_address};
use percent_encoding::percent_decode_str;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::str::FromStr;
use tidemark_base::{ErrorKind, Reason};

const SCHEME: &str = "tidemark://";
const SETTINGS: [&str; 5] = ["cluster", "ca", "cert", "key", "token_file"];

/// A parsed connection string. [`ClientOptions`] and its builder can also be parsed directly.
///
/// ```text
/// tidemark://east=east-1:7311,east-2:7311/west=west-1:7311?cluster=prod&ca=/etc/ca.crt&token_file=/run/token
/// ```
/// Regions are separated by `/`, the preferred one first. A single region needs no name. Values may be
/// percent-encoded. The string cannot hold a secret, so it is safe to log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ConnectionString {
    /// The regions, in order of preference.
    pub regions: Vec<RegionEndpoints>,
    /// See [`ClientOptionsBuilder::cluster`].
    pub cluster: Option<String>,
    /// The CA certificate, which turns on TLS.
    pub ca: Option<PathBuf>,
    /// The client certificate.
    pub cert: Option<PathBuf>,
    /// The client certificate's private key. The default is the certificate's path with the extension `.key`.
    pub key: Option<PathBuf>,
    /// See [`ClientOptionsBuilder::token_file`].
    pub token_file: Option<PathBuf>,
}

impl ConnectionString {
    /// Parses a setting that may also be a plain list of addresses, for which it returns `None`.
    pub fn detect(text: &str) -> Result<Option<ConnectionString>> {
        // With a mistyped scheme too, because the error for an address would quote a password.
        let is_meant = text.trim().starts_with(SCHEME) || text.contains(['?', '@']);
        is_meant.then(|| text.parse()).transpose()
    }

    /// A builder with these settings, and the defaults of all others.
    pub fn into_builder(self) -> Result<ClientOptionsBuilder> {
        let mut builder = self
            .regions
            .into_iter()
            .fold(ClientOptions::builder(), ClientOptionsBuilder::endpoints);
        if let Some(cluster) = self.cluster {
            builder = builder.cluster(cluster);
        }
        if let Some(path) = self.token_file {
            builder = builder.token_file(path);
        }
        match (self.ca, self.cert, self.key) {
            (None, None, None) => Ok(builder),
            (None, ..) | (_, None, Some(_)) => {
                let message = "a key needs its certificate (`cert`), and a certificate needs the CA (`ca`)";
                Err(ClientError::new(
                    ErrorKind::InvalidArgument,
                    Reason::OptionsInvalid,
                    message,
                ))
            }
            #[cfg(feature = "tls")]
            (Some(ca), cert, key) => Ok(builder.tls(tidemark_tls::TlsFiles { ca, cert, key })),
            #[cfg(not(feature = "tls"))]
            (Some(_), ..) => Err(invalid("has `ca`, which needs the feature `tls`")),
        }
    }
}

impl FromStr for ConnectionString {
    type Err = ClientError;

    fn from_str(text: &str) -> Result<ConnectionString> {
        let rest = text
            .trim()
            .strip_prefix(SCHEME)
            .ok_or_else(|| invalid("must begin with tidemark://"))?;
        let (regions, query) = rest.split_once('?').unwrap_or((rest, ""));
        let regions = regions
            .trim_end_matches('/')
            .split('/')
            .map(region)
            .collect::<Result<Vec<_>>>()?;
        if regions.len() > 1 && regions.iter().any(|region| region.name.is_none()) {
            return Err(invalid("has several regions, so each needs its name"));
        }
        let mut settings = BTreeMap::new();
        for setting in query.split('&').filter(|setting| !setting.is_empty()) {
            let (name, value) = setting.split_once('=').unwrap_or((setting, ""));
            if !SETTINGS.contains(&name) {
                return Err(invalid(&format!("takes only the settings {}", SETTINGS.join(", "))));
            }
            let value = percent_decode_str(value).decode_utf8().unwrap_or_default();
            if value.is_empty() || settings.insert(name, value.into_owned()).is_some() {
                return Err(invalid(&format!("must have exactly one value for `{name}`")));
            }
        }
        let path = |name: &str| settings.get(name).map(PathBuf::from);
        Ok(ConnectionString {
            regions,
            cluster: settings.get("cluster").cloned(),
            ca: path("ca"),
            cert: path("cert"),
            key: path("key"),
            token_file: path("token_file"),
        })
    }
}

impl FromStr for ClientOptionsBuilder {
    type Err = ClientError;

    fn from_str(text: &str) -> Result<ClientOptionsBuilder> {
        text.parse::<ConnectionString>()?.into_builder()
    }
}

impl FromStr for ClientOptions {
    type Err = ClientError;

    fn from_str(text: &str) -> Result<ClientOptions> {
        text.parse::<ClientOptionsBuilder>()?.build()
    }
}

fn region(text: &str) -> Result<RegionEndpoints> {
    let (name, addresses) = match text.split_once('=') {
        Some((name, addresses)) => (Some(name.to_owned()), addresses),
        None => (None, text),
    };
    let is_plain = |part: &str| !part.is_empty() && !part.contains(['@', '=', ';', '&', ' ']);
    let is_address = |address: &str| is_plain(address) && check_address(address).is_ok();
    if !name.as_deref().is_none_or(is_plain) || !addresses.split(',').all(is_address) {
        return Err(invalid("has a region that is not [NAME=]HOST:PORT,..."));
    }
    Ok(RegionEndpoints::new(name, addresses.split(',')))
}

/// Returns the error for an invalid connection string. The error never quotes the string, into which someone may have
/// put a password.
fn invalid(problem: &str) -> ClientError {
    ClientError::new(
        ErrorKind::InvalidArgument,
        Reason::OptionsInvalid,
        format!("the connection string {problem}"),
    )
    .with_action("write it like tidemark://east=HOST:7311/west=HOST:7311?ca=FILE&token_file=FILE")
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    #[test]
    fn the_examples_that_all_clients_share_are_parsed() {
        let examples = include_str!("../tests/connection_strings.json");
        for (text, expected) in serde_json::from_str::<BTreeMap<String, Value>>(examples).unwrap() {
            let parsed = text.parse::<ConnectionString>();
            assert!(!format!("{parsed:?}").contains("SECRET"));
            let found = parsed.map_or(Value::Null, |it| {
                let regions = Vec::from_iter(it.regions.iter().map(|region| json!([region.name, region.addresses])));
                json!([regions, it.cluster, it.ca, it.cert, it.key, it.token_file])
            });
            assert_eq!(found, expected, "{text}");
        }
    }
}
