//! Converts the access policy to and from the messages of the `Access` service.

use bytes::Bytes;
use std::collections::BTreeMap;
use tidemark_base::{Error, Reason, Result};
use tidemark_catalog::access::{AccessPolicy, Effect, ImportedGrants, Permission, Principal, Privilege, Provenance};
use tidemark_proto::v1;

/// The most privileges that one request may name.
const PRIVILEGES_MAX: usize = 1_024;
/// The most effective privileges that are listed for one grant.
const EFFECTIVE_SHOWN: usize = 8;

/// Converts the permissions of a request, which share one scope.
pub fn scoped(permissions: &[i32], table: Option<&str>) -> Result<Vec<Privilege>> {
    check_count(permissions.len())?;
    permissions.iter().map(|code| privilege(*code, table)).collect()
}

/// Converts the privileges of a request.
pub fn privileges(wire: &[v1::Privilege]) -> Result<Vec<Privilege>> {
    check_count(wire.len())?;
    let convert = |wire: &v1::Privilege| privilege(wire.permission, wire.table.as_deref());
    wire.iter().map(convert).collect()
}

fn check_count(count: usize) -> Result<()> {
    if count <= PRIVILEGES_MAX {
        return Ok(());
    }
    let message = format!("a request can have at most {PRIVILEGES_MAX} permissions");
    Err(Error::invalid(Reason::RequestInvalid, message))
}

fn privilege(code: i32, table: Option<&str>) -> Result<Privilege> {
    if let Some(table) = table {
        tidemark_base::names::check_name("table", table)?;
    }
    let mut permissions = Permission::ALL.into_iter();
    match permissions.find(|permission| wire_permission(*permission) as i32 == code) {
        Some(permission) => Ok(Privilege::new(permission, table)),
        None => Err(Error::invalid(
            Reason::RequestInvalid,
            format!("permission {code} is unknown"),
        )),
    }
}

fn wire_permission(permission: Permission) -> v1::Permission {
    match permission {
        Permission::Read => v1::Permission::Read,
        Permission::Write => v1::Permission::Write,
        Permission::Admin => v1::Permission::Admin,
        Permission::Monitor => v1::Permission::Monitor,
        Permission::Replicate => v1::Permission::Replicate,
        Permission::History => v1::Permission::History,
    }
}

/// Converts a privilege for a response.
pub fn wire_privilege(privilege: &Privilege) -> v1::Privilege {
    v1::Privilege {
        permission: wire_permission(privilege.permission).into(),
        table: privilege.table.clone(),
    }
}

/// Converts the choice for imported grants. An unknown value counts as none.
pub fn imported(wire: v1::ImportedGrants) -> ImportedGrants {
    match wire {
        v1::ImportedGrants::Unspecified => ImportedGrants::Refuse,
        v1::ImportedGrants::Keep => ImportedGrants::Keep,
        v1::ImportedGrants::Drop => ImportedGrants::Drop,
    }
}

/// Lists the policy, without warnings.
pub fn wire_policy(policy: &AccessPolicy, now_ms: u64) -> v1::ListAccessResponse {
    let via = |provenance: &Provenance| Vec::from_iter(provenance.via.iter().cloned());
    let mut active: BTreeMap<&str, usize> = BTreeMap::new();
    let mut tokens = Vec::new();
    for (token, provenance) in policy.tokens() {
        let expired = token.is_expired(now_ms);
        *active.entry(&token.name).or_default() += usize::from(!expired && !provenance.is_revoked());
        tokens.push(v1::TokenInfo {
            id: token.id().to_string(),
            name: token.name.clone(),
            created_ms: token.created_ms,
            expires_ms: token.expires_ms,
            expired,
            revoked: provenance.is_revoked(),
            via: via(provenance),
        });
    }
    tokens.sort_by(|a, b| (&a.name, a.created_ms).cmp(&(&b.name, b.created_ms)));
    let grants = policy.grants().map(|(grant, provenance)| {
        let token = match &grant.principal {
            Principal::Token(id) => policy.token(id),
            _ => None,
        };
        let is_expired = token.is_some_and(|token| token.is_expired(now_ms));
        // The listed principal must be one that a revocation resolves to this token.
        let principal = match token {
            Some(token) if active[token.name.as_str()] == usize::from(!is_expired) => policy.label(&grant.principal),
            _ => grant.principal.to_string(),
        };
        let (effect, effective) = match policy.effect(grant, provenance) {
            Effect::Full if !is_expired => (v1::GrantEffect::Full, Vec::new()),
            Effect::Partial(privileges) if !is_expired => (v1::GrantEffect::Partial, privileges),
            _ => (v1::GrantEffect::None, Vec::new()),
        };
        v1::GrantInfo {
            principal,
            privilege: Some(wire_privilege(&grant.privilege)),
            via: via(provenance),
            effect: effect.into(),
            effective: effective.iter().take(EFFECTIVE_SHOWN).map(wire_privilege).collect(),
        }
    });
    let mut grants: Vec<v1::GrantInfo> = grants.collect();
    grants.sort_by(|a, b| a.principal.cmp(&b.principal));
    let revoked = policy
        .revoked_certificates()
        .map(|(revoked, provenance)| v1::RevokedCertificate {
            fingerprint: Bytes::copy_from_slice(&revoked.fingerprint),
            clients_only: revoked.clients_only,
            via: via(provenance),
        });
    v1::ListAccessResponse {
        grants,
        tokens,
        revoked_certificates: revoked.collect(),
        warnings: Vec::new(),
    }
}
