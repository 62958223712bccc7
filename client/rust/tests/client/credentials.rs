//! Tokens and TLS: rotation, and failures that must be reported at once and cause no failover.

use crate::fake::{FakeRegion, eventually, options, without_hanging};
use crate::identity::{connect, put};
use futures::TryStreamExt;
use std::path::Path;
use tidemark_client::{ClientOptions, ErrorKind, Reason, RowMutation, SERVER_TIMESTAMP, ScanRequest, TlsFiles};
use tidemark_client::{Timestamp, WriterOptions};
use tidemark_tls::{Authority, Tls};

fn require(region: &FakeRegion, token: &str) {
    region.state.lock().security.token = Some(token.to_owned());
}

/// Issues a certificate for `identity`, such as `node/east`, into `dir`. The CA file there is `trusted`'s.
fn issue(issuer: &Authority, trusted: &Authority, dir: &Path, identity: &str) -> TlsFiles {
    let identity = format!("tidemark://test/{identity}").parse().unwrap();
    issuer.issue(&identity, &[], 1).unwrap().save(dir, "own").unwrap();
    std::fs::write(dir.join("ca.crt"), trusted.cert_pem()).unwrap();
    TlsFiles {
        ca: dir.join("ca.crt"),
        cert: Some(dir.join("own.crt")),
        key: None,
    }
}

/// Gives these nodes certificates from `issuer`, for their next connections.
fn secure(region: &FakeRegion, nodes: &[usize], issuer: &Authority, trusted: &Authority) {
    let (dir, mut state) = (tempfile::tempdir().unwrap(), region.state.lock());
    let tls = Tls::load(issue(issuer, trusted, dir.path(), &format!("node/{}", state.region))).unwrap();
    state.security.tls.extend(nodes.iter().map(|at| (*at, tls.clone())));
}

fn authority() -> Authority {
    Authority::create("test", 2).unwrap()
}

#[tokio::test]
async fn a_rotated_token_file_loses_and_repeats_nothing() {
    let east = FakeRegion::start("east", 2, &["row-005"]);
    east.fill(10);
    let file = tempfile::NamedTempFile::new().unwrap();
    let rotate = |token: &str| {
        std::fs::write(file.path(), format!("{token}\n")).unwrap();
        require(&east, token);
    };
    rotate("first");
    let client = connect(options(&[&east]).token_file(file.path())).await.unwrap();
    let table = client.table("t");

    let mut scan = table.scan(ScanRequest::prefix("row-"));
    scan.try_next().await.unwrap().unwrap();
    rotate("second");
    assert_eq!(scan.try_collect::<Vec<_>>().await.unwrap().len(), 9);

    let writer = table.writer(WriterOptions::default());
    for n in 0..5 {
        rotate(&format!("token-{n}"));
        let row = RowMutation::new("a").put("m", "q", SERVER_TIMESTAMP, n.to_string());
        without_hanging(writer.write(row).await.unwrap()).await.unwrap();
    }
    let values: Vec<u8> = east.state.lock().log.iter().map(|(_, value)| value[0]).collect();
    assert_eq!(values, b"01234");

    // An unchanged file gets no second try.
    let east = FakeRegion::start("east", 1, &[]);
    let client = connect(options(&[&east]).token_file(file.path())).await.unwrap();
    require(&east, "unknown to the client");
    assert_eq!(put(&client).await, Err(Reason::TokenRejected));
    assert_eq!(east.state.lock().security.rejections, 1);
}

#[tokio::test]
async fn a_rejected_token_fails_at_once_and_causes_no_failover() {
    let (east, west) = (FakeRegion::start("east", 1, &[]), FakeRegion::start("west", 1, &[]));
    require(&east, "good");
    let (rebuilt, survivor) = (FakeRegion::start("east", 1, &[]), FakeRegion::start("west", 1, &[]));
    require(&rebuilt, "none yet");
    let client = connect(options(&[&rebuilt, &survivor]).token("good")).await.unwrap();
    assert_eq!(
        client.active_region(),
        "west",
        "a new client starts where its token is known"
    );

    require(&west, "good");
    let error = connect(options(&[&east, &west]).token("bad")).await.unwrap_err();
    assert_eq!((error.kind(), error.region()), (ErrorKind::Unauthenticated, "east"));

    let client = connect(options(&[&east, &west]).token("good")).await.unwrap();
    require(&east, "revoked");
    // Two rejected probes in a row would make a region that cannot serve lose its client.
    let before = east.state.lock().security.rejections;
    eventually("three probes", || east.state.lock().security.rejections >= before + 3).await;
    assert_eq!(put(&client).await, Err(Reason::TokenRejected));
    let writer = client.table("t").writer(WriterOptions::default());
    let ticket = writer
        .write(RowMutation::new("a").put("m", "q", Timestamp::from_micros(7), "v"))
        .await
        .unwrap();
    assert_eq!(
        without_hanging(ticket).await.unwrap_err().reason(),
        Reason::TokenRejected
    );
    assert_eq!(client.active_region(), "east");
}

