//! The layer that rejects requests meant for another cluster, and tells a probing client which one this is.
//!
//! **INV-67** A request that expects another cluster name, region name or cluster ID has no effect. The check precedes
//! authentication, so that a client at the wrong address is told so, and not that its token is unknown.

use crate::context::ServiceContext;
use crate::rpc::HttpService;
use crate::rpc::errors::Failure;
use futures::future::{self, Either, TryFutureExt};
use http::{HeaderMap, HeaderValue};
use tidemark_base::{Error, ErrorKind, Reason};
use tidemark_proto::{EXPECT_CLUSTER_HEADER, EXPECT_ID_HEADER, EXPECT_REGION_HEADER, IDENTITY_HEADER};
use tonic::Status;
use tonic::body::Body;
use tower::ServiceExt;

const PROBE_PATH: &str = "/tidemark.v1.Cluster/Probe";

/// Wraps `inner` in the check.
pub(crate) fn layer(context: &ServiceContext, inner: HttpService) -> HttpService {
    let (node, catalog) = (context.identity.clone(), context.catalog.clone());
    HttpService::new(tower::service_fn(move |request: http::Request<Body>| {
        let (cluster, region) = (node.cluster.as_str(), node.region_name.as_str());
        // The catalog's ID, because a detach changes the cluster ID on one node after another.
        let id = || catalog.id().unwrap_or_default();
        if let Err(error) = check(request.headers(), cluster, region, id) {
            return Either::Left(future::ok(Status::from(Failure::from(error)).into_http::<Body>()));
        }
        let identity = (request.uri().path() == PROBE_PATH).then(|| format!("{cluster}/{region}/{}", id()));
        Either::Right(inner.clone().oneshot(request).map_ok(|mut response| {
            if let Some(Ok(identity)) = identity.map(HeaderValue::try_from) {
                response.headers_mut().insert(IDENTITY_HEADER, identity);
            }
            response
        }))
    }))
}

/// Compares the request's expectations with this node's names and ID.
fn check(headers: &HeaderMap, cluster: &str, region: &str, id: impl FnOnce() -> String) -> Result<(), Error> {
    let other = |header: &str, own: &str| {
        let expected = headers.get(header).filter(|expected| *expected != own)?;
        Some(String::from_utf8_lossy(expected.as_bytes()).into_owned())
    };
    let expected = if let Some(name) = other(EXPECT_REGION_HEADER, region) {
        format!("region {name}")
    } else if let Some(name) = other(EXPECT_CLUSTER_HEADER, cluster) {
        format!("cluster {name}")
    } else if headers.get(EXPECT_ID_HEADER).is_some_and(|expected| *expected != id()) {
        "the cluster of the same name that it first connected to".to_owned()
    } else {
        return Ok(());
    };
    let message = format!("this is region {region} of cluster {cluster}, but the client expects {expected}");
    Err(Error::new(ErrorKind::FailedPrecondition, Reason::WrongCluster, message)
        .action("correct the addresses, or the cluster and region names that the client expects"))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// INV-67.
    #[test]
    fn every_expectation_must_hold() {
        let passes = |id: &str, pairs: &[(&'static str, &'static str)]| {
            let mut headers = HeaderMap::new();
            for (name, value) in pairs {
                headers.insert(*name, HeaderValue::from_static(value));
            }
            check(&headers, "prod", "east", || id.to_owned()).is_ok()
        };
        let all = [
            (EXPECT_CLUSTER_HEADER, "prod"),
            (EXPECT_REGION_HEADER, "east"),
            (EXPECT_ID_HEADER, "1f"),
        ];
        assert!(passes("1f", &[]) && passes("1f", &all));
        for at in 0..all.len() {
            let mut wrong = all;
            wrong[at].1 = "other";
            assert!(!passes("1f", &wrong), "{wrong:?}");
        }
        assert!(
            !passes("", &all),
            "a node without an ID may be founding another cluster"
        );
    }
}
