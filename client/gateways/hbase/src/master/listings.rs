//! The calls that report tables and namespaces.

use crate::call::{Call, Reply};
use crate::catalog::{Catalog, meta_descriptor, table_state};
use crate::exception::{Class, Exception, Result};
use crate::filter::Regex;
use crate::limits::NAMED_TABLES_MAX;
use crate::names::TableName;
use crate::pb;

/// The tables that a listing asks for.
struct Selection {
    namespace: Option<String>,
    regex: Option<Regex>,
    includes_meta: bool,
}

impl Selection {
    /// Fails if the namespace does not exist.
    async fn new(
        catalog: &Catalog,
        namespace: Option<String>,
        regex: Option<String>,
        includes_meta: bool,
    ) -> Result<Selection> {
        let namespace = namespace.filter(|name| !name.is_empty());
        if let Some(name) = &namespace {
            catalog.namespace(name).await?;
        }
        Ok(Selection {
            namespace,
            regex: regex.map(|regex| Regex::for_whole_names(&regex)).transpose()?,
            includes_meta,
        })
    }

    fn selects(&mut self, name: &TableName) -> Result<bool> {
        let is_elsewhere = self.namespace.as_ref().is_some_and(|wanted| *wanted != name.namespace);
        if is_elsewhere || (name.is_meta() && !self.includes_meta) {
            return Ok(false);
        }
        let Some(regex) = &mut self.regex else {
            return Ok(true);
        };
        // A table of the default namespace has two spellings.
        let full = format!("{}:{}", name.namespace, name.qualifier);
        Ok(regex.is_found(name.to_string().as_bytes())? || regex.is_found(full.as_bytes())?)
    }

    async fn names(mut self, catalog: &Catalog) -> Result<Vec<pb::TableName>> {
        let mut names = Vec::new();
        for name in std::iter::once(TableName::meta()).chain(catalog.table_names().await?) {
            if self.selects(&name)? {
                names.push(name.to_pb());
            }
        }
        Ok(names)
    }

    async fn descriptors(mut self, catalog: &Catalog) -> Result<Vec<pb::TableSchema>> {
        let meta = self.selects(&TableName::meta())?.then(meta_descriptor);
        let others = catalog.descriptors(|name| self.selects(name), None).await?;
        Ok(meta.into_iter().chain(others).collect())
    }
}

pub(super) async fn names(catalog: &Catalog, call: &Call) -> Result<Reply> {
    let request: pb::GetTableNamesRequest = call.decode()?;
    let includes_meta = request.include_sys_tables();
    let selection = Selection::new(catalog, request.namespace, request.regex, includes_meta).await?;
    let table_names = selection.names(catalog).await?;
    Ok(Reply::of(&pb::GetTableNamesResponse { table_names }))
}

pub(super) async fn descriptors(catalog: &Catalog, call: &Call) -> Result<Reply> {
    let request: pb::GetTableDescriptorsRequest = call.decode()?;
    let table_schema = if request.table_names.is_empty() {
        let includes_meta = request.include_sys_tables();
        let selection = Selection::new(catalog, request.namespace, request.regex, includes_meta).await?;
        selection.descriptors(catalog).await?
    } else {
        // As in HBase, only the regular expression restricts a list of names.
        let selection = Selection::new(catalog, None, request.regex, true).await?;
        named_descriptors(catalog, &request.table_names, selection).await?
    };
    Ok(Reply::of(&pb::GetTableDescriptorsResponse { table_schema }))
}

pub(super) async fn names_by_state(catalog: &Catalog, call: &Call) -> Result<Reply> {
    let request: pb::ListTableNamesByStateRequest = call.decode()?;
    let tables = in_state(catalog, request.is_enabled).await?;
    let table_names = tables.into_iter().filter_map(|table| table.table_name).collect();
    Ok(Reply::of(&pb::ListTableNamesByStateResponse { table_names }))
}

pub(super) async fn descriptors_by_state(catalog: &Catalog, call: &Call) -> Result<Reply> {
    let request: pb::ListTableDescriptorsByStateRequest = call.decode()?;
    let table_schema = in_state(catalog, request.is_enabled).await?;
    Ok(Reply::of(&pb::ListTableDescriptorsByStateResponse { table_schema }))
}

