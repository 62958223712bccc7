//! Creates, opens and sizes the benchmark table.

use anyhow::{Result, ensure};
use clap::ValueEnum;
use serde::Serialize;
use std::time::{Duration, Instant};
use tidemark_client::{Admin, Client, ErrorKind, Family, Table, TableInfo, TableSpec, ValueType};

/// The family that everything is written to.
pub const FAMILY: &str = "m";
/// How long to wait for every tablet to have a leader.
const LEADER_TIMEOUT: Duration = Duration::from_secs(30);

/// The storage layout of a family.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum Layout {
    /// One record per cell
    Cells,
    /// One record per point, packed into one block per hour
    Series,
}

impl Layout {
    /// The name on the command line.
    pub fn name(self) -> &'static str {
        match self {
            Layout::Cells => "cells",
            Layout::Series => "series",
        }
    }
}

/// The benchmark family with the given layout and type.
fn family(layout: Layout, value_type: ValueType) -> Family {
    let layout = match layout {
        Layout::Cells => tidemark_client::Layout::Cells,
        Layout::Series => tidemark_client::Layout::Series { block: None },
    };
    Family::typed(FAMILY, value_type).layout(layout)
}

/// Creates a table of `float64` metrics; see [`create_typed`].
pub async fn create(client: &Client, name: &str, layout: Layout, split_at: Vec<Vec<u8>>, fresh: bool) -> Result<Table> {
    create_typed(client, name, layout, ValueType::Float64, split_at, fresh).await
}

/// Creates the table, and waits until every tablet has a leader. The table of an earlier benchmark is dropped first if
/// `fresh`, and otherwise keeps its layout and tablets. Any other table of that name is an error.
pub async fn create_typed(
    client: &Client,
    name: &str,
    layout: Layout,
    value_type: ValueType,
    split_at: Vec<Vec<u8>>,
    fresh: bool,
) -> Result<Table> {
    create_with(client, name, family(layout, value_type), split_at, fresh).await
}

/// Like [`create_typed`], with any family.
pub async fn create_with(
    client: &Client,
    name: &str,
    family: Family,
    split_at: Vec<Vec<u8>>,
    fresh: bool,
) -> Result<Table> {
    let admin = client.admin().in_region_at(0)?;
    if let Some(earlier) = find(&admin, name).await? {
        ensure!(
            earlier.is_benchmark,
            "table {name} was not created by a benchmark, and this run would drop it or write invented data to it; \
             choose another --table, or drop it yourself: tidemark table drop {name}"
        );
        if fresh {
            admin.drop_table(name).await?;
        }
    }
    let spec = TableSpec::new(name, [family])
        .split_at(split_at)
        .benchmark(true)
        .if_not_exists(true);
    admin.create_table(spec).await?;
    wait_for_leaders(client, name).await?;
    Ok(client.table(name))
}

/// The table of this name, if the region has one.
pub(crate) async fn find(admin: &Admin, name: &str) -> Result<Option<TableInfo>> {
    match admin.get_table(name).await {
        Ok(table) => Ok(Some(table)),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error.into()),
    }
}

/// Opens a table that was loaded earlier.
pub async fn existing(client: &Client, name: &str) -> Result<Table> {
    client.admin().get_table(name).await?;
    Ok(client.table(name))
}

async fn wait_for_leaders(client: &Client, name: &str) -> Result<()> {
    let deadline = Instant::now() + LEADER_TIMEOUT;
    loop {
        let status = client.admin().cluster_status(true).await?;
        let mut own = status.tablets.iter().filter(|t| t.table == name).peekable();
        if own.peek().is_some() && own.all(|t| t.leader != 0) {
            return Ok(());
        }
        ensure!(
            Instant::now() < deadline,
            "not every tablet of {name} has a leader after {LEADER_TIMEOUT:?}"
        );
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// The disk size of one copy of the table, summed over the tablets' leaders.
pub async fn disk_bytes(client: &Client, name: &str) -> Result<u64> {
    let status = client.admin().cluster_status(true).await?;
    let own = status.tablets.iter().filter(|t| t.table == name);
    Ok(own.map(|t| t.disk_bytes).sum())
}
