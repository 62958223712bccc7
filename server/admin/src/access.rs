//! The `Access` service: grants, API tokens and revoked certificates.

use crate::who_am_i;
use bytes::Bytes;
use futures::future::join_all;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::shell::quote;
use tidemark_base::{Error, Reason, Result};
use tidemark_catalog::access::{
    AccessChange, AccessPolicy, ImportedGrants, Permission, Principal, Privilege, Provenance, TokenRecord,
};
use tidemark_catalog::{CatalogView, Command, PeerRecord};
use tidemark_proto::v1::{self, access_server::Access};
use tidemark_services::access::{Authorization, authorize};
use tidemark_services::context::ServiceContext;
use tidemark_services::convert::access as convert;
use tidemark_services::region::access::Puller;
use tidemark_services::rpc::call::{ADMIN_TIMEOUT, RpcResult, handle};
use tonic::Request;

/// How long `ListAccess` waits for a peer. It must stay usable while that region is down.
const COMPARE_TIMEOUT: Duration = Duration::from_secs(2);
/// The most warnings about partial revocations in one list.
const PARTIAL_REVOCATIONS_SHOWN: usize = 100;

/// Implements the `Access` gRPC service.
pub struct AccessService {
    context: ServiceContext,
    puller: Puller,
}

impl AccessService {
    /// Creates the service.
    pub fn new(context: ServiceContext) -> AccessService {
        let puller = Puller::new(context.clone());
        AccessService { context, puller }
    }

    /// A view with every completed change, because a stale one could resolve a name to another token.
    async fn current(&self) -> Result<Arc<CatalogView>> {
        self.context.catalog.read_barrier().await?;
        Ok(self.context.catalog.view())
    }

    async fn resolve(&self, principal: &str) -> Result<Principal> {
        if tidemark_access::token::looks_secret(principal) {
            return Err(
                Error::invalid(Reason::RequestInvalid, "the principal looks like a secret")
                    .action("name a token (token:NAME), or the subject or a group of a JWT"),
            );
        }
        let view = self.current().await?;
        let principal = view.access.resolve(principal, self.context.clock.now_ms())?;
        principal.check().map(|()| principal)
    }

    /// Returns a view that includes the change.
    async fn change(&self, change: AccessChange) -> Result<Arc<CatalogView>> {
        self.context.catalog.execute(Command::ChangeAccess(change)).await?;
        Ok(self.context.catalog.view())
    }

    /// Adds the warning that applies to every call.
    fn warnings(&self, mut warnings: Vec<String>) -> Vec<String> {
        if !self.context.access.is_enforced() {
            let region = &self.context.identity.region_name;
            warnings.push(format!(
                "region {region} runs without TLS, so its access policy is not enforced"
            ));
        }
        warnings
    }

    async fn add_grants(&self, request: v1::GrantRequest) -> Result<v1::GrantResponse> {
        let privileges = convert::scoped(&request.permissions, request.table.as_deref())?;
        let principal = self.resolve(&request.principal).await?;
        let change = AccessChange::Grant {
            principal: principal.clone(),
            privileges: privileges.clone(),
        };
        let view = self.change(change).await?;
        let mut warnings = missing_tables(&view, &privileges);
        if let Principal::Token(id) = &principal {
            let now_ms = self.context.clock.now_ms();
            let (token, provenance) = view.access.find_token(&id.to_string(), now_ms)?;
            let (name, source) = (&token.name, provenance.via.first());
            warnings.extend(source.map(|peer| format!("token {name} was imported from region {peer}")));
            warnings.extend(token.is_expired(now_ms).then(|| format!("token {name} has expired")));
        }
        let warnings = self.warnings(warnings);
        Ok(v1::GrantResponse { warnings })
    }

