//! [`Caller`], an authenticated identity, and the pure decisions about what it may do (INV-64).

use crate::jwt::Claims;
use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;
use tidemark_base::limits::NAME_BYTES_MAX;
use tidemark_base::shell::quote;
use tidemark_base::{Error, ErrorKind, Reason};
use tidemark_catalog::access::{AccessPolicy, Permission, Principal, TokenId};
use tidemark_tls::Certificate;

/// What an operation requires of its caller, on a table or on the whole cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Need {
    /// Any valid credentials.
    Credentials,
    /// A grant of any kind, on anything.
    AnyGrant,
    /// A node certificate of this region.
    Node,
    /// A node certificate of another region.
    Peer,
    /// `read`, `write` or `monitor`: enough to see a table's schema, routing and replication status.
    Describe,
    /// This permission.
    Permission(Permission),
}

/// The sender of a request. Cheap to clone, and holds no secret.
#[derive(Clone, Debug)]
pub struct Caller(pub(crate) Option<Arc<Authenticated>>);

#[derive(Debug)]
pub(crate) struct Authenticated {
    /// The caller's name as grants spell it, such as `cert:ingest`.
    pub(crate) name: String,
    pub(crate) role: Role,
    pub(crate) credential: Credential,
    pub(crate) remote: Option<SocketAddr>,
}

#[derive(Debug)]
pub(crate) enum Role {
    /// A node of this region. It can propose any catalog command, so nothing is withheld from it.
    Node,
    /// The holder of an admin certificate.
    Admin,
    /// A node of the named region. It may use only the `Region` service.
    Peer(Principal),
    /// Has the grants of these principals.
    Client(Arc<[Principal]>),
}

#[derive(Debug)]
pub(crate) enum Credential {
    Certificate(Arc<Certificate>),
    Token(TokenId),
    Jwt(Arc<Claims>),
}

impl Caller {
    /// Any caller of a node that has no access control. A node that has it denies this caller everything.
    pub fn anonymous() -> Caller {
        Caller(None)
    }

    /// True for a node of this region.
    pub fn is_node(&self) -> bool {
        matches!(self.role(), Some(Role::Node))
    }

    /// The caller's region, if it is a node of another one.
    pub fn peer_region(&self) -> Option<&str> {
        match self.role()? {
            Role::Peer(Principal::Region(name)) => Some(name),
            _ => None,
        }
    }

    /// The principals whose grants apply. Nodes and admin certificates have none, and need none.
    pub fn principals(&self) -> &[Principal] {
        match self.role() {
            Some(Role::Peer(region)) => std::slice::from_ref(region),
            Some(Role::Client(principals)) => principals,
            Some(Role::Node | Role::Admin) | None => &[],
        }
    }

    /// When the credentials expire, in milliseconds since the Unix epoch.
    pub fn expires_ms(&self, policy: &AccessPolicy) -> Option<u64> {
        match &self.0.as_ref()?.credential {
            Credential::Certificate(certificate) => u64::try_from(certificate.not_after.saturating_mul(1_000)).ok(),
            Credential::Token(id) => policy.token(id)?.expires_ms,
            Credential::Jwt(claims) => Some(claims.expires_ms),
        }
    }

    fn role(&self) -> Option<&Role> {
        self.0.as_ref().map(|caller| &caller.role)
    }

    /// The fingerprint of a client's certificate, which a peer can revoke for the tables that it holds (INV-63).
    fn client_fingerprint(&self) -> Option<&[u8; 32]> {
        let caller = self.0.as_ref()?;
        match (&caller.role, &caller.credential) {
            (Role::Client(_), Credential::Certificate(certificate)) => Some(&certificate.fingerprint.0),
            _ => None,
        }
    }

