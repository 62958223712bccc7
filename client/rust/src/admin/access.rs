//! Access control: grants, API tokens and revoked certificates.
//!
//! A principal is `cert:NAME`, `token:NAME`, `jwt:SUBJECT`, `group:NAME` or `region:NAME`. Changes return warnings for
//! the operator. An unpinned handle uses the first region, whose peers import the change.

use super::Admin;
use crate::error::Result;
use crate::rpc::retry::Idempotency;
use crate::rpc::target::Target;
use crate::secret::Secret;
use bytes::Bytes;
use std::fmt;
use std::time::Duration;
use tidemark_base::ErrorKind;
use tidemark_proto::v1;

/// What a grant allows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Permission {
    /// Read cells. On the cluster it implies `Monitor`.
    Read,
    /// Write and delete cells.
    Write,
    /// Everything in the scope.
    Admin,
    /// Status, health, metrics and the console, without cell data. Only on the cluster.
    Monitor,
    /// Replicate with this region, and pass on grants of `Read`, `Write`, `History` and `Monitor`. Only for regions.
    Replicate,
    /// With `Read`: read as of a time, which reveals deleted cells. With `Write` too: undo deletes.
    History,
}

impl Permission {
    /// Every permission.
    pub const ALL: [Permission; 6] = [
        Permission::Read,
        Permission::Write,
        Permission::Admin,
        Permission::Monitor,
        Permission::Replicate,
        Permission::History,
    ];

    /// The name in commands and messages.
    pub fn name(self) -> &'static str {
        match self {
            Permission::Read => "read",
            Permission::Write => "write",
            Permission::Admin => "admin",
            Permission::Monitor => "monitor",
            Permission::Replicate => "replicate",
            Permission::History => "history",
        }
    }

    fn code(self) -> i32 {
        i32::from(match self {
            Permission::Read => v1::Permission::Read,
            Permission::Write => v1::Permission::Write,
            Permission::Admin => v1::Permission::Admin,
            Permission::Monitor => v1::Permission::Monitor,
            Permission::Replicate => v1::Permission::Replicate,
            Permission::History => v1::Permission::History,
        })
    }
}

/// A permission in a scope. It is displayed as `PERMISSION:TABLE`, or as `PERMISSION:*` on the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Privilege {
    /// What is allowed.
    pub permission: Permission,
    /// The table; `None` is the cluster, with all present and future tables.
    pub table: Option<String>,
}

impl Privilege {
    /// A permission on a table, or on the cluster.
    pub fn new(permission: Permission, table: Option<&str>) -> Privilege {
        let table = table.map(str::to_owned);
        Privilege { permission, table }
    }

    /// `None` for a permission of a later release.
    fn from_wire(v1::Privilege { permission, table }: v1::Privilege) -> Option<Privilege> {
        let permission = Permission::ALL.into_iter().find(|known| known.code() == permission)?;
        Some(Privilege { permission, table })
    }
}

impl fmt::Display for Privilege {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.permission.name(), self.table.as_deref().unwrap_or("*"))
    }
}

/// What happens to the grants imported from a region when its own grant is revoked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ImportedGrants {
    /// The grants stay effective. Choose this for a region that is lost or retired.
    Keep,
    /// The grants lose their effect. Choose this for a region that is no longer trusted.
    Drop,
}

/// How much of a grant applies in a region.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum GrantEffect {
    /// All of it.
    Full,
    /// Only a part of the grant applies, because the regions that the grant came from hold no more. The list has the
    /// first few privileges that apply.
    Partial(Vec<Privilege>),
    /// Nothing, for the same reason or because its token has expired.
    None,
}

/// A grant that has not been revoked.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct GrantInfo {
    /// Who holds it.
    pub principal: String,
    /// What it allows.
    pub privilege: Privilege,
    /// The regions that it was imported from; empty if it was made in this region.
    pub via: Vec<String>,
    /// How much of it applies in this region.
    pub effect: GrantEffect,
}

/// An API token, without its secret.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct TokenInfo {
    /// The ID, which is unique even if the name is not.
    pub id: String,
    /// The name.
    pub name: String,
    /// When it was created, in milliseconds since the Unix epoch.
    pub created_ms: u64,
    /// When it expires, in milliseconds since the Unix epoch.
    pub expires_ms: Option<u64>,
    /// Whether the token has expired by the server's clock.
    pub is_expired: bool,
    /// Whether the token has been revoked.
    pub is_revoked: bool,
    /// The regions that it was imported from; empty if it was created in this region.
    pub via: Vec<String>,
}

