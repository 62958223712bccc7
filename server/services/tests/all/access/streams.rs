//! INV-64: a revocation ends open streams, also idle ones and those that nobody reads.

use super::{Client, audited, change, create_token, encode, error, grant, revoke, settled, write_outcome};
use crate::world::request::*;
use crate::world::secure::Security;
use crate::world::{DEADLINE, World};
use bytes::Bytes;
use serde_json::json;
use std::time::Duration;
use tidemark_base::{ErrorKind, Reason, RegionId, Result};
use tidemark_catalog::access::{AccessChange, Permission};
use tidemark_proto::v1;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

struct Open {
    requests: mpsc::Sender<Bytes>,
    responses: Streaming<Bytes>,
}

impl Open {
    async fn new(client: &Client, method: &str) -> Open {
        let opening = settled(|| async {
            let (requests, queued) = mpsc::channel(1);
            let responses = client.open(method, ReceiverStream::new(queued)).await?;
            Ok(Open { requests, responses })
        });
        opening.await.unwrap()
    }

    /// A `WriteStream` that has written to table `t`.
    async fn writing(client: &Client) -> Open {
        let mut open = Open::new(client, "Data/WriteStream").await;
        open.write("t").await.unwrap();
        open
    }

    async fn write(&mut self, table: &str) -> Result<()> {
        let write = Some(write(table, vec![put("r", "m", "q", 1, "v")]));
        loop {
            let request = v1::WriteStreamRequest {
                timeout_ms: 0,
                id: 1,
                write: write.clone(),
            };
            let _ = self.requests.send(encode(&request)).await;
            match write_outcome(self.responses.message().await.map_err(error)?.unwrap()) {
                Err(error) if error.kind().is_retryable() => {}
                outcome => return outcome,
            }
        }
    }
}

/// Reads a stream to its end, which must be a revocation. Returns the bytes that came before it.
async fn revoked(responses: &mut Streaming<Bytes>, cause: &str) -> usize {
    let mut bytes = 0;
    let error = loop {
        match tokio::time::timeout(DEADLINE, responses.message()).await.expect(cause) {
            Ok(message) => bytes += message.expect("the stream must not look complete").len(),
            Err(status) => break error(status),
        }
    };
    // Writes in flight may have been applied.
    assert_eq!(
        (error.kind(), error.reason()),
        (ErrorKind::UnknownOutcome, Reason::AccessRevoked),
        "{error}"
    );
    assert!(error.message().contains(cause), "{error}");
    bytes
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_kind_of_revocation_ends_its_idle_streams_and_no_others() {
    let security = Security::create();
    let world = World::start_secure(&security, "east", RegionId(1), 1).await;
    let node = &world.nodes[0];
    node.tables().create_table(create("t", &[])).await.unwrap();
    for principal in ["cert:a", "cert:b", "cert:c", "jwt:ada"] {
        grant(node, principal, Permission::Write, Some("t")).await;
    }
    let (secret, hash) = create_token(node, "job", Permission::Write, Some("t")).await;
    let certified = |identity| Client::new(&security, node, Some(identity));
    let bearer = |secret: &str| Client::new(&security, node, None).bearer(secret);
    let (b, own, peer) = (
        certified("test/client/b"),
        certified("test/node/east"),
        certified("test/node/west"),
    );
    let mut by_grant = Open::writing(&certified("test/client/a")).await;
    let mut by_certificate = Open::writing(&b).await;
    let mut by_token = Open::writing(&bearer(&secret)).await;
    let mut by_jwt = Open::writing(&bearer(&security.jwt("ada", &[]))).await;
    let mut survivor = Open::writing(&certified("test/client/c")).await;
    // A request whose body is withheld must not outlive its credentials either.
    let holder = own.clone();
    let withheld = tokio::spawn(async move {
        let path = "/tidemark.internal.v1.Internode/ProposeCatalog";
        settled(|| holder.open(path, futures::stream::pending()))
            .await
            .map(drop)
    });
    let mut raft = Open::new(&own, "/tidemark.internal.v1.Internode/RaftStream").await;
    let mut ship = Open::new(&peer, "/tidemark.region.v1.Region/Ship").await;

    // Every message is checked, and a denied one does not end the stream.
    assert_eq!(survivor.write("u").await.unwrap_err().reason(), Reason::AccessDenied);

    revoke(node, "cert:a", Permission::Write, Some("t")).await;
    change(node, AccessChange::RevokeToken(hash)).await;
    for client in [&b, &own, &peer] {
        change(node, AccessChange::RevokeCertificate(client.fingerprint.unwrap())).await;
    }
    security.clock.advance(Duration::from_secs(61));
    // A message that beats the periodic check is not written either.
    assert_eq!(by_jwt.write("t").await.unwrap_err().reason(), Reason::AccessRevoked);
    revoked(&mut by_grant.responses, "cert:a lacks the write permission").await;
    revoked(&mut by_token.responses, "has been revoked").await;
    for open in [&mut by_certificate, &mut raft, &mut ship] {
        revoked(&mut open.responses, "has been revoked").await;
    }
    let reason = withheld.await.unwrap().unwrap_err().reason();
    assert!([Reason::AccessRevoked, Reason::CertificateRejected].contains(&reason));

    survivor.write("t").await.unwrap();
    security.clock.advance(Duration::from_secs(2 * 86_400));
    revoked(&mut survivor.responses, "the certificate of cert:c has expired").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_scan_ends_while_its_client_is_not_reading() {
    const ROWS: usize = 48;
    let security = Security::create();
    let world = World::start_secure(&security, "east", RegionId(1), 1).await;
    let node = &world.nodes[0];
    node.tables().create_table(create("t", &[])).await.unwrap();
    let (root, value) = (
        Client::new(&security, node, Some("test/admin/root")),
        "v".repeat(1 << 20),
    );
    for row in 0..ROWS {
        let request = write("t", vec![put(&row.to_string(), "m", "q", 1, &value)]);
        root.write(request).await;
    }
    grant(node, "cert:app", Permission::Read, Some("t")).await;
    let app = Client::new(&security, node, Some("test/client/app"));
    let scanning = settled(|| app.open("Data/Scan", futures::stream::iter([encode(&scan("t"))])));
    let mut responses = scanning.await.unwrap();
    responses.message().await.unwrap().unwrap();

    revoke(node, "cert:app", Permission::Read, Some("t")).await;
    audited(
        node,
        json!({"method": "Data.Scan", "table": "t", "outcome": "ACCESS_REVOKED"}),
    )
    .await;
    let bytes = revoked(&mut responses, "lacks the read permission").await;
    assert!(bytes < (ROWS - 1) << 20, "{bytes} bytes arrived");
}
