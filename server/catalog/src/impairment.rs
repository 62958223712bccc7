//! [`Impairment`]: why a region should not keep a table (R27). Each node derives it from its pings; it is not stored.

/// What keeps a region from committing a table's writes, with a description for the operator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Impairment {
    /// Some tablet takes no writes.
    Down(String),
    /// Some tablet has no quorum of nodes that commit in time.
    Slow(String),
}

impl Impairment {
    /// The description.
    pub fn cause(&self) -> &str {
        match self {
            Impairment::Down(cause) | Impairment::Slow(cause) => cause,
        }
    }
}
