//! Sends the steps of a scrub to the other nodes.

use super::{NodeClients, TABLET_CALL_TIMEOUT, call_with_timeout};
use crate::convert::scrub;
use futures::future::BoxFuture;
use tidemark_base::{NodeId, Result, TabletId};
use tidemark_control::{ScrubCall, ScrubReply, ScrubTransport};
use tidemark_proto::internal as wire;

impl ScrubTransport for NodeClients {
    fn scrub(&self, node: NodeId, tablet: TabletId, call: ScrubCall) -> BoxFuture<'_, Result<ScrubReply>> {
        Box::pin(async move {
            let request = wire::ScrubRequest {
                header: self.header(node),
                tablet: tablet.0,
                step: Some(scrub::call_to_wire(call)),
            };
            let mut client = self.client(node, |channels| channels.bulk.clone())?;
            let response = call_with_timeout(node, TABLET_CALL_TIMEOUT, client.scrub(request)).await?;
            Ok(scrub::reply_from_wire(response))
        })
    }
}
