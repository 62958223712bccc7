//! Lists, creates, changes and deletes tables. Nothing here reads the cache, and each operation is decided in one
//! Tidemark region.

use super::clients::PREFERRED;
use super::replication::{drop_copies, link_new_table, own_copies};
use super::schema::{Definition, MAX_FUTURE, descriptor};
use super::state::{Store, TableState};
use super::table::{MappedTable, identity};
use super::{Catalog, disabled, table_info};
use crate::exception::{Class, Exception, Result};
use crate::names::{TableName, is_hashed};
use crate::pb;
use bytes::Bytes;
use tidemark_client::{Family, Permission, Precision, Privilege, Reason, TableInfo, TableSpec};

impl Catalog {
    /// The tables that the caller has a grant on, sorted.
    pub(crate) async fn table_names(&self) -> Result<Vec<TableName>> {
        let tables = list(&self.store().await?).await?;
        Ok(tables.into_iter().map(|(name, _)| name).collect())
    }

    /// The descriptors of the tables that `is_wanted` by their names. With `is_enabled`, only of those in that state.
    pub(crate) async fn descriptors(
        &self,
        mut is_wanted: impl FnMut(&TableName) -> Result<bool>,
        is_enabled: Option<bool>,
    ) -> Result<Vec<pb::TableSchema>> {
        let store = self.store().await?;
        let mut tables = Vec::new();
        for (name, info) in list(&store).await? {
            if is_wanted(&name)? {
                tables.push((name, info));
            }
        }
        let identities: Vec<String> = tables.iter().map(|(_, info)| identity(info)).collect();
        let mut states = store.states(&identities).await;
        if is_enabled.is_none() {
            states = unless_out_of_reach(states);
        }
        let states = states?.into_iter().chain(std::iter::repeat_with(TableState::default));
        let tables = tables.iter().zip(states);
        let tables = tables.filter(|(_, state)| is_enabled != Some(state.is_disabled));
        Ok(tables
            .map(|((name, info), state)| descriptor(name, &info.families, &state.attributes))
            .collect())
    }

    pub(crate) async fn descriptor(&self, name: &TableName) -> Result<pb::TableSchema> {
        let store = self.store().await?;
        let info = table_info(&store.admin, name).await?;
        let state = unless_out_of_reach(store.state(&identity(&info)).await)?;
        Ok(descriptor(name, &info.families, &state.attributes))
    }

    /// `tune` may change how each family is stored.
    pub(crate) async fn create_table(
        &self,
        schema: &pb::TableSchema,
        mut split_keys: Vec<Bytes>,
        tune: impl FnMut(&mut Family),
    ) -> Result<()> {
        let Definition {
            name,
            mut families,
            attributes,
        } = Definition::of(schema)?;
        families.iter_mut().for_each(tune);
        self.namespace(&name.namespace).await?;
        match self.clients.find(&name).await {
            Ok(None) => {}
            Ok(Some(_)) => return Err(Exception::new(Class::TableExists, name.to_string())),
            Err(error) if error.class == Class::NotServingRegion => return Err(Exception::invalid(error.message)),
            Err(error) => return Err(error),
        }
        // Anywhere else, the table would be lost to gateways that have not failed over.
        let (store, stored_name) = (Store::of_region(&self.clients, PREFERRED)?, name.to_tidemark()?);
        let has_attributes = attributes != pb::TableSchema::default();
        // Whatever can be refused comes before the table exists.
        if is_hashed(&stored_name) {
            store.set_original_name(&name).await?;
        } else if has_attributes {
            store.check_writable().await?;
        }
        split_keys.sort();
        let spec = TableSpec::new(stored_name, families)
            .split_at(split_keys)
            .max_future(MAX_FUTURE)
            .precision(Precision::Milliseconds)
            .history(None);
        let info = match store.admin.create_table(spec).await {
            Err(error) if error.reason() == Reason::TableExists => {
                return Err(Exception::new(Class::TableExists, name.to_string()));
            }
            info => info?,
        };
        link_new_table(&self.clients, &store.admin, &info.name).await;
        // The table's peers decide which client serves it.
        let info = store.admin.get_table(&info.name).await.unwrap_or(info);
        self.remember(&store, &name, &info, false);
        if has_attributes && let Err(error) = store.set_attributes(&identity(&info), &attributes).await {
            // A retry would only find that the table exists.
            let message = format!(
                "table {name} was created, but without its attributes: {}",
                error.message
            );
            return Err(Exception::invalid(message));
        }
        Ok(())
    }

    /// Changes a table to what `edit` makes of its descriptor.
    pub(crate) async fn modify_table(
        &self,
        name: &TableName,
        edit: impl FnOnce(&mut pb::TableSchema) -> Result<()>,
    ) -> Result<()> {
        let (store, info) = self.administer(name).await?;
        let state = unless_out_of_reach(store.state(&identity(&info)).await)?;
        let mut schema = descriptor(name, &info.families, &state.attributes);
        edit(&mut schema)?;
        let wanted = Definition::of(&schema)?;
        if wanted.name != *name {
            return Err(Exception::invalid(format!(
                "the descriptor of {name} names {}",
                wanted.name
            )));
        }
        wanted.check_layouts(&info.families)?;
        let has_new_attributes = wanted.attributes != state.attributes;
        if let Some(change) = wanted.change_from(&info.families) {
            if has_new_attributes {
                store.check_writable().await?;
            }
            let altered = store.admin.alter_table(&info.name, change).await?;
            self.remember(&store, name, &altered, state.is_disabled);
        }
        if has_new_attributes {
            store.set_attributes(&identity(&info), &wanted.attributes).await?;
        }
        Ok(())
    }

