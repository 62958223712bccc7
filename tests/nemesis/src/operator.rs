//! Administrative steps around a run: creates peers and tables, waits for convergence and reads the final states.

use crate::load::{
    ADDED_FAMILIES, COUNT, FAMILY, LASTING, PROBE_SPLITS, PROBES, REGISTERS, RetryMode, TELEMETRY, TELEMETRY_SPLIT,
    TTL, connect,
};
use crate::plan::REGIONS;
use anyhow::{Context, Result, ensure};
use futures::TryStreamExt;
use std::time::Duration;
use tidemark_checkers::history::{self, FinalState, SeenRow, TableState};
use tidemark_client::{Client, Digest, Family, Peer, Row, ScanRequest, StreamState, TableSpec, Timestamp, ValueType};
use tidemark_harness::ready::wait_for;
use tidemark_harness::schema::{self, META, META_VERSIONS};

/// The replicated tables.
pub const REPLICATED: [&str; 2] = [REGISTERS, TELEMETRY];

/// Timeout for new links to start streaming.
const LINK_TIMEOUT: Duration = Duration::from_secs(60);

/// An admin client for each region.
#[derive(Debug)]
pub struct Operator {
    clients: Vec<Client>,
}

impl Operator {
    /// Registers the regions as peers, and creates the table of the probes in each.
    pub async fn connect(addresses: &[Vec<String>]) -> Result<Operator> {
        let mut clients = Vec::new();
        for (region, of_region) in addresses.iter().enumerate() {
            clients.push(connect(region, of_region, RetryMode::Idempotent).await?);
        }
        let operator = Operator { clients };
        for (here, there) in [(0, 1), (1, 0)] {
            let peer = Peer::new(REGIONS[there], there as u32 + 1, addresses[there].clone());
            let added = operator.clients[here].admin().add_peer(peer).await;
            added.with_context(|| format!("peer add in {}", REGIONS[here]))?;
        }
        for region in 0..REGIONS.len() {
            let newest = Family::new(FAMILY).max_versions(1);
            operator.create(region, PROBES, &PROBE_SPLITS, vec![newest]).await?;
        }
        Ok(operator)
    }

    /// Like [`Operator::connect`], but also creates the replicated tables and waits until their links are streaming.
    pub async fn set_up(addresses: &[Vec<String>]) -> Result<Operator> {
        let operator = Operator::connect(addresses).await?;
        let mut registers = Family::new(FAMILY);
        registers.types.overrides.insert(COUNT.into(), ValueType::Int64);
        for (name, splits, families) in [
            (REGISTERS, vec![], vec![registers]),
            (TELEMETRY, vec![TELEMETRY_SPLIT], schema::families(TTL)),
        ] {
            operator.create(0, name, &splits, families).await?;
            let admin = operator.clients[0].admin();
            admin
                .enable_replication(name, REGIONS[1])
                .await
                .context("replication enable")?;
        }
        wait_for("both links to run", LINK_TIMEOUT, || operator.quiescent()).await?;
        Ok(operator)
    }

    /// The client of a region.
    pub fn client(&self, region: usize) -> &Client {
        &self.clients[region]
    }

    async fn create(&self, region: usize, name: &str, splits: &[&str], families: Vec<Family>) -> Result<()> {
        let spec = TableSpec::new(name, families)
            .split_at(splits)
            // Makes the request safe to retry.
            .if_not_exists(true)
            .local(name == PROBES)
            .max_future(2 * LASTING);
        let created = self.clients[region].admin().create_table(spec).await;
        created.with_context(|| format!("table create {name} in {}", REGIONS[region]))?;
        Ok(())
    }

    /// Succeeds if every link is streaming, without lag or quarantined rows.
    async fn quiescent(&self) -> Result<Option<()>> {
        for (client, name) in self.clients.iter().zip(REGIONS) {
            let links = client.admin().replication_status(None, false).await?;
            ensure!(links.len() == REPLICATED.len(), "{name} has {} links", links.len());
            for link in links {
                ensure!(
                    link.lag_ms == 0
                        && link.state() == StreamState::Streaming
                        && link.sync.is_none()
                        && link.rows_quarantined == 0,
                    "{name}'s {} is {} {}: lag {} ms, {} rows in quarantine",
                    link.table,
                    link.state(),
                    link.cause,
                    link.lag_ms,
                    link.rows_quarantined
                );
            }
        }
        Ok(Some(()))
    }

