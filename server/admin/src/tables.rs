//! The `Tables` service: creates, alters, splits and drops tables through the catalog, and serves routing tables.
//!
//! Create and alter push the new schema to every tablet's leader before they return, so that the table is usable
//! immediately. That wait has a timeout. A tablet without a leader does not fail the request: the catalog change is
//! committed, and the first requests to the tablet wait for a leader as usual.

use crate::dr::run_to_end;
use crate::existing_columns::keep_types;
use crate::new_table::{self, micros};
use futures::future::BoxFuture;
use futures::stream::{self, StreamExt};
use std::collections::BTreeSet;
use std::time::Duration;
use tidemark_base::names::check_name;
use tidemark_base::{ClusterVersion, Error, NodeId, Reason, Result, TableId, TabletId, limits};
use tidemark_catalog::{Command, CommandOutput, RequestId};
use tidemark_proto::v1::{self, tables_server::Tables};
use tidemark_services::access::{Authorization, authorize};
use tidemark_services::context::{ServiceContext, TableView};
use tidemark_services::convert;
use tidemark_services::data::read::replica_choice;
use tidemark_services::rpc::call::{ADMIN_TIMEOUT, Call, RpcResult, full_scan_timeout, handle};
use tidemark_services::rpc::errors::Failure;
use tidemark_services::rpc::forward::{ReplicaChoice, leader_of};
use tonic::Request;

/// How long create and alter wait for the tablets to apply the schema.
const SCHEMA_PUSH_TIMEOUT: Duration = Duration::from_secs(15);
/// Delay between attempts to push the schema to a tablet.
const SCHEMA_PUSH_RETRY: Duration = Duration::from_millis(50);
/// Number of tablets that the schema is pushed to concurrently.
const SCHEMA_PUSH_CONCURRENCY: usize = 64;

fn table_of(output: CommandOutput) -> Result<TableId> {
    match output {
        CommandOutput::Table(table) => Ok(table),
        other => Err(Error::internal(format!(
            "the catalog returned {other:?} instead of a table"
        ))),
    }
}

/// A rollup publishes its source for good, also after its author has lost the right to read. So it needs `admin` there.
async fn check_source(caller: &Authorization, rollup: Option<&v1::Rollup>) -> Result<()> {
    let Some(rollup) = rollup else { return Ok(()) };
    let admin = caller.for_method("/tidemark.v1.Tables/AlterTable")?;
    admin.check_table(&rollup.source).await
}

/// Implements the `Tables` gRPC service.
#[derive(Clone)]
pub struct TablesService {
    context: ServiceContext,
}

impl TablesService {
    /// Creates the service.
    pub fn new(context: ServiceContext) -> TablesService {
        TablesService { context }
    }

