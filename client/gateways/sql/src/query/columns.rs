//! Finds the columns that a statement needs beyond those that its connection knows.
//!
//! A search reads the rows that the statement reads. Only a family of metadata is searched as a whole, and only when a
//! name could belong to it or to another family.

use super::Planner;
use crate::binder::Rival;
use crate::error::{Error, Result, code};
use crate::scan::{Form, Once, Relation, Selection, Source, row_keys};
use datafusion::common::tree_node::{TreeNode, TreeNodeRecursion};
use datafusion::logical_expr::{LogicalPlan, TableScan};
use futures::TryStreamExt;
use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;

/// What has been searched for one statement.
#[derive(Default)]
pub(super) struct Searches {
    /// The families and names that have been looked up.
    looked_up: HashSet<(String, String, String)>,
    /// The names that are taken for columns until the statement is bound, and its rows are known.
    pub(super) assumed: Vec<Assumed>,
    has_expanded: bool,
}

pub(super) struct Assumed {
    pub(super) source: Arc<Source>,
    pub(super) name: String,
}

/// The rows that a statement reads from a family.
struct FamilyRead {
    selection: Selection,
    rows: Option<usize>,
}

impl Planner {
    /// Handles a name that none of these families is known to have. Returns whether binding should be tried again.
    pub(super) async fn find_column(&mut self, name: &str, all: &[Arc<Source>], done: &mut Searches) -> Result<bool> {
        let mut sources: Vec<&Arc<Source>> = Vec::new();
        for source in all {
            if !sources.iter().any(|other| other.is_family_of(source)) {
                sources.push(source);
            }
        }
        sources.sort_by_key(|it| (it.is_series, it.table.name(), &it.family));
        let Some((last, others)) = sources.split_last() else {
            return Ok(false);
        };
        for source in others {
            if self.look_up(name, source, done).await? {
                return Ok(true);
            }
        }
        let is_new = done.assumed.iter().all(|assumed| assumed.name != name);
        done.assumed.push(Assumed {
            source: Arc::clone(last),
            name: name.to_owned(),
        });
        Ok(is_new)
    }

    /// Makes sure that no other family has a name that was taken from one. Returns whether another family has it.
    pub(super) async fn check_rivals(&mut self, rivals: &[Rival], done: &mut Searches) -> Result<bool> {
        for Rival { name, source } in rivals {
            if self.look_up(name, source, done).await? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Fails unless the rows that the plans read have each assumed column.
    pub(super) async fn check_assumed(&mut self, plans: &[LogicalPlan], done: &mut Searches) -> Result<()> {
        for Assumed { source, name } in std::mem::take(&mut done.assumed) {
            let mut is_found = false;
            for read in self.reads_of(plans, &source).await? {
                let selection = read.selection.without_attribute(&name);
                is_found = is_found || self.catalog.look_up(&name, &source, &selection).await?;
            }
            if !is_found {
                let message = format!("there is no column {name} in the rows that the statement reads");
                let hint = format!("list the columns with: tidemark table columns {}", source.table.name());
                return Err(Error::new(code::UNDEFINED_COLUMN, message).hint(&hint));
            }
        }
        Ok(())
    }

    /// Finds the columns of the families that a `*` expands, and returns whether any column is new.
    pub(super) async fn expand(
        &mut self,
        plans: &[LogicalPlan],
        starred: &[Arc<Source>],
        done: &mut Searches,
    ) -> Result<bool> {
        if std::mem::replace(&mut done.has_expanded, true) {
            return Ok(false);
        }
        let mut has_new = false;
        for source in starred {
            for read in self.reads_of(plans, source).await? {
                has_new |= self.catalog.search(source, &read.selection, read.rows).await?;
            }
        }
        Ok(has_new)
    }

    /// Searches a whole family for a name, at most once for a statement.
    async fn look_up(&mut self, name: &str, source: &Source, done: &mut Searches) -> Result<bool> {
        let key = (source.table.name().to_owned(), source.family.clone(), name.to_owned());
        Ok(done.looked_up.insert(key) && self.catalog.look_up(name, source, &Selection::all()).await?)
    }

    /// What the plans read from a family. If they read nothing, as with `WHERE 1 = 0`, the statement asks about the
    /// columns of the whole family.
    async fn reads_of(&self, plans: &[LogicalPlan], source: &Source) -> Result<Vec<FamilyRead>> {
        let mut scans = Vec::new();
        for plan in plans {
            self.collect_scans(plan, &mut scans)?;
        }
        let mut reads = Vec::new();
        for scan in scans {
            let is_wanted = |it: &Relation| it.form != Form::Cells && it.source.is_family_of(source);
            let Some(relation) = Relation::of(&scan).filter(is_wanted) else {
                continue;
            };
            let mut selection = Selection::of(&relation, &scan.filters);
            // The keys cannot be computed if they depend on a parameter or an outer query. All rows are then searched.
            if let Some(keys) = &relation.keys
                && let Ok(keys) = self.keys_of(keys).await
            {
                selection.keep_rows(keys);
            }
            let rows = scan.fetch;
            reads.push(FamilyRead { selection, rows });
        }
        if reads.is_empty() {
            let selection = Selection::all();
            reads.push(FamilyRead { selection, rows: None });
        }
        Ok(reads)
    }

    fn collect_scans(&self, plan: &LogicalPlan, scans: &mut Vec<TableScan>) -> datafusion::error::Result<()> {
        self.state.optimize(plan)?.apply(|node| {
            if let LogicalPlan::TableScan(scan) = node {
                match Once::of(scan) {
                    Some(once) => self.collect_scans(&once.plan, scans)?,
                    None => scans.push(scan.clone()),
                }
            }
            Ok(TreeNodeRecursion::Continue)
        })?;
        Ok(())
    }

    async fn keys_of(&self, plan: &LogicalPlan) -> Result<BTreeSet<bytes::Bytes>> {
        let mut batches = self.execute(plan, true).await?;
        let mut keys = BTreeSet::new();
        while let Some(batch) = batches.try_next().await? {
            keys.extend(row_keys(&batch));
        }
        Ok(keys)
    }
}