pub(super) async fn names_by_namespace(catalog: &Catalog, call: &Call) -> Result<Reply> {
    let request: pb::ListTableNamesByNamespaceRequest = call.decode()?;
    let selection = Selection::new(catalog, Some(request.namespace_name), None, true).await?;
    let table_name = selection.names(catalog).await?;
    Ok(Reply::of(&pb::ListTableNamesByNamespaceResponse { table_name }))
}

pub(super) async fn descriptors_by_namespace(catalog: &Catalog, call: &Call) -> Result<Reply> {
    let request: pb::ListTableDescriptorsByNamespaceRequest = call.decode()?;
    let selection = Selection::new(catalog, Some(request.namespace_name), None, true).await?;
    let table_schema = selection.descriptors(catalog).await?;
    Ok(Reply::of(&pb::ListTableDescriptorsByNamespaceResponse { table_schema }))
}

pub(super) async fn state(catalog: &Catalog, call: &Call) -> Result<Reply> {
    let name = TableName::from_pb(&call.decode::<pb::GetTableStateRequest>()?.table_name)?;
    let table_state = table_state(catalog.is_disabled(&name).await?);
    Ok(Reply::of(&pb::GetTableStateResponse { table_state }))
}

pub(super) async fn namespace(catalog: &Catalog, call: &Call) -> Result<Reply> {
    let request: pb::GetNamespaceDescriptorRequest = call.decode()?;
    let namespace_descriptor = catalog.namespace(&request.namespace_name).await?;
    Ok(Reply::of(&pb::GetNamespaceDescriptorResponse { namespace_descriptor }))
}

pub(super) async fn namespace_names(catalog: &Catalog) -> Result<Reply> {
    let name = |namespace: &pb::NamespaceDescriptor| String::from_utf8_lossy(&namespace.name).into_owned();
    let namespace_name = catalog.namespaces().await?.iter().map(name).collect();
    Ok(Reply::of(&pb::ListNamespacesResponse { namespace_name }))
}

pub(super) async fn namespaces(catalog: &Catalog) -> Result<Reply> {
    let namespace_descriptor = catalog.namespaces().await?;
    Ok(Reply::of(&pb::ListNamespaceDescriptorsResponse {
        namespace_descriptor,
    }))
}

/// Tables that do not exist are left out.
async fn named_descriptors(
    catalog: &Catalog,
    names: &[pb::TableName],
    mut selection: Selection,
) -> Result<Vec<pb::TableSchema>> {
    if names.len() > NAMED_TABLES_MAX {
        return Err(Exception::unsupported(format!(
            "naming more than {NAMED_TABLES_MAX} tables at once"
        )));
    }
    let mut descriptors = Vec::new();
    for name in names {
        let name = TableName::from_pb(name)?;
        if !selection.selects(&name)? {
            continue;
        }
        match catalog.descriptor(&name).await {
            _ if name.is_meta() => descriptors.push(meta_descriptor()),
            Err(error) if error.class == Class::TableNotFound => {}
            descriptor => descriptors.push(descriptor?),
        }
    }
    Ok(descriptors)
}

async fn in_state(catalog: &Catalog, is_enabled: bool) -> Result<Vec<pb::TableSchema>> {
    let others = catalog.descriptors(|_| Ok(true), Some(is_enabled)).await?;
    Ok(is_enabled.then(meta_descriptor).into_iter().chain(others).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pattern_matches_whole_names_in_either_spelling() {
        let selected = |pattern: &str| {
            let mut selection = Selection {
                namespace: None,
                regex: Some(Regex::for_whole_names(pattern).unwrap()),
                includes_meta: false,
            };
            let mut names = vec!["a", "ab", "ns:a", "hbase:meta"];
            names.retain(|name| selection.selects(&name.parse().unwrap()).unwrap());
            names
        };
        assert_eq!(selected("a|b"), ["a"]);
        assert_eq!(selected("default:a.*"), ["a", "ab"]);
        assert_eq!(selected(".*"), ["a", "ab", "ns:a"]);
    }
}
