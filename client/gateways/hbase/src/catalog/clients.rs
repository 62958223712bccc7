//! Decides through which client a table is used, and in which Tidemark region it is looked up.
//!
//! A client fails over only to a Tidemark region that has every table that it has used. All applications of an identity
//! share a gateway, and their tables start unreplicated. Those therefore have a client of their own, so that they
//! cannot hold back the replicated ones.

use crate::exception::Result;
use crate::limits::STANDBY_LOOKUP_TIMEOUT;
use crate::names::TableName;
use tidemark_client::{Admin, Client, ClientError, ClientOptions, Reason, Table, TableInfo};

/// The index of the Tidemark region at `--address`. Tables are created there.
pub(super) const PREFERRED: usize = 0;

/// The clients of one identity. Clones share them.
#[derive(Clone)]
pub(crate) struct Clients {
    /// For everything but the cells of unreplicated tables.
    pub(crate) main: Client,
    unreplicated: Client,
}

impl Clients {
    pub(crate) async fn connect(options: ClientOptions) -> std::result::Result<Clients, ClientError> {
        let (main, unreplicated) = if options.regions().len() > 1 {
            tokio::try_join!(Client::connect(options.clone()), Client::connect(options))?
        } else {
            let client = Client::connect(options).await?;
            (client.clone(), client)
        };
        Ok(Clients { main, unreplicated })
    }

    /// The index of the Tidemark region that the main client uses.
    pub(super) async fn active_region(&self) -> Result<usize> {
        let (table, active) = (self.main.table("any"), self.main.active_region());
        for index in self.other_regions() {
            // For a pinned handle this is the name of its Tidemark region, and needs no request.
            if !active.is_empty() && table.in_region_at(index)?.write_region().await == active {
                return Ok(index);
            }
        }
        Ok(PREFERRED)
    }

    /// A handle for a table, as the Tidemark region `region` describes it.
    pub(super) fn table(&self, info: &TableInfo, region: usize) -> Table {
        // Elsewhere, a table without peers has outlived the preferred Tidemark region.
        let is_unreplicated = info.peers.is_empty() && region == PREFERRED;
        let client = if is_unreplicated {
            &self.unreplicated
        } else {
            &self.main
        };
        client.table(&info.name)
    }

    /// The table, and the Tidemark region that has it. An application may create a table that is reported missing, so
    /// the answer of the active Tidemark region is not enough.
    pub(super) async fn find(&self, name: &TableName) -> Result<Option<(TableInfo, usize)>> {
        let (admin, name) = (self.main.admin(), name.to_tidemark()?);
        let found = lookup(&admin, &name).await?;
        let active = self.active_region().await?;
        if let Some(info) = found {
            return Ok(Some((info, active)));
        }
        if active != PREFERRED {
            let found = lookup(&admin.in_region_at(PREFERRED)?, &name).await?;
            return Ok(found.map(|info| (info, PREFERRED)));
        }
        // The preferred one may be empty because it is being rebuilt. A standby that is down must not stop all DDL.
        for region in self.other_regions() {
            let standby = admin.in_region_at(region)?;
            if let Ok(Ok(Some(info))) = tokio::time::timeout(STANDBY_LOOKUP_TIMEOUT, lookup(&standby, &name)).await
                && !info.peers.is_empty()
            {
                return Ok(Some((info, region)));
            }
        }
        Ok(None)
    }

    fn other_regions(&self) -> std::ops::Range<usize> {
        PREFERRED + 1..self.main.options().regions().len()
    }
}

pub(super) async fn lookup(admin: &Admin, name: &str) -> Result<Option<TableInfo>> {
    match admin.get_table(name).await {
        Err(error) if error.reason() == Reason::TableNotFound => Ok(None),
        result => Ok(Some(result?)),
    }
}
