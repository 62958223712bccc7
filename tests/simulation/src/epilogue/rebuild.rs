//! Wipes a region, and brings a wiped or rolled-back region back by a resync under faults and live writes (INV-51).

use super::Epilogue;
use crate::audit::{HOME, register_peers, until_done};
use crate::faults::Faults;
use crate::invariants::Invariants;
use crate::site::REGIONS;
use crate::sync::{self, Ledger, Step};
use crate::workload::SHARED;
use crate::{dr, failover, plan, topology};
use anyhow::{Context, Result};
use futures::future::try_join_all;
use std::collections::BTreeSet;
use std::time::Duration;
use tidemark_client::{ClientError, Digest, FailoverOptions, Timestamp};

const TABLES: [&str; 3] = [sync::TABLE, SHARED, failover::TABLE];
/// Long enough for deletes to reach the peers and to fall below the purge horizon.
pub(super) const WRITING_TIME: Duration = Duration::from_millis(1_500);

/// A region's content of the tables that no client changes during the resync.
#[derive(Debug, PartialEq)]
struct Content {
    shared: Digest,
    failover: BTreeSet<String>,
}

impl Epilogue<'_> {
    /// Destroys the region's disks. One peer lacks its last writes, so two survivors differ.
    pub(super) fn wipe(&mut self) -> Result<()> {
        let ledger = self.ledger()?;
        let cut_off = REGIONS[(self.region + 1) % self.regions];
        let mut links = self.wan();
        links.retain(|(_, there)| there[..1] == cut_off[..1]);
        self.write_for(WRITING_TIME)?;
        links
            .iter()
            .for_each(|(a, b)| self.sim.partition(a.as_str(), b.as_str()));
        self.write_for(WRITING_TIME / 2)?;
        let (sites, region) = (self.sites, self.region);
        for site in sites.iter().filter(|site| site.region == region) {
            self.stop(site);
            site.wipe()?;
            site.reset_startup();
            self.sim.bounce(site.name.as_str());
        }
        ledger.note_loss(self.region, 0);
        links.into_iter().for_each(|(a, b)| self.sim.release(a, b));
        self.step("registering the peers of the new cluster", &[], async move |operator| {
            let register = async {
                let clients = operator.connect().await;
                register_peers(&clients[operator.region], operator.region, operator.regions).await
            };
            ledger.with_clients(register).await
        })?;
        self.resync(Vec::new())
    }

    /// Runs the clients of the synced table.
    pub(super) fn write_for(&mut self, time: Duration) -> Result<()> {
        let ledger = self.ledger()?;
        self.step("writing and deleting", &[], async move |_| {
            let wait = async {
                tokio::time::sleep(time).await;
                Ok(())
            };
            ledger.with_clients(wait).await
        })
    }

    /// Resyncs every table from one survivor, and checks that all regions have what it had and the `restored` rows.
    pub(super) fn resync(&mut self, restored: Vec<String>) -> Result<()> {
        let (ledger, region) = (self.ledger()?, self.region);
        let survivor = (region + 1 + (ledger.seed / 7) as usize % (self.regions - 1)) % self.regions;
        let (shape, trace) = (&self.scenario.shape, self.control.trace.clone());
        let mut faults = Faults::new(
            self.sites.to_vec(),
            shape,
            plan::during_resync(ledger.seed, self.regions),
            trace,
        );
        faults.begin(self.sim.elapsed());
        self.faults = Some(faults);
        self.invariants = Some(Invariants::within_regions(self.sites.to_vec()));
        let (sites, control) = (self.sites.to_vec(), self.control.clone());
        let changes_nodes = self.scenario.changes_nodes();
        self.step("resyncing the region", &[], async move |operator| {
            let operator = sync::Operator::connect(&ledger, operator.control).await;
            let expected = content(&operator, survivor).await;
            // A lost home keeps the tables that the operator does not fail over.
            let fails_over = region == HOME;
            let resync = async {
                if fails_over {
                    let admin = operator.clients[survivor].admin();
                    let (dry_run, force) = (false, true);
                    until_done("failover", || {
                        admin.failover(SHARED, FailoverOptions::default().dry_run(dry_run).force(force))
                    })
                    .await?;
                }
                let steps = [Step::Resync(survivor, region)];
                try_join_all(TABLES.map(|table| operator.play(table, &steps))).await?;
                ledger.await_linked(&operator).await;
                Ok(())
            };
            ledger.with_clients(resync).await?;
            ledger.audit(&operator).await?;
            check_other_tables(&operator, expected, restored).await?;
            for table in TABLES {
                let owner = dr::await_owner(&operator, &sites, table).await;
                let expected = if fails_over && table == SHARED { survivor } else { HOME };
                // The story of the synced table decides its first owner.
                if owner != expected && table != sync::TABLE {
                    return Err(format!("after the resync {} owns {table}", REGIONS[owner]).into());
                }
            }
            topology::await_settled(changes_nodes, &sites, &control).await;
            Ok(())
        })
    }

    pub(super) fn ledger(&self) -> Result<Ledger> {
        self.ledger.clone().context("a seed that loses disks has no story")
    }
}

/// The shared table is unchanged. The failover table has gained the rows that the restored region acknowledged, and
/// perhaps one whose outcome was unknown.
async fn check_other_tables(
    operator: &sync::Operator,
    mut expected: Content,
    acknowledged: Vec<String>,
) -> turmoil::Result {
    expected.failover.extend(acknowledged);
    for table in TABLES {
        operator.await_healthy(table).await;
    }
    for (region, name) in REGIONS.iter().enumerate().take(operator.clients.len()) {
        let mut found = content(operator, region).await;
        let is_certain = |row: &String| expected.failover.contains(row) || !row.starts_with(super::RESTORED);
        found.failover.retain(is_certain);
        if found != expected {
            return Err(format!("INV-49: after the resync {name} has {found:?} instead of {expected:?}").into());
        }
    }
    Ok(())
}

async fn content(operator: &sync::Operator, region: usize) -> Content {
    let client = &operator.clients[region];
    let read = async || -> Result<Content, ClientError> {
        let now = Some(crate::retention::days_ago(0));
        Ok(Content {
            shared: client
                .table(SHARED)
                .digest(Vec::new(), now.map(Timestamp::from_micros))
                .await?,
            failover: failover::row_keys(client).await?,
        })
    };
    loop {
        match read().await {
            Ok(content) => return content,
            Err(error) => operator.pause(format!("{}: {error}", REGIONS[region])).await,
        }
    }
}
