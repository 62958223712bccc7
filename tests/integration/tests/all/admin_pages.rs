//! The admin listener of a real node: which credentials each page needs, and what the console's queries return.

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use tidemark_client::{Family, Permission, RowMutation, TableSpec, Timestamp, ValueType};
use tidemark_harness::ready::wait_for;
use tidemark_harness::{TlsFiles, WorldOptions, https_get};
use tidemark_integration::cluster::{TIMEOUT, TestCluster, run_test};

const MONITOR_PAGES: [&str; 6] = [
    "/metrics",
    "/status",
    "/api/overview",
    "/api/history?seconds=60",
    "/api/tablets",
    "/api/tables",
];

/// The row key is `a`, the byte 0xff and `<`.
const CELL_PAGES: [&str; 3] = [
    "/api/rows?table=t&prefix=a",
    "/api/row?table=t&row=a%5Cxff%3C",
    "/api/readings?table=t&row=a%5Cxff%3C&family=m&qualifier=v&start=0&end=2592000000000",
];

const HOUR_MICROS: i64 = 3_600_000_000;

#[derive(Clone, Copy)]
struct Visitor<'a> {
    address: &'a str,
    files: &'a TlsFiles,
    token: Option<&'a str>,
}

impl Visitor<'_> {
    /// Returns the first response that is not 503, which a starved node may send, and checks its status.
    async fn get(&self, path: &str, expected: u16) -> Result<String> {
        let (status, body) = wait_for(path, TIMEOUT, || async {
            let (status, body) = https_get(self.files, self.address, path, self.token).await?;
            ensure!(status != 503, "{body}");
            Ok(Some((status, body)))
        })
        .await?;
        ensure!(status == expected, "{path}: {status} instead of {expected}: {body}");
        ensure!(
            self.token.is_none_or(|token| !body.contains(token)),
            "{path} shows the token"
        );
        Ok(body)
    }

    async fn json(&self, path: &str) -> Result<Value> {
        Ok(serde_json::from_str(&self.get(path, 200).await?)?)
    }

    async fn expect(&self, monitor_pages: u16, cell_pages: u16) -> Result<()> {
        for (paths, status) in [
            (&["/", "/console/main.js", "/healthz", "/readyz"][..], 200),
            (&MONITOR_PAGES[..], monitor_pages),
            (&CELL_PAGES[..], cell_pages),
        ] {
            for path in paths {
                self.get(path, status).await?;
            }
        }
        Ok(())
    }
}

/// Writes the values 0 to 719, one per hour for 30 days, and a row without the prefix `a`.
async fn create_table(cluster: &TestCluster) -> Result<()> {
    let spec = TableSpec::new("t", [Family::typed("m", ValueType::Int64)]).if_not_exists(true);
    cluster.clients[0].admin().create_table(spec).await?;
    let put = |row: RowMutation, hour: i64| row.put("m", "v", Timestamp::from_micros(hour * HOUR_MICROS), hour);
    let rows = [
        (0..720).fold(RowMutation::new(b"a\xff<"), put),
        put(RowMutation::new("b"), 1),
    ];
    Ok(cluster.clients[0].table("t").mutate_rows(&rows).await.into_result()?)
}

async fn check_cells(reader: Visitor<'_>) -> Result<()> {
    assert_eq!(reader.json(CELL_PAGES[0]).await?["rows"], json!([r"a\xff<"]));
    let newest = json!({"family": "m", "qualifier": "v", "micros": 719 * HOUR_MICROS, "type": "int64", "value": "719"});
    assert_eq!(reader.json(CELL_PAGES[1]).await?["cells"], json!([newest]));
    let buckets = reader.json(CELL_PAGES[2]).await?["buckets"].take();
    assert_eq!(buckets.as_array().map(Vec::len), Some(360));
    let second = json!({
        "micros": 2 * HOUR_MICROS,
        "first_micros": 2 * HOUR_MICROS,
        "last_micros": 3 * HOUR_MICROS,
        "cells": 2,
        "min": 2.0,
        "mean": 2.5,
        "max": 3.0,
    });
    assert_eq!(buckets[1], second);
    reader.get("/api/rows?table=other&prefix=", 403).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn pages_need_credentials_and_the_matching_grant() {
    run_test(async {
        let cluster = TestCluster::start(WorldOptions::one(1).secure()).await?;
        create_table(&cluster).await?;
        let (admin, certs) = (cluster.clients[0].admin(), cluster.world.certs()?);
        let token = admin.create_token("reader", None).await?;
        admin.grant("token:reader", &[Permission::Read], Some("t")).await?;
        admin.grant("cert:scraper", &[Permission::Monitor], None).await?;
        let (ca_only, scraper) = (certs.anonymous(), certs.client("scraper")?);
        let address = &cluster.world.regions[0].nodes[0].spec().admin;
        let visitor = |files, token| Visitor { address, files, token };

        visitor(&ca_only, None).expect(401, 401).await?;
        visitor(&ca_only, Some("tmk_wrong")).expect(401, 401).await?;
        let (monitor, reader) = (visitor(&scraper, None), visitor(&ca_only, Some(token.secret.expose())));
        monitor.expect(200, 403).await?;
        reader.expect(403, 200).await?;
        check_cells(reader).await?;

        wait_for("the overview to report the unreplicated table", TIMEOUT, || async {
            let overview = monitor.json("/api/overview").await?;
            let expected = "If east died now, you would lose all of table t.";
            ensure!(overview["sentence"] == expected, "{overview}");
            Ok(Some(()))
        })
        .await?;

        admin.revoke_token("reader").await?;
        wait_for("the revocation", TIMEOUT, || async {
            reader.get(CELL_PAGES[0], 401).await.map(Some)
        })
        .await?;
        Ok(())
    })
    .await;
}
