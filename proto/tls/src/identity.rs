//! The identity that a certificate carries as a URI: `tidemark://CLUSTER/ROLE/NAME`.

use crate::TlsError;
use std::fmt;
use std::str::FromStr;

pub(crate) const SCHEME: &str = "tidemark://";
const NAME_BYTES_MAX: usize = 64;

/// What the holder of a certificate is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Role {
    /// A node. The identity's name is its region.
    Node,
    /// A client, which has only what it is granted.
    Client,
    /// An administrator of the whole cluster.
    Admin,
}

impl Role {
    /// The role as written in the URI.
    pub fn name(self) -> &'static str {
        match self {
            Role::Node => "node",
            Role::Client => "client",
            Role::Admin => "admin",
        }
    }
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// Who holds a certificate.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Identity {
    /// The deployment, shared by all of its regions.
    pub cluster: String,
    /// What the holder is.
    pub role: Role,
    /// The region of a node, or the name of a client or administrator.
    pub name: String,
}

impl fmt::Display for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{SCHEME}{}/{}/{}", self.cluster, self.role, self.name)
    }
}

impl FromStr for Identity {
    type Err = TlsError;

    fn from_str(uri: &str) -> Result<Identity, TlsError> {
        let malformed = || TlsError::Invalid(format!("{uri:?} is not of the form {SCHEME}CLUSTER/ROLE/NAME"));
        let parts: Vec<&str> = uri.strip_prefix(SCHEME).ok_or_else(malformed)?.split('/').collect();
        let [cluster, role, name] = parts[..] else {
            return Err(malformed());
        };
        let mut roles = [Role::Node, Role::Client, Role::Admin].into_iter();
        let role = roles.find(|known| known.name() == role).ok_or_else(malformed)?;
        check_name(cluster)?;
        check_name(name)?;
        Ok(Identity {
            cluster: cluster.to_owned(),
            role,
            name: name.to_owned(),
        })
    }
}

/// Applies the rule for the names of regions and tables, which leaves nothing to escape in a URI, a log or a file name.
pub(crate) fn check_name(name: &str) -> Result<(), TlsError> {
    let head = name.starts_with(|c: char| c.is_ascii_alphabetic() || c == '_');
    let tail = name.bytes().all(|b| b.is_ascii_alphanumeric() || b"_.-".contains(&b));
    if head && tail && name.len() <= NAME_BYTES_MAX {
        return Ok(());
    }
    Err(TlsError::Invalid(format!(
        "the name {name:?} must start with a letter or _, followed by at most 63 letters, digits, _, . or -"
    )))
}