    /// Waits until replication is quiescent and the regions' digests match (O14).
    pub async fn converge(&self, limit: Duration) -> Result<()> {
        wait_for("the regions to converge", limit, || async {
            self.quiescent().await?;
            for table in REPLICATED {
                let [east, west] = self.digests(table, Timestamp::now().as_micros()).await?;
                ensure!(
                    east == west,
                    "digests of {table} differ: east {} rows {} cells, west {} rows {} cells",
                    east.rows,
                    east.cells,
                    west.rows,
                    west.cells
                );
            }
            Ok(Some(()))
        })
        .await
    }

    async fn digests(&self, table: &str, now_micros: i64) -> Result<[Digest; 2]> {
        let [east, west] = [0, 1].map(|region| self.clients[region].table(table));
        let (east, west) = tokio::join!(
            east.digest(Vec::new(), Some(Timestamp::from_micros(now_micros))),
            west.digest(Vec::new(), Some(Timestamp::from_micros(now_micros)))
        );
        Ok([east?, west?])
    }

    /// Reads the full content of the replicated tables in each region.
    pub async fn final_states(&self) -> Result<Vec<FinalState>> {
        // The scans run at different times, so the states are those after the last expiring reading has gone.
        let now_micros = Timestamp::now().as_micros() + TTL.as_micros() as i64;
        let mut states: Vec<FinalState> = REGIONS
            .iter()
            .map(|region| FinalState {
                region: (*region).to_owned(),
                now_micros,
                ..FinalState::default()
            })
            .collect();
        for table in REPLICATED {
            let digests = self.digests(table, now_micros).await?;
            for ((state, client), digest) in states.iter_mut().zip(&self.clients).zip(digests) {
                let scanned = client
                    .table(table)
                    .scan(ScanRequest::all())
                    .try_collect::<Vec<Row>>()
                    .await;
                let rows = scanned.with_context(|| format!("the scan of {table} in {} failed", state.region))?;
                state.tables.push(TableState {
                    table: table.to_owned(),
                    rows: rows.iter().filter_map(|row| seen(table, row, now_micros)).collect(),
                    content_hash: Some(hex::encode(digest.content_hash)),
                    commit_ts_hash: Some(hex::encode(digest.commit_ts_hash)),
                });
            }
        }
        Ok(states)
    }

    /// Compares the replicas of each tablet. Clients see only leaders, so a follower could lose data unnoticed.
    pub async fn scrub(&self) -> Result<()> {
        for (client, region) in self.clients.iter().zip(REGIONS) {
            for table in REPLICATED {
                let findings = client.admin().scrub_table(table, |_| {}).await?.findings;
                ensure!(
                    findings.is_empty(),
                    "the scrub of {table} in {region} found {findings:?}"
                );
            }
        }
        Ok(())
    }

    /// The table definitions for the history.
    pub fn tables() -> Vec<history::Table> {
        let family = |name: &str| history::Family {
            name: name.to_owned(),
            ..history::Family::default()
        };
        let table = |name: &str, families| history::Table {
            name: name.to_owned(),
            regions: REGIONS.map(str::to_owned).to_vec(),
            families,
        };
        let mut telemetry = vec![
            history::Family {
                ttl_micros: Some(TTL.as_micros() as i64),
                ..family(FAMILY)
            },
            history::Family {
                max_versions: Some(META_VERSIONS),
                ..family(META)
            },
        ];
        telemetry.extend(ADDED_FAMILIES.map(family));
        vec![table(REGISTERS, vec![family(FAMILY)]), table(TELEMETRY, telemetry)]
    }
}

/// What is left of a row at `now_micros`.
fn seen(table: &str, row: &Row, now_micros: i64) -> Option<SeenRow> {
    let mut cells = crate::load::cells(row);
    if table == TELEMETRY {
        cells.retain(|cell| cell.family != FAMILY || cell.timestamp + TTL.as_micros() as i64 > now_micros);
    }
    let row = (&row.key).into();
    (!cells.is_empty()).then_some(SeenRow { row, cells })
}
