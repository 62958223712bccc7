//! Which cluster the client expects at a region's addresses, and the request headers that say so (INV-67).
//!
//! The configured names are expected from the start. What is not configured is learned at first contact, and never
//! changes afterwards. The cluster ID counts only if no name identifies the region, because a rebuilt region keeps its
//! names but not its ID.

use crate::rpc::credentials::Presented;
use parking_lot::Mutex;
use std::fmt;
use std::sync::Arc;
use tidemark_proto::{
    ALLOW_STALE_HEADER, EXPECT_CLUSTER_HEADER, EXPECT_ID_HEADER, EXPECT_REGION_HEADER, IDENTITY_HEADER,
};
use tonic::metadata::{AsciiMetadataValue, MetadataMap};
use tonic::service::Interceptor;

/// The name of every cluster and region that has not been given one, so it identifies nothing.
const DEFAULT_NAME: &str = "local";

/// A cluster's names and ID. An empty field is unknown.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Identity {
    pub(crate) cluster: Arc<str>,
    pub(crate) region: Arc<str>,
    id: Arc<str>,
}

impl Identity {
    /// Reads the identity from the headers of a response to a probe.
    pub(crate) fn from_headers(headers: &MetadataMap) -> Option<Identity> {
        let mut parts = headers.get(IDENTITY_HEADER)?.to_str().ok()?.splitn(3, '/');
        Some(Identity {
            cluster: parts.next()?.into(),
            region: parts.next()?.into(),
            id: parts.next()?.into(),
        })
    }

    /// Adds the fields that only `other` has. Returns `None` if the two contradict each other.
    fn merge(&self, other: &Identity) -> Option<Identity> {
        let merge = |a: &Arc<str>, b: &Arc<str>| {
            if a.is_empty() {
                Some(b.clone())
            } else {
                (b.is_empty() || a == b).then(|| a.clone())
            }
        };
        Some(Identity {
            cluster: merge(&self.cluster, &other.cluster)?,
            region: merge(&self.region, &other.region)?,
            id: merge(&self.id, &other.id)?,
        })
    }
}

impl fmt::Display for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "region {} of cluster {}", self.region, self.cluster)?;
        match self.id.get(..8) {
            Some(id) => write!(f, " (ID {id})"),
            None => Ok(()),
        }
    }
}

/// What the client knows about one region's identity.
#[derive(Debug)]
pub(crate) struct Expectation {
    uses_id: bool,
    known: Mutex<Known>,
}

#[derive(Debug)]
struct Known {
    identity: Identity,
    headers: Arc<[(&'static str, AsciiMetadataValue)]>,
    /// A server has confirmed the identity.
    is_confirmed: bool,
}

impl Known {
    fn new(identity: Identity, is_confirmed: bool) -> Known {
        let fields = [
            (EXPECT_CLUSTER_HEADER, &identity.cluster),
            (EXPECT_REGION_HEADER, &identity.region),
            (EXPECT_ID_HEADER, &identity.id),
        ];
        let known = fields.into_iter().filter(|(_, value)| !value.is_empty());
        let headers = known.map(|(name, value)| (name, value.parse().expect("a valid name, or part of a header")));
        Known {
            headers: headers.collect(),
            identity,
            is_confirmed,
        }
    }
}

impl Expectation {
    pub(crate) fn new(cluster: Option<&str>, region: Option<&str>) -> Expectation {
        let identity = Identity {
            cluster: cluster.unwrap_or_default().into(),
            region: region.unwrap_or_default().into(),
            ..Identity::default()
        };
        Expectation {
            uses_id: cluster.into_iter().chain(region).all(|name| name == DEFAULT_NAME),
            known: Mutex::new(Known::new(identity, false)),
        }
    }

    pub(crate) fn identity(&self) -> Identity {
        self.known.lock().identity.clone()
    }

    /// Whether there is nothing left to learn.
    pub(crate) fn is_settled(&self) -> bool {
        let known = self.known.lock();
        known.is_confirmed && !(self.uses_id && known.identity.id.is_empty())
    }

    /// Whether the headers single out a region, so that a request may be sent to any address.
    pub(crate) fn is_specific(&self) -> bool {
        let known = &self.known.lock().identity;
        !if self.uses_id { &known.id } else { &known.region }.is_empty()
    }

    /// Adopts the identities that the seeds have reported, unless they contradict each other or an earlier contact.
    pub(crate) fn learn<'a>(&self, reported: impl IntoIterator<Item = &'a Identity>) -> bool {
        let mut known = self.known.lock();
        let merged = reported.into_iter().try_fold(known.identity.clone(), |merged, next| {
            let id = if self.uses_id { next.id.clone() } else { Arc::default() };
            merged.merge(&Identity { id, ..next.clone() })
        });
        merged.map(|identity| *known = Known::new(identity, true)).is_some()
    }

    /// The headers for a request with these credentials.
    pub(crate) fn headers(&self, presented: Arc<Presented>) -> Headers {
        let expected = self.known.lock().headers.clone();
        Headers {
            presented,
            expected,
            allow_stale: false,
        }
    }
}

/// Adds the token and the expected identity to every request of a channel.
#[derive(Clone, Debug)]
pub(crate) struct Headers {
    pub(crate) presented: Arc<Presented>,
    expected: Arc<[(&'static str, AsciiMetadataValue)]>,
    /// The request is a read that accepts a stale or incomplete copy.
    pub(crate) allow_stale: bool,
}

impl Interceptor for Headers {
    fn call(&mut self, mut request: tonic::Request<()>) -> Result<tonic::Request<()>, tonic::Status> {
        let metadata = request.metadata_mut();
        if let Some(bearer) = &self.presented.bearer {
            metadata.insert("authorization", bearer.clone());
        }
        for (name, value) in self.expected.iter() {
            metadata.insert(*name, value.clone());
        }
        if self.allow_stale {
            metadata.insert(ALLOW_STALE_HEADER, AsciiMetadataValue::from_static("true"));
        }
        Ok(request)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn identity(text: &str) -> Identity {
        let mut headers = MetadataMap::new();
        headers.insert(IDENTITY_HEADER, text.parse().unwrap());
        Identity::from_headers(&headers).unwrap()
    }

    #[test]
    fn the_id_counts_only_without_a_name() {
        for (cluster, region, uses_id) in [
            (None, None, true),
            (Some("local"), Some("local"), true),
            (None, Some("east"), false),
            (Some("prod"), None, false),
        ] {
            let expectation = Expectation::new(cluster, region);
            let names = format!("{}/{}", cluster.unwrap_or("c"), region.unwrap_or("r"));
            assert!(expectation.learn([&identity(&format!("{names}/1"))]) && expectation.is_settled());
            assert_eq!(expectation.learn([&identity(&format!("{names}/2"))]), !uses_id);
            assert!(!expectation.learn([&identity("other/other/1")]));
        }
    }

    #[test]
    fn the_id_of_a_cluster_that_is_still_starting_is_learned_later() {
        let expectation = Expectation::new(None, None);
        assert!(!expectation.learn([&identity("a/a/"), &identity("b/b/")]));
        assert!(expectation.learn([&identity("a/a/")]));
        assert!(!expectation.is_settled() && !expectation.is_specific());
        assert!(expectation.learn([&identity("a/a/1"), &identity("a/a/")]));
        assert!(expectation.is_settled() && expectation.is_specific());
    }
}
