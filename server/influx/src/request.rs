//! Validates the query and the headers of a write.

use crate::response::HttpError;
use http::header::{AUTHORIZATION, CONTENT_ENCODING};
use http::{HeaderMap, StatusCode};
use tidemark_mapping::{TimeUnit, excerpt};

/// What a write asks for.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Parameters {
    pub(crate) table: String,
    pub(crate) family: Option<String>,
    pub(crate) precision: Option<TimeUnit>,
    /// Whether a time is accepted although it is plausible only with another precision.
    pub(crate) force_precision: bool,
    pub(crate) is_gzip: bool,
}

impl Parameters {
    /// Other parameters, such as `org`, are ignored.
    pub(crate) fn of(query: &str, headers: &HeaderMap) -> Result<Parameters, HttpError> {
        let find = |wanted: &str| {
            let mut pairs = form_urlencoded::parse(query.as_bytes());
            pairs
                .find(|(name, value)| name == wanted && !value.is_empty())
                .map(|(_, value)| value)
        };
        let bucket = find("bucket")
            .ok_or_else(|| HttpError::invalid("the request has no bucket; add bucket=TABLE or bucket=TABLE/FAMILY"))?;
        let (table, family) = bucket.split_once('/').unwrap_or((&bucket[..], ""));
        let precision = match find("precision").as_deref() {
            None => None,
            Some("ns") => Some(TimeUnit::Ns),
            Some("us") => Some(TimeUnit::Us),
            Some("ms") => Some(TimeUnit::Ms),
            Some("s") => Some(TimeUnit::S),
            Some(other) => {
                let message = format!("the precision {} is unknown; use ns, us, ms or s", excerpt(other));
                return Err(HttpError::invalid(message));
            }
        };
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
            family: (!family.is_empty()).then(|| family.to_owned()),
            precision,
            force_precision: find("force_precision").is_some_and(|value| value == "true"),
            is_gzip,
        })
    }
}

/// The `Authorization` header with InfluxDB's scheme `Token` replaced by `Bearer`. Agents that have a certificate
/// instead of a token send the scheme alone, which counts as no header.
pub(crate) fn authorization(headers: &HeaderMap) -> Option<String> {
    let header = headers.get(AUTHORIZATION)?.to_str().unwrap_or_default();
    let (scheme, secret) = header.split_once(' ').unwrap_or((header, ""));
    match scheme.eq_ignore_ascii_case("token") {
        true => (!secret.trim().is_empty()).then(|| format!("Bearer {secret}")),
        false => Some(header.to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use http::{HeaderName, HeaderValue};

    fn header(name: HeaderName, value: &'static str) -> HeaderMap {
        HeaderMap::from_iter([(name, HeaderValue::from_static(value))])
    }

    #[test]
    fn the_bucket_names_a_table_and_perhaps_a_family() {
        let parameters = Parameters::of("org=x&bucket=t%2Ff&precision=ms", &header(CONTENT_ENCODING, "GZIP"));
        let expected = Parameters {
            table: "t".to_owned(),
            family: Some("f".to_owned()),
            precision: Some(TimeUnit::Ms),
            force_precision: false,
            is_gzip: true,
        };
        assert_eq!(parameters, Ok(expected));
        assert_eq!(Parameters::of("bucket=t/", &HeaderMap::new()).unwrap().family, None);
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
    fn only_an_empty_token_falls_back_to_the_certificate() {
        for (sent, expected) in [
            ("Token x", Some("Bearer x")),
            ("Bearer x", Some("Bearer x")),
            ("Basic x", Some("Basic x")),
            ("Token", None),
            ("token ", None),
        ] {
            assert_eq!(authorization(&header(AUTHORIZATION, sent)).as_deref(), expected);
        }
    }
}