/// A revoked certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RevokedCertificate {
    /// The SHA-256 of the certificate's public key.
    pub fingerprint: Vec<u8>,
    /// If true, the revocation has no effect here on a node or admin certificate, because the revocation came from a
    /// region without cluster admin.
    pub clients_only: bool,
    /// The regions that it was imported from; empty if it was revoked in this region.
    pub via: Vec<String>,
}

/// A region's access policy.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct AccessList {
    /// The grants, by principal.
    pub grants: Vec<GrantInfo>,
    /// The tokens, by name.
    pub tokens: Vec<TokenInfo>,
    /// The revoked certificates.
    pub revoked_certificates: Vec<RevokedCertificate>,
    /// For example, that the changes of a peer region may be missing.
    pub warnings: Vec<String>,
}

/// A token that was just created.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct NewToken {
    /// The ID.
    pub id: String,
    /// The secret, which cannot be retrieved again.
    pub secret: Secret,
    /// When it expires, in milliseconds since the Unix epoch.
    pub expires_ms: Option<u64>,
    /// What the operator should know.
    pub warnings: Vec<String>,
}

/// The client as a region sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct WhoAmI {
    /// The caller, as the audit log names it.
    pub caller: String,
    /// The principals whose grants apply to it.
    pub principals: Vec<String>,
    /// What it may do.
    pub privileges: Vec<Privilege>,
    /// False if the region runs without TLS, so that everyone may do everything.
    pub is_enforced: bool,
    /// When the credentials expire, in milliseconds since the Unix epoch.
    pub expires_ms: Option<u64>,
    /// The responding cluster.
    pub cluster: String,
    /// The responding region.
    pub region: String,
}

/// What became of the grants on a table that was dropped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct DroppedGrants {
    /// Revoked with the table.
    pub revoked: u32,
    /// Kept, because a peer region may still have the table, or because it was an unfinished restore.
    pub kept: u32,
}

impl Admin {
    /// Grants permissions on a table, or with `None` on the cluster.
    pub async fn grant(&self, principal: &str, permissions: &[Permission], table: Option<&str>) -> Result<Vec<String>> {
        let request = v1::GrantRequest {
            principal: principal.to_owned(),
            permissions: permissions.iter().map(|permission| permission.code()).collect(),
            table: table.map(str::to_owned),
        };
        let grant = |t: Target, r| async move { Ok(t.access().grant(t.request(r)).await?.into_inner().warnings) };
        self.pinned().execute(Idempotency::Idempotent, request, grant).await
    }

    /// Revokes the grants with exactly this scope. Wider grants stay, and cause a warning. For a region it fails with
    /// `IN_USE` if principals rely on grants imported from there; see [`Admin::revoke_with`].
    pub async fn revoke(
        &self,
        principal: &str,
        permissions: &[Permission],
        table: Option<&str>,
    ) -> Result<Vec<String>> {
        self.revoke_with(principal, permissions, table, None).await
    }

    /// Revokes like [`Admin::revoke`], and decides what happens to the grants imported from a region.
    pub async fn revoke_with(
        &self,
        principal: &str,
        permissions: &[Permission],
        table: Option<&str>,
        imported: Option<ImportedGrants>,
    ) -> Result<Vec<String>> {
        let request = v1::RevokeRequest {
            principal: principal.to_owned(),
            permissions: permissions.iter().map(|permission| permission.code()).collect(),
            table: table.map(str::to_owned),
            imported: i32::from(match imported {
                None => v1::ImportedGrants::Unspecified,
                Some(ImportedGrants::Keep) => v1::ImportedGrants::Keep,
                Some(ImportedGrants::Drop) => v1::ImportedGrants::Drop,
            }),
        };
        let revoke = |t: Target, r| async move { Ok(t.access().revoke(t.request(r)).await?.into_inner().warnings) };
        self.pinned().execute(Idempotency::Idempotent, request, revoke).await
    }