    /// Marks the table as disabled. Only gateways observe the mark: Tidemark's own clients go on using a disabled
    /// table.
    pub(crate) async fn disable_table(&self, name: &TableName) -> Result<()> {
        let (store, info) = self.administer(name).await?;
        if store.state(&identity(&info)).await?.is_disabled {
            return Err(disabled(name));
        }
        store.set_disabled(&identity(&info), true).await?;
        self.remember(&store, name, &info, true);
        Ok(())
    }

    pub(crate) async fn enable_table(&self, name: &TableName) -> Result<()> {
        let (store, info) = self.administer_disabled(name).await?;
        store.set_disabled(&identity(&info), false).await?;
        self.remember(&store, name, &info, false);
        Ok(())
    }

    /// Tidemark refuses this for a replicated table, unless all of its copies are the gateway's own.
    pub(crate) async fn delete_table(&self, name: &TableName) -> Result<()> {
        let (store, info) = self.administer_disabled(name).await?;
        if let Some(copies) = own_copies(&self.clients, &info).await? {
            drop_copies(&store.admin, &info, &copies).await?;
        }
        store.admin.drop_table(&info.name).await?;
        self.cache.set(name, None);
        if let Err(error) = store.forget(&identity(&info)).await {
            tracing::info!(table = %name, %error, "the state of a dropped table remains, and has no effect");
        }
        Ok(())
    }

    /// Deletes all rows and enables the table. Creating it again would revoke its grants, and lose it in a crash.
    pub(crate) async fn truncate_table(&self, name: &TableName) -> Result<()> {
        let (store, info) = self.administer_disabled(name).await?;
        // HBase does not replicate a truncation, so its users do not expect their other copies to be emptied.
        if own_copies(&self.clients, &info).await?.is_none() {
            return Err(Exception::unsupported(format!(
                "truncating {name}, which is replicated with {}; to delete its rows in all Tidemark regions, run: \
                 tidemark delete {} --all-rows",
                info.peers.join(", "),
                info.name
            )));
        }
        let table = self.clients.main.table(&info.name).in_region_at(store.region)?;
        table.delete_all_rows(..).await?;
        store.reset(&identity(&info)).await?;
        self.remember(&store, name, &info, false);
        Ok(())
    }

    /// Makes `key` the start of a tablet.
    pub(crate) async fn split_table(&self, name: &TableName, key: &[u8]) -> Result<()> {
        let (store, info) = self.administer(name).await?;
        if unless_out_of_reach(store.state(&identity(&info)).await)?.is_disabled {
            return Err(disabled(name));
        }
        let split = store.admin.split_table(&info.name, [key]).await?;
        self.remember(&store, name, &split, false);
        Ok(())
    }

    /// Fails unless the table exists and the caller is its admin.
    async fn administer(&self, name: &TableName) -> Result<(Store, TableInfo)> {
        let store = self.store().await?;
        let info = table_info(&store.admin, name).await?;
        require_admin(&store, &info.name).await?;
        Ok((store, info))
    }

    async fn administer_disabled(&self, name: &TableName) -> Result<(Store, TableInfo)> {
        let (store, info) = self.administer(name).await?;
        if !store.state(&identity(&info)).await?.is_disabled {
            return Err(Exception::new(Class::TableNotDisabled, name.to_string()));
        }
        Ok((store, info))
    }

    fn remember(&self, store: &Store, name: &TableName, info: &TableInfo, is_disabled: bool) {
        let handle = self.clients.table(info, store.region);
        let table = MappedTable::new(handle, name.clone(), info, is_disabled);
        self.cache.set(name, Some(table));
    }
}

/// Fails without `admin` on this Tidemark table. Tidemark itself asks only for `write` when the state table changes.
pub(super) async fn require_admin(store: &Store, table: &str) -> Result<()> {
    let caller = store.admin.who_am_i().await?;
    let covers = |held: &Privilege| {
        held.permission == Permission::Admin && held.table.as_deref().is_none_or(|scope| scope == table)
    };
    if caller.is_enforced && !caller.privileges.iter().any(covers) {
        let message = format!(
            "{} lacks the permission admin on the Tidemark table {table}",
            caller.caller
        );
        return Err(Exception::new(Class::AccessDenied, message));
    }
    Ok(())
}

/// Replaces an error that is not retryable with the default value, and passes on an error that a retry may fix. Use
/// this function for reports that an application needs even without a grant on the state table, or after a failover.
pub(super) fn unless_out_of_reach<T: Default>(result: Result<T>) -> Result<T> {
    match result {
        Err(error) if !error.class.is_retryable() => Ok(T::default()),
        result => result,
    }
}

async fn list(store: &Store) -> Result<Vec<(TableName, TableInfo)>> {
    let tables = store.admin.list_tables().await?;
    let names = tables.iter().map(|info| info.name.as_str());
    let hashed: Vec<&str> = names.filter(|name| is_hashed(name)).collect();
    let mut originals = unless_out_of_reach(store.original_names(&hashed).await)?;
    let named = |info: TableInfo| {
        let name = TableName::from_tidemark(&info.name).or_else(|| originals.remove(&info.name));
        Some((name?, info))
    };
    let mut tables: Vec<_> = tables.into_iter().filter_map(named).collect();
    tables.sort_by_cached_key(|(name, _)| name.to_string());
    Ok(tables)
}
