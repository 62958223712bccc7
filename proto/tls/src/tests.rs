//! Handshakes and reloads over in-memory connections.

use crate::stream::REMOVED_CA_GRACE;
use crate::*;
use rustls::CipherSuite;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::{fs, io};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};

const EAST: &str = "tidemark://prod/node/east";
const INGEST: &str = "tidemark://prod/client/ingest";

type Stream = TlsStream<DuplexStream>;

/// One side's files.
struct Side(TempDir);

impl Side {
    fn new(ca: &Authority, identity: &str) -> Side {
        let side = Side(tempfile::tempdir().unwrap());
        side.trust(&[ca]);
        side.install(&issue(ca, identity));
        side
    }

    fn trust(&self, authorities: &[&Authority]) {
        let bundle: String = authorities.iter().map(|ca| ca.cert_pem()).collect();
        fs::write(self.files().ca, bundle).unwrap();
    }

    fn install(&self, issued: &Issued) {
        issued.save(self.0.path(), "own").unwrap();
    }

    fn files(&self) -> TlsFiles {
        TlsFiles {
            ca: self.0.path().join("ca.crt"),
            cert: Some(self.0.path().join("own.crt")),
            key: None,
        }
    }

    fn load(&self) -> Tls {
        Tls::load(self.files()).unwrap()
    }
}

fn authority() -> Authority {
    Authority::create("prod", 30).unwrap()
}

fn issue(ca: &Authority, identity: &str) -> Issued {
    ca.issue(&identity.parse().unwrap(), &["db.example".into()], 1).unwrap()
}

fn expired(ca: &Authority, identity: &str) -> Issued {
    ca.issue_between(&identity.parse().unwrap(), &[], 0..86_400).unwrap()
}

/// Returns the client's and the server's end, or the client's error.
async fn connect_to(
    host: &str,
    client: &Tls,
    expected: ExpectedServer,
    server: &Tls,
) -> Result<(Stream, Stream), TlsError> {
    let (near, far) = duplex(1 << 16);
    let accepting = async {
        let (mut stream, _) = server.acceptor(Protocol::Http2).unwrap().accept(far).await?;
        // Stands in for the settings of an HTTP/2 server.
        stream.write_u8(0).await?;
        io::Result::Ok(stream)
    };
    let (connector, address) = (client.connector(expected, Protocol::Http2), format!("{host}:7311"));
    let (near, far) = tokio::join!(connector.connect(&address, near), accepting);
    let mut near = near.map_err(|error| handshake_error(&error).expect("a TLS error").clone())?;
    near.read_u8().await.unwrap();
    Ok((near, far.unwrap()))
}

async fn connect(client: &Tls, server: &Tls) -> Result<(Stream, Stream), TlsError> {
    connect_to("10.0.0.1", client, ExpectedServer::region("east"), server).await
}

async fn transfer(from: &mut Stream, to: &mut Stream) -> io::Result<()> {
    from.write_u8(7).await?;
    assert_eq!(to.read_u8().await?, 7);
    Ok(())
}

#[track_caller]
fn assert_fails<T: std::fmt::Debug>(outcome: Result<T, TlsError>, part: &str) {
    let error = outcome.unwrap_err().to_string();
    assert!(error.contains(part), "{error}");
}

#[tokio::test(start_paused = true)]
async fn each_side_learns_the_identity_of_the_other() {
    let ca = authority();
    let (client, server) = (Side::new(&ca, INGEST), Side::new(&ca, EAST));
    let (mut near, mut far) = connect(&client.load(), &server.load()).await.unwrap();
    assert_eq!(near.peer_certificate().unwrap().identity, EAST.parse().ok());
    assert_eq!(far.peer_certificate().unwrap().identity, INGEST.parse().ok());
    transfer(&mut near, &mut far).await.unwrap();
    let preferred = material::PROVIDER.cipher_suites[0].suite();
    assert_eq!(preferred, CipherSuite::TLS13_AES_128_GCM_SHA256);
}

