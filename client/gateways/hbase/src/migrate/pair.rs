//! The two clusters of a migration, and a table that exists in both.

use crate::catalog::{Catalog, Clients, MappedTable};
use crate::cell::Cell;
use crate::exception::Class;
use crate::migrate::findings::mismatches;
use crate::migrate::output::{escaped, print};
use crate::migrate::retry::Retry;
use crate::migrate::source::{Quorum, Source, SourceScan};
use crate::migrate::span::Span;
use crate::names::TableName;
use crate::write::{self, Stored};
use crate::{gateway, pb};
use anyhow::{Result, bail, ensure};
use bytes::Bytes;
use std::sync::Arc;
use tidemark_client::Client;

/// The key of the record that exists from an offline copy until a verification allows the cut-over.
pub(crate) const OFFLINE: &str = "offline";

pub(crate) struct Clusters {
    pub(crate) source: Source,
    pub(crate) client: Client,
    pub(crate) catalog: Catalog,
}

/// A table whose families and retention are the same in HBase and in Tidemark.
pub(crate) struct Pair {
    pub(crate) clusters: Arc<Clusters>,
    pub(crate) table: Arc<MappedTable>,
    /// HBase's descriptor.
    pub(crate) schema: pb::TableSchema,
}

impl Clusters {
    pub(crate) async fn connect(quorum: Quorum, clients: Clients) -> Result<Clusters> {
        let (source, client) = (Source::connect(quorum).await?, clients.main.clone());
        // Both use port 2181, and Tidemark would always be equal to itself.
        ensure!(
            source.cluster_id != gateway::CLUSTER_ID,
            "--from names a gateway\nnext: give the ZooKeeper quorum of HBase"
        );
        Ok(Clusters {
            source,
            catalog: Catalog::new(clients, pb::ServerName::default()),
            client,
        })
    }

    /// HBase's replication peers that are gateways.
    pub(crate) async fn peers(&self) -> Result<Vec<pb::ReplicationPeerDescription>> {
        let mut peers = Vec::new();
        for peer in self.source.peers().await? {
            let Ok(quorum) = peer.config.clusterkey().parse::<Quorum>() else {
                continue;
            };
            match quorum.read::<pb::ClusterId>("hbaseid").await {
                Ok(id) if id.cluster_id == gateway::CLUSTER_ID => peers.push(peer),
                Ok(_) => {}
                Err(error) => {
                    tidemark_serving::say(format_args!("peer {} does not count as a gateway: {error:#}", peer.id))
                }
            }
        }
        Ok(peers)
    }

    /// The table's descriptor in Tidemark, if it exists.
    pub(crate) async fn descriptor(&self, name: &TableName) -> Result<Option<pb::TableSchema>> {
        match self.catalog.descriptor(name).await {
            Err(error) if error.class == Class::TableNotFound => Ok(None),
            result => Ok(Some(result?)),
        }
    }
}

impl Pair {
    pub(crate) async fn open(clusters: &Arc<Clusters>, name: &TableName) -> Result<Pair> {
        let schema = clusters.source.schema(name).await?;
        let Some(ours) = clusters.descriptor(name).await? else {
            bail!("Tidemark has no table {name}\nnext: run `tidemark-hbase check --create`");
        };
        let mismatches = mismatches(&schema, &ours).join("; ");
        ensure!(
            mismatches.is_empty(),
            "table {name}: {mismatches}\nnext: make them the same, in the HBase shell or with `tidemark table alter`"
        );
        Ok(Pair {
            clusters: clusters.clone(),
            table: clusters.catalog.reload(name).await?,
            schema,
        })
    }

    pub(crate) fn name(&self) -> &TableName {
        &self.table.name
    }

    pub(crate) fn scan_source(&self, span: Span) -> SourceScan<'_> {
        SourceScan::new(&self.clusters.source, self.name(), span)
    }

    /// Writes to Tidemark, and prints the rows that it rejects.
    pub(crate) async fn store(&self, cells: Vec<Cell>) -> Result<Stored> {
        let stored = self.retried(|| write::store(&self.table, cells.clone())).await?;
        for (row, error) in &stored.rejected {
            print(
                self.name(),
                format_args!("rejected row={} {}", escaped(row), error.message),
            )?;
        }
        Ok(stored)
    }

    pub(crate) async fn record(&self, key: &str) -> Result<Option<Bytes>> {
        self.retried(|| self.clusters.catalog.record(self.name(), key)).await
    }

    pub(crate) async fn set_record(&self, key: &str, value: Option<Bytes>) -> Result<()> {
        let catalog = &self.clusters.catalog;
        self.retried(|| catalog.set_record(self.name(), key, value.clone()))
            .await
    }

    async fn retried<T, F>(&self, attempt: impl Fn() -> F) -> Result<T>
    where
        F: Future<Output = crate::exception::Result<T>>,
    {
        let mut retry = Retry::default();
        loop {
            let error = match attempt().await {
                Ok(value) => return Ok(value),
                Err(error) => error,
            };
            retry.back_off(error.into()).await?;
        }
    }
}
