//! [`AccessControl`]: turns credentials into a [`Caller`], and checks it against the catalog's policy (INV-64).
//!
//! An allowed request reads only this node's memory. A denial first updates the catalog view, and is audited.

use crate::audit::{Action, AuditLog};
use crate::caller::{Authenticated, Caller, Credential, Need, Role, is_certificate_revoked};
use crate::expiry::UsedCredentials;
use crate::jwt::JwtVerifier;
use crate::refresh::Refresher;
use crate::token;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tidemark_base::{Error, ErrorKind, Reason, Result};
use tidemark_catalog::Catalog;
use tidemark_catalog::access::{AccessPolicy, Permission, Principal, TokenId};
use tidemark_runtime::SharedClock;
use tidemark_tls::{Certificate, ConnectionInfo};

/// The parts of an enforcing [`AccessControl`].
pub struct AccessOptions {
    /// The cluster that certificates must name.
    pub cluster: String,
    /// This node's region.
    pub region: String,
    /// Holds the policy.
    pub catalog: Catalog,
    /// Decides when credentials expire.
    pub clock: SharedClock,
    /// `None` if JWTs are not accepted.
    pub jwt: Option<JwtVerifier>,
    /// Receives admin actions and denials.
    pub audit: AuditLog,
}

/// Authenticates and authorizes requests. Clones share all state.
#[derive(Clone)]
pub struct AccessControl(Option<Arc<Enforcer>>);

struct Enforcer {
    options: AccessOptions,
    refresher: Refresher,
    used: UsedCredentials,
    /// The hashes of the recent actions, and when each was first seen, on the monotonic clock.
    recent_actions: parking_lot::Mutex<std::collections::BTreeMap<u64, Duration>>,
    /// Until this monotonic time, an unknown token may be one that a peer created while this region was down.
    importing_until: Duration,
}

impl AccessControl {
    /// Allows everything and records nothing. For a node without TLS.
    pub fn open() -> AccessControl {
        AccessControl(None)
    }

    /// Denies whatever the policy does not allow.
    pub fn enforcing(options: AccessOptions) -> AccessControl {
        let refresher = Refresher::new();
        let view = options.catalog.view();
        let importing_until = if view.peers.keys().any(|peer| view.access.is_shared_with(peer)) {
            options.clock.monotonic() + FIRST_IMPORT_TIME
        } else {
            Duration::ZERO
        };
        AccessControl(Some(Arc::new(Enforcer {
            options,
            refresher,
            used: UsedCredentials::default(),
            recent_actions: parking_lot::Mutex::default(),
            importing_until,
        })))
    }

    /// False for [`AccessControl::open`].
    pub fn is_enforced(&self) -> bool {
        self.0.is_some()
    }

    /// Why `auth.jwt_keys` cannot be reloaded, if it cannot.
    pub fn jwt_keys_error(&self) -> Option<String> {
        self.0.as_ref()?.options.jwt.as_ref()?.keys_error()
    }

    /// The credentials that requests have presented; `None` for [`AccessControl::open`].
    pub fn used_credentials(&self) -> Option<&UsedCredentials> {
        self.0.as_ref().map(|enforcer| &enforcer.used)
    }

    /// [`AccessControl::authenticate_for`] a request to the admin listener.
    pub async fn authenticate(&self, connection: &ConnectionInfo, authorization: Option<&str>) -> Result<Caller> {
        self.authenticate_for(connection, authorization, "HTTP").await
    }

