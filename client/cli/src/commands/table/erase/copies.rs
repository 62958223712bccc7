//! Finds everything that an erasure must reach: a table and its rollups, each in all of its regions.

use crate::context::Context;
use crate::failure::{Failure, Result};
use std::time::Duration;
use tidemark_client::Client;

const TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Clone)]
pub(super) struct Region {
    pub(super) name: String,
    pub(super) client: Client,
}

/// One table in all regions that a chain of links connects.
pub(super) struct Copies {
    pub(super) table: String,
    /// There is at least one.
    pub(super) regions: Vec<Region>,
    /// The rollups that read the table, each with a region that has it.
    rollups: Vec<(String, Region)>,
}

impl Copies {
    pub(super) fn includes(&self, table: &str, region: &Region) -> bool {
        self.table == table && self.regions.iter().any(|known| known.name == region.name)
    }
}

/// A table, its rollups, and the rollups of those.
pub(super) struct Survey {
    /// The table comes first.
    pub(super) tables: Vec<Copies>,
    /// Why the other rollups cannot be erased.
    pub(super) left_out: Vec<String>,
}

impl Survey {
    pub(super) async fn of(table: &str, context: &Context) -> Result<Survey> {
        // A client that knew the second region could fail over to it.
        let client = context
            .client_of_region(TIMEOUT, context.regions()?.swap_remove(0))
            .await?;
        let name = client.admin().cluster_status(false).await?.region;
        let first = Region { name, client };
        let mut survey = Survey {
            tables: vec![copies_of(table, first, context).await?],
            left_out: Vec::new(),
        };
        let mut next = 0;
        while let Some(source) = survey.tables.get(next) {
            for (rollup, region) in source.rollups.clone() {
                if survey.includes(&rollup, &region) {
                    continue;
                }
                match copies_of(&rollup, region, context).await {
                    Ok(copies) => survey.tables.push(copies),
                    Err(failure) => survey.left_out.push(format!("rollup {rollup}: {failure}")),
                }
            }
            next += 1;
        }
        Ok(survey)
    }

    pub(super) fn includes(&self, table: &str, region: &Region) -> bool {
        self.tables.iter().any(|known| known.includes(table, region))
    }
}

async fn copies_of(table: &str, first: Region, context: &Context) -> Result<Copies> {
    let mut copies = Copies {
        table: table.to_owned(),
        regions: vec![first],
        rollups: Vec::new(),
    };
    let mut next = 0;
    while let Some(region) = copies.regions.get(next).cloned() {
        let admin = region.client.admin();
        let info = admin.get_table(table).await?;
        for rollup in info.rollups {
            copies.rollups.push((rollup, region.clone()));
        }
        let peers = admin.list_peers().await?;
        for name in info.peers {
            if copies.regions.iter().any(|known| known.name == name) {
                continue;
            }
            let peer = peers.iter().find(|peer| peer.name == name);
            let peer = peer.ok_or_else(|| Failure::usage(format!("the addresses of region {name} are unknown")))?;
            let client = context.client_of_peer(TIMEOUT, peer).await;
            let client = client.map_err(|failure| failure.context(&format!("cannot erase the rows in {name}")))?;
            copies.regions.push(Region { name, client });
        }
        next += 1;
    }
    Ok(copies)
}
