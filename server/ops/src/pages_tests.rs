//! Tests of which pages need which permission, and of the console's routes.

use super::*;
use crate::backend::AccessRequest;
use axum::body::Body;
use axum::http::{HeaderMap, Request};
use hyper::service::Service;
use hyper_util::service::TowerToHyperService;
use serde_json::json;

/// With `secure`, the token `monitor` may monitor, and any other token may read the table of its name.
struct Tokens {
    secure: bool,
}

#[async_trait::async_trait]
impl Backend for Tokens {
    async fn authorize(&self, request: AccessRequest<'_>) -> Result<Option<String>, Error> {
        let refuse = |kind| Err(Error::new(kind, Reason::AccessDenied, "refused").action("ask"));
        match request.authorization.and_then(|text| text.strip_prefix("Bearer ")) {
            _ if !self.secure => Ok(None),
            None => refuse(ErrorKind::Unauthenticated),
            Some(token) if token == request.table.unwrap_or("monitor") => Ok(Some(token.to_owned())),
            Some(_) => refuse(ErrorKind::PermissionDenied),
        }
    }

    async fn query(&self, query: Query) -> Result<Value, Error> {
        Ok(json!({"query": format!("{query:?}")}))
    }

    fn check_writable(&self, table: &str, kind: WriteKind) -> Result<(), Error> {
        match (table, kind) {
            ("owned", _) | ("shared", WriteKind::Plain) => Ok(()),
            ("shared", _) => Err(Error::new(ErrorKind::Unavailable, Reason::NotHome, "elsewhere")),
            _ => Err(Error::new(ErrorKind::NotFound, Reason::TableNotFound, "unknown")),
        }
    }
}

/// Pages without access control.
pub(crate) fn open_ops<S>(metrics: Metrics, readiness: Arc<dyn Readiness>, status: S) -> Ops
where
    S: Fn() -> Value + Send + Sync + 'static,
{
    Ops::new(
        metrics,
        readiness,
        status,
        Arc::new(Tokens { secure: false }),
        Hosts::Any,
    )
}

async fn get(secure: bool, path: &str, headers: &[(&str, &str)]) -> (u16, HeaderMap, String) {
    let (backend, hosts) = (
        Arc::new(Tokens { secure }),
        if secure { Hosts::Any } else { Hosts::Local },
    );
    let ops = Ops::new(Metrics::new(), Arc::new(|| Ok(())), || Value::Null, backend, hosts);
    let add = |request: axum::http::request::Builder, (name, value): &(&str, &str)| request.header(*name, *value);
    let request = headers.iter().fold(Request::get(path), add);
    let service = TowerToHyperService::new(ops.router(Duration::from_secs(60)));
    let response = service.call(request.body(Body::empty()).unwrap()).await.unwrap();
    let (head, body) = response.into_parts();
    let body = axum::body::to_bytes(body, 1 << 20).await.unwrap();
    let text = String::from_utf8_lossy(&body).into_owned();
    (head.status.as_u16(), head.headers, text)
}

/// Each protected page, and the only token that may see it.
const PROTECTED: [(&str, &str); 12] = [
    ("/metrics", "monitor"),
    ("/status", "monitor"),
    ("/api/overview", "monitor"),
    ("/api/history?seconds=60", "monitor"),
    ("/api/dr", "monitor"),
    ("/api/backups", "monitor"),
    ("/api/tablets", "monitor"),
    ("/api/tables?table=t", "monitor"),
    ("/api/rows?table=t&prefix=", "t"),
    ("/api/busiest-rows?table=t", "t"),
    ("/api/row?table=t&row=r", "t"),
    ("/api/readings?table=t&row=r&family=m&qualifier=q&start=0&end=9", "t"),
];

#[tokio::test]
async fn the_health_check_of_a_table_needs_no_credentials() {
    for (path, expected) in [
        ("/tables/owned/writable", (200, "writable\n")),
        ("/tables/shared/writable", (503, "NOT_HOME: elsewhere\n")),
        ("/tables/shared/writable?writes=plain", (200, "writable\n")),
        ("/tables/other/writable", (404, "TABLE_NOT_FOUND: unknown\n")),
    ] {
        let (status, _, body) = get(true, path, &[]).await;
        assert_eq!((status, body.as_str()), expected, "{path}");
    }
    assert_eq!(get(true, "/tables/owned/writable?writes=some", &[]).await.0, 400);
}

#[tokio::test]
async fn each_protected_page_needs_its_own_permission() {
    for (path, allowed) in PROTECTED {
        let (status, headers, body) = get(true, path, &[]).await;
        assert_eq!(status, 401, "{path}");
        assert_eq!(headers["www-authenticate"], "Bearer");
        assert_eq!(serde_json::from_str::<Value>(&body).unwrap()["action"], "ask");
        for token in ["monitor", "t", "other"] {
            let (status, ..) = get(true, path, &[("authorization", &format!("Bearer {token}"))]).await;
            assert_eq!(status, if token == allowed { 200 } else { 403 }, "{path} as {token}");
        }
    }
}

#[tokio::test]
async fn probes_and_files_are_open_and_confined() {
    for path in ASSETS.iter().map(|asset| asset.path).chain(["/healthz", "/readyz"]) {
        let (status, headers, _) = get(true, path, &[]).await;
        assert_eq!(status, 200, "{path}");
        let policy = headers["content-security-policy"].to_str().unwrap();
        assert!(policy.starts_with("default-src 'none'"), "{policy}");
        assert_eq!(headers["x-content-type-options"], "nosniff");
    }
}

#[tokio::test]
async fn another_site_cannot_read_through_the_browser() {
    for (path, _) in PROTECTED {
        for host in ["127.0.0.1:7401", "localhost", "LOCALHOST:1", "[::1]:7401"] {
            assert_eq!(get(false, path, &[("host", host)]).await.0, 200, "{host}");
        }
        for host in [
            "evil.example:7401",
            "127.0.0.1.evil.example",
            "localhost.evil.example",
            "",
        ] {
            assert_eq!(get(false, path, &[("host", host)]).await.0, 403, "{host}");
        }
        assert_eq!(get(false, path, &[("sec-fetch-site", "cross-site")]).await.0, 403);
        assert_eq!(get(false, path, &[("sec-fetch-site", "same-origin")]).await.0, 200);
    }
    assert_eq!(get(false, "/healthz", &[("host", "node.example")]).await.0, 200);
}

#[tokio::test]
async fn parameters_are_decoded_and_validated() {
    // The table that is authorized is the table that is read, also if it is given twice.
    let path = "/api/row?table=other&table=t&row=a%26b+c";
    let (_, _, body) = get(true, path, &[("authorization", "Bearer t")]).await;
    let expected = json!({"caller": "t", "query": r#"Row { table: "t", row: "a&b c", columns: "" }"#});
    assert_eq!(serde_json::from_str::<Value>(&body).unwrap(), expected);
    for path in [
        "/api/history?seconds=-1",
        "/api/row?table=t",
        "/api/row?table=%0a&row=r",
    ] {
        assert_eq!(get(false, path, &[]).await.0, 400, "{path}");
    }
    assert_eq!(get(false, "/api/nothing", &[]).await.0, 404);
}
