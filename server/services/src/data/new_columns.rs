//! Automatic types: records the type of a column's first value, and rejects later values of another (ADR 69).
//!
//! Clients need not know the outcome, because every stored value states its own type.

use crate::context::{ServiceContext, TableView, catalog_unavailable};
use crate::data::partition::{Partitioned, SubBatch};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tidemark_base::column_types::Room;
use tidemark_base::value::column_name;
use tidemark_base::{Error, FamilyId, FamilySettings, MutationRef, Reason, Result, RowRef, TableSchema, ValueType};
use tidemark_catalog::Command;

/// How long a request waits for others that add columns.
const TURN_TIMEOUT: Duration = Duration::from_secs(5);

/// The types of the first values of columns, by family.
type NewColumns = BTreeMap<FamilyId, (Room, BTreeMap<Bytes, ValueType>)>;

/// What a request has that the schema does not allow yet, or at all.
#[derive(Default)]
pub(super) struct Findings {
    new: NewColumns,
    /// By request index.
    rejected: BTreeMap<u32, Error>,
}

impl Findings {
    /// Looks at the puts to families with automatic types.
    pub(super) fn of(partitioned: &Partitioned, schema: &TableSchema) -> Findings {
        let mut findings = Findings::default();
        let automatic = |id: FamilyId| schema.family(id).filter(|family| family.types.is_automatic);
        let parts = partitioned.tablets.values().flatten();
        for part in parts.filter(|part| part.batch.families().iter().any(|id| automatic(*id).is_some())) {
            for (row, index) in part.batch.rows().zip(part.request_rows()) {
                let RowRef::Mutation { mut mutations, .. } = row else {
                    continue;
                };
                let checked = mutations.try_for_each(|mutation| match mutation {
                    MutationRef::Put {
                        family,
                        qualifier,
                        value,
                        ..
                    } => automatic(family).map_or(Ok(()), |family| findings.check(schema, family, qualifier, value)),
                    MutationRef::Delete { .. } => Ok(()),
                });
                findings.rejected.extend(checked.err().map(|error| (index, error)));
            }
        }
        findings.new.retain(|_, (_, columns)| !columns.is_empty());
        findings
    }

    fn check(&mut self, schema: &TableSchema, family: &FamilySettings, qualifier: &[u8], stored: &[u8]) -> Result<()> {
        let column = family.types.column(qualifier);
        let (own, plain) = column.split(stored);
        // The leader rejects a malformed value.
        if (own == column.current && !column.is_open) || !own.accepts(plain) {
            return Ok(());
        }
        if !column.is_open {
            let is_taken = column.write(own, plain, &mut Vec::new()).is_some();
            return is_taken
                .then_some(())
                .ok_or_else(|| column.current.mismatch(own, &family.name, qualifier));
        }
        let room = || Room::of(&family.types, schema.families.iter().map(|family| &family.types));
        let (room, columns) = self.new.entry(family.id).or_insert_with(|| (room(), BTreeMap::new()));
        if !columns.contains_key(qualifier) && room.take(qualifier, true) {
            columns.insert(Bytes::copy_from_slice(qualifier), own);
        }
        if own == column.initial {
            return Ok(());
        }
        // This stands only if the column has not been added when the request is checked again.
        let name = column_name(&family.name, qualifier);
        let message = format!("the new column {name} cannot get the type {own}: its family has too many columns");
        Err(Error::invalid(Reason::TypeMismatch, message)
            .object(format!("column {name}"))
            .action(format!(
                "write it to a family of its own type: tidemark table alter TABLE --add-family NAME:type={own}"
            )))
    }

    pub(super) fn has_new_columns(&self) -> bool {
        !self.new.is_empty()
    }

    /// Adds the new columns to the catalog. Does nothing if another request has changed the table
    /// meanwhile, since a fleet sends a new column in thousands of requests at once.
    pub(super) async fn add_columns(self, context: &ServiceContext, table: &TableView) -> Result<()> {
        let turn = tokio::time::timeout(TURN_TIMEOUT, context.changing_catalog.lock()).await;
        let _turn = turn.map_err(|_| catalog_unavailable("adding a column has timed out"))?;
        if context
            .catalog
            .view()
            .schema(table.id)
            .is_none_or(|now| now.revision != table.schema.revision)
        {
            return Ok(());
        }
        for (family, (_, columns)) in self.new {
            tracing::info!(table = table.name, %family, count = columns.len(), "adding columns");
            let (table, columns) = (table.id, columns.into_iter().collect());
            // The command is idempotent, and nothing of the write has been sent, so any failure can be retried.
            let added = context
                .catalog
                .execute(Command::AddColumns { table, family, columns })
                .await;
            added.map_err(|error| catalog_unavailable(error.message()))?;
        }
        Ok(())
    }

    /// Turns the rejected rows into failures.
    pub(super) fn reject(self, partitioned: &mut Partitioned) {
        if self.rejected.is_empty() {
            return;
        }
        let rejected: BTreeSet<u32> = self.rejected.keys().copied().collect();
        let keep = |part: &SubBatch| {
            Some(SubBatch {
                batch: part
                    .batch
                    .subset(|row| !rejected.contains(&part.request_row(row as u32)))?,
                indexes: Some(part.request_rows().filter(|row| !rejected.contains(row)).collect()),
            })
        };
        partitioned.tablets.retain(|_, parts| {
            *parts = parts.iter().filter_map(keep).collect();
            !parts.is_empty()
        });
        partitioned.failures.extend(self.rejected);
    }
}
