//! The console's files, embedded from `console/`, and the headers that confine them in the browser (ADR 41).

use axum::http::HeaderValue;
use axum::response::Response;

/// A file that is served without credentials.
pub(crate) struct Asset {
    pub(crate) path: &'static str,
    pub(crate) content_type: &'static str,
    pub(crate) text: &'static str,
}

macro_rules! asset {
    ($file:literal, $content_type:expr) => {
        asset!(concat!("/console/", $file), $file, $content_type)
    };
    ($path:expr, $file:literal, $content_type:expr) => {
        Asset {
            path: $path,
            content_type: $content_type,
            text: include_str!(concat!("../console/", $file)),
        }
    };
}

const SCRIPT: &str = "text/javascript; charset=utf-8";

pub(crate) const ASSETS: &[Asset] = &[
    asset!("/", "index.html", "text/html; charset=utf-8"),
    asset!("console.css", "text/css; charset=utf-8"),
    asset!("icon.svg", "image/svg+xml"),
    asset!("api.js", SCRIPT),
    asset!("backups.js", SCRIPT),
    asset!("chart.js", SCRIPT),
    asset!("dom.js", SCRIPT),
    asset!("failover.js", SCRIPT),
    asset!("format.js", SCRIPT),
    asset!("main.js", SCRIPT),
    asset!("nodes.js", SCRIPT),
    asset!("overview.js", SCRIPT),
    asset!("patch.js", SCRIPT),
    asset!("performance.js", SCRIPT),
    asset!("plot.js", SCRIPT),
    asset!("readings.js", SCRIPT),
    asset!("regions.js", SCRIPT),
    asset!("tables.js", SCRIPT),
];

/// With Trusted Types and no policy, the browser refuses to parse any string as markup or script.
const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; \
    connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; \
    require-trusted-types-for 'script'; trusted-types 'none'";

const SECURITY_HEADERS: [(&str, &str); 6] = [
    ("content-security-policy", CONTENT_SECURITY_POLICY),
    ("x-content-type-options", "nosniff"),
    ("referrer-policy", "no-referrer"),
    ("cross-origin-opener-policy", "same-origin"),
    ("cross-origin-resource-policy", "same-origin"),
    ("cache-control", "no-store"),
];

/// Applied to every response of the listener.
pub(crate) async fn add_security_headers(mut response: Response) -> Response {
    for (name, value) in SECURITY_HEADERS {
        response.headers_mut().insert(name, HeaderValue::from_static(value));
    }
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_file_is_embedded() {
        for entry in std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/console")).unwrap() {
            let path = entry.unwrap().path();
            let text = std::fs::read_to_string(&path).unwrap();
            assert!(ASSETS.iter().any(|asset| asset.text == text), "{path:?}");
        }
    }

    #[test]
    fn no_file_parses_markup_or_names_another_origin() {
        for asset in ASSETS {
            let text = asset.text.replace("http://www.w3.org/2000/svg", "");
            for banned in ["innerHTML", "outerHTML", "insertAdjacentHTML", "eval(", "://"] {
                assert!(!text.contains(banned), "{} contains {banned}", asset.path);
            }
        }
    }
}