    /// Identifies a caller by its `authorization` header or, without one, by its certificate. A rejected token never
    /// falls back to the certificate. Failures are audited under the name `action`.
    pub async fn authenticate_for(
        &self,
        connection: &ConnectionInfo,
        authorization: Option<&str>,
        action: &str,
    ) -> Result<Caller> {
        let Some(enforcer) = &self.0 else {
            return Ok(Caller::anonymous());
        };
        let identified = match (authorization, &connection.certificate) {
            (Some(header), _) => enforcer.identify_bearer(header).await,
            (None, Some(certificate)) => enforcer.identify_certificate(certificate),
            (None, None) => Err(unauthenticated(
                Reason::CredentialsMissing,
                format!(
                    "region {} requires a client certificate or a token",
                    enforcer.options.region
                ),
            )
            .action("pass --cert or --token-file, or use a profile")),
        };
        let policy = enforcer.policy();
        let checked = identified.and_then(|(name, role, credential)| {
            let caller = Authenticated {
                name,
                role,
                credential,
                remote: connection.remote,
            };
            enforcer.used.record(&caller, &policy, enforcer.options.clock.now_ms());
            enforcer.check_credential(&policy, &caller)?;
            Ok(Caller(Some(Arc::new(caller))))
        });
        match &checked {
            Ok(caller) if !connection.trusted.load(Ordering::Relaxed) => {
                if caller.meets(&policy, Need::AnyGrant, None) || caller.peer_region().is_some() {
                    connection.trusted.store(true, Ordering::Relaxed);
                }
            }
            Ok(_) => {}
            Err(error) => {
                if error.reason() == Reason::CertificateRejected {
                    // The caller may have a new certificate, which only a new connection presents.
                    connection.reconnect.notify_one();
                }
                // A gateway without a token of its own checks its readiness this way, every few seconds.
                let is_readiness_check = action == "Cluster.Probe" && error.reason() == Reason::CredentialsMissing;
                if !is_readiness_check {
                    enforcer.options.audit.unauthenticated(connection, action, error);
                }
            }
        }
        checked
    }

    /// Fails unless the caller has `permission` on `table`, or on the whole cluster if that is `None`.
    pub async fn authorize(
        &self,
        caller: &Caller,
        permission: Permission,
        table: Option<&str>,
        action: &str,
    ) -> Result<()> {
        self.require(caller, Need::Permission(permission), table, action).await
    }

    /// Fails unless the caller's credentials are still valid and it meets `need`. The error is retryable if the node
    /// cannot tell whether a grant has just been added.
    pub async fn require(&self, caller: &Caller, need: Need, table: Option<&str>, action: &str) -> Result<()> {
        let Some(enforcer) = &self.0 else { return Ok(()) };
        let Err(mut error) = self.check(caller, need, table) else {
            return Ok(());
        };
        // Roles and credentials are not among the things that a newer policy can add.
        if error.reason() == Reason::AccessDenied && !matches!(need, Need::Node | Need::Peer) {
            let refreshed = enforcer.refresh().await;
            error = match self.check(caller, need, table) {
                Ok(()) => return Ok(()),
                Err(denial) => refreshed.err().unwrap_or(denial),
            };
        }
        Err(self.deny(caller, table, action, error))
    }

    /// Checks the caller's access like [`AccessControl::require`], but on the current view and without an audit record.
    pub fn check(&self, caller: &Caller, need: Need, table: Option<&str>) -> Result<()> {
        let Some(enforcer) = &self.0 else { return Ok(()) };
        let policy = enforcer.policy();
        if let Some(caller) = &caller.0 {
            enforcer.check_credential(&policy, caller)?;
        }
        if caller.meets(&policy, need, table) {
            Ok(())
        } else {
            Err(caller.denial(&enforcer.options.region, need, table))
        }
    }

    /// Whether the caller has a permission in the current view. For filtering lists.
    pub fn allows(&self, caller: &Caller, permission: Permission, table: Option<&str>) -> bool {
        self.meets(caller, Need::Permission(permission), table)
    }

    /// Returns true if the caller meets `need`. This is [`AccessControl::allows`] for any need.
    pub fn meets(&self, caller: &Caller, need: Need, table: Option<&str>) -> bool {
        let meets = |enforcer: &Arc<Enforcer>| caller.meets(&enforcer.policy(), need, table);
        self.0.as_ref().is_none_or(meets)
    }

    /// Brings the policy up to date, at the rate that denials share.
    pub async fn refresh(&self) -> Result<()> {
        match &self.0 {
            Some(enforcer) => enforcer.refresh().await,
            None => Ok(()),
        }
    }

