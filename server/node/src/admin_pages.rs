//! Connects the admin listener's pages to access control and to the console's data.

use crate::health::status::NodeStatus;
use crate::settings::Settings;
use crate::shared_deps::SharedDeps;
use serde_json::Value;
use std::sync::Arc;
use std::time::Duration;
use tidemark_admin::console::Console;
use tidemark_base::{Result, WriteKind};
use tidemark_catalog::access::Permission;
use tidemark_ops::{AccessRequest, Backend, Hosts, Ops, Query};
use tidemark_services::ServiceContext;
use tidemark_services::writable;

pub(crate) fn build(
    settings: &Settings,
    shared: &SharedDeps,
    status: &Arc<NodeStatus>,
    context: ServiceContext,
    console: Console,
) -> Ops {
    let hosts = if !context.access.is_enforced() && settings.admin.ip().is_loopback() {
        Hosts::Local
    } else {
        Hosts::Any
    };
    let backend = Arc::new(NodeBackend { context, console });
    let page = status.clone();
    Ops::new(
        shared.metrics.clone(),
        status.clone(),
        move || page.status(),
        backend,
        hosts,
    )
}

struct NodeBackend {
    context: ServiceContext,
    console: Console,
}

#[async_trait::async_trait]
impl Backend for NodeBackend {
    async fn authorize(&self, request: AccessRequest<'_>) -> Result<Option<String>> {
        let (access, action) = (&self.context.access, format!("GET {}", request.path));
        let caller = access
            .authenticate_for(request.connection, request.authorization, &action)
            .await?;
        let permission = request.table.map_or(Permission::Monitor, |_| Permission::Read);
        access.authorize(&caller, permission, request.table, &action).await?;
        Ok(access.is_enforced().then(|| caller.to_string()))
    }

    fn check_writable(&self, table: &str, kind: WriteKind) -> Result<()> {
        writable::check(&self.context, table, kind)
    }

    async fn query(&self, query: Query) -> Result<Value> {
        let console = &self.console;
        match query {
            Query::Overview => console.overview().await,
            Query::History { seconds } => Ok(console.history(Duration::from_secs(seconds))),
            Query::Backups => console.backups().await,
            Query::Dr => console.dr().await,
            Query::Tablets => console.tablets().await,
            Query::Tables => console.tables().await,
            Query::Rows { table, prefix } => console.rows(&table, &prefix).await,
            Query::BusiestRows { table } => console.busiest_rows(&table).await,
            Query::Row { table, row, columns } => console.row(&table, &row, &columns).await,
            Query::Readings {
                table,
                row,
                column: (family, qualifier),
                time,
            } => console.readings(&table, &row, (&family, &qualifier), time).await,
        }
    }
}