/// INV-62
#[tokio::test(start_paused = true)]
async fn a_server_of_another_cluster_region_role_or_ca_is_refused() {
    let ca = authority();
    let (client, server) = (Side::new(&ca, INGEST), Side::new(&ca, EAST));
    for (issued, part) in [
        (
            issue(&ca, "tidemark://test/node/east"),
            "names tidemark://test/node/east",
        ),
        (issue(&ca, "tidemark://prod/node/west"), "region east in cluster prod"),
        (
            issue(&ca, "tidemark://prod/admin/east"),
            "key usage for server authentication",
        ),
        (issue(&authority(), EAST), "not signed by a CA in the CA file"),
        (expired(&ca, EAST), "expired at 1970-01-02"),
    ] {
        server.install(&issued);
        assert_fails(connect(&client.load(), &server.load()).await, part);
    }
}

/// Another CA may give every certificate both key usages, which leaves only the role to tell a client from a node.
#[test]
fn only_a_node_is_a_server() {
    let admin = issue(&authority(), "tidemark://prod/admin/east").certificate;
    assert_fails(ExpectedServer::region("east").check(&admin), "admin/east");
}

#[tokio::test(start_paused = true)]
async fn the_host_name_is_checked_unless_a_cluster_is_expected() {
    let side = Side::new(&authority(), EAST);
    let (server, anonymous) = (
        side.load(),
        TlsFiles {
            cert: None,
            ..side.files()
        },
    );
    let (client, any) = (Tls::load(anonymous).unwrap(), ExpectedServer::default);
    let (_, far) = connect_to("db.example", &client, any(), &server).await.unwrap();
    assert!(far.peer_certificate().is_none());
    assert_fails(
        connect_to("[::1]", &client, any(), &server).await,
        "not valid for the host ::1",
    );
    let prod = ExpectedServer {
        cluster: Some("prod".into()),
        region: None,
    };
    connect_to("[::1]", &client, prod, &server).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_refused_client_certificate_fails_the_connect_and_not_the_first_request() {
    let ca = authority();
    let (client, server) = (Side::new(&ca, INGEST), Side::new(&ca, EAST));
    for (issued, part) in [
        (issue(&authority(), INGEST), "refused our certificate, which no CA"),
        (expired(&ca, INGEST), "refused our certificate, which has expired"),
    ] {
        client.install(&issued);
        assert_fails(connect(&client.load(), &server.load()).await, part);
    }
}

#[tokio::test(start_paused = true)]
async fn each_side_of_a_plaintext_mismatch_is_told() {
    let tls = Side::new(&authority(), EAST).load();
    let (near, mut far) = duplex(1 << 16);
    far.write_all(b"\0\0\0\x04\0\0\0\0\0").await.unwrap();
    let connector = tls.connector(ExpectedServer::default(), Protocol::Http2);
    let error = connector.connect("db.example:1", near).await.unwrap_err();
    assert_eq!(handshake_error(&error), Some(&TlsError::Plaintext));

    let (near, far) = duplex(1 << 16);
    let acceptor = tls.acceptor(Protocol::Http2).unwrap();
    let requesting = async {
        let (mut client, connection) = h2::client::handshake(near).await.unwrap();
        let (response, _) = client.send_request(Default::default(), true).unwrap();
        tokio::join!(response, connection).0.unwrap_err()
    };
    let (error, accepted) = tokio::join!(requesting, acceptor.accept(far));
    assert_eq!(handshake_error(&error), Some(&TlsError::TlsRequired));
    assert_eq!(handshake_error(&accepted.unwrap_err()), Some(&TlsError::Plaintext));

    let (mut near, far) = duplex(1 << 16);
    near.write_all(b"GET / HTTP/1.1\r\n\r\n").await.unwrap();
    near.shutdown().await.unwrap();
    acceptor.accept(far).await.unwrap_err();
    let mut response = String::new();
    near.read_to_string(&mut response).await.unwrap();
    let (head, body) = response.split_once("\r\n\r\n").unwrap();
    assert!(head.ends_with(&format!("content-length: {}", body.len())), "{response}");
}

/// INV-62
#[tokio::test(start_paused = true)]
async fn connections_survive_a_rotation_until_their_ca_is_removed() {
    let (old, new) = (authority(), authority());
    let sides = [Side::new(&old, EAST), Side::new(&old, EAST)];
    let nodes = sides.each_ref().map(|side| Tls::load_node(side.files()).unwrap());
    let (mut near, mut far) = connect(&nodes[0], &nodes[1]).await.unwrap();
    let steps: [&dyn Fn(&Side); 3] = [
        &|side| side.trust(&[&old, &new]),
        &|side| side.install(&issue(&new, EAST)),
        &|side| side.trust(&[&new]),
    ];
    for step in steps {
        tokio::time::sleep(2 * REMOVED_CA_GRACE).await;
        for (side, node) in sides.iter().zip(&nodes) {
            step(side);
            assert_eq!((node.reload(), node.reload()), (Ok(true), Ok(false)));
            transfer(&mut near, &mut far).await.unwrap();
            connect(&nodes[0], &nodes[1]).await.unwrap();
            connect(&nodes[1], &nodes[0]).await.unwrap();
        }
    }
    tokio::time::sleep(REMOVED_CA_GRACE).await;
    assert!(near.write_u8(1).await.is_err() && far.write_u8(1).await.is_err());
    let stale = Side::new(&old, INGEST);
    stale.trust(&[&new]);
    assert_fails(connect(&stale.load(), &nodes[0]).await, "refused our certificate");
}

/// INV-62
#[tokio::test(start_paused = true)]
async fn a_revoked_server_is_refused_and_disconnected() {
    let ca = authority();
    let (client, server) = (Side::new(&ca, EAST).load(), Side::new(&ca, EAST).load());
    let (is_revoked, fingerprint) = (
        Arc::new(AtomicBool::new(false)),
        server.certificate().unwrap().fingerprint,
    );
    let flag = is_revoked.clone();
    client.refuse_servers(move |server| server.fingerprint == fingerprint && flag.load(Ordering::Relaxed));
    let (mut near, mut far) = connect(&client, &server).await.unwrap();
    transfer(&mut near, &mut far).await.unwrap();
    is_revoked.store(true, Ordering::Relaxed);
    let error = near.write_u8(1).await.unwrap_err();
    assert_eq!(
        handshake_error(&error),
        None,
        "earlier requests may have been processed"
    );
    assert_eq!(
        connect(&client, &server).await.unwrap_err(),
        TlsError::Revoked(fingerprint)
    );
}

/// INV-62
#[test]
fn a_bad_replacement_keeps_the_previous_certificate() {
    let ca = authority();
    let side = Side::new(&ca, EAST);
    let node = Tls::load_node(side.files()).unwrap();
    let (first, cert) = (node.certificate(), side.files().cert.unwrap());
    for (issued, part) in [
        (
            issue(&ca, "tidemark://prod/node/west"),
            "instead of tidemark://prod/node/east",
        ),
        (issue(&authority(), EAST), "not signed by a CA"),
        (expired(&ca, EAST), "expired"),
    ] {
        side.install(&issued);
        assert_fails(node.reload(), part);
    }
    let good = issue(&ca, EAST);
    fs::write(&cert, &good.cert_pem[..200]).unwrap();
    assert_fails(node.reload(), "truncated");
    fs::write(&cert, &good.cert_pem).unwrap();
    assert_fails(node.reload(), "the key does not belong to");
    assert_eq!((node.certificate(), node.revision()), (first, 0));
    side.install(&good);
    assert_eq!((node.reload(), node.revision()), (Ok(true), 1));
    assert_eq!(node.certificate().as_deref(), Some(&good.certificate));
}

/// INV-62
#[tokio::test(start_paused = true)]
async fn a_connection_lasts_no_longer_than_the_chain_of_its_server() {
    let ca = authority();
    let (client, server) = (Side::new(&ca, INGEST), Side::new(&ca, EAST));
    let mut leaf = ca.issue(&EAST.parse().unwrap(), &[], 9).unwrap();
    let sooner = Authority::create("prod", 5).unwrap();
    leaf.cert_pem += &(expired(&ca, EAST).cert_pem + sooner.cert_pem());
    server.install(&leaf);
    let (mut near, mut far) = connect(&client.load(), &server.load()).await.unwrap();
    assert_eq!(
        near.peer_certificate().unwrap().not_after,
        sooner.certificate().not_after
    );
    transfer(&mut near, &mut far).await.unwrap();
    near.expire_peer();
    assert!(near.write_u8(1).await.is_err());
}

/// Kubernetes updates a mounted secret in this way.
#[tokio::test(start_paused = true)]
async fn a_client_follows_a_swapped_symbolic_link_by_itself() {
    let (ca, root) = (authority(), tempfile::tempdir().unwrap());
    let (first, second, link) = (Side::new(&ca, INGEST), Side::new(&ca, INGEST), root.path().join("data"));
    symlink(first.0.path(), &link).unwrap();
    let files = TlsFiles {
        cert: Some(link.join("own.crt")),
        ..first.files()
    };
    let client = Tls::load(files).unwrap();
    fs::remove_file(&link).unwrap();
    symlink(second.0.path(), &link).unwrap();
    tokio::time::sleep(std::time::Duration::from_secs(1)).await;
    assert_eq!(client.revision(), 1);
    assert_eq!(client.certificate(), second.load().certificate());
}

#[test]
fn a_saved_authority_signs_from_a_bundle_and_keeps_keys_private() {
    let (ca, side) = (authority(), Side::new(&authority(), EAST));
    ca.save(side.0.path()).unwrap();
    side.trust(&[&authority(), &ca]);
    let loaded = Authority::load(side.0.path()).unwrap();
    assert_eq!(
        (loaded.certificate(), loaded.cluster()),
        (ca.certificate(), Some("prod"))
    );
    let issued = loaded
        .issue(&EAST.parse().unwrap(), &["::1".into(), "*.a.example".into()], 999)
        .unwrap();
    assert_eq!(issued.certificate.not_after, ca.certificate().not_after);
    assert_eq!(issued.certificate.hosts, ["::1", "*.a.example"]);
    side.install(&issued);
    Tls::load_node(side.files()).unwrap();
    for key in ["ca.key", "own.key"] {
        let mode = fs::metadata(side.0.path().join(key)).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
    }
    assert!(!format!("{loaded:?} {issued:?}").contains("PRIVATE"));
    assert_fails(ca.issue(&EAST.parse().unwrap(), &["a:7311".into()], 1), "omit the port");
}

#[test]
fn another_signature_does_not_change_the_fingerprint() {
    let side = Side::new(&authority(), INGEST);
    let path = side.files().cert.unwrap();
    let mut der = crate::material::parse_chain(&path, &fs::read(&path).unwrap()).unwrap()[0].to_vec();
    let fingerprint = Certificate::from_der(&der).unwrap().fingerprint;
    *der.last_mut().unwrap() ^= 1;
    assert_eq!(Certificate::from_der(&der).unwrap().fingerprint, fingerprint);
    let other = Side::new(&authority(), INGEST).load();
    assert_ne!(other.certificate().unwrap().fingerprint, fingerprint);
}

#[test]
fn a_key_in_place_of_its_path_is_not_shown() {
    let side = Side::new(&authority(), EAST);
    let pem = fs::read_to_string(side.0.path().join("own.key")).unwrap();
    let key = Some(pem.clone().into());
    let error = Tls::load(TlsFiles { key, ..side.files() }).unwrap_err();
    assert!(!format!("{error} {error:?}").contains(pem.lines().nth(1).unwrap()));
}

#[test]
fn identities_and_fingerprints_are_parsed_strictly() {
    assert_eq!(EAST.parse::<Identity>().unwrap().to_string(), EAST);
    for path in [
        "prod",
        "prod/node",
        "prod/node/",
        "prod/owner/a",
        "prod/node/a/b",
        "a@prod/node/b",
        "prod/node/%61",
    ] {
        assert!(format!("tidemark://{path}").parse::<Identity>().is_err(), "{path}");
    }
    let fingerprint = Fingerprint::of(b"");
    assert_eq!(fingerprint.to_string().parse(), Ok(fingerprint));
    assert!(["AB"; 32].join(":").parse::<Fingerprint>().is_err());
    assert!("abc".parse::<Fingerprint>().is_err());
}

#[test]
fn a_certificate_with_two_identities_has_none() {
    let mut params = rcgen::CertificateParams::default();
    params.subject_alt_names = [INGEST, EAST]
        .map(|uri| rcgen::SanType::URI(uri.try_into().unwrap()))
        .into();
    let signed = params.self_signed(&rcgen::KeyPair::generate().unwrap()).unwrap();
    assert_eq!(Certificate::from_der(signed.der()).unwrap().identity, None);
}
