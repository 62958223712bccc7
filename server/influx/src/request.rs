//! Validates the query and the headers of a write.

use crate::response::HttpError;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use http::header::{AUTHORIZATION, CONTENT_ENCODING, CONTENT_TYPE};
use http::{HeaderMap, StatusCode};
use std::path::Path;
use tidemark_base::names::check_name;
use tidemark_mapping::{MappingError, MessageFormat, Options, TimeUnit, excerpt};

/// The parameters that are not part of the mapping. InfluxDB's clients send those that have no meaning here.
const OWN: [&str; 13] = [
    "bucket",
    "db",
    "rp",
    "precision",
    "force_precision",
    "mapping",
    "key",
    "u",
    "p",
    "org",
    "orgID",
    "consistency",
    "accept_partial",
];

/// What a write asks for.
#[derive(Debug)]
pub(crate) struct Parameters {
    pub(crate) table: String,
    /// The name of a mapping, which `options` override.
    mapping: Option<String>,
    options: Options,
    /// The value of `{#key}`.
    pub(crate) key: Option<String>,
    is_json: bool,
    pub(crate) is_gzip: bool,
}

fn find(query: &str, wanted: &str) -> Option<String> {
    let mut pairs = form_urlencoded::parse(query.as_bytes());
    let found = pairs.find(|(name, value)| name == wanted && !value.is_empty());
    found.map(|(_, value)| value.into_owned())
}

/// Converts a mapping error to a 404. After a 400, an agent would discard its readings although they are valid.
pub(crate) fn wrong_mapping(error: MappingError) -> HttpError {
    HttpError::new(StatusCode::NOT_FOUND, for_http(&error.to_string()))
}

/// The mapping's error lists only its own names, but a misspelled one may be the endpoint's.
fn wrong_parameter(error: MappingError) -> HttpError {
    let mut error = wrong_mapping(error);
    error.message += &format!("; the endpoint also takes {}", OWN.join(", "));
    error
}

/// Names this endpoint's parameters instead of flags.
pub(crate) fn for_http(cause: &str) -> String {
    let cause = cause
        .replace(", --time-unit ", ", precision=")
        .replace("--time-unit", "the parameter precision");
    let cause = cause
        .replace("--force-time-unit", "force_precision=true")
        .replace("--record-time", "record-time=true");
    // A command comes last, and keeps its flags.
    let (words, command) = cause.split_at(cause.find("tidemark table ").unwrap_or(cause.len()));
    words.replace(" --", " the parameter ") + command
}

impl Parameters {
    /// Version 1 of InfluxDB's API calls the bucket `db`.
    pub(crate) fn of(query: &str, headers: &HeaderMap) -> Result<Parameters, HttpError> {
        let bucket = find(query, "bucket").or_else(|| find(query, "db")).ok_or_else(|| {
            HttpError::invalid("the request has no bucket; add bucket=TABLE or bucket=TABLE/FAMILY, or db= for /write")
        })?;
        let (table, family) = bucket.split_once('/').unwrap_or((&bucket[..], ""));
        let precision = match find(query, "precision").as_deref() {
            None => None,
            Some("ns" | "n") => Some(TimeUnit::Ns),
            Some("us" | "u") => Some(TimeUnit::Us),
            Some("ms") => Some(TimeUnit::Ms),
            Some("s") => Some(TimeUnit::S),
            Some(other) => {
                let message = format!("the precision {} is unknown; use ns, us, ms or s", excerpt(other));
                return Err(HttpError::invalid(message));
            }
        };
        let others = form_urlencoded::parse(query.as_bytes()).filter(|(name, _)| !OWN.contains(&&**name));
        let others = Options::from_parameters(others.map(|(name, value)| (name.into(), value.into())));
        let options = Options {
            family: (!family.is_empty()).then(|| family.to_owned()),
            time_unit: precision,
            force_time_unit: find(query, "force_precision").is_some_and(|value| value == "true"),
            ..Options::default()
        };
        let content_type = headers.get(CONTENT_TYPE).and_then(|value| value.to_str().ok());
        let encoding = headers.get(CONTENT_ENCODING);
        let is_gzip = match encoding.map(|value| value.as_bytes().to_ascii_lowercase()).as_deref() {
            None | Some(b"" | b"identity") => false,
            Some(b"gzip" | b"x-gzip") => true,
            Some(_) => {
                let message = "the content encoding is not supported; use gzip or identity";
                return Err(HttpError::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, message));
            }
        };
        Ok(Parameters {
            table: table.to_owned(),
            mapping: find(query, "mapping"),
            options: options.over(others.map_err(wrong_parameter)?),
            key: find(query, "key"),
            is_json: content_type.is_some_and(|name| name.to_ascii_lowercase().contains("json")),
            is_gzip,
        })
    }

    /// The family that the request names.
    pub(crate) fn family(&self) -> Option<&str> {
        self.options.family.as_deref()
    }

    /// The mapping for a body. Blocks to read a file of `directory`, which is empty if there is none.
    pub(crate) fn mapping(&self, directory: &Path, body: &[u8]) -> Result<Options, HttpError> {
        let mut options = self.options.clone();
        if let Some(name) = &self.mapping {
            let may_have_file = check_name("mapping", name).is_ok() && !directory.as_os_str().is_empty();
            let file = may_have_file.then(|| directory.join(format!("{name}.toml")));
            let own = file.filter(|file| file.exists()).map(|file| Options::from_file(&file));
            let base = own.or_else(|| Options::shipped(name)).ok_or_else(|| {
                let message = format!(
                    "no mapping is named {}; put NAME.toml in the directory influx.mappings",
                    excerpt(name)
                );
                HttpError::new(StatusCode::NOT_FOUND, message)
            })?;
            options = options.over(base.map_err(wrong_mapping)?);
        }
        // Some clients call line protocol JSON, and curl calls JSON a form.
        let start = body.strip_prefix(b"\xef\xbb\xbf").unwrap_or(body).trim_ascii_start();
        let second = start.get(1..).unwrap_or_default().trim_ascii_start().first();
        let is_json =
            matches!(start.first(), Some(b'{' | b'[')) && (self.is_json || matches!(second, Some(b'"' | b'{' | b'[')));
        let format = if is_json {
            MessageFormat::Json
        } else {
            MessageFormat::LineProtocol
        };
        let format = *options
            .message_format
            .get_or_insert(if self.mapping.is_some() && options.needs_json() {
                MessageFormat::Json
            } else {
                format
            });
        // InfluxDB's API defines the time of a point that has none.
        options.record_time |= format == MessageFormat::LineProtocol;
        Ok(options)
    }
}

