//! The calls that change tables and namespaces.
//!
//! HBase answers each with the ID of a procedure, and the client polls for its result. A gateway finishes the change
//! before it answers, so one ID serves for all, and any gateway can report success for it.

use crate::call::{Call, Reply};
use crate::catalog::Catalog;
use crate::exception::{Class, Exception, Result};
use crate::names::TableName;
use crate::pb;
use crate::pb::get_procedure_result_response::State;
use tidemark_base::value::excerpt;

const FINISHED_PROCEDURE: u64 = 1;

/// The response to a call whose procedure has succeeded.
pub(super) fn finished(_success: ()) -> Reply {
    let proc_id = Some(FINISHED_PROCEDURE);
    Reply::of(&pb::CreateTableResponse { proc_id })
}

pub(super) fn procedure_result(call: &Call) -> Result<Reply> {
    let request: pb::GetProcedureResultRequest = call.decode()?;
    let state = match request.proc_id {
        FINISHED_PROCEDURE => State::Finished,
        _ => State::NotFound,
    };
    Ok(Reply::of(&pb::GetProcedureResultResponse { state: state.into() }))
}

pub(super) async fn alter_status(catalog: &Catalog, call: &Call) -> Result<Reply> {
    let request: pb::GetSchemaAlterStatusRequest = call.decode()?;
    let table = catalog.table(&TableName::from_pb(&request.table_name)?).await?;
    Ok(Reply::of(&pb::GetSchemaAlterStatusResponse {
        yet_to_update_regions: Some(0),
        total_regions: Some(table.regions.len() as u32),
    }))
}

pub(super) async fn create_table(catalog: &Catalog, call: &Call) -> Result<Reply> {
    let request: pb::CreateTableRequest = call.decode()?;
    let (schema, split_keys) = (request.table_schema, request.split_keys);
    catalog.create_table(&schema, split_keys, |_| {}).await.map(finished)
}

pub(super) async fn delete_table(catalog: &Catalog, call: &Call) -> Result<Reply> {
    let name = user_table(&call.decode::<pb::DeleteTableRequest>()?.table_name)?;
    catalog.delete_table(&name).await.map(finished)
}

/// The regions always stay, whatever `preserveSplits` says, because tablets cannot merge. No read or write can tell.
pub(super) async fn truncate_table(catalog: &Catalog, call: &Call) -> Result<Reply> {
    let name = user_table(&call.decode::<pb::TruncateTableRequest>()?.table_name)?;
    catalog.truncate_table(&name).await.map(finished)
}

pub(super) async fn enable_table(catalog: &Catalog, call: &Call) -> Result<Reply> {
    let name = user_table(&call.decode::<pb::EnableTableRequest>()?.table_name)?;
    catalog.enable_table(&name).await.map(finished)
}

pub(super) async fn disable_table(catalog: &Catalog, call: &Call) -> Result<Reply> {
    let name = user_table(&call.decode::<pb::DisableTableRequest>()?.table_name)?;
    catalog.disable_table(&name).await.map(finished)
}

pub(super) async fn modify_table(catalog: &Catalog, call: &Call) -> Result<Reply> {
    let request: pb::ModifyTableRequest = call.decode()?;
    if !request.reopen_regions() {
        return Err(Exception::unsupported(
            "changing a table without applying the change at once",
        ));
    }
    let name = user_table(&request.table_name)?;
    let replace = |schema: &mut pb::TableSchema| {
        *schema = request.table_schema;
        Ok(())
    };
    catalog.modify_table(&name, replace).await.map(finished)
}

pub(super) async fn add_family(catalog: &Catalog, call: &Call) -> Result<Reply> {
    let request: pb::AddColumnRequest = call.decode()?;
    let (name, family) = (user_table(&request.table_name)?, request.column_families);
    let add = |schema: &mut pb::TableSchema| {
        if position(schema, &family.name).is_ok() {
            return Err(family_problem(&family.name, "already exists"));
        }
        schema.column_families.push(family);
        Ok(())
    };
    catalog.modify_table(&name, add).await.map(finished)
}

pub(super) async fn modify_family(catalog: &Catalog, call: &Call) -> Result<Reply> {
    let request: pb::ModifyColumnRequest = call.decode()?;
    let (name, family) = (user_table(&request.table_name)?, request.column_families);
    let replace = |schema: &mut pb::TableSchema| {
        let at = position(schema, &family.name)?;
        schema.column_families[at] = family;
        Ok(())
    };
    catalog.modify_table(&name, replace).await.map(finished)
}

pub(super) async fn delete_family(catalog: &Catalog, call: &Call) -> Result<Reply> {
    let request: pb::DeleteColumnRequest = call.decode()?;
    let (name, family) = (user_table(&request.table_name)?, request.column_name);
    let delete = |schema: &mut pb::TableSchema| {
        let at = position(schema, &family)?;
        schema.column_families.remove(at);
        if schema.column_families.is_empty() {
            return Err(family_problem(&family, "is the only one of its table"));
        }
        Ok(())
    };
    catalog.modify_table(&name, delete).await.map(finished)
}

pub(super) async fn create_namespace(catalog: &Catalog, call: &Call) -> Result<Reply> {
    let request: pb::CreateNamespaceRequest = call.decode()?;
    catalog.add_namespace(&request.namespace_descriptor).await.map(finished)
}

pub(super) async fn modify_namespace(catalog: &Catalog, call: &Call) -> Result<Reply> {
    let descriptor = call.decode::<pb::ModifyNamespaceRequest>()?.namespace_descriptor;
    catalog.modify_namespace(&descriptor).await.map(finished)
}

pub(super) async fn delete_namespace(catalog: &Catalog, call: &Call) -> Result<Reply> {
    let request: pb::DeleteNamespaceRequest = call.decode()?;
    catalog.delete_namespace(&request.namespace_name).await.map(finished)
}

/// The name of a table that may be changed.
pub(super) fn user_table(name: &pb::TableName) -> Result<TableName> {
    let name = TableName::from_pb(name)?;
    if name.is_meta() {
        return Err(Exception::unsupported(format!("changing {name}")));
    }
    Ok(name)
}

fn position(schema: &pb::TableSchema, family: &[u8]) -> Result<usize> {
    let at = schema.column_families.iter().position(|it| it.name == family);
    at.ok_or_else(|| family_problem(family, "does not exist"))
}

fn family_problem(family: &[u8], problem: &str) -> Exception {
    let message = format!("column family {} {problem}", excerpt(family));
    Exception::new(Class::InvalidFamilyOperation, message)
}