    /// Lists the grants, the tokens and the revoked certificates.
    pub async fn list_access(&self) -> Result<AccessList> {
        let list = |t: Target, r| async move { Ok(t.access().list_access(t.request(r)).await?.into_inner()) };
        let request = v1::ListAccessRequest {};
        let response = self.pinned().execute(Idempotency::ReadOnly, request, list).await?;
        let token = |token: v1::TokenInfo| TokenInfo {
            id: token.id,
            name: token.name,
            created_ms: token.created_ms,
            expires_ms: token.expires_ms,
            is_expired: token.expired,
            is_revoked: token.revoked,
            via: token.via,
        };
        let certificate = |revoked: v1::RevokedCertificate| RevokedCertificate {
            fingerprint: revoked.fingerprint.to_vec(),
            clients_only: revoked.clients_only,
            via: revoked.via,
        };
        Ok(AccessList {
            grants: response.grants.into_iter().filter_map(grant_info).collect(),
            tokens: response.tokens.into_iter().map(token).collect(),
            revoked_certificates: response.revoked_certificates.into_iter().map(certificate).collect(),
            warnings: response.warnings,
        })
    }

    /// Creates an API token without grants, which is valid for `expires` or forever.
    pub async fn create_token(&self, name: &str, expires: Option<Duration>) -> Result<NewToken> {
        self.create_token_with(name, expires, &[]).await
    }

    /// Creates an API token and its grants atomically. After `UNKNOWN_OUTCOME` the token may exist, although nobody has
    /// its secret: revoke it and create it again.
    pub async fn create_token_with(
        &self,
        name: &str,
        expires: Option<Duration>,
        grants: &[Privilege],
    ) -> Result<NewToken> {
        let wire = |privilege: &Privilege| v1::Privilege {
            permission: privilege.permission.code(),
            table: privilege.table.clone(),
        };
        let request = v1::CreateTokenRequest {
            name: name.to_owned(),
            ttl_ms: expires.map(|ttl| u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX)),
            grants: grants.iter().map(wire).collect(),
        };
        let create = |t: Target, r| async move { Ok(t.access().create_token(t.request(r)).await?.into_inner()) };
        let created = self.pinned().execute(Idempotency::None, request, create).await;
        let response = created.map_err(|error| match error.kind() {
            ErrorKind::UnknownOutcome => {
                error.with_action("if tidemark token list has the token, revoke it; then retry")
            }
            _ => error,
        })?;
        Ok(NewToken {
            id: response.id,
            secret: response.secret.into(),
            expires_ms: response.expires_ms,
            warnings: response.warnings,
        })
    }

    /// Revokes the token with this name or ID, permanently.
    pub async fn revoke_token(&self, token: &str) -> Result<Vec<String>> {
        let request = v1::RevokeTokenRequest {
            token: token.to_owned(),
        };
        let revoke = |t: Target, r| async move { Ok(t.access().revoke_token(t.request(r)).await?.into_inner()) };
        let response = self.pinned().execute(Idempotency::Idempotent, request, revoke).await?;
        Ok(response.warnings)
    }

    /// Revokes the certificate with this fingerprint for good. A peer region ignores the revocation of a node or admin
    /// certificate unless this region has cluster admin there.
    pub async fn revoke_certificate(&self, fingerprint: &[u8; 32]) -> Result<Vec<String>> {
        let request = v1::RevokeCertificateRequest {
            fingerprint: Bytes::copy_from_slice(fingerprint),
        };
        let revoke = |t: Target, r| async move { Ok(t.access().revoke_certificate(t.request(r)).await?.into_inner()) };
        let response = self.pinned().execute(Idempotency::Idempotent, request, revoke).await?;
        Ok(response.warnings)
    }

    /// Describes this client's credentials and what they allow. It needs no grant.
    pub async fn who_am_i(&self) -> Result<WhoAmI> {
        let ask = |t: Target, r| async move { Ok(t.access().who_am_i(t.request(r)).await?.into_inner()) };
        let response = self.execute(Idempotency::ReadOnly, v1::WhoAmIRequest {}, ask).await?;
        Ok(WhoAmI {
            caller: response.caller,
            principals: response.principals,
            privileges: privileges(response.privileges),
            is_enforced: response.enforced,
            expires_ms: response.expires_ms,
            cluster: response.cluster,
            region: response.region,
        })
    }
}

fn privileges(wire: Vec<v1::Privilege>) -> Vec<Privilege> {
    wire.into_iter().filter_map(Privilege::from_wire).collect()
}

fn grant_info(grant: v1::GrantInfo) -> Option<GrantInfo> {
    let effect = match grant.effect() {
        v1::GrantEffect::Full | v1::GrantEffect::Unspecified => GrantEffect::Full,
        v1::GrantEffect::Partial => GrantEffect::Partial(privileges(grant.effective)),
        v1::GrantEffect::None => GrantEffect::None,
    };
    Some(GrantInfo {
        principal: grant.principal,
        privilege: Privilege::from_wire(grant.privilege?)?,
        via: grant.via,
        effect,
    })
}