    async fn revoke_grants(&self, request: v1::RevokeRequest) -> Result<v1::RevokeResponse> {
        let privileges = convert::scoped(&request.permissions, request.table.as_deref())?;
        let (principal, imported) = (
            self.resolve(&request.principal).await?,
            convert::imported(request.imported()),
        );
        let change = AccessChange::Revoke {
            principal: principal.clone(),
            privileges: privileges.clone(),
            imported,
        };
        let before = self.context.catalog.view();
        let view = self.change(change).await?;
        let mut warnings = Vec::from_iter(remaining_access(&view, &principal, &privileges));
        if let Principal::Region(peer) = &principal {
            warnings.extend(blocked_links(&view, peer));
            if imported == ImportedGrants::Drop {
                warnings.extend(still_effective(&before, peer));
                warnings.extend(view.access.is_shared_with(peer).then(|| {
                    format!("{principal} has other grants, so what it passed on for those or for the cluster remains")
                }));
            }
        } else {
            warnings.extend(self.unreached(&view).await);
        }
        let warnings = self.warnings(warnings);
        Ok(v1::RevokeResponse { warnings })
    }

    async fn list(&self) -> Result<v1::ListAccessResponse> {
        let view = self.current().await?;
        let peers = view
            .peers
            .values()
            .filter(|peer| view.access.is_shared_with(&peer.name));
        let unsynced = join_all(peers.map(|peer| self.unsynced(&view, peer))).await;
        Ok(v1::ListAccessResponse {
            warnings: self.warnings(
                unsynced
                    .into_iter()
                    .flatten()
                    .chain(partial_revocations(&view.access))
                    .collect(),
            ),
            ..convert::wire_policy(&view.access, self.context.clock.now_ms())
        })
    }

    /// A warning unless `view` has all of the peer's grants and revocations.
    async fn unsynced(&self, view: &CatalogView, peer: &PeerRecord) -> Option<String> {
        let comparing = tokio::time::timeout(COMPARE_TIMEOUT, self.puller.compare(view, peer, Bytes::new()));
        let cause = match comparing.await {
            Ok(Ok(difference)) if !difference.missing.is_empty() => "they are being imported".to_owned(),
            Ok(Ok(difference)) => difference.check_room().err()?.message().to_owned(),
            Ok(Err(error)) => error.message().to_owned(),
            Err(_) => "it did not respond".to_owned(),
        };
        let name = &peer.name;
        Some(format!(
            "grants and revocations of region {name} may be missing: {cause}"
        ))
    }

    /// A warning for each peer that shares the policy, and probably cannot fetch a revocation now.
    async fn unreached(&self, view: &CatalogView) -> Vec<String> {
        let is_sharing = |peer: &&PeerRecord| peer.cluster_id.is_some() && view.access.is_shared_with(&peer.name);
        let peers: Vec<&PeerRecord> = view.peers.values().filter(is_sharing).collect();
        let mut attempts = Vec::new();
        for peer in peers {
            attempts.push(async move {
                let comparing = tokio::time::timeout(COMPARE_TIMEOUT, self.puller.compare(view, peer, Bytes::new()));
                (!matches!(comparing.await, Ok(Ok(_)))).then(|| {
                    let name = &peer.name;
                    format!("region {name} is unreachable and may lack this revocation; if it runs, repeat it there")
                })
            });
        }
        join_all(attempts).await.into_iter().flatten().collect()
    }

    async fn add_token(&self, request: v1::CreateTokenRequest) -> Result<v1::CreateTokenResponse> {
        let privileges = convert::privileges(&request.grants)?;
        let (secret, hash) = tidemark_access::token::generate();
        if request.name.starts_with(tidemark_access::token::PREFIX) {
            let message = "a token's name must not look like a secret";
            return Err(Error::invalid(Reason::RequestInvalid, message));
        }
        tidemark_base::names::check_name("token", &request.name)?;
        if request.ttl_ms == Some(0) {
            return Err(Error::invalid(
                Reason::RequestInvalid,
                "a token's lifetime must be positive",
            ));
        }
        let created_ms = self.context.clock.now_ms();
        let expires_ms = request.ttl_ms.map(|ttl_ms| created_ms.saturating_add(ttl_ms));
        if expires_ms.is_some() {
            self.context.check_clock()?;
        }
        let token = TokenRecord {
            name: request.name,
            hash,
            created_ms,
            expires_ms,
        };
        let id = token.id().to_string();
        let change = AccessChange::CreateToken {
            token,
            privileges: privileges.clone(),
        };
        let view = self.change(change).await?;
        Ok(v1::CreateTokenResponse {
            id,
            secret,
            expires_ms,
            warnings: self.warnings(missing_tables(&view, &privileges)),
        })
    }