/// A region that is being rebuilt lacks the grant at first.
#[tokio::test]
async fn a_denial_is_reported_unless_another_region_has_the_grant() {
    let (east, west) = (FakeRegion::start("east", 1, &[]), FakeRegion::start("west", 1, &[]));
    let write = async || {
        let client = connect(options(&[&east, &west])).await.unwrap();
        let writer = client.table("t").writer(WriterOptions::default());
        let ticket = writer
            .write(RowMutation::new("a").put("m", "q", Timestamp::from_micros(7), "v"))
            .await
            .unwrap();
        without_hanging(ticket).await
    };
    east.state.lock().routing_rejected = Some("PERMISSION_DENIED");
    west.state.lock().routing_rejected = Some("PERMISSION_DENIED");
    assert_eq!(write().await.unwrap_err().kind(), ErrorKind::PermissionDenied);
    assert!(west.state.lock().log.is_empty());
    west.state.lock().routing_rejected = None;
    write().await.unwrap();
    assert!(!west.state.lock().log.is_empty());
}

#[tokio::test]
async fn tls_failures_are_reported_at_once_and_cause_no_failover() {
    let (ca, other, dir) = (authority(), authority(), tempfile::tempdir().unwrap());
    let files = issue(&ca, &ca, dir.path(), "client/app");
    let (east, west) = (FakeRegion::start("east", 1, &[]), FakeRegion::start("west", 1, &[]));
    secure(&west, &[0], &ca, &ca);
    let failure = async || {
        let error = connect(options(&[&east, &west]).tls(files.clone())).await.unwrap_err();
        assert_eq!(error.reason(), Reason::TlsFailed, "{error}");
        assert!(!error.action().is_empty());
        error.message().to_owned()
    };
    assert!(failure().await.contains("does not use TLS"));
    secure(&east, &[0], &other, &ca);
    assert!(failure().await.contains("not signed"));
    secure(&east, &[0], &ca, &other);
    assert!(failure().await.contains("refused our certificate"));

    let misnamed = ClientOptions::builder().region("east", west.addresses()).tls(files);
    assert_eq!(connect(misnamed).await.unwrap_err().reason(), Reason::WrongCluster);
    let plaintext = connect(options(&[&west])).await.unwrap_err();
    assert_eq!(plaintext.reason(), Reason::TlsFailed, "{plaintext}");
}

#[tokio::test]
async fn a_leader_with_a_bad_certificate_is_skipped() {
    let (ca, dir) = (authority(), tempfile::tempdir().unwrap());
    let (east, west) = (FakeRegion::start("east", 3, &[]), FakeRegion::start("west", 1, &[]));
    secure(&east, &[0], &authority(), &ca);
    secure(&east, &[1, 2], &ca, &ca);
    secure(&west, &[0], &ca, &ca);
    let files = issue(&ca, &ca, dir.path(), "client/app");
    let soon = std::time::Duration::from_millis(50);
    let options = options(&[&east, &west])
        .failover_after(soon)
        .failover_stalled_after(soon);
    let client = connect(options.tls(files)).await.unwrap();
    assert_eq!(put(&client).await.unwrap(), "east");
    let before = east.state.lock().probes;
    eventually("four probes of both nodes", || east.state.lock().probes >= before + 8).await;
    assert_eq!(put(&client).await.unwrap(), "east");
}

#[tokio::test]
async fn a_new_client_certificate_replaces_open_connections() {
    let (ca, dir) = (authority(), tempfile::tempdir().unwrap());
    let east = FakeRegion::start("east", 1, &[]);
    secure(&east, &[0], &ca, &ca);
    let files = issue(&ca, &ca, dir.path(), "client/app");
    let client = connect(options(&[&east]).tls(files)).await.unwrap();
    issue(&ca, &ca, dir.path(), "client/app");
    without_hanging(async {
        while east.state.lock().security.client_certificates.len() < 2 {
            put(&client).await.unwrap();
            tokio::time::sleep(std::time::Duration::from_millis(20)).await;
        }
    })
    .await;
}
