//! Principals, permissions and grants, with their text forms and validation.

use crate::limits::SUBJECT_BYTES_MAX;
use crate::request_id::RequestId;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::str::FromStr;
use tidemark_base::names::check_name;
use tidemark_base::{Error, Reason, Result};

/// Identifies an API token. It is a prefix of the secret's hash, so nobody can bind it to another secret.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TokenId([u8; 16]);

impl TokenId {
    /// The ID of the token whose secret has this SHA-256.
    pub fn of_hash(sha256: &[u8; 32]) -> TokenId {
        TokenId(std::array::from_fn(|index| sha256[index]))
    }

    /// The inverse of `Display`.
    pub fn parse(text: &str) -> Option<TokenId> {
        let is_hex = text.len() == 32 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
        let value = u128::from_str_radix(text, 16).ok().filter(|_| is_hex)?;
        Some(TokenId(value.to_be_bytes()))
    }
}

impl fmt::Display for TokenId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", u128::from_be_bytes(self.0))
    }
}

/// Who holds a grant.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub enum Principal {
    /// Every client certificate with this name.
    Cert(String),
    /// An API token.
    Token(TokenId),
    /// Every JWT with this subject.
    Jwt(String),
    /// Every JWT with this group.
    Group(String),
    /// The nodes of a peer region.
    Region(String),
}

impl Principal {
    /// Rejects a name that no grant can have.
    pub fn check(&self) -> Result<()> {
        match self {
            Principal::Token(_) => Ok(()),
            Principal::Region(name) => check_name("region", name),
            Principal::Cert(name) | Principal::Jwt(name) | Principal::Group(name) => {
                if (1..=SUBJECT_BYTES_MAX).contains(&name.len()) && !name.contains(char::is_control) {
                    return Ok(());
                }
                Err(invalid(format!(
                    "a principal's name must have 1 to {SUBJECT_BYTES_MAX} bytes and no control characters"
                )))
            }
        }
    }
}

impl fmt::Display for Principal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Principal::Cert(name) => write!(f, "cert:{name}"),
            Principal::Token(id) => write!(f, "token:{id}"),
            Principal::Jwt(subject) => write!(f, "jwt:{subject}"),
            Principal::Group(name) => write!(f, "group:{name}"),
            Principal::Region(name) => write!(f, "region:{name}"),
        }
    }
}

/// The inverse of `Display`. [`super::AccessPolicy::resolve`] also accepts a token's name.
impl FromStr for Principal {
    type Err = Error;

    fn from_str(text: &str) -> Result<Principal> {
        let principal = match text.split_once(':') {
            Some(("cert", name)) => Some(Principal::Cert(name.to_owned())),
            Some(("token", id)) => TokenId::parse(id).map(Principal::Token),
            Some(("jwt", subject)) => Some(Principal::Jwt(subject.to_owned())),
            Some(("group", name)) => Some(Principal::Group(name.to_owned())),
            Some(("region", name)) => Some(Principal::Region(name.to_owned())),
            _ => None,
        };
        // The text is not repeated: it may be a secret that was pasted by mistake.
        principal.ok_or_else(|| {
            invalid("the principal has no known type")
                .action("write cert:NAME, token:NAME, jwt:SUBJECT, group:NAME or region:NAME")
        })
    }
}

impl From<Principal> for String {
    fn from(principal: Principal) -> String {
        principal.to_string()
    }
}

impl TryFrom<String> for Principal {
    type Error = Error;

    fn try_from(text: String) -> Result<Principal> {
        text.parse()
    }
}

/// What a grant allows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Permission {
    /// Read cells. On the cluster it implies `Monitor`.
    Read,
    /// Write and delete cells.
    Write,
    /// Everything in the scope.
    Admin,
    /// Status, health and metrics. Only on the cluster.
    Monitor,
    /// Replicate with this region. Only for regions.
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
}

impl fmt::Display for Permission {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// A permission in a scope.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Privilege {
    /// What is allowed.
    pub permission: Permission,
    /// The table's name; `None` is the cluster, with all present and future tables.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub table: Option<String>,
}

impl Privilege {
    /// A permission on a table, or on the cluster.
    pub fn new(permission: Permission, table: Option<&str>) -> Privilege {
        let table = table.map(str::to_owned);
        Privilege { permission, table }
    }
}

impl fmt::Display for Privilege {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.table {
            Some(table) => write!(f, "{} on table {table}", self.permission),
            None => write!(f, "{} on the cluster", self.permission),
        }
    }
}

/// One act of granting. All fields together identify it, so nobody can give it another meaning, and granting the same
/// privilege again after a revocation makes another grant.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Grant {
    /// Who holds it.
    pub principal: Principal,
    /// What it allows.
    pub privilege: Privilege,
    /// The request that made it.
    pub id: RequestId,
}

impl Grant {
    /// Rejects (`REQUEST_INVALID`) a permission that does not fit the principal or the scope.
    pub(super) fn check(&self) -> Result<()> {
        self.principal.check()?;
        let Privilege { permission, table } = &self.privilege;
        table.iter().try_for_each(|table| check_name("table", table))?;
        match (permission, matches!(self.principal, Principal::Region(_))) {
            (Permission::Replicate, false) => Err(invalid("only a region can hold replicate")),
            (Permission::Read | Permission::Write | Permission::Monitor | Permission::History, true) => {
                Err(invalid("a region can hold only replicate or admin"))
            }
            (Permission::Monitor, _) if table.is_some() => {
                Err(invalid("monitor applies to the cluster, not to a table").action("use --all-tables"))
            }
            _ => Ok(()),
        }
    }
}

pub(crate) fn invalid(message: impl Into<String>) -> Error {
    Error::invalid(Reason::RequestInvalid, message)
}