    /// Audits a denial, and returns its error.
    pub fn deny(&self, caller: &Caller, table: Option<&str>, action: &str, error: Error) -> Error {
        if let Some(enforcer) = &self.0 {
            enforcer.options.audit.denied(caller, table, action, &error);
        }
        error
    }

    /// Queues the record of a change that this region has taken over from a peer.
    pub fn record_import(&self, peer: &str, action: Action) {
        if let Some(enforcer) = &self.0 {
            enforcer.options.audit.import(peer, action);
        }
    }

    /// Returns true if this node has recently seen the same action of the same caller. An undo, a scrub or a
    /// verification takes thousands of calls, and the caller's claim that a call only continues one proves nothing.
    pub fn note_action(&self, caller: &Caller, action: &Action, now: Duration) -> bool {
        let Some(enforcer) = &self.0 else { return false };
        let text = format!("{caller} {} {:?} {}", action.method, action.table, action.arguments);
        let hash = BuildHasherDefault::<DefaultHasher>::default().hash_one(text);
        let mut recent = enforcer.recent_actions.lock();
        recent.retain(|_, seen_at| now < *seen_at + RECENT_ACTION_AGE);
        if recent.contains_key(&hash) {
            return true;
        }
        if recent.len() < RECENT_ACTIONS_MAX {
            recent.insert(hash, now);
        }
        false
    }

    /// Queues the record of an admin action. The result, which may be dropped, waits briefly until it is on disk.
    pub fn record(&self, caller: &Caller, action: Action) -> impl Future<Output = ()> + Send + use<> {
        let written = self
            .0
            .as_ref()
            .map(|enforcer| enforcer.options.audit.action(caller, action));
        async move {
            if let Some(written) = written {
                let _ = tokio::time::timeout(RECORD_TIMEOUT, written).await;
            }
        }
    }
}

/// An action of many calls is recorded again after this time, or with each call while there are too many actions.
const RECENT_ACTION_AGE: Duration = Duration::from_secs(3_600);
const RECENT_ACTIONS_MAX: usize = 1_024;
/// How long the response to an admin action waits for its audit record.
const RECORD_TIMEOUT: Duration = Duration::from_secs(1);
/// The time after a restart in which the catalog elects a leader, and that imports the peers' policies.
const FIRST_IMPORT_TIME: Duration = Duration::from_secs(5);
/// Retry delay while the node has no catalog.
const CATALOG_RETRY: Duration = Duration::from_millis(500);

type Identified = (String, Role, Credential);

impl Enforcer {
    fn policy(&self) -> Arc<AccessPolicy> {
        self.options.catalog.view().access.clone()
    }

    async fn refresh(&self) -> Result<()> {
        let catalog = &self.options.catalog;
        let timeout = catalog.allow_for_delay(crate::refresh::TIMEOUT);
        let refreshed = self.refresher.refresh(timeout, catalog.read_barrier()).await;
        if catalog.view().cluster_id.is_some() {
            return refreshed;
        }
        let message = "this node has not received the catalog, which holds the tokens and grants";
        Err(Error::unavailable(Reason::CatalogNotReady, message, CATALOG_RETRY))
    }

    fn check_imported(&self) -> Result<()> {
        if self.options.clock.monotonic() >= self.importing_until {
            return Ok(());
        }
        let message = "this node has just started, and may not have the newest tokens of its peer regions yet";
        Err(Error::unavailable(Reason::CatalogNotReady, message, CATALOG_RETRY))
    }

    fn identify_certificate(&self, certificate: &Arc<Certificate>) -> Result<Identified> {
        let AccessOptions { cluster, region, .. } = &self.options;
        let mismatch = |message| {
            unauthenticated(Reason::CertificateMismatch, message).action("inspect it: tidemark cert show FILE")
        };
        let Some(identity) = &certificate.identity else {
            return Err(mismatch(
                "the certificate has no tidemark:// URI that names its holder".to_owned(),
            ));
        };
        if identity.cluster != *cluster {
            return Err(mismatch(format!(
                "the certificate {identity} is not of cluster {cluster}"
            )));
        }
        let name = &identity.name;
        let (prefix, role) = match identity.role {
            tidemark_tls::Role::Node if name == region => ("node:", Role::Node),
            tidemark_tls::Role::Node => ("region:", Role::Peer(Principal::Region(name.clone()))),
            tidemark_tls::Role::Admin => ("admin:", Role::Admin),
            tidemark_tls::Role::Client => ("cert:", Role::Client(Arc::new([Principal::Cert(name.clone())]))),
        };
        Ok((
            [prefix, name].concat(),
            role,
            Credential::Certificate(certificate.clone()),
        ))
    }

