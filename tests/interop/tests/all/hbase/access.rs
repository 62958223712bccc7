//! With mutual TLS, a client can do what the token of its certificate has been granted, and nothing else.

use super::gateway::Gateway;
use super::jvm::{Java, file};
use anyhow::{Context, Result, ensure};
use std::fs;
use std::path::Path;
use tidemark_harness::{Certs, LoopbackNet, TlsFiles, WorldOptions};
use tidemark_integration::cluster::{TABLE, TestCluster};
use tidemark_tls::{Authority, Identity, Role};

/// Writes the key and the certificate into one file, as Java wants them, and returns its path.
fn keystore(files: TlsFiles, dir: &Path, name: &str) -> Result<String> {
    let (key, cert) = (files.key.context("no key")?, files.cert.context("no certificate")?);
    let path = dir.join(format!("{name}.pem"));
    fs::write(&path, [fs::read(key)?, fs::read(cert)?].concat())?;
    Ok(path.display().to_string())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn missing_grants_and_unknown_certificates_are_denied() -> Result<()> {
    let java = Java::compile(&["client-2.6.4"], "Permissions").await?;
    let cluster = TestCluster::start(WorldOptions::one(1).secure()).await?;
    let (certs, net) = (cluster.world.certs()?, LoopbackNet::claim()?);
    let dir = certs.dir().display();
    let admin = format!("--ca {dir}/ca.crt --cert {dir}/admin-root.crt");
    super::tidemark(&cluster, &format!("table create {TABLE} --family d {admin}")).await?;

    let (read, write) = (format!("--grant read:{TABLE}"), format!("--grant write:{TABLE}"));
    let (mut identities, mut keystores) = (String::new(), Vec::new());
    for (name, grants) in [
        ("writer", format!("{read} {write}")),
        ("reader", read),
        ("ungranted", String::new()),
    ] {
        let token = super::tidemark(&cluster, &format!("token create {name} {grants} {admin}")).await?;
        fs::write(certs.dir().join(format!("{name}.token")), token)?;
        identities += &format!("{name} = \"{name}.token\"\n");
        keystores.push(keystore(certs.client(name)?, java.dir(), name)?);
    }
    fs::write(certs.dir().join("identities.toml"), identities)?;
    keystores.push(keystore(certs.client("unmapped")?, java.dir(), "unmapped")?);
    // The right names, signed by another authority.
    let foreign = Certs::create(java.dir().join("foreign"), certs.cluster())?;
    keystores.push(keystore(foreign.client("writer")?, java.dir(), "foreign")?);

    let identity = Identity {
        cluster: certs.cluster().into(),
        role: Role::Node,
        name: "gateway".into(),
    };
    let issued = Authority::load(certs.dir())?.issue(&identity, &[net.ip(1)], 1)?;
    issued.save(certs.dir(), "gateway")?;
    let flags = format!(
        "--ca {dir}/ca.crt --tls-ca {dir}/ca.crt --tls-cert {dir}/gateway.crt --identities {dir}/identities.toml"
    );
    let gateway = Gateway::start_in(net, &cluster, &flags.split(' ').collect::<Vec<_>>()).await?;

    let (quorum, ca) = (gateway.quorum(), format!("{dir}/ca.crt"));
    let mut arguments = vec![quorum.as_str(), TABLE, ca.as_str()];
    arguments.extend(keystores.iter().map(String::as_str).chain(["anonymous", "plaintext"]));
    let outcomes = java.run(&arguments).await?;
    // "denied" is an AccessDeniedException. Java does not offer a certificate that the gateway would not trust.
    let expected = fs::read_to_string(file("permissions.txt"))?;
    ensure!(outcomes == expected.trim_end(), "the outcomes were:\n{outcomes}");
    let rows = super::tidemark(&cluster, &format!("scan {TABLE} {admin}")).await?;
    ensure!(
        !rows.is_empty() && rows.lines().all(|row| row.contains("writer")),
        "{rows}"
    );
    Ok(())
}
