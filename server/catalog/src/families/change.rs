//! What a merge changes and what it cannot, in words for operators.

use super::MaxRpo;
use super::spec::FamilyChange;
use serde::{Deserialize, Serialize};
use std::fmt;
use tidemark_base::ColumnTypes;
use tidemark_base::duration::format_duration;
use tidemark_base::rollup::Rollup;
use tidemark_base::schema::{Compression, Precision};
use tidemark_base::shell::quote;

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
    /// The rules or the types of columns change in the family of this name. The text has the first few settings.
    Columns(String, String),
    /// The table's `max_future` becomes this many microseconds.
    MaxFuture(i64),
    /// The table's `max-rpo` changes.
    MaxRpo(Option<MaxRpo>),
    /// The table's precision changes.
    Precision(Precision),
    /// The table's history becomes this many microseconds long.
    History(i64),
    /// The table's change log becomes this many microseconds long.
    Changes(i64),
    /// The table becomes this rollup, or an ordinary table.
    Rollup(Option<Rollup>),
}

impl SchemaChange {
    /// True for a drop, and for any change of a TTL or a version limit.
    pub fn is_retention(&self) -> bool {
        matches!(
            self,
            SchemaChange::Drop(_) | SchemaChange::Ttl { .. } | SchemaChange::MaxVersions { .. }
        )
    }

    /// True if the change deletes cells that were visible.
    pub fn deletes_cells(&self) -> bool {
        match self {
            SchemaChange::Drop(_) => true,
            SchemaChange::Ttl { from, to, .. } => to.is_some_and(|to| from.is_none_or(|from| to < from)),
            SchemaChange::MaxVersions { from, to, .. } => to.is_some_and(|to| from.is_none_or(|from| to < from)),
            _ => false,
        }
    }
}

/// The retention changes that one `table alter` names, by family.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RetentionScope {
    /// The families that it drops.
    pub drop: Vec<String>,
    /// The families whose TTL the command sets.
    pub ttl: Vec<String>,
    /// The families whose version limit the command sets.
    pub max_versions: Vec<String>,
}

impl RetentionScope {
    /// The scope of an `AlterTable` command with these fields.
    pub fn of(set: &[FamilyChange], drop: &[String]) -> RetentionScope {
        let names = |is_set: fn(&FamilyChange) -> bool| {
            let changes = set.iter().filter(|change| is_set(change));
            changes.map(|change| change.name.clone()).collect()
        };
        RetentionScope {
            drop: drop.to_vec(),
            ttl: names(|change| change.ttl_micros.is_some()),
            max_versions: names(|change| change.max_versions.is_some()),
        }
    }

    /// True if the command changes no retention.
    pub fn is_empty(&self) -> bool {
        *self == RetentionScope::default()
    }

    /// True if the command names this change.
    pub fn covers(&self, change: &SchemaChange) -> bool {
        match change {
            SchemaChange::Drop(family) => self.drop.contains(family),
            SchemaChange::Ttl { family, .. } => self.ttl.contains(family),
            SchemaChange::MaxVersions { family, .. } => self.max_versions.contains(family),
            _ => false,
        }
    }
}

/// Formats the change in the syntax of `tidemark table alter`.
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
            SchemaChange::Columns(family, settings) => {
                write!(f, "set-family {}", quote(&format!("{family}:{settings}")))
            }
            SchemaChange::MaxFuture(micros) => write!(f, "max-future {}", format_duration(*micros)),
            SchemaChange::MaxRpo(limit) => write!(f, "max-rpo {}", or_none(limit.map(|limit| limit.to_string()))),
            SchemaChange::Precision(precision) => write!(f, "precision {precision}"),
            SchemaChange::Changes(0) => write!(f, "changes none"),
            SchemaChange::Changes(micros) => write!(f, "changes {}", format_duration(*micros)),
            SchemaChange::History(0) => write!(f, "history none"),
            SchemaChange::History(micros) => write!(f, "history {}", format_duration(*micros)),
            SchemaChange::Rollup(Some(rollup)) => write!(f, "rollup {rollup}"),
            SchemaChange::Rollup(None) => write!(f, "rollup none"),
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
        /// The family's types in the merging table.
        ours: ColumnTypes,
        /// The family's types in the other table.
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
