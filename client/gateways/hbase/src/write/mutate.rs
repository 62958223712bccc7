//! The `Mutate` RPC: one mutation, perhaps under a condition.

use super::context::Context;
use super::mutation::{Block, Mutation};
use super::row_write::RowWrite;
use super::{exact, plain};
use crate::call::{Call, Reply};
use crate::catalog::{MappedTable, Target};
use crate::exception::{Class, Exception, Result};
use crate::gateway::Gateway;
use crate::{pb, read};

pub(crate) async fn mutate(gateway: &Gateway, call: &Call) -> Result<Reply> {
    let context = Context::new(gateway, call);
    let request: pb::MutateRequest = call.decode()?;
    let mut block = Block(&call.cells);
    let cells = block.take(request.mutation.associated_cell_count)?;
    block.finish()?;
    let Target::Region(region) = gateway.catalog.target(&request.region).await? else {
        return Err(Exception::unsupported("writes to hbase:meta"));
    };
    let check = |table: &MappedTable| {
        let mutations = vec![Mutation::new(&request.mutation, cells)?];
        RowWrite::atomic(
            mutations,
            request.condition.as_ref(),
            request.nonce_group(),
            &table.families,
        )
    };
    let mut table = region.table.clone();
    let write = match check(&table) {
        Err(error) if error.class == Class::NoSuchColumnFamily => {
            table = gateway.catalog.reload(&table.name).await?;
            check(&table)?
        }
        write => write?,
    };
    let _place = gateway.bulkheads.enter(&table.name, write.kind()).await?;
    let outcome = if write.is_plain() {
        plain::apply(context, table, &[&write])
            .await
            .into_iter()
            .collect::<Result<()>>()?;
        write.outcome(&[], None, 0)
    } else {
        exact::apply(context, table, &write).await?
    };
    let mut cells = Vec::new();
    let response = pb::MutateResponse {
        // Clients tell an absent result from an empty one.
        result: outcome
            .result
            .map(|found| read::to_result(&call.caller, found, &mut cells)),
        processed: Some(outcome.processed),
        ..pb::MutateResponse::default()
    };
    Ok(Reply::with_cells(&response, cells))
}
