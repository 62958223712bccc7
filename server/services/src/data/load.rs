//! `Load`: a backup's cells and blocks, stored by the leader of one tablet for a restore.

use crate::context::ServiceContext;
use crate::data::backup_page::table_with_id;
use crate::rpc::admission::ScanPermit;
use crate::rpc::call::Call;
use crate::rpc::errors::Failure;
use crate::rpc::forward::{Forwarding, Idempotency, ReplicaChoice, at_leader_of_row, forwarded_request};
use prost::Message;
use tidemark_base::{Error, Reason, WriteKind};
use tidemark_proto::v1;
use tidemark_tablet::Tablet;

/// Handles `Load`.
pub async fn load(
    context: &ServiceContext,
    call: &Call,
    request: v1::LoadRequest,
) -> Result<v1::LoadResponse, Failure> {
    let Ok(layer) = u16::try_from(request.layer) else {
        let message = format!("layer {} exceeds the limit of {}", request.layer, u16::MAX);
        return Err(Error::invalid(Reason::RequestInvalid, message).into());
    };
    let bytes = request.encoded_len();
    let _budget = context.admission.write(call, bytes)?;
    let table = table_with_id(context, &request.table, request.table_id).await?;
    let (request, permit) = (&request, &ScanPermit::default());
    let local = |replica: Tablet| async move {
        context.admission.check_disk()?;
        replica.throttle(WriteKind::Plain).await?;
        context.admission.pace(&context.clock, bytes).await?;
        // The tablet decodes every block to validate it, which costs as much as a scan.
        let permit = permit.take(&context.admission, &call.principal).await?;
        let (cells, blocks) = (request.cells.clone(), request.blocks.clone());
        Ok(v1::LoadResponse {
            cells: replica.load(layer, cells, blocks, permit).await?,
            tablet_end: replica.descriptor().range.end.clone(),
        })
    };
    let remote = |mut client: v1::data_client::DataClient<_>, hop| async move {
        let request = forwarded_request(context, request.clone(), hop);
        Ok(client.load(request).await?.into_inner())
    };
    // As with a write, the client repeats a request whose outcome is unknown.
    let policy = Forwarding {
        idempotency: Idempotency::None,
        replicas: ReplicaChoice::Leader,
        retry_elsewhere: true,
    };
    let (response, _) = at_leader_of_row(context, call, table, &request.row[..], policy, local, remote).await?;
    Ok(response)
}