    async fn identify_bearer(&self, header: &str) -> Result<Identified> {
        let secret = match header.split_once(' ') {
            Some((scheme, secret)) if scheme.eq_ignore_ascii_case("bearer") => secret.trim(),
            _ => {
                return Err(token_rejected(
                    "the authorization header is not of the form `Bearer TOKEN`",
                ));
            }
        };
        let hash = token::hash(secret);
        if secret.starts_with(token::PREFIX) {
            if let Some(identified) = self.identify_token(&hash) {
                return Ok(identified);
            }
            let refreshed = self.refresh().await.and_then(|()| self.check_imported());
            let unknown = || refreshed.err().unwrap_or_else(|| self.unknown_token());
            return self.identify_token(&hash).ok_or_else(unknown);
        }
        let Some(jwt) = &self.options.jwt else {
            return Err(token_rejected(
                "the token is not an API token, and this node accepts no JWTs because auth.jwt_keys is not set",
            ));
        };
        let claims = jwt.verify(secret, &hash).map_err(token_rejected)?;
        let role = Role::Client(claims.principals.clone());
        Ok((["jwt:", &claims.subject].concat(), role, Credential::Jwt(claims)))
    }

    fn identify_token(&self, hash: &[u8; 32]) -> Option<Identified> {
        let (policy, id) = (self.policy(), TokenId::of_hash(hash));
        let record = policy.token(&id).filter(|record| record.hash == *hash)?;
        let role = Role::Client(Arc::new([Principal::Token(id)]));
        Some((["token:", &record.name].concat(), role, Credential::Token(id)))
    }

    fn unknown_token(&self) -> Error {
        let region = &self.options.region;
        token_rejected(format!(
            "the API token is unknown in region {region}, or has been revoked"
        ))
    }

    /// Fails if a credential has expired or been revoked. It may have been valid when its connection was opened.
    fn check_credential(&self, policy: &AccessPolicy, caller: &Authenticated) -> Result<()> {
        let (now_ms, name) = (self.options.clock.now_ms(), &caller.name);
        match &caller.credential {
            Credential::Certificate(certificate) => {
                let client = match &caller.role {
                    Role::Client(holders) => holders.first(),
                    _ => None,
                };
                let state = if is_certificate_revoked(policy, &certificate.fingerprint.0, client) {
                    "has been revoked"
                } else if i128::from(now_ms / 1_000) > i128::from(certificate.not_after) {
                    "has expired"
                } else {
                    return Ok(());
                };
                let message = format!("the certificate of {name} {state}");
                Err(unauthenticated(Reason::CertificateRejected, message).action("issue a new one: tidemark cert"))
            }
            Credential::Token(id) => match policy.token(id).map(|record| record.expires_ms) {
                None => Err(self.unknown_token()),
                Some(Some(expires_ms)) if now_ms >= expires_ms => Err(token_rejected(format!("{name} has expired"))),
                Some(_) => Ok(()),
            },
            Credential::Jwt(claims) => {
                let checked = self.options.jwt.as_ref().map(|jwt| jwt.check(claims, now_ms));
                checked.unwrap_or(Err("JWTs are not accepted")).map_err(token_rejected)
            }
        }
    }
}

fn unauthenticated(reason: Reason, message: String) -> Error {
    Error::new(ErrorKind::Unauthenticated, reason, message)
}

fn token_rejected(message: impl Into<String>) -> Error {
    unauthenticated(Reason::TokenRejected, message.into())
        .action("obtain a new token, from tidemark token create or from the issuer of your JWTs")
}
