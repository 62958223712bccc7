//! An HBase cluster: its descriptors and peers from the master, and its regions from `hbase:meta`.

use crate::cell::Cell;
use crate::limits::{MIGRATION_PARALLEL_MAX, SOURCE_REGIONS_MAX};
use crate::migrate::retry::{Permanent, Retry};
use crate::migrate::source::connection::Connection;
use crate::migrate::source::quorum::{Quorum, unwrap_message};
use crate::migrate::source::region_scan::RegionScan;
use crate::migrate::span::Span;
use crate::names::TableName;
use crate::pb;
use anyhow::{Context, Result, anyhow, ensure};
use bytes::Bytes;
use parking_lot::Mutex;
use prost::Message;
use std::collections::BTreeMap;
use std::sync::Arc;

const META_REGION: &[u8] = b"hbase:meta,,1";

/// The cluster that is migrated. It is only read.
#[derive(Debug)]
pub(crate) struct Source {
    pub(crate) cluster_id: String,
    quorum: Quorum,
    /// The locations of each table's regions, in the order of the regions' start keys.
    regions: Mutex<BTreeMap<TableName, Arc<[Location]>>>,
    /// Connections to region servers, the least recently used first.
    idle: Mutex<Vec<Connection>>,
}

/// A region and its server. The bounds that belong to a name never change.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Location {
    name: Bytes,
    span: Span,
    /// `None` until the region is assigned.
    address: Option<String>,
}

impl Source {
    /// Fails at once if the cluster does not answer, since the address is then probably wrong.
    pub(crate) async fn connect(quorum: Quorum) -> Result<Source> {
        let id: pb::ClusterId = quorum.read("hbaseid").await.map_err(|error| {
            anyhow!("{error:#}\nnext: give --from HBase's hbase.zookeeper.quorum, port and zookeeper.znode.parent")
        })?;
        Ok(Source {
            cluster_id: id.cluster_id,
            quorum,
            regions: Mutex::default(),
            idle: Mutex::default(),
        })
    }

    pub(crate) async fn schema(&self, table: &TableName) -> Result<pb::TableSchema> {
        let request = pb::GetTableDescriptorsRequest {
            table_names: vec![table.to_pb()],
            ..Default::default()
        };
        let response = self.ask_master("GetTableDescriptors", &request).await;
        let response: pb::GetTableDescriptorsResponse = response.map_err(|error| {
            if error.is::<Permanent>() {
                return error;
            }
            anyhow!(
                "{error:#}\nnext: check that HBase's master is up and reachable; Kerberos and TLS are not supported"
            )
        })?;
        let mut schemas = response.table_schema.into_iter();
        let schema = schemas.find(|schema| schema.table_name.as_ref() == request.table_names.first());
        schema.with_context(|| format!("HBase has no table {table}\nnext: run `list` in the HBase shell"))
    }

    /// Needs HBase 2 and, with access control, an administrator.
    pub(crate) async fn peers(&self) -> Result<Vec<pb::ReplicationPeerDescription>> {
        let request = pb::ListReplicationPeersRequest::default();
        let response: pb::ListReplicationPeersResponse = self.ask_master("ListReplicationPeers", &request).await?;
        Ok(response.peer_desc)
    }

    /// The sizes of the table's regions, as their servers have last reported them.
    pub(crate) async fn loads(&self, table: &TableName) -> Result<Vec<pb::RegionLoad>> {
        let request = pb::GetClusterStatusRequest::default();
        let response: pb::GetClusterStatusResponse = self.ask_master("GetClusterStatus", &request).await?;
        let (prefix, servers) = (format!("{table},"), response.cluster_status.live_servers);
        let loads = servers.into_iter().flat_map(|server| server.server_load.region_loads);
        let is_of_table = |load: &pb::RegionLoad| load.region_specifier.value.starts_with(prefix.as_bytes());
        Ok(loads.filter(is_of_table).collect())
    }

    /// The distinct start keys of the table's regions, in order and without the empty one.
    pub(crate) async fn split_keys(&self, table: &TableName) -> Result<Vec<Bytes>> {
        let mut retry = Retry::default();
        let regions = loop {
            match self.regions(table).await {
                Ok(regions) => break regions,
                Err(error) => retry.back_off(error).await?,
            }
        };
        let mut keys: Vec<Bytes> = regions.iter().map(|region| region.span.start.clone()).collect();
        keys.retain(|key| !key.is_empty());
        keys.dedup();
        Ok(keys)
    }

    /// Opens a scanner on the region in which the span starts. Also returns that region's end key.
    pub(super) async fn open(
        &self,
        table: &TableName,
        span: &Span,
        since_ms: Option<i64>,
    ) -> Result<(RegionScan, Bytes)> {
        let regions = self.regions(table).await?;
        let region = locate(&regions, &span.start).context("hbase:meta has no region for a row")?;
        let address = region.address.as_deref().context("a region has no server")?;
        let connection = self.connection(address).await?;
        let scan = RegionScan::new(connection, region.name.clone(), &region.span, span, since_ms);
        Ok((scan, region.span.end.clone()))
    }

    /// Keeps the connection of a scanner that has ended.
    pub(super) fn release(&self, scan: RegionScan) {
        let mut idle = self.idle.lock();
        if idle.len() >= usize::from(MIGRATION_PARALLEL_MAX) {
            idle.remove(0);
        }
        idle.push(scan.connection);
    }