    async fn end_token(&self, request: v1::RevokeTokenRequest) -> Result<v1::RevokeTokenResponse> {
        let view = self.current().await?;
        let (token, _) = view.access.find_token(&request.token, self.context.clock.now_ms())?;
        let after = self.change(AccessChange::RevokeToken(token.hash)).await?;
        Ok(v1::RevokeTokenResponse {
            id: token.id().to_string(),
            warnings: self.warnings(self.unreached(&after).await),
        })
    }

    async fn end_certificate(&self, request: v1::RevokeCertificateRequest) -> Result<v1::RevokeCertificateResponse> {
        let fingerprint = <[u8; 32]>::try_from(&request.fingerprint[..])
            .map_err(|_| Error::invalid(Reason::RequestInvalid, "a certificate's fingerprint has 32 bytes"))?;
        self.check_not_own(&fingerprint)?;
        let view = self.change(AccessChange::RevokeCertificate(fingerprint)).await?;
        let warnings = self.warnings(self.unreached(&view).await);
        Ok(v1::RevokeCertificateResponse { warnings })
    }

    /// Nodes often share one certificate, and revoking it while it is in use would stop the region.
    fn check_not_own(&self, fingerprint: &[u8; 32]) -> Result<()> {
        let own = self.context.nodes.dialer().tls().and_then(|tls| tls.certificate());
        if own.is_none_or(|own| own.fingerprint.0 != *fingerprint) {
            return Ok(());
        }
        let message = format!("{} still uses this certificate", self.context.identity.node);
        Err(Error::invalid(Reason::RequestInvalid, message)
            .action("first give every node that uses it a new one: tidemark cert node"))
    }
}

fn missing_tables(view: &CatalogView, privileges: &[Privilege]) -> Vec<String> {
    let tables: BTreeSet<&str> = privileges.iter().filter_map(|held| held.table.as_deref()).collect();
    let missing = tables.into_iter().filter(|table| view.table(table).is_none());
    let warning = |table| format!("table {table} does not exist; the grant applies once it does");
    missing.map(warning).collect()
}

/// A warning for each token and grant that peers have revoked, and that still applies outside their tables.
fn partial_revocations(policy: &AccessPolicy) -> Vec<String> {
    let warning = |what: String, provenance: &Provenance, command: String| {
        let peers = Vec::from_iter(provenance.revoked_by.iter().map(String::as_str)).join(", ");
        format!("{what} was revoked in {peers}, which ends only its access to the shared tables; to end all: {command}")
    };
    let is_partial = |provenance: &Provenance| !provenance.revoked_by.is_empty() && !provenance.is_revoked();
    let tokens = policy.tokens().filter(|(_, provenance)| is_partial(provenance));
    let tokens = tokens.map(|(token, provenance)| {
        let command = format!("tidemark token revoke {}", token.id());
        warning(format!("token {}", token.name), provenance, command)
    });
    let grants = policy.grants().filter(|(_, provenance)| is_partial(provenance));
    let grants = grants.map(|(grant, provenance)| {
        let (permission, principal) = (grant.privilege.permission, &grant.principal);
        let from = quote(&principal.to_string());
        let command = format!("tidemark access revoke {permission} --from {from} --all-tables");
        warning(
            format!("{permission} of {}", policy.label(principal)),
            provenance,
            command,
        )
    });
    tokens.chain(grants).take(PARTIAL_REVOCATIONS_SHOWN).collect()
}

/// A warning if other grants give the principal some of what was revoked.
fn remaining_access(view: &CatalogView, principal: &Principal, revoked: &[Privilege]) -> Option<String> {
    let overlaps = |held: &Privilege, revoked: &Privilege| {
        let is_related = match (held.permission, revoked.permission) {
            (Permission::Admin, _) | (_, Permission::Admin) => true,
            (Permission::Read, Permission::Monitor) => held.table.is_none(),
            (held, revoked) => held == revoked,
        };
        is_related && (held.table.is_none() || revoked.table.is_none() || held.table == revoked.table)
    };
    let mut held = view.access.privileges(principal);
    held.retain(|held| revoked.iter().any(|revoked| overlaps(held, revoked)));
    let held: Vec<String> = held.iter().map(Privilege::to_string).collect();
    (!held.is_empty()).then(|| format!("{} still has {}", view.access.label(principal), held.join(", ")))
}

