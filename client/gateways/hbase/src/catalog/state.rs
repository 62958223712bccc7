//! The state table, which holds what Tidemark's catalog has no place for. The first write creates it.
//!
//! ```text
//! row                  column               value
//! table/IDENTITY       state:disabled       empty
//!                      state:attributes     a TableSchema with what the Tidemark table cannot hold
//!                      record:KEY           see Catalog::record
//! name/HASHED NAME     state:name           the table's name in HBase
//! namespace/NAME       state:descriptor     a NamespaceDescriptor
//! probe                state:name           empty; written to test for a grant
//! ```
//! The gateway replicates it between its Tidemark regions, but that can fail. So every request is pinned to a region:
//! otherwise the client would count the table as in use, and never fail over to a region that lacks it.

use super::clients::{Clients, PREFERRED};
use super::replication::link_new_table;
use crate::exception::{Class, Exception, Result};
use crate::limits::{NAMESPACES_MAX, RECORDS_MAX};
use crate::names::TableName;
use crate::pb;
use bytes::Bytes;
use futures::TryStreamExt;
use prost::Message;
use std::collections::HashMap;
use tidemark_client::{
    Admin, ClientError, Family, Filter, Reason, Row, RowMutation, RowRange, SERVER_TIMESTAMP, ScanRequest, Table,
    TableSpec,
};

/// The name in Tidemark. It is the escaped form of `hbase:state`, which clients cannot reach.
pub(super) const STATE_TABLE: &str = "hb.hbase.state";

const STATE: &str = "state";
const RECORD: &str = "record";
const DISABLED: &str = "disabled";
const ATTRIBUTES: &str = "attributes";
const NAME: &str = "name";
const DESCRIPTOR: &str = "descriptor";

/// The state of a table. One without a row has the default.
#[derive(Clone, Debug, Default)]
pub(super) struct TableState {
    pub(super) is_disabled: bool,
    pub(super) attributes: pb::TableSchema,
}

/// The state table and the admin API of one Tidemark region.
pub(super) struct Store {
    pub(super) admin: Admin,
    /// The index among the client's Tidemark regions.
    pub(super) region: usize,
    table: Table,
    clients: Clients,
}

impl Store {
    pub(super) async fn of_active_region(clients: &Clients) -> Result<Store> {
        Store::of_region(clients, clients.active_region().await?)
    }

    pub(super) fn of_region(clients: &Clients, region: usize) -> Result<Store> {
        Ok(Store {
            admin: clients.main.admin().in_region_at(region)?,
            // Every request depends on this table, including those that a stale region still serves.
            table: clients.main.table(STATE_TABLE).in_region_at(region)?.allow_stale(),
            region,
            clients: clients.clone(),
        })
    }

    pub(super) async fn state(&self, identity: &str) -> Result<TableState> {
        Ok(self.states(&[identity.to_owned()]).await?.pop().unwrap_or_default())
    }

    /// The states of these tables, in the same order.
    pub(super) async fn states(&self, identities: &[String]) -> Result<Vec<TableState>> {
        let keys: Vec<Bytes> = identities.iter().map(|identity| table_key(identity).into()).collect();
        let rows = self.read(&keys, Filter::new().families([STATE])).await?;
        let rows: HashMap<&Bytes, &Row> = rows.iter().map(|row| (&row.key, row)).collect();
        let state = |key: &Bytes| {
            let value = |column: &str| rows.get(key).and_then(|row| row.value(STATE, column));
            Ok(TableState {
                is_disabled: value(DISABLED).is_some(),
                attributes: stored_message(value(ATTRIBUTES))?,
            })
        };
        keys.iter().map(state).collect()
    }

    pub(super) async fn set_disabled(&self, identity: &str, is_disabled: bool) -> Result<()> {
        let value = is_disabled.then(Bytes::new);
        self.set(table_key(identity), STATE, DISABLED, value).await
    }

    pub(super) async fn set_attributes(&self, identity: &str, attributes: &pb::TableSchema) -> Result<()> {
        let value = attributes.encode_to_vec().into();
        self.set(table_key(identity), STATE, ATTRIBUTES, Some(value)).await
    }

    /// Enables a table and deletes its records, which describe rows that it no longer has.
    pub(super) async fn reset(&self, identity: &str) -> Result<()> {
        let mutation = RowMutation::new(table_key(identity));
        self.delete(mutation.delete_column(STATE, DISABLED).delete_family(RECORD, ..))
            .await
    }

    /// Deletes everything about a table that has been dropped.
    pub(super) async fn forget(&self, identity: &str) -> Result<()> {
        self.delete(RowMutation::new(table_key(identity)).delete_row(..)).await
    }

    pub(super) async fn record(&self, identity: &str, key: &str) -> Result<Option<Bytes>> {
        self.get(table_key(identity), RECORD, key).await
    }

    /// The records whose keys start with `prefix`, sorted.
    pub(super) async fn records(&self, identity: &str, prefix: &str) -> Result<Vec<(String, Bytes)>> {
        let filter = Filter::new().families([RECORD]).qualifier_prefix(prefix);
        let scan = ScanRequest::range(RowRange::row(table_key(identity).as_bytes())).filter(filter);
        let (mut chunks, mut records) = (self.table.scan_chunks(scan), Vec::new());
        while let Some(chunk) = self.unless_missing(chunks.try_next().await)? {
            for cell in chunk.row.cells {
                records.push((String::from_utf8_lossy(&cell.qualifier).into_owned(), cell.value));
            }
            if records.len() > RECORDS_MAX {
                let message = format!("{STATE_TABLE} has more than {RECORDS_MAX} records of one table");
                return Err(Exception::invalid(message));
            }
        }
        Ok(records)
    }

