//! The `DisasterRecovery` service: changes of a table's owner and mode, and whether a failover is safe.

use std::time::Duration;
use tidemark_base::{Error, Reason, Result};
use tidemark_proto::v1::{self, disaster_recovery_server::DisasterRecovery};
use tidemark_replication::wire_ownership;
use tidemark_services::access::{authorize, authorize_later};
use tidemark_services::context::ServiceContext;
use tidemark_services::rpc::call::{ADMIN_TIMEOUT, RpcResult, full_scan_timeout, handle};
use tidemark_services::rpc::errors::to_status;
use tonic::Request;

const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(10);
/// Writes are paused for this long at most, even if the caller has gone.
const CATCH_UP_TIMEOUT_MAX: Duration = Duration::from_secs(600);

/// Implements the `DisasterRecovery` gRPC service.
#[derive(Clone)]
pub struct DrService {
    context: ServiceContext,
}

impl DrService {
    /// Creates the service.
    pub fn new(context: ServiceContext) -> DrService {
        DrService { context }
    }
}

tidemark_services::service!(
    #[async_trait]
    impl DisasterRecovery for DrService {
        async fn switchover(&self, request: Request<v1::SwitchoverRequest>) -> RpcResult<v1::SwitchoverResponse> {
            let (metadata, message) = authorize(request).await?;
            let work = |_| async move {
                let catch_up_timeout = catch_up_timeout(message.catch_up_timeout_ms)?;
                self.context.refresh_catalog(0).await?;
                let replicator = self.context.replicator.clone();
                let switch = async move {
                    replicator
                        .switchover(&message.table, &message.to, catch_up_timeout)
                        .await
                };
                let outcome = run_to_end(switch).await?;
                Ok(v1::SwitchoverResponse {
                    from: outcome.from,
                    ownership: Some(wire_ownership(&outcome.ownership)),
                    paused_ms: outcome.paused.as_micros().div_ceil(1_000) as u64,
                })
            };
            // The catch-up timeout may exceed that of other administrative requests.
            let limit = full_scan_timeout(&metadata);
            handle(&self.context, "DisasterRecovery.Switchover", &metadata, limit, work).await
        }

        async fn failover(&self, request: Request<v1::FailoverRequest>) -> RpcResult<v1::FailoverResponse> {
            let (metadata, message) = authorize(request).await?;
            let work = |_| async move {
                self.context.refresh_catalog(0).await?;
                let replicator = self.context.replicator.clone();
                let promote = async move {
                    replicator
                        .failover(&message.table, message.dry_run, message.force)
                        .await
                };
                let outcome = run_to_end(promote).await?;
                Ok(v1::FailoverResponse {
                    from: outcome.from,
                    ownership: Some(wire_ownership(&outcome.ownership)),
                    candidate: Some(outcome.candidate),
                    owner_reachable: outcome.owner_reachable,
                    notes: outcome.notes,
                })
            };
            // A long lease outlasts the timeout of other administrative requests.
            let limit = full_scan_timeout(&metadata);
            handle(&self.context, "DisasterRecovery.Failover", &metadata, limit, work).await
        }

        async fn set_mode(&self, request: Request<v1::SetModeRequest>) -> RpcResult<v1::SetModeResponse> {
            let (metadata, message) = authorize(request).await?;
            let work = |_| async move {
                let mode = crate::mode::decode(message.mode)?;
                let mode = mode.ok_or_else(|| Error::invalid(Reason::MessageMalformed, "the request names no mode"))?;
                self.context.refresh_catalog(0).await?;
                let replicator = self.context.replicator.clone();
                let ownership = run_to_end(async move { replicator.set_mode(&message.table, mode).await }).await?;
                Ok(v1::SetModeResponse {
                    ownership: Some(wire_ownership(&ownership)),
                })
            };
            handle(
                &self.context,
                "DisasterRecovery.SetMode",
                &metadata,
                ADMIN_TIMEOUT,
                work,
            )
            .await
        }

        async fn set_failback(&self, request: Request<v1::SetFailbackRequest>) -> RpcResult<v1::SetFailbackResponse> {
            let (metadata, message) = authorize(request).await?;
            let work = |_| async move {
                self.context.refresh_catalog(0).await?;
                let v1::SetFailbackRequest {
                    table,
                    epoch,
                    drill,
                    automatic,
                } = message;
                self.context.replicator.set_failback(&table, epoch, drill).await?;
                if drill && automatic {
                    self.context.replicator.yield_table(&table).await?;
                }
                Ok(v1::SetFailbackResponse {})
            };
            let name = "DisasterRecovery.SetFailback";
            handle(&self.context, name, &metadata, ADMIN_TIMEOUT, work).await
        }

        async fn set_witness(&self, request: Request<v1::SetWitnessRequest>) -> RpcResult<v1::SetWitnessResponse> {
            let (metadata, message) = authorize(request).await?;
            let work = |_| async move {
                self.context.replicator.set_witness(&message).await?;
                Ok(v1::SetWitnessResponse {})
            };
            let name = "DisasterRecovery.SetWitness";
            handle(&self.context, name, &metadata, ADMIN_TIMEOUT, work).await
        }

        async fn dr_status(&self, request: Request<v1::DrStatusRequest>) -> RpcResult<v1::DrStatusResponse> {
            let (metadata, authorization, message) = authorize_later(request);
            let denied = |error: Error| to_status(&error, None);
            authorization.check(&message).await.map_err(denied)?;
            for name in &message.tables {
                let describe = v1::GetTableRequest { name: name.clone() };
                authorization.check(&describe).await.map_err(denied)?;
            }
            let work = |_| async move {
                // Without a quorum, the status names that as a problem.
                let _ = self.context.refresh_catalog(0).await;
                let mut tables = self.context.replicator.dr_status(&message.tables).await?;
                tables.retain(|status| authorization.may_see(&status.table));
                Ok(v1::DrStatusResponse {
                    region: self.context.identity.region_name.clone(),
                    tables,
                })
            };
            handle(
                &self.context,
                "DisasterRecovery.DrStatus",
                &metadata,
                ADMIN_TIMEOUT,
                work,
            )
            .await
        }
    }
);

fn catch_up_timeout(ms: u64) -> Result<Duration> {
    match Duration::from_millis(ms) {
        _ if ms == 0 => Ok(CATCH_UP_TIMEOUT),
        timeout if timeout <= CATCH_UP_TIMEOUT_MAX => Ok(timeout),
        _ => Err(Error::invalid(
            Reason::MessageMalformed,
            format!("the catch-up timeout must not exceed {CATCH_UP_TIMEOUT_MAX:?}"),
        )),
    }
}

/// Runs a change in a task. A load balancer closes the caller's connection when the table is fenced, and that must not
/// cancel the work that lifts the fence.
pub(crate) async fn run_to_end<T: Send + 'static>(
    change: impl Future<Output = Result<T>> + Send + 'static,
) -> Result<T> {
    let failed = |_| Error::internal("the change was interrupted; see the server log").action("tidemark dr status");
    tokio::spawn(change).await.map_err(failed)?
}
