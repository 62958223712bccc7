//! Decides through which client a table is used, and in which Tidemark region it is looked up.
//!
//! A client fails over only to a Tidemark region that has every table that it has used. All applications of an identity
//! share a gateway, and some of their tables may be unreplicated. Those therefore have a client of their own, so that
//! they cannot hold back the replicated ones.

use crate::exception::{Class, Exception, Result};
use crate::limits::{OTHER_LOOKUP_BACKOFF, OTHER_LOOKUP_TIMEOUT};
use crate::names::TableName;
use parking_lot::Mutex;
use std::sync::Arc;
use tidemark_client::{Admin, Client, ClientError, ClientOptions, Reason, Table, TableInfo};
use tokio::time::{Instant, timeout};

/// The index of the Tidemark region at `--address`. Tables are created there.
pub(super) const PREFERRED: usize = 0;

/// The clients of one identity. Clones share them.
#[derive(Clone)]
pub(crate) struct Clients {
    /// The client for everything but the cells of unreplicated tables.
    pub(crate) main: Client,
    unreplicated: Client,
    /// When the preferred Tidemark region last left a lookup unanswered after a failover.
    silent_at: Arc<Mutex<Option<Instant>>>,
}

impl Clients {
    pub(crate) async fn connect(options: ClientOptions) -> std::result::Result<Clients, ClientError> {
        let (main, unreplicated) = if options.regions().len() > 1 {
            tokio::try_join!(Client::connect(options.clone()), Client::connect(options))?
        } else {
            let client = Client::connect(options).await?;
            (client.clone(), client)
        };
        Ok(Clients {
            main,
            unreplicated,
            silent_at: Arc::default(),
        })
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
    /// the answer of the active Tidemark region is not enough. Fails with `NotServingRegion` if nobody can tell.
    pub(super) async fn find(&self, name: &TableName) -> Result<Option<(TableInfo, usize)>> {
        let (admin, name) = (self.main.admin(), name.to_tidemark()?);
        let found = lookup(&admin, &name).await?;
        let active = self.active_region().await?;
        if let Some(info) = found {
            return Ok(Some((info, active)));
        }
        if active != PREFERRED {
            return Ok(self.in_preferred(&name).await?.map(|info| (info, PREFERRED)));
        }
        // The preferred one may be empty because it is being rebuilt. A standby that is down must not stop all DDL.
        for region in self.other_regions() {
            let standby = admin.in_region_at(region)?;
            if let Ok(Ok(Some(info))) = timeout(OTHER_LOOKUP_TIMEOUT, lookup(&standby, &name)).await
                && !info.peers.is_empty()
            {
                return Ok(Some((info, region)));
            }
        }
        Ok(None)
    }

    async fn in_preferred(&self, name: &str) -> Result<Option<TableInfo>> {
        let (admin, silent_at) = (self.main.admin().in_region_at(PREFERRED)?, *self.silent_at.lock());
        if silent_at.is_none_or(|at| at.elapsed() >= OTHER_LOOKUP_BACKOFF) {
            match timeout(OTHER_LOOKUP_TIMEOUT, lookup(&admin, name)).await {
                Ok(found) => return found,
                Err(_) => *self.silent_at.lock() = Some(Instant::now()),
            }
        }
        let message = format!(
            "the gateway has failed over to the Tidemark region {}, which has no table {name}, and the one at \
             --address does not respond; wait for it, or if it is lost, give the surviving one as --address",
            self.main.active_region()
        );
        Err(Exception::new(Class::NotServingRegion, message))
    }

    pub(super) fn other_regions(&self) -> std::ops::Range<usize> {
        PREFERRED + 1..self.main.options().regions().len()
    }
}

pub(super) async fn lookup(admin: &Admin, name: &str) -> Result<Option<TableInfo>> {
    match admin.get_table(name).await {
        Err(error) if error.reason() == Reason::TableNotFound => Ok(None),
        result => Ok(Some(result?)),
    }
}
