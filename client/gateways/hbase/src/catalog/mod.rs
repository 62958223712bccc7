//! Tidemark's tables as HBase tables.
//!
//! The data path needs only a grant on the table itself, and goes on while Tidemark's catalog or the state table is out
//! of reach. It then uses the last known schema and state; without one, a table counts as enabled. DDL never guesses.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `table`, `bounds` | A table for the data path; its regions and their names |
//! | `cache` | When a table is loaded again, and who waits for that |
//! | `clients` | Which client and which Tidemark region serve a table |
//! | `meta` | The rows of `hbase:meta` |
//! | `schema` | Table descriptors |
//! | `state` | The table that holds disabled flags, attributes, namespaces and records |
//! | `ddl`, `namespaces` | Listing, creating, changing and deleting |
//! | `replication` | The copies of a table in the other Tidemark regions |

mod bounds;
mod cache;
mod clients;
mod ddl;
mod meta;
mod namespaces;
mod replication;
mod schema;
mod state;
mod table;

pub(crate) use bounds::META_REGION_NAME;
pub(crate) use clients::Clients;
pub(crate) use schema::{MAX_FUTURE, check_schema, meta_descriptor, named_layout};
pub(crate) use table::{MappedFamily, MappedTable, Region, Target, table_state};

use crate::exception::{Class, Exception, Result};
use crate::limits::{STATE_DENIED_BACKOFF, STATE_TIMEOUT};
use crate::names::TableName;
use crate::pb;
use crate::pb::region_specifier::RegionSpecifierType;
use bounds::{Bounds, META_ENCODED_NAME, RegionName};
use bytes::Bytes;
use cache::{Cache, Freshness};
use parking_lot::Mutex;
use state::Store;
use std::sync::Arc;
use tidemark_base::value::excerpt;
use tidemark_client::{Admin, TableInfo};
use tokio::time::Instant;

/// The tables that one identity sees.
pub(crate) struct Catalog {
    clients: Clients,
    server: pb::ServerName,
    cache: Cache<MappedTable>,
    loader: Arc<Loader>,
}

/// Loads tables for the cache.
struct Loader {
    clients: Clients,
    /// When access to the state table was last denied.
    denied_at: Mutex<Option<Instant>>,
}

impl Catalog {
    pub(crate) fn new(clients: Clients, server: pb::ServerName) -> Catalog {
        let loader = Arc::new(Loader {
            clients: clients.clone(),
            denied_at: Mutex::default(),
        });
        Catalog {
            clients,
            server,
            cache: Cache::new(),
            loader,
        }
    }

    /// The table as it was at most a few seconds ago, or before an outage.
    pub(crate) async fn table(&self, name: &TableName) -> Result<Arc<MappedTable>> {
        self.get(name, Freshness::Recent).await
    }

    /// The table as it is now. Call it at most once per request: loads are rate-limited.
    pub(crate) async fn reload(&self, name: &TableName) -> Result<Arc<MappedTable>> {
        self.get(name, Freshness::Exact).await
    }

    /// Whether the table is disabled now, as far as that can be known.
    pub(crate) async fn is_disabled(&self, name: &TableName) -> Result<bool> {
        Ok(!name.is_meta() && self.get(name, Freshness::Current).await?.is_disabled)
    }

    /// The region that a request names. Fails if its table is disabled.
    pub(crate) async fn target(&self, region: &pb::RegionSpecifier) -> Result<Target> {
        Ok(match self.locate(region).await? {
            None => Target::Meta,
            Some((table, Bounds { start, end, .. })) => Target::Region(Region { table, start, end }),
        })
    }

    /// Resolves a region specifier like [`Catalog::target`], and returns the region in the protocol's form.
    pub(crate) async fn region_info(&self, region: &pb::RegionSpecifier) -> Result<pb::RegionInfo> {
        let located = self.locate(region).await?;
        Ok(located.map_or_else(meta_region_info, |(table, bounds)| bounds.to_pb(&table.name)))
    }

    /// A small value that all gateways share. It is deleted when the table is dropped or truncated.
    pub(crate) async fn record(&self, table: &TableName, key: &str) -> Result<Option<Bytes>> {
        let table = self.table(table).await?;
        self.store().await?.record(&table.identity, key).await
    }

