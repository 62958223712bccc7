//! Automatic types: records the types that a column receives, before the values are written (ADRs 69 and 94).
//!
//! Clients need not know the outcome, because every stored value states its own type. So a value is also stored if the
//! catalog has no room for its column (INV-169).

use crate::context::{ServiceContext, TableView, catalog_unavailable};
use crate::data::partition::Partitioned;
use crate::data::type_votes::{Senders, TypeVotes};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tidemark_base::column_types::{AddedType, Claim, Room};
use tidemark_base::{FamilyId, FamilySettings, MutationRef, Result, RowRef, TableId, TableSchema, ValueType};
use tidemark_catalog::Command;

/// How long a request waits for others that add columns.
const TURN_TIMEOUT: Duration = Duration::from_secs(5);

/// What a request has that the schema does not know yet.
#[derive(Default)]
pub(super) struct Findings {
    /// The types that the catalog lacks.
    new: BTreeMap<FamilyId, BTreeMap<Bytes, AddedType>>,
    /// The hashes of the rows that are the only sender of a new column.
    lone_rows: BTreeSet<u64>,
}

/// The columns of one family whose values may change the schema.
struct Unsettled<'a> {
    family: &'a FamilySettings,
    room: Room,
    columns: BTreeMap<Bytes, Senders>,
}

impl Findings {
    /// Looks at the puts to families with automatic types.
    pub(super) fn of(partitioned: &Partitioned, table: &TableView, votes: &TypeVotes) -> Findings {
        let mut findings = Findings::default();
        let automatic = table.schema.families.iter().filter(|family| family.types.is_automatic);
        for family in automatic {
            let mut unsettled = Unsettled::new(&table.schema, family);
            let parts = partitioned.tablets.values().flatten();
            for part in parts.filter(|part| part.batch.families().contains(&family.id)) {
                for row in part.batch.rows() {
                    unsettled.add_row(row);
                }
            }
            let new = unsettled.new_types(table.id, votes, &mut findings.lone_rows);
            if !new.is_empty() {
                findings.new.insert(family.id, new);
            }
        }
        findings
    }

    pub(super) fn has_new_columns(&self) -> bool {
        !self.new.is_empty()
    }

    /// Adds the new columns to the catalog. Does nothing if another request has changed the table
    /// meanwhile, since a fleet sends a new column in thousands of requests at once.
    pub(super) async fn add_columns(self, context: &ServiceContext, table: &TableView) -> Result<()> {
        let turn = tokio::time::timeout(
            context.catalog.allow_for_delay(TURN_TIMEOUT),
            context.changing_catalog.lock(),
        )
        .await;
        let _turn = turn.map_err(|_| catalog_unavailable("adding a column has timed out"))?;
        if context
            .catalog
            .view()
            .schema(table.id)
            .is_none_or(|now| now.revision != table.schema.revision)
        {
            return Ok(());
        }
        for (family, columns) in self.new {
            tracing::info!(table = table.name, %family, count = columns.len(), "adding columns");
            let (table, columns) = (table.id, columns.into_iter().collect());
            // The command is idempotent, and nothing of the write has been sent, so any failure can be retried.
            let added = context
                .catalog
                .execute(Command::AddColumns { table, family, columns })
                .await;
            added.map_err(|error| catalog_unavailable(error.message()))?;
        }
        for row in self.lone_rows {
            context.type_votes.count_change(table.id, row);
        }
        Ok(())
    }
}

impl<'a> Unsettled<'a> {
    fn new(schema: &TableSchema, family: &'a FamilySettings) -> Unsettled<'a> {
        Unsettled {
            family,
            room: Room::of(&family.types, schema.families.iter().map(|family| &family.types)),
            columns: BTreeMap::new(),
        }
    }

    fn add_row(&mut self, row: RowRef<'_>) {
        let RowRef::Mutation { row, mutations } = row else {
            return;
        };
        for mutation in mutations {
            if let MutationRef::Put {
                family,
                qualifier,
                value,
                ..
            } = mutation
                && family == self.family.id
            {
                self.add(row, qualifier, value);
            }
        }
    }

    fn add(&mut self, row: &[u8], qualifier: &[u8], stored: &[u8]) {
        let column = self.family.types.column(qualifier);
        let mut buffer = Vec::new();
        let (own, plain) = column.read(stored, &mut buffer);
        // Nothing outranks float64, so its senders need not be counted.
        let may_change = column.is_open || (column.is_inferred && column.current != ValueType::Float64);
        // The leader rejects a malformed value.
        if (own == column.current && !may_change) || !column.takes_any || !own.accepts(plain) {
            return;
        }
        if let Some(senders) = self.columns.get_mut(qualifier) {
            senders.add(own, row);
        } else if self.family.types.added.contains_key(qualifier) || self.room.fits(qualifier, Claim::Fleet) {
            let senders = self.columns.entry(Bytes::copy_from_slice(qualifier));
            senders.or_default().add(own, row);
        }
    }

    /// The types that the catalog lacks, and has room for. Adds their only senders to `lone_rows`.
    fn new_types(
        mut self,
        table: TableId,
        votes: &TypeVotes,
        lone_rows: &mut BTreeSet<u64>,
    ) -> BTreeMap<Bytes, AddedType> {
        let types = &self.family.types;
        let mut new = BTreeMap::new();
        for (qualifier, senders) in self.columns {
            let column = types.column(&qualifier);
            let all = votes.add(table, self.family.id, &qualifier, &senders);
            let mut elected = column.current;
            if column.is_open || column.is_inferred {
                elected = all.elect(column.is_inferred.then_some(column.current));
            }
            let seen = AddedType::from(elected).also(senders.types());
            if let Some(known) = types.added.get(&qualifier) {
                let listed = known.others.with(known.value_type);
                if elected != column.current || !senders.types().all(|own| listed.contains(own)) {
                    new.insert(qualifier, seen);
                }
                continue;
            }
            let claim = if all.are_several() {
                Claim::Fleet
            } else if senders.lone_rows().all(|row| votes.invents_names(table, row)) {
                continue;
            } else if all.types().all(|own| own == column.initial) {
                Claim::OneRowWithFamilyType
            } else {
                Claim::OneRow
            };
            if self.room.take(&qualifier, claim) {
                // Earlier values may have been stored while the column had no room.
                new.insert(qualifier, seen.also(all.types()));
                if claim != Claim::Fleet {
                    lone_rows.extend(senders.lone_rows());
                }
            }
        }
        new
    }
}
