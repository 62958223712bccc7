//! HBase's master, and the administrative calls of a region server.
//!
//! | Module | Calls |
//! |---|---|
//! | `changes` | Those that change tables and namespaces, and the results of their procedures |
//! | `listings` | Names, descriptors and states of tables and namespaces |
//! | `regions` | Flushes, compactions, splits and single regions |
//! | `status` | The cluster, its switches, and the sizes of regions |

mod changes;
mod listings;
mod regions;
mod status;

use crate::call::{Call, Reply};
use crate::exception::Result;
use crate::gateway::Gateway;
use futures::FutureExt;

/// Answers a call of `MasterService` or `AdminService`. `None` if the method is not supported.
pub(crate) async fn handle(gateway: &Gateway, method: &str, call: &Call) -> Option<Result<Reply>> {
    let catalog = &gateway.catalog;
    // Boxed, so that the task of a get or a put is not as large as the largest of these.
    let reply = match method {
        "CreateTable" => changes::create_table(catalog, call).boxed(),
        "DeleteTable" => changes::delete_table(catalog, call).boxed(),
        "truncateTable" => changes::truncate_table(catalog, call).boxed(),
        "EnableTable" => changes::enable_table(catalog, call).boxed(),
        "DisableTable" => changes::disable_table(catalog, call).boxed(),
        "ModifyTable" => changes::modify_table(catalog, call).boxed(),
        "AddColumn" => changes::add_family(catalog, call).boxed(),
        "ModifyColumn" => changes::modify_family(catalog, call).boxed(),
        "DeleteColumn" => changes::delete_family(catalog, call).boxed(),
        "CreateNamespace" => changes::create_namespace(catalog, call).boxed(),
        "ModifyNamespace" => changes::modify_namespace(catalog, call).boxed(),
        "DeleteNamespace" => changes::delete_namespace(catalog, call).boxed(),
        "GetSchemaAlterStatus" => changes::alter_status(catalog, call).boxed(),
        "getProcedureResult" => return Some(changes::procedure_result(call)),

        "GetTableNames" => listings::names(catalog, call).boxed(),
        "GetTableDescriptors" => listings::descriptors(catalog, call).boxed(),
        "ListTableNamesByState" => listings::names_by_state(catalog, call).boxed(),
        "ListTableDescriptorsByState" => listings::descriptors_by_state(catalog, call).boxed(),
        "ListTableNamesByNamespace" => listings::names_by_namespace(catalog, call).boxed(),
        "ListTableDescriptorsByNamespace" => listings::descriptors_by_namespace(catalog, call).boxed(),
        "GetTableState" => listings::state(catalog, call).boxed(),
        "GetNamespaceDescriptor" => listings::namespace(catalog, call).boxed(),
        "ListNamespaces" => listings::namespace_names(catalog).boxed(),
        "ListNamespaceDescriptors" => listings::namespaces(catalog).boxed(),

        "FlushTable" => regions::flush_table(catalog, call).boxed(),
        "ExecProcedure" => regions::start_flush(catalog, call).boxed(),
        "IsProcedureDone" => return Some(regions::is_flushed(call)),
        "FlushRegion" => regions::flush(catalog, call).boxed(),
        "CompactRegion" => regions::compact(catalog, call).boxed(),
        "getLastMajorCompactionTimestamp" => regions::compacted_at(catalog, call).boxed(),
        "SplitRegion" => regions::split(catalog, call).boxed(),
        "GetRegionInfo" => regions::info(catalog, call).boxed(),

        "GetClusterStatus" => status::cluster(gateway, call).boxed(),
        "GetRegionLoad" => status::region_load(gateway, call).boxed(),
        "GetOnlineRegion" => status::online_regions(catalog).boxed(),
        "SetBalancerRunning" => return Some(status::set_balancer(call)),
        "IsSplitOrMergeEnabled" => return Some(status::is_switched_on(call)),
        _ => return status::constant(gateway, method).map(Ok),
    };
    Some(reply.await)
}