    pub(super) async fn set_record(&self, identity: &str, key: &str, value: Option<Bytes>) -> Result<()> {
        self.set(table_key(identity), RECORD, key, value).await
    }

    /// The tables that these hashed names stand for, as far as they are known.
    pub(super) async fn original_names(&self, hashed: &[&str]) -> Result<HashMap<String, TableName>> {
        let keys: Vec<Bytes> = hashed.iter().map(|name| name_key(name).into()).collect();
        let original = |row: &Row| {
            let name: TableName = row.string(STATE, NAME)?.parse().ok()?;
            Some((name.to_tidemark().ok()?, name))
        };
        let rows = self.read(&keys, Filter::new()).await?;
        Ok(rows.iter().filter_map(original).collect())
    }

    pub(super) async fn set_original_name(&self, name: &TableName) -> Result<()> {
        let value = name.to_string().into();
        self.set(name_key(&name.to_tidemark()?), STATE, NAME, Some(value)).await
    }

    /// The namespaces that have been created.
    pub(super) async fn namespaces(&self) -> Result<Vec<pb::NamespaceDescriptor>> {
        // Concurrent creations may have passed the limit.
        let scan = ScanRequest::prefix(namespace_key("")).limit(2 * NAMESPACES_MAX as u64);
        let rows: Vec<Row> = self.unless_missing(self.table.scan(scan).try_collect().await)?;
        let descriptor = |row: &Row| stored_message(row.value(STATE, DESCRIPTOR));
        rows.iter().map(descriptor).collect()
    }

    pub(super) async fn namespace(&self, name: &str) -> Result<Option<pb::NamespaceDescriptor>> {
        let value = self.get(namespace_key(name), STATE, DESCRIPTOR).await?;
        value.map(|value| stored_message(Some(&value))).transpose()
    }

    pub(super) async fn set_namespace(&self, name: &str, descriptor: Option<&pb::NamespaceDescriptor>) -> Result<()> {
        let value = descriptor.map(|descriptor| descriptor.encode_to_vec().into());
        self.set(namespace_key(name), STATE, DESCRIPTOR, value).await
    }

    /// Fails unless the state table exists or can be created, and can be written.
    pub(super) async fn check_writable(&self) -> Result<()> {
        self.set("probe".to_owned(), STATE, NAME, Some(Bytes::new())).await
    }

    async fn get(&self, key: String, family: &str, qualifier: &str) -> Result<Option<Bytes>> {
        let filter = Filter::new().columns([(family, qualifier)]);
        let rows = self.read(&[key.into()], filter).await?;
        Ok(rows.first().and_then(|row| row.value(family, qualifier)).cloned())
    }

    async fn read(&self, keys: &[Bytes], filter: Filter) -> Result<Vec<Row>> {
        if keys.is_empty() {
            return Ok(Vec::new());
        }
        self.unless_missing(self.table.read_rows(keys, filter).await)
    }

    async fn set(&self, key: String, family: &str, qualifier: &str, value: Option<Bytes>) -> Result<()> {
        let mutation = RowMutation::new(key);
        let Some(value) = value else {
            return self.delete(mutation.delete_column(family, qualifier)).await;
        };
        let mutation = mutation.put(family, qualifier, SERVER_TIMESTAMP, value);
        let is_written = self.table.mutate_row(mutation.clone()).await.map(|_| true);
        if !self.unless_missing(is_written)? {
            let families = [STATE, RECORD].map(|name| Family::new(name).max_versions(1));
            let spec = TableSpec::new(STATE_TABLE, families).if_not_exists(true);
            self.admin.create_table(spec).await.map_err(explained)?;
            link_new_table(&self.clients, &self.admin, STATE_TABLE).await;
            self.table.mutate_row(mutation).await.map_err(explained)?;
        }
        Ok(())
    }

    async fn delete(&self, mutation: RowMutation) -> Result<()> {
        self.unless_missing(self.table.mutate_row(mutation).await.map(drop))
    }

    /// A missing state table is an empty one, but only in the preferred Tidemark region. After a failover the state is
    /// probably elsewhere, and a second table would contradict it.
    fn unless_missing<T: Default>(&self, result: tidemark_client::Result<T>) -> Result<T> {
        match result {
            Err(error) if error.reason() == Reason::TableNotFound && self.region == PREFERRED => Ok(T::default()),
            Err(error) if error.reason() == Reason::TableNotFound => Err(Exception::invalid(format!(
                "the gateway has failed over to the Tidemark region {}, which lacks the table {STATE_TABLE}; wait for \
                 the failback and then replicate that table, or give this region as --address",
                error.region()
            ))),
            result => result.map_err(explained),
        }
    }
}

/// Keeps a client from taking an error for one about its own table.
fn explained(error: ClientError) -> Exception {
    let Exception { class, message } = error.into();
    let is_misleading = matches!(class, Class::TableNotFound | Class::NoSuchColumnFamily);
    let class = if is_misleading { Class::DoNotRetry } else { class };
    Exception::new(
        class,
        format!("cannot use the gateway's state table {STATE_TABLE}: {message}"),
    )
}

fn stored_message<M: Message + Default>(value: Option<&Bytes>) -> Result<M> {
    let message = M::decode(value.cloned().unwrap_or_default());
    message.map_err(|error| Exception::invalid(format!("a cell of {STATE_TABLE} is malformed: {error}")))
}

fn table_key(identity: &str) -> String {
    format!("table/{identity}")
}

fn name_key(hashed: &str) -> String {
    format!("name/{hashed}")
}

fn namespace_key(name: &str) -> String {
    format!("namespace/{name}")
}
