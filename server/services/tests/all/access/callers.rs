//! How callers are identified, what they can learn about other tables, and what the audit log keeps.

use super::{Client, audited, create_token, encode, grant};
use crate::world::World;
use crate::world::request::*;
use crate::world::secure::Security;
use serde_json::json;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tidemark_base::{Reason, RegionId};
use tidemark_catalog::access::Permission;
use tidemark_proto::v1;
use tidemark_tls::ConnectionInfo;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_token_works_at_once_on_every_node_and_only_nodes_can_forward() {
    let security = Security::create();
    let world = World::start_secure(&security, "east", RegionId(1), 3).await;
    world.nodes[0].tables().create_table(create("t", &[])).await.unwrap();
    for (index, node) in world.nodes.iter().enumerate() {
        let elsewhere = &world.nodes[(index + 1) % 3];
        let (secret, _) = create_token(elsewhere, &format!("w{index}"), Permission::Write, Some("t")).await;
        // A follower that believed this header would answer NOT_LEADER.
        let client = Client::new(&security, node, None).header("tidemark-forwarded", "1");
        let (client, request) = (client.bearer(&secret), write("t", vec![put("r", "m", "q", 1, "v")]));
        client.write(request).await;
        let denial = client.denial("Data/Read", read("t", &["r"])).await;
        let command = format!("tidemark access grant read --to token:w{index} --table t");
        assert!(denial.next_action().ends_with(&command), "{denial}");
    }

    // Without a quorum, a node cannot know that a token does not exist.
    world.nodes[1].kill().await;
    world.nodes[2].kill().await;
    let (access, connection) = (&world.nodes[0].context.access, ConnectionInfo::default());
    let unknown = access.authenticate(&connection, Some("Bearer tmk_unknown")).await;
    assert!(unknown.unwrap_err().kind().is_retryable());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_caller_learns_no_name_of_another_table() {
    let security = Security::create();
    let world = World::start_secure(&security, "east", RegionId(1), 1).await;
    let node = &world.nodes[0];
    for name in ["mine", "payroll"] {
        node.tables().create_table(create(name, &[])).await.unwrap();
    }
    grant(node, "cert:app", Permission::Write, Some("mine")).await;
    grant(node, "cert:app", Permission::Admin, Some("pay")).await;
    let app = Client::new(&security, node, Some("test/client/app"));

    let listed: v1::ListTablesResponse = app.call("Tables/ListTables", ()).await.unwrap();
    assert_eq!(Vec::from_iter(listed.tables.iter().map(|table| &table.name)), ["mine"]);
    let tables = vec!["mine".into(), "nothing".into(), "payroll".into()];
    let request = v1::ProbeRequest { tables, wait_ms: 0 };
    let probed: v1::ProbeResponse = app.call("Cluster/Probe", request).await.unwrap();
    let echo = |name: &str| v1::TableProbe {
        name: name.into(),
        ..v1::TableProbe::default()
    };
    assert_eq!(probed.tables[0].replica_sets.len(), 1);
    assert_eq!(probed.tables[1..], [echo("nothing"), echo("payroll")]);

    let existing = app.denial("Data/Scan", scan("payroll")).await.to_string();
    let missing = app.denial("Data/Scan", scan("nothing")).await.to_string();
    assert_eq!(existing.replace("payroll", "nothing"), missing);

    let row = || write("pay", vec![put("r", "m", "q", 1, "v")]);
    let streamed = v1::WriteStreamRequest {
        timeout_ms: 0,
        id: 1,
        write: Some(row()),
    };
    let root = Client::new(&security, node, Some("test/admin/root"));
    for (method, message) in [
        ("Data/Write", encode(&row())),
        ("Data/WriteStream", encode(&streamed)),
        ("Data/Scan", encode(&scan("pay"))),
        ("Tables/DropTable", encode(&v1::DropTableRequest { name: "pay".into() })),
    ] {
        for (client, is_told) in [(&app, false), (&root, true)] {
            let error = client.call_raw(method, message.clone()).await.unwrap_err();
            let found = (error.reason(), error.to_string().contains("payroll"));
            assert_eq!(found, (Reason::TableNotFound, is_told), "{method}: {error}");
        }
    }
    let record =
        json!({"caller": "cert:app", "method": "Tables.DropTable", "table": "pay", "outcome": "TABLE_NOT_FOUND"});
    audited(node, record).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_token_outranks_the_certificate_and_reaches_no_record() {
    let security = Security::create();
    let world = World::start_secure(&security, "east", RegionId(1), 1).await;
    let node = &world.nodes[0];
    let root = Client::new(&security, node, Some("test/admin/root"));
    let request = v1::CreateTokenRequest {
        name: "job".into(),
        ttl_ms: Some(3_600_000),
        grants: Vec::new(),
    };
    let token: v1::CreateTokenResponse = root.call("Access/CreateToken", request).await.unwrap();
    let (secret, jwt) = (token.secret, security.jwt("ada", &["ops"]));
    grant(node, "group:ops", Permission::Monitor, None).await;

    let (job, ada) = (root.clone().bearer(&secret), root.clone().bearer(&jwt));
    let me: v1::WhoAmIResponse = job.call("Access/WhoAmI", ()).await.unwrap();
    assert_eq!(
        (&me.caller[..], me.privileges.len(), me.expires_ms),
        ("token:job", 0, token.expires_ms)
    );
    let me: v1::WhoAmIResponse = ada.call("Access/WhoAmI", ()).await.unwrap();
    assert_eq!(
        (me.principals.join(" "), me.privileges.len()),
        ("jwt:ada group:ops".into(), 1)
    );

    // Only a caller with a grant makes its connection trusted.
    for (bearer, is_trusted) in [(&secret, false), (&jwt, true)] {
        let (connection, header) = (ConnectionInfo::default(), format!("Bearer {bearer}"));
        node.context
            .access
            .authenticate(&connection, Some(&header))
            .await
            .unwrap();
        assert_eq!(connection.trusted.load(Ordering::Relaxed), is_trusted);
    }

    let mut errors = Vec::new();
    for misplaced in [&secret, &jwt] {
        let request = v1::RevokeTokenRequest {
            token: misplaced.clone(),
        };
        errors.push(root.denial("Access/RevokeToken", request).await);
        let request = v1::GrantRequest {
            principal: format!("jwt:{misplaced}"),
            permissions: vec![v1::Permission::Read.into()],
            table: None,
        };
        errors.push(root.denial("Access/Grant", request).await);
    }
    security.clock.advance(Duration::from_secs(7_200));
    let malformed = root.clone().header("authorization", &secret);
    for client in [job, ada, malformed, root.clone().bearer(&format!("{secret}x"))] {
        errors.push(client.denial("Access/WhoAmI", ()).await);
        assert_eq!(errors.last().unwrap().reason(), Reason::TokenRejected);
    }
    // A certificate also expires on a connection that is already open.
    security.clock.advance(Duration::from_secs(86_400));
    assert_eq!(
        root.denial("Access/WhoAmI", ()).await.reason(),
        Reason::CertificateRejected
    );

    audited(node, json!({"event": "denial", "outcome": "CERTIFICATE_REJECTED"})).await;
    let arguments = json!({"name": "job", "ttl_ms": 3_600_000, "grants": []});
    audited(
        node,
        json!({"method": "Access.CreateToken", "arguments": arguments, "outcome": "OK"}),
    )
    .await;
    let output = format!("{errors:?}{}", node.audit_log());
    assert!(!output.contains(&secret[4..]) && !output.contains(jwt.rsplit('.').next().unwrap()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_read_as_of_a_time_needs_the_history_permission() {
    let security = Security::create();
    let world = World::start_secure(&security, "east", RegionId(1), 1).await;
    let node = &world.nodes[0];
    node.tables().create_table(create("t", &[])).await.unwrap();
    grant(node, "cert:app", Permission::Read, Some("t")).await;
    let app = Client::new(&security, node, Some("test/client/app"));
    let (table, as_of_micros) = (|| "t".to_owned(), Some(1));
    let filter = || {
        Some(v1::Filter {
            as_of_micros,
            ..v1::Filter::default()
        })
    };
    for denial in [
        app.denial(
            "Data/Read",
            v1::ReadRequest {
                filter: filter(),
                ..read("t", &["r"])
            },
        )
        .await,
        app.denial(
            "Data/Scan",
            v1::ScanRequest {
                filter: filter(),
                ..scan("t")
            },
        )
        .await,
        app.denial(
            "Data/Count",
            v1::CountRequest {
                table: table(),
                filter: filter(),
                ..Default::default()
            },
        )
        .await,
        app.denial(
            "Data/ReadBackupPage",
            v1::ReadBackupPageRequest {
                table: table(),
                as_of_micros,
                ..Default::default()
            },
        )
        .await,
    ] {
        assert!(denial.next_action().contains("grant history"), "{denial}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rollup_needs_admin_on_its_source() {
    let security = Security::create();
    let world = World::start_secure(&security, "east", RegionId(1), 1).await;
    let node = &world.nodes[0];
    for name in ["mine", "payroll"] {
        node.tables().create_table(create(name, &[])).await.unwrap();
    }
    grant(node, "cert:app", Permission::Admin, Some("mine")).await;
    grant(node, "cert:app", Permission::Read, Some("payroll")).await;
    let app = Client::new(&security, node, Some("test/client/app"));
    let request = v1::AlterTableRequest {
        name: "mine".into(),
        rollup: Some(v1::Rollup {
            source: "payroll".into(),
            family: "m".into(),
            interval: Some(v1::rollup::Interval::BucketDays(1)),
            ..Default::default()
        }),
        ..Default::default()
    };
    let denial = app.denial("Tables/AlterTable", request.clone()).await;
    assert!(
        denial.next_action().ends_with("admin --to cert:app --table payroll"),
        "{denial}"
    );
    grant(node, "cert:app", Permission::Admin, Some("payroll")).await;
    let refusal = app.denial("Tables/AlterTable", request).await;
    assert!(
        refusal.message().contains("a rollup is a table of its own"),
        "{refusal}"
    );
}
