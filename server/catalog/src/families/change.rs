//! What a merge changes and what it cannot, in words for operators.

use super::MaxRpo;
use std::fmt;
use tidemark_base::ColumnTypes;
use tidemark_base::schema::{Compression, format_duration};

/// One effect of a merge on a table. A family that was dropped and added again has two.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SchemaChange {
    /// The family of this name is added.
    Add(String),
    /// The family of this name is dropped, with its cells.
    Drop(String),
    /// A family's TTL changes.
    Ttl {
        /// The family.
        family: String,
        /// The old TTL in microseconds.
        from: Option<i64>,
        /// The new one.
        to: Option<i64>,
    },
    /// A family's version limit changes.
    MaxVersions {
        /// The family.
        family: String,
        /// The old limit.
        from: Option<u32>,
        /// The new one.
        to: Option<u32>,
    },
    /// The family of this name gets another compression.
    Compression(String, Compression),
    /// The table's `max_future` becomes this many microseconds.
    MaxFuture(i64),
    /// The table's `max-rpo` changes.
    MaxRpo(Option<MaxRpo>),
}

/// In the syntax of `tidemark table alter`.
impl fmt::Display for SchemaChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let or_none = |value: Option<String>| value.unwrap_or_else(|| "none".to_owned());
        match self {
            SchemaChange::Add(family) => write!(f, "add-family {family}"),
            SchemaChange::Drop(family) => write!(f, "drop-family {family}"),
            SchemaChange::Ttl { family, to, .. } => {
                write!(f, "set-family {family}:ttl={}", or_none(to.map(format_duration)))
            }
            SchemaChange::MaxVersions { family, to, .. } => {
                let to = or_none(to.map(|max| max.to_string()));
                write!(f, "set-family {family}:max-versions={to}")
            }
            SchemaChange::Compression(family, to) => {
                let to = format!("{to:?}").to_lowercase();
                write!(f, "set-family {family}:compression={to}")
            }
            SchemaChange::MaxFuture(micros) => write!(f, "max-future {}", format_duration(*micros)),
            SchemaChange::MaxRpo(limit) => write!(f, "max-rpo {}", or_none(limit.map(|limit| limit.to_string()))),
        }
    }
}

/// A family that a merge leaves out. Only an operator can resolve this.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SchemaConflict {
    /// Two regions created the family with different types. Each keeps its own, and quarantines the other's rows.
    Types {
        /// The family.
        family: String,
        /// Its types in the merging table.
        ours: ColumnTypes,
        /// Its types in the other.
        theirs: ColumnTypes,
    },
    /// The family would take the table beyond a limit of the catalog.
    Limit {
        /// The family.
        family: String,
        /// The limit, as a sentence.
        why: String,
    },
}

impl SchemaConflict {
    /// The problem and the operator's next step. Region `at` has merged the families of region `from`.
    pub fn describe(&self, table: &str, at: &str, from: &str) -> (String, String) {
        match self {
            SchemaConflict::Types { family, ours, theirs } => (
                format!("family {family} has {ours} in {at} and {theirs} in {from}, so its cells cannot be replicated"),
                format!(
                    "export the cells that you need from both regions, then run: tidemark table alter {table} \
                     --drop-family {family}; add the family again in one region"
                ),
            ),
            SchemaConflict::Limit { family, why } => (
                format!("{at} cannot add family {family} of {from}: {why}"),
                format!("drop this family or another one: tidemark table alter {table} --drop-family NAME"),
            ),
        }
    }
}