    /// Drops what a failure may have made stale.
    pub(super) fn forget(&self, table: &TableName) {
        self.regions.lock().remove(table);
        self.idle.lock().clear();
    }

    async fn ask_master<R: Message + Default>(&self, method: &str, request: &impl Message) -> Result<R> {
        let znode: pb::Master = self.quorum.read("master").await?;
        let mut connection = Connection::open(&address_of(&znode.master), "MasterService").await?;
        Ok(connection.call(method, request).await?.0)
    }

    async fn connection(&self, address: &str) -> Result<Connection> {
        let reused = {
            let mut idle = self.idle.lock();
            let at = idle.iter().rposition(|connection| connection.address == address);
            at.map(|at| idle.remove(at))
        };
        match reused {
            Some(connection) => Ok(connection),
            None => Connection::open(address, "ClientService").await,
        }
    }

    async fn regions(&self, table: &TableName) -> Result<Arc<[Location]>> {
        if let Some(regions) = self.regions.lock().get(table) {
            return Ok(regions.clone());
        }
        let znode: pb::MetaRegionServer = self.quorum.read("meta-region-server").await?;
        // Meta sorts by the table's name first, and no character of a name is below a space.
        let span = Span {
            family: Bytes::from_static(b"info"),
            start: format!("{table},,").into(),
            end: format!("{table} ,,").into(),
        };
        let connection = self.connection(&address_of(&znode.server)).await?;
        let name = Bytes::from_static(META_REGION);
        let mut scan = RegionScan::new(connection, name, &Span::default(), &span, None);
        let mut listing = Listing::default();
        while let Some(cells) = scan.next().await? {
            cells.into_iter().try_for_each(|cell| listing.push(cell))?;
        }
        self.release(scan);
        // Meta has this order already. Sorting makes sure, because spans between unordered keys would be wrong.
        listing.regions.sort_by(|a, b| a.span.start.cmp(&b.span.start));
        let regions: Arc<[Location]> = listing.regions.into();
        self.regions.lock().insert(table.clone(), regions.clone());
        Ok(regions)
    }
}

/// Collects regions from the cells of `hbase:meta`, where `regioninfo` precedes `server`.
#[derive(Default)]
struct Listing {
    regions: Vec<Location>,
    previous: Option<Cell>,
}

impl Listing {
    fn push(&mut self, cell: Cell) -> Result<()> {
        let previous = self.previous.replace(cell.clone());
        if previous.is_some_and(|previous| previous.row == cell.row && previous.qualifier == cell.qualifier) {
            // An older version.
            return Ok(());
        }
        if cell.qualifier == "regioninfo" {
            let info: pb::RegionInfo = unwrap_message(Bytes::copy_from_slice(&cell.value))?;
            ensure!(
                self.regions.len() < SOURCE_REGIONS_MAX,
                Permanent(format!("the table has more than {SOURCE_REGIONS_MAX} regions"))
            );
            if !info.offline() && !info.split() {
                let span = Span {
                    family: Bytes::new(),
                    start: info.start_key.unwrap_or_default(),
                    end: info.end_key.unwrap_or_default(),
                };
                let (name, address) = (Bytes::copy_from_slice(&cell.row), None);
                self.regions.push(Location { name, span, address });
            }
        } else if cell.qualifier == "server"
            && let Some(region) = self.regions.last_mut().filter(|region| region.name == cell.row)
        {
            region.address = Some(String::from_utf8_lossy(&cell.value).into_owned()).filter(|text| !text.is_empty());
        }
        Ok(())
    }
}

/// `None` while a split or a merge leaves a gap.
fn locate<'a>(regions: &'a [Location], row: &[u8]) -> Option<&'a Location> {
    let after = regions.partition_point(|region| &region.span.start[..] <= row);
    regions[..after].iter().rfind(|region| region.span.ends_after(row))
}

fn address_of(server: &pb::ServerName) -> String {
    format!("{}:{}", server.host_name, server.port())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn split_parents_and_old_servers_are_not_used() {
        let info = |start: &'static str, end: &'static str, split| {
            let info = pb::RegionInfo {
                start_key: Some(start.into()),
                end_key: Some(end.into()),
                split: Some(split),
                ..Default::default()
            };
            [&b"PBUF"[..], &info.encode_to_vec()].concat()
        };
        let mut listing = Listing::default();
        for (row, qualifier, value) in [
            ("t,,2", "regioninfo", info("", "g", false)),
            ("t,,2", "server", b"new:1".to_vec()),
            ("t,,2", "server", b"old:1".to_vec()),
            ("t,g,1", "regioninfo", info("g", "", true)),
            ("t,g,1", "regioninfo", info("g", "", false)),
            ("t,g,1", "server", b"parent:1".to_vec()),
            ("t,p,3", "regioninfo", info("p", "", false)),
        ] {
            let cell = Cell::put(row.into(), "info".into(), qualifier.into(), 0, value.into());
            listing.push(cell).unwrap();
        }
        let address = |row: &[u8]| locate(&listing.regions, row).map(|region| region.address.as_deref());
        assert_eq!(address(b""), Some(Some("new:1")));
        assert_eq!([address(b"g"), address(b"p")], [None, Some(None)]);
    }
}
