//! Namespaces. One exists if it has been created, or if the name of a table implies it.

use super::Catalog;
use super::ddl::{require_admin, unless_out_of_reach};
use super::state::STATE_TABLE;
use crate::exception::{Class, Exception, Result};
use crate::limits::{ATTRIBUTES_BYTES_MAX, NAMESPACES_MAX};
use crate::names::{DEFAULT_NAMESPACE, SYSTEM_NAMESPACE, check_namespace};
use crate::pb;
use prost::Message;

const BUILT_IN: [&str; 2] = [DEFAULT_NAMESPACE, SYSTEM_NAMESPACE];
const QUOTA_PREFIX: &str = "hbase.namespace.quota.";

impl Catalog {
    /// All namespaces, sorted.
    pub(crate) async fn namespaces(&self) -> Result<Vec<pb::NamespaceDescriptor>> {
        let mut all = unless_out_of_reach(self.store().await?.namespaces().await)?;
        all.extend(BUILT_IN.map(bare));
        all.extend(self.table_names().await?.iter().map(|table| bare(&table.namespace)));
        // The sort is stable, so a stored descriptor wins.
        all.sort_by(|a, b| a.name.cmp(&b.name));
        all.dedup_by(|a, b| a.name == b.name);
        Ok(all)
    }

    pub(crate) async fn namespace(&self, name: &str) -> Result<pb::NamespaceDescriptor> {
        check_namespace(name)?;
        if BUILT_IN.contains(&name) {
            return Ok(bare(name));
        }
        let missing = match self.store().await?.namespace(name).await {
            Ok(Some(descriptor)) => return Ok(descriptor),
            Ok(None) => Exception::new(Class::NamespaceNotFound, name),
            Err(error) if error.class.is_retryable() => return Err(error),
            Err(error) => error,
        };
        self.has_tables(name).await?.then(|| bare(name)).ok_or(missing)
    }

    /// Creates a namespace without a configuration.
    pub(crate) async fn create_namespace(&self, name: &str) -> Result<()> {
        self.add_namespace(&bare(name)).await
    }

    pub(crate) async fn add_namespace(&self, descriptor: &pb::NamespaceDescriptor) -> Result<()> {
        let name = String::from_utf8_lossy(&descriptor.name);
        match self.namespace(&name).await {
            Ok(_) => return Err(Exception::new(Class::NamespaceExists, name)),
            Err(error) if error.class == Class::NamespaceNotFound => {}
            Err(error) => return Err(error),
        }
        if self.store().await?.namespaces().await?.len() >= NAMESPACES_MAX {
            return Err(Exception::unsupported(format!("more than {NAMESPACES_MAX} namespaces")));
        }
        self.set_namespace(&name, Some(descriptor)).await
    }

    pub(crate) async fn modify_namespace(&self, descriptor: &pb::NamespaceDescriptor) -> Result<()> {
        let name = String::from_utf8_lossy(&descriptor.name);
        self.namespace(&name).await?;
        self.set_namespace(&name, Some(descriptor)).await
    }

    pub(crate) async fn delete_namespace(&self, name: &str) -> Result<()> {
        self.namespace(name).await?;
        if self.has_tables(name).await? {
            return Err(Exception::invalid(format!("namespace {name} still has tables")));
        }
        self.set_namespace(name, None).await
    }

    async fn set_namespace(&self, name: &str, descriptor: Option<&pb::NamespaceDescriptor>) -> Result<()> {
        if BUILT_IN.contains(&name) {
            return Err(Exception::unsupported(format!(
                "changing or deleting the namespace {name}"
            )));
        }
        descriptor.map_or(Ok(()), check_configuration)?;
        let store = self.store().await?;
        require_admin(&store, STATE_TABLE).await?;
        store.set_namespace(name, descriptor).await
    }

    async fn has_tables(&self, namespace: &str) -> Result<bool> {
        let tables = self.table_names().await?;
        Ok(tables.iter().any(|table| table.namespace == namespace))
    }
}

fn check_configuration(descriptor: &pb::NamespaceDescriptor) -> Result<()> {
    if descriptor.encoded_len() > ATTRIBUTES_BYTES_MAX {
        let feature = format!("more than {ATTRIBUTES_BYTES_MAX} bytes of configuration");
        return Err(Exception::unsupported(feature));
    }
    let mut keys = descriptor.configuration.iter().map(|entry| &entry.name);
    if keys.any(|key| key.starts_with(QUOTA_PREFIX)) {
        return Err(Exception::unsupported("namespace quotas"));
    }
    Ok(())
}

fn bare(name: &str) -> pb::NamespaceDescriptor {
    pb::NamespaceDescriptor {
        name: name.to_owned().into(),
        configuration: Vec::new(),
    }
}
