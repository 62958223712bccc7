//! Routes a call to its handler. Method names are unique among the services that clients use, so every connection
//! serves all of them.

use crate::call::{Call, Reply};
use crate::exception::{Exception, Result};
use crate::gateway::Gateway;
use crate::rpc::registry::Registry;
use crate::{master, read, write};
use futures::FutureExt;
use futures::future::BoxFuture;
use std::sync::Arc;

/// The methods that read or write cells.
const DATA_METHODS: [&str; 5] = ["Get", "Scan", "Mutate", "Multi", "ReplicateWALEntry"];

/// Runs the calls of a connection.
pub(super) trait Handler: Send + Sync + 'static {
    fn handle<'a>(&'a self, method: &'a str, call: &'a Call) -> BoxFuture<'a, Result<Reply>>;
}

/// The handlers, for one identity.
pub(super) struct Dispatcher {
    pub(super) gateway: Arc<Gateway>,
    pub(super) registry: Arc<Registry>,
}

impl Handler for Dispatcher {
    fn handle<'a>(&'a self, method: &'a str, call: &'a Call) -> BoxFuture<'a, Result<Reply>> {
        let gateway = &*self.gateway;
        match method {
            "Get" => read::get(gateway, call).boxed(),
            "Scan" => read::scan(gateway, call).boxed(),
            "Mutate" => write::mutate(gateway, call).boxed(),
            "Multi" => write::multi(gateway, call).boxed(),
            "ReplicateWALEntry" => write::replicate(gateway, call).boxed(),
            _ => self.administer(method, call).boxed(),
        }
    }
}

impl Dispatcher {
    async fn administer(&self, method: &str, call: &Call) -> Result<Reply> {
        if let Some(result) = self.registry.handle(method) {
            return result;
        }
        let result = master::handle(&self.gateway, method, call).await;
        result.unwrap_or_else(|| Err(unsupported(method)))
    }
}

/// The value of the label `method`.
pub(super) fn label(method: &str) -> &'static str {
    DATA_METHODS.into_iter().find(|it| *it == method).unwrap_or("other")
}

/// Whether a call is abandoned when its client leaves. The client repeats it, and the first attempt must not overwrite
/// what follows the second. DDL has several steps, and is better completed.
pub(super) fn ends_with_connection(method: &str) -> bool {
    DATA_METHODS.contains(&method)
}

fn unsupported(method: &str) -> Exception {
    match method {
        "ExecService" | "ExecRegionServerService" | "ExecMasterService" => Exception::unsupported("coprocessors"),
        "BulkLoadHFile" | "PrepareBulkLoad" | "CleanupBulkLoad" => Exception::unsupported("bulk loads"),
        _ => Exception::unsupported(format!("the method {method:.100}")),
    }
}