/// The credentials as an `Authorization` header with the scheme `Bearer`. InfluxDB's clients use the scheme `Token`,
/// and those of version 1 send the token as a password. Agents that have a certificate instead of a token send the
/// scheme alone, which counts as no header.
pub(crate) fn authorization(query: &str, headers: &HeaderMap) -> Option<String> {
    let Some(header) = headers.get(AUTHORIZATION) else {
        return find(query, "p").map(|secret| format!("Bearer {secret}"));
    };
    let header = header.to_str().unwrap_or_default();
    let (scheme, secret) = header.split_once(' ').unwrap_or((header, ""));
    let password = || {
        let pair = String::from_utf8(STANDARD.decode(secret.trim()).ok()?).ok()?;
        pair.split_once(':').map(|(_, password)| password.to_owned())
    };
    let secret = match &scheme.to_ascii_lowercase()[..] {
        "token" => Some(secret.to_owned()),
        "basic" => password(),
        _ => None,
    };
    match secret {
        Some(secret) => (!secret.trim().is_empty()).then(|| format!("Bearer {secret}")),
        None => Some(header.to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use http::{HeaderName, HeaderValue};

    fn header(name: HeaderName, value: &'static str) -> HeaderMap {
        HeaderMap::from_iter([(name, HeaderValue::from_static(value))])
    }

    fn mapping(query: &str, body: &str) -> Result<Options, HttpError> {
        Parameters::of(query, &HeaderMap::new())?.mapping(Path::new(""), body.as_bytes())
    }

    #[test]
    fn the_bucket_names_a_table_and_perhaps_a_family() {
        let parameters = Parameters::of("org=x&bucket=t%2Ff&precision=ms", &header(CONTENT_ENCODING, "GZIP")).unwrap();
        let Options { family, time_unit, .. } = &parameters.options;
        assert_eq!((family.as_deref(), *time_unit), (Some("f"), Some(TimeUnit::Ms)));
        assert!(parameters.table == "t" && parameters.is_gzip);
        assert_eq!(mapping("db=t/&rp=autogen&precision=u", "").unwrap().family, None);
        for (query, encoding, status) in [
            ("org=x", "", 400),
            ("bucket=t&precision=h", "", 400),
            ("bucket=t", "br", 415),
        ] {
            let error = Parameters::of(query, &header(CONTENT_ENCODING, encoding)).unwrap_err();
            assert_eq!(error.status, status, "{query}");
        }
    }

    #[test]
    fn a_misspelled_parameter_gets_the_names_of_the_endpoint_too() {
        let error = mapping("bucket=t&precison=s", "").unwrap_err();
        assert!(error.message.contains("precison") && error.message.contains(" precision,"));
    }

    #[test]
    fn advice_names_parameters_and_keeps_commands() {
        let advice = for_http("add --unquote a; or run: tidemark table alter t --set-family m");
        assert_eq!(
            advice,
            "add the parameter unquote a; or run: tidemark table alter t --set-family m"
        );
    }

    #[test]
    fn only_line_protocol_gets_the_time_of_arrival_by_default() {
        let read = |body| mapping("bucket=t", body).map(|it| (it.message_format, it.record_time));
        assert_eq!(read("{x} a=1"), Ok((Some(MessageFormat::LineProtocol), true)));
        assert_eq!(read(" [ {\"a\":1}]"), Ok((Some(MessageFormat::Json), false)));
    }

    #[test]
    fn a_wrong_or_costly_mapping_is_refused_without_blaming_the_readings() {
        for query in [
            "mapping=../x",
            "mapping=none",
            "rwo=x",
            "records=$..*..*",
            "values=$[0,0][0,0]",
            "row={$[?@.a]}",
        ] {
            assert_eq!(
                mapping(&format!("bucket=t&{query}"), "").unwrap_err().status,
                404,
                "{query}"
            );
        }
        let options = mapping(
            "bucket=t&mapping=chirpstack&values=a&values=$.b[*]&record_time=true",
            "",
        )
        .unwrap();
        assert!(options.values == ["a", "$.b[*]"] && options.record_time && options.row.is_some());
    }

    #[test]
    fn only_an_empty_token_falls_back_to_the_certificate() {
        for (sent, expected) in [
            ("Token x", Some("Bearer x")),
            ("Bearer x", Some("Bearer x")),
            ("Basic dTp4", Some("Bearer x")),
            ("Basic x", Some("Basic x")),
            ("Token", None),
            ("token ", None),
        ] {
            assert_eq!(authorization("", &header(AUTHORIZATION, sent)).as_deref(), expected);
        }
        assert_eq!(authorization("u=a&p=x", &HeaderMap::new()).unwrap(), "Bearer x");
    }
}
