//! Validates the `[auth]` and `[audit]` settings, and builds the node's access control from them.

use crate::settings::{AuthSection, RawSettings, Settings};
use crate::shared_deps::SharedDeps;
use anyhow::{Context, Result, anyhow, ensure};
use bytesize::ByteSize;
use tidemark_access::{AccessControl, AccessOptions, AuditLog, JwtOptions, JwtVerifier};
use tidemark_catalog::Catalog;

pub(crate) fn check(raw: &RawSettings) -> Result<()> {
    let auth = &raw.auth;
    ensure!(
        !tidemark_tls::is_file_contents(&auth.jwt_keys),
        "auth.jwt_keys must be the path of a file, not its contents"
    );
    let has_keys = !auth.jwt_keys.as_os_str().is_empty();
    ensure!(
        has_keys != auth.jwt_issuer.is_empty() && has_keys != auth.jwt_audience.is_empty(),
        "auth.jwt_keys, auth.jwt_issuer and auth.jwt_audience must be set together; otherwise a token that was issued \
         for another service would be accepted"
    );
    ensure!(
        !has_keys || !raw.tls.cert.as_os_str().is_empty(),
        "auth.jwt_keys is set, but a node without TLS checks no credentials; set tls.ca and tls.cert"
    );
    ensure!(raw.audit.size >= ByteSize::mib(1), "audit.size must be at least 1 MiB");
    Ok(())
}

/// Reads the keys of `auth.jwt_keys`, if that is set.
pub(crate) fn load_jwt_keys(auth: &AuthSection) -> Result<Option<JwtVerifier>> {
    if auth.jwt_keys.as_os_str().is_empty() {
        return Ok(None);
    }
    let verifier = JwtVerifier::load(JwtOptions {
        keys: auth.jwt_keys.clone(),
        issuer: auth.jwt_issuer.clone(),
        audience: auth.jwt_audience.clone(),
        groups_claim: auth.jwt_groups_claim.clone(),
    });
    verifier
        .map(Some)
        .map_err(|problem| anyhow!("auth.jwt_keys: {problem}"))
}

/// A node enforces access control exactly if it has TLS.
pub(crate) fn start(settings: &Settings, shared: &SharedDeps, catalog: &Catalog) -> Result<AccessControl> {
    let help = "Failed attempts, one per second, to reload `auth.jwt_keys`. The previous keys stay in use.";
    let failures = shared.metrics.counter("tidemark_jwt_keys_reload_failures", help, &[]);
    let failures = failures.unlabelled();
    if shared.tls.is_none() {
        AuditLog::declare_metrics(&shared.metrics);
        return Ok(AccessControl::open());
    }
    let raw = &settings.raw;
    let jwt = load_jwt_keys(&raw.auth)?;
    if let Some(jwt) = jwt.clone() {
        let following = jwt.follow_file(shared.clock.clone(), failures, shared.shutdown.child_token());
        shared.tasks.spawn("jwt-keys", following);
    }
    let path = raw.node.data_dir.join(&raw.audit.file);
    let audit = AuditLog::open(&path, raw.audit.size.as_u64(), shared.clock.clone(), &shared.metrics)
        .with_context(|| format!("cannot open the audit log {}; correct audit.file", path.display()))?;
    Ok(AccessControl::enforcing(AccessOptions {
        cluster: settings.cluster.clone(),
        region: raw.region.name.clone(),
        catalog: catalog.clone(),
        clock: shared.clock.clone(),
        jwt,
        audit,
    }))
}