    /// Creates a table for a call of another service. It is authorized and audited like `Tables.CreateTable`.
    pub fn create_for<'a>(
        &'a self,
        caller: &'a Authorization,
        call: &'a Call,
        request: v1::CreateTableRequest,
    ) -> BoxFuture<'a, std::result::Result<(), Failure>> {
        Box::pin(async move {
            let authorization = caller.for_method("/tidemark.v1.Tables/CreateTable")?;
            authorization.check(&request).await?;
            let created = self.create(call, request).await;
            let outcome = || match &created {
                Ok(_) => "OK".to_owned(),
                Err(failure) => failure.error.reason().to_string(),
            };
            authorization.finish(outcome).await;
            created.map(drop)
        })
    }

    pub(crate) async fn create(
        &self,
        call: &Call,
        request: v1::CreateTableRequest,
    ) -> std::result::Result<v1::Table, Failure> {
        check_name("table", &request.name)?;
        if request.split_at.len() >= limits::TABLETS_AT_CREATE_MAX {
            let message = format!("{} split keys would create too many tablets", request.split_at.len());
            let action = format!("specify at most {}", limits::TABLETS_AT_CREATE_MAX - 1);
            return Err(Error::invalid(Reason::LimitReached, message).action(action).into());
        }
        request.split_at.iter().try_for_each(|row| convert::row_key(row))?;
        let families = convert::family_specs(&request.families)?;
        self.context.refresh_catalog(0).await?;
        let view = self.context.catalog.view();
        if let Some(change) = convert::rollup::change(request.rollup.clone(), false)?
            && let Some(rollup) = change.definition
        {
            view.check_new_rollup(&request.name, &families, rollup)?;
        }
        let request_id = RequestId::random(&self.context.rng_source);
        let table = self
            .execute(new_table::command(&view, request_id, &request, families)?)
            .await?;
        new_table::check_named_settings(&request, &self.describe(table)?)?;
        if request.rollup.is_some() {
            let definition = v1::AlterTableRequest {
                name: request.name,
                rollup: request.rollup,
                ..Default::default()
            };
            return self.alter(call, definition).await;
        }
        self.push_schema(call, table).await;
        Ok(self.describe(table)?)
    }

    pub(crate) async fn alter(
        &self,
        call: &Call,
        request: v1::AlterTableRequest,
    ) -> std::result::Result<v1::Table, Failure> {
        let mut set = convert::family_changes(&request.set_families)?;
        for change in &mut set {
            keep_types(&self.context, call, &request.name, change).await?;
        }
        if request.changes_ms.is_some() {
            let supports = |table: &TableView| Ok(table.view.check_supports_changes(&table.name)?);
            self.context.with_table(&request.name, supports).await?;
        }
        if set.iter().any(|change| !change.forget_types.is_empty()) {
            let view = self.context.catalog.view();
            let table = view.table_or_error(&request.name)?;
            view.check_shared_version(table, ClusterVersion::FORGOTTEN_TYPES, "removing a type")?;
        }
        if request.is_local.is_some() {
            self.context.refresh_catalog(0).await?;
            let view = self.context.catalog.view();
            view.check_local_version(ClusterVersion::SAFE_DEFAULTS, "marking a table as local")?;
        }
        let restore_change = |loaded_from_micros| tidemark_catalog::RestoreChange {
            table_id: request.restored_table_id,
            loaded_from_micros,
        };
        let command = Command::AlterTable {
            request_id: RequestId::random(&self.context.rng_source),
            name: request.name.clone(),
            add: convert::family_specs(&request.add_families)?,
            set,
            drop: request.drop_families,
            max_future_micros: request.max_future_ms.map(convert::max_future_micros).transpose()?,
            precision: request.precision.map(convert::precision).transpose()?,
            history_micros: request.history_ms.map(micros),
            changes_micros: request.changes_ms.map(micros),
            is_local: request.is_local,
            restore: match (request.end_restore, request.loaded_from_micros) {
                (true, _) => Some(restore_change(None)),
                (false, from) => from.map(Some).map(restore_change),
            },
            rollup: convert::rollup::change(request.rollup, request.end_rollup)?.map(Box::new),
            max_rpo: tidemark_catalog::MaxRpoChange {
                ms: request.max_rpo_ms,
                throttle: request.rpo_throttle,
            },
        };
        // A tablet applies the change only with a trusted clock (R10, R11), so report a doubt instead of a success.
        self.context.check_clock()?;
        let replicator = self.context.replicator.clone();
        let table = table_of(run_to_end(async move { replicator.alter_table(command).await }).await?)?;
        self.push_schema(call, table).await;
        Ok(self.describe(table)?)
    }

    async fn execute(&self, command: Command) -> Result<TableId> {
        table_of(self.context.catalog.execute(command).await?)
    }

    fn describe(&self, table: TableId) -> Result<v1::Table> {
        let view = self.context.catalog.view();
        let record = view.table_by_id(table).ok_or_else(|| {
            Error::invalid(
                Reason::TableNotFound,
                "the table was dropped before the request completed",
            )
        })?;
        Ok(convert::table(record, &view))
    }

    /// Waits until every tablet's leader has applied the table's schema, or until the timeout.
    async fn push_schema(&self, call: &Call, table: TableId) {
        let view = self.context.catalog.view();
        let (Some(record), Some(schema)) = (view.table_by_id(table), view.schema(table)) else {
            return;
        };
        let limit = SCHEMA_PUSH_TIMEOUT.min(call.remaining().mul_f64(0.8));
        let push_to_all = async {
            let mut done = BTreeSet::new();
            // A later pass finds the children of the tablets that have split meanwhile.
            loop {
                let view = self.context.catalog.view();
                let tablets = view.tablets_of(table).map(|tablet| tablet.id);
                let tablets: Vec<TabletId> = tablets.filter(|tablet| done.insert(*tablet)).collect();
                if tablets.is_empty() {
                    return;
                }
                let push = |tablet| self.push_schema_to(tablet, schema.clone());
                stream::iter(tablets)
                    .for_each_concurrent(SCHEMA_PUSH_CONCURRENCY, push)
                    .await;
            }
        };
        if tokio::time::timeout(limit, push_to_all).await.is_err() {
            tracing::info!(table = %record.name, "some tablets are not ready yet");
        }
    }

    /// Sends the schema to a tablet's leader, retrying until it succeeds or the tablet is gone. It has no timeout.
    async fn push_schema_to(&self, tablet: TabletId, schema: std::sync::Arc<tidemark_base::TableSchema>) {
        while self.context.catalog.view().tablets.contains_key(&tablet) {
            let result = match leader_of(&self.context, tablet) {
                Some(node) if node == self.context.identity.node => match self.context.tablets.get(tablet) {
                    Some(replica) => replica.set_schema(schema.clone()).await,
                    None => Err(Error::internal("the tablet has stopped")),
                },
                Some(node) => self.context.nodes.set_schema(node, tablet, schema.clone()).await,
                None => Err(Error::internal("no leader is known yet")),
            };
            match result {
                Ok(()) => return,
                Err(error) => tracing::debug!(%tablet, %error, "a tablet is not ready yet"),
            }
            tokio::time::sleep(SCHEMA_PUSH_RETRY).await;
        }
    }

    async fn table(&self, name: &str) -> std::result::Result<v1::Table, Failure> {
        let describe = |table: &TableView| {
            let record = table.view.table_or_error(&table.name)?;
            Ok(convert::table(record, &table.view))
        };
        self.context.with_table(name, describe).await
    }

    async fn routing(&self, name: &str) -> std::result::Result<v1::Routing, Failure> {
        // Without a quorum, a replica names its lost leader for ever, and clients would try no other node.
        let observed = self.context.region.get();
        let may_respond = |node: &NodeId| observed.nodes.get(node).is_none_or(|seen| seen.pong.is_some());
        let leader = |tablet: TabletId| leader_of(&self.context, tablet).filter(may_respond);
        let build = |table: &TableView| {
            let view = &table.view;
            let record = view.table_or_error(&table.name)?;
            let tablets = view.tablets_of(table.id).map(|tablet| v1::TabletRoute {
                tablet: tablet.id.0,
                range: Some(convert::wire_range(&tablet.range)),
                replicas: tablet.replicas.iter().map(|node| node.0).collect(),
                leader: leader(tablet.id).map_or(0, |node| node.0),
            });
            Ok(v1::Routing {
                table: record.name.clone(),
                revision: record.revision,
                families: record
                    .families
                    .iter()
                    .map(|f| convert::wire_family(&f.settings))
                    .collect(),
                tablets: tablets.collect(),
                nodes: view.nodes.values().map(convert::node).collect(),
            })
        };
        self.context.with_table(name, build).await
    }
}

