//! The fake nodes' checks of a request's headers, and their TLS.

use super::{Node, State, rejection_with_reason};
use futures::{Stream, StreamExt};
use std::collections::{BTreeMap, BTreeSet};
use tidemark_client::Reason;
use tidemark_proto::{Accepted, EXPECT_CLUSTER_HEADER, EXPECT_ID_HEADER, EXPECT_REGION_HEADER, IDENTITY_HEADER};
use tidemark_tls::{Fingerprint, Protocol, Tls};
use tonic::metadata::MetadataMap;
use tonic::service::Interceptor;
use tonic::transport::server::TcpIncoming;
use tonic::{Request, Status};

/// Who the nodes are, and what they require of a client.
#[derive(Debug, Default)]
pub struct Security {
    pub cluster: String,
    pub id: String,
    /// The cluster ID of nodes that have been replaced by those of another cluster with the same names.
    pub foreign_ids: BTreeMap<usize, String>,
    /// The token that requests must have.
    pub token: Option<String>,
    /// The requests that were rejected for their token or their expectations.
    pub rejections: usize,
    /// The certificates of the nodes that use TLS.
    pub tls: BTreeMap<usize, Tls>,
    pub client_certificates: BTreeSet<Fingerprint>,
}

impl Node {
    fn identity(&self, state: &State) -> [String; 3] {
        let security = &state.security;
        let id = security.foreign_ids.get(&self.at).unwrap_or(&security.id);
        [security.cluster.clone(), state.region.clone(), id.clone()]
    }

    pub(super) fn identify(&self, state: &State, headers: &mut MetadataMap) {
        headers.insert(IDENTITY_HEADER, self.identity(state).join("/").parse().unwrap());
    }

    /// The node's connections, after a TLS handshake if it has a certificate.
    pub(super) fn accept(self, incoming: TcpIncoming) -> impl Stream<Item = std::io::Result<Accepted>> {
        incoming.filter_map(move |stream| {
            let (state, at) = (self.state.clone(), self.at);
            async move {
                let tls = state.lock().security.tls.get(&at).cloned();
                let Some(tls) = tls else {
                    return Some(Ok(Accepted(Box::new(stream.ok()?))));
                };
                let acceptor = tls.acceptor(Protocol::Http2).unwrap();
                let (stream, certificate) = acceptor.accept(stream.ok()?).await.ok()?;
                let fingerprint = certificate.map(|certificate| certificate.fingerprint);
                state.lock().security.client_certificates.extend(fingerprint);
                Some(Ok(Accepted(Box::new(stream))))
            }
        })
    }
}

impl Interceptor for Node {
    fn call(&mut self, request: Request<()>) -> Result<Request<()>, Status> {
        let mut state = self.state.lock();
        let header = |name: &str| request.metadata().get(name).map(|value| value.to_str().unwrap());
        let expected = [EXPECT_CLUSTER_HEADER, EXPECT_REGION_HEADER, EXPECT_ID_HEADER].map(header);
        let is_foreign = std::iter::zip(expected, self.identity(&state))
            .any(|(expected, own)| expected.is_some_and(|expected| expected != own));
        let bearer = state.security.token.as_ref().map(|token| format!("Bearer {token}"));
        let status = if is_foreign {
            rejection_with_reason("FAILED_PRECONDITION", Reason::WrongCluster.name(), None)
        } else if bearer.is_some_and(|bearer| header("authorization") != Some(bearer.as_str())) {
            let mut status = rejection_with_reason("UNAUTHENTICATED", Reason::TokenRejected.name(), None);
            self.identify(&state, status.metadata_mut());
            status
        } else {
            return Ok(request);
        };
        state.security.rejections += 1;
        Err(status)
    }
}
