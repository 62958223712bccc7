//! The region and table that take the writes, and changes to them.

use crate::failure::Failure;
use std::time::Duration;
use tidemark_client::{Client, ColumnTypes, Family, ReplicationMode, Table};
use tokio::sync::watch;

/// How often the client is asked for its region, which sends no request.
const REGION_INTERVAL: Duration = Duration::from_millis(200);
/// How often the table is fetched.
const TABLE_INTERVAL: Duration = Duration::from_secs(2);

/// The names and types of a table's families, in name order.
pub(crate) type Families = Vec<(String, ColumnTypes)>;

/// Where a run writes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Destination {
    pub(crate) region: String,
    pub(crate) families: Families,
    /// The regions with which the table has a link, live or not.
    pub(crate) peers: Vec<String>,
    /// Identifies the table in all its regions.
    pub(crate) history: String,
    table_id: u64,
    epoch: Option<u32>,
}

impl Destination {
    /// Asks the region that takes the writes now. Fails if that is a standby.
    pub(crate) async fn find(client: &Client, table: &Table) -> Result<Destination, Failure> {
        let region = table.write_region().await;
        if region.is_empty() {
            return Err(Failure::Transient(format!(
                "the table's owner does not respond; if it is lost, run: tidemark dr failover {}",
                table.name()
            )));
        }
        tokio::select! {
            found = describe(client, table.name(), &region) => found,
            changed = region_change(table, &region) => Err(changed),
        }
    }

    /// Resolves when the run must end, even if it is idle: its last writes may have been lost with their region.
    ///
    /// The types of columns may change within a run, and are sent to `families`.
    pub(crate) async fn change(self, client: Client, table: Table, families: watch::Sender<Families>) -> Failure {
        let table_change = async {
            loop {
                tokio::time::sleep(TABLE_INTERVAL).await;
                // A region that stays unreachable may come back rebuilt, so an error ends the run too.
                match describe(&client, table.name(), &self.region).await {
                    Ok(now) => {
                        if let Some(change) = self.difference(&now) {
                            return change;
                        }
                        families.send_if_modified(|known| std::mem::replace(known, now.families) != *known);
                    }
                    Err(failure) => return failure,
                }
            }
        };
        tokio::select! {
            changed = table_change => changed,
            changed = region_change(&table, &self.region) => changed,
        }
    }

    fn difference(&self, now: &Destination) -> Option<Failure> {
        let fixed =
            |(name, types): &(String, ColumnTypes)| (name.clone(), types.at_creation(), types.is_default_family);
        if now.table_id != self.table_id || now.history != self.history {
            Some(Failure::Changed("the table has been replaced".to_owned()))
        } else if now.epoch != self.epoch {
            Some(Failure::Changed("the table's owner or mode has changed".to_owned()))
        } else if !now.families.iter().map(fixed).eq(self.families.iter().map(fixed)) {
            Some(Failure::FamiliesChanged)
        } else {
            None
        }
    }
}

/// The failure for writes that go to `region` instead of the run's.
pub(crate) fn moved_to(region: &str) -> Failure {
    Failure::Changed(format!("the writes now go to region {region}"))
}

async fn region_change(table: &Table, region: &str) -> Failure {
    loop {
        tokio::time::sleep(REGION_INTERVAL).await;
        let now = table.write_region().await;
        if now != region {
            return moved_to(&now);
        }
    }
}

pub(crate) fn families_of(families: Vec<Family>) -> Families {
    let mut families: Families = families.into_iter().map(|it| (it.name, it.types)).collect();
    families.sort_by(|a, b| a.0.cmp(&b.0));
    families
}

async fn describe(client: &Client, table: &str, region: &str) -> Result<Destination, Failure> {
    let info = client.admin().in_region(region)?.get_table(table).await?;
    if let Some(ownership) = &info.ownership
        && ownership.mode == ReplicationMode::ActivePassive
        && ownership.owner != region
    {
        return Err(Failure::Transient(format!(
            "region {region} is a standby of table {table}, whose owner is {}; give the addresses of both regions, \
             and see: tidemark dr status {table}",
            ownership.owner
        )));
    }
    Ok(Destination {
        region: region.to_owned(),
        families: families_of(info.families),
        peers: info.peers,
        history: info.history,
        table_id: info.id,
        epoch: info.ownership.map(|ownership| ownership.epoch),
    })
}