tidemark_services::service!(
    #[async_trait]
    impl Tables for TablesService {
        async fn create_table(&self, request: Request<v1::CreateTableRequest>) -> RpcResult<v1::Table> {
            let caller = Authorization::of(&request);
            let (metadata, message) = authorize(request).await?;
            let work = |call| async move {
                check_source(&caller, message.rollup.as_ref()).await?;
                self.create(&call, message).await
            };
            handle(&self.context, "Tables.CreateTable", &metadata, ADMIN_TIMEOUT, work).await
        }

        async fn list_tables(&self, request: Request<v1::ListTablesRequest>) -> RpcResult<v1::ListTablesResponse> {
            let authorization = Authorization::of(&request);
            let (metadata, _, message) = request.into_parts();
            let work = |_| async move {
                // A stale view could omit tables, so by default the list requires an up-to-date catalog. A node that
                // has no view at all must not list nothing.
                let is_local = replica_choice(message.consistency)? == ReplicaChoice::Any;
                if !is_local || self.context.catalog.view().cluster_id.is_none() {
                    self.context.refresh_catalog(0).await?;
                }
                let view = self.context.catalog.view();
                let summary = |table| v1::Table {
                    split_at: Vec::new(),
                    ..convert::table(table, &view)
                };
                let visible = view.tables.values().filter(|table| authorization.may_see(&table.name));
                let mut tables: Vec<_> = visible.map(summary).collect();
                tables.sort_by(|a, b| a.name.cmp(&b.name));
                Ok(v1::ListTablesResponse { tables })
            };
            handle(&self.context, "Tables.ListTables", &metadata, ADMIN_TIMEOUT, work).await
        }

        async fn get_table(&self, request: Request<v1::GetTableRequest>) -> RpcResult<v1::Table> {
            let (metadata, message) = authorize(request).await?;
            let work = |_| async move {
                // If the catalog is unavailable, a known table is served from the local view. For an unknown table,
                // `with_table` reports the error.
                let _ = self.context.refresh_catalog(0).await;
                self.table(&message.name).await
            };
            handle(&self.context, "Tables.GetTable", &metadata, ADMIN_TIMEOUT, work).await
        }

        async fn alter_table(&self, request: Request<v1::AlterTableRequest>) -> RpcResult<v1::Table> {
            let caller = Authorization::of(&request);
            let (metadata, message) = authorize(request).await?;
            let work = |call| async move {
                check_source(&caller, message.rollup.as_ref()).await?;
                self.alter(&call, message).await
            };
            let timeout = full_scan_timeout(&metadata);
            handle(&self.context, "Tables.AlterTable", &metadata, timeout, work).await
        }

        async fn split_table(&self, request: Request<v1::SplitTableRequest>) -> RpcResult<v1::Table> {
            let (metadata, message) = authorize(request).await?;
            let work = |call| async move {
                let table = crate::split::split_table(&self.context, &call, &message.name, &message.split_at).await?;
                Ok(self.describe(table)?)
            };
            handle(&self.context, "Tables.SplitTable", &metadata, ADMIN_TIMEOUT, work).await
        }

        async fn scrub_table(&self, request: Request<v1::ScrubTableRequest>) -> RpcResult<v1::ScrubTableResponse> {
            let (metadata, message) = authorize(request).await?;
            let work = |_| crate::scrub::step(&self.context, message);
            handle(&self.context, "Tables.ScrubTable", &metadata, ADMIN_TIMEOUT, work).await
        }

        async fn erase_rows(&self, request: Request<v1::EraseRowsRequest>) -> RpcResult<v1::EraseRowsResponse> {
            let (metadata, message) = authorize(request).await?;
            let work = |_| crate::erase::poll(&self.context, message);
            handle(&self.context, "Tables.EraseRows", &metadata, ADMIN_TIMEOUT, work).await
        }

        async fn drop_table(&self, request: Request<v1::DropTableRequest>) -> RpcResult<v1::DropTableResponse> {
            let (metadata, message) = authorize(request).await?;
            let work = |_| async move {
                let (catalog, name) = (&self.context.catalog, message.name);
                let grants = || catalog.view().access.grants_on(&name) as u32;
                let before = grants();
                catalog.execute(Command::DropTable { name: name.clone() }).await?;
                Ok(v1::DropTableResponse {
                    grants_revoked: before.saturating_sub(grants()),
                    grants_kept: grants(),
                })
            };
            handle(&self.context, "Tables.DropTable", &metadata, ADMIN_TIMEOUT, work).await
        }

        async fn rename_table(&self, request: Request<v1::RenameTableRequest>) -> RpcResult<v1::Table> {
            let (metadata, message) = authorize(request).await?;
            let work = |_| async move {
                let (table, name) = (TableId(message.id), message.name);
                let table = self.execute(Command::RenameTable { table, name }).await?;
                Ok(self.describe(table)?)
            };
            handle(&self.context, "Tables.RenameTable", &metadata, ADMIN_TIMEOUT, work).await
        }

        async fn get_routing(&self, request: Request<v1::GetRoutingRequest>) -> RpcResult<v1::Routing> {
            let (metadata, message) = authorize(request).await?;
            let work = |_| async move { self.routing(&message.table).await };
            handle(&self.context, "Tables.GetRouting", &metadata, ADMIN_TIMEOUT, work).await
        }
    }
);