    /// Whether `policy` gives the caller what it needs on `table`, or on the whole cluster if that is `None`.
    pub(crate) fn meets(&self, policy: &AccessPolicy, need: Need, table: Option<&str>) -> bool {
        const REPLICATE: Need = Need::Permission(Permission::Replicate);
        let Some(role) = self.role() else { return false };
        let principals = || self.principals().iter();
        let has_on = |permission, table| {
            principals().any(|principal| policy.allows(principal, permission, table))
                && !self
                    .client_fingerprint()
                    .is_some_and(|key| policy.is_withdrawn(key, permission, table))
        };
        let has = |permission| has_on(permission, table);
        match (role, need) {
            (_, Need::Credentials) | (Role::Node, Need::Node) | (Role::Peer(_), Need::Peer) => true,
            (Role::Peer(_), REPLICATE) => has(Permission::Replicate),
            (Role::Peer(_), _) | (_, Need::Node | Need::Peer | REPLICATE) => false,
            (Role::Node | Role::Admin, _) => true,
            (Role::Client(_), Need::AnyGrant) => principals().any(|principal| policy.has_any_grant(principal)),
            (Role::Client(_), Need::Permission(permission)) => has(permission),
            (Role::Client(_), Need::Describe) => {
                has(Permission::Write) || has(Permission::Read) || has_on(Permission::Monitor, None)
            }
        }
    }

    /// The error for a need that the caller does not meet in `region`. It is the same whether or not the table exists.
    pub(crate) fn denial(&self, region: &str, need: Need, table: Option<&str>) -> Error {
        let denied = |message: String| Error::new(ErrorKind::PermissionDenied, Reason::AccessDenied, message);
        let is_peer = self.peer_region().is_some();
        let permission = match need {
            Need::Node => {
                return denied(format!("{self} is not a node of region {region}"))
                    .action("give each node a node certificate of its region: tidemark cert show FILE");
            }
            Need::Permission(Permission::Replicate) if is_peer => Permission::Replicate,
            Need::Peer | Need::Permission(Permission::Replicate) => {
                return denied(format!("{self} is not a node of a region other than {region}"))
                    .action("check the peer's addresses and its node certificates: tidemark cert show FILE");
            }
            _ if is_peer => {
                return denied(format!("the nodes of {self} may only replicate with region {region}"))
                    .action("use a client certificate or a token");
            }
            Need::Credentials | Need::AnyGrant => {
                return denied(format!("{self} has no grant in region {region}")).action(format!(
                    "ask an administrator to run: tidemark access grant PERMISSION --to {} --table TABLE",
                    quote(&self.to_string())
                ));
            }
            Need::Describe => Permission::Read,
            Need::Permission(permission) => permission,
        };
        let (object, flag) = match table.map(shorten) {
            Some(table) => (format!("table {table}"), format!("--table {}", quote(&table))),
            None => ("the cluster".to_owned(), "--all-tables".to_owned()),
        };
        let message = match need {
            Need::Describe => format!("{self} has no permission on {object} in region {region}"),
            _ => format!("{self} lacks the {permission} permission on {object} in region {region}"),
        };
        // Writers and readers both ask for a table's schema first, so either permission may be the missing one.
        let permission = match need {
            Need::Describe if table.is_some() => "PERMISSION".to_owned(),
            Need::Describe => Permission::Monitor.to_string(),
            _ => permission.to_string(),
        };
        denied(message).object(object).action(format!(
            "ask an administrator to run in region {region}: tidemark access grant {permission} --to {} {flag}",
            quote(&self.to_string())
        ))
    }
}

impl fmt::Display for Caller {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.0.as_ref().map_or("anonymous", |caller| &caller.name))
    }
}

/// Whether the certificate with this key is revoked. `client` is its principal, unless it is a node's or an admin's.
pub(crate) fn is_certificate_revoked(policy: &AccessPolicy, key: &[u8; 32], client: Option<&Principal>) -> bool {
    policy.is_certificate_revoked(key, client.is_some())
        || client.is_some_and(|holder| policy.is_all_withdrawn(key, holder))
}

/// Bounds a name that the caller chose, and escapes what a terminal would interpret.
pub(crate) fn shorten(name: &str) -> String {
    name.escape_debug().take(NAME_BYTES_MAX + 1).collect()
}