    /// The [records](Catalog::record) whose keys start with `prefix`, with their whole keys.
    pub(crate) async fn records(&self, table: &TableName, prefix: &str) -> Result<Vec<(String, Bytes)>> {
        let table = self.table(table).await?;
        self.store().await?.records(&table.identity, prefix).await
    }

    /// Sets a [record](Catalog::record), or deletes it.
    pub(crate) async fn set_record(&self, table: &TableName, key: &str, value: Option<Bytes>) -> Result<()> {
        let table = self.table(table).await?;
        self.store().await?.set_record(&table.identity, key, value).await
    }

    /// `None` for the region of `hbase:meta`.
    async fn locate(&self, region: &pb::RegionSpecifier) -> Result<Option<(Arc<MappedTable>, Bounds)>> {
        if region.value == META_REGION_NAME || region.value == META_ENCODED_NAME {
            return Ok(None);
        }
        if region.r#type != i32::from(RegionSpecifierType::RegionName) {
            return Err(Exception::unsupported("addressing a region by its encoded name"));
        }
        let unknown = || {
            Exception::new(
                Class::NotServingRegion,
                format!("{} is not online", excerpt(&region.value)),
            )
        };
        let name = RegionName::of(&region.value).ok_or_else(unknown)?;
        let table = self.table(&name.table).await?;
        if let Some(bounds) = name.resolve(&table.regions).filter(|_| !table.is_disabled) {
            return Ok(Some((table, bounds)));
        }
        // The client may have seen a split, or enabled the table, through another gateway.
        let table = self.get(&name.table, Freshness::Current).await?;
        if table.is_disabled {
            return Err(disabled(&table.name));
        }
        let bounds = name.resolve(&table.regions).ok_or_else(unknown)?;
        Ok(Some((table, bounds)))
    }

    async fn get(&self, name: &TableName, freshness: Freshness) -> Result<Arc<MappedTable>> {
        let load = |cached| self.loader.clone().load(name.clone(), cached);
        self.cache.get(name, freshness, load).await
    }

    async fn store(&self) -> Result<Store> {
        Store::of_active_region(&self.clients).await
    }
}

impl Loader {
    async fn load(self: Arc<Self>, name: TableName, cached: Option<Arc<MappedTable>>) -> Result<MappedTable> {
        let (info, region) = self.clients.find(&name).await?.ok_or_else(|| name.not_found())?;
        let identity = table::identity(&info);
        let is_disabled = self.is_disabled(&identity).await.unwrap_or_else(|error| {
            // Without a cached table, the state is a guess.
            if cached.is_none() {
                tracing::warn!(table = %name, %error, "the table's state is unknown, so it counts as enabled");
            }
            cached.is_some_and(|cached| cached.identity == identity && cached.is_disabled)
        });
        let handle = self.clients.table(&info, region);
        Ok(MappedTable::new(handle, name, &info, is_disabled))
    }

    async fn is_disabled(&self, identity: &str) -> Result<bool> {
        if self
            .denied_at
            .lock()
            .is_some_and(|at| at.elapsed() < STATE_DENIED_BACKOFF)
        {
            return Ok(false);
        }
        let read = async { Store::of_active_region(&self.clients).await?.state(identity).await };
        match tokio::time::timeout(STATE_TIMEOUT, read).await {
            Err(_) => Err(Exception::new(Class::Io, "the state table did not answer in time")),
            Ok(Err(error)) if error.class == Class::AccessDenied => {
                if self.denied_at.lock().replace(Instant::now()).is_none() {
                    tracing::warn!(%error, "all tables count as enabled for this identity");
                }
                Ok(false)
            }
            Ok(state) => Ok(state?.is_disabled),
        }
    }
}

/// The only region of `hbase:meta`.
pub(crate) fn meta_region_info() -> pb::RegionInfo {
    pb::RegionInfo {
        region_id: 1,
        table_name: TableName::meta().to_pb(),
        ..pb::RegionInfo::default()
    }
}

/// The exception for a request that needs the table to be enabled.
pub(crate) fn disabled(name: &TableName) -> Exception {
    Exception::new(Class::TableNotEnabled, format!("{name} is disabled"))
}

async fn table_info(admin: &Admin, name: &TableName) -> Result<TableInfo> {
    let found = clients::lookup(admin, &name.to_tidemark()?).await?;
    found.ok_or_else(|| name.not_found())
}
