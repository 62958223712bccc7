//! `Access.WhoAmI`: tells a caller how this region sees it.

use std::collections::BTreeSet;
use tidemark_access::{Caller, Permission};
use tidemark_catalog::access::Privilege;
use tidemark_proto::v1;
use tidemark_services::context::ServiceContext;
use tidemark_services::convert::access::wire_privilege;

pub(crate) async fn respond(context: &ServiceContext, caller: &Caller) -> v1::WhoAmIResponse {
    // Operators run this right after a grant. It must also work without a quorum, so a failure is ignored.
    let _ = context.access.refresh().await;
    let (policy, principals) = (context.catalog.view().access.clone(), caller.principals());
    let privileges: BTreeSet<Privilege> = if context.access.allows(caller, Permission::Admin, None) {
        [Privilege::new(Permission::Admin, None)].into()
    } else {
        principals.iter().flat_map(|held| policy.privileges(held)).collect()
    };
    v1::WhoAmIResponse {
        caller: caller.to_string(),
        principals: principals.iter().map(|principal| policy.label(principal)).collect(),
        privileges: privileges.iter().map(wire_privilege).collect(),
        enforced: context.access.is_enforced(),
        expires_ms: caller.expires_ms(&policy),
        cluster: context.identity.cluster.clone(),
        region: context.identity.region_name.clone(),
    }
}
