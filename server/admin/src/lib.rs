//! # tidemark-admin: the administrative gRPC services, and the console's data
//!
//! Nothing here runs per row, so this crate is optimized for size (ADR 83). Its requests pass the layers of
//! `tidemark-services`, where a new RPC needs its access rule.
//!
//! **Must not depend on:** RocksDB, openraft, or the details of storage and consensus.
//!
//! | Module | Responsibility |
//! |---|---|
//! | [`tables`] | `Tables`, with `new_table`, `existing_columns`, `split`, `scrub` and `erase` |
//! | `replication` | `Replication`, with `probe` and `verify` |
//! | `dr` | `DisasterRecovery` |
//! | `review` | `Review`: late writes, salvaged cells and the quarantine |
//! | [`cluster`] | `Cluster`, with `health`, `nodes` and `recover` |
//! | `access` | `Access`, with `who_am_i` |
//! | [`console`] | The data of the web console, from the same handlers |
//! | [`sample`] | The sample fleet of `tidemarkd --dev --sample` |

mod access;
pub mod cluster;
pub mod console;
mod dr;
mod erase;
mod existing_columns;
mod health;
mod mode;
mod new_table;
mod nodes;
mod probe;
mod recover;
mod replication;
mod review;
pub mod sample;
mod scrub;
mod split;
pub mod tables;
pub mod unused_columns;
mod verify;
mod who_am_i;

use tidemark_proto::v1::access_server::AccessServer;
use tidemark_proto::v1::cluster_server::ClusterServer;
use tidemark_proto::v1::disaster_recovery_server::DisasterRecoveryServer;
use tidemark_proto::v1::replication_server::ReplicationServer;
use tidemark_proto::v1::review_server::ReviewServer;
use tidemark_proto::v1::tables_server::TablesServer;
use tidemark_services::{ServiceContext, sized};
use tonic::service::Routes;

/// Adds the administrative services to `routes`, for [`tidemark_services::serve`].
pub fn add_services(routes: Routes, context: &ServiceContext) -> Routes {
    let tables = tables::TablesService::new(context.clone());
    let replication = replication::ReplicationService::new(context.clone());
    let dr = dr::DrService::new(context.clone());
    let review = review::ReviewService::new(context.clone());
    let access = access::AccessService::new(context.clone());
    let cluster = cluster::ClusterService::new(context.clone());
    routes
        .add_service(sized!(TablesServer::new(tables)))
        .add_service(sized!(ReplicationServer::new(replication)))
        .add_service(sized!(DisasterRecoveryServer::new(dr)))
        .add_service(sized!(ReviewServer::new(review)))
        .add_service(sized!(AccessServer::new(access)))
        .add_service(sized!(ClusterServer::new(cluster)))
}