fn blocked_links<'a>(view: &'a CatalogView, peer: &'a str) -> impl Iterator<Item = String> + 'a {
    let region = Principal::Region(peer.to_owned());
    let linked = view.tables.values().filter(move |table| table.links.contains_key(peer));
    linked
        .filter(move |table| !view.access.allows(&region, Permission::Replicate, Some(&table.name)))
        .map(move |table| {
            format!(
                "table {} is linked with {peer}, whose writes are now denied",
                table.name
            )
        })
}

/// A warning if grants from a dropped region still apply, because another region has passed them on too.
fn still_effective(view: &CatalogView, peer: &str) -> Option<String> {
    let is_vouched = |other: &String| other != peer && view.access.is_shared_with(other);
    let imported = view
        .access
        .grants()
        .filter(|(_, provenance)| provenance.via.contains(peer));
    let count = imported
        .filter(|(_, provenance)| provenance.via.iter().any(is_vouched))
        .count();
    (count > 0).then(|| {
        format!("{count} grants from {peer} also came through another region and may still apply: tidemark access list")
    })
}

tidemark_services::service!(
    #[async_trait]
    impl Access for AccessService {
        async fn grant(&self, request: Request<v1::GrantRequest>) -> RpcResult<v1::GrantResponse> {
            let (metadata, message) = authorize(request).await?;
            let work = |_| async move { Ok(self.add_grants(message).await?) };
            handle(&self.context, "Access.Grant", &metadata, ADMIN_TIMEOUT, work).await
        }

        async fn revoke(&self, request: Request<v1::RevokeRequest>) -> RpcResult<v1::RevokeResponse> {
            let (metadata, message) = authorize(request).await?;
            let work = |_| async move { Ok(self.revoke_grants(message).await?) };
            handle(&self.context, "Access.Revoke", &metadata, ADMIN_TIMEOUT, work).await
        }

        async fn list_access(&self, request: Request<v1::ListAccessRequest>) -> RpcResult<v1::ListAccessResponse> {
            let work = |_| async move { Ok(self.list().await?) };
            handle(
                &self.context,
                "Access.ListAccess",
                request.metadata(),
                ADMIN_TIMEOUT,
                work,
            )
            .await
        }

        async fn create_token(&self, request: Request<v1::CreateTokenRequest>) -> RpcResult<v1::CreateTokenResponse> {
            let (metadata, message) = authorize(request).await?;
            let work = |_| async move { Ok(self.add_token(message).await?) };
            handle(&self.context, "Access.CreateToken", &metadata, ADMIN_TIMEOUT, work).await
        }

        async fn revoke_token(&self, request: Request<v1::RevokeTokenRequest>) -> RpcResult<v1::RevokeTokenResponse> {
            let (metadata, message) = authorize(request).await?;
            let work = |_| async move { Ok(self.end_token(message).await?) };
            handle(&self.context, "Access.RevokeToken", &metadata, ADMIN_TIMEOUT, work).await
        }

        async fn revoke_certificate(
            &self,
            request: Request<v1::RevokeCertificateRequest>,
        ) -> RpcResult<v1::RevokeCertificateResponse> {
            let (metadata, message) = authorize(request).await?;
            let work = |_| async move { Ok(self.end_certificate(message).await?) };
            handle(
                &self.context,
                "Access.RevokeCertificate",
                &metadata,
                ADMIN_TIMEOUT,
                work,
            )
            .await
        }

        async fn who_am_i(&self, request: Request<v1::WhoAmIRequest>) -> RpcResult<v1::WhoAmIResponse> {
            let (context, caller) = (&self.context, Authorization::of(&request).caller());
            let work = |_| async move { Ok(who_am_i::respond(context, &caller).await) };
            handle(context, "Access.WhoAmI", request.metadata(), ADMIN_TIMEOUT, work).await
        }
    }
);
