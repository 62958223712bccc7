//! A secure node accepts JWTs from its configured keys, table grants suffice for the CLI's data commands, and no secret
//! reaches a log. A peer's changes of the policy are audited.

use anyhow::{Result, ensure};
use jsonwebtoken::{Algorithm, EncodingKey, Header};
use serde_json::json;
use std::fs;
use tidemark_client::{Permission, Timestamp};
use tidemark_harness::WorldOptions;
use tidemark_harness::ready::wait_for;
use tidemark_integration::cluster::{TABLE, TIMEOUT, TestCluster, run_test};

fn sign(key: &rcgen::KeyPair) -> Result<String> {
    let expiry = Timestamp::now().as_micros() / 1_000_000 + 3_600;
    let claims = json!({"iss": "idp", "aud": "db", "sub": "ada", "roles": ["bi"], "exp": expiry});
    let key = EncodingKey::from_ec_der(&key.serialize_der());
    Ok(jsonwebtoken::encode(&Header::new(Algorithm::ES256), &claims, &key)?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tokens_and_jwts_work_with_table_grants_and_reach_no_log() {
    run_test(async {
        let dir = tempfile::tempdir()?;
        let path = |name: &str| dir.path().join(name).display().to_string();
        let generate = || rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256);
        let (old_key, new_key) = (generate()?, generate()?);
        fs::write(path("keys.pem"), old_key.public_key_pem())?;
        let extra_config = format!(
            "[auth]\njwt_keys = {:?}\njwt_issuer = 'idp'\njwt_audience = 'db'\njwt_groups_claim = 'roles'\n\
             [log]\nlevel = 'trace,h2=trace'\n",
            path("keys.pem")
        );
        let options = WorldOptions {
            extra_config,
            ..WorldOptions::one(1).secure()
        };
        let cluster = TestCluster::start(options).await?;
        cluster.create(&[]).await?;
        let admin = cluster.clients[0].admin();
        let token = admin.create_token("job", None).await?;
        admin.grant("token:job", &[Permission::Write], Some(TABLE)).await?;
        admin.grant("group:bi", &[Permission::Read], Some(TABLE)).await?;
        let secrets = [token.secret.expose().to_owned(), sign(&old_key)?, sign(&new_key)?];
        for (file, secret) in ["job", "old", "new"].into_iter().zip(&secrets) {
            fs::write(path(file), secret)?;
        }

        let (cli, ca) = (cluster.cli(0)?, cluster.world.certs()?.ca().display().to_string());
        let with = |file: &str, command: &[&str]| {
            let (file, flags) = (path(file), ["--timeout", "60s", "--ca", &ca, "--token-file"]);
            let all = [&flags[..], &[file.as_str()], command].concat();
            Vec::from_iter(all.into_iter().map(str::to_owned))
        };
        let (get, export) = (["get", TABLE, "row"], path("export.jsonl"));
        cli.ok(&with("job", &["put", TABLE, "row", "m:q=reading"])).await?;
        ensure!(cli.ok(&with("old", &get)).await?.contains("reading"));
        ensure!(cli.ok(&with("old", &["scan", TABLE])).await?.contains("reading"));
        cli.ok(&with("old", &["export", TABLE, "--prefix", "row", "--to", &export]))
            .await?;
        cli.ok(&with("job", &["import", &export, "--table", TABLE])).await?;
        let denied = cli.run(&with("job", &get)).await?;
        ensure!(denied.stderr.contains("access grant read --to token:job"), "{denied:?}");

        fs::write(path("keys.pem"), new_key.public_key_pem())?;
        wait_for("the new key", TIMEOUT, || async {
            cli.ok(&with("new", &get)).await.map(Some)
        })
        .await?;
        let rejected = cli.run(&with("old", &get)).await?;
        ensure!(rejected.stderr.contains("auth.jwt_keys"), "{rejected:?}");

        fs::write(path("keys.pem"), "damaged")?;
        wait_for("health to report the key file", TIMEOUT, || async {
            let findings = admin.health().await?.problems;
            Ok(findings
                .iter()
                .find(|finding| finding.kind == "JWT_KEYS_UNUSABLE")
                .map(drop))
        })
        .await?;

        // INV-104.
        ensure!(admin.drop_table(TABLE).await?.revoked == 2);
        cluster.create_empty(&[]).await?;
        cli.rejected(&with("new", &get), 1, &["access grant PERMISSION"])
            .await?;

        let node = &cluster.world.regions[0].nodes[0];
        let audit = wait_for("the last denial's record", TIMEOUT, || async {
            let audit = fs::read_to_string(node.data_dir().join("audit.log"))?;
            Ok(audit.contains("TOKEN_REJECTED").then_some(audit))
        })
        .await?;
        ensure!(
            audit.contains("Access.CreateToken") && audit.contains("ACCESS_DENIED"),
            "{audit}"
        );
        let log = String::from_utf8_lossy(&fs::read(node.log_path())?).into_owned();
        ensure!(log.contains("TRACE"));
        for output in [audit, log, denied.stderr, rejected.stderr] {
            ensure!(
                secrets
                    .iter()
                    .all(|secret| !output.contains(&secret[secret.len() - 24..]))
            );
        }
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_a_peer_changes_in_the_policy_is_audited() {
    run_test(async {
        let cluster = TestCluster::start(WorldOptions::two(1).secure()).await?;
        for (client, peer) in cluster.clients.iter().zip(["region:west", "region:east"]) {
            client
                .admin()
                .grant(peer, &[Permission::Replicate], Some(TABLE))
                .await?;
        }
        cluster.replicate(&[]).await?;
        let (west, path) = (
            cluster.clients[1].admin(),
            cluster.world.regions[0].nodes[0].data_dir().join("audit.log"),
        );
        let recorded = |change: &'static str| {
            let path = &path;
            let parts = ["\"region:west\"", "\"Import\"", change];
            wait_for(change, TIMEOUT, move || async move {
                let audit = fs::read_to_string(path)?;
                Ok(audit
                    .lines()
                    .find(|line| parts.iter().all(|part| line.contains(part)))
                    .map(drop))
            })
        };
        west.grant("group:bi", &[Permission::Read], Some(TABLE)).await?;
        recorded("grant read").await?;
        west.revoke("group:bi", &[Permission::Read], Some(TABLE)).await?;
        recorded("revoke read").await
    })
    .await;
}
